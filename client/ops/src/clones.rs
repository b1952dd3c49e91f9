//! Creates clones from snapshots, and flattens clones (copies the rest of the origin snapshot into them).

use std::time::Instant;

use cairn_api::admin::VolumeSelector;
use cairn_api::{MetaClient, admin};
use cairn_proto::units::ByteSize;

use crate::limits::{FLATTEN_NOTICE_AFTER, FLATTEN_STALL_BOUND, JOB_POLL_INTERVAL};
use crate::transfer::Session;
use crate::volumes::{failed, look_up};
use crate::{Failure, FailureKind, Ops};

/// Creates a clone of the snapshot `source`. Repeating the request succeeds, until a guest has used the clone.
pub async fn create(
    meta: &MetaClient,
    source: admin::SnapshotSelector,
    volume: admin::CreateVolumeRequest,
) -> Result<admin::Volume, Failure> {
    let doing = format!("create volume `{}`", volume.name);
    let response = meta
        .clone_volume(admin::CloneVolumeRequest {
            present_state: false,
            source: Some(source),
            volume: Some(volume),
        })
        .await;
    response.map_err(|error| failed(meta, doing, &error))
}

/// Makes a clone independent of its origin snapshot. If `wait` is false, starts the flatten and returns without waiting
/// for it to finish.
pub async fn flatten(ops: &Ops, name: &str, wait: bool) -> Result<admin::Volume, Failure> {
    let clone = look_up(&ops.meta, "flatten", name).await?;
    // Storage nodes have no encryption keys, so this process must attach an encrypted clone and flatten it.
    match clone.key.is_some() && clone.origin.is_some() && wait {
        true => {
            Session::run(ops, "flatten", async |session| {
                follow(ops, &clone, true, Some(session)).await
            })
            .await
        }
        false => follow(ops, &clone, wait, None).await,
    }
}

/// Requests that `clone` be made independent of its origin snapshot and, if `wait` is set, polls until that is done. If
/// `session` is given, this process opens the clone for writing and copies the data itself whenever no VM has the clone
/// open.
pub(crate) async fn follow(
    ops: &Ops,
    clone: &admin::Volume,
    wait: bool,
    session: Option<&Session>,
) -> Result<admin::Volume, Failure> {
    let mut meter = ops.meter(&clone.name, clone.origin.as_ref().map(|origin| origin.size_bytes));
    let mut held = None;
    let mut reached = 0;
    let mut moved = Instant::now();
    let mut announced = String::new();
    let mut failed_passes = None;
    let mut has_seen_pass_fail = false;
    loop {
        let response = ops
            .meta
            .flatten_volume(admin::FlattenVolumeRequest {
                volume: VolumeSelector::id(clone.id),
            })
            .await;
        let response =
            response.map_err(
                |error| match failed(&ops.meta, format!("flatten volume `{}`", clone.name), &error) {
                    unreachable if unreachable.kind == FailureKind::Unreachable => {
                        unreachable.hint(format!("Run `cairn volume flatten {}` to resume.", clone.name))
                    }
                    refused => refused,
                },
            )?;
        let volume = response.volume.unwrap_or_default();
        if volume.origin.is_none() || !wait {
            return Ok(volume);
        }
        let before = failed_passes.replace(response.failed_passes);
        let has_pass_failed = response.failed_passes > 0 && before.is_some_and(|it| it != response.failed_passes);
        // The first pass that fails may have begun before the operator removed the cause and ran this command.
        if has_pass_failed && std::mem::replace(&mut has_seen_pass_fail, true) {
            return Err(origin_damaged(clone));
        }
        if let Some(session) = session.filter(|_| volume.attachment.is_none_or(|holder| holder.repair_worker)) {
            drop(held.take());
            held = Some(session.attach(&volume.name).await?);
        }
        if response.flattened_bytes > reached {
            (reached, moved) = (response.flattened_bytes, Instant::now());
        } else if moved.elapsed() > FLATTEN_STALL_BOUND {
            let what = format!(
                "volume `{}` is usable, but flattening has stalled at {}",
                volume.name,
                ByteSize(reached)
            );
            return Err(Failure::new(FailureKind::Unreachable, what)
                .hint("The cluster keeps retrying. Check `cairn status` for missing, full or damaged devices."));
        } else if moved.elapsed() > FLATTEN_NOTICE_AFTER && ![announced.as_str(), ""].contains(&&*response.waiting_for)
        {
            announced = response.waiting_for;
            ops.notify(format!(
                "volume `{}` is usable, and its flattening is waiting for {announced}",
                volume.name
            ));
        }
        meter.set_position(response.flattened_bytes);
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
    }
}

fn origin_damaged(clone: &admin::Volume) -> Failure {
    let name = &clone.name;
    let what = format!("volume `{name}` still depends on its origin, which has damaged blocks; the rest is copied");
    let origin = clone.origin.as_ref();
    let hint = match origin.and_then(|it| it.backup.as_ref().zip(it.store.as_ref())) {
        Some((backup, store)) => format!(
            "`cairn events --volume {name}` has the ranges. Overwrite them, or accept zeroes with `cairn backup \
             restore {backup} {name} --store {store} --now --resume --skip-damaged`. Then run `cairn volume flatten \
             {name}`."
        ),
        None => format!(
            "See `cairn status`. Overwrite or discard those blocks in `{name}`, and delete its snapshots that have \
             them. Then run `cairn volume flatten {name}`."
        ),
    };
    Failure::new(FailureKind::Damaged, what).hint(hint)
}
