//! `cairn volume adopt --accept-loss` for a volume that is online, and waits for a device that may have the only good
//! copy of some data. It also dismisses the writes that a device has brought back too late, and gives up lost devices
//! without which a volume is unavailable.

use std::collections::BTreeSet;

use cairn_api::admin::{AdoptVolumeRequest, GetVolumeRequest, Replica, State, Volume, VolumeSelector};
use cairn_api::{Code, Json, MetaClient};
use cairn_ops::{Failure, FailureKind};

use crate::args::Global;
use crate::output::{self, confirm};

/// Returns the online volume that `text` names, by its name or as `id:N`, with its health.
pub(super) async fn find_online(meta: &MetaClient, text: &str) -> Result<Option<Volume>, Failure> {
    let volume = match text.strip_prefix("id:").and_then(|id| id.parse().ok()) {
        Some(id) => VolumeSelector::id(id),
        None => VolumeSelector::name(text),
    };
    match meta.get_volume(GetVolumeRequest { volume, details: true }).await {
        Ok(volume) => Ok(Some(volume)),
        Err(error) if matches!(error.code, Code::VolumeNotFound | Code::Recovering) => Ok(None),
        Err(error) => Err(Failure::of_meta("adopt the volume", &meta.endpoints(), &error)),
    }
}

/// Refuses `--accept-loss` together with `--acknowledge` if `volume` has waits or late writes, which would remain, or
/// if devices are declared `lost`.
pub(super) fn check_nothing_is_at_stake(volume: &Volume, lost: &[String]) -> Result<(), Failure> {
    let health = volume.health.as_ref();
    if lost.is_empty() && health.is_none_or(|it| it.replica_waits.is_empty() && it.late_writes.is_empty()) {
        return Ok(());
    }
    let name = &volume.name;
    let text = format!("volume `{name}` is online, so `--accept-loss` can't be combined with `--acknowledge`");
    let hint = format!("Run `cairn volume adopt {name} --accept-loss` first.");
    Err(Failure::new(FailureKind::Refused, text).hint(hint))
}

/// Shows what is at stake in the waits of `volume`, and ends exactly these waits once the operator has confirmed it.
pub(super) async fn accept(global: &Global, meta: &MetaClient, volume: &Volume, yes: bool) -> Result<(), Failure> {
    let name = &volume.name;
    let health = volume.health.clone().unwrap_or_default();
    let stakes = health.replica_waits.iter().map(|wait| &wait.at_stake);
    let stakes = Vec::from_iter(stakes.chain(health.late_writes.iter().map(|late| &late.at_stake)));
    let missing = BTreeSet::from_iter(in_sync_replicas(volume).filter(is_missing).map(|it| &it.device));
    if stakes.is_empty() && health.groups_unavailable > 0 {
        let text = format!("volume `{name}` is unavailable, and no device was declared lost");
        let devices = Vec::from_iter(missing.iter().map(|device| format!("{device:.8}"))).join(", ");
        let hint = match missing.is_empty() {
            true => format!(
                "`cairn volume show {name}` lists the replicas that need a repair. If one of them is unreadable, add \
                 `--lost DEVICE` for it."
            ),
            false => format!(
                "These devices are missing: {devices}. Bring them back online, or add `--lost DEVICE` for each that is \
                 permanently lost."
            ),
        };
        return Err(Failure::new(FailureKind::Refused, text).hint(hint));
    }
    if stakes.is_empty() {
        let text = format!("volume `{name}` is online and waits for no device, so there is no loss to accept");
        let hint = format!("`cairn volume show {name}` shows its state.");
        return Err(Failure::new(FailureKind::Refused, text).hint(hint));
    }
    // These lines are no part of the prompt, so that they are also printed with `--yes`.
    output::print_stderr(format!("At stake in volume `{name}`:"));
    for stake in stakes {
        output::print_stderr(format!("  {stake}"));
    }
    confirm(&format!("Permanently give up this data of volume `{name}`?"), yes)?;
    let request = AdoptVolumeRequest {
        volume_id: volume.id,
        accept_loss: true,
        end_waits: health.replica_waits.iter().filter_map(|wait| wait.id).collect(),
        discard_late_writes: health.late_writes.iter().map(|late| late.id).collect(),
        ..AdoptVolumeRequest::default()
    };
    let response = meta.adopt_volume(request).await;
    let volume = response.map_err(|error| Failure::of_meta("accept the loss", &meta.endpoints(), &error))?;
    output::show(global.json, &Json(&volume), || {
        format!("accepted the loss in volume {name}: check the guest's file system\n")
    })
}

fn in_sync_replicas(volume: &Volume) -> impl Iterator<Item = &Replica> {
    let groups = volume.placement.iter().flat_map(|it| &it.groups);
    groups.flat_map(|group| &group.in_sync)
}

fn is_missing(replica: &&Replica) -> bool {
    replica.state() != State::Up
}

/// Returns the UUIDs of the in-sync devices of `volume` that one of `prefixes` names. A prefix that names none is
/// ignored, so that the same devices can be given for all volumes.
fn resolve_lost(volume: &Volume, prefixes: &[String]) -> Result<Vec<String>, Failure> {
    let mut lost = BTreeSet::new();
    for prefix in prefixes {
        let devices = in_sync_replicas(volume).map(|it| &it.device);
        let matching = BTreeSet::from_iter(devices.filter(|it| !prefix.is_empty() && it.starts_with(prefix)));
        if matching.len() > 1 {
            return Err(Failure::usage(format!("`{prefix}` matches more than one device")));
        }
        lost.extend(matching.into_iter().cloned());
    }
    if lost.is_empty() {
        let name = &volume.name;
        let text = format!("volume `{name}` has no in-sync replica on these devices, so there is no loss to accept");
        return Err(Failure::new(FailureKind::Refused, text).hint("`cairn device list` shows the devices."));
    }
    Ok(lost.into_iter().collect())
}

/// Lets `volume` continue from the replicas that are not on the devices with these UUID `prefixes`, once the operator
/// has confirmed it.
pub(super) async fn abandon_replicas(
    global: &Global,
    meta: &MetaClient,
    volume: &Volume,
    prefixes: &[String],
    yes: bool,
) -> Result<(), Failure> {
    let name = &volume.name;
    let request = AdoptVolumeRequest {
        volume_id: volume.id,
        accept_loss: true,
        lost: resolve_lost(volume, prefixes)?,
        ..AdoptVolumeRequest::default()
    };
    let devices = Vec::from_iter(request.lost.iter().map(|device| format!("{device:.8}"))).join(", ");
    let prompt = format!(
        "Acknowledged writes that only the devices {devices} have are lost, also in snapshots and clones. These \
         devices must be powered off. A running guest is fenced, and must be restarted. \
         Let volume `{name}` continue without them?"
    );
    let adopt = async |meta: &MetaClient| meta.adopt_volume(request.clone()).await;
    let volume = crate::commands::run_confirmed(meta, "accept the loss", (&prompt, yes), adopt).await?;
    output::show(global.json, &Json(&volume), || {
        format!(
            "volume {name} continues without the devices {devices}: restart its guest, and check its file system\n\
             Writes wait for new replicas. Run `cairn device drain` for each lost device to rebuild them now.\n"
        )
    })
}
