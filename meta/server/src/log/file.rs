//! Reads and atomically replaces small checksummed files. Layout: magic (8 bytes), `u16` format, body, `u32` CRC-32 of
//! all preceding bytes.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use cairn_proto::codec::{Put, Reader};

use cairn_meta::log::LogError;

/// Free bytes that are enough for one of these files and its directory entry.
const SMALL_FILE_BYTES: u64 = 64 << 10;

/// Returns the contents of a file with `body`.
pub(super) fn encode(magic: &[u8; 8], format: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    bytes.put_u16(format);
    bytes.put_bytes(body);
    bytes.put_u32(crc32fast::hash(&bytes));
    bytes
}

/// Atomically replaces the file `name` in `dir`. Durable on return; a crash leaves either the old or the new file.
pub(crate) fn write(dir: &Path, name: &str, magic: &[u8; 8], format: u16, body: &[u8]) -> Result<(), LogError> {
    let bytes = encode(magic, format, body);
    super::reserve::make_room(dir, SMALL_FILE_BYTES);
    let new = dir.join(format!("{name}.new"));
    let path = dir.join(name);
    let write = || {
        let mut file = cairn_trust::atomic_file::no_follow()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&new)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        std::fs::rename(&new, &path)?;
        File::open(dir)?.sync_all()
    };
    let written = write().inspect_err(|_| drop(std::fs::remove_file(&new)));
    written.map_err(|error| LogError::io(format!("can't write {}", path.display()), error))
}

/// Reads the file `name` in `dir`, verifies its checksum, magic and format, and returns its body. Returns `None` if the
/// file does not exist.
pub(crate) fn read(dir: &Path, name: &str, magic: &[u8; 8], format: u16) -> Result<Option<Vec<u8>>, LogError> {
    let path = dir.join(name);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(LogError::io(format!("can't read {}", path.display()), error)),
    };
    let damaged = |why: &str| LogError::damaged(format!("{} ({why})", path.display()));
    let (body, checksum) = bytes
        .split_last_chunk::<4>()
        .ok_or_else(|| damaged("the file is truncated"))?;
    if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
        return Err(damaged("checksum mismatch"));
    }
    let mut reader = Reader::new(body);
    if reader.bytes(8).ok() != Some(magic) {
        return Err(damaged("unexpected file type"));
    }
    let found = reader.u16().map_err(|_| damaged("the file is truncated"))?;
    if found != format {
        let what = format!(
            "{} has format version {found}, but this version of Cairn reads format {format}: run the version that \
             wrote it",
            path.display()
        );
        return Err(LogError::Foreign { what });
    }
    Ok(Some(reader.bytes(reader.remaining()).unwrap_or_default().to_vec()))
}
