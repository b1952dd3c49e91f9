//! The bytes that a volume, a snapshot or a backup may have.
//!
//! Each write has a *stamp*. The bytes of a block follow from its stamp and its position, so the model keeps only
//! stamps. Stamp 0 is a block of zeroes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use cairn_testkit::rng::Rng;

use super::limits::BLOCK_BYTES;

/// Returns the bytes of the blocks in `range`. Those of even stamps compress well, and the others not at all.
pub(super) fn bytes(range: Range<usize>, stamp: u32) -> Vec<u8> {
    let mut bytes = vec![0; range.len() * BLOCK_BYTES];
    if stamp != 0 {
        for (index, block) in range.zip(bytes.chunks_mut(BLOCK_BYTES)) {
            let random = if stamp.is_multiple_of(2) { 64 } else { BLOCK_BYTES };
            Rng::new((u64::from(stamp) << 32) | index as u64).fill(&mut block[..random]);
            block[..4].copy_from_slice(&stamp.to_le_bytes());
        }
    }
    bytes
}

/// One state of a volume. Each block has two permitted stamps, which differ only while a write is in flight.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Image(Arc<[[u32; 2]]>);

impl Image {
    pub(super) fn filled(blocks: usize, stamp: u32) -> Image {
        Image(vec![[stamp; 2]; blocks].into())
    }

    /// Returns the image that has these bytes, or describes a block that no write has produced.
    pub(super) fn decode(data: &[u8]) -> Result<Image, String> {
        let block = |(index, block): (usize, &[u8])| {
            let stamp = block.first_chunk().map_or(0, |head| u32::from_le_bytes(*head));
            let is_intact = block == bytes(index..index + 1, stamp);
            is_intact
                .then_some([stamp; 2])
                .ok_or_else(|| format!("block {index} has bytes that were never written there"))
        };
        let blocks: Result<_, _> = data.chunks(BLOCK_BYTES).enumerate().map(block).collect();
        blocks.map(Image)
    }

    pub(super) fn resized(&self, blocks: usize) -> Image {
        let mut stamps = self.0.to_vec();
        stamps.resize(blocks, [0; 2]);
        Image(stamps.into())
    }

    pub(super) fn padded(&self, blocks: usize) -> Image {
        self.resized(blocks.max(self.0.len()))
    }

    pub(super) fn written(&self, range: &Range<usize>, stamp: u32) -> Image {
        self.changed(range, |_| [stamp; 2])
    }

    /// Returns the state during a write, in which each of its blocks is the old or the new one.
    pub(super) fn torn(&self, range: &Range<usize>, stamp: u32) -> Image {
        self.changed(range, |[old, _]| [old, stamp])
    }

    fn changed(&self, range: &Range<usize>, change: impl Fn([u32; 2]) -> [u32; 2]) -> Image {
        let block = |(index, old): (usize, &[u32; 2])| if range.contains(&index) { change(*old) } else { *old };
        Image(self.0.iter().enumerate().map(block).collect())
    }

    fn wrong_blocks(&self, seen: &Image) -> impl Iterator<Item = usize> {
        (0..self.0.len().min(seen.0.len())).filter(|index| !self.0[*index].contains(&seen.0[*index][0]))
    }

    fn permits(&self, seen: &Image) -> bool {
        self.0.len() == seen.0.len() && self.wrong_blocks(seen).next().is_none()
    }
}

/// The states that something may have. There are several after a command with an unknown result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Expected {
    /// The model can't know the state, as of a mirror's incomplete copy in the trash. The next read settles it.
    Any,
    OneOf(BTreeSet<Image>),
}

impl From<Image> for Expected {
    fn from(image: Image) -> Expected {
        Expected::OneOf(BTreeSet::from([image]))
    }
}

impl Expected {
    /// Permits no state.
    pub(super) const NONE: Expected = Expected::OneOf(BTreeSet::new());

    /// Also permits the states of `other`.
    pub(super) fn add(&mut self, other: &Expected) {
        match (&mut *self, other) {
            (Expected::OneOf(own), Expected::OneOf(more)) => own.extend(more.iter().cloned()),
            _ => *self = Expected::Any,
        }
    }

    /// Permits the states of all `parts`, or any state if there is no part.
    pub(super) fn union<'a>(parts: impl IntoIterator<Item = &'a Expected>) -> Expected {
        let mut parts = parts.into_iter();
        let mut all = parts.next().cloned().unwrap_or(Expected::Any);
        parts.for_each(|part| all.add(part));
        all
    }

    pub(super) fn map(&self, change: impl Fn(&Image) -> Image) -> Expected {
        match self {
            Expected::Any => Expected::Any,
            Expected::OneOf(images) => Expected::OneOf(images.iter().map(change).collect()),
        }
    }

    /// Checks that `seen` is permitted. The error describes how it differs from the nearest permitted state.
    pub(super) fn check(&self, seen: &Image) -> Result<(), String> {
        let Expected::OneOf(images) = self else { return Ok(()) };
        if images.iter().any(|image| image.permits(seen)) {
            return Ok(());
        }
        let nearest = images.iter().min_by_key(|image| image.wrong_blocks(seen).count());
        let nearest = nearest.ok_or("no volume has had contents that it could have received")?;
        Err(match nearest.wrong_blocks(seen).next() {
            None => format!("it has {} blocks instead of {}", seen.0.len(), nearest.0.len()),
            Some(index) => format!(
                "{} of {} blocks are wrong; block {index} is from write {} instead of {}",
                nearest.wrong_blocks(seen).count(),
                seen.0.len(),
                seen.0[index][0],
                nearest.0[index][1]
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_finds_the_stamps_and_rejects_flipped_and_misplaced_blocks() {
        let mut data = [bytes(0..1, 0), bytes(1..3, 7), bytes(3..4, 8)].concat();
        let image = Image::filled(4, 0).written(&(1..3), 7).written(&(3..4), 8);
        assert_eq!(Image::decode(&data), Ok(image));
        assert!(Image::decode(&data[BLOCK_BYTES..]).unwrap_err().contains("block 0"));
        data[4 * BLOCK_BYTES - 1] ^= 1;
        assert!(Image::decode(&data).unwrap_err().contains("block 3"));
    }

    #[test]
    fn a_stale_block_a_wrong_size_and_a_mix_of_two_states_are_rejected() {
        let (old, new) = (Image::filled(4, 1), Image::filled(4, 2));
        let mix = old.written(&(0..1), 2);
        let either = Expected::union(&[old.clone().into(), new.clone().into()]);
        assert_eq!((either.check(&old), either.check(&new)), (Ok(()), Ok(())));
        assert!(either.check(&mix).unwrap_err().contains("1 of 4 blocks"));
        assert!(either.check(&old.resized(5)).unwrap_err().contains("5 blocks"));
    }

    #[test]
    fn a_write_in_flight_may_be_torn_only_within_its_range() {
        let old = Image::filled(4, 1);
        let during = Expected::from(old.torn(&(0..2), 2));
        assert_eq!(during.check(&old.written(&(1..2), 2)), Ok(()));
        assert!(during.check(&old.written(&(1..3), 2)).is_err());
    }
}
