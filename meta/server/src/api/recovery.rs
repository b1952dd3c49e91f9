//! Handlers for the RPCs that inspect and finish a metadata recovery. The recovery logic is in `state/recovery/`.

use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_api::{Code, admin};
use cairn_meta::convert::parse;
use cairn_meta::leader::recovery::awaits_clients;
use cairn_meta::leader::{ClusterView, replica_waits};
use cairn_meta::limits::{MISSING_LISTED_MAX, PAGE_MAX};
use cairn_meta::state::recovery::{AdoptVolume, Coverage, DiscardFound, DiscoveredVolume, FinishRecovery, Losses};
use cairn_meta::state::{Refusal, State};
use cairn_proto::ids::{DeviceId, DeviceUuid, VolumeId};
use cairn_proto::keys::REVOKED_KEYS_MAX;
use cairn_trust::pool::Charge;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::volumes::volume_of;

pub(crate) async fn get_recovery(call: Call, _: GetRecoveryRequest) -> Result<Recovery, Status> {
    let place = call.calls.overviews.share(call.caller.key).try_charge(1);
    let place = place.ok_or_else(|| {
        refusal_status(Refusal::new(
            Code::Busy,
            "earlier recovery requests are still in progress: try again",
        ))
    })?;
    overview(call.read(|cluster, _| Ok(capture_state(cluster))).await?, Some(place)).await
}

fn uuids(list: &[String]) -> Result<Vec<DeviceUuid>, Status> {
    list.iter()
        .map(|text| parse(text, "the device UUID").map_err(refusal_status))
        .collect()
}

pub(crate) async fn finish_recovery(call: Call, request: FinishRecoveryRequest) -> Result<Recovery, Status> {
    let finish = FinishRecovery {
        lost: uuids(&request.lost)?,
        accept_loss: request.accept_loss.into_iter().map(VolumeId).collect(),
    };
    let acknowledged = request.acknowledged_losses;
    let finished = call.propose_and_update(
        move |cluster, _| match awaits_clients(cluster) {
            true => Err(Refusal::new(
                Code::Busy,
                "clients are still reporting their attachments to the recovered cluster: try again",
            )),
            false => cluster
                .state
                .check_losses_acknowledged(&acknowledged)
                .map(|()| finish.into()),
        },
        |_, leader, cx| {
            leader.request_usage_reports();
            capture_state(&leader.view(cx))
        },
    );
    overview(finished.await?, None).await
}

pub(crate) async fn adopt_volume(call: Call, request: AdoptVolumeRequest) -> Result<admin::Volume, Status> {
    if !request.end_waits.is_empty() || !request.discard_late_writes.is_empty() {
        let accepted = call.propose(
            move |cluster, _| Ok(replica_waits::accept_loss(cluster, &request)?.into()),
            |outcome, _| volume_of(outcome),
        );
        return accepted.await;
    }
    let adopt = AdoptVolume {
        volume: VolumeId(request.volume_id),
        lost: uuids(&request.lost)?,
        accept_loss: request.accept_loss,
        acknowledge: Losses {
            redundancy: request.acknowledge_redundancy,
            schedules: request.acknowledge_schedules,
        },
    };
    let adopted = call.propose_and_update(
        |cluster, _| {
            let is_online = cluster.state.volumes().contains_key(&adopt.volume);
            if !is_online || !adopt.accept_loss || adopt.lost.is_empty() {
                return Ok(adopt.into());
            }
            Ok(replica_waits::abandon_replicas(cluster, adopt.volume, adopt.lost)?.into())
        },
        |outcome, leader, _| {
            leader.request_usage_reports();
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
        call.propose(|_, _| Ok(discard.into()), |_, cluster| capture_state(cluster))
            .await?,
        None,
    )
    .await
}

/// Returns the input for the progress report of a metadata recovery: a copy of the state, and whether the recovery is
/// still waiting for clients to report their attached volumes.
fn capture_state(cluster: &ClusterView<'_>) -> (State, bool) {
    (cluster.state.clone(), awaits_clients(cluster))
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
        .filter(|name| state.principals().contains_key(*name));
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
        losses: state.cluster_losses().iter().copied().map(String::from).collect(),
    }
}

pub(crate) fn to_found(state: &State, id: VolumeId, found: &DiscoveredVolume) -> RecoveredVolume {
    let sight = match found.coverage(state) {
        // Without the newest record, it is unknown which groups the volume has.
        _ if state.awaits_level(id) => RecoveredState::AwaitsLevel,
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
