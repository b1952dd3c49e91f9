//! Conversions between the records of the replicated state and the gRPC messages.

mod mirrors;
pub(crate) mod schedules;

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use cairn_api::admin::*;
use cairn_api::internal::RevokedList;
use cairn_api::{Code, FreeText, admin, internal};
use cairn_proto::checksum::element_hash;
use cairn_proto::ids::*;
use cairn_proto::ids::{ClientId, DeviceId, DeviceUuid, NodeId, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, GROUPS_PER_VOLUME_MAX};
use cairn_proto::replication::{GroupWait, OnFull, Room};
use cairn_proto::volume_report::VolumeReport;
pub use schedules::{from_cluster_schedule, from_schedule, to_cluster_schedule, to_schedule, to_schedules};

use crate::leader::ClusterView;
use crate::leader::heal::condition::{GroupCondition, Repair, RepairState, VolumeCondition};
use crate::leader::heal::{AttachmentReport, GroupReport, Progress};
use crate::limits::{PAGE_MAX, REPORTED_MEMBERS_MAX, TEXT_BYTES_MAX};
use crate::state::access::principals::Principal;
use crate::state::command::{DeviceReport, VolumeRef};
pub use crate::state::invalid;
use crate::state::model::{DeviceState, Group, Holder, Node, Spread, Volume};
use crate::state::volumes::compression::Compression;
use crate::state::{Refusal, State, events, model};

/// Returns the page size for a requested `limit`: at most `PAGE_MAX`, which is also the default if `limit` is 0.
pub fn page_size(limit: u32) -> usize {
    if limit == 0 {
        PAGE_MAX
    } else {
        (limit as usize).min(PAGE_MAX)
    }
}

/// Parses the 16 bytes of a UUID. `what` names the field in the error message.
pub fn uuid(bytes: &[u8], what: &str) -> Result<[u8; 16], Refusal> {
    bytes
        .try_into()
        .map_err(|_| invalid(format!("{what} is {} bytes long, expected 16", bytes.len())))
}

/// Parses a UUID from `text`. `what` names the field in the error message.
pub fn parse<T: FromStr>(text: &str, what: &str) -> Result<T, Refusal> {
    text.parse()
        .map_err(|_| invalid(format!("{what} `{text:.64}` is not a valid UUID")))
}

/// Parses the id that makes the retries of a request idempotent, which is a UUID.
pub fn request_id(text: &str) -> Result<[u8; 16], Refusal> {
    parse(text, "the request id").map(|id: ClientId| id.0)
}

/// Formats 16 bytes as a UUID.
pub fn uuid_text(bytes: [u8; 16]) -> String {
    ClientId(bytes).to_string()
}

/// Converts an empty string to `None`. The state stores absent strings as empty ones.
pub fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

/// Parses the 16 bytes that identify one start of a client process.
pub fn client_id(bytes: &[u8]) -> Result<ClientId, Refusal> {
    uuid(bytes, "the client id").map(ClientId)
}

/// Parses the 16 bytes that identify one start of a storage node's process.
pub fn run_id(bytes: &[u8]) -> Result<[u8; 16], Refusal> {
    uuid(bytes, "the process run id")
}

/// Parses a cluster id. Empty `bytes` give `None`.
pub fn cluster_id(bytes: &[u8]) -> Result<Option<ClusterId>, Refusal> {
    if bytes.is_empty() {
        Ok(None)
    } else {
        uuid(bytes, "the cluster id").map(|id| Some(ClusterId(id)))
    }
}

/// Parses a device id, which must be present.
pub fn device_id(id: Option<&internal::DeviceId>) -> Result<DeviceId, Refusal> {
    let id = id.ok_or_else(|| invalid("the device id is missing from the request"))?;
    DeviceId::try_from(id).map_err(|error| invalid(error.to_string()))
}

/// Parses a list of device ids. Fails if any is malformed.
pub fn device_ids(ids: &[internal::DeviceId]) -> Result<Vec<DeviceId>, Refusal> {
    ids.iter().map(|id| device_id(Some(id))).collect()
}

/// Checks that `number` is in the range of a volume's generations (its fencing tokens).
pub fn generation(number: u32) -> Result<Generation, Refusal> {
    Generation::new(number).ok_or_else(|| {
        invalid(format!(
            "{number} is not a valid attachment generation: the maximum is {}",
            Generation::MAX
        ))
    })
}

/// Checks that `number` is in the range of a volume's replica group indexes.
pub fn group_index(number: u32) -> Result<GroupIndex, Refusal> {
    u8::try_from(number)
        .map(GroupIndex)
        .map_err(|_| invalid(format!("group index {number} is out of range")))
}

/// Parses the id or name by which a request selects a volume. One of them must be present.
pub fn selector(volume: Option<admin::VolumeSelector>) -> Result<VolumeRef, Refusal> {
    match volume.and_then(|volume| volume.by) {
        Some(admin::volume_selector::By::Id(id)) => Ok(VolumeRef::Id(VolumeId(id))),
        Some(admin::volume_selector::By::Name(name)) if name.len() <= 4096 => Ok(VolumeRef::Name(name)),
        Some(admin::volume_selector::By::Name(_)) => Err(invalid("the volume name is too long")),
        None => Err(invalid("no volume specified: give a volume id or name")),
    }
}

/// Converts a volume's wrapped encryption key. A missing key becomes an empty one.
pub fn volume_key(key: Option<admin::VolumeKey>) -> model::VolumeKey {
    let admin::VolumeKey { kek, wrapped } = key.unwrap_or_default();
    model::VolumeKey { kek, wrapped }
}

/// Parses the failure domain across which replicas are spread. The default is the host.
pub fn spread(number: i32) -> Result<Spread, Refusal> {
    match admin::FailureDomain::try_from(number) {
        Ok(admin::FailureDomain::Unspecified | admin::FailureDomain::Host) => Ok(Spread::Host),
        Ok(admin::FailureDomain::Device) => Ok(Spread::Device),
        Ok(admin::FailureDomain::Rack) => Ok(Spread::Rack),
        Ok(admin::FailureDomain::Room) => Ok(Spread::Room),
        Err(_) => Err(invalid(format!(
            "failure domain type {number} is not supported by this version of Cairn"
        ))),
    }
}

/// Converts the failure domain across which replicas are spread to its API value.
pub fn to_failure_domain(spread: Spread) -> admin::FailureDomain {
    match spread {
        Spread::Device => admin::FailureDomain::Device,
        Spread::Host => admin::FailureDomain::Host,
        Spread::Rack => admin::FailureDomain::Rack,
        Spread::Room => admin::FailureDomain::Room,
    }
}

/// Converts a node's room, rack and host, and removes control characters from them.
pub fn domain(domain: Option<admin::Location>) -> model::FailureDomain {
    let admin::Location { room, rack, host } = domain.unwrap_or_default();
    let [room, rack, host] = [room, rack, host].map(|text| FreeText(&text).to_line());
    model::FailureDomain { room, rack, host }
}

/// Extracts the part of a device's heartbeat that is committed to the replicated state.
pub fn device_report(report: &internal::DeviceHeartbeat) -> Result<DeviceReport, Refusal> {
    Ok(DeviceReport {
        id: device_id(report.id.as_ref())?,
        capacity_bytes: report.capacity_bytes,
        used_bytes: report.used_bytes,
        commit_seq: CommitSeq(report.commit_seq),
        failed: report.failed,
        error: single_line(&report.error, TEXT_BYTES_MAX),
    })
}

/// Validates and converts the status report that a client sends about the replica groups of a volume that it has
/// attached.
pub fn attachment_report(report: &internal::AttachmentReport) -> Result<(VolumeId, AttachmentReport), Refusal> {
    if report.groups.len() > usize::from(GROUPS_PER_VOLUME_MAX) {
        return Err(invalid(format!(
            "a report may contain at most {GROUPS_PER_VOLUME_MAX} groups per volume"
        )));
    }
    let groups = report.groups.iter().map(group_report);
    let described = AttachmentReport {
        generation: generation(report.generation)?,
        repair_worker: report.repair_worker.then_some(NodeId(report.node_id)),
        groups: groups.collect::<Result<_, _>>()?,
        damaged_blocks: report.damaged_blocks,
        repaired_blocks: report.repaired_blocks,
        serves_initiators: report.serves_initiators,
    };
    Ok((VolumeId(report.volume_id), described))
}

/// Validates and converts the waits for devices in a client's status report.
pub(crate) fn group_waits(report: &internal::AttachmentReport) -> Result<BTreeMap<GroupIndex, GroupWait>, Refusal> {
    let waits = report
        .groups
        .iter()
        .filter_map(|group| Some((group.index, group.wait.as_ref()?)));
    let convert = |(index, wait): (u32, &internal::GroupWait)| {
        let wait = wait
            .to_wait()
            .map_err(|error| invalid(format!("a group's wait is malformed: {error}")))?;
        Ok((group_index(index)?, wait))
    };
    waits.map(convert).collect()
}

fn group_report(report: &internal::GroupReport) -> Result<(GroupIndex, GroupReport), Refusal> {
    if report.members.len() > REPORTED_MEMBERS_MAX {
        return Err(invalid(format!(
            "a report may contain at most {REPORTED_MEMBERS_MAX} replicas per group"
        )));
    }
    let phase = report.phase().to_phase();
    let member = |member: &internal::MemberReport| {
        let progress = Progress {
            connected: member.connected,
            complete: member.complete,
            lacking_blocks: member.lacking_blocks,
            copied_blocks: member.copied_blocks,
            comparing: member.comparing,
            refuses: member.refuses,
            is_throttled: member.throttled,
            is_outside: member.role() != internal::MemberRole::InSync,
        };
        Ok::<_, Refusal>((device_id(member.device.as_ref())?, progress))
    };
    let described = GroupReport {
        epoch: Epoch(report.epoch),
        compared_percent: report.compared_percent.min(100) as u8,
        phase: phase.ok_or_else(|| invalid("a group report is missing the required field `phase`"))?,
        members: report.members.iter().map(member).collect::<Result<_, _>>()?,
    };
    Ok((group_index(report.index)?, described))
}

fn to_device_ids(ids: &[DeviceId]) -> Vec<internal::DeviceId> {
    ids.iter().copied().map(internal::DeviceId::from).collect()
}

/// Converts a volume's own compression setting to its API value.
pub fn to_compression(compression: Compression) -> admin::Compression {
    match compression {
        Compression::Auto => admin::Compression::Auto,
        Compression::On => admin::Compression::On,
        Compression::Off => admin::Compression::Off,
    }
}

/// Returns whether devices compress `volume`, as `on` or `off`.
pub fn effective_compression(state: &State, volume: &Volume) -> admin::Compression {
    match state.may_compress(volume) {
        true => admin::Compression::On,
        false => admin::Compression::Off,
    }
}

/// Parses the `compression` field of a request; `None` if it is unspecified.
///
/// # Errors
/// The number is unknown.
pub fn compression(number: i32) -> Result<Option<Compression>, Refusal> {
    match admin::Compression::try_from(number) {
        Ok(admin::Compression::Unspecified) => Ok(None),
        Ok(admin::Compression::Auto) => Ok(Some(Compression::Auto)),
        Ok(admin::Compression::On) => Ok(Some(Compression::On)),
        Ok(admin::Compression::Off) => Ok(Some(Compression::Off)),
        Err(_) => Err(invalid(
            "invalid value for `compression`: expected `on`, `off` or `auto`",
        )),
    }
}

/// Converts an `on_full` setting to its API value.
pub fn to_on_full(on_full: OnFull) -> admin::OnFull {
    match on_full {
        OnFull::Auto => admin::OnFull::Auto,
        OnFull::Wait => admin::OnFull::Wait,
        OnFull::Error => admin::OnFull::Error,
    }
}

/// Parses the `on_full` field of a request; `None` if it is unspecified.
///
/// # Errors
/// The value is unknown.
pub fn on_full(number: i32) -> Result<Option<OnFull>, Refusal> {
    match admin::OnFull::try_from(number) {
        Ok(admin::OnFull::Unspecified) => Ok(None),
        Ok(admin::OnFull::Error) => Ok(Some(OnFull::Error)),
        Ok(admin::OnFull::Auto) => Ok(Some(OnFull::Auto)),
        Ok(admin::OnFull::Wait) => Ok(Some(OnFull::Wait)),
        Err(_) => Err(invalid(
            "invalid value for `on_full`: expected `auto`, `wait` or `error`",
        )),
    }
}

/// Converts a group's forecast of free space to its API value.
pub fn to_room(room: Room) -> internal::Room {
    match room {
        Room::Unknown => internal::Room::Unspecified,
        Room::Expected => internal::Room::Expected,
        Room::Exhausted => internal::Room::Exhausted,
    }
}

/// Builds the API message for a volume from the replicated state alone, without usage, health or placement.
pub fn to_volume(id: VolumeId, volume: &Volume) -> admin::Volume {
    let attachment = |holder: &Holder| admin::Attachment {
        client_id: holder.client.to_string(),
        principal: holder.principal.clone(),
        address: holder.address.clone(),
        generation: holder.generation.get(),
        since_unix_ms: holder.since_ms,
        repair_worker: holder.repair_worker,
        process: non_empty(&holder.process.name),
        command: holder.process.is_command,
    };
    admin::Volume {
        id: id.0,
        serial: volume.identity.serial.to_string(),
        uuid: volume.identity.uuid.to_string(),
        name: volume.api_name(id),
        tenant: non_empty(&volume.tenant),
        labels: volume.attributes.labels.clone(),
        description: volume.attributes.description.clone(),
        locked_until_unix_ms: volume.history.locked_until_ms(),
        schedules: volume
            .attributes
            .schedules
            .iter()
            .map(|(name, schedule)| admin::Schedule {
                volume: Some(volume.name.clone()),
                ..to_schedule(name, schedule)
            })
            .collect(),
        trashed_unix_ms: volume.trash.map(|stay| stay.since_ms),
        purge_unix_ms: volume
            .trash
            .and_then(|stay| stay.until_ms)
            .filter(|_| !volume.is_retained()),
        retained: volume.is_retained(),
        used_bytes: None,
        stored_bytes: None,
        compression: to_compression(volume.compression).into(),
        effective_compression: admin::Compression::Unspecified.into(),
        compaction: None,
        size_bytes: volume.size_bytes,
        group_count: volume.group_count().into(),
        first_groups: volume.layout.stripes().into(),
        group_bytes: volume.layout.group_bytes(),
        replicas: volume.replicas.into(),
        write_quorum: volume.write_quorum.into(),
        replica_change: volume.replica_change.map(|change| admin::ReplicaChange {
            replicas: change.target.replicas.into(),
            write_quorum: change.target.write_quorum.into(),
            confirmed: change.is_confirmed(),
            verified_percent: change.verification.map(|_| 0),
            desired_replicas: change.desired_replicas.into(),
            guaranteed_write_quorum: change.guaranteed_quorum.into(),
        }),
        allow_single_replica: volume.allow_single_replica,
        on_full: to_on_full(volume.on_full).into(),
        effective_on_full: to_on_full(volume.on_full).into(),
        limits: admin::Limits::of(volume.qos.effective()),
        own_limits: admin::Limits::of(volume.qos.own),
        checksum_algorithm: volume.checksum as u32,
        key: volume
            .key
            .clone()
            .map(|model::VolumeKey { kek, wrapped }| admin::VolumeKey { kek, wrapped }),
        former_keys: Vec::new(),
        protection: Vec::new(),
        layer: volume.layer.0,
        origin: volume.history.origin.map(admin::CloneOrigin::from),
        flatten: volume.history.flatten,
        importing: volume.history.import.is_some(),
        mirror: volume.mirror.as_ref().map(|it| it.mirror.name.clone()),
        follower: volume.is_follower(),
        round_client_id: None,
        size_before_import: volume
            .history
            .import
            .and_then(|it| Some(volume.history.snapshots.get(&it.undo?)?.size_bytes)),
        failure_domain: to_failure_domain(volume.spread).into(),
        profile: non_empty(&volume.profile),
        medium: None,
        coverage: None,
        guest_keeps_size: None,
        generation: volume.generation.get(),
        attachment: volume.holder.as_ref().map(attachment),
        replicas_missing: None,
        health: None,
        placement: None,
        shared: volume.guests.shared,
        tcp_takeover: Some(volume.tcp_takeover),
        tcp_without_id: volume.tcp_without_id,
        nvme: None,
        guest_turn: volume.guests.turn.0,
        guest: volume.guests.named().cloned().map(admin::Guest::from),
        created_unix_ms: volume.created_ms,
    }
}

/// Builds the unsigned API message for a replica group's configuration.
pub fn to_group(index: GroupIndex, group: &Group) -> internal::GroupConfig {
    internal::GroupConfig {
        rebuilding: to_device_ids(&group.rebuilding),
        ..internal::GroupConfig::new(index, &group.config())
    }
}

/// Builds the API message for a volume's health. Lists its healthy groups only if `healthy_too` is set.
pub fn to_volume_health(condition: &VolumeCondition, state: &State, healthy_too: bool) -> admin::VolumeHealth {
    let name = state
        .volumes()
        .get(&condition.volume)
        .map(Volume::display_name)
        .unwrap_or_default();
    let count = |filter: fn(&&GroupCondition) -> bool| condition.groups.iter().filter(filter).count() as u32;
    let groups = condition
        .groups
        .iter()
        .filter(|group| healthy_too || !group.is_healthy());
    admin::VolumeHealth {
        volume_id: condition.volume.0,
        groups_healthy: count(|group| group.is_healthy()),
        groups_degraded: count(|group| group.is_degraded()),
        groups_unavailable: count(|group| group.below_quorum),
        groups_comparing: count(|group| group.compared_percent.is_some()),
        wait: None,
        replica_waits: Vec::new(),
        late_writes: Vec::new(),
        errors: Vec::new(),
        groups: groups.map(to_group_health).collect(),
        damaged: condition.damaged,
        repair_worker: condition.repair_worker,
        repairs: condition
            .repairs
            .iter()
            .map(|repair| to_repair(repair, state))
            .collect(),
        damaged_blocks: condition.damaged_blocks.0,
        repaired_blocks: condition.damaged_blocks.1,
        volume: name,
        state: health_of(condition).into(),
        device_full: false,
    }
}

fn to_domain(domain: &model::FailureDomain) -> admin::Location {
    let model::FailureDomain { room, rack, host } = domain.clone();
    admin::Location { room, rack, host }
}

/// Builds the API message with all cluster settings.
pub fn to_settings(state: &State) -> admin::Settings {
    admin::Settings {
        cluster_name: Some(state.cluster_name()),
        rebuild_after_ms: Some(state.settings().rebuild_after_ms),
        trash_keep_ms: Some(state.settings().trash_keep_ms),
        dead_after_ms: Some(state.settings().dead_after_ms),
        finish_upgrade_after_ms: Some(state.settings().finish_upgrade_after_ms),
        slow_after_ms: Some(state.settings().slow_after_ms),
        purge_when_full: Some(state.settings().purge_when_full),
        overcommit_percent: Some(state.settings().overcommit_percent),
        refuse_overcommit: Some(state.settings().refuse_overcommit),
        balance_paused: Some(state.settings().balance_paused),
        max_lock_ms: Some(state.lock_limit_ms("")),
    }
}

fn health_of_group(group: &GroupCondition) -> admin::Health {
    match group.compared_percent {
        _ if group.below_quorum => admin::Health::Unavailable,
        _ if group.is_degraded() || group.awaits_device => admin::Health::Degraded,
        Some(_) => admin::Health::Unknown,
        None => admin::Health::Healthy,
    }
}

/// Returns the worst health among the groups of `volume`. A known problem takes precedence over `Unknown`.
fn health_of(volume: &VolumeCondition) -> admin::Health {
    use admin::Health::{Degraded, Healthy, Unavailable, Unknown};
    let has = |health| volume.groups.iter().any(|group| health_of_group(group) == health);
    [Unavailable, Degraded, Unknown]
        .into_iter()
        .find(|health| has(*health) || (*health == Degraded && volume.damaged))
        .unwrap_or(Healthy)
}

fn to_group_health(group: &GroupCondition) -> admin::GroupHealth {
    admin::GroupHealth {
        index: group.index.0.into(),
        state: health_of_group(group).into(),
        replicas_wanted: group.desired as u32,
        replicas_in_sync: group.in_sync as u32,
        replicas_reachable: group.reachable as u32,
        joining: group.joining as u32,
        stale: group.stale as u32,
        phase: group.phase.map(admin::GroupPhase::from).unwrap_or_default().into(),
        compared_percent: group.compared_percent.map(u32::from),
    }
}

fn to_repair(repair: &Repair, state: &State) -> admin::Repair {
    let node = state.devices().get(&repair.device).map(|device| device.node);
    let bytes = |blocks: u64| blocks.saturating_mul(BLOCK_BYTES as u64);
    admin::Repair {
        group: repair.index.0.into(),
        device: repair.device.uuid.to_string(),
        incarnation: repair.device.incarnation.0,
        node_id: node.map(|node| node.0),
        node: node.and_then(|node| Some(state.node(node).ok()?.name.clone())),
        state: match repair.state {
            RepairState::AwaitingReturn => admin::RepairState::AwaitingReturn,
            RepairState::NoSpare => admin::RepairState::NoSpare,
            RepairState::Waiting => admin::RepairState::Waiting,
            RepairState::Comparing => admin::RepairState::Comparing,
            RepairState::Copying => admin::RepairState::Copying,
        }
        .into(),
        rebuild: repair.rebuild,
        moving: repair.moving,
        copied_bytes: bytes(repair.copied_blocks),
        remaining_bytes: bytes(repair.lacking_blocks),
        bytes_per_second: repair.bytes_per_second.filter(|rate| *rate > 0),
        remaining_ms: repair.remaining_ms,
        outlook: admin::RebuildOutlook::Unspecified.into(),
        yielding: repair.is_yielding,
    }
}

/// Builds the API message for an event, and renders its text.
pub fn to_event(id: u64, event: &events::Event) -> admin::Event {
    use events::EventDetails::{ProblemEnded, ProblemStarted};
    let by = event.by.as_ref();
    let problem = match &event.details {
        ProblemStarted { problem, .. } | ProblemEnded { problem } => Some(problem),
        _ => None,
    };
    admin::Event {
        id,
        unix_ms: event.time_ms,
        kind: event.kind().as_str().to_string(),
        message: event.message(),
        cause: non_empty(&event.cause()),
        volume_id: event.volume.map(|volume| volume.0),
        volume: non_empty(&event.name),
        group: event.group.map(|index| index.0.into()),
        device: event.device.map(|id| id.uuid.to_string()),
        incarnation: event.device.map(|id| id.incarnation.0),
        node_id: event.node.map(|node| node.0),
        by: by.map(|by| by.name.clone()),
        by_key: by.map(|by| by.key.to_string()),
        from: by.and_then(|by| non_empty(&by.from)),
        severity: admin::EventSeverity::from(event.severity()).into(),
        problem: problem.map(|it| it.code.clone()),
        subject: problem.and_then(|it| non_empty(&it.subject)),
    }
}

pub(crate) fn device_state(id: &DeviceId, device: &model::Device, cluster: &ClusterView<'_>) -> admin::State {
    match device.state {
        DeviceState::Replaced => admin::State::Replaced,
        DeviceState::Removed => admin::State::Removed,
        DeviceState::Failed => admin::State::Failed,
        DeviceState::Active if cluster.leader.report(id).is_some_and(|report| report.failed) => admin::State::Failed,
        DeviceState::Active if cluster.is_device_unknown(id) => admin::State::Unknown,
        DeviceState::Active if !cluster.state.is_device_revoked(device) && cluster.is_device_live(id) => {
            admin::State::Up
        }
        DeviceState::Active => admin::State::Down,
    }
}

/// Builds the API message for a device, including data from its latest heartbeat. The `groups` count is left at 0.
pub fn to_device(id: &DeviceId, cluster: &ClusterView<'_>) -> Option<admin::Device> {
    let device = cluster.state.devices().get(id)?;
    let report = cluster.leader.report(id);
    let disk = &device.attributes.hardware;
    let node = cluster.state.nodes().get(&device.node);
    let reported = report
        .filter(|_| !device.lost_writes)
        .and_then(|report| non_empty(&report.error));
    Some(admin::Device {
        uuid: id.uuid.to_string(),
        incarnation: id.incarnation.0,
        state: device_state(id, device, cluster).into(),
        node: node.map(|node| node.name.clone()).unwrap_or_default(),
        node_id: device.node.0,
        location: node.map(|node| to_domain(&node.domain)),
        draining: cluster.state.is_draining(id),
        addresses: device.addresses.clone(),
        capacity_bytes: report.map_or(device.capacity_bytes, |report| report.capacity_bytes),
        used_bytes: report.map_or(device.used_bytes, |report| report.used_bytes),
        groups: 0,
        path: non_empty(&disk.path),
        by_id: non_empty(&disk.by_id),
        model: non_empty(&disk.model),
        serial: non_empty(&disk.serial),
        medium: device.medium().map(|medium| medium.to_string()),
        weight: device.weight(),
        iops: device.iops(),
        measured_iops: Some(disk.iops).filter(|iops| *iops > 0),
        floor_iops: cluster.state.floors_on(id),
        floor_iops_max: device.floors_max(),
        size_bytes: Some(disk.size_bytes).filter(|size| *size > 0),
        write_cache: cluster.leader.write_cache(id).into(),
        io_engine: cluster.leader.io_engine(id).map(str::to_string),
        scrub: cluster.leader.scrub(id),
        memory: cluster.leader.memory(id),
        performance: cluster.leader.performance(id),
        compression: cluster.leader.device_compression(id),
        disks: cluster.disk_health(id).to_vec(),
        error: reported.or_else(|| non_empty(&device.problem)),
    })
}

/// Returns the devices of volume `id` for which this leader receives heartbeats.
pub fn live_devices(cluster: &ClusterView<'_>, id: VolumeId) -> Vec<admin::Device> {
    let named = devices_of(cluster.state.groups_of(id).map(|(_, group)| group));
    let live = named.iter().filter(|id| cluster.is_device_live(id));
    live.filter_map(|id| to_device(id, cluster)).collect()
}

fn devices_of<'a>(groups: impl Iterator<Item = &'a Group>) -> BTreeSet<DeviceId> {
    groups.flat_map(Group::listed_devices).copied().collect()
}

/// Returns the addresses and key fingerprints that clients need to connect to each device in `groups`. The `card` field
/// (the device's identity, signed by the cluster's root key) is left empty, to be signed later.
pub fn routes_of<'a>(groups: impl Iterator<Item = &'a Group>, cluster: &ClusterView<'_>) -> Vec<internal::DeviceRoute> {
    let route = |id: DeviceId| {
        let device = cluster.state.devices().get(&id)?;
        let keys = cluster
            .state
            .principals
            .get(&device.principal)
            .into_iter()
            .flat_map(Principal::keys);
        let node = cluster.state.nodes().get(&device.node).map_or("", |node| &node.name);
        Some(internal::DeviceRoute {
            name: cairn_wire::device_names::name(node, &device.attributes.hardware.path),
            id: Some(id.into()),
            addresses: device.addresses.clone(),
            keys: keys.map(|key| key.0.to_vec()).collect(),
            card: Vec::new(),
            known_commit: cluster.leader.commit_for_holder(cluster.state, &id).0,
            stored_commit: device.stored_commit().0,
        })
    };
    devices_of(groups).into_iter().filter_map(route).collect()
}

/// Lists the devices of each replica group of volume `id`, with their states.
pub fn to_placement(cluster: &ClusterView<'_>, id: VolumeId) -> admin::Placement {
    let replica = |id: &DeviceId| {
        let device = cluster.state.devices().get(id);
        let node = device.and_then(|device| cluster.state.nodes().get(&device.node));
        admin::Replica {
            device: id.uuid.to_string(),
            incarnation: id.incarnation.0,
            node_id: device.map(|device| device.node.0),
            host: node.and_then(|node| non_empty(&node.domain.host)),
            state: device
                .map_or(admin::State::Removed, |device| device_state(id, device, cluster))
                .into(),
        }
    };
    let groups = cluster.state.groups_of(id).map(|(index, group)| admin::Group {
        index: index.0.into(),
        epoch: group.epoch.0,
        in_sync: group.in_sync.iter().map(replica).collect(),
        joining: group.joining.iter().map(replica).collect(),
        stale: group.stale.iter().map(replica).collect(),
    });
    admin::Placement {
        groups: groups.collect(),
    }
}

/// Builds the API message for a storage node with the given `devices`.
pub fn to_node(id: NodeId, node: &Node, cluster: &ClusterView<'_>, devices: Vec<admin::Device>) -> admin::Node {
    let is_up = cluster.state.principals.contains_key(&node.principal) && cluster.leader.is_alive(id, cluster.now);
    admin::Node {
        labels: node.labels.clone(),
        id: id.0,
        name: node.name.clone(),
        state: match is_up {
            _ if cluster.is_node_unknown(id) => admin::State::Unknown,
            true => admin::State::Up,
            false => admin::State::Down,
        }
        .into(),
        location: Some(to_domain(&node.domain)),
        heard_ms_ago: cluster.leader.last_seen_ms_ago(id, cluster.now),
        draining: node.draining.is_some(),
        maintenance_until_unix_ms: node.maintenance_until_ms,
        principal: node.principal.clone(),
        version: node.version.clone(),
        devices,
    }
}

/// Returns the addresses of all metadata servers.
pub fn addresses(cluster: &ClusterView<'_>) -> Vec<String> {
    cluster.leader.addresses(cluster.state, cluster.status.id, cluster.now)
}

/// Describes each metadata server. Only the leader knows the others' progress in the log.
pub fn members(cluster: &ClusterView<'_>) -> Vec<admin::Member> {
    let leads = cluster.status.leader == cluster.status.id;
    let member = |(id, member): (&u64, &model::Member)| {
        let peer = cluster.status.peers.iter().find(|peer| peer.id == *id);
        admin::Member {
            id: *id,
            address: member.address.clone(),
            state: match *id == cluster.status.id || cluster.leader.is_member_alive(*id, cluster.now) {
                // A server that has lost state runs, but no quorum can count on it.
                _ if cluster.status.lost.contains(id) => admin::State::Down,
                true => admin::State::Up,
                false if leads && cluster.is_member_unknown(*id) => admin::State::Unknown,
                false => admin::State::Down,
            }
            .into(),
            directory: Some(member.directory).filter(|id| *id != 0),
            matched_index: peer.filter(|_| leads).map(|peer| peer.matched),
            version: match *id == cluster.status.id {
                true => Some(cairn_api::version().to_string()),
                false => cluster.leader.member_version(*id).map(str::to_string),
            },
        }
    };
    cluster.state.members().iter().map(member).collect()
}

/// Returns the id of the current incarnation (the latest formatting) of the device with this UUID. The device may have
/// been removed from the cluster.
pub fn device_named(state: &State, uuid: &str) -> Result<DeviceId, Refusal> {
    let uuid: DeviceUuid = parse(uuid, "the device UUID")?;
    let formats = state
        .devices_with(uuid)
        .filter(|(_, device)| device.state != DeviceState::Replaced);
    let (id, _) = formats.max_by_key(|(_, device)| device.is_in_use()).ok_or_else(|| {
        let message = format!("device {uuid} not found: see `cairn device list`");
        Refusal::new(Code::DeviceNotFound, message)
    })?;
    Ok(*id)
}

/// Returns until when node `id` is in maintenance, if it is.
pub fn maintenance_of(state: &State, id: NodeId) -> Maintenance {
    let node = state.nodes().get(&id);
    Maintenance {
        node_id: id.0,
        node: node.map(|node| node.name.clone()).unwrap_or_default(),
        until_unix_ms: node.and_then(|node| node.maintenance_until_ms),
    }
}

/// Parses a device's or client's record of a volume. Does not check its signatures.
pub fn found_volume(volume: &internal::FoundVolume) -> Result<VolumeReport, Refusal> {
    VolumeReport::try_from(volume)
        .map_err(|error| invalid(format!("invalid report for volume {}: {error}", volume.volume_id)))
}

/// Truncates `text` to `bytes_max` bytes and joins it into one line. Needed because backup workers forward arbitrary
/// error text from a backup store's server.
pub fn single_line(text: &str, bytes_max: usize) -> String {
    let lines = FreeText(text).truncate(bytes_max).0.lines().map(str::trim);
    FreeText(&Vec::from_iter(lines).join(" ")).to_line()
}

/// Returns the version and length of the list of revoked keys, by which a node knows what to fetch.
pub fn revoked_list(state: &State) -> RevokedList {
    let step = state.root_step().unwrap_or_default();
    RevokedList {
        edition: element_hash([state.incarnation().0, state.root().former.len() as u64, step.0]),
        keys: state.revoked().len() as u32,
        revision: state.root().revoked_dropped + state.revoked().len() as u32,
    }
}

/// Rejects a request that names more than `limit` snapshots.
pub fn check_count(count: usize, limit: usize) -> Result<(), Refusal> {
    if count <= limit {
        Ok(())
    } else {
        Err(invalid(format!(
            "at most {limit} snapshots can be specified per request"
        )))
    }
}
