//! `cairn volume clone` and `cairn volume flatten`.

use cairn_api::{MetaClient, v1};
use cairn_ops::{Failure, Ops, clones, snapshots};
use cairn_proto::units::ByteSize;

use super::volume::VolumeRecord;
use crate::args::{CloneVolume, FlattenVolume, Global};
use crate::output;

pub(super) async fn clone(global: &Global, meta: &MetaClient, args: &CloneVolume) -> Result<(), Failure> {
    let request = v1::CreateVolumeRequest {
        name: args.name.clone(),
        tenant: args.tenant.clone().unwrap_or_default(),
        size_bytes: args.size.unwrap_or_default().0,
        replicas: args.copies.unwrap_or_default(),
        spread: args.spread.map(v1::Spread::from).unwrap_or_default().into(),
        kek: args.encrypt.kek(None),
        ..Default::default()
    };
    let volume = clones::create(meta, snapshots::named(&args.source), request).await?;
    let text = format!(
        "created volume {} ({}) as a clone of {}\n",
        volume.name,
        ByteSize(volume.size_bytes),
        args.source
    );
    output::show(global.json, &VolumeRecord::from(volume), || text)
}

pub(super) async fn flatten(global: &Global, ops: &Ops, args: &FlattenVolume) -> Result<(), Failure> {
    let volume = clones::flatten(ops, &args.name, !args.no_wait).await?;
    let how = match (&volume.origin, &volume.key) {
        (None, _) => "has all its data, and needs no other volume",
        (Some(_), None) => "is being flattened",
        (Some(_), Some(_)) => "is flattened whenever a guest uses it",
    };
    output::show(global.json, &VolumeRecord::from(volume), || {
        format!("volume {} {how}\n", args.name)
    })
}
