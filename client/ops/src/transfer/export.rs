//! Implements `cairn volume export`, which writes a volume or snapshot to a full or incremental image file.

use std::fs::File;
use std::io::Seek as _;
use std::io::{self, BufWriter, Read as _, Write};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use bytes::Bytes;
use cairn_api::MetaClient;
use cairn_proto::ids::ClientId;
use serde::Serialize;

use super::base::{BaseImage, Digests};
use super::journal::{Journal, add_resume_hint};
use super::target::Target;
pub use super::target::is_stdout;
use super::{Disk, Session, Source, in_thread};
use crate::image::{self, Backing, Compression, Content, Digest, Format, Layout, Lineage, SnapshotId};
use crate::limits::COPY_PIECE_BYTES;
use crate::snapshots::SnapshotName;
use crate::volumes::look_up;
use crate::{Failure, FailureKind, Ops, snapshots};

/// Parameters of a volume export.
#[derive(Clone, Debug)]
pub struct Export {
    /// The source to export: `VOLUME@SNAPSHOT`, or a volume that is not in use.
    pub source: String,
    /// Path of the output file, block device or pipe; `-` means standard output.
    pub output: PathBuf,
    /// Output format; `None` infers it from the file name.
    pub format: Option<Format>,
    /// For an incremental export, the name of the snapshot since which changes are exported. May also name a bookmark
    /// (the marker that a deleted snapshot leaves for change tracking).
    pub since: Option<String>,
    /// For an incremental export, the image file of the `since` snapshot, relative to the directory of `output`.
    pub base: Option<String>,
    /// Whether an existing file or block device is overwritten.
    pub force: bool,
}

/// The result of an export.
#[derive(Serialize, Clone, Debug)]
pub struct ExportResult {
    /// Path of the file that was written.
    pub file: String,
    /// Name of the image format, such as `qcow2`.
    pub format: &'static str,
    /// Size of the virtual disk, in bytes.
    pub size_bytes: u64,
    /// Number of bytes of disk data stored in the image.
    pub data_bytes: u64,
    /// The UUID of the snapshot, if the source was one.
    pub snapshot_id: Option<String>,
    /// For an incremental export, the UUID of the base snapshot.
    pub since_id: Option<String>,
}

/// A request to an external converter, to export in a format that Cairn does not write itself.
#[derive(Debug)]
pub struct Conversion {
    /// The image format to write.
    pub format: Format,
    /// Path of the empty output file. Child processes can open this path too.
    pub file: PathBuf,
    /// Description of this job, as the cluster shows it for the volumes that the job attaches.
    pub client: String,
}

/// Exports a volume or snapshot to an image. Calls `convert` to write the file if the format is neither raw nor qcow2.
///
/// # Errors
/// The source is in use, the file exists or can't be written, or the base is wrong. In that case no file has changed,
/// but a block device may be partly overwritten.
pub async fn run(
    ops: &Ops,
    args: &Export,
    convert: impl AsyncFnOnce(Conversion) -> Result<(), Failure>,
) -> Result<ExportResult, Failure> {
    let format = format_of(args)?;
    if args.since.is_some() && (format != Format::Qcow2 || !args.source.contains('@')) {
        return Err(Failure::usage(
            "an incremental export (--since) requires a snapshot as the source and qcow2 as the format",
        )
        .hint("Usage: cairn volume export VOLUME@NEW --since OLD --base OLD.qcow2 -o NEW.qcow2"));
    }
    let done = Session::run(ops, "export", async |session| {
        export(session, args, format, convert).await
    })
    .await
    .map_err(|failure| add_resume_hint(failure, &args.output))?;
    let volume = args.source.split_once('@').map_or(&*args.source, |(volume, _)| volume);
    if look_up(&ops.meta, "export", volume)
        .await
        .is_ok_and(|it| it.key.is_some())
    {
        ops.notify(format_args!(
            "cairn: volume `{volume}` is encrypted, but the exported image is not"
        ));
    }
    Ok(done)
}

/// Determines the output format from `args`. Fails if the file extension contradicts it.
pub(super) fn format_of(args: &Export) -> Result<Format, Failure> {
    let name = args.output.display();
    let named = Format::of_name(&args.output);
    match args
        .format
        .or(named)
        .or(is_stdout(&args.output).then_some(Format::Qcow2))
    {
        _ if Compression::of_name(&args.output).is_some() => {
            Err(Failure::usage("exporting to a compressed file is not supported")
                .hint("Pass -o - and pipe the output to a compression program."))
        }
        Some(Format::Ova) => Err(Failure::usage(
            "can't export an OVA: it describes a whole VM, and Cairn stores only the disk",
        )
        .hint("Export a .vmdk file, and create the OVA with your hypervisor's tools.")),
        Some(format) if named.is_some_and(|named| named != format) => Err(Failure::usage(format!(
            "the file extension of {name} does not match the format {}",
            format.name()
        ))
        .hint(format!("Use the file extension .{} or .img.", format.name()))),
        Some(format) => Ok(format),
        None => Err(
            Failure::usage(format!("can't determine the image format from the file name {name}"))
                .hint("Use the file extension .qcow2 or .raw, or pass --format."),
        ),
    }
}

async fn export(
    session: &Session,
    args: &Export,
    format: Format,
    convert: impl AsyncFnOnce(Conversion) -> Result<(), Failure>,
) -> Result<ExportResult, Failure> {
    let lineage = lineage_of(&session.ops.meta, args).await?;
    let since = lineage.and_then(|lineage| lineage.since);
    let base = args
        .base
        .as_ref()
        .zip(since)
        .map(|(base, since)| BaseImage::open(&session.ops, base, &args.output, since));
    let base = base.transpose()?;
    let path = args.output.clone();
    let force = args.force;
    let mut target = in_thread(move || Target::open(path, force)).await?;
    let source = Source::open(session, &args.source).await?;
    let layout = match &args.since {
        Some(since) => {
            source
                .list_changes(&SnapshotName::parse_sibling(&args.source, since)?.name)
                .await?
        }
        None => source.list_data(session, source.size_bytes()).await?,
    };
    if lineage_of(&session.ops.meta, args).await? != lineage {
        return Err(
            Failure::new(FailureKind::Refused, "a snapshot was replaced during the export")
                .hint("Run the export again."),
        );
    }
    let digests = match &base {
        Some(base) => base.check(session, &source, &layout).await?,
        None => Digests {
            full: None,
            unchanged: Some(Digest::default()),
        },
    };
    let snapshot_id = lineage.map(|it| it.snapshot.to_string());
    let journal = Journal::open(
        &mut target,
        snapshot_id.clone(),
        format,
        &layout,
        &*session.ops.observer,
    )?;
    let disk = source.disk.clone();
    let file = target.file.try_clone().map_err(unwritable)?;
    let data_bytes = layout.data_bytes();
    let is_device = target.is_device();
    target.check_room(if format == Format::Raw {
        layout.size_bytes
    } else {
        image::qcow2_bytes(&layout)
    })?;
    let written = match (format, target.is_file()) {
        (Format::Qcow2, is_file) => {
            let lineage = lineage.map(|it| Lineage {
                since_digest: digests.full,
                ..it
            });
            let backing = base.map(|base| base.backing);
            let kept = digests.unchanged.filter(|_| is_file);
            in_thread(move || write_qcow2(&disk, &layout, lineage, backing, kept, &file, journal)).await
        }
        (Format::Raw, true) => in_thread(move || write_sparse(&disk, &layout, &file, journal)).await,
        (Format::Raw, false) => in_thread(move || write_stream(&disk, &layout, file)).await,
        (_, true) => {
            let file = target.descriptor_path();
            let client = session.description.clone();
            convert(Conversion { format, file, client }).await
        }
        (_, false) => {
            return Err(Failure::usage(
                "only raw and qcow2 images can be written to a pipe or a device: specify an output file",
            ));
        }
    };
    let finished = async {
        written?;
        source.check_unchanged(session).await?;
        in_thread(move || target.finish().map_err(unwritable)).await
    };
    finished.await.map_err(|failure| match is_device {
        true => Failure {
            message: format!(
                "{}; {} now contains an incomplete image",
                failure.message,
                args.output.display()
            ),
            ..failure
        },
        false => failure,
    })?;
    Ok(ExportResult {
        file: args.output.display().to_string(),
        format: format.name(),
        size_bytes: source.size_bytes(),
        data_bytes,
        snapshot_id,
        since_id: since.map(|id| id.to_string()),
    })
}

/// Looks up the snapshot ids to record in the image header. Returns `None` if the source is not a snapshot.
async fn lineage_of(meta: &MetaClient, args: &Export) -> Result<Option<Lineage>, Failure> {
    let Ok(name) = args.source.parse::<SnapshotName>() else {
        return Ok(None);
    };
    let all = snapshots::all(meta, Some(&name.volume)).await?;
    let id = |name: &SnapshotName| {
        let bytes = snapshots::pick(&all, name)?.id.parse::<ClientId>();
        let bytes = bytes.map_err(|_| Failure::failed(format!("the metadata server returned no id for {name}")))?;
        Ok::<_, Failure>(SnapshotId(u128::from_be_bytes(bytes.0)))
    };
    let since = args
        .since
        .as_ref()
        .map(|since| id(&SnapshotName::parse_sibling(&args.source, since)?))
        .transpose()?;
    Ok(Some(Lineage {
        snapshot: id(&name)?,
        since,
        digest: None,
        since_digest: None,
        stamp_s: 0,
    }))
}

/// A source of disk data for writing an image: a volume or a backup.
pub(super) trait DiskSource {
    /// Reads the data ranges of `layout` from the offset `from` on, and passes them to `take` in order, with their
    /// offsets. Blocks.
    fn read_data(
        self,
        layout: &Layout,
        from: u64,
        take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure>;
}

impl DiskSource for &Disk {
    fn read_data(
        self,
        layout: &Layout,
        from: u64,
        take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.read(layout, from, take)
    }
}

/// Writes a qcow2 image to `file`. `kept` is the checksum of the data that the backing file contributes; if it and
/// `lineage` (the exported snapshot's identity) are given, the whole disk's checksum is stored in the header.
pub(super) fn write_qcow2(
    disk: impl DiskSource,
    layout: &Layout,
    lineage: Option<Lineage>,
    backing: Option<Backing>,
    kept: Option<Digest>,
    file: &File,
    mut journal: Journal,
) -> Result<(), Failure> {
    let mut out = BufWriter::with_capacity(COPY_PIECE_BYTES as usize, file);

    image::write_tables(&mut out, layout, lineage, backing.as_ref()).map_err(unwritable)?;
    if journal.position.data_bytes > 0 {
        out.seek_relative(journal.position.data_bytes as i64)
            .map_err(unwritable)?;
    }
    disk.read_data(layout, journal.position.offset, |offset, data| {
        out.write_all(&data).map_err(unwritable)?;
        journal
            .advance(offset, data.len() as u64, Digest::of(offset, &data), &mut out)
            .map_err(unwritable)
    })?;
    write_zeroes(&mut out, layout.padding_bytes())?;
    out.flush().map_err(unwritable)?;
    journal.end().map_err(unwritable)?;
    let Some((lineage, kept)) = lineage.zip(kept) else {
        return Ok(());
    };
    image::write_digest(file, lineage, kept + journal.position.digest).map_err(unwritable)
}

pub(super) fn write_sparse(
    disk: impl DiskSource,
    layout: &Layout,
    mut file: &File,
    mut journal: Journal,
) -> Result<(), Failure> {
    if journal.position.offset == 0 {
        file.set_len(layout.size_bytes).map_err(unwritable)?;
    }
    disk.read_data(layout, journal.position.offset, |offset, data| {
        let mut runs = image::split_zeroes(offset, &data)
            .into_iter()
            .filter(|(_, _, content)| *content == Content::Data);
        runs.try_for_each(|(offset, run, _)| file.write_all_at(&run, offset))
            .map_err(unwritable)?;
        journal
            .advance(offset, data.len() as u64, Digest::default(), &mut file)
            .map_err(unwritable)
    })?;
    journal.end().map_err(unwritable)
}

pub(super) fn write_stream(disk: impl DiskSource, layout: &Layout, file: File) -> Result<(), Failure> {
    let mut out = BufWriter::with_capacity(COPY_PIECE_BYTES as usize, file);
    let mut end = 0;
    disk.read_data(layout, 0, |offset, data| {
        write_zeroes(&mut out, offset - end)?;
        end = offset + data.len() as u64;
        out.write_all(&data).map_err(unwritable)
    })?;
    write_zeroes(&mut out, layout.size_bytes - end)?;
    out.flush().map_err(unwritable)
}

fn write_zeroes(out: &mut impl Write, count: u64) -> Result<(), Failure> {
    io::copy(&mut io::repeat(0).take(count), out)
        .map(drop)
        .map_err(unwritable)
}

pub(super) fn unwritable(error: io::Error) -> Failure {
    Failure::failed(format!("can't write the image: {error}"))
}
