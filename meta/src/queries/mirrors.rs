//! Describes and lists mirrors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use cairn_api::admin::{self, JobFailure, ListMirrorsResponse, MirrorPeer, MirrorPoint, MirrorVolume, Switchover};
use cairn_proto::ids::VolumeId;

use crate::convert::non_empty;
use crate::leader::ClusterView;
use crate::limits::{MIRROR_PAGE_MAX, MIRROR_PROBE_MS};
use crate::state::access::{Access, Rpc};
use crate::state::history::SnapshotKind;
use crate::state::mirrors::{Mirror, MirrorRole, MirrorSettings, Point, SPLIT_PREFIX, mirror_not_found};
use crate::state::{Refusal, State};

/// Describes the mirror `name`.
///
/// # Errors
/// `mirror-not-found`, also for a mirror of another tenant.
pub fn get(cluster: &ClusterView<'_>, access: &Access, name: &str) -> Result<admin::Mirror, Refusal> {
    cluster.check_leader()?;
    let mirror = Some(cluster.state.mirror(name)?).filter(|it| access.permits(Rpc::GetMirror, &it.tenant, false));
    mirror
        .map(|it| to_mirror(cluster, it))
        .ok_or_else(|| mirror_not_found(name))
}

/// Lists one page of the mirrors that the caller may see, beginning after the name `after`.
///
/// # Errors
/// This server is not the leader, or the metadata is being recovered.
pub fn list(cluster: &ClusterView<'_>, access: &Access, after: String) -> Result<ListMirrorsResponse, Refusal> {
    cluster.check_leader()?;
    cluster.state.check_not_recovering()?;
    let later = cluster.state.mirrors().range((Excluded(after), Unbounded)).fuse();
    let mut visible = later.filter(|(_, it)| access.permits(Rpc::ListMirrors, &it.tenant, false));
    let mut peers = BTreeMap::<&String, BTreeSet<String>>::new();
    let movers = cluster.leader.backups().movers.all();
    for mover in movers.filter(|_| access.tenants.is_empty()) {
        for peer in &mover.peers {
            peers.entry(peer).or_default().insert(mover.host.clone());
        }
    }
    Ok(ListMirrorsResponse {
        mirrors: visible
            .by_ref()
            .take(MIRROR_PAGE_MAX)
            .map(|(_, it)| to_mirror(cluster, it))
            .collect(),
        more: visible.next().is_some(),
        peers: peers
            .into_iter()
            .map(|(name, hosts)| MirrorPeer {
                name: name.clone(),
                movers: Vec::from_iter(hosts),
            })
            .collect(),
    })
}

/// Describes the point with `id`, which was taken at the Unix time `taken_ms`.
pub fn to_point(cluster: &ClusterView<'_>, (id, taken_ms): (u64, u64)) -> MirrorPoint {
    MirrorPoint {
        id,
        taken_unix_ms: taken_ms,
        age_ms: cluster.clocks().stamp_ms().saturating_sub(taken_ms),
    }
}

/// Returns the reason why the rounds or probes of `mirror` fail, and the number of consecutive failures. The number is
/// `None` if no mover can even try.
pub(crate) fn failure_of(cluster: &ClusterView<'_>, mirror: &Mirror) -> Option<(JobFailure, Option<u32>)> {
    if let Err(refusal) = cluster.check_peer_served(&mirror.peer) {
        return Some((JobFailure::new(refusal.code, refusal.message), None));
    }
    let status = cluster.leader.mirrors().status(mirror)?;
    [&status.rounds, &status.probes]
        .into_iter()
        .find_map(|it| Some((it.failure.clone()?.0, Some(it.failures))))
}

/// Returns whether a member of `mirror` takes guests.
pub(crate) fn takes_guests(state: &State, mirror: &Mirror) -> bool {
    match mirror.role {
        MirrorRole::Recovered => state.mirror_members(mirror).any(|(_, it)| !it.is_follower()),
        role => role == MirrorRole::Primary,
    }
}

fn to_mirror(cluster: &ClusterView<'_>, mirror: &Mirror) -> admin::Mirror {
    let now_ms = cluster.clocks().stamp_ms();
    let monitor = cluster.leader.mirrors();
    let status = monitor.status(mirror);
    let round = monitor.round(mirror);
    let peer_role = status.and_then(|it| it.peer_role);
    let refusal = status.and_then(|it| it.switchover_failure.clone());
    let refusal = refusal.filter(|(_, at)| cluster.now < *at + Duration::from_millis(MIRROR_PROBE_MS));
    let failure = refusal
        .map(|(failure, _)| (failure, None))
        .or_else(|| failure_of(cluster, mirror));
    let switchover = match mirror.offer {
        // A round closes a refused ticket before it reports the reason.
        _ if mirror.ticket.is_some() || round.is_some_and(|it| it.is_switchover) => Switchover::Requested,
        Some(offer) if offer.is_taken => Switchover::HandedOver,
        Some(_) => Switchover::Offered,
        None => Switchover::Unspecified,
    };
    let mut volumes = Vec::from_iter(
        mirror
            .members
            .iter()
            .map(|(key, id)| to_member(cluster.state, mirror, *key, *id)),
    );
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    admin::Mirror {
        name: mirror.name.clone(),
        id: mirror.id,
        role: mirror.role.to_proto().into(),
        peer: mirror.peer.clone(),
        tenant: non_empty(&mirror.tenant),
        volumes,
        settings: Some(to_settings(&mirror.settings)),
        last_point: mirror.replicated.map(|point| to_point(cluster, point)),
        lag_ms: mirror.lag_ms(now_ms),
        round: round.map(|it| it.progress.clone()),
        mover: round
            .and_then(|it| cluster.leader.backups().movers.get(&it.mover))
            .map(|it| it.host.clone()),
        last_round_bytes: status.and_then(|it| it.last_round_bytes),
        failures: failure.as_ref().map_or(0, |(_, count)| count.unwrap_or(1)),
        failure: failure.map(|(failure, _)| failure),
        peer_role: peer_role
            .map_or(admin::MirrorRole::Unspecified, |(role, _)| role)
            .into(),
        peer_seen_unix_ms: peer_role
            .map(|(_, at)| now_ms.saturating_sub(cluster.now.saturating_since(at).as_millis() as u64)),
        switchover: switchover.into(),
        // After its commit, a round still releases the peer's older points, and reports its bytes.
        sync_pending: mirror.sync.is_some() || round.is_some_and(|it| it.is_requested),
        takes_guests: takes_guests(cluster.state, mirror),
        epoch: mirror.epoch,
        created_unix_ms: mirror.created_ms,
        skipped: skipped_volumes(cluster.state, mirror),
        complete_point: older_complete_point(mirror).map(|it| to_point(cluster, (it.id, it.taken_ms))),
    }
}

/// Describes the volumes that the last point of `mirror` lacks at the follower, sorted by name.
pub fn skipped_volumes(state: &State, mirror: &Mirror) -> Vec<admin::SkippedVolume> {
    let mut all = Vec::from_iter(mirror.skipped.iter().map(|(key, it)| {
        let member = mirror.members.get(key).map(|id| &state.volumes()[id]);
        admin::SkippedVolume {
            name: member.map_or(&it.name, |volume| &volume.name).clone(),
            reason: Some(JobFailure {
                code: it.reason.code.clone(),
                message: it.reason.message.clone(),
            }),
            copy_unix_ms: member.and_then(|volume| Some(volume.last_point()?.taken_ms)),
        }
    }));
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// Returns the point that a follower keeps because its last one lacks a volume (rule MR20).
fn older_complete_point(mirror: &Mirror) -> Option<&Point> {
    match &mirror.points[..] {
        [kept, _] if mirror.role == MirrorRole::Follower && !mirror.skipped.is_empty() => Some(kept),
        _ => None,
    }
}

fn to_member(state: &State, mirror: &Mirror, key: u64, id: VolumeId) -> MirrorVolume {
    let volume = &state.volumes()[&id];
    let replicated = mirror
        .points
        .iter()
        .find(|it| mirror.replicated.is_some_and(|(id, _)| id == it.id));
    let layer = volume
        .last_point()
        .map(|it| it.layer)
        .or_else(|| replicated?.layers.get(&key).copied());
    let split = volume
        .history
        .snapshots
        .values()
        .rfind(|it| it.kind == SnapshotKind::Live && it.name.starts_with(SPLIT_PREFIX));
    let skipped = mirror.skipped.contains_key(&key);
    let complete = older_complete_point(mirror).and_then(|it| volume.snapshot(*it.layers.get(&key)?).ok());
    MirrorVolume {
        volume_id: id.0,
        name: volume.name.clone(),
        size_bytes: volume.size_bytes,
        retired: volume.is_retired() && !skipped,
        skipped,
        complete_snapshot: complete.map(|it| it.name.clone()),
        snapshot: layer
            .and_then(|layer| volume.snapshot(layer).ok())
            .map(|it| it.name.clone()),
        split_snapshot: split.map(|it| it.name.clone()),
    }
}

fn to_settings(settings: &MirrorSettings) -> admin::MirrorSettings {
    admin::MirrorSettings {
        every_ms: Some(settings.every_ms),
        label: non_empty(&settings.label),
        vm: non_empty(&settings.vm),
        prefix: non_empty(&settings.prefix),
        profile: non_empty(&settings.profile),
        kek: non_empty(&settings.kek),
        max_size_bytes: Some(settings.max_size_bytes),
        bytes_per_second: Some(settings.bytes_per_second).filter(|rate| *rate > 0),
    }
}
