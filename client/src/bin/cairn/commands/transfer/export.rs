//! `cairn volume export`.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use cairn_meta::client::MetaClient;
use cairn_proto::units::ByteSize;
use serde::Serialize;

use super::target::{Target, directory, is_stdout};
use super::{Disk, Session, Source, in_thread, qemu};
use crate::args::{ExportVolume, Global, SnapshotName};
use crate::commands::snapshot;
use crate::commands::volume::look_up;
use crate::failure::{Failure, Kind};
use crate::image::{self, Backing, Content, Format, Header, Input, Layout, Lineage, SnapshotId};
use crate::limits::{COPY_PIECE_BYTES, QCOW2_BACKING_BYTES_MAX};
use crate::output;

#[derive(Serialize)]
struct Exported {
    file: String,
    format: &'static str,
    size_bytes: u64,
    data_bytes: u64,
    snapshot_id: Option<String>,
    since_id: Option<String>,
}

pub(crate) async fn run(global: &Global, meta: &MetaClient, args: &ExportVolume) -> Result<(), Failure> {
    let format = args.format.or(Format::of_name(&args.output));
    let format = format
        .or(is_stdout(&args.output).then_some(Format::Qcow2))
        .ok_or_else(|| {
            Failure::usage(format!("the name {} tells no format", args.output.display()))
                .hint("End it with .qcow2 or .raw, or say --format.")
        })?;
    if args.since.is_some() && (format != Format::Qcow2 || !args.source.contains('@')) {
        return Err(Failure::usage("an increment is a qcow2 file of a snapshot")
            .hint("Write: cairn volume export VOLUME@NEW --since OLD --base OLD.qcow2 -o NEW.qcow2"));
    }
    let done = Session::run(global, meta, "export", async |session| {
        export(session, args, format).await
    })
    .await?;
    let volume = args.source.split_once('@').map_or(&*args.source, |(volume, _)| volume);
    if look_up(meta, "export", volume).await.is_ok_and(|it| it.key.is_some()) {
        output::say(format_args!(
            "cairn: volume `{volume}` is encrypted, but its export is plaintext"
        ));
    }
    let (data, size) = (ByteSize(done.data_bytes), ByteSize(done.size_bytes));
    let text = format!(
        "exported {} to {} ({}, {data} of {size})",
        args.source, done.file, done.format
    );
    if is_stdout(&args.output) {
        output::say(if global.json {
            serde_json::json!(done).to_string()
        } else {
            text
        });
        return Ok(());
    }
    output::show(global.json, &done, || text + "\n")
}

async fn export(session: &Session, args: &ExportVolume, format: Format) -> Result<Exported, Failure> {
    let lineage = lineage_of(&session.meta, args).await?;
    let since = lineage.and_then(|lineage| lineage.since);
    let backing = args
        .base
        .as_ref()
        .zip(since)
        .map(|(base, since)| backing(base, &args.output, since))
        .transpose()?;
    let (path, force) = (args.output.clone(), args.force);
    let target = in_thread(move || Target::open(path, force)).await?;
    let source = Source::open(session, &args.source).await?;
    let layout = match &args.since {
        Some(since) => {
            source
                .list_changes(&SnapshotName::beside(&args.source, since)?.name)
                .await?
        }
        None => source.list_data(session, source.size_bytes()).await?,
    };
    if lineage_of(&session.meta, args).await? != lineage {
        return Err(Failure::new(Kind::Refused, "a snapshot was replaced during the export").hint("Export it again."));
    }
    let (disk, file, data_bytes) = (
        source.disk.clone(),
        target.file.try_clone().map_err(unwritable)?,
        layout.data_bytes(),
    );
    match (format, &target.partial) {
        (Format::Qcow2, _) => in_thread(move || write_qcow2(&disk, &layout, lineage, backing, file)).await?,
        (Format::Raw, Some(_)) => in_thread(move || write_sparse(&disk, &layout, &file)).await?,
        (Format::Raw, None) => in_thread(move || write_stream(&disk, &layout, file)).await?,
        (_, Some(partial)) => qemu::export(session, &args.source, format, partial, &args.output).await?,
        (_, None) => {
            return Err(Failure::usage(
                "only raw and qcow2 can go to a pipe or a device: name a file",
            ));
        }
    }
    source.check_unchanged(session).await?;
    in_thread(move || target.finish().map_err(unwritable)).await?;
    Ok(Exported {
        file: args.output.display().to_string(),
        format: format.name(),
        size_bytes: source.size_bytes(),
        data_bytes,
        snapshot_id: lineage.map(|lineage| lineage.snapshot.to_string()),
        since_id: since.map(|id| id.to_string()),
    })
}

/// `None` if the source is no snapshot.
async fn lineage_of(meta: &MetaClient, args: &ExportVolume) -> Result<Option<Lineage>, Failure> {
    let Ok(name) = args.source.parse::<SnapshotName>() else {
        return Ok(None);
    };
    let all = snapshot::all(meta, Some(&name.volume)).await?;
    let id = |name: &SnapshotName| {
        let bytes = snapshot::pick(&all, name)?.id[..].try_into();
        let bytes = bytes.map_err(|_| Failure::failed(format!("the metadata server tells no id for {name}")))?;
        Ok::<_, Failure>(SnapshotId(u128::from_be_bytes(bytes)))
    };
    let since = args
        .since
        .as_ref()
        .map(|since| id(&SnapshotName::beside(&args.source, since)?))
        .transpose()?;
    Ok(Some(Lineage {
        snapshot: id(&name)?,
        since,
    }))
}

/// Checks the base as far as possible. It may be on another host.
fn backing(name: &str, output: &Path, since: SnapshotId) -> Result<Backing, Failure> {
    if !(1..=QCOW2_BACKING_BYTES_MAX).contains(&name.len()) {
        return Err(Failure::usage(format!(
            "give --base a name of 1 to {QCOW2_BACKING_BYTES_MAX} bytes"
        )));
    }
    let path = directory(output).join(name);
    if path
        .canonicalize()
        .is_ok_and(|base| output.canonicalize().ok() == Some(base))
    {
        return Err(Failure::usage(
            "an increment can't replace its base: give it another name",
        ));
    }
    let format = Format::of_name(&path).unwrap_or(Format::Qcow2);
    match File::open(&path).and_then(Input::new) {
        Ok(mut base) if format == Format::Qcow2 => {
            let header = Header::read(&mut base).map_err(|failure| {
                failure.hint("That is the file of --base. The name of a raw base must end in .raw.")
            })?;
            if header.lineage.is_some_and(|lineage| lineage.snapshot != since) {
                return Err(Failure::new(
                    Kind::Refused,
                    format!("{} has another snapshot than --since names", path.display()),
                )
                .hint("Name the file that was exported from that snapshot."));
            }
        }
        Err(_) if Path::new(name).exists() => {
            return Err(
                Failure::usage(format!("tools would not find the base at {}", path.display()))
                    .hint("Write --base relative to the directory of the increment."),
            );
        }
        _ => {}
    }
    Ok(Backing {
        name: name.to_string(),
        format,
    })
}

fn write_qcow2(
    disk: &Disk,
    layout: &Layout,
    lineage: Option<Lineage>,
    backing: Option<Backing>,
    file: File,
) -> Result<(), Failure> {
    let mut out = BufWriter::with_capacity(COPY_PIECE_BYTES as usize, file);
    image::write_tables(&mut out, layout, lineage, backing.as_ref()).map_err(unwritable)?;
    disk.read(layout, |_, data| out.write_all(&data).map_err(unwritable))?;
    write_zeroes(&mut out, layout.padding_bytes())?;
    out.flush().map_err(unwritable)
}

fn write_sparse(disk: &Disk, layout: &Layout, file: &File) -> Result<(), Failure> {
    file.set_len(layout.size_bytes).map_err(unwritable)?;
    disk.read(layout, |offset, data| {
        let mut runs = image::split_zeroes(offset, &data)
            .into_iter()
            .filter(|(_, _, content)| *content == Content::Data);
        runs.try_for_each(|(offset, run, _)| file.write_all_at(&run, offset))
            .map_err(unwritable)
    })
}

fn write_stream(disk: &Disk, layout: &Layout, file: File) -> Result<(), Failure> {
    let (mut out, mut end) = (BufWriter::with_capacity(COPY_PIECE_BYTES as usize, file), 0);
    disk.read(layout, |offset, data| {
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

fn unwritable(error: io::Error) -> Failure {
    Failure::failed(format!("can't write the image: {error}"))
}
