//! Handlers for the RPCs that inspect and finish a metadata recovery. The recovery logic is in `state/recovery/`.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::admin::Problem;
use cairn_api::admin::*;
use cairn_api::{Code, ProblemCode, admin, internal};
use cairn_proto::ids::{DeviceId, DeviceUuid, VolumeId};
use cairn_proto::keys::REVOKED_KEYS_MAX;
use cairn_proto::volume_report::VolumeReport;
use cairn_trust::pool::Charge;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::convert::{invalid, parse};
use crate::api::volumes::volume_of;
use crate::limits::{CLIENTS_RETURN_MS, MISSING_LISTED_MAX, PAGE_MAX};
use crate::server::driver::Context;
use crate::state::recovery::{AdoptVolume, Coverage, DiscardFound, DiscoveredVolume, FinishRecovery};
use crate::state::{Refusal, State};

pub(crate) fn found_volume(volume: &internal::FoundVolume) -> Result<VolumeReport, Refusal> {
    VolumeReport::try_from(volume)
        .map_err(|error| invalid(format!("the report of volume {}: {error}", volume.volume_id)))
}

pub(crate) async fn get_recovery(call: Call, _: GetRecoveryRequest) -> Result<Recovery, Status> {
    let place = call.calls.overviews.share(call.caller.key).try_charge(1);
    let place =
        place.ok_or_else(|| refusal_status(Refusal::new(Code::Busy, "earlier calls are still at work: try again")))?;
    overview(call.read(|world, _| Ok(capture_state(world))).await?, Some(place)).await
}

fn uuids(list: &[String]) -> Result<Vec<DeviceUuid>, Status> {
    list.iter()
        .map(|text| parse(text, "a device's UUID").map_err(refusal_status))
        .collect()
}

pub(crate) async fn finish_recovery(call: Call, request: FinishRecoveryRequest) -> Result<Recovery, Status> {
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
            request_usage(world);
            capture_state(world)
        },
    );
    overview(finished.await?, None).await
}

pub(crate) async fn adopt_volume(call: Call, request: AdoptVolumeRequest) -> Result<admin::Volume, Status> {
    let adopt = AdoptVolume {
        volume: VolumeId(request.volume_id),
        lost: uuids(&request.lost)?,
        accept_loss: request.accept_loss,
    };
    let adopted = call.propose(
        |_, _| Ok(adopt.into()),
        |outcome, world| {
            request_usage(world);
            volume_of(outcome)
        },
    );
    adopted.await
}

pub(crate) async fn discard_found(call: Call, request: DiscardFoundRequest) -> Result<Recovery, Status> {
    let discard = DiscardFound {
        volume: VolumeId(request.volume_id),
    };
    overview(
        call.propose(|_, _| Ok(discard.into()), |_, world| capture_state(world))
            .await?,
        None,
    )
    .await
}

/// Makes all nodes report their space usage again. Called when a metadata recovery puts volumes back into service,
/// because earlier usage reports about those volumes were discarded.
fn request_usage(world: &mut Context<'_>) {
    world.leader.heal.usage = Default::default();
}

/// Whether a metadata recovery should still wait for running clients to report the volumes that they have attached.
/// Reporting puts a client back on the list of principals; once the recovery has finished, an unlisted client needs a
/// new credential.
fn awaits_clients(world: &Context<'_>) -> bool {
    let state = world.state;
    let view = &world.leader.heal;
    let is_within = |ms| world.now.saturating_since(view.leader_since) < Duration::from_millis(ms);
    let is_awaited = |(id, found): (&VolumeId, &DiscoveredVolume)| {
        found.holder.is_none() && view.is_held(*id, world.state, world.now)
    };
    let (any_ms, holder_ms) = CLIENTS_RETURN_MS;
    state.is_recovering() && (is_within(any_ms) || is_within(holder_ms) && state.discovered().iter().any(is_awaited))
}

/// Returns the input for the progress report of a metadata recovery: a copy of the state, and whether the recovery is
/// still waiting for clients to report their attached volumes.
fn capture_state(world: &Context<'_>) -> (State, bool) {
    (world.state.clone(), awaits_clients(world))
}

/// Builds the progress report of a metadata recovery. Iterates over all volumes that the recovery has discovered, so it
/// runs on a separate thread instead of the Raft thread.
async fn overview((state, awaits_clients): (State, bool), place: Option<Charge>) -> Result<Recovery, Status> {
    let described = tokio::task::spawn_blocking(move || {
        // Keep the slot reserved here, because the thread continues even if the request is cancelled.
        let _place = place;
        describe(&state, awaits_clients)
    })
    .await;
    described.map_err(|error| refusal_status(Refusal::new(Code::Internal, error.to_string())))
}

fn describe(state: &State, awaits_clients: bool) -> Recovery {
    let recovery = state.recovery();
    let node_of = |id: &DeviceId| Some(state.nodes().get(&state.devices().get(id)?.node)?.name.clone());
    let missing = |id: DeviceId| MissingDevice {
        uuid: id.uuid.to_string(),
        node: node_of(&id),
    };
    let mut volumes = undecided(state);
    volumes.sort_by_key(|volume| (volume.state() == RecoveredState::Complete, !volume.may_be_newer));
    let returned = recovery
        .returned
        .iter()
        .filter(|name| state.principals.contains_key(*name));
    Recovery {
        recovering: recovery.is_active,
        incarnation: state.incarnation().0,
        source_unix_ms: Some(recovery.source_ms).filter(|ms| *ms != 0),
        nodes_heard: Vec::from_iter(BTreeSet::from_iter(recovery.reported.iter().filter_map(node_of))),
        missing_devices: state
            .missing_devices()
            .into_iter()
            .take(MISSING_LISTED_MAX)
            .map(missing)
            .collect(),
        volume_count: volumes.len() as u64,
        complete_count: volumes
            .iter()
            .filter(|volume| volume.state() == RecoveredState::Complete)
            .count() as u64,
        volumes: volumes.into_iter().take(PAGE_MAX).collect(),
        principals_returned: returned.take(REVOKED_KEYS_MAX).cloned().collect(),
        awaits_clients,
    }
}

pub(crate) fn to_found(state: &State, id: VolumeId, found: &DiscoveredVolume) -> RecoveredVolume {
    let sight = match found.coverage(&state.recovery().reported) {
        Coverage::Complete => RecoveredState::Complete,
        Coverage::Partial => RecoveredState::Incomplete,
        Coverage::Missing => RecoveredState::NotSeen,
    };
    RecoveredVolume {
        id: id.0,
        name: found.name().unwrap_or_default().to_string(),
        size_bytes: found.record.as_ref().map_or(0, |volume| volume.size_bytes),
        state: sight.into(),
        may_be_newer: found
            .listed_devices()
            .any(|device| state.awaits_replica_report(&device)),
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
        state: RecoveredState::NewerReplica.into(),
        may_be_newer: true,
    });
    state
        .discovered()
        .iter()
        .map(|(id, found)| to_found(state, *id, found))
        .chain(newer)
        .collect()
}

/// Passes the recovery-related problems for `cairn status` to the callback `say`.
pub(crate) fn problems(world: &Context<'_>, say: &mut impl FnMut(Problem)) {
    let state = world.state;
    if let Err(refusal) = state.check_not_recovering().and_then(|()| world.check_not_behind()) {
        let is_behind = refusal.code == Code::MetadataBehind;
        return say(Problem::new(
            if is_behind {
                ProblemCode::MetadataBehind
            } else {
                ProblemCode::Recovering
            },
            refusal.message,
        ));
    }
    let unclaimed = state.watchlist().unclaimed.iter().take(crate::limits::TROUBLED_MAX);
    let clones = state
        .watchlist()
        .clones
        .values()
        .take_while(|_| state.recovery().has_begun);
    let origins = clones.filter_map(|all| Some((state.volumes()[all.first()?].history.origin?, all.len())));
    for (code, count, what) in [
        (
            ProblemCode::OriginMissing,
            origins
                .filter(|(origin, _)| state.source_of(origin).is_none())
                .map(|(_, count)| count)
                .sum::<usize>(),
            "that are clones of a snapshot which the recovery has not brought back",
        ),
        (
            ProblemCode::AttachmentUnknown,
            unclaimed
                .filter(|id| world.leader.heal.is_held(**id, world.state, world.now))
                .count(),
            "whose client has not reported since the recovery, and may need a new credential",
        ),
        (
            ProblemCode::VolumesNotServed,
            state.discovered().len(),
            "that are not served since the recovery",
        ),
        (
            ProblemCode::NewerReplica,
            state.recovery().newer.len(),
            "with a late replica that may be newer than what is served",
        ),
    ] {
        if count > 0 {
            say(Problem::new(
                code,
                format!("volumes {what}: {count}; see `cairn meta recover status`"),
            )
            .with_extent(count as u64));
        }
    }
}
