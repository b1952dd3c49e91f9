//! Checkpoints of an export to a file, so that running the command again resumes it.
//!
//! At its first checkpoint the output gets the name `OUTPUT.cairn-partial`. The checkpoint is a trailer behind the end
//! of the image, and is cut off when the image is complete. Invariants:
//!
//! 1. All data before the position in the trailer is durable.
//! 2. An export resumes only with the same immutable source, format and layout. So whatever lies after that position is
//!    overwritten with the same bytes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use cairn_proto::units::ByteSize;
use ring::digest::{Context, SHA256};
use rustix::fs::{AtFlags, CWD, FlockOperation, OFlags, flock};

use super::export::unwritable;
use super::pace::Pace;
use super::target::Target;
use crate::image::{self, Digest, Format, Layout};
use crate::{Failure, FailureKind, Observer};

const SUFFIX: &str = ".cairn-partial";
const TRAILER_BYTES: usize = 128;

/// The part of an image that has been written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Position {
    /// The disk offset below which all data is written.
    pub(super) offset: u64,
    /// The amount of that data.
    pub(super) data_bytes: u64,
    /// The checksum of that data, if the format stores one.
    pub(super) digest: Digest,
}

/// The progress of one export.
pub(super) struct Journal {
    pub(super) position: Position,
    pace: Pace,
    /// `None` if the export can't be resumed.
    partial: Option<PartialFile>,
}

struct PartialFile {
    file: File,
    path: PathBuf,
    /// The present path of the output, until it is linked to `path`.
    unlinked: Option<PathBuf>,
    /// Hash of everything that determines the data of the image.
    key: String,
    image_bytes: u64,
}

impl Journal {
    /// Starts the journal of an export to `target`, and switches `target` to the file of an interrupted export if that
    /// fits. `content_id` identifies the source, and is `None` if the source may change.
    pub(super) fn open(
        target: &mut Target,
        content_id: Option<String>,
        format: Format,
        layout: &Layout,
        observer: &dyn Observer,
    ) -> Result<Journal, Failure> {
        let mut journal = Journal {
            position: Position::default(),
            pace: Pace::new(layout.data_bytes()),
            partial: None,
        };
        let can_resume = target.is_file() && matches!(format, Format::Raw | Format::Qcow2);
        let Some(content_id) = content_id.filter(|_| can_resume) else {
            return Ok(journal);
        };
        let mut partial = PartialFile {
            file: target.file.try_clone().map_err(unwritable)?,
            path: partial_path(target.path()),
            unlinked: Some(target.link_source()),
            key: key_of(&content_id, format, layout),
            image_bytes: match format {
                Format::Raw => layout.size_bytes,
                _ => image::qcow2_bytes(layout),
            },
        };
        // The lock keeps a second export of the same file from resuming this one while it runs.
        let _ = flock(&partial.file, FlockOperation::NonBlockingLockExclusive);
        if let Some((file, position)) = partial.find_interrupted()? {
            observer.notify(&format!("resuming the export after {}", ByteSize(position.data_bytes)));
            target.resume(file.try_clone().map_err(unwritable)?, partial.path.clone());
            partial.file = file;
            partial.unlinked = None;
            journal.position = position;
        }
        journal.partial = Some(partial);
        Ok(journal)
    }

    /// Records that `length` bytes at the disk offset `offset` were written to `out`, and saves a checkpoint if one is
    /// due.
    pub(super) fn advance(&mut self, offset: u64, length: u64, digest: Digest, out: &mut impl Write) -> io::Result<()> {
        self.position.offset = offset + length;
        self.position.data_bytes += length;
        self.position.digest += digest;
        let Some(partial) = self.partial.as_mut().filter(|_| self.pace.add(length)) else {
            return Ok(());
        };
        // A file system without hard links has no checkpoints.
        if let Some(source) = partial.unlinked.take()
            && rustix::fs::linkat(CWD, &source, CWD, &partial.path, AtFlags::SYMLINK_FOLLOW).is_err()
        {
            self.partial = None;
            return Ok(());
        }
        out.flush()?;
        partial.file.sync_data()?;
        partial
            .file
            .write_all_at(&encode(&partial.key, self.position), partial.image_bytes)
    }

    /// Cuts the trailer off, after all data has been written.
    pub(super) fn end(&self) -> io::Result<()> {
        self.partial.iter().try_for_each(|it| it.file.set_len(it.image_bytes))
    }
}

impl PartialFile {
    /// Opens the file of an interrupted export of the same image. Removes the file of any other export.
    fn find_interrupted(&self) -> Result<Option<(File, Position)>, Failure> {
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
        let Ok(file) = File::options()
            .read(true)
            .write(true)
            .custom_flags(flags)
            .open(&self.path)
        else {
            return Ok(None);
        };
        // Another user could have planted the file in order to read the image.
        let found = file.metadata().map_err(unwritable)?;
        if !found.is_file() || found.uid() != rustix::process::geteuid().as_raw() {
            return Ok(None);
        }
        if flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK) {
            let message = format!("another export is writing {}", self.path.display());
            return Err(Failure::new(FailureKind::Refused, message).hint("Wait for it, or choose another name."));
        }
        let mut trailer = [0; TRAILER_BYTES];
        let is_read = found.nlink() == 1 && file.read_exact_at(&mut trailer, self.image_bytes).is_ok();
        match decode(&self.key, &trailer).filter(|_| is_read) {
            Some(position) => Ok(Some((file, position))),
            None => fs::remove_file(&self.path).map(|()| None).map_err(unwritable),
        }
    }
}

/// Returns the name under which an interrupted export to `output` is kept.
pub(super) fn partial_path(output: &Path) -> PathBuf {
    let mut path = output.canonicalize().unwrap_or_else(|_| output.into()).into_os_string();
    path.push(SUFFIX);
    path.into()
}

/// Adds the way to resume to the `failure` of an export to `output`, if the export has left a checkpoint.
pub(super) fn add_resume_hint(failure: Failure, output: &Path) -> Failure {
    let path = partial_path(output);
    match path.exists() {
        true => failure.add_hint(format!(
            "Run the same command again to resume, or delete {}.",
            path.display()
        )),
        false => failure,
    }
}

fn key_of(content_id: &str, format: Format, layout: &Layout) -> String {
    let mut hash = Context::new(&SHA256);
    hash.update(format!("{content_id} {} {}", format.name(), layout.size_bytes).as_bytes());
    for range in layout.data().chain(layout.covered()) {
        hash.update(&range.start.to_le_bytes());
        hash.update(&range.end.to_le_bytes());
    }
    super::short_hex(hash.finish().as_ref())
}

fn encode(key: &str, position: Position) -> Vec<u8> {
    let line = format!("{key} {} {} {}", position.offset, position.data_bytes, position.digest);
    format!(
        "{:TRAILER_BYTES$}",
        format!("{line} {}", crc32fast::hash(line.as_bytes()))
    )
    .into_bytes()
}

fn decode(key: &str, trailer: &[u8]) -> Option<Position> {
    let mut fields = str::from_utf8(trailer).ok()?.split(' ').skip(1);
    let position = Position {
        offset: fields.next()?.parse().ok()?,
        data_bytes: fields.next()?.parse().ok()?,
        digest: Digest::parse(fields.next()?)?,
    };
    (encode(key, position) == trailer).then_some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailer_decodes_only_if_intact_and_written_for_the_same_export() {
        let key = key_of("snapshot", Format::Raw, &Layout::full(1 << 20));
        let position = Position {
            offset: u64::MAX,
            data_bytes: u64::MAX,
            digest: Digest::of(0, b"data"),
        };
        let trailer = encode(&key, position);
        assert_eq!((trailer.len(), decode(&key, &trailer)), (TRAILER_BYTES, Some(position)));
        assert_eq!(
            decode(&key_of("other", Format::Raw, &Layout::full(1 << 20)), &trailer),
            None
        );
        for at in 0..TRAILER_BYTES {
            let mut torn = trailer.clone();
            torn[at] ^= 1;
            assert_eq!(decode(&key, &torn), None, "byte {at}");
        }
    }
}
