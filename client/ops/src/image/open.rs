//! Opens an image file, and detects its compression, whether it is an archive, and its format.
//!
//! A format given by the user or by the file name takes precedence over the content, because a guest can write any
//! header into a raw disk. Each guess and each contradiction adds a remark for the user.

use std::path::{Path, PathBuf};

use cairn_proto::limits::SECTOR_BYTES;
use cairn_proto::units::ByteSize;

use super::blocks::{BlockImage, VDI_MAGIC, VHD_MAGIC, VHDX_MAGIC, VhdFooter};
use super::input::{needs_file, unreadable};
use super::read::{Reader, read_raw};
use super::vmdk::Vmdk;
use super::{Format, Header, Input, Sink, header, ova, truncated, vmdk};
use crate::Failure;
use crate::limits::{COPY_PIECE_BYTES, XZ_MEMORY_BYTES_MAX};

/// Byte offset and magic number by which each image format is recognized.
const MAGICS: [(usize, &[u8], Format); 7] = [
    (0, header::MAGIC, Format::Qcow2),
    (0, vmdk::MAGIC, Format::Vmdk),
    (0, vmdk::DESCRIPTOR, Format::Vmdk),
    (0, VHDX_MAGIC, Format::Vhdx),
    (0, VHD_MAGIC, Format::Vhd),
    (64, VDI_MAGIC, Format::Vdi),
    (257, ova::MAGIC, Format::Ova),
];

/// Magic numbers and descriptions of unsupported file types, which must not be mistaken for raw disks.
const NO_DISKS: [(&[u8], &str); 17] = [
    (b"PK\x03\x04", "a zip archive"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive"),
    (b"Rar!\x1a\x07", "a RAR archive"),
    (b"07070", "a cpio archive"),
    (b"\x04\x22\x4d\x18", "compressed with LZ4"),
    (b"\x89LZO", "compressed with lzop"),
    (b"LZIP", "compressed with lzip"),
    (b"QED\0", "a QED image"),
    (b"COWD", "a VMware snapshot (delta) or an old VMDK image"),
    (b"\xbe\xba\xfe\xca\0\0\0\0", "a VMware snapshot (SEsparse)"),
    (b"WithoutFreeSpace", "a Parallels image"),
    (b"WithouFreSpacExt", "a Parallels image"),
    (b"VMA\0", "a Proxmox backup"),
    (b"\x7fELF", "an executable"),
    (b"%PDF", "a PDF document"),
    (b"<?xml", "an XML document"),
    (b"<!DOCTYPE", "a web page"),
];

const FLAT_EXTENT_WARNING: &str = "the image is the flat extent of a VMware disk, so it is treated as a raw disk. It \
                                   lacks the changes in snapshots of the VM, if there are any";

/// The compression applied to an image file as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Compression {
    Gzip,
    Xz,
    Zstd,
    Bzip2,
}

impl Compression {
    /// All compression formats, each with its file extension and magic number.
    const ALL: [(Compression, &str, &[u8]); 4] = [
        (Compression::Gzip, "gz", b"\x1f\x8b\x08"),
        (Compression::Xz, "xz", b"\xfd7zXZ\0"),
        (Compression::Zstd, "zst", b"\x28\xb5\x2f\xfd"),
        (Compression::Bzip2, "bz2", b"BZh"),
    ];

    pub(crate) fn of_name(name: &Path) -> Option<Compression> {
        let end = name.extension()?;
        Compression::ALL.iter().find(|it| end == it.1).map(|it| it.0)
    }

    fn of_content(first: &[u8]) -> Option<Compression> {
        Compression::ALL
            .iter()
            .find(|it| first.starts_with(it.2))
            .map(|it| it.0)
    }

    /// Returns `name` without its compression extension, such as `.gz`.
    pub(super) fn strip(name: &Path) -> PathBuf {
        Compression::of_name(name).map_or_else(|| name.to_path_buf(), |_| name.with_extension(""))
    }

    /// Wraps `input` in a decompressor. Reads from the result fail if the stream is truncated or a checksum is wrong.
    fn decompress(self, input: Input) -> Result<Input, Failure> {
        let packed = input.into_reader();
        Ok(match self {
            Compression::Gzip => Input::pipe(flate2::bufread::MultiGzDecoder::new(packed)),
            Compression::Xz => {
                let stream =
                    liblzma::stream::Stream::new_stream_decoder(XZ_MEMORY_BYTES_MAX, liblzma::stream::CONCATENATED);
                let stream = stream.map_err(|error| unreadable(error.into()))?;
                Input::pipe(liblzma::bufread::XzDecoder::new_stream(packed, stream))
            }
            Compression::Bzip2 => Input::pipe(bzip2::bufread::MultiBzDecoder::new(packed)),
            Compression::Zstd => Input::pipe(zstd::Decoder::with_buffer(packed).map_err(unreadable)?),
        })
    }
}

/// The information that the user has supplied about an image to import.
#[derive(Clone, Default, Debug)]
pub struct ImageHints {
    /// The file's name. Its extensions may indicate the format and the compression.
    pub name: PathBuf,
    /// The image format; `None` infers it from the file name, or else from the content.
    pub format: Option<Format>,
    /// Name of the disk to import from an OVA archive that has several.
    pub disk: Option<String>,
    /// The size of the new volume. For raw data in a pipe it is the exact size of the image.
    pub size: Option<ByteSize>,
}

/// An opened image file whose headers have been parsed.
pub(crate) struct Image {
    input: Input,
    body: ImageBody,
    pub(crate) format: Format,
    /// Size of the virtual disk, in bytes.
    pub(crate) size_bytes: u64,
    /// Warnings to show to the user, such as a guessed format.
    pub(crate) warnings: Vec<String>,
}

enum ImageBody {
    Raw(RawEnd),
    Qcow2(Header),
    Vmdk(Vmdk),
    Blocks(BlockImage),
}

/// The way in which the end of a raw image's data is determined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RawEnd {
    /// The raw disk data is known to be exactly the image's `size_bytes` long. A VHD footer may follow it in the file.
    Known,
    /// The raw disk data ends where its compressed stream ends, and the decompressor detects a truncated stream. The
    /// data may therefore be shorter than the image's `size_bytes`.
    Checked,
    /// The raw disk data ends where an uncompressed pipe ends. A pipe also ends when its writer fails, so any length
    /// other than the image's `size_bytes` is an error.
    Unchecked,
}

impl Image {
    /// Opens an image of any supported format. This may need a full pass over the file; `reached` receives the number
    /// of bytes read so far.
    pub(crate) fn open(mut input: Input, hints: &ImageHints, reached: &mut dyn FnMut(u64)) -> Result<Image, Failure> {
        let plain = Compression::strip(&hints.name);
        let format = hints.format.or(Format::of_name(&plain));
        let mut first = input.read_up_to(0, 512)?;
        let is_extent = format == Some(Format::Vmdk) && vmdk::is_flat_extent(&plain);
        let is_named_raw = is_extent || format == Some(Format::Raw);
        let packing = Compression::of_content(&first).filter(|_| !is_named_raw || plain != hints.name);
        if first.is_empty() {
            return Err(Failure::failed("the image is empty"));
        } else if packing.is_none() && plain != hints.name {
            return Err(Failure::failed(
                "the file extension indicates compression, but the contents are not compressed",
            )
            .hint("If the file was unpacked during its download, remove that extension from its name."));
        }
        let packed = packing.zip(input.duplicate());
        if let Some(packing) = packing {
            input = packing.decompress(input)?;
            first = input.read_up_to(0, 512)?;
        }
        let seen = format_by_magic(&first);
        let other = NO_DISKS
            .iter()
            .find(|(magic, _)| first.starts_with(magic))
            .map(|it| it.1);
        let format = match format {
            Some(Format::Vmdk) if is_extent && seen != format => Some(Format::Raw),
            Some(Format::Vmdk) if is_extent && hints.format.is_none() => return Err(ambiguous_extent()),
            Some(named) => Some(check_header(named, &plain, seen, other)?),
            None => None,
        };
        let is_flat = match format.or(seen) {
            Some(Format::Vhd) => seen != Some(Format::Vhd),
            Some(format) => format == Format::Raw,
            None => true,
        };
        if let Some(format) = format.or(seen).filter(|_| !is_flat) {
            return match format {
                Format::Ova => Image::of_ova(&input, hints, reached),
                _ if hints.disk.is_some() => Err(not_an_archive()),
                _ => Image::of_format(input, format),
            };
        } else if hints.disk.is_some() {
            return Err(not_an_archive());
        }
        if let Some(what) = other.filter(|_| format.is_none()) {
            return Err(not_a_disk(what));
        }
        let measured = match (input.length(), packed) {
            (Some(length), _) => Some((length, input.read_up_to(length.saturating_sub(512), 512)?)),
            (None, Some(_)) if hints.size.is_some() && format == Some(Format::Raw) => None,
            (None, Some((packing, packed))) => Some(measure(packing.decompress(packed)?, reached)?),
            (None, None) => None,
        };
        let end = if packing.is_some() {
            RawEnd::Checked
        } else {
            RawEnd::Unchecked
        };
        let image = Image::of_flat(input, format, measured, hints.size.map(|size| (size.0, end)));
        let mut image = image.map_err(|failure| match (format, seen) {
            (Some(Format::Vhd), Some(seen)) => wrong_format(Format::Vhd, seen),
            _ => failure,
        })?;
        if is_extent && !image.size_bytes.is_multiple_of(SECTOR_BYTES as u64) {
            return Err(truncated());
        }
        image
            .warnings
            .extend(is_extent.then(|| FLAT_EXTENT_WARNING.to_string()));
        let looks = seen
            .map(|it| format!("a {} file", it.name()))
            .or(other.map(String::from));
        let looks = looks.or(Compression::of_content(&first).map(|_| "compressed".to_string()));
        image.warn_of_guess(format, looks.filter(|_| hints.format.is_none()));
        Ok(image)
    }

    /// Adds a warning if neither the user nor the file name has `named` a format, or if the content `looks` different.
    fn warn_of_guess(&mut self, named: Option<Format>, looks: Option<String>) {
        if named.is_none() && self.format == Format::Raw {
            self.warnings
                .push("the image has no known header, so it is treated as a raw disk".to_string());
        } else if let Some(looks) = looks {
            self.warnings.push(format!(
                "the image is treated as {} because of its file name, but it appears to be {looks}",
                self.format.name()
            ));
        }
    }

    /// Opens `input` as an image of `format`, without format detection, as QEMU would.
    pub(crate) fn of_format(mut input: Input, format: Format) -> Result<Image, Failure> {
        let mut remarks = Vec::new();
        let body = match format {
            Format::Qcow2 => {
                let header = Header::read(&mut input)?;
                if header.internal_snapshots > 0 {
                    remarks.push(
                        "the image has internal snapshots, which are ignored: only its current state is used"
                            .to_string(),
                    );
                }
                ImageBody::Qcow2(header)
            }
            Format::Vmdk => ImageBody::Vmdk(Vmdk::read(&mut input)?),
            Format::Vdi => ImageBody::Blocks(BlockImage::of_vdi(&mut input)?),
            Format::Vhdx => ImageBody::Blocks(BlockImage::of_vhdx(&mut input)?),
            Format::Raw | Format::Vhd | Format::Ova => {
                let footer = VhdFooter::parse(&input.read_up_to(0, 512)?);
                match footer.filter(|footer| format == Format::Vhd && !footer.is_fixed) {
                    Some(footer) => ImageBody::Blocks(BlockImage::of_vhd(&mut input, &footer)?),
                    None => {
                        let length = input.length().ok_or_else(needs_file)?;
                        let last = input.read_up_to(length.saturating_sub(512), 512)?;
                        return Image::of_flat(input, Some(format), Some((length, last)), None);
                    }
                }
            }
        };
        let size_bytes = match &body {
            ImageBody::Qcow2(header) => header.size_bytes,
            ImageBody::Vmdk(vmdk) => vmdk.size_bytes,
            ImageBody::Blocks(blocks) => blocks.size_bytes,
            ImageBody::Raw(_) => unreachable!("it has returned"),
        };
        Ok(Image {
            input,
            body,
            format,
            size_bytes,
            warnings: remarks,
        })
    }

    fn of_ova(archive: &Input, hints: &ImageHints, reached: &mut dyn FnMut(u64)) -> Result<Image, Failure> {
        let (name, input) = ova::disk(archive, hints.disk.as_deref(), reached)?;
        let remark = format!("using disk {name:?} from the archive");
        // A name without a known extension counts as raw, so that nested archives are never opened.
        let format = Format::of_name(&Compression::strip(&name)).or(Some(Format::Raw));
        let mut image = Image::open(
            input,
            &ImageHints {
                name,
                format,
                ..ImageHints::default()
            },
            reached,
        )?;
        image.warnings.insert(0, remark);
        Ok(image)
    }

    /// Opens a raw disk image or a fixed VHD. `measured` holds the input's length and last sector, if known. For a pipe
    /// they are not, and `stream` gives the expected size in bytes and how to detect truncated data.
    fn of_flat(
        input: Input,
        format: Option<Format>,
        measured: Option<(u64, Vec<u8>)>,
        stream: Option<(u64, RawEnd)>,
    ) -> Result<Image, Failure> {
        let footer = measured.as_ref().and_then(|(length, last)| {
            VhdFooter::parse(last).filter(|footer| footer.is_fixed && footer.size_bytes <= length - 512)
        });
        let (format, (size_bytes, end)) = match (format, footer, measured) {
            (None | Some(Format::Vhd), Some(footer), _) => (Format::Vhd, (footer.size_bytes, RawEnd::Known)),
            (Some(Format::Vhd), None, Some(_)) => {
                return Err(
                    Failure::failed("the file has no VHD footer: it is truncated, or of another format")
                        .hint("If it is a raw disk, pass --format raw. Otherwise download or copy the file again."),
                );
            }
            (Some(Format::Vhd), None, None) => return Err(needs_file()),
            (None, _, Some((length, _))) if !length.is_multiple_of(SECTOR_BYTES as u64) => {
                return Err(not_a_disk(
                    "of an unknown format, and its size is not a multiple of 512 bytes",
                ));
            }
            (_, _, Some((length, _))) => (Format::Raw, (length, RawEnd::Known)),
            (_, _, None) => {
                let failure = Failure::usage("can't determine the size of a raw image that is read from a pipe");
                (
                    Format::Raw,
                    stream.ok_or_else(|| failure.hint("Pass the image's exact size with --size."))?,
                )
            }
        };
        let body = ImageBody::Raw(end);
        let remarks = Vec::new();
        Ok(Image {
            input,
            body,
            format,
            size_bytes,
            warnings: remarks,
        })
    }

    /// Returns the qcow2 header; `None` for other formats.
    pub(crate) fn header(&self) -> Option<&Header> {
        match &self.body {
            ImageBody::Qcow2(header) => Some(header),
            _ => None,
        }
    }

    /// Returns the total for progress reporting: the highest byte position that [`Sink::report_position`] will receive
    /// while the image is read. `None` if that is unknown.
    pub(crate) fn length(&self) -> Option<u64> {
        matches!(self.body, ImageBody::Raw(_))
            .then_some(self.size_bytes)
            .or(self.input.length())
    }

    /// Passes the file's own content, without that of backing files, to `sink`. Fails if any of that content is
    /// missing.
    pub(crate) fn read(mut self, sink: &mut impl Sink) -> Result<(), Failure> {
        if let ImageBody::Raw(end) = self.body {
            let read = read_raw(&mut self.input, self.size_bytes, sink)?;
            let size = ByteSize(self.size_bytes);
            if end != RawEnd::Known && !self.input.read_up_to(read, 1)?.is_empty() {
                return Err(Failure::usage(format!("the image is larger than {size}"))
                    .hint("Pass the image's exact size with --size."));
            }
            return match end {
                RawEnd::Known if read < self.size_bytes => Err(truncated()),
                RawEnd::Unchecked if read < self.size_bytes => Err(Failure::failed(format!(
                    "the input ended after {read} bytes of the expected {size}, so it may be truncated"
                ))
                .hint(
                    "Pass the exact --size, and grow the volume later. Or import from a file (which may be \
                     compressed) instead of a pipe.",
                )),
                _ => self.input.finish(),
            };
        }
        let mut reader = Reader::new(self.input, self.size_bytes, sink);
        match &self.body {
            ImageBody::Qcow2(header) => header.read_data(&mut reader)?,
            ImageBody::Vmdk(vmdk) => vmdk.read_data(&mut reader)?,
            ImageBody::Blocks(blocks) => blocks.read_data(&mut reader)?,
            ImageBody::Raw(_) => unreachable!("it has returned"),
        }
        reader.finish()
    }
}

fn format_by_magic(first: &[u8]) -> Option<Format> {
    let is_at = |at: usize, magic: &[u8]| first.get(at..).is_some_and(|rest| rest.starts_with(magic));
    MAGICS.iter().find(|(at, magic, _)| is_at(*at, magic)).map(|it| it.2)
}

/// Returns `named`, the format that the user or the file name gives, unless the file lacks the header of that format.
/// The error then says what the file appears to be: the image format `seen`, or the `other` file type.
fn check_header(named: Format, name: &Path, seen: Option<Format>, other: Option<&str>) -> Result<Format, Failure> {
    // A raw disk and a fixed VHD begin with whatever the guest has written. An old tar archive has no magic number.
    let is_possible = match named {
        Format::Raw | Format::Vhd => true,
        Format::Ova if seen.is_none() => other.is_none(),
        _ => seen == Some(named),
    };
    if is_possible {
        return Ok(named);
    }
    Err(match (seen, other) {
        (Some(seen), _) => wrong_format(named, seen),
        (None, Some(what)) => not_a_disk(what),
        (None, None) => vmdk::incomplete_disk(name).unwrap_or_else(|| {
            Failure::failed(format!("the file has no {} header", named.name()))
                .hint("If it is a raw disk, pass --format raw. Otherwise download or copy the file again.")
        }),
    })
}

fn wrong_format(named: Format, seen: Format) -> Failure {
    let seen = seen.name();
    Failure::usage(format!(
        "the file does not have the format {}: it has the header of {seen}",
        named.name()
    ))
    .hint(format!("If you trust the file, pass --format {seen}."))
}

fn ambiguous_extent() -> Failure {
    Failure::usage("the file has the name of a flat extent, but begins with a VMDK header, which a guest can write")
        .hint("If it is a raw disk, pass --format raw. Otherwise pass --format vmdk.")
}

/// Reads a stream to its end, and returns its length and its last sector.
fn measure(mut input: Input, reached: &mut dyn FnMut(u64)) -> Result<(u64, Vec<u8>), Failure> {
    let mut length = 0;
    while let count @ 1.. = input.read_up_to(length, COPY_PIECE_BYTES)?.len() {
        length += count as u64;
        reached(length);
    }
    Ok((length, input.read_up_to(length.saturating_sub(512), 512)?))
}

fn not_an_archive() -> Failure {
    Failure::usage("--disk selects a disk in an OVA archive, but this image is not an OVA")
}

fn not_a_disk(what: &str) -> Failure {
    Failure::usage(format!("the file is not a supported disk image: it is {what}"))
        .hint("Unpack or convert the file first. If it really is a raw disk, pass --format raw.")
}
