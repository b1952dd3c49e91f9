//! `cairn volume copy`, `import` and `export`.

use cairn_api::v1;
use cairn_ops::copy::{
    CopyJob, {self},
};
use cairn_ops::image::Told;
use cairn_ops::transfer::export::{
    Export, is_stdout, {self},
};
use cairn_ops::transfer::import::{
    Destination, Import, {self},
};
use cairn_ops::volumes::create_request;
use cairn_ops::{Failure, Ops};
use cairn_proto::units::ByteSize;
use serde::Serialize;

use super::qemu;
use super::volume::VolumeRecord;
use crate::args::{CopyVolume, ExportVolume, Global, ImportVolume};
use crate::output;

/// A volume that was filled, for programs.
#[derive(Serialize)]
struct Filled {
    #[serde(flatten)]
    volume: VolumeRecord,
    /// `None` if the cluster has moved the data.
    copied_bytes: Option<u64>,
}

pub(super) async fn copy(global: &Global, ops: &Ops, args: &CopyVolume) -> Result<(), Failure> {
    let job = CopyJob {
        source: args.source.clone(),
        target: args.target.clone(),
        size: args.size,
        spread: args.spread.into(),
        encrypt: (args.encrypt.encrypt || args.decrypt).then_some(args.encrypt.encrypt),
        kek: args.encrypt.kek.clone(),
        no_wait: args.no_wait,
    };
    let copy::Copied {
        volume,
        copied_bytes,
        is_smaller,
    } = copy::run(ops, &job).await?;
    let volume = VolumeRecord::from(volume);
    let done = if args.no_wait { "copying" } else { "copied" };
    let data = copied_bytes.map_or(String::new(), |bytes| format!("{} of data, ", ByteSize(bytes)));
    let mut text = format!(
        "{done} volume {} to {} ({data}{})\n",
        args.source,
        args.target,
        volume.encryption()
    );
    if is_smaller {
        text += "The copy lacks the end of the source: check it before you delete the source.\n";
    }
    output::show(global.json, &Filled { volume, copied_bytes }, || text)
}

pub(super) async fn import(global: &Global, ops: &Ops, args: &ImportVolume) -> Result<(), Failure> {
    let image = Told {
        name: args.file.clone(),
        format: args.format,
        disk: args.disk.clone(),
        size: args.size,
    };
    let into = match (&args.name, &args.onto) {
        (Some(name), _) => Destination::New(v1::CreateVolumeRequest {
            tenant: args.tenant.clone().unwrap_or_default(),
            spread: v1::Spread::from(args.spread).into(),
            kek: args.encrypt.kek(None),
            ..create_request(name, ByteSize(0), args.copies)
        }),
        (_, Some(volume)) => Destination::Onto {
            volume: volume.clone(),
            force: args.force,
        },
        (None, None) => unreachable!("the command line has one of them"),
    };
    let import::Imported {
        volume,
        format,
        copied_bytes,
    } = import::run(ops, &Import { image, into }).await?;
    let text = format!(
        "imported {} ({}) into volume {} ({}, {} of data)\n",
        args.file.display(),
        format.name(),
        volume.name,
        ByteSize(volume.size_bytes),
        ByteSize(copied_bytes)
    );
    let (volume, copied_bytes) = (volume.into(), Some(copied_bytes));
    output::show(global.json, &Filled { volume, copied_bytes }, || text)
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
