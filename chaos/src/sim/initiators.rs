//! Seeds that test access by remote hosts over NVMe (rules NV2, NV4, NV5 and NV7). The simulated clients export the
//! volume, and the hosts of [`crate::initiators`] take the place of guests. The cluster is small, so a seed is cheap.
//!
//! Beside the hosts, all features run that need no ordinary guest, such as snapshots, rollbacks, drains, a faulty disk
//! and the recovery of lost metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client::fencing::api::SessionId;
use cairn_meta::limits::HOLDER_SILENCE_MS;
use cairn_meta::state::State;
use cairn_meta::state::command::{SettingsPatch, UpdateVolume, VolumeRef};
use cairn_meta::state::model::Group;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::client::ClientRequest;
use super::actors::meta::Order;
use super::actors::{Actor, Input};
use super::excuses::GROUP_UNAVAILABLE;
use super::faulting::Strike;
use super::nemesis::FaultKind;
use super::options::{Ending, FaultOptions, Focus, Options};
use super::process::Process;
use super::recovery::LogPosition;
use super::setup::process_of;
use super::world::{Event, World};
use crate::checker::history::{Checked, Violation};
use crate::initiators::{
    BLOCKS, Completion, DENIALS_COMPLETE, ExportEvent, HOSTS, Hosts, INTRUDER, PROGRESS, VOLUME_BYTES, Workload,
    denial, next_command,
};

/// Duration of the phase with faults.
const FAULTY: Duration = Duration::from_secs(12);
/// Longest time between two calls of `initiators_turn`, which delivers the hosts' messages. It is therefore their
/// longest delay without a fault.
const TURN_MAX: Duration = Duration::from_millis(20);
/// Interval at which hosts reconnect, and the operator repeats a command.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
/// Virtual time in which each step of the set-up and of the ending must finish.
const STEP_BOUND: Duration = Duration::from_secs(60);
/// The probability, per thousand, that a host issues commands in one call of `initiators_turn`.
const ISSUE_PERMILLE: u32 = 35;
/// The probability, per thousand, that a host issues a command for a given block just before the holder learns of a
/// snapshot.
const HURRIED_PERMILLE: u32 = 250;
/// Time after which the replica on a disk that was replaced is rebuilt.
const REBUILD_AFTER: Duration = Duration::from_secs(20);
/// The probability, per thousand, of an [`Incident`] in one call of `initiators_turn`.
const INCIDENT_PERMILLE: u32 = 7;

/// A fault or an operation that is aimed at the hosts or their serving export.
#[derive(Clone, Copy, Debug)]
enum Incident {
    /// A path (one connection from a host to an export) delivers nothing for a while.
    StallPath,
    /// A host closes one of its paths.
    ResetPath,
    FreezeHolder,
    /// The export that holds the volume can't reach the metadata servers. In odd seeds the other exports also can't
    /// reach the nodes, so that they can be granted the volume but can't fence the old holder.
    CutHolderFromMeta,
    /// The operator denies or allows a host.
    ToggleHost,
    /// The operator denies or allows a host while the holder's writes can't reach the nodes.
    ToggleHostDuringWrites,
    /// An ordinary guest opens the volume.
    Intrude,
}

const INCIDENTS: [(Incident, u32); 7] = [
    (Incident::StallPath, 6),
    (Incident::ResetPath, 2),
    (Incident::FreezeHolder, 1),
    (Incident::CutHolderFromMeta, 1),
    (Incident::ToggleHost, 3),
    (Incident::ToggleHostDuringWrites, 2),
    (Incident::Intrude, 2),
];

/// The hosts of a seed, and the state of their faults.
pub(super) struct Initiators {
    pub(super) hosts: Hosts,
    rng: Rng,
    /// Number of hosts that take part.
    count: usize,
    /// For each host, whether the operator wants it to have access to the volume.
    wanted: [bool; HOSTS],
    /// For each host, the only export that it can reach while the faults last. `None` if it can reach all exports.
    only_export: [Option<usize>; HOSTS],
    paths_per_export: usize,
    /// Time after which a host abandons a path that has not completed a command.
    timeout: Duration,
    weights: [u32; INCIDENTS.len()],
    stalled_until: BTreeMap<SessionId, Time>,
    retry_at: Time,
    /// The position of the last metadata state that the checker has seen.
    watched: LogPosition,
}

impl Initiators {
    /// Whether all hosts are confirmed, and have no command in flight.
    fn is_ready(&self) -> bool {
        let allowed = self.hosts.checker.target().allowed();
        self.hosts.is_idle() && allowed.filter(|host| !host.is_unconfirmed).count() == self.count
    }

    pub(super) fn new(options: &Options) -> Initiators {
        let mut rng = Rng::stream(options.seed, "initiators");
        let count = *rng.pick(&[1, 2, 2, HOSTS]);
        let pinned_permille = *rng.pick(&[0, 0, 600]);
        Initiators {
            hosts: Hosts::default(),
            count,
            wanted: std::array::from_fn(|host| host < count),
            only_export: std::array::from_fn(|host| rng.permille(pinned_permille).then_some(host % 2)),
            paths_per_export: *rng.pick(&[1, 1, 2]),
            timeout: Duration::from_millis(*rng.pick(&[400, 1500, 3000])),
            weights: INCIDENTS.map(|(_, weight)| weight * rng.pick(&[1, 1, 5])),
            stalled_until: BTreeMap::new(),
            retry_at: Time::ZERO,
            watched: LogPosition::default(),
            rng,
        }
    }
}

impl Options {
    /// Configures a seed in which remote hosts use the volume.
    pub(super) fn use_initiators(&mut self) {
        use FaultKind as F;
        let rng = &mut Rng::stream(self.seed, "initiator-options");
        let weights = FaultKind::ALL.map(|kind| match kind {
            F::KillClient | F::KillMeta | F::Full => *rng.pick(&[0, 3]),
            F::PowerNode | F::Freeze | F::Isolate | F::OneWay | F::SlowNetwork | F::Reset => *rng.pick(&[0, 1]),
            _ => 0,
        });
        let unreliable = self.network;
        self.use_size();
        (self.initiators, self.size) = (true, false);
        self.metas = *rng.pick(&[1, 1, 1, 3]);
        self.clients = *rng.pick(&[2, 2, 2, 3]);
        self.tiny_limits = rng.permille(300);
        self.faulty = FAULTY;
        self.ending = Ending::Held;
        // Snapshots of several volumes at one instant need more than the hosts' one volume.
        if self.focus == Focus::Instants {
            self.focus = Focus::Merges;
        }
        self.faults = FaultOptions {
            interval: Duration::from_secs(4),
            span: Duration::from_secs(1),
            weights,
        };
        if self.has_bad_disk() {
            // Inject faults more often, because the faults of the disk are drawn from the same sequence as all others.
            self.faults.interval /= 4;
            self.rebuild_after = REBUILD_AFTER;
        }
        if rng.permille(400) {
            self.network = unreliable;
        }
        self.volumes[0].bytes = VOLUME_BYTES;
        self.volumes[0].regions = vec![(0, BLOCKS as u64)];
    }
}

impl World {
    /// Runs a seed with remote hosts after the set-up: load with faults, healing, and the final checks. It replaces the
    /// usual phases of `live`.
    pub(super) fn serve_initiators(&mut self) -> Result<Checked, Violation> {
        let shared = Some(self.initiators.rng.permille(500));
        let volume = VolumeRef::Id(self.volumes[0].created.id);
        self.tell_leader(Order::Command(
            UpdateVolume::new(
                volume,
                SettingsPatch {
                    shared,
                    ..Default::default()
                },
            )
            .into(),
        ))?;
        (0..self.options.clients).try_for_each(|client| self.start_portal(client))?;
        self.schedule.at(self.now(), Event::Initiators);
        self.await_hosts(PROGRESS, Initiators::is_ready)?;

        (self.faulting.active, self.busy) = (true, true);
        if self.options.has_faults() {
            let delay = self.initiators.rng.span(Duration::ZERO, self.options.faults.interval);
            self.later(delay, Strike::Next);
        }
        if self.options.qos.is_some() {
            self.limit_at_random()?;
        }
        self.begin_features()?;
        if self.options.recoveries > 0 {
            self.load_with_recoveries()?;
        } else {
            self.pass(self.options.faulty)?;
        }
        self.heal()?;
        let result = self.finish_hosts();
        let is_wait = |it: &Violation| [PROGRESS, DENIALS_COMPLETE].contains(&it.promise);
        let must_wait = result.as_ref().is_err_and(is_wait) && self.has_lost_adopted_replica();
        match self.excused.by(GROUP_UNAVAILABLE, must_wait) {
            true => self.check_hosts().map(|()| Checked::default()),
            false => result,
        }
    }

    /// Whether the operator has accepted a group with a single replica after a recovery, and that was on the faulty
    /// disk, which has failed since. Hosts get no access to a volume until all its groups are sealed.
    fn has_lost_adopted_replica(&self) -> bool {
        let is_lost = |group: &Group| matches!(&group.in_sync[..], [only] if self.setup.node_of(only).is_none());
        self.options.has_bad_disk()
            && self.faulting.counts.contains_key("adopt-short")
            && self
                .newest_state()
                .is_some_and(|state| state.groups().values().any(is_lost))
    }

    /// Checks that all hosts can work once everything has healed.
    fn finish_hosts(&mut self) -> Result<Checked, Violation> {
        (0..self.options.nodes).for_each(|node| self.fill(node, false));
        self.initiators.stalled_until.clear();
        self.initiators.only_export = [None; HOSTS];
        self.make_room_for_lost_growths()?;
        self.finish_restores_of_hosts()?;
        self.await_hosts(DENIALS_COMPLETE, |it| {
            it.hosts.checker.target().denied().next().is_none()
        })?;

        let count = self.initiators.count;
        self.initiators.wanted[..count].fill(true);
        self.await_hosts(PROGRESS, Initiators::is_ready)?;
        for block in 0..BLOCKS {
            self.initiators.hosts.issue(block % count, Workload::Read, block);
            self.initiators.hosts.issue(block % count, Workload::Increment, block);
            self.await_hosts(PROGRESS, Initiators::is_ready)?;
        }
        self.outlast_twin()?;
        self.free_all();
        self.finish_orders(self.restores())?;
        self.finish_features()?;
        self.check_disk_growth()?;
        self.check_hosts()?;
        self.faulting.counts.append(&mut self.initiators.hosts.checker.counts);
        Ok(Checked {
            blocks: BLOCKS,
            undecided: 0,
        })
    }

    fn await_hosts(&mut self, promise: &'static str, is_done: impl Fn(&Initiators) -> bool) -> Result<(), Violation> {
        // After a recovery, the holder from before it may be dead. Its hosts are fenced only after `dead-after` (rule
        // M4).
        let dead_after = Duration::from_millis(if self.options.recoveries > 0 {
            HOLDER_SILENCE_MS
        } else {
            0
        });
        if self.run_until(STEP_BOUND + dead_after, |world| is_done(&world.initiators))?
            || self.run_until(self.replacement_delay(), |world| is_done(&world.initiators))?
        {
            return Ok(());
        }
        let hosts = &self.initiators.hosts;
        Err(self.broken(promise, format!("{}; {:?}", hosts.describe(), hosts.checker.target())))
    }

    fn check_hosts(&mut self) -> Result<(), Violation> {
        let violation = self.initiators.hosts.checker.violation.take();
        violation.map_or(Ok(()), |(promise, evidence)| Err(self.broken(promise, evidence)))
    }

    /// Tells `client` to export the volume to remote hosts. Does nothing if the volume has not been created yet.
    pub(super) fn start_portal(&mut self, client: u8) -> Result<(), Violation> {
        let Some(volume) = self.volumes.first() else {
            return Ok(());
        };
        self.deliver(
            Process::Client(client),
            Input::Guest(ClientRequest::ServeHosts(client.into(), volume.created.id)),
        )
    }

    pub(super) fn handle_export_event(&mut self, process: Process, event: ExportEvent) -> Result<(), Violation> {
        let Process::Client(client) = process else {
            unreachable!("only clients are exports")
        };
        self.note(format_args!("{process}: {event:?}"));
        let is_from_old_server = self.slots[&process].following.sender != self.recoveries.incarnation();
        match event {
            // The present leader knows nothing of a report that a replaced server has acknowledged.
            ExportEvent::Reported(..) if is_from_old_server => return Ok(()),
            ExportEvent::Completed(_, Completion::Written, _)
                if self.newest_state().is_some_and(State::is_recovering) =>
            {
                self.initiators.hosts.checker.count("host-writes-during-recovery");
            }
            _ => {}
        }
        self.initiators
            .hosts
            .handle_export_event(self.schedule.now(), client.into(), event);
        self.check_hosts()
    }

    /// Passes the state of `process` to the checker of the hosts, if `process` is a metadata server with a newer state
    /// than the checker has seen.
    pub(super) fn watch_target(&mut self, process: Process) -> Result<(), Violation> {
        if let Some((position, state)) = self.state_after(process, self.initiators.watched)
            && let Some(id) = self.volumes.first().map(|it| it.created.id)
            && state.volumes().contains_key(&id)
        {
            let (now, state) = (self.now(), state.clone());
            self.initiators.watched = position;
            self.initiators.hosts.observe_state(now, &state, id);
            let volume = &state.volumes()[&id];
            let target = state.target(id);
            self.trace.note(
                now,
                format_args!(
                    "committed: {:?} {:?} {:?} {target:?}",
                    volume.generation, volume.holder, volume.guests
                ),
            );
        }
        if self.has_old_server_released_volume(process) {
            self.initiators.hosts.checker.end_reservation();
        }
        self.check_hosts()
    }

    /// Whether `process` is a replaced server that has completed the denial of the last host, which the operator began
    /// before the loss. That counts only until the recovered servers serve the volume: from then on their list decides,
    /// and the devices must refuse the grants of the old ones (rule 62).
    fn has_old_server_released_volume(&self, process: Process) -> bool {
        let (Process::OldMeta(_), Some(Actor::Meta(meta))) = (process, &self.slots[&process].actor) else {
            return false;
        };
        let state = meta.state();
        let id = self.volumes.first().map(|it| it.created.id);
        (state.incarnation(), meta.applied()) > self.initiators.watched
            && id.is_some_and(|id| state.volumes().contains_key(&id) && state.target(id).is_none())
    }

    pub(super) fn initiators_turn(&mut self) -> Result<(), Violation> {
        let now = self.now();
        if now >= self.initiators.retry_at {
            self.reconnect_and_operate()?;
        }
        if self.faulting.active {
            self.load_hosts();
        }
        let Initiators { hosts, rng, count, .. } = &mut self.initiators;
        for host in 0..*count {
            hosts.send(now, host, rng.word() as usize, self.faulting.active && rng.permille(40));
        }
        self.schedule
            .at(now + rng.span(Duration::ZERO, TURN_MAX), Event::Initiators);
        if self.faulting.active && !self.recoveries.is_calm && rng.permille(INCIDENT_PERMILLE) {
            self.cause_incident();
        }
        self.carry_all_messages()
    }

    /// Lets the hosts send commands at once, so that some are in flight when the holder takes a snapshot.
    pub(super) fn hurry_hosts(&mut self) -> Result<(), Violation> {
        let now = self.now();
        let Initiators { hosts, rng, count, .. } = &mut self.initiators;
        for host in 0..*count {
            for block in 0..BLOCKS {
                if rng.permille(HURRIED_PERMILLE) {
                    hosts.issue(host, *rng.pick(&Workload::ALL), block);
                }
            }
            hosts.send(now, host, rng.word() as usize, false);
        }
        self.carry_all_messages()
    }

    /// Delivers the messages on all paths that are not stalled.
    fn carry_all_messages(&mut self) -> Result<(), Violation> {
        let now = self.now();
        self.initiators.stalled_until.retain(|_, until| now < *until);
        for path in Vec::from_iter(self.initiators.hosts.paths.keys().copied()) {
            if !self.initiators.stalled_until.contains_key(&path) {
                self.carry_messages(path)?;
            }
        }
        Ok(())
    }

    fn reconnect_and_operate(&mut self) -> Result<(), Violation> {
        let exports = usize::from(self.options.clients);
        let it = &mut self.initiators;
        it.retry_at = self.schedule.now() + RETRY_INTERVAL;
        // The script of a recovery may be waiting until a host uses the volume.
        if self.recoveries.is_calm {
            it.wanted[..it.count].fill(true);
        }
        // A denied host tries to connect only now and then, because its attempts are refused and only cost CPU time.
        for host in (0..it.count).filter(|host| it.wanted[*host] || it.rng.permille(200)) {
            for export in (0..exports).filter(|export| it.only_export[host].is_none_or(|only| only == *export)) {
                it.hosts.connect(host, export, it.paths_per_export);
            }
        }
        let id = self.volumes[0].created.id;
        // Users stop the hosts for a rollback, or for a snapshot of the detached volume.
        let is_resting = self.users.is_resting(id, self.schedule.now());
        let wanted = it.wanted.map(|is_wanted| is_wanted && !is_resting);
        // The operator can't see whether the hosts that a recovery has lost still hold the volume, and so tries in turn
        // to deny one of them, to allow a host, and to evict the holder.
        let strays = Vec::from_iter((0..it.count).filter(|host| it.hosts.checker.is_stray(*host)));
        let unwanted = strays.iter().find(|host| !wanted[**host] && it.rng.permille(300));
        let may_evict = strays.is_empty() || it.rng.permille(200);
        let command = unwanted
            .map(|host| denial(id, *host))
            .or_else(|| next_command(self.newest_state()?, id, wanted, exports, may_evict));
        command.map_or(Ok(()), |command| self.tell_leader(Order::Command(command)))
    }

    /// Issues commands, and abandons the paths on which one has timed out.
    fn load_hosts(&mut self) {
        let now = self.now();
        let Initiators {
            hosts,
            rng,
            count,
            timeout,
            ..
        } = &mut self.initiators;
        // The hosts move on to new blocks, because a full device still accepts overwrites.
        let first = now.saturating_since(Time::ZERO).as_secs() as usize / 2;
        for host in 0..*count {
            if rng.permille(ISSUE_PERMILLE) || self.users.hurries() {
                let block = (first + rng.index(2)) % BLOCKS;
                (0..rng.within(1, 2)).for_each(|_| hosts.issue(host, *rng.pick(&Workload::ALL), block));
            }
        }
        for path in hosts.paths_waiting_since(Time::ZERO + now.saturating_since(Time::ZERO + *timeout)) {
            self.trace.note(now, format_args!("{path:?} is abandoned by its host"));
            hosts.abandon(path);
        }
    }

    fn carry_messages(&mut self, path: SessionId) -> Result<(), Violation> {
        let now = self.now();
        while let Some((export, message)) = self
            .initiators
            .hosts
            .take_for_export(path, self.initiators.rng.index(4))
        {
            let process = Process::Client(export as u8);
            self.trace.event(
                now,
                &[120, path.0],
                format_args!("{process} gets {message:?} on {path:?}"),
            );
            match self.client(export as u8) {
                Some(_) => self.deliver(process, Input::Guest(ClientRequest::FromHost(path, message)))?,
                None => self.initiators.hosts.reset_paths(now, export),
            }
            // Sometimes stall an abandoned path again after one message, so that a late command arrives long before the
            // disconnect.
            let Initiators {
                hosts,
                rng,
                stalled_until,
                ..
            } = &mut self.initiators;
            if self.faulting.active && hosts.is_abandoned(path) && rng.permille(400) {
                stalled_until.insert(path, now + rng.span(Duration::ZERO, Duration::from_secs(4)));
                break;
            }
        }
        while self.initiators.hosts.receive(now, path) {}
        Ok(())
    }

    fn cause_incident(&mut self) {
        let now = self.now();
        let id = self.volumes[0].created.id;
        let holder = self
            .newest_state()
            .and_then(|state| state.volumes().get(&id)?.holder.as_ref());
        let holder = holder.map_or(Process::Client(0), |it| process_of(it.client));
        let it = &mut self.initiators;
        let (incident, _) = INCIDENTS[it.rng.weighted(&it.weights)];
        let span = it.rng.span(Duration::from_millis(300), Duration::from_secs(6));
        let mut paths = it
            .hosts
            .paths
            .iter()
            .filter(|(_, path)| Process::Client(path.export as u8) == holder)
            .cycle();
        let path = paths.nth(it.rng.index(12)).map(|(id, _)| *id);
        self.trace.event(
            now,
            &[121, incident as u64],
            format_args!("fault: {incident:?} ({holder}, {path:?}, {span:?})"),
        );
        match incident {
            Incident::StallPath => it.stalled_until.extend(path.map(|path| (path, now + span))),
            Incident::ResetPath => path.into_iter().for_each(|path| it.hosts.abandon(path)),
            Incident::Intrude => it.hosts.connect(INTRUDER, it.rng.index(self.options.clients.into()), 1),
            Incident::FreezeHolder => {
                self.slots.entry(holder).and_modify(|slot| slot.frozen += 1);
                self.later(span, Strike::Thaw(holder));
            }
            Incident::CutHolderFromMeta => {
                let mut ways = Vec::from_iter((0..self.options.metas).map(|meta| (holder, Process::Meta(meta))));
                let exports = (0..self.options.clients).map(Process::Client);
                for other in exports.filter(|it| *it != holder && self.options.seed % 2 == 1) {
                    ways.extend((0..self.options.nodes).map(|node| (other, Process::Node(node))));
                }
                ways.iter().for_each(|(from, to)| self.net.block(now, *from, *to, true));
                self.later(span * 2, Strike::Unblock(ways));
            }
            Incident::ToggleHost | Incident::ToggleHostDuringWrites => {
                let denied = it.wanted[..it.count].iter().position(|is_wanted| !is_wanted);
                let host = denied
                    .filter(|_| it.rng.permille(600))
                    .unwrap_or(it.rng.index(it.count));
                it.wanted[host] ^= true;
                if matches!(incident, Incident::ToggleHostDuringWrites) {
                    self.block(
                        (0..self.options.nodes)
                            .map(|node| (holder, Process::Node(node)))
                            .collect(),
                    );
                }
            }
        }
    }
}
