//! On-disk encoding of the free-space map's journal, which records the changes to map pages since they were last
//! written in full. The layout is in DESIGN.md, "Journal of the free-space map".

use cairn_proto::codec::{DecodeError, Put, Reader};

use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};
use crate::store::space::bitmap::Edit;
use crate::store::space::map::{MapPage, MapPointer};

/// Initial content of a free-space map page, to which a journal entry's edits apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PageBase {
    /// The page as the preceding journal entries left it.
    Previous,
    /// A page in which all blocks are free.
    Clear,
    /// The page stored at this location, with an estimate of how many of its free blocks are in large contiguous
    /// extents.
    Stored(MapPointer, u16),
}

/// Header of a free-space map journal entry: everything but the edits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EntryHeader {
    pub(crate) page: MapPage,
    pub(crate) base: PageBase,
    /// Number of blocks that the page marks as used after the edits.
    pub(crate) marked: u16,
}

/// Maximum encoded size of a journal entry's header, in bytes.
pub(crate) const HEAD_BYTES_MAX: usize = 9 + HOME_BYTES + 2;
/// Encoded size in bytes of a reference to a block that is stored twice: two device locations and a CRC.
pub(crate) const HOME_BYTES: usize = 2 * PLACE_BYTES + 4;
pub(crate) const EDIT_BYTES: usize = 2;

pub(crate) fn encode_entry(out: &mut impl Put, head: EntryHeader, edits: &[Edit]) {
    out.put_u8(match head.base {
        PageBase::Previous => 1,
        PageBase::Clear => 2,
        PageBase::Stored(..) => 3,
    });
    out.put_u32(head.page.0);
    out.put_u16(head.marked);
    out.put_u16(u16::try_from(edits.len()).expect("an entry fits a block"));
    if let PageBase::Stored(home, long) = head.base {
        put_pointer(out, home);
        out.put_u16(long);
    }
    edits.iter().for_each(|edit| out.put_u16(edit.0));
}

/// Decodes the next entry of a journal block, or returns `None` after the last one. `end` is the exclusive upper bound
/// for valid device block numbers.
pub(crate) fn decode_entry(reader: &mut Reader<'_>, end: u64) -> Result<Option<(EntryHeader, Vec<Edit>)>, DecodeError> {
    let kind = if reader.remaining() > 0 { reader.u8()? } else { 0 };
    if kind == 0 {
        return reader.zeroes(reader.remaining()).map(|()| None);
    }
    let page = MapPage(reader.u32()?);
    let marked = reader.u16()?;
    let edits = reader.u16()?;
    let base = match kind {
        1 => PageBase::Previous,
        2 => PageBase::Clear,
        3 => PageBase::Stored(get_pointer(reader, end)?, reader.u16()?),
        _ => return Err(DecodeError::Invalid("kind of entry")),
    };
    let edits = (0..edits).map(|_| reader.u16().map(Edit)).collect::<Result<_, _>>()?;
    Ok(Some((EntryHeader { page, base, marked }, edits)))
}

pub(crate) fn put_pointer(out: &mut impl Put, home: MapPointer) {
    home.places.iter().for_each(|place| put_place(out, *place));
    out.put_u32(home.crc);
}

pub(crate) fn get_pointer(reader: &mut Reader<'_>, end: u64) -> Result<MapPointer, DecodeError> {
    let places = [get_place(reader)?, get_place(reader)?];
    places.iter().try_for_each(|place| check_place(*place, end))?;
    if places[0] == places[1] {
        return Err(DecodeError::Invalid("both copies at one place"));
    }
    let crc = reader.u32()?;
    Ok(MapPointer { places, crc })
}
