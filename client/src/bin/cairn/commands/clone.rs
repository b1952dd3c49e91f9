//! `cairn volume clone` and `cairn volume flatten`.

use std::time::Instant;

use cairn_meta::client::MetaClient;
use cairn_proto::control::v1;
use cairn_proto::units::ByteSize;

use super::progress::Meter;
use super::snapshot;
use super::transfer::Session;
use super::volume::{VolumeRecord, by_id, failed, look_up, present};
use crate::args::{CloneVolume, FlattenVolume, Global};
use crate::failure::{Failure, Kind};
use crate::limits::{ASK_INTERVAL, FLATTEN_STALL_BOUND};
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
    let volume = create(meta, snapshot::named(&args.source), request).await?;
    let text = format!(
        "created volume {} ({}) as a clone of {}\n",
        volume.name,
        ByteSize(volume.size_bytes),
        args.source
    );
    output::show(global.json, &VolumeRecord::from(volume), || text)
}

pub(super) async fn create(
    meta: &MetaClient,
    source: v1::SnapshotSelector,
    volume: v1::CreateVolumeRequest,
) -> Result<v1::Volume, Failure> {
    let doing = format!("create volume `{}`", volume.name);
    let answer = meta
        .clone_volume(v1::CloneVolumeRequest {
            source: Some(source),
            volume: Some(volume),
        })
        .await;
    present(answer.map_err(|error| failed(meta, doing, &error))?.volume)
}

pub(super) async fn flatten(global: &Global, meta: &MetaClient, args: &FlattenVolume) -> Result<(), Failure> {
    let clone = look_up(meta, "flatten", &args.name).await?;
    let volume = match clone.key.is_some() && clone.origin.is_some() && !args.no_wait {
        true => {
            Session::run(global, meta, "flatten", async |session| {
                follow(meta, &clone, true, Some(session)).await
            })
            .await?
        }
        false => follow(meta, &clone, !args.no_wait, None).await?,
    };
    let how = match (&volume.origin, &volume.key) {
        (None, _) => "has all its data, and needs no other volume",
        (Some(_), None) => "is being flattened",
        (Some(_), Some(_)) => "is flattened whenever a guest uses it",
    };
    output::show(global.json, &VolumeRecord::from(volume), || {
        format!("volume {} {how}\n", args.name)
    })
}

/// Has a clone flattened. With a session, this process holds the clone whenever no guest does.
pub(super) async fn follow(
    meta: &MetaClient,
    clone: &v1::Volume,
    wait: bool,
    session: Option<&Session>,
) -> Result<v1::Volume, Failure> {
    let (mut meter, mut held) = (
        Meter::new(&clone.name, clone.origin.as_ref().map(|origin| origin.size_bytes)),
        None,
    );
    let (mut reached, mut moved) = (0, Instant::now());
    loop {
        let answer = meta
            .flatten_volume(v1::FlattenVolumeRequest {
                volume: by_id(clone.id),
            })
            .await;
        let answer =
            answer.map_err(
                |error| match failed(meta, format!("flatten volume `{}`", clone.name), &error) {
                    silent if silent.kind == Kind::Unreachable => {
                        silent.hint(format!("`cairn volume flatten {}` goes on from here.", clone.name))
                    }
                    refused => refused,
                },
            )?;
        let volume = present(answer.volume)?;
        if volume.origin.is_none() || !wait {
            return Ok(volume);
        }
        if let Some(session) = session.filter(|_| volume.holder.is_none_or(|holder| holder.repair_worker)) {
            drop(held.take());
            held = Some(session.attach(&volume.name).await?);
        }
        if answer.flattened_bytes > reached {
            (reached, moved) = (answer.flattened_bytes, Instant::now());
        } else if moved.elapsed() > FLATTEN_STALL_BOUND {
            let what = format!(
                "volume `{}` can be used, but its flatten stands still at {}",
                volume.name,
                ByteSize(reached)
            );
            return Err(Failure::new(Kind::Unreachable, what)
                .hint("The cluster keeps trying. See `cairn status` for missing, full or damaged devices."));
        }
        meter.reach(answer.flattened_bytes);
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}
