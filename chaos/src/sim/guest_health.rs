//! Checks that no guest is harmed while the cluster counts as healthy (promise 9, rules E1 and E2).
//!
//! A guest is *harmed* if it has received an error that the cluster must report, or if a request has waited for 5 s for
//! a reason other than the volume's rate limit. Once the guest's client and one leader have then been up and connected
//! for 15 s, the leader's health status must name the volume. The checker finds harmed guests by observing their
//! requests and responses, and does not rely on the product's reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_api::admin::ClusterStatus;
use cairn_client::core::api::VolumeHandle;
use cairn_client::volume::api::{OpId, VolumeError};
use cairn_meta::state::model::State;
use cairn_proto::ids::{ClusterIncarnation, VolumeId};
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::client::ClientRequest;
use super::actors::meta::MetaActor;
use super::actors::{Actor, Output};
use super::process::Process;
use super::setup::process_of;
use super::world::{SessionPhase, World};
use crate::checker::history::Violation;

const PROMISE: &str = "health names the volume of a guest that waits or has got an error";
/// Age at which a pending request counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);
/// Time for which a harmed guest's client and the leader must be up and connected before the health status must name
/// the volume.
const CONNECTED_FOR: Duration = Duration::from_secs(15);
/// Time for which the health status may omit a volume that it has named before. Such gaps occur because a jump of the
/// leader's clock expires all reports.
const GAP_MAX: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Seeds with a harmed guest whose faults are prolonged until the health status must name the volume, per thousand.
const PROLONGED_PERMILLE: u32 = 500;
/// Age of a pending request from which `prolong_faults` assumes that a fault blocks it.
const SUSPECT_AFTER: Duration = Duration::from_millis(250);

/// The checker's knowledge about guests, and about the connections between their clients and the leader.
#[derive(Default)]
pub(super) struct GuestHealth {
    next_sample: Time,
    /// The volumes and snapshots that guests have open, by client and handle.
    disks: BTreeMap<(u8, VolumeHandle), Disk>,
    errors: Vec<Failure>,
    /// Whether any guest has received an error, even one that need not be reported.
    pub(super) has_errors: bool,
    /// The leader's process, run and term, and the time since which it has been the only leader.
    leader: Option<((Process, u32, u64), Time)>,
    incarnation: ClusterIncarnation,
    /// The clients that are up and connected to that leader, each with the time since which they have been.
    connected: BTreeMap<u8, Time>,
    /// The last time at which the health status named each volume under each problem code.
    named: BTreeMap<(&'static str, VolumeId), Time>,
    /// The harmed guests for which the health status was checked, by problem code, volume and start of the harm. The
    /// set ensures that each is counted once.
    applied: BTreeSet<(&'static str, VolumeId, Time)>,
}

struct Disk {
    volume: VolumeId,
    /// The submission time of each pending request.
    pending: BTreeMap<OpId, Time>,
    last_reply: Time,
    has_failed: bool,
}

/// The first error of one guest that the leader must report.
struct Failure {
    client: u8,
    volume: VolumeId,
    /// The session of a guest that has a name. Only such guests can be restarted.
    session: Option<usize>,
    at: Time,
    /// Whether the error is recorded in the replicated metadata. It must then be reported even after the client has
    /// died.
    is_committed: bool,
}

/// A harmed guest. From the time `due` on, the health status must name its volume under `code`.
struct Case {
    code: ProblemCode,
    client: u8,
    volume: VolumeId,
    since: Time,
    due: Option<Time>,
}

impl GuestHealth {
    pub(super) fn observe_request(&mut self, now: Time, client: u8, request: &ClientRequest) {
        let disk = |volume| Disk {
            volume,
            pending: BTreeMap::new(),
            last_reply: now,
            has_failed: false,
        };
        match request {
            ClientRequest::Open(handle, id) => drop(self.disks.insert((client, *handle), disk(*id))),
            ClientRequest::OpenSnapshot(handle, snapshot, _) => {
                drop(self.disks.insert((client, *handle), disk(snapshot.id)))
            }
            ClientRequest::Close(handle) => drop(self.disks.remove(&(client, *handle))),
            ClientRequest::Submit(handle, op, _) => {
                if let Some(disk) = self.disks.get_mut(&(client, *handle)) {
                    disk.pending.insert(*op, now);
                }
            }
            _ => {}
        }
    }

    pub(super) fn client_died(&mut self, client: u8) {
        self.disks.retain(|(other, _), _| *other != client);
        self.errors.retain(|error| error.client != client || error.is_committed);
        self.connected.remove(&client);
    }

    /// Returns the submission time of the oldest request that is pending.
    pub(super) fn oldest_request(&self) -> Option<Time> {
        self.disks
            .values()
            .flat_map(|disk| disk.pending.values())
            .min()
            .copied()
    }

    fn has_unchecked_errors(&self) -> bool {
        let code = ProblemCode::GuestErrors.as_str();
        self.errors
            .iter()
            .any(|error| !self.applied.contains(&(code, error.volume, error.at)))
    }
}

impl World {
    /// Records the result of a guest's request, if `output` is one.
    pub(super) fn observe_reply(&mut self, process: Process, output: &Output) {
        let (Process::Client(client), Output::Reply { volume, op, result, .. }) = (process, output) else {
            return;
        };
        let now = self.now();
        let Some(disk) = self.guest_health.disks.get_mut(&(client, *volume)) else {
            return;
        };
        disk.pending.remove(op);
        disk.last_reply = now;
        let Err(error) = result else { return };
        let id = disk.volume;
        let is_first = !std::mem::replace(&mut disk.has_failed, true);
        self.guest_health.has_errors = true;
        let session = self
            .handles
            .get(&(client, *volume))
            .copied()
            .filter(|_| self.options.names);
        let counts = match error {
            VolumeError::Damaged | VolumeError::NoSpace => true,
            // Being fenced counts only for a named guest in a seed without recoveries. Unless another guest or an
            // operator took the volume, which is checked separately, the cluster itself caused that error.
            VolumeError::Fenced => session.is_some() && self.options.recoveries == 0,
            _ => false,
        };
        // The leader may clear the error when another named guest starts on the volume. For the reader of a snapshot,
        // which has no session, the start of any named guest does that.
        let may_be_replaced = self.options.names && session.is_none_or(|session| self.has_contender(session));
        if is_first && counts && !may_be_replaced && self.follows_newest_servers(client) {
            self.guest_health.errors.push(Failure {
                client,
                volume: id,
                session,
                at: now,
                is_committed: false,
            });
        }
    }

    /// Whether another guest may have been granted the volume of `session` after it, or may still be.
    fn has_contender(&self, session: usize) -> bool {
        let own = &self.sessions[session];
        let name = |index: usize| self.names.guests[index].first_session;
        self.sessions.iter().enumerate().any(|(index, other)| {
            let is_later = index > session || other.phase != SessionPhase::Over || other.generation > own.generation;
            other.volume == own.volume && name(index) != name(session) && is_later
        })
    }

    fn follows_newest_servers(&self, client: u8) -> bool {
        let slot = self.slots.get(&Process::Client(client));
        slot.is_some_and(|it| !it.following.is_misled && it.following.incarnation() == self.guest_health.incarnation)
    }

    /// Returns the leader, if exactly one server considers itself the leader and is not frozen.
    fn only_leader(&self) -> Option<(Process, &MetaActor)> {
        let servers = self.slots.range(..Process::OldMeta(0));
        let mut leaders = servers.filter_map(|(process, slot)| match &slot.actor {
            Some(Actor::Meta(meta)) if meta.is_leader() && slot.frozen == 0 => Some((*process, &**meta)),
            _ => None,
        });
        leaders.next().filter(|_| leaders.next().is_none())
    }

    /// Periodically checks that the leader's health status names the volume of each harmed guest.
    pub(super) fn check_guest_health(&mut self) -> Result<(), Violation> {
        let now = self.now();
        if now < self.guest_health.next_sample {
            return Ok(());
        }
        self.guest_health.next_sample = now + SAMPLE_INTERVAL;
        self.follow_connections();
        self.follow_failures();
        let Some((process, meta)) = self.only_leader() else {
            return Ok(());
        };
        let cases = self.cases(meta.state());
        if cases.is_empty() {
            return Ok(());
        }
        let clock = self.slots[&process].clock;
        let status = meta.health(clock.local(now), clock.unix_ms(now));
        let named = Vec::from_iter(cases.iter().map(|case| names(&status, meta.state(), case)));
        for (case, is_named) in cases.iter().zip(named) {
            let code = case.code.as_str();
            let watch = &mut self.guest_health;
            if is_named {
                watch.named.insert((code, case.volume), now);
            }
            if case.due.is_none_or(|due| now < due) {
                continue;
            }
            if watch
                .named
                .get(&(code, case.volume))
                .is_none_or(|at| *at + GAP_MAX < now)
            {
                let Case {
                    client, volume, since, ..
                } = case;
                let problems = Vec::from_iter(status.problems.iter().map(|it| format!("{}:{}", it.code, it.subject)));
                let message = format!(
                    "{code} is due for volume {volume} of client-{client} since {since:?}, but {process} reports \
                     {problems:?}"
                );
                return Err(self.broken(PROMISE, message));
            }
            if watch.applied.insert((code, case.volume, case.since)) {
                let is_wait = case.code == ProblemCode::GuestWaits;
                let counter = if is_wait { "checked-waits" } else { "checked-errors" };
                *self.faulting.counts.entry(counter).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Updates the times since which the leader has been in office, and each client connected to it.
    fn follow_connections(&mut self) {
        let now = self.now();
        let leader = self.only_leader().map(|(process, meta)| {
            let office = (process, self.slots[&process].run, meta.term());
            (office, meta.state().incarnation())
        });
        let watch = &mut self.guest_health;
        if watch.leader.map(|(office, _)| office) != leader.map(|(office, _)| office) {
            watch.leader = leader.map(|(office, _)| (office, now));
            watch.connected.clear();
        }
        let Some(((process, ..), incarnation)) = leader else {
            return;
        };
        if std::mem::replace(&mut watch.incarnation, incarnation) != incarnation {
            // A recovery has replaced the metadata, and the recorded guest errors were lost with it.
            watch.errors.clear();
            watch.connected.clear();
        }
        for client in 0..self.options.clients {
            let own = Process::Client(client);
            let is_up = self
                .slots
                .get(&own)
                .is_some_and(|slot| slot.actor.is_some() && slot.frozen == 0);
            let is_cut = self.net.is_blocked(own, process) || self.net.is_blocked(process, own);
            match is_up && !is_cut && self.follows_newest_servers(client) {
                true => drop(self.guest_health.connected.entry(client).or_insert(now)),
                false => drop(self.guest_health.connected.remove(&client)),
            }
        }
    }

    /// Drops the failures whose guest may have been restarted or evicted, and notes those that are committed.
    fn follow_failures(&mut self) {
        let mut errors = std::mem::take(&mut self.guest_health.errors);
        let state = self.only_leader().map(|(_, meta)| meta.state());
        errors.retain_mut(|error| {
            let records = state.and_then(|state| state.guest_errors().get(&error.volume));
            let mut reporters = records.into_iter().flatten().map(|record| process_of(record.report.0));
            error.is_committed |= reporters.any(|reporter| reporter == Process::Client(error.client));
            let is_evicted = self.users.has_forced(error.volume) || self.devices.has_evicted(error.volume);
            let is_replaced = error
                .session
                .is_some_and(|session| is_evicted || self.has_contender(session));
            !is_replaced && (error.is_committed || self.follows_newest_servers(error.client))
        });
        self.guest_health.errors = errors;
    }

    /// Returns the harmed guests, except those whose volume is unknown to `state` and so can't be reported.
    fn cases(&self, state: &State) -> Vec<Case> {
        let watch = &self.guest_health;
        let connected = |client: u8| watch.connected.get(&client).copied();
        let waits = watch.disks.iter().filter_map(|((client, _), disk)| {
            let served = state.volumes().get(&disk.volume);
            let volume = served.or_else(|| state.discovered().get(&disk.volume)?.record.as_ref())?;
            let oldest = *disk.pending.values().min()?;
            // On a volume with a rate limit, a request does not count as blocked as long as other requests complete.
            let is_limited = volume.qos.effective().rates != Default::default();
            let since = if is_limited {
                oldest.max(disk.last_reply)
            } else {
                oldest
            } + BLOCKED_AFTER;
            (since <= self.now()).then(|| Case {
                code: ProblemCode::GuestWaits,
                client: *client,
                volume: disk.volume,
                since,
                due: connected(*client).map(|at| at.max(since) + CONNECTED_FOR),
            })
        });
        let errors = watch.errors.iter().filter_map(|error| {
            state
                .volumes()
                .get(&error.volume)
                .filter(|volume| volume.trash.is_none())?;
            let start = match error.is_committed {
                true => watch.leader.map(|(_, since)| since),
                false => connected(error.client),
            };
            Some(Case {
                code: ProblemCode::GuestErrors,
                client: error.client,
                volume: error.volume,
                since: error.at,
                due: start.map(|at| at.max(error.at) + CONNECTED_FOR),
            })
        });
        waits.chain(errors).collect()
    }

    /// In some of the seeds with a harmed guest, prolongs the faults of the data path until the health status must name
    /// the volume. Otherwise the faults would nearly always end before that check applies.
    pub(super) fn prolong_faults(&mut self) -> Result<(), Violation> {
        let options = &self.options;
        // Do not prolong the faults of these seeds, because their own checks depend on how long faults last.
        let is_bounded =
            options.single_fault || options.loss || options.size || options.schedules || options.recoveries > 0;
        let now = self.now();
        let is_blocked = self
            .guest_health
            .oldest_request()
            .is_some_and(|since| since + SUSPECT_AFTER <= now);
        let is_harmed = is_blocked || self.guest_health.has_unchecked_errors();
        let is_drawn = Rng::stream(options.seed, "prolong").permille(PROLONGED_PERMILLE);
        if is_bounded || !options.has_faults() || !is_harmed || !is_drawn {
            return Ok(());
        }
        self.note(format_args!(
            "no new faults begin, and only those of clients and metadata servers end"
        ));
        self.faulting.active = false;
        self.busy = false;
        self.end_followers();
        let is_reporting = |process: Process| matches!(process, Process::Meta(_) | Process::Client(_));
        self.net.unblock_among(now, is_reporting);
        for process in self.processes().into_iter().filter(|process| is_reporting(*process)) {
            if self
                .slots
                .get_mut(&process)
                .is_some_and(|slot| std::mem::take(&mut slot.frozen) > 0)
            {
                self.thaw(process)?;
            }
        }
        self.collect_network();
        self.run_until(BLOCKED_AFTER + CONNECTED_FOR + GAP_MAX, |world| {
            world.guest_health.oldest_request().is_none() && !world.guest_health.has_unchecked_errors()
        })?;
        Ok(())
    }

    /// Runs the simulation until the health status has been checked for the guest errors that remain at the end of a
    /// seed.
    pub(super) fn await_error_checks(&mut self) -> Result<(), Violation> {
        self.run_until(CONNECTED_FOR + GAP_MAX, |world| {
            !world.guest_health.has_unchecked_errors()
        })?;
        Ok(())
    }
}

/// Whether `status` has a problem with the code of `case`, and with its volume as the subject.
fn names(status: &ClusterStatus, state: &State, case: &Case) -> bool {
    let served = state.volumes().get(&case.volume);
    let volume = served.or_else(|| state.discovered().get(&case.volume)?.record.as_ref());
    let name = volume.map(|volume| volume.display_name());
    let mut problems = status.problems.iter();
    problems.any(|problem| problem.code == case.code.as_str() && Some(&problem.subject) == name.as_ref())
}
