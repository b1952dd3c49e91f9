//! Simulated guests that are block devices (D7, D8). A virtualization platform starts them while other guests are still
//! running, migrates them, and evicts them. Some of its guests are VMs that may take a disk only from a dead guest
//! (D10).
//!
//! The checkers compare every change of a volume's guest in the metadata with what the guests have actually done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_client::fencing::api::{DeviceState, PlugPolicy};
use cairn_client::volume::api::VolumeReply;
use cairn_meta::state::command::{ChangeSettings, Command, EvictVolume, VolumeRef};
use cairn_meta::state::guests::Guests;
use cairn_proto::ids::{ClusterIncarnation, Family, GuestName, GuestTurn, VolumeId};
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::client::ClientRequest;
use super::actors::{Actor, Input, operator};
use super::excuses::FENCED_AFTER_RECOVERY;
use super::faulting::Strike;
use super::guest::Plan;
use super::process::Process;
use super::world::{SessionPhase, World};
use crate::checker::history::{OpKind, OpNumber, Violation};
use crate::checker::pattern::SECTORS_PER_BLOCK;

/// An upper bound on the number of sessions in a seed.
const SESSIONS_MAX: usize = 4096;
/// The cluster setting `dead-after`: how long a guest must be silent before the metadata servers consider it dead.
const DEAD_AFTER: Duration = Duration::from_secs(5);
/// The metadata servers must consider a guest alive if it has never paused its writes for this long. The margin to
/// `DEAD_AFTER` allows for late heartbeats.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// A new VM must not take the disk of a guest that has never paused its writes for this long (rule D10). The cluster
/// waits 20 s, and the margin allows for late reports.
const VM_SILENCE_MIN: Duration = Duration::from_secs(5);
/// New guests that are VMs which may take a disk only from a dead guest (rule D10), per thousand.
const VM_PERMILLE: u32 = 150;
/// Maximum duration of each of the two phases of a migration: the copying of memory, and the time for which the source
/// stays open afterwards.
const MIGRATION_STEP: Duration = Duration::from_millis(2500);

/// State of a guest that is a block device. The guest is identified by its first session.
struct Device {
    /// The policy by which the device obtains its disk. It becomes `Resumed` once the device has begun to serve I/O.
    plug: PlugPolicy,
    is_forced: bool,
    /// Identifies the device's VM across migrations, by the session of the VM's first guest. `None` if the VM is never
    /// migrated.
    family: Option<usize>,
    /// The session from which the guest is migrated, if it is a target.
    source: Option<usize>,
    has_written: bool,
    has_followed: bool,
}

struct Migration {
    target: usize,
    stop_at: Time,
    close_at: Time,
}

/// A volume's guest record, as last committed by the metadata servers.
#[derive(Default)]
struct Seen {
    record: Guests,
    /// The incarnation of the metadata that had this record.
    incarnation: ClusterIncarnation,
    /// The guests that have lost the disk, and not got it back. The record forgets such a guest when it exits, which may
    /// be before its last operations fail.
    losers: BTreeSet<GuestName>,
    /// The last guest that had the disk.
    last: Option<usize>,
    /// Time of the last completed write of the guest `last`, or of its grant if it has not written since.
    alive_at: Time,
    was_silent: bool,
    /// The longest time without a completed write since the guest `last` was granted the disk.
    longest_silence: Duration,
}

impl Seen {
    /// Whether `record`, which follows this one, has its guest from a metadata recovery. A recovery first names the
    /// guest that it finds on the devices. A holder that reports late may know a newer one, which then replaces that
    /// guest within the same turn (rule M6).
    fn is_guest_recovered(&self, incarnation: ClusterIncarnation, record: &Guests) -> bool {
        let is_first_turn = record.turn == GuestTurn::after_recovery(incarnation);
        let has_other_guest = record.name().is_some() && record.name() != self.record.name();
        incarnation != self.incarnation || (is_first_turn && has_other_guest)
    }
}

pub(super) struct Devices {
    rng: Rng,
    forced_permille: u32,
    /// Whether other guests are started that compete for the disks. Without them, a suspended device often gets its
    /// disk back.
    has_rivals: bool,
    all: BTreeMap<usize, Device>,
    /// The last reported state of each block device, by session.
    states: BTreeMap<usize, DeviceState>,

    /// The migrations in progress, by the session of their source.
    migrations: BTreeMap<usize, Migration>,
    /// The operations of migration targets that may have been served as probes: reads that leave the volume attached to
    /// the source.
    probes: BTreeSet<OpNumber>,
    evicted: BTreeSet<VolumeId>,
    /// The newest state of the metadata servers that was checked: its incarnation and its log index.
    applied: (ClusterIncarnation, u64),
    seen: BTreeMap<VolumeId, Seen>,
}

impl Devices {
    pub(super) fn new(seed: u64) -> Devices {
        let mut rng = Rng::stream(seed, "devices");
        Devices {
            forced_permille: *rng.pick(&[0, 0, 30, 200]),
            has_rivals: rng.permille(650),
            rng,
            all: BTreeMap::new(),
            states: BTreeMap::new(),
            migrations: BTreeMap::new(),
            probes: BTreeSet::new(),
            evicted: BTreeSet::new(),
            applied: Default::default(),
            seen: BTreeMap::new(),
        }
    }

    pub(super) fn is_probe(&self, number: OpNumber) -> bool {
        self.probes.contains(&number)
    }

    /// Whether the guest whose first session is `guest` is a block device.
    pub(super) fn is_device(&self, guest: usize) -> bool {
        self.all.contains_key(&guest)
    }

    pub(super) fn has_evicted(&self, volume: VolumeId) -> bool {
        self.evicted.contains(&volume)
    }

    /// Records that the operator has asked to take `volume` from its guest.
    pub(super) fn note_evicted(&mut self, volume: VolumeId) {
        self.evicted.insert(volume);
    }

    fn add(&mut self, guest: usize, is_forced: bool, family: Option<usize>, source: Option<usize>) {
        let plug = if is_forced { PlugPolicy::Forced } else { PlugPolicy::New };
        self.all.insert(
            guest,
            Device {
                plug,
                is_forced,
                family,
                source,
                has_written: false,
                has_followed: false,
            },
        );
    }

    fn are_kin(&self, one: usize, other: Option<usize>) -> bool {
        let family = |guest| self.all.get(&guest)?.family;
        family(one).is_some() && family(one) == other.and_then(family)
    }
}

fn owner_in(record: &Guests) -> Option<usize> {
    let owner = record.named()?;
    let described = owner.description.strip_prefix("guest-").and_then(|it| it.parse().ok());
    // A recovery of the metadata loses the guest's description and keeps only its name, so search for that name.
    described.or_else(|| (0..SESSIONS_MAX).find(|it| GuestName::of_id(&format!("guest-{it}")) == owner.name))
}

/// The actions of the platform that runs the block devices.
impl World {
    pub(super) fn begin_devices(&mut self) -> Result<(), Violation> {
        if !self.options.devices {
            return Ok(());
        }
        let dead_after_ms = Some(DEAD_AFTER.as_millis() as u64);
        self.try_command(
            ChangeSettings {
                dead_after_ms,
                ..Default::default()
            }
            .into(),
        )?;
        // If the request is lost, the seed runs with the default.
        let is_set = |world: &mut World| world.newest_state().map(|it| it.settings().dead_after_ms) == dead_after_ms;
        self.run_until(DEAD_AFTER, is_set).map(drop)
    }

    pub(super) fn try_command(&mut self, command: Command) -> Result<(), Violation> {
        self.deliver(
            Process::Operator,
            Input::Operator(operator::OperatorRequest::Try(Box::new(command))),
        )
    }

    fn device_of(&mut self, session: usize) -> Option<&mut Device> {
        self.devices.all.get_mut(&self.names.guests.get(session)?.first_session)
    }

    fn count_device(&mut self, what: &'static str) {
        *self.faulting.counts.entry(what).or_default() += 1;
    }

    /// Decides whether a new guest is a block device, as most are while the faults last. Tells the client if the guest
    /// of `session` is one. The target of a vhost-user migration is never a block device.
    pub(super) fn plug(&mut self, session: usize) -> Result<(), Violation> {
        let devices = &mut self.devices;
        let named = &mut self.names.guests[session];
        if self.options.devices && self.busy && named.first_session == session && named.source.is_none() {
            named.comes_back = devices.rng.permille(350);
            let is_new = !devices.all.contains_key(&session);
            if is_new && devices.rng.permille(VM_PERMILLE) {
                named.is_forced = false;
            } else if is_new && !devices.rng.permille(devices.forced_permille) {
                let is_forced = devices.rng.permille(devices.forced_permille);
                let family = devices.rng.permille(800).then_some(session);
                devices.add(session, is_forced, family, None);
            }
        }
        let client = self.sessions[session].client;
        let handle = self.sessions[session].handle;
        let Some(device) = self.device_of(session) else {
            return Ok(());
        };
        let request = ClientRequest::Plug(
            handle,
            device.plug,
            device.family.map(|first| Family::of_id(&first.to_string())),
        );
        self.deliver(Process::Client(client), Input::Guest(request))
    }

    /// Begins a live migration of the session `source`, if it is the block device of a running VM that can be migrated,
    /// and another client is free.
    fn migrate_device(&mut self, source: usize) -> Result<(), Violation> {
        let family = self
            .device_of(source)
            .filter(|it| it.plug == PlugPolicy::Resumed)
            .and_then(|it| it.family);
        let free = self.free_clients(self.sessions[source].volume);
        if family.is_none()
            || free.is_empty()
            || self.devices.migrations.contains_key(&source)
            || self.awaits_memory(source)
        {
            return Ok(());
        }
        let client = *self.devices.rng.pick(&free);
        let target = self.sessions.len();
        let stop_at = self.now() + self.devices.rng.span(Duration::ZERO, MIGRATION_STEP);
        let close_at = stop_at + self.devices.rng.span(Duration::ZERO, MIGRATION_STEP);
        self.devices.add(target, false, family, Some(source));
        self.devices.migrations.insert(
            source,
            Migration {
                target,
                stop_at,
                close_at,
            },
        );
        self.open(client, self.sessions[source].volume)?;
        Ok(())
    }

    /// Whether `session` is the target of a migration and may not write yet, because its VM still runs at the source.
    /// Every third target also waits until some time after the source has closed.
    fn awaits_memory(&self, session: usize) -> bool {
        let guest = self.names.guests[session].first_session;
        self.devices.migrations.iter().any(|(source, it)| {
            let runs_at = if guest.is_multiple_of(3) {
                it.close_at + MIGRATION_STEP
            } else {
                it.stop_at
            };
            it.target == guest && (self.now() < runs_at || !self.sessions[*source].guest.in_flight.is_empty())
        })
    }

    /// Adapts `plan` to the state of the session's block device. Returns `None` if the guest can't submit anything now.
    pub(super) fn plan_of_device(&mut self, session: usize, plan: Plan) -> Option<Plan> {
        let Some(plug) = self.device_of(session).map(|device| device.plug) else {
            return Some(plan);
        };
        let is_stopped = self
            .devices
            .migrations
            .get(&session)
            .is_some_and(|it| it.stop_at <= self.now());
        (plug == PlugPolicy::Resumed && !is_stopped).then(|| {
            match self.awaits_memory(session) && plan.kind != OpKind::Other {
                true => Plan::read(plan.sector / SECTORS_PER_BLOCK as u64, 1),
                false => plan,
            }
        })
    }

    /// Takes the platform's periodic random actions: begins and ends migrations, starts competing guests, and sometimes
    /// evicts, suspends or reconnects a block device that owns a disk or is a migration target.
    pub(super) fn tend_devices(&mut self) -> Result<(), Violation> {
        if !self.options.devices {
            return Ok(());
        }
        for session in self.open_sessions() {
            match self.devices.rng.below(100) {
                0..4 if self.devices.has_rivals || session.is_multiple_of(3) => self.migrate_device(session)?,
                4..7 if self.devices.has_rivals => self.take_over()?,
                _ => {}
            }
        }
        let ended = self
            .devices
            .migrations
            .iter()
            .filter(|(_, it)| it.close_at <= self.now());
        for source in Vec::from_iter(ended.map(|(source, _)| *source)) {
            self.close(source)?;
        }
        let owners = self.devices.seen.values().filter_map(|seen| owner_in(&seen.record));
        let target = self.devices.migrations.values().map(|it| it.target).max();
        let known = owners
            .chain(target)
            .filter(|guest| self.devices.all.contains_key(guest));
        for guest in Vec::from_iter(known) {
            let named = self.names.guests[guest];
            let client = self.sessions[guest].client;
            let volume = self.sessions[guest].volume;
            match self.devices.rng.below(400) {
                0 => {
                    let seen = self.devices.seen.get(&named.volume);
                    let turn = seen.map(|seen| seen.record.turn).unwrap_or_default();
                    self.devices.note_evicted(named.volume);
                    self.count_device("device-evicted");
                    self.try_command(
                        EvictVolume {
                            volume: VolumeRef::Id(named.volume),
                            turn,
                        }
                        .into(),
                    )?;
                }
                1..5 => self.suspend(Process::Client(client)),
                5..40 if named.comes_back && self.free_clients(volume).contains(&client) => {
                    self.names.guests.push(named);
                    self.open(client, volume)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Freezes `client` for so long that nodes drop its connections, and the metadata servers consider it dead.
    fn suspend(&mut self, client: Process) {
        let Some(slot) = self.slots.get_mut(&client).filter(|slot| slot.frozen == 0) else {
            return;
        };
        slot.frozen += 1;
        self.note(format_args!("{client} is suspended"));
        self.net.reset_all_of(self.schedule.now(), client);
        let span = self.devices.rng.span(DEAD_AFTER, DEAD_AFTER * 3);
        self.later(span, Strike::Thaw(client));
    }

    /// Closes the migration targets that still read without having attached their volume. Such reads are checked less
    /// strictly, so the final reads of a seed must not use these sessions.
    pub(super) fn end_followers(&mut self) {
        let following = self
            .devices
            .states
            .iter()
            .filter(|(_, state)| **state == DeviceState::Following);
        for session in Vec::from_iter(following.map(|(session, _)| *session)) {
            self.close_fenced(session);
        }
    }
}

/// The checks of the rules for block devices.
impl World {
    pub(super) fn device_told(&mut self, session: usize, state: &DeviceState) -> Result<(), Violation> {
        self.devices.states.insert(session, state.clone());
        let device = self.device_of(session).expect("only devices have a state");
        match state {
            DeviceState::Waiting => {}
            DeviceState::Following if device.source.is_none() => {
                let words = format!("session {session} follows a guest, and is no target of a migration");
                return Err(self.broken("a device follows only its own family", words));
            }
            DeviceState::Serving | DeviceState::Following => {
                device.plug = PlugPolicy::Resumed;
                device.has_followed |= *state == DeviceState::Following;
                self.wake_guest(
                    Process::Client(self.sessions[session].client),
                    self.sessions[session].handle,
                );
            }
            DeviceState::Busy(_) => {
                self.count_device("device-refused");
                self.close_fenced(session);
            }
            DeviceState::Lost(_) => {
                let what = if device.has_followed {
                    "follower-lost"
                } else {
                    "device-lost"
                };
                self.count_device(what);
                self.check_has_lost(session)?;
                self.close_fenced(session);
            }
        }
        if !self.busy {
            self.end_followers();
        }
        Ok(())
    }

    pub(super) fn device_asks(&mut self, session: usize, number: OpNumber, plan: Plan) {
        let is_serving = self.devices.states.get(&session) == Some(&DeviceState::Serving);
        let Some(device) = self.device_of(session) else { return };
        if matches!(plan.kind, OpKind::Write | OpKind::Zero) {
            device.has_written = true;
        } else if device.source.is_some() && !is_serving {
            self.devices.probes.insert(number);
        }
    }

    pub(super) fn probed(&mut self, session: usize, number: OpNumber, reply: &VolumeReply) -> Result<(), Violation> {
        self.count_device("follower-read");
        let source = self.device_of(session).and_then(|device| device.source);
        // Skip the check after a rollback. A migration target reads without attaching the volume, so it may see the
        // restored old data before it learns of the rollback.
        let is_checked = !self.users.has_rolled_back(self.history.op(number).volume);
        let bytes = if let VolumeReply::Read(bytes) = reply {
            &bytes[..]
        } else {
            &[]
        };
        self.history.probed(
            self.schedule.now(),
            number,
            bytes,
            source.filter(|_| is_checked).map(|it| it as u32),
        )
    }

    /// Records the completed operation `number` as evidence that the session's guest is alive, if it is a write.
    pub(super) fn device_lives(&mut self, session: usize, number: OpNumber) {
        let now = self.now();
        let op = self.history.op(number);
        let Some(seen) = self.devices.seen.get_mut(&op.volume) else {
            return;
        };
        // Record nothing if `rebuild_after` is short. The metadata servers may then consider a write quorum of devices
        // lost, and rightly give up on a guest that is alive.
        if op.kind == OpKind::Write
            && self.options.rebuild_after > self.options.faulty
            && seen.last == Some(self.names.guests[session].first_session)
        {
            seen.was_silent |= now >= seen.alive_at + SILENCE_MIN;
            seen.longest_silence = seen.longest_silence.max(now.saturating_since(seen.alive_at));
            seen.alive_at = now;
        }
    }

    /// Whether a server from before a recovery still runs, and has given the disk of `guest` to another guest. The
    /// recovered record then names an owner that has rightly lost the disk.
    fn has_lost_at_old_server(&self, volume: VolumeId, guest: usize) -> bool {
        let name = GuestName::of_id(&format!("guest-{guest}"));
        let mut old_servers = (0..self.options.metas).filter_map(|it| self.slots.get(&Process::OldMeta(it)));
        old_servers.any(|slot| match &slot.actor {
            Some(Actor::Meta(meta)) => {
                let known = meta.state().volumes().get(&volume);
                known.is_some_and(|it| it.guests.lost_names().contains(&name))
            }
            _ => false,
        })
    }

    pub(super) fn check_has_lost(&self, session: usize) -> Result<(), Violation> {
        if !self.devices.states.contains_key(&session) || self.sessions[session].phase != SessionPhase::Open {
            return Ok(());
        }
        let named = self.names.guests[session];
        let seen = self.devices.seen.get(&named.volume);
        let is_void = || {
            self.recoveries
                .seen
                .is_void(named.volume, self.sessions[session].generation)
        };
        if seen.and_then(|seen| owner_in(&seen.record)) != Some(named.first_session)
            || self.has_lost_at_old_server(named.volume, named.first_session)
            || self.excused.by(FENCED_AFTER_RECOVERY, is_void())
        {
            return Ok(());
        }
        Err(self.broken(
            "a device that has the disk gets no error",
            format!("session {session} got one"),
        ))
    }

    /// Whether `session` is of a block device, and the metadata servers have given its disk to another guest. That guest
    /// need not have attached the volume yet.
    pub(super) fn has_other_owner(&self, session: usize) -> bool {
        if !self.devices.states.contains_key(&session) {
            return false;
        }
        let named = self.names.guests[session];
        let seen = self.devices.seen.get(&named.volume);
        let owner = seen.and_then(|seen| owner_in(&seen.record));
        owner.is_some_and(|owner| owner != named.first_session)
    }

    /// Whether the operator has evicted a guest from the volume of `session`, and the metadata servers have listed
    /// the session's guest as having lost it. No newer generation need exist yet: a recovery turns a pending eviction into
    /// a revocation of the holder, which the client can learn of before a repair worker attaches the volume.
    pub(super) fn is_evicted(&self, session: usize) -> bool {
        let named = self.names.guests[session];
        let name = GuestName::of_id(&format!("guest-{}", named.first_session));
        let seen = self.devices.seen.get(&named.volume);
        self.devices.has_evicted(named.volume) && seen.is_some_and(|it| it.losers.contains(&name))
    }

    pub(super) fn watch_guests(&mut self) -> Result<(), Violation> {
        let mut states = self
            .meta_states()
            .map(|(applied, state)| ((state.incarnation(), applied), state));
        let newer = states.find(|(applied, _)| *applied > self.devices.applied);
        drop(states);
        let Some((applied, state)) = newer else { return Ok(()) };
        let records = Vec::from_iter(state.volumes().iter().map(|(id, it)| (*id, it.guests.clone())));
        self.devices.applied = applied;
        for (id, record) in records {
            let mut seen = self.devices.seen.remove(&id).unwrap_or_default();
            seen.was_silent |= record.is_displaced || self.now() >= seen.alive_at + SILENCE_MIN;
            seen.longest_silence = seen.longest_silence.max(self.now().saturating_since(seen.alive_at));
            // A guest that a recovery finds has not taken the disk over, so it is not checked as if it had.
            let is_recovered = seen.is_guest_recovered(applied.0, &record);
            seen.incarnation = applied.0;
            if is_recovered {
                seen.last = owner_in(&record);
            } else if record.turn.0 == seen.record.turn.0 + 1 {
                self.check_grant(&seen, &record)?;
                self.check_grant_to_vm(&seen, &record)?;
            }
            if record.turn != seen.record.turn && !is_recovered {
                (seen.last, seen.alive_at, seen.was_silent) = (owner_in(&record), self.now(), false);
                seen.longest_silence = Duration::ZERO;
            } else if seen.record.is_displaced && !record.is_displaced && record.guest.is_some() {
                self.count_device("device-attached-again");
            }
            seen.losers.retain(|name| record.name() != Some(*name));
            seen.losers.extend(record.lost_names());
            self.devices.seen.insert(id, Seen { record, ..seen });
        }
        Ok(())
    }

    fn check_grant_to_vm(&mut self, before: &Seen, after: &Guests) -> Result<(), Violation> {
        let Some(guest) = owner_in(after).filter(|guest| !self.names.guests[*guest].is_forced) else {
            return Ok(());
        };
        let Some(loser) = owner_in(&before.record).filter(|loser| *loser != guest) else {
            self.count_device("vm-took-vacant");
            return Ok(());
        };
        let has_lost = before
            .record
            .name()
            .is_some_and(|name| after.lost_names().contains(&name));
        if has_lost && before.longest_silence < VM_SILENCE_MIN && !before.record.is_displaced {
            let silence = before.longest_silence;
            let detail =
                format!("guest {guest} has taken the disk of guest {loser}, whose longest pause was {silence:?}");
            return Err(self.broken("a VM takes no disk from a living guest", detail));
        }
        self.count_device("vm-took-from-dead");
        Ok(())
    }

    fn check_grant(&mut self, before: &Seen, after: &Guests) -> Result<(), Violation> {
        let Some((&guest, device)) = owner_in(after).and_then(|guest| self.devices.all.get_key_value(&guest)) else {
            return Ok(());
        };
        let has_loser = before
            .record
            .name()
            .is_some_and(|name| after.lost_names().contains(&name));
        let verdict = match device.has_followed {
            _ if before.last == Some(guest) => Ok("device-resumed"),
            true if !self.devices.are_kin(guest, before.last) => Err("a follower gets the disk only from its family"),
            true if !has_loser => Ok("follower-took-at-goodbye"),
            true if device.has_written => Ok("follower-took-by-write"),
            true => Err("a follower that only reads leaves the disk to its source"),
            false if !has_loser => Ok("device-took-vacant"),
            false if device.is_forced => Ok("device-forced"),
            false if before.was_silent => Ok("device-took-from-dead"),
            false => Err("a device takes no disk from a living guest"),
        };
        let words = format!("guest {guest} has got the disk after guest {:?}", before.last);
        let what = verdict.map_err(|promise| self.broken(promise, words))?;
        self.count_device(what);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_counts_as_recovered_only_in_the_first_turn_of_an_incarnation() {
        let incarnation = ClusterIncarnation(7);
        let record = |guest: &str, later_turns: u64| {
            let mut record = Guests::of_names(false, Some(GuestName::of_id(guest)), &[]);
            record.turn = GuestTurn(GuestTurn::after_recovery(incarnation).0 + later_turns);
            record
        };
        assert!(Seen::default().is_guest_recovered(incarnation, &record("on the devices", 0)));

        let seen = Seen {
            record: record("on the devices", 0),
            incarnation,
            ..Seen::default()
        };
        assert!(seen.is_guest_recovered(incarnation, &record("of the late holder", 0)));
        assert!(!seen.is_guest_recovered(incarnation, &record("on the devices", 0)));
        assert!(!seen.is_guest_recovered(incarnation, &record("granted afterwards", 1)));
    }
}
