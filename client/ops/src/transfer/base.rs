//! Reads and verifies the chain of backing files of an incremental export, resolving the chain as QEMU will.

use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_wire::file_lock::LockMode;

use super::file::{LockedFile, is_same};
use super::target::directory;
use super::{Session, Source, in_thread};
use crate::image::{Backing, Compression, Digest, Format, Header, Image, Layout, Lineage, Sink, SnapshotId};
use crate::limits::{CHAIN_FILES_MAX, QCOW2_BACKING_BYTES_MAX};
use crate::{Failure, FailureKind, Meter, Ops};

/// The base image of an incremental export (`--base`), with those of its backing files that exist on this host.
#[derive(Clone)]
pub(super) struct BaseImage {
    ops: Ops,
    pub(super) backing: Backing,
    /// The files of the backing chain with their formats, newest first.
    files: Vec<(PathBuf, Format)>,
    is_complete: bool,
    /// The snapshot id and checksums that Cairn stored in the header of the base image's newest file. `None` unless
    /// that file was exported from the snapshot that `--since` names.
    lineage: Option<Lineage>,
    /// Whether the newest file of the chain is unmodified since its export.
    is_as_exported: bool,
}

/// The checksums of the base image that [`BaseImage::check`] has determined; `None` where unknown.
#[derive(Default)]
pub(super) struct Digests {
    /// Checksum of the whole disk in the base image.
    pub(super) full: Option<Digest>,
    /// Checksum of the parts of the base disk that the incremental image does not overwrite.
    pub(super) unchanged: Option<Digest>,
}

impl BaseImage {
    /// Opens the base image `name`, a path relative to the directory of `output`, and follows its backing chain.
    pub(super) fn open(ops: &Ops, name: &str, output: &Path, since: SnapshotId) -> Result<BaseImage, Failure> {
        let backing = backing_of(name)?;
        let mut next = Some((directory(output).join(name), backing.format));
        let mut files = Vec::new();
        let mut is_complete = false;
        let mut newest = None;
        while let Some((path, format)) = next.take().filter(|(path, _)| path.exists()) {
            if output.metadata().is_ok_and(|output| is_same(&output, &path)) {
                return Err(Failure::usage(
                    "an incremental export can't overwrite its base image: choose another output file name",
                ));
            } else if files.len() == CHAIN_FILES_MAX {
                return Err(Failure::failed(format!("the backing files of {name} form a loop")));
            }
            let (image, file) = open(&path, format)?;
            let header = image.header();
            is_complete = !header.is_some_and(|header| header.has_backing);
            next = (header.and_then(|it| it.backing.as_ref())).map(|it| (directory(&path).join(&it.name), it.format));
            let shown = header.and_then(Header::source_snapshot);
            newest.get_or_insert((shown, shown.is_some_and(|it| file.is_as_exported(&it))));
            files.push((path, format));
        }
        let (shown, is_as_exported) = newest.unwrap_or_default();
        match files.first() {
            None if Path::new(name).exists() => {
                let message = format!(
                    "the base image is not at {}, where tools such as QEMU would look for it",
                    directory(output).join(name).display()
                );
                Err(Failure::usage(message).hint("Give --base as a path relative to the directory of the output file."))
            }
            Some((path, _)) if shown.is_some_and(|it| it.snapshot != since) && (is_as_exported || !is_complete) => {
                Err(wrong_base(format!(
                    "{} was exported from a different snapshot than the one given with --since",
                    path.display()
                )))
            }
            _ => Ok(BaseImage {
                ops: ops.clone(),
                backing,
                files,
                is_complete,
                lineage: shown.filter(|it| it.snapshot == since),
                is_as_exported,
            }),
        }
    }

    /// Verifies that the base image plus the increment will equal the exported snapshot.
    ///
    /// If the base is unmodified since its export, reads only the ranges that the increment replaces. Otherwise
    /// compares the whole disk.
    pub(super) async fn check(&self, session: &Session, source: &Source, layout: &Layout) -> Result<Digests, Failure> {
        let name = &self.backing.name;
        let shown = self.lineage;
        let noted = shown.and_then(|it| it.digest);
        if !self.is_complete {
            if shown.is_none() {
                let format = self.backing.format.name();
                session.ops.notify(format_args!(
                    "cairn: the base image {name} or one of its backing files is not available here, so it is not \
                     verified: it must be the {format} export of the --since snapshot"
                ));
            }
            return Ok(Digests {
                full: noted,
                unchanged: None,
            });
        }
        let replaced = Vec::from_iter(layout.covered().chain(std::iter::once(layout.size_bytes..u64::MAX)));
        let base = self.clone();
        let ranges = replaced.clone();
        let read = in_thread(move || {
            let full = noted
                .filter(|_| base.is_as_exported)
                .map_or_else(|| base.digest(Vec::from_iter(std::iter::once(0..u64::MAX))), Ok)?;
            Ok((full, full - base.digest(ranges)?))
        });
        let (full, kept) = read.await?;
        if noted != Some(full) && source.digest(session, &replaced).await? != kept {
            return Err(wrong_base(format!(
                "the base image {name} differs from the snapshot given with --since"
            )));
        }
        Ok(Digests {
            full: Some(full),
            unchanged: Some(kept),
        })
    }

    /// Computes the checksum of the sorted ranges `wanted` of the base disk, reading through the backing chain.
    fn digest(&self, mut wanted: Vec<Range<u64>>) -> Result<Digest, Failure> {
        let mut digest = Digest::default();
        for (path, format) in &self.files {
            let (image, file) = open(path, *format)?;
            // Past its end a file reads as zeroes, regardless of its backing file.
            wanted = subtract_ranges(wanted.into_iter(), std::slice::from_ref(&(image.size_bytes..u64::MAX)));
            if wanted.is_empty() {
                break;
            }
            let mut sink = DigestSink {
                wanted: &wanted,
                seen: Vec::new(),
                digest: &mut digest,
                meter: self.ops.meter(&path.display().to_string(), image.length()),
            };
            image.read(&mut sink).map_err(|failure| of_file(path, failure))?;
            file.check_unchanged()?;
            let mut seen = std::mem::take(&mut sink.seen);
            drop(sink);
            seen.sort_unstable_by_key(|range| range.start);
            wanted = subtract_ranges(wanted.into_iter(), &seen);
        }
        Ok(digest)
    }
}

fn backing_of(name: &str) -> Result<Backing, Failure> {
    let format = Format::of_name(Path::new(name)).unwrap_or(Format::Qcow2);
    // QEMU would parse the text before a colon as a protocol name.
    let is_like_url = name.split('/').next().is_some_and(|first| first.contains(':'));
    let name = if is_like_url {
        format!("./{name}")
    } else {
        name.to_string()
    };
    if !(1..=QCOW2_BACKING_BYTES_MAX).contains(&name.len()) {
        return Err(Failure::usage(format!(
            "the --base name must be 1 to {QCOW2_BACKING_BYTES_MAX} bytes long"
        )));
    } else if format == Format::Ova || Compression::of_name(Path::new(&name)).is_some() {
        return Err(
            Failure::usage("QEMU can't use an archive or a compressed file as a base image")
                .hint("Pass the name of the unpacked file to --base."),
        );
    }
    Ok(Backing { name, format })
}

fn open(path: &Path, format: Format) -> Result<(Image, LockedFile), Failure> {
    let file = LockedFile::open(path, LockMode::Read)?;
    let image = Image::of_format(file.input()?, format).map_err(|failure| of_file(path, failure))?;
    Ok((image, file))
}

fn of_file(path: &Path, failure: Failure) -> Failure {
    Failure::new(
        failure.kind,
        format!("base image {}: {}", path.display(), failure.message),
    )
    .hint("The name of a raw base image must end in .raw. If the file is damaged, export a full image.")
}

fn wrong_base(message: String) -> Failure {
    Failure::new(FailureKind::Refused, message)
        .hint("Specify the file that was exported from that snapshot, or export a full image.")
}

/// Subtracts `gaps` from `ranges`. Both lists must be sorted and free of overlaps.
pub(super) fn subtract_ranges(ranges: impl Iterator<Item = Range<u64>>, gaps: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut left = Vec::new();
    for range in ranges {
        let mut at = range.start;
        for gap in intersect_ranges(gaps, range.clone()).chain(std::iter::once(range.end..range.end)) {
            left.extend((at < gap.start).then_some(at..gap.start));
            at = gap.end;
        }
    }
    left
}

/// Returns the intersection of the sorted `ranges` with `bounds`.
fn intersect_ranges(ranges: &[Range<u64>], bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let ranges = ranges[ranges.partition_point(|it| it.end <= bounds.start)..].iter();
    ranges.map_while(move |it| (it.start < bounds.end).then(|| it.start.max(bounds.start)..it.end.min(bounds.end)))
}

struct DigestSink<'a> {
    wanted: &'a [Range<u64>],
    /// Disk ranges for which the image file being read has its own data or zeroes, and that must therefore not be read
    /// from its backing file.
    seen: Vec<Range<u64>>,
    digest: &'a mut Digest,
    meter: Meter,
}

impl Sink for DigestSink<'_> {
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure> {
        for part in intersect_ranges(self.wanted, offset..offset + data.len() as u64) {
            *self.digest += Digest::of(
                part.start,
                &data[(part.start - offset) as usize..(part.end - offset) as usize],
            );
        }
        self.zeroes(offset, data.len() as u64)
    }

    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure> {
        match self.seen.last_mut() {
            Some(last) if last.end == offset => last.end += length,
            _ => self.seen.push(offset..offset + length),
        }
        Ok(())
    }

    fn wants(&self, bytes: Range<u64>) -> bool {
        intersect_ranges(self.wanted, bytes).next().is_some()
    }

    fn report_position(&mut self, position: u64) {
        self.meter.set_position(position);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtract_ranges_removes_gaps() {
        let left = subtract_ranges([0..10, 20..30, 40..50].into_iter(), &[0..2, 5..6, 8..25, 40..60]);
        assert_eq!(left, [2..5, 6..8, 25..30]);
    }
}
