//! The arguments of commands about image files.

use std::path::PathBuf;

use cairn_ops::image::Format;
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::units::ByteSize;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::{Encrypt, SpreadArg};

#[derive(Args, Debug)]
#[command(after_help = "\
The result is the whole image, or no change. The file may be compressed with gzip, xz, zstd or bzip2.
Holes and zeroes take no space. An image that is in use, or refers to other files, is refused.

Example:
  cairn volume import debian.qcow2 golden
  cairn volume import disk.raw.xz vm1
  cairn volume import appliance.ova vm2
  cairn volume import tuesday.qcow2 --onto restored")]
pub(crate) struct ImportVolume {
    /// An image file or a block device; - for standard input
    pub(crate) file: PathBuf,
    /// The name of the new volume
    #[arg(required_unless_present = "onto")]
    pub(crate) name: Option<String>,
    /// Apply an increment to this volume, into which the file before it was imported
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["name", "size", "tenant", "copies", "spread", "encrypt"])]
    pub(crate) onto: Option<String>,
    /// With --onto: even if the volume or the increment may have changed
    #[arg(long, conflicts_with = "name")]
    pub(crate) force: bool,
    /// The format [default: by the end of the file's name, else by its content]
    #[arg(long, value_parser = format())]
    pub(crate) format: Option<Format>,
    /// Which disk of an OVA, if it has several
    #[arg(long, value_name = "FILE", conflicts_with = "onto")]
    pub(crate) disk: Option<String>,
    /// The size of the volume [default: that of the image]; for raw data in a pipe, its exact size
    #[arg(long)]
    pub(crate) size: Option<ByteSize>,
    /// Whose volume it is, for good [default: the only tenant of the credential, else none]
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Copies of each block
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) copies: u32,
    /// How far apart the copies must stand at least
    #[arg(long, value_enum, default_value_t = SpreadArg::Host)]
    pub(crate) spread: SpreadArg,
    #[command(flatten)]
    pub(crate) encrypt: Encrypt,
}

#[derive(Args, Debug)]
#[command(after_help = "\
The file is sparse, and never encrypted. vmdk, vhdx, vhd and vdi need `qemu-img`.

Example:
  cairn volume export demo@monday -o monday.qcow2
  cairn volume export demo@tuesday --since monday --base monday.qcow2 -o tuesday.qcow2
  cairn volume export demo@monday -o - | ssh other cairn volume import - demo")]
pub(crate) struct ExportVolume {
    /// A snapshot, or a volume that is not in use
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) source: String,
    /// The file to write; - for standard output
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// The format [default: by the end of the file's name; qcow2 for standard output]
    #[arg(long, value_parser = format())]
    pub(crate) format: Option<Format>,
    /// Write only what has changed since this snapshot or mark
    #[arg(long, value_name = "SNAPSHOT", requires = "base")]
    pub(crate) since: Option<String>,
    /// The file of that snapshot, relative to the new file, which names it as its backing file
    #[arg(long, value_name = "FILE", requires = "since")]
    pub(crate) base: Option<String>,
    /// Overwrite a file or a block device
    #[arg(long)]
    pub(crate) force: bool,
}

fn format() -> impl TypedValueParser<Value = Format> {
    PossibleValuesParser::new(Format::ALL.map(Format::name))
        .map(|name| Format::named(&name).expect("it is one of them"))
}
