//! Finds the disk image in an OVA: a tar archive with a descriptor (`.ovf`), an optional manifest of checksums (`.mf`),
//! and disks. The format is specified in DMTF DSP0243.

use std::io::{self, BufRead as _, Read};
use std::path::{Path, PathBuf};

use ring::digest::{self, Context};

use super::input::{SequentialReader, needs_file, unreadable};
use super::{Compression, Format, Input, damaged, truncated, unsupported};
use crate::Failure;
use crate::limits::{IMAGE_TEXT_BYTES_MAX, OVA_FILES_MAX, OVA_HEADER_BYTES_MAX};

/// Magic number of a tar archive, at byte offset 257.
pub(super) const MAGIC: &[u8] = b"ustar";

/// Returns the disk named `wanted`, or the archive's only disk, after verifying it against the manifest if there is
/// one. `reached` receives the number of bytes verified so far.
pub(super) fn disk(
    archive: &Input,
    wanted: Option<&str>,
    reached: &mut dyn FnMut(u64),
) -> Result<(PathBuf, Input), Failure> {
    let mut disks = Vec::new();
    let mut manifest = String::new();
    let mut described = 0;
    let mut unknown = 0;
    for (name, mut input) in files(archive)? {
        let plain = Compression::strip(&name);
        let mut text =
            || Ok::<_, Failure>(String::from_utf8_lossy(&input.read_up_to(0, IMAGE_TEXT_BYTES_MAX)?).to_string());
        match plain.extension().and_then(|it| it.to_str()) {
            Some("mf") => manifest = text()?,
            Some("ovf") => described = text()?.matches("fileRef=").count(),
            end if end == Some("img") || Format::of_name(&plain).is_some_and(|it| it != Format::Ova) => {
                disks.push((name, input));
            }
            Some("cert" | "iso" | "nvram") => {}
            _ => unknown += 1,
        }
    }
    if disks.len() + unknown < described {
        return Err(damaged(
            "a disk listed in the OVF descriptor is missing from the archive",
        ));
    }
    if disks.len() < described {
        return Err(
            unsupported("has a disk that is split into parts, or whose file name shows no known format")
                .hint("Unpack the archive, join the parts of the disk with `cat`, and import that file."),
        );
    }
    let names = Vec::from_iter(disks.iter().map(|(name, _)| format!("{name:?}"))).join(", ");
    if disks.is_empty() {
        return Err(
            Failure::usage("the archive contains no disk image").hint("Unpack the archive, and import the disk file.")
        );
    }
    disks.retain(|(name, _)| wanted.is_none_or(|wanted| name == Path::new(wanted)));
    let Ok([(name, input)]) = <[_; 1]>::try_from(disks) else {
        return Err(
            Failure::usage(format!("select one of the disks in the archive: {names}"))
                .hint("Choose one with --disk NAME. Each disk is imported as a separate volume."),
        );
    };
    check(&manifest, &name, &input, reached)?;
    Ok((name, input))
}

/// Limits how much of an archive the tar library reads. The library seeks over the files, but keeps a long name or an
/// extended header in memory, whatever size the archive claims for it.
struct HeaderReader(io::Take<SequentialReader>);

impl Read for HeaderReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.limit() {
            0 => Err(io::Error::other("the headers of the archive are too large")),
            _ => self.0.read(buffer),
        }
    }
}

impl io::Seek for HeaderReader {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.0.get_mut().seek(to)
    }
}

fn files(archive: &Input) -> Result<Vec<(PathBuf, Input)>, Failure> {
    let reader = archive.duplicate().ok_or_else(needs_file)?.into_reader().into_inner();
    let mut tar = tar::Archive::new(HeaderReader(reader.take(OVA_HEADER_BYTES_MAX)));
    let mut files = Vec::new();
    for entry in tar.entries_with_seek().map_err(unreadable)?.take(OVA_FILES_MAX) {
        let entry = entry.map_err(unreadable)?;
        if entry.header().entry_type().is_file() {
            let start = entry.raw_file_position();
            let input = archive.part(start..start.saturating_add(entry.size()));
            files.push((
                entry.path().map_err(unreadable)?.to_path_buf(),
                input.ok_or_else(truncated)?,
            ));
        }
    }
    Ok(files)
}

/// Verifies the file `name` against its checksum in `manifest`, if it is listed. Manifest lines have the form
/// `SHA256(NAME)= HEX`.
fn check(manifest: &str, name: &Path, input: &Input, reached: &mut dyn FnMut(u64)) -> Result<(), Failure> {
    let line = manifest.lines().find_map(|line| {
        let (algorithm, rest) = line.split_once('(')?;
        let (file, sum) = rest.rsplit_once(')')?;
        let algorithm = match algorithm.trim() {
            "SHA1" => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            "SHA256" | "SHA2-256" => &digest::SHA256,
            "SHA512" | "SHA2-512" => &digest::SHA512,
            _ => return None,
        };
        (Path::new(file) == name).then_some((algorithm, sum.trim_matches([' ', '='])))
    });
    let Some(((algorithm, expected), input)) = line.zip(input.duplicate()) else {
        return Ok(());
    };
    let mut context = Context::new(algorithm);
    let mut reader = input.into_reader();
    let mut done = 0;
    while let data @ [_, ..] = reader.fill_buf().map_err(unreadable)? {
        let count = data.len();
        context.update(data);
        reader.consume(count);
        done += count as u64;
        reached(done);
    }
    let found = String::from_iter(context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")));
    match found.eq_ignore_ascii_case(expected) {
        true => Ok(()),
        false => Err(damaged("the disk does not match the checksum in the OVA manifest")),
    }
}
