//! `cairn volume copy`, `import` and `export`: copy data between volumes, and between volumes and image files.

use std::path::PathBuf;

use cairn_api::{Json, admin};
use cairn_ops::copy::{self, CopyJob};
use cairn_ops::image::{Format, ImageHints};
use cairn_ops::transfer::export::{self, Export, is_stdout};
use cairn_ops::transfer::import::{self, Destination, Import};
use cairn_ops::volumes::{create_request, with_profile};
use cairn_ops::{Failure, Ops};
use cairn_proto::identity::Serial;
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::units::ByteSize;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;

use super::qemu;
use super::volume::{CompressionArg, DomainArg, EncryptArgs, encryption};
use crate::args::Global;
use crate::output;

#[derive(Args, Debug)]
#[command(
    after_help = "The copy of an encrypted volume gets a new volume key, wrapped by the same key-encryption key \
        unless you specify\nanother. To resume an interrupted copy, run the same command again.\n\nExample:\n  \
        cairn volume copy vm1 vm2\n  cairn volume copy demo secret --encrypt --kek 2027"
)]
pub(crate) struct CopyVolume {
    /// Source volume, or VOLUME@SNAPSHOT. If the copy involves encryption or a smaller size, a source volume must not
    /// be in use during the copy
    pub(crate) source: String,
    /// Name of the new volume
    pub(crate) target: String,
    /// Size of the new volume. A smaller size truncates the data, so shrink the file system and partitions first
    #[arg(long)]
    pub(crate) size: Option<ByteSize>,
    /// Return as soon as the new volume is usable; the cluster copies the remaining data in the background
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) encrypt: EncryptArgs,
    /// Do not encrypt the new volume, even if the source is encrypted
    #[arg(long, conflicts_with_all = ["encrypt", "kek"])]
    pub(crate) decrypt: bool,
    /// Failure domain across which replicas are spread [default: same as the source]
    #[arg(long, value_enum)]
    pub(crate) failure_domain: Option<DomainArg>,
    /// Placement profile of the new volume [default: same as the source]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["failure_domain"])]
    pub(crate) profile: Option<String>,
    /// Whether devices compress cold data [default: same as the source]
    #[arg(long, value_enum)]
    pub(crate) compression: Option<CompressionArg>,
    /// Do not copy the labels, description, limits and schedules of the source
    #[arg(long)]
    pub(crate) no_settings: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "\
The import is atomic: either the entire image is imported, or nothing changes. The file may be compressed with gzip,
xz, zstd or bzip2. Holes and zeroes use no space. An image that is in use or refers to other files is rejected.

Example:
  cairn volume import debian.qcow2 golden
  cairn volume import disk.raw.xz vm1
  cairn volume import appliance.ova vm2
  cairn volume import tuesday.qcow2 --onto restored")]
pub(crate) struct ImportVolume {
    /// Image file or block device to import, or - for standard input
    pub(crate) file: PathBuf,
    /// Name of the new volume
    #[arg(required_unless_present = "onto")]
    pub(crate) name: Option<String>,
    /// Apply an incremental image to this existing volume, into which the preceding image was imported
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["name", "size", "tenant", "replicas", "failure_domain", "encrypt"])]
    pub(crate) onto: Option<String>,
    /// Import a file that was modified after Cairn exported it; with --onto, also accept a volume that may have been
    /// modified
    #[arg(long)]
    pub(crate) force: bool,
    /// Image format [default: from the file extension, otherwise detected from the content]
    #[arg(long, value_parser = format())]
    pub(crate) format: Option<Format>,
    /// Disk file to import from an OVA that contains several disks
    #[arg(long, value_name = "FILE", conflicts_with = "onto")]
    pub(crate) disk: Option<String>,
    /// Size of the volume [default: the image size]; for raw data from a pipe, the exact size of the data
    #[arg(long)]
    pub(crate) size: Option<ByteSize>,
    /// Tenant that owns the volume; cannot be changed later [default: the credential's tenant if it has exactly one,
    /// otherwise none]
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Serial number that guests see, up to 20 ASCII characters [default: random]
    #[arg(long, value_name = "TEXT", conflicts_with = "onto")]
    pub(crate) serial: Option<Serial>,
    /// Number of replicas
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) replicas: u32,
    /// Failure domain across which replicas are spread
    #[arg(long, value_enum, default_value_t = DomainArg::Host)]
    pub(crate) failure_domain: DomainArg,
    /// Placement profile of the new volume
    #[arg(long, value_name = "NAME", conflicts_with_all = ["onto", "replicas", "failure_domain"])]
    pub(crate) profile: Option<String>,
    /// Whether devices compress cold data; auto by default
    #[arg(long, value_enum, conflicts_with = "onto")]
    pub(crate) compression: Option<CompressionArg>,
    #[command(flatten)]
    pub(crate) encrypt: EncryptArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "\
The output file is sparse and never encrypted. The formats vmdk, vhdx, vhd and vdi require `qemu-img`.

Example:
  cairn volume export demo@monday -o monday.qcow2
  cairn volume export demo@tuesday --since monday --base monday.qcow2 -o tuesday.qcow2
  cairn volume export demo@monday -o - | ssh other cairn volume import - demo")]
pub(crate) struct ExportVolume {
    /// Snapshot to export, or a volume that is not in use
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) source: String,
    /// Output file, or - for standard output
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// Image format [default: from the file extension; qcow2 for standard output]
    #[arg(long, value_parser = format())]
    pub(crate) format: Option<Format>,
    /// Export only the changes since this snapshot or bookmark
    #[arg(long, value_name = "SNAPSHOT", requires = "base")]
    pub(crate) since: Option<String>,
    /// Image file of the --since snapshot, which becomes the backing file of the output; the path is relative to the
    /// output file
    #[arg(long, value_name = "FILE", requires = "since")]
    pub(crate) base: Option<String>,
    /// Overwrite an existing file or block device
    #[arg(long)]
    pub(crate) force: bool,
}

pub(super) fn format() -> impl TypedValueParser<Value = Format> {
    PossibleValuesParser::new(Format::ALL.map(Format::name))
        .map(|name| Format::named(&name).expect("it is one of them"))
}

pub(super) async fn copy(global: &Global, ops: &Ops, args: &CopyVolume) -> Result<(), Failure> {
    let job = CopyJob {
        source: args.source.clone(),
        target: args.target.clone(),
        size: args.size,
        failure_domain: args.failure_domain.map(Into::into),
        profile: args.profile.clone(),
        compression: args.compression.map(Into::into),
        encrypt: (args.encrypt.encrypt || args.decrypt).then_some(args.encrypt.encrypt),
        kek: args.encrypt.kek.clone(),
        no_wait: args.no_wait,
        with_settings: !args.no_settings,
    };
    let copy::CopyResult {
        volume,
        copied_bytes,
        is_smaller,
    } = copy::run(ops, &job).await?;
    let done = if args.no_wait { "copying" } else { "copied" };
    let data = copied_bytes.map_or(String::new(), |bytes| format!("{} of data, ", ByteSize(bytes)));
    let mut text = format!(
        "{done} volume {} to {} ({data}{})\n",
        args.source,
        volume.name,
        encryption(&volume)
    );
    if is_smaller {
        text += "The copy is smaller than the source, so the end was truncated: check the copy before you delete the \
             source.\n";
    }
    output::show(
        global.json,
        &output::MergedJson {
            message: Json(&volume),
            more: json!({ "copied_bytes": copied_bytes }),
        },
        || text,
    )
}

pub(super) async fn import(global: &Global, ops: &Ops, args: &ImportVolume) -> Result<(), Failure> {
    let image = ImageHints {
        name: args.file.clone(),
        format: args.format,
        disk: args.disk.clone(),
        size: args.size,
    };
    let into = match (&args.name, &args.onto) {
        (Some(name), _) => Destination::New(with_profile(
            admin::CreateVolumeRequest {
                serial: args.serial.map(|it| it.to_string()),
                tenant: args.tenant.clone().unwrap_or_default(),
                failure_domain: args.failure_domain.into(),
                compression: args.compression.map_or(0, i32::from),
                kek: args.encrypt.kek(None),
                ..create_request(
                    &cairn_ops::volumes::new_name(&ops.meta, args.tenant.as_deref(), name),
                    ByteSize(0),
                    args.replicas,
                )
            },
            args.profile.as_deref(),
        )),
        (_, Some(volume)) => Destination::Onto(volume.clone()),
        (None, None) => unreachable!("the command line has one of them"),
    };
    let import::ImportResult {
        volume,
        format,
        copied_bytes,
    } = import::run(
        ops,
        &Import {
            image,
            into,
            force: args.force,
        },
    )
    .await?;
    super::attach::create_socket_now(global, &volume.name).await;
    let text = format!(
        "imported {} ({}) into volume {} ({}, {} of data)\n",
        args.file.display(),
        format.name(),
        volume.name,
        ByteSize(volume.size_bytes),
        ByteSize(copied_bytes)
    );
    output::show(
        global.json,
        &output::MergedJson {
            message: Json(&volume),
            more: json!({ "copied_bytes": copied_bytes }),
        },
        || text,
    )
}

pub(super) async fn export(global: &Global, ops: &Ops, args: &ExportVolume) -> Result<(), Failure> {
    let job = Export {
        source: args.source.clone(),
        output: args.output.clone(),
        format: args.format,
        since: args.since.clone(),
        base: args.base.clone(),
        force: args.force,
    };
    let done = export::run(ops, &job, async |conversion| qemu::export(ops, &job, conversion).await).await?;
    print_exported(global, &job, &done, serde_json::json!({}))
}

/// Prints the result of exporting a volume to a disk image. Prints to stderr if the image itself goes to stdout. `more`
/// holds extra keys for the JSON output.
pub(super) fn print_exported(
    global: &Global,
    args: &Export,
    done: &export::ExportResult,
    more: serde_json::Value,
) -> Result<(), Failure> {
    let data = ByteSize(done.data_bytes);
    let size = ByteSize(done.size_bytes);
    let text = format!(
        "exported {} to {} ({}, {data} of {size})",
        args.source, done.file, done.format
    );
    let done = output::MergedJson { message: done, more };
    if is_stdout(&args.output) {
        output::print_stderr(if global.json {
            serde_json::json!(done).to_string()
        } else {
            text
        });
        return Ok(());
    }
    output::show(global.json, &done, || text + "\n")
}
