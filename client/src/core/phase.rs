//! The phases of a volume's attachment. Each phase owns the state that only it needs, so that leaving the phase
//! discards that state.

use std::collections::VecDeque;

use cairn_proto::ids::{DeviceId, Revision};
use cairn_proto::message::Envelope;
use cairn_proto::replication::{self, Coordinator, OpToken, Operation, RequestId};
use cairn_proto::time::{Time, earliest};

use super::api::{GroupPhase, GroupStatus, HolderState, MemberRole, MemberStatus, MetaCall, MetaRequestId};
use super::backoff::Backoff;
use super::held_responses::{HeldResponses, Verdict};
use super::keys::Capabilities;
use super::limits::CoreLimits;
use super::probe::Probe;
use super::recovery::RecoveryReport;
use crate::volume::limits::SPACE_FORECAST_INTERVAL_MIN;

/// The state of this client's exclusive write access to a volume.
pub(super) enum Phase {
    /// No operation has needed write access to the volume yet.
    Idle,
    /// All operations so far were reads that are served without taking write access from another client.
    Probing(Box<ProbeState>),
    /// Write access has been requested from the metadata servers.
    Attaching(PendingAttach),
    /// The metadata servers have granted this client exclusive write access to the volume.
    Attached(Box<Attachment>),
    /// The volume is released on its devices, and the metadata servers are being notified.
    Detaching {
        /// Id of the `Detach` request in flight.
        request: MetaRequestId,
    },
    /// This client has lost its write access, because the metadata servers have since granted the volume again.
    Fenced,
    /// The metadata servers refused write access to the volume, for the given reason.
    Gone(String),
}

/// The state of a volume that this client is only reading, without taking write access from the client that has it.
pub(super) struct ProbeState {
    pub(super) probe: Probe,
    /// Id of the metadata request in flight on behalf of the reads that are served without write access to the volume,
    /// if any.
    pub(super) meta_request: Option<MetaRequestId>,
}

/// The state of a pending request to the metadata servers for exclusive write access to a volume.
pub(super) struct PendingAttach {
    pub(super) call: MetaCall,
    /// Id of the request in flight; `None` during the backoff before a retry.
    pub(super) request: Option<MetaRequestId>,
    pub(super) retry_at: Time,
    pub(super) backoff: Backoff,
    /// If this request renews write access, the state of the previous grant. It is sent to the metadata servers as
    /// proof of ownership, in case they have lost and recovered their metadata and no longer know this client as the
    /// writer.
    pub(super) former: Option<Box<HolderState>>,
    /// Operations waiting for write access to be granted. The volume's limit on operations in flight bounds their
    /// number.
    pub(super) held: VecDeque<(OpToken, Operation)>,
}

/// The state of a volume while this client holds the right to write it.
pub(super) struct Attachment {
    pub(super) coordinator: Coordinator,
    pub(super) capabilities: Capabilities,
    /// The devices whose shared connections this volume uses.
    pub(super) devices: Vec<DeviceId>,
    /// Id of the metadata request that the volume's replication state machine has in flight, if any.
    pub(super) meta_request: Option<MetaRequestId>,
    pub(super) refresh: Refresh,
    /// Responses from devices that have lost a replica, held back until the metadata servers confirm that the volume
    /// has not been deleted.
    pub(super) held_responses: HeldResponses,
    /// Whether the replication protocol has requested that write access be renewed under a new generation number, for
    /// example because write sequence numbers are running out.
    pub(super) wants_renewal: bool,
    /// Whether a rollback of the volume to a snapshot is waiting for this client, which attached the volume only for
    /// repair, to release it.
    pub(super) blocks_rollback: bool,
    /// Whether the leader's last advice to this repair worker was to release the volume as soon as it has no work.
    pub(super) releases_when_done: bool,
    pub(super) reporting: ReportState,
}

/// The state of an attached volume's `Refresh` requests to the metadata servers, which fetch device addresses and
/// confirm that the volume exists.
#[derive(Default)]
pub(super) struct Refresh {
    /// Id of the refresh request in flight, if any.
    pub(super) request: Option<MetaRequestId>,
    pub(super) is_wanted: bool,
    /// Whether something waits for the next response: a write for its forecast of free space, or the held responses of
    /// a device for the proof that the volume exists.
    pub(super) is_urgent: bool,
    /// Time at which the last refresh request was sent.
    pub(super) requested_at: Option<Time>,
    pub(super) recovery_report: RecoveryReport,
}

/// The state of an attached volume's periodic status reports to the metadata servers.
pub(super) struct ReportState {
    /// Time of the next check whether a report is due.
    pub(super) next_at: Time,
    /// Time at which the last report was sent.
    pub(super) last_at: Option<Time>,
    /// Hash of the volume's last status report; 0 if the volume was unhealthy. The client sends the sum of these hashes
    /// to the metadata servers instead of repeating unchanged reports.
    pub(super) mark: u64,
    /// Time since which all groups have been healthy.
    pub(super) healthy_since: Option<Time>,
    /// Whether the metadata servers have asked this attachment to flatten the volume, or to send a changed snapshot
    /// table to its devices.
    pub(super) has_task: bool,
    /// Time since which a repair worker has had no replica to repair.
    pub(super) repaired_since: Option<Time>,
    /// Whether a repair worker's last report has shown all groups healthy, except for missing replicas. The leader
    /// keeps the last report after the release, so the worker must not leave an earlier one behind.
    pub(super) was_settled: bool,
    /// Total number of blocks, as of the last status report, that reads have written back to the replicas. A read
    /// served before the replicas were compared does that so that later reads can't return older data (rule 70).
    pub(super) written_back_blocks: u64,
}

/// The component that issued a metadata request, used to route the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Requester {
    /// The request for exclusive write access to the volume.
    Attach,
    /// The notification that the volume was released.
    Detach,
    /// An attached volume's request to refetch its metadata and device addresses.
    Refresh,
    /// A request of the volume's replication state machine, such as a membership change.
    Coordinator,
    /// A request made for reads that are served without write access to the volume.
    Probe,
}

impl Phase {
    /// Returns the component that issued the metadata request `completed`, and marks the request as no longer in
    /// flight. `None` if the volume is not waiting for that request in its current state.
    pub(super) fn take_request(&mut self, completed: MetaRequestId) -> Option<Requester> {
        let take = |request: &mut Option<MetaRequestId>, requester| {
            request.take_if(|request| *request == completed).map(|_| requester)
        };
        match self {
            Phase::Attaching(attaching) => take(&mut attaching.request, Requester::Attach),
            Phase::Probing(probing) => take(&mut probing.meta_request, Requester::Probe),
            Phase::Attached(attachment) => take(&mut attachment.refresh.request, Requester::Refresh)
                .or_else(|| take(&mut attachment.meta_request, Requester::Coordinator)),
            Phase::Detaching { request } => (*request == completed).then_some(Requester::Detach),
            Phase::Idle | Phase::Fenced | Phase::Gone(_) => None,
        }
    }

    /// Returns the next deadline of this phase, if any.
    pub(super) fn timeout(&self, limits: &CoreLimits) -> Option<Time> {
        match self {
            Phase::Attaching(attaching) if attaching.request.is_none() => Some(attaching.retry_at),
            Phase::Attached(attachment) => attachment.timeout(limits),
            Phase::Probing(probing) => probing.probe.poll_timeout(),
            _ => None,
        }
    }
}

impl Attachment {
    /// Creates the state for a volume to which write access has just been granted. `coordinator` is its new replication
    /// state machine.
    pub(super) fn new(
        now: Time,
        coordinator: Coordinator,
        capabilities: Capabilities,
        held_responses: HeldResponses,
    ) -> Attachment {
        Attachment {
            devices: coordinator.devices().collect(),
            coordinator,
            capabilities,
            meta_request: None,
            refresh: Refresh::default(),
            held_responses,
            wants_renewal: false,
            blocks_rollback: false,
            releases_when_done: false,
            reporting: ReportState {
                next_at: now,
                last_at: None,
                mark: 0,
                healthy_since: None,
                has_task: false,
                repaired_since: None,
                was_settled: false,
                written_back_blocks: 0,
            },
        }
    }

    /// Returns the revision of the record of the volume's name, size and settings that this client sends to the
    /// devices.
    pub(super) fn revision(&self) -> Revision {
        self.coordinator
            .descriptor()
            .map(|it| it.revision())
            .unwrap_or_default()
    }

    /// Passes a device's response to the volume's replication state machine. If the device reports a replica as
    /// missing, holds the response back until the metadata servers confirm that the volume has not been deleted.
    pub(super) fn handle_response(&mut self, now: Time, device: DeviceId, request: RequestId, envelope: &mut Envelope) {
        let (grant, message) = (envelope.flags.grant, &mut envelope.message);
        if self.held_responses.can_bypass(message) {
            return self.coordinator.handle_response(now, device, request, grant, message);
        }
        let response = replication::Event::Response {
            device,
            request,
            grant,
            message: message.clone(),
        };
        match self.held_responses.classify(device, response) {
            Verdict::Deliver(response) => self.coordinator.handle(now, response),
            // The response to a refresh sent earlier would not prove that the volume still exists, so issue a new one.
            // The device looks unresponsive meanwhile, so the usual interval could have it ejected again and again.
            Verdict::HoldAndVerify => {
                let refresh = &mut self.refresh;
                (refresh.request, refresh.is_wanted, refresh.is_urgent) = (None, true, true);
            }
            Verdict::Hold => {}
        }
    }

    /// Returns the earliest time at which the next refresh may be sent; `None` if none is wanted or one is in flight.
    pub(super) fn refresh_due(&self, limits: &CoreLimits) -> Option<Time> {
        let refresh = &self.refresh;
        let is_due = refresh.is_wanted && refresh.request.is_none();
        let interval = match refresh.is_urgent {
            true => SPACE_FORECAST_INTERVAL_MIN,
            false => limits.refresh_interval,
        };
        is_due.then(|| refresh.requested_at.map_or(Time::ZERO, |at| at + interval))
    }

    fn timeout(&self, limits: &CoreLimits) -> Option<Time> {
        earliest([
            self.coordinator.poll_timeout(),
            self.refresh_due(limits),
            Some(self.reporting.next_at),
        ])
    }

    /// Returns whether every group is healthy: it has all its replicas in sync with identical content, and no new
    /// replica is still being copied.
    pub(super) fn is_healthy(&self) -> bool {
        let replicas = self.coordinator.settings().replicas;
        let mut groups = self.coordinator.status().into_iter();
        groups.all(|group| is_healthy(&group, replicas.into()))
    }

    /// Returns whether every group is healthy, except that it may lack replicas that are not being copied.
    pub(super) fn is_healthy_or_degraded(&self) -> bool {
        self.coordinator.status().iter().all(|group| is_healthy(group, 0))
    }

    /// Returns whether write access could be renewed under a new generation number almost without stalling I/O: all
    /// replication groups are serving, and their in-sync replicas are reachable and have identical content.
    pub(super) fn can_renew_at_once(&self) -> bool {
        let is_even = |group: &GroupStatus| {
            is_served(group) && !group.changing && in_sync(group).all(|member| member.joined && member.complete)
        };
        self.coordinator.status().iter().all(is_even)
    }

    /// Returns whether the in-sync replicas of every group have identical content, so that no repair is needed after
    /// the volume is released.
    pub(super) fn has_equal_replicas(&self) -> bool {
        self.coordinator.status().iter().all(has_equal_replicas)
    }

    /// Returns whether the release of the volume should wait briefly for its replicas. That is the case if some in-sync
    /// replica has not yet acknowledged the last writes or the latest table of snapshots, while all groups are serving
    /// and all in-sync replicas are reachable.
    pub(super) fn awaits_equal_replicas(&self) -> bool {
        let status = self.coordinator.status();
        let is_up = |group: &GroupStatus| is_served(group) && in_sync(group).all(|member| member.joined);
        let is_done = status.iter().all(has_equal_replicas) && self.coordinator.applied_revision().is_some();
        !is_done && status.iter().all(is_up)
    }
}

fn is_served(group: &GroupStatus) -> bool {
    group.phase == GroupPhase::Serving
}

fn in_sync(group: &GroupStatus) -> impl Iterator<Item = &MemberStatus> {
    group.members.iter().filter(|member| member.role == MemberRole::InSync)
}

/// Returns whether the in-sync replicas of a group have identical content, and no request to them is in flight.
///
/// A block that is damaged on one replica counts as a difference if another replica has it. A block damaged on all
/// replicas can't be repaired, and stays damaged until it is overwritten.
fn has_equal_replicas(group: &GroupStatus) -> bool {
    let is_equal = |member: &MemberStatus| member.complete && member.joined && member.lacking_blocks == 0;
    is_served(group) && !group.changing && in_sync(group).all(|member| is_equal(member) && member.outstanding == 0)
}

/// Returns whether a group is healthy: it has at least `replicas` in-sync replicas with identical, undamaged content,
/// none of them keeps rejecting requests, and no new replica is still being copied.
fn is_healthy(group: &GroupStatus, replicas: usize) -> bool {
    let is_sound = |member: &MemberStatus| {
        let equal = member.complete && member.joined && member.damaged_blocks == 0;
        match member.role {
            // Only the leader can replace a refusing member, and it learns of one from frequent, full reports.
            MemberRole::InSync => equal && !member.refuses,
            MemberRole::Joining => false,
            MemberRole::Stale => true,
        }
    };
    is_served(group)
        && group.wait.is_none()
        && !group.changing
        && !group.moving
        && in_sync(group).count() >= replicas
        && group.members.iter().all(is_sound)
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{DeviceId, DeviceUuid, Epoch, GroupIndex, Incarnation, Version};

    use super::{GroupPhase, GroupStatus, MemberRole, MemberStatus, is_healthy};

    #[test]
    fn group_with_a_refusing_member_is_not_healthy() {
        let member = |number, refuses| MemberStatus {
            device: DeviceId {
                uuid: DeviceUuid([number; 16]),
                incarnation: Incarnation(1),
            },
            role: MemberRole::InSync,
            connected: true,
            joined: true,
            complete: true,
            lacking_blocks: 0,
            copied_blocks: 0,
            comparing: false,
            refuses,
            is_throttled: false,
            damaged_blocks: 0,
            outstanding: 0,
        };
        let group = |refuses| GroupStatus {
            group: GroupIndex(0),
            phase: GroupPhase::Serving,
            members: vec![member(1, false), member(2, refuses)],
            writes: 0,
            reads: 0,
            queued: 0,
            compared_chunks: None,
            written_back_blocks: 0,
            stable: Version::ZERO,
            epoch: Epoch(1),
            changing: false,
            moving: false,
            damage_found: 0,
            damage_repaired: 0,
            wait: None,
        };
        assert!(is_healthy(&group(false), 2));
        assert!(!is_healthy(&group(true), 2));
    }
}
