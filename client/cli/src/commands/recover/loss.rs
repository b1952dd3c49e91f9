//! `cairn volume adopt --accept-loss` for a volume that is online, and waits for a device that may have the only good
//! copy of some data. It also dismisses the writes that a device has brought back too late.

use cairn_api::admin::{AdoptVolumeRequest, GetVolumeRequest, Volume, VolumeSelector};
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

/// Refuses `--accept-loss` together with `--acknowledge` if `volume` has waits or late writes, which would remain.
pub(super) fn check_nothing_is_at_stake(volume: &Volume) -> Result<(), Failure> {
    let health = volume.health.as_ref();
    if health.is_none_or(|it| it.replica_waits.is_empty() && it.late_writes.is_empty()) {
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
