//! Implements `cairn explain heal`: explains why a replica is unhealthy or has not moved yet. Calls the same functions
//! as healing itself, so the explanation cannot disagree with the decision.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, GroupId, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::{GroupWait, WaitCause};
use cairn_proto::time::Time;
use cairn_proto::units::ByteSize;

use super::balance::{ActiveMoves, misplaced_device};
use super::condition::{GroupCondition, HealthEvaluator, Repair, RepairState};
use super::decide::{AvailabilityMap, ChangeQueue, HealSettings, MembershipChange, loss_reason, reachable_replicas};
use super::late_replicas::stays_listed;
use super::moves::{healthy_groups, usable};
use super::observations::Observations;
use super::verifications::VerificationState;
use crate::leader::replica_waits;
use crate::limits::{DRAINS_MAX, EXPLAIN_LOOKS_MAX, REBUILDS_MAX, REPAIRS_PER_NODE_MAX, UNHEALTHY_MAX};
use crate::state::model::State;
use crate::state::nodes::space::Fullness;
use crate::state::placement::{Obstacle, Obstacles, SpareSelector, Vacancy};

/// One entry in the output of `cairn explain heal`: why a replica is still unhealthy, or is still on a device that it
/// should leave.
#[derive(Debug)]
pub(crate) struct Explanation {
    pub(crate) group: GroupId,
    pub(crate) device: DeviceId,
    /// Number of reachable in-sync replicas in the group.
    pub(crate) reachable: usize,
    pub(crate) diagnosis: Diagnosis,
}

#[derive(Debug, Default)]
pub(crate) struct Diagnosis {
    /// Stable machine-readable code for the reason, such as `queued` or `no-place`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    pub(crate) advice: Option<String>,
    pub(crate) obstacles: Obstacles,
}

fn diagnosis(reason: &'static str, message: impl Into<String>) -> Diagnosis {
    let message = message.into();
    Diagnosis {
        reason,
        message,
        ..Diagnosis::default()
    }
}

impl Diagnosis {
    fn advise(mut self, advice: impl Into<String>) -> Diagnosis {
        self.advice = Some(advice.into());
        self
    }
}

/// The kind of problem that a replica has.
enum ReplicaProblem {
    /// The group waits for the replica's device, which may have the only good copy of some data (rule FD8).
    Awaited(GroupWait),
    Repair(Repair),
    Drained,
    Misplaced,
    /// The attached client is still comparing the contents of the group's replicas to find differences. The value is
    /// the progress in percent.
    Uncompared(u8),
    Damaged,
    /// The group does not have the volume's new number of replicas yet.
    Changing,
    /// The volume gets fewer replicas once this one and its others are verified.
    Unverified(VerificationState),
}

struct Explainer<'a> {
    state: &'a State,
    observations: &'a Observations,
    availability: &'a AvailabilityMap,
    now: Time,
    spares: SpareSelector<'a>,
    queue: ChangeQueue<'a>,
    /// Number of devices evaluated so far as possible targets for the replicas being explained. Explaining stops at
    /// `EXPLAIN_LOOKS_MAX`, to bound CPU time.
    candidates_checked: usize,
}

/// Explains the unhealthy replicas of the volume `only`, or of all visible volumes, most urgent first. Also returns
/// whether the list may be incomplete.
pub(crate) fn explain(
    state: &State,
    view: &Observations,
    now: Time,
    only: Option<VolumeId>,
    is_visible: impl Fn(VolumeId) -> bool,
) -> (Vec<Explanation>, bool) {
    let mut conditions = HealthEvaluator::new(state, view, now, &HealSettings::of(state));
    let (totals, unhealthy) = conditions.survey();
    let drained = state
        .devices()
        .keys()
        .filter(|id| state.is_draining(id))
        .flat_map(|id| state.groups_on(id));
    let to_move = drained
        .take(UNHEALTHY_MAX + 1)
        .chain(&view.balancing.misplaced.known)
        .map(|id| id.volume)
        .chain(state.changing_volumes().take(UNHEALTHY_MAX + 1));
    let volumes = BTreeSet::from_iter(unhealthy.iter().map(|it| it.volume).chain(to_move).chain(only));
    let mut cases = Vec::new();
    for id in volumes
        .iter()
        .filter(|id| only.is_none_or(|only| only == **id) && is_visible(**id))
    {
        let Some(volume) = conditions.volume(*id) else { continue };
        for group in &volume.groups {
            let id = GroupId {
                volume: *id,
                index: group.index,
            };
            let mut found = cases_of(state, id, group, &volume.repairs);
            for (device, case) in unverified_replicas(state, view, id, now) {
                found.entry(device).or_insert(case);
            }
            if let Some(wait) = view.open_wait(id, state).map(|it| &it.wait) {
                // Nothing is compared, ejected or rebuilt during this wait, so no other explanation holds (rule FD4).
                if wait.cause == WaitCause::LostCommits {
                    found.clear();
                }
                for device in &wait.awaited {
                    cases.push((
                        false,
                        group.reachable,
                        id,
                        *device,
                        ReplicaProblem::Awaited(wait.clone()),
                    ));
                }
            }
            cases.extend(
                found
                    .into_iter()
                    .map(|(device, case)| (!group.is_degraded(), group.reachable, id, device, case)),
            );
        }
        if let Some((id, device)) = damaged_replica(state, view, *id) {
            cases.push((false, volume.fewest_replicas(), id, device, ReplicaProblem::Damaged));
        }
    }
    cases.sort_by_key(|(is_safe, reachable, id, ..)| (*is_safe, *reachable, *id));
    let groups = volumes
        .iter()
        .flat_map(|&volume| state.groups_of(volume).map(move |(index, _)| GroupId { volume, index }));
    let groups = BTreeSet::from_iter(groups.chain(state.groups_in_transition().iter().copied()));
    let mut explainer = Explainer {
        state,
        observations: view,
        availability: &conditions.availability,
        now,
        spares: usable(state, view, now),
        queue: ChangeQueue::new(state, view, &conditions.availability, &groups),
        candidates_checked: 0,
    };
    let mut found = Vec::new();
    for (_, reachable, group, device, case) in cases {
        if found.len() >= UNHEALTHY_MAX || explainer.candidates_checked >= EXPLAIN_LOOKS_MAX {
            return (found, true);
        }
        let why = explainer.diagnose(group, device, &case);
        found.push(Explanation {
            group,
            device,
            reachable,
            diagnosis: why,
        });
    }
    (
        found,
        only.is_none() && totals.unhealthy_volumes > unhealthy.len() as u64,
    )
}

fn cases_of(
    state: &State,
    id: GroupId,
    condition: &GroupCondition,
    repairs: &[Repair],
) -> BTreeMap<DeviceId, ReplicaProblem> {
    let group = &state.groups()[&id];
    let mut cases = BTreeMap::from_iter(
        condition
            .compared_percent
            .map(|it| (group.in_sync[0], ReplicaProblem::Uncompared(it))),
    );
    cases.extend(misplaced_device(state, id).map(|device| (device, ReplicaProblem::Misplaced)));
    cases.extend(
        group
            .in_sync
            .iter()
            .filter(|it| state.is_draining(it))
            .map(|it| (*it, ReplicaProblem::Drained)),
    );
    cases.extend(
        repairs
            .iter()
            .filter(|it| it.index == id.index)
            .map(|it| (it.device, ReplicaProblem::Repair(*it))),
    );
    // A move is explained once, under its target replica.
    cases.retain(|device, _| group.moving.as_ref().is_none_or(|moving| moving.from != *device));
    let volume = &state.volumes()[&id.volume];
    let is_unfinished = volume.replica_policy().needs_confirmation || !volume.has_target_members(group);
    if volume.replica_change.is_some() && volume.verification().is_none() && is_unfinished && cases.is_empty() {
        cases.insert(group.in_sync[0], ReplicaProblem::Changing);
    }
    cases
}

/// Returns the replicas of group `id` for whose verification a lowering of the volume's replicas waits.
fn unverified_replicas(state: &State, view: &Observations, id: GroupId, now: Time) -> Vec<(DeviceId, ReplicaProblem)> {
    if state.volumes()[&id.volume].verification().is_none() {
        return Vec::new();
    }
    let members = state.groups()[&id].in_sync.iter();
    members
        .map(|device| (*device, view.verification_state(state, (*device, id), now)))
        .filter(|(_, step)| *step != VerificationState::Intact)
        .map(|(device, step)| (device, ReplicaProblem::Unverified(step)))
        .collect()
}

/// Returns a replica of `volume` on a node that has reported damage in it. Nodes do not report the group, so this picks
/// the first match.
fn damaged_replica(state: &State, view: &Observations, volume: VolumeId) -> Option<(GroupId, DeviceId)> {
    let (node, _) = view.damaged().find(|(_, volumes)| volumes.contains(&volume))?;
    state.groups_of(volume).find_map(|(index, group)| {
        let device = group.listed_devices().find(|it| state.devices()[*it].node == node)?;
        Some((GroupId { volume, index }, *device))
    })
}

impl<'a> Explainer<'a> {
    fn diagnose(&mut self, id: GroupId, device: DeviceId, case: &ReplicaProblem) -> Diagnosis {
        let state = self.state;
        let reachable = reachable_replicas(&state.volumes()[&id.volume], &state.groups()[&id], self.availability);
        match case {
            ReplicaProblem::Awaited(wait) => {
                let text = replica_waits::text_of(state, self.observations, self.now, id, wait);
                diagnosis("awaits-device", format!("the group {}", text.finding)).advise(text.remedy)
            }
            _ if reachable.is_none() => diagnosis(
                "too-few-replicas",
                "too few replicas are reachable to determine which data is the newest",
            )
            .advise("Bring the nodes and devices that `cairn status` lists as down back online"),
            ReplicaProblem::Repair(repair) => self
                .explain_queued(id, device)
                .unwrap_or_else(|| self.explain_repair(id, repair)),
            ReplicaProblem::Drained => {
                let turn = diagnosis(
                    "queued",
                    format!("the move is queued: drains move at most {DRAINS_MAX} replicas at a time"),
                );
                self.explain_move(id, device, "the replica's device is being drained", turn)
            }
            ReplicaProblem::Misplaced => {
                let turn = match ActiveMoves::new(state, self.availability, |_| false).has_repairs {
                    _ if state.settings().balance_paused => {
                        diagnosis("paused", "balancing is paused").advise("Run `cairn balance resume`")
                    }
                    true => diagnosis("queued", "the move is waiting for repairs and drains to finish"),
                    false => diagnosis("queued", "the move is queued behind other moves"),
                };
                self.explain_move(
                    id,
                    device,
                    "the replica's device does not match the volume's medium or profile",
                    turn,
                )
            }
            ReplicaProblem::Uncompared(percent) => diagnosis(
                "comparing",
                format!("the volume's client is comparing the replicas ({percent} % done)"),
            ),
            ReplicaProblem::Changing => self.explain_change(id),
            ReplicaProblem::Unverified(step) => self.explain_verification(id, *step),
            ReplicaProblem::Damaged => self.explain_no_client(id.volume).unwrap_or_else(|| {
                diagnosis(
                    "damaged",
                    "the replica's node has corrupt blocks of this volume; the client repairs them from other replicas",
                )
            }),
        }
    }

    /// Explains the replica of group `id` on `device` by its position in the queue of pending membership changes.
    /// Returns `None` unless the group's pending change is to replace or remove `device`.
    fn explain_queued(&mut self, id: GroupId, device: DeviceId) -> Option<Diagnosis> {
        let place = self.queue.pending.iter().position(|(_, group, ..)| *group == id)?;
        let (.., group, want) = &self.queue.pending[place];
        let cause = loss_reason(
            self.state,
            self.observations,
            self.availability,
            (id, group),
            &device,
            self.now,
        );
        let (state, observations) = (self.state, self.observations);
        let stays_listed = stays_listed(state, observations, self.availability, (id, group), &device, self.now);
        match *want {
            MembershipChange::Remove(member) if member == device && observations.may_repair(id, &device) => {
                Some(diagnosis(
                    "damaged",
                    "the replica may have the only intact copy of damaged blocks, so it is kept until the volume's \
                     client can reach it",
                ))
            }
            MembershipChange::Remove(member) if member == device => Some(diagnosis(
                "surplus",
                "the replica is no longer needed and is being removed from its group",
            )),
            MembershipChange::Replace(member) | MembershipChange::Move(member) if member == device => {
                let turn = format!(
                    "the replica is number {} in the queue for a new device. {} rebuilds are running; the limit is \
                     {} in total and {} per device",
                    place + 1,
                    self.queue.in_progress,
                    REBUILDS_MAX.0,
                    REBUILDS_MAX.1
                );
                let vacancy = match stays_listed {
                    true => self.spares.vacancy_beside(id, device),
                    false => self.spares.vacancy(id, device),
                };
                Some(self.explain_vacancy(id, &vacancy, &cause, diagnosis("queued", turn)))
            }
            _ => None,
        }
    }

    /// Explains what group `id` waits for while its volume's number of replicas changes.
    fn explain_change(&mut self, id: GroupId) -> Diagnosis {
        let volume = &self.state.volumes()[&id.volume];
        let cause = format!(
            "the volume's replicas are changing to {}",
            volume.target_redundancy().replicas
        );
        if self.state.groups()[&id].lacks_member(volume) {
            let turn = diagnosis(
                "queued",
                "the new replica is queued behind repairs and other new replicas",
            );
            return self.explain_vacancy(id, &self.spares.addition(id), &cause, turn);
        }
        let step = match volume.replica_policy().needs_confirmation {
            true => "the volume's client confirms that once all replicas are reachable and equal",
            false => "the volume's client removes a replica once all are reachable and equal",
        };
        let waiting = self.explain_no_client(id.volume);
        waiting.unwrap_or_else(|| diagnosis("awaits-client", format!("{cause}; {step}")))
    }

    /// Explains what the verification of a replica of group `id` waits for.
    fn explain_verification(&self, id: GroupId, step: VerificationState) -> Diagnosis {
        let replicas = self.state.volumes()[&id.volume].target_redundancy().replicas;
        let cause = format!("the volume's replicas are changing to {replicas} once all are verified");
        match step {
            VerificationState::Queued => diagnosis("queued", format!("{cause}; other volumes come first")),
            VerificationState::DeviceDown => diagnosis("device-down", format!("{cause}; this one's device is down")),
            VerificationState::Reading(percent) => diagnosis(
                "verifying",
                format!("{cause}; this one is being read ({percent} % done)"),
            ),
            VerificationState::Intact => diagnosis("verifying", cause),
            VerificationState::Damaged => diagnosis(
                "damaged",
                format!("{cause}; this one is corrupt in places, and must be repaired first"),
            )
            .advise("If this lasts, resolve the damage that `cairn status` reports, or set the former number again"),
        }
    }

    fn explain_move(&mut self, id: GroupId, device: DeviceId, cause: &str, turn: Diagnosis) -> Diagnosis {
        match healthy_groups(self.state, self.availability, [&id]).next() {
            Some(_) => self.explain_search(id, device, cause, turn),
            None => diagnosis(
                "queued",
                format!("{cause}; another replica of the same group is handled first"),
            ),
        }
    }

    /// Explains why the replica of group `id` has not left `device` yet; `cause` says why it should. Returns the
    /// diagnosis `turn` (waiting in a queue) if a suitable target device exists, and otherwise lists the reasons why no
    /// device qualifies.
    fn explain_search(&mut self, id: GroupId, device: DeviceId, cause: &str, turn: Diagnosis) -> Diagnosis {
        self.explain_vacancy(id, &self.spares.vacancy(id, device), cause, turn)
    }

    fn explain_vacancy(&mut self, id: GroupId, vacancy: &Vacancy<'a>, cause: &str, turn: Diagnosis) -> Diagnosis {
        self.candidates_checked += self.state.devices().len();
        let (obstacles, examples) = self.spares.obstacles(vacancy, |it| self.queue.has_free_slot(it));
        let found = match obstacles.fitting > 0 || examples.contains_key(&Obstacle::Busy) {
            true => turn,
            false => diagnosis("no-place", format!("no device can hold the replica: {obstacles}"))
                .advise(format!("Add {}", self.state.suggest_place(id.volume, &examples))),
        };
        let message = format!("{cause}; {}", found.message);
        Diagnosis {
            message,
            obstacles,
            ..found
        }
    }

    /// Explains the replica of group `id` on `device`, which is down and counts as lost in `remaining_ms`.
    fn explain_absence(&mut self, id: GroupId, device: DeviceId, remaining_ms: u64) -> Diagnosis {
        let seconds = remaining_ms / 1000;
        let wait = format!("Cairn waits another {seconds} s before rebuilding the replica on a different device");
        let found = self.explain_search(
            id,
            device,
            "the replica's device is down",
            diagnosis("device-down", wait),
        );
        let mut advice = format!("Bring {} back online", self.state.describe_device(&device));
        if found.reason != "device-down" {
            advice += &format!(
                ", or add a {}",
                self.state.spread_of(&self.state.volumes()[&id.volume]).as_str()
            );
        }
        Diagnosis {
            reason: "device-down",
            ..found.advise(advice)
        }
    }

    fn explain_repair(&mut self, id: GroupId, repair: &Repair) -> Diagnosis {
        let state = self.state;
        let device = &repair.device;
        match (repair.state, repair.remaining_ms) {
            (RepairState::AwaitingReturn, None) => diagnosis(
                "maintenance",
                "the replica's node is in maintenance, so the replica is not rebuilt",
            ),
            (RepairState::AwaitingReturn, Some(ms)) => self.explain_absence(id, *device, ms),
            _ if self.availability.is_up(device) && state.devices()[device].fullness() == Fullness::Full => {
                diagnosis("device-full", "the replica's device is full")
                    .advise("Add a device, or delete unneeded volumes and snapshots")
            }
            _ if self.observations.is_unreachable(state, id, device, self.now) => diagnosis(
                "unreachable",
                "the replica's device is up, but a network path that the replica needs is failing. After \
                 `rebuild-after` the replica is rebuilt on a reachable device, unless its client is cut off",
            )
            .advise("Repair the network path that `cairn status` names"),
            _ if self.observations.fails_to_rejoin(id, device) => diagnosis(
                "resync-failing",
                "the replica's device is up, but the replica keeps failing to resync. After `rebuild-after` it is \
                 rebuilt on a spare device if there is one, unless it may have data that the other replicas lack",
            )
            .advise(format!(
                "Check {} for disk errors, and replace the disk if they persist",
                state.describe_device(device)
            )),
            (RepairState::Comparing | RepairState::Copying, _) => {
                diagnosis("copying", self.describe_progress(id, repair))
            }
            _ => self.explain_no_client(id.volume).unwrap_or_else(|| {
                diagnosis(
                    "awaits-client",
                    match self.availability.is_lost(device) {
                        true => {
                            "the replica's device is lost. The volume's client will mark the replica out of sync, \
                             and it will then be rebuilt on another device"
                        }
                        false => {
                            "the volume's client will resync the replica once it has connected to the device. It \
                             resyncs only a few replicas at a time"
                        }
                    },
                )
            }),
        }
    }

    fn describe_progress(&self, id: GroupId, repair: &Repair) -> String {
        let copied = ByteSize(repair.copied_blocks.saturating_mul(BLOCK_BYTES as u64));
        let size = self
            .observations
            .usage
            .of_group(id)
            .filter(|_| repair.rebuild)
            .map(|it| format!(" of {}", ByteSize(it)));
        let rate = repair.bytes_per_second.map(|rate| format!(" at {}/s", ByteSize(rate)));
        let limit = match self.state.volumes()[&id.volume].is_held_for_guest() {
            _ if repair.is_yielding => "The copy is yielding to guest I/O, and speeds up when the guests are idle",
            true => "The client throttles the copy while it slows down guest I/O",
            false => "The rate is limited by the devices, which give priority to guest I/O",
        };
        format!(
            "data is being copied to the replica: {copied}{}{}. {limit}",
            size.unwrap_or_default(),
            rate.unwrap_or_default()
        )
    }

    /// Explains why no client is repairing volume `id`; only a client copies data. Returns `None` if a client or repair
    /// worker is active.
    fn explain_no_client(&self, id: VolumeId) -> Option<Diagnosis> {
        let view = self.observations;
        let now = self.now;
        let volume = &self.state.volumes()[&id];
        if let Some((until, _)) = view
            .paused
            .get(&id)
            .filter(|(until, _)| *until > now && !volume.is_held_for_guest())
        {
            let seconds = until.saturating_since(now).as_secs();
            let message = format!("the last repair worker made no progress. The next attempt starts in {seconds} s");
            return Some(
                diagnosis("repair-worker-paused", message)
                    .advise("Check the network between the nodes, and the nodes' logs"),
            );
        }
        let worker = view.tasks.get(&id).and_then(|task| self.state.node(task.node).ok());
        let message = match (&volume.holder, worker) {
            (Some(holder), _) if holder.repair_worker || view.is_held(id, self.state, now) => return None,
            (_, Some(node)) => format!("node `{}` is about to attach the volume to repair it", node.name),
            (Some(_), None) => {
                "the volume's client is not responding. A storage node takes over the repair after a minute".to_string()
            }
            (None, None) => format!(
                "the volume is waiting for a storage node to repair it. Each node runs at most \
                 {REPAIRS_PER_NODE_MAX} repairs at a time"
            ),
        };
        Some(diagnosis("awaits-repair-worker", message))
    }
}
