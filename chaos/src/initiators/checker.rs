//! Checks the guarantees for remote hosts, using the exports' events and the list of allowed hosts in the metadata. A
//! *denial* is the revocation of a host's access. A *stray* is a host whose entry a metadata recovery has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_client::fencing::api::{PathNotice, SessionId};
use cairn_client::fencing::limits::CHALLENGE_TIMEOUT;
use cairn_client::volume::api::OpId;
use cairn_meta::state::State;
use cairn_meta::state::guests::CurrentGuest;
use cairn_meta::state::model::Volume;
use cairn_meta::state::targets::Target;
use cairn_proto::ids::{ClaimNumber, ClientId, ClusterIncarnation, Generation, GuestName, VolumeId};
use cairn_proto::time::Time;

use super::portal::export_id;
use super::timeline::Timeline;
use super::{BLOCKS, Completion, ExportEvent, ExportMessage, INTRUDER, Io, nqn_of};

const NO_STALE_WRITE: &str = "no stale write replaces a newer one";
const DENIAL_FENCES: &str = "no write of a host takes effect after its denial";
const NO_INTRUDER: &str = "a volume with hosts serves no other guest";
const ONE_WINNER: &str = "a compare-and-write is atomic";
const NOT_STRANDED: &str = "a volume stays with hosts that cannot follow it";
const UNCONFIRMED: &str = "after a recovery no host connects until it is allowed again";
const NO_ERROR: &str = "an allowed host gets no error";
pub(crate) const DENIALS_COMPLETE: &str = "each denial completes";
pub(crate) const PROGRESS: &str = "all hosts are served once everything has healed";

/// An export counts as live while its acknowledged reports are at most this far apart.
const REPORT_GAP_MAX: Duration = Duration::from_secs(2);
/// Maximum time by which an export's older report may reach the leader after a newer one.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(1);
/// Time for which the leader may still consider a path open after it was closed.
const REPORT_LIFETIME: Duration = Duration::from_secs(7);

/// The history of one path (a host's connection to an export), as its export sees it.
#[derive(Default)]
struct PathRecord {
    host: usize,
    export: usize,
    name: GuestName,
    /// The time of the last challenge, which asks the host to prove that it still uses the path. Cleared when the path
    /// is served, closed, or no longer preferred.
    challenged_at: Option<Time>,
    first_served_at: Option<Time>,
    closed_at: Option<Time>,
}

/// One attempt at a command, with the facts that held when it was sent.
#[derive(Clone, Copy)]
struct Attempt {
    path: SessionId,
    io: Io,
    sent_at: Time,
    /// The index of the [`Period`].
    period: usize,
    known: Block,
    was_fenced: bool,
    reserved_since: Option<OpId>,
}

/// The checker's knowledge of one block, which holds a register and a counter (see [`Io`]). Both values only grow.
#[derive(Clone, Copy, Default)]
struct Block {
    /// The highest value of the register that was acknowledged or read.
    register: u64,
    /// The highest value of the counter that was acknowledged or read.
    counter: u64,
    last_issued: u64,
    /// The register value of the last write that was still unfinished when its host's denial completed. If a later read
    /// lacks that value, it must never appear.
    given_up: u64,
    /// Whether no host has read the block since a rollback, so that its counter is unknown.
    is_unread: bool,
}

/// The checker's knowledge of the volume's content from one rollback to the next.
#[derive(Default)]
struct Period {
    blocks: [Block; BLOCKS],
    /// The register values, by block, that must never appear: each was written by a denied host, and a read after the
    /// denial did not find it.
    void: BTreeSet<(usize, u64)>,
    /// The counter values, by block, that a successful compare-and-write has replaced. Each may be replaced only once.
    won: BTreeSet<(usize, u64)>,
    timeline: Timeline,
}

/// A period in which each of an export's reports to the leader has listed a certain host as connected.
struct ReportStreak {
    first_acknowledged_at: Time,
    last_sent_at: Time,
}

#[derive(Default)]
pub(crate) struct Checker {
    paths: Vec<PathRecord>,
    attempts: Vec<Attempt>,
    /// The periods that a rollback has ended. Attempts from these may still complete.
    past: Vec<Period>,
    present: Period,
    incarnation: ClusterIncarnation,
    target: Target,
    /// The NQN of each stray whose denial is not known to be complete. Its active connection keeps working.
    strays: BTreeMap<GuestName, String>,
    /// The entries whose denial was pending in the backup that the last metadata recovery has restored. That `deny` is
    /// older than the entries that the recovery has lost, and promises nothing about them.
    restored_denials: BTreeSet<GuestName>,
    /// The number of paths that had been opened when the last metadata recovery put the volume back into service.
    paths_before_recovery: Option<usize>,
    /// Whether servers that a recovery has replaced have run again. They admit hosts by their own list.
    pub(crate) may_meet_old_servers: bool,
    volume: Option<Volume>,
    /// The hosts whose denial is complete, with the volume's generation at that time.
    fenced: BTreeMap<GuestName, Generation>,
    /// The attempt from which on the volume is known to be reserved for hosts: it has had hosts without a break, and no
    /// evicted guest can still write. `None` while that is not known.
    reserved_since: Option<OpId>,
    claimed_at: BTreeMap<(ClientId, ClaimNumber), Time>,
    streaks: BTreeMap<(usize, GuestName), ReportStreak>,
    /// How often each notable case has occurred, by name. The counts show what a run has covered.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// The first broken promise, and its evidence.
    pub(crate) violation: Option<(&'static str, String)>,
}

impl Checker {
    pub(crate) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(crate) fn fail(&mut self, promise: &'static str, evidence: String) {
        self.violation.get_or_insert((promise, evidence));
    }

    /// Returns the committed list of hosts.
    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    pub(super) fn is_listed(&self, host: usize) -> bool {
        let nqn = nqn_of(host);
        // A backup of the metadata may list a host whose denial has completed since. The denial of a stray has the NQN
        // of the host that the operator has named, which may be another one.
        let is_own = |name| !self.fenced.contains_key(name) && !self.strays.contains_key(name);
        self.target
            .initiators
            .iter()
            .any(|it| it.nqn == nqn && is_own(&it.name))
            || self.is_stray(host)
    }

    /// Whether `host` may still be served under an entry that a metadata recovery has lost.
    pub(crate) fn is_stray(&self, host: usize) -> bool {
        self.strays.values().any(|nqn| *nqn == nqn_of(host))
    }

    fn period(&mut self, index: usize) -> &mut Period {
        self.past.get_mut(index).unwrap_or(&mut self.present)
    }

    /// Returns the timeline that follows this number of rollbacks.
    pub(crate) fn timeline(&mut self, rollbacks: usize) -> &mut Timeline {
        &mut self.period(rollbacks).timeline
    }

    /// Records a rollback. New writes get higher values than all before it, so that an undone write is recognised.
    pub(super) fn begin_period(&mut self) {
        let blocks = self.present.blocks.map(|it| Block {
            last_issued: it.last_issued,
            is_unread: true,
            ..Block::default()
        });
        let next = Period {
            blocks,
            ..Period::default()
        };
        self.past.push(std::mem::replace(&mut self.present, next));
    }

    fn is_allowed(&self, name: GuestName) -> bool {
        self.target.allowed().any(|it| it.name == name) && !self.fenced.contains_key(&name)
    }

    pub(super) fn add_path(&mut self, host: usize, export: usize) -> SessionId {
        self.paths.push(PathRecord {
            host,
            export,
            ..PathRecord::default()
        });
        SessionId(self.paths.len() as u64 - 1)
    }

    pub(super) fn open_paths(&self, export: usize) -> Vec<SessionId> {
        let open = self
            .paths
            .iter()
            .zip(0..)
            .filter(|(it, _)| it.export == export && it.closed_at.is_none());
        open.map(|(_, id)| SessionId(id)).collect()
    }

    pub(super) fn path_of(&self, op: OpId) -> SessionId {
        self.attempts[op.0 as usize].path
    }

    pub(super) fn next_write(&mut self, block: usize) -> Io {
        self.present.blocks[block].last_issued += 1;
        Io::Write(block, self.present.blocks[block].last_issued)
    }

    /// Returns the next compare-and-write of `block`, or `None` if its counter must be read first.
    pub(super) fn next_increment(&self, block: usize) -> Option<Io> {
        let known = self.present.blocks[block];
        (!known.is_unread).then_some(Io::Increment(block, known.counter))
    }

    pub(super) fn note_given_up(&mut self, io: Io) {
        if let Io::Write(block, value) = io {
            self.present.blocks[block].given_up = value;
            self.count("host-writes-given-up");
        }
    }

    pub(super) fn add_attempt(&mut self, now: Time, path: SessionId, io: Io) -> OpId {
        self.present.timeline.note_sent(now, io);
        self.attempts.push(Attempt {
            path,
            io,
            sent_at: now,
            period: self.past.len(),
            known: if let Io::Read(block) = io {
                self.present.blocks[block]
            } else {
                Block::default()
            },
            was_fenced: self.fenced.contains_key(&self.paths[path.0 as usize].name),
            reserved_since: self.reserved_since,
        });
        OpId(self.attempts.len() as u64 - 1)
    }

    pub(super) fn observe_export(&mut self, now: Time, export: usize, event: &ExportEvent) {
        match event {
            ExportEvent::Sent(id, message) => self.observe_message(now, *id, message),
            ExportEvent::Completed(op, completion, generation) => self.check_access(now, *op, completion, *generation),
            ExportEvent::Claimed(run, number) => _ = self.claimed_at.entry((*run, *number)).or_insert(now),
            ExportEvent::Reported(sent_at, names) => {
                self.streaks.retain(|(other, name), it| {
                    *other != export || (names.contains(name) && now <= it.last_sent_at + REPORT_GAP_MAX)
                });
                for name in names {
                    let new = ReportStreak {
                        first_acknowledged_at: now,
                        last_sent_at: *sent_at,
                    };
                    self.streaks.entry((export, *name)).or_insert(new).last_sent_at = *sent_at;
                }
            }
        }
    }

    fn observe_message(&mut self, now: Time, id: SessionId, message: &ExportMessage) {
        let path = &mut self.paths[id.0 as usize];
        match message {
            ExportMessage::Connected(name) => {
                path.name = *name;
                let host = path.host;
                let is_new = self.paths_before_recovery.is_some_and(|count| id.0 as usize >= count);
                let is_unconfirmed = self.target.initiator(*name).is_some_and(|it| it.is_unconfirmed);
                if is_new && !self.may_meet_old_servers && (is_unconfirmed || self.strays.contains_key(name)) {
                    self.fail(UNCONFIRMED, format!("host {host} connects on {id:?}"));
                }
            }
            ExportMessage::Notice(PathNotice::Challenge(_)) => {
                path.challenged_at = Some(now);
                self.count("host-challenges");
            }
            ExportMessage::Notice(PathNotice::Preferred(false)) => path.challenged_at = None,
            ExportMessage::Closed => {
                path.closed_at.get_or_insert(now);
                // Count the close as a timeout if it comes one challenge timeout after the challenge. The tolerance
                // covers the drift of the export's clock.
                let is_timeout = |at| now.saturating_since(at).abs_diff(CHALLENGE_TIMEOUT) < CHALLENGE_TIMEOUT / 400;
                if path.challenged_at.take().is_some_and(is_timeout) {
                    self.count("host-challenge-timeouts");
                }
            }
            ExportMessage::Notice(_) | ExportMessage::Completed(..) => {}
        }
    }

    /// Checks that the host of the attempt `op` was allowed to get this outcome, and that the data is consistent.
    fn check_access(&mut self, now: Time, op: OpId, completion: &Completion, generation: Option<Generation>) {
        let attempt = self.attempts[op.0 as usize];
        let PathRecord { host, name, .. } = self.paths[attempt.path.0 as usize];
        let evidence = || format!("{op:?}, {:?} of host {host}, ends as {completion:?}", attempt.io);
        let is_stray = self.strays.contains_key(&name) && self.target.initiator(name).is_none();
        match completion {
            Completion::Failed(_) if host == INTRUDER => return self.count("host-intruders-refused"),
            Completion::Failed(_) if self.is_allowed(name) || is_stray => return self.fail(NO_ERROR, evidence()),
            Completion::PathError | Completion::Failed(_) => return self.count("host-path-errors"),
            _ => self.count("host-commands"),
        }
        if is_stray {
            self.count("host-commands-of-strays");
        } else if self.target.initiator(name).is_some_and(|it| it.is_unconfirmed) {
            self.count("host-commands-unconfirmed");
        }
        if host == INTRUDER && self.reserved_since.is_some() && self.reserved_since == attempt.reserved_since {
            self.fail(NO_INTRUDER, evidence());
        }
        // A superseded holder may report a write as done after the denial, although it took effect before. Under the
        // generation of the denial or a later one, such a late write is a violation.
        let is_late = self
            .fenced
            .get(&name)
            .is_some_and(|current| generation >= Some(*current));
        if attempt.was_fenced || (is_late && *completion == Completion::Written) {
            self.fail(DENIAL_FENCES, evidence());
        }
        if self.is_allowed(name) {
            self.reserved_since.get_or_insert(op);
        }
        let path = &mut self.paths[attempt.path.0 as usize];
        path.challenged_at = None;
        path.first_served_at.get_or_insert(now);
        self.timeline(attempt.period)
            .note_completed(attempt.sent_at..=now, attempt.io, completion);
        if let Err((promise, reason)) = self.check_content(attempt, completion) {
            self.fail(promise, format!("{}, but {reason}", evidence()));
        }
    }

    fn check_content(&mut self, attempt: Attempt, completion: &Completion) -> Result<(), (&'static str, String)> {
        let known = attempt.known;
        let (block, register, counter) = match (attempt.io, completion) {
            (Io::Read(block), &Completion::Read(register, counter, found)) => {
                if let Some(other) = found.filter(|it| *it != block) {
                    return Err((NO_STALE_WRITE, format!("the content is that of block {other}")));
                }
                if register < known.register || counter < known.counter {
                    return Err((
                        NO_STALE_WRITE,
                        format!("the block had {} and {}", known.register, known.counter),
                    ));
                }
                let period = self.period(attempt.period);
                if register < known.given_up {
                    period.void.insert((block, known.given_up));
                }
                period.blocks[block].is_unread = false;
                (block, register, counter)
            }
            (Io::Write(block, value), Completion::Written) => (block, value, 0),
            (Io::Increment(block, value), Completion::Written) => {
                self.count("host-compares-won");
                if !self.period(attempt.period).won.insert((block, value)) {
                    return Err((ONE_WINNER, "another attempt has won that value".to_string()));
                }
                (block, 0, value + 1)
            }
            (Io::Increment(block, _), Completion::Mismatch) => {
                self.count("host-compares-lost");
                if self
                    .attempts
                    .iter()
                    .filter(|it| (it.io, it.period) == (attempt.io, attempt.period))
                    .count()
                    == 1
                {
                    return Err((ONE_WINNER, "it had no rival".to_string()));
                }
                (block, 0, 0)
            }
            (Io::Scratch, Completion::Written) => return Ok(()),
            _ => return Err((NO_ERROR, "that is the outcome of another kind of command".to_string())),
        };
        let period = self.period(attempt.period);
        let state = &mut period.blocks[block];
        state.register = state.register.max(register);
        state.counter = state.counter.max(counter);
        match period.void.contains(&(block, state.register)) {
            true => Err((
                DENIAL_FENCES,
                format!("{} was absent after its host's denial", state.register),
            )),
            false => Ok(()),
        }
    }

    pub(super) fn observe_state(&mut self, now: Time, state: &State, id: VolumeId) {
        let volume = &state.volumes()[&id];
        let former = std::mem::replace(&mut self.target, state.target(id).cloned().unwrap_or_default());
        let is_recovered = std::mem::replace(&mut self.incarnation, state.incarnation()) != state.incarnation();
        // The operator has allowed a host again that a backup has brought back, and it keeps its former name.
        for confirmed in self.target.allowed().filter(|it| !it.is_unconfirmed) {
            self.fenced.remove(&confirmed.name);
        }
        if is_recovered && self.volume.is_some() {
            self.volume = Some(volume.clone());
            return self.note_recovery(former);
        }
        let gone = Vec::from_iter(
            former
                .initiators
                .iter()
                .filter(|it| self.target.initiator(it.name).is_none()),
        );
        if gone.len() == former.initiators.len() {
            let is_vacant = volume.generation == Generation::NONE && !self.target.initiators.is_empty();
            self.reserved_since = is_vacant.then_some(OpId(self.attempts.len() as u64));
        }
        for initiator in gone {
            self.fenced.entry(initiator.name).or_insert(volume.generation);
            let is_restored = self.restored_denials.remove(&initiator.name);
            if self.strays.remove(&initiator.name).is_some() {
                self.count("host-strays-denied");
            } else if !is_restored && self.target.initiators.iter().all(|it| it.nqn != initiator.nqn) {
                // The operator's `deny` returns now, so the host must not write under a lost entry either.
                let strays = self.strays.iter().filter(|(_, nqn)| **nqn == initiator.nqn);
                self.fenced.extend(strays.map(|(name, _)| (*name, volume.generation)));
                self.strays.retain(|_, nqn| *nqn != initiator.nqn);
            }
            self.count(match initiator.denial {
                Some(denial) if denial.fenced_by.is_some() => "host-denials-fenced",
                Some(_) if volume.holder.is_some() => "host-denials-confirmed",
                _ => "host-denials-at-rest",
            });
        }
        let Some(old) = self.volume.replace(volume.clone()) else {
            return;
        };
        let holder_of = |volume: &Volume| volume.holder.as_ref().map(|it| it.client);
        if volume.generation > old.generation && holder_of(volume) == holder_of(&old) {
            self.count("host-renewals");
        } else if volume.generation > old.generation {
            self.present.timeline.note_holder_change(now);
        }
        if let Some((from, to)) = old.guests.guest.as_ref().zip(volume.guests.guest.as_ref())
            && from.guest.export != to.guest.export
            && volume.guests.turn.0 == old.guests.turn.0 + 1
        {
            self.check_move(now, from, to);
        }
    }

    /// Records that servers which a recovery has replaced list no host any more, and so may admit any guest.
    pub(crate) fn end_reservation(&mut self) {
        self.reserved_since = None;
    }

    /// Records that a metadata recovery has replaced the list of hosts `former` by that of a backup, or by an empty
    /// one. The hosts that are missing from it were not denied, and the content of the volume is checked as before.
    fn note_recovery(&mut self, former: Target) {
        let lost = former
            .initiators
            .into_iter()
            .filter(|it| !self.fenced.contains_key(&it.name));
        for initiator in lost {
            self.strays.entry(initiator.name).or_insert(initiator.nqn);
        }
        self.strays
            .retain(|name, _| self.target.initiator(*name).is_none_or(|it| it.denial.is_some()));
        self.restored_denials = self.target.denied().map(|it| it.name).collect();
        self.paths_before_recovery = Some(self.paths.len());
        // A volume whose hosts are not in the backup may be open to other guests.
        self.reserved_since.take_if(|_| self.target.allowed().next().is_none());
    }

    /// Checks that a move of the volume to another export leaves no host without a path. That is required only if the
    /// old export was live from before the new export's claim until now.
    fn check_move(&mut self, now: Time, from: &CurrentGuest, to: &CurrentGuest) {
        self.count("host-moves");
        let claimed_at = self.claimed_at[&(to.last.run, to.last.number)];
        let can_follow = |name| {
            let mut there = self
                .paths
                .iter()
                .filter(|it| it.name == name && export_id(it.export) == to.guest.export);
            there.any(|it| it.closed_at.is_none_or(|at| claimed_at < at + REPORT_LIFETIME))
        };
        let is_live = |it: &ReportStreak| {
            it.first_acknowledged_at + REPORT_DELAY_MAX <= claimed_at && now <= it.last_sent_at + REPORT_GAP_MAX
        };
        let stranded = self.paths.iter().find(|it| {
            export_id(it.export) == from.guest.export
                && it.closed_at.is_none()
                && it.first_served_at.is_some_and(|at| at <= claimed_at)
                && self.streaks.get(&(it.export, it.name)).is_some_and(is_live)
                && self.is_allowed(it.name)
                && !can_follow(it.name)
        });
        if let Some(PathRecord { host, export, .. }) = stranded {
            self.fail(
                NOT_STRANDED,
                format!("the volume leaves the live export {export}, and host {host} has no path to the new one"),
            );
        }
    }
}
