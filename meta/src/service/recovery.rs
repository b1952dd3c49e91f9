//! The calls about a recovery. `state/recovery/` decides.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::v1::{
    *, {self},
};
use cairn_proto::capability::{Capability, Rights};
use cairn_proto::codec::Reader;
use cairn_proto::found::FoundVolume;
use cairn_proto::ids::{DeviceId, DeviceUuid, VolumeId};
use cairn_proto::keys::REVOKED_KEYS_MAX;
use cairn_trust::Identity;
use tonic::Status;

use super::call::{Call, refuse};
use super::control::volume_of;
use super::convert::{client_id, invalid, uuid};
use super::driver::World;
use crate::limits::{CLIENTS_RETURN_MS, DEVICES_MAX, PAGE_MAX};
use crate::state::recovery::{AdoptVolume, DiscardFound, FinishRecovery, Found, NoteHolding, Sight};
use crate::state::{Refusal, State};

pub(super) fn found_volume(volume: &v1::FoundVolume) -> Result<FoundVolume, Refusal> {
    FoundVolume::try_from(volume)
        .map_err(|error| invalid(format!("the report of volume {}: {error}", volume.volume_id)))
}

pub(super) async fn holding(call: Call, own: &Identity, request: HoldingRequest) -> Result<HoldingResponse, Status> {
    let capability = Capability::decode(&mut Reader::new(&request.capability));
    let capability = capability.map_err(|error| refuse(invalid(format!("the capability: {error}"))))?;
    let mut volume = found_volume(&request.volume.unwrap_or_default()).map_err(refuse)?;
    // Devices have checked the descriptors that they report. Nobody has checked this one.
    volume
        .descriptor
        .take_if(|told| !told.is_valid(own.roots(), own.cluster()));
    let is_proof = capability.is_valid(own.roots(), own.cluster())
        && (capability.volume, capability.generation, capability.rights)
            == (volume.volume, volume.sealed, Rights::Write);
    let key = call.caller.key;
    let noted = call.propose(
        move |world, access| {
            let known = world.state.principals.get(&access.name);
            let mut keys = known.into_iter().flat_map(|known| known.keys()).chain([key]);
            if !is_proof || keys.all(|key| key != capability.key) {
                let words = format!(
                    "`{}` shows no grant of volume {}: attach it anew",
                    access.name, volume.volume
                );
                return Err(Refusal::new(Code::Denied, words));
            }
            let (address, repair_worker) = (request.address, request.repair_worker);
            Ok(NoteHolding {
                client: client_id(&request.client_id)?,
                address,
                repair_worker,
                volume,
            }
            .into())
        },
        |_, _| HoldingResponse {},
    );
    noted.await
}

fn uuids(list: &[Vec<u8>]) -> Result<Vec<DeviceUuid>, Status> {
    list.iter()
        .map(|bytes| uuid(bytes, "a device's UUID").map(DeviceUuid).map_err(refuse))
        .collect()
}

pub(super) async fn finish(call: Call, request: FinishRecoveryRequest) -> Result<Recovery, Status> {
    let finish = FinishRecovery {
        lost: uuids(&request.lost)?,
        accept_loss: request.accept_loss.into_iter().map(VolumeId).collect(),
    };
    let finished = call.propose(
        |world, _| match awaits_clients(world) {
            true => Err(Refusal::new(Code::Busy, "clients are still reporting: try again")),
            false => Ok(finish.into()),
        },
        |_, world| {
            ask_for_usage(world);
            overview(world)
        },
    );
    finished.await
}

pub(super) async fn adopt(call: Call, request: AdoptVolumeRequest) -> Result<v1::Volume, Status> {
    let adopt = AdoptVolume {
        volume: VolumeId(request.volume_id),
        lost: uuids(&request.lost)?,
        accept_loss: request.accept_loss,
    };
    let adopted = call.propose(
        |_, _| Ok(adopt.into()),
        |outcome, world| {
            ask_for_usage(world);
            volume_of(outcome)
        },
    );
    adopted.await
}

pub(super) async fn discard(call: Call, request: DiscardFoundRequest) -> Result<Recovery, Status> {
    let discard = DiscardFound {
        volume: VolumeId(request.volume_id),
    };
    call.propose(|_, _| Ok(discard.into()), |_, world| overview(world))
        .await
}

/// Has all nodes report their usage again. What they said of volumes that were not served has been dropped.
fn ask_for_usage(world: &mut World<'_>) {
    world.soft.usage = Default::default();
}

/// Whether running clients may not have called yet. After `finish` an unknown one would need a new credential.
fn awaits_clients(world: &World<'_>) -> bool {
    let (state, view) = (world.state, &world.soft.heal);
    let is_within = |ms| world.now.saturating_since(view.leader_since) < Duration::from_millis(ms);
    let is_awaited = |(id, found): (&VolumeId, &Found)| found.holder.is_none() && view.is_held(*id, world.now);
    let (any_ms, holder_ms) = CLIENTS_RETURN_MS;
    state.is_recovering() && (is_within(any_ms) || is_within(holder_ms) && state.found().iter().any(is_awaited))
}

pub(super) fn overview(world: &World<'_>) -> Recovery {
    let (state, recovery) = (world.state, world.state.recovery());
    let node_of = |id: &DeviceId| Some(state.nodes().get(&state.devices().get(id)?.node)?.name.clone());
    let missing = |id: DeviceId| MissingDevice {
        id: Some(id.into()),
        node: node_of(&id).unwrap_or_default(),
    };
    let mut volumes = undecided(state);
    volumes.sort_by_key(|volume| (volume.state == "whole", !volume.may_be_newer));
    let returned = recovery
        .returned
        .iter()
        .filter(|name| state.principals.contains_key(*name));
    Recovery {
        recovering: recovery.is_on,
        incarnation: state.incarnation().0,
        source_unix_ms: recovery.source_ms,
        nodes_heard: Vec::from_iter(BTreeSet::from_iter(recovery.heard.iter().filter_map(node_of))),
        missing_devices: state
            .missing_devices()
            .into_iter()
            .take(DEVICES_MAX)
            .map(missing)
            .collect(),
        volume_count: volumes.len() as u64,
        whole_count: volumes.iter().filter(|volume| volume.state == "whole").count() as u64,
        volumes: volumes.into_iter().take(PAGE_MAX).collect(),
        principals_returned: returned.take(REVOKED_KEYS_MAX).cloned().collect(),
        awaits_clients: awaits_clients(world),
    }
}

pub(super) fn to_found(state: &State, id: VolumeId, found: &Found) -> RecoveredVolume {
    let sight = match found.sight(&state.recovery().heard) {
        Sight::Whole => "whole",
        Sight::Short => "short",
        Sight::NotSeen => "not-seen",
    };
    RecoveredVolume {
        id: id.0,
        name: found.name().unwrap_or_default().to_string(),
        size_bytes: found.record.as_ref().map_or(0, |volume| volume.size_bytes),
        state: sight.to_string(),
        may_be_newer: found.named().any(|device| state.wants_found(&device)),
    }
}

fn undecided(state: &State) -> Vec<RecoveredVolume> {
    let served = state
        .recovery()
        .newer
        .keys()
        .filter_map(|id| state.volumes().get_key_value(id));
    let newer = served.map(|(id, volume)| RecoveredVolume {
        id: id.0,
        name: volume.name.clone(),
        size_bytes: volume.size_bytes,
        state: "newer-copy".to_string(),
        may_be_newer: true,
    });
    state
        .found()
        .iter()
        .map(|(id, found)| to_found(state, *id, found))
        .chain(newer)
        .collect()
}

/// What `cairn status` says of a recovery.
pub(super) fn problems(world: &World<'_>, say: &mut impl FnMut(&str, String)) {
    let state = world.state;
    if let Err(refusal) = state.check_not_recovering().and_then(|()| world.check_not_behind()) {
        return say(refusal.code.as_str(), refusal.message);
    }
    let unclaimed = state
        .volumes()
        .iter()
        .take_while(|_| state.recovery().has_begun)
        .filter(|(_, volume)| volume.unclaimed);
    let recovered = state.volumes().values().take_while(|_| state.recovery().has_begun);
    let origins = recovered.filter_map(|volume| volume.history.origin);
    for (code, count, what) in [
        (
            "origin-missing",
            origins.filter(|origin| state.source_of(origin).is_none()).count(),
            "that are clones of a snapshot which the recovery has not brought back",
        ),
        (
            "holder-unknown",
            unclaimed
                .filter(|(id, _)| world.soft.heal.is_held(**id, world.now))
                .count(),
            "whose client has not reported since the recovery, and may need a new credential",
        ),
        (
            "volumes-not-served",
            state.found().len(),
            "that are not served since the recovery",
        ),
        (
            "newer-copy",
            state.recovery().newer.len(),
            "with a late copy that may be newer than what is served",
        ),
    ] {
        if count > 0 {
            say(
                code,
                format!("volumes {what}: {count}; see `cairn meta recover status`"),
            );
        }
    }
}
