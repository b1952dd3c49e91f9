//! Seeds in which simulated users work with snapshots, clones and rollbacks, in addition to the seed's load and faults.
//!
//! `deeds` picks the users' actions at random. This file retries each request until the leader responds, and tracks
//! what the metadata servers commit. `readers` reads snapshots through clients. `copies` inspects the devices and runs
//! the final checks of such a seed. `hosts` checks the snapshots of a volume that remote hosts write.

mod closing;
mod copies;
mod deeds;
#[cfg(test)]
mod degraded_tests;
mod hosts;
mod locks;
mod readers;
#[cfg(test)]
mod single_origin_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_api::Code;
use cairn_client::core::api::VolumeHandle;
use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::state::command::{Command, FlattenVolume, VolumeCommand, VolumeRef};
use cairn_meta::state::history::{RequestId, Snapshot, SnapshotKind};
use cairn_meta::state::model::Volume;
use cairn_meta::state::{Refusal, State};
use cairn_proto::ids::{ClusterIncarnation, Generation, Layer, TableRevision, Version, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
use cairn_proto::views::Visibility;
use cairn_testkit::rng::Rng;

use super::actors::meta::Order;
use super::actors::operator::Created;
use super::actors::{Actor, Input};
use super::excuses::SNAPSHOT_REVERTED;
use super::options::Options;
use super::process::Process;
use super::swarm::Feature;
use super::world::{Event, VolumeState, World};
use crate::checker::history::images::{Asked, ImageId};
use crate::checker::history::{Op, Violation};

/// Interval at which users repeat the requests to which the leader has not responded.
const REPEAT: Duration = Duration::from_millis(250);

/// A scheduled event of the snapshot workload.
#[derive(Clone, Copy, Debug)]
pub(super) enum Turn {
    Deed,
    Repeat,
    /// One of the seed's random faults is injected while a snapshot is being taken.
    Fault,
    /// This holder can't reach one random node for a while.
    Cut(Process),
    /// A user locks a snapshot, just after the operator has asked to change a volume's number of replicas.
    Lock,
}

/// A user's snapshot-related request to the metadata servers.
struct Request {
    order: Order,
    asked: Asked,
    asked_at: Time,
    is_open: bool,
    /// The snapshots that the request may still clone or roll back to, as indexes of [`Users::taken`].
    sources: Vec<usize>,
}

/// A snapshot that the metadata servers have committed.
struct Taken {
    request: RequestId,
    volume: VolumeId,
    layer: Layer,
    cut: Version,
    size_bytes: u64,
    image: ImageId,
    /// The time from the request to the commit.
    span: RangeInclusive<Time>,
    /// The snapshots that this one descends from, including deleted ones.
    ancestors: Vec<usize>,
    /// The last rollback or the cloning of the volume before this snapshot, as an index of [`Users::restores`].
    restore: Option<usize>,
    /// Whether a user has asked to clone this snapshot or to roll back to it. The checker must then read all its
    /// content before it may be deleted.
    is_source: bool,
    /// Whether the devices know that this snapshot is committed, so that it must survive a loss of the metadata.
    is_on_devices: bool,
    /// The nodes that had the snapshot in their tables when `is_on_devices` was set, and the time of that.
    stored_on: (Vec<u8>, Time),
    /// Whether the snapshot may disappear: its deletion was requested, or the metadata was lost before the devices knew
    /// it.
    may_vanish: bool,
}

impl Taken {
    fn record<'a>(&self, state: &'a State) -> Option<&'a Snapshot> {
        let snapshot = state.volumes().get(&self.volume)?.snapshot(self.layer).ok();
        snapshot.filter(|snapshot| snapshot.cut == self.cut)
    }
}

/// A rollback or a cloning that the metadata servers have committed.
struct Restore {
    volume: VolumeId,
    /// The snapshot whose content the volume has got, as an index of [`Users::taken`].
    source: usize,
    at: Time,
}

/// State of the simulated users who work with snapshots.
pub(super) struct Users {
    rng: Rng,
    weights: Vec<u32>,
    requests: Vec<Request>,
    taken: Vec<Taken>,
    restores: Vec<Restore>,
    /// For each volume, the snapshot from which its current content descends, as an index of `taken`.
    parents: BTreeMap<VolumeId, usize>,
    /// For each volume that was rolled back, its last generation before the last rollback.
    rolled_back: BTreeMap<VolumeId, Generation>,
    /// The size in bytes to which each rollback has set a volume.
    restored_sizes: Vec<(VolumeId, u64)>,
    flattening: BTreeSet<VolumeId>,
    /// The locked snapshots, as indexes of `taken`. Each has the metadata incarnation and its volume's number of
    /// replicas at the time of the lock.
    /// The last field is the Unix time in milliseconds at which the lock expires.
    locks: BTreeMap<usize, (ClusterIncarnation, u8, u64)>,
    /// The snapshots that the operator has asked to unlock with the cluster key.
    pub(super) unlocked: BTreeSet<(VolumeId, Layer)>,
    /// The snapshots that users have asked to delete.
    deleted: BTreeSet<(VolumeId, Layer)>,
    /// The time until which no new guest is started on each volume.
    resting: BTreeMap<VolumeId, Time>,
    readers: BTreeMap<VolumeHandle, readers::Reader>,
    readers_made: u32,
    /// The versions of each volume's view table (snapshot attempt number and revision) that a holder has already been
    /// sent. `before_message` reacts only to the first delivery of each.
    news: BTreeSet<(VolumeId, Layer, TableRevision)>,
    /// Number of pauses between operations that guests will still skip in the current burst of I/O.
    hurried: u32,
    watched: (ClusterIncarnation, u64),
    /// Whether users request no clones and rollbacks at the moment. This is set around a loss of the metadata, because
    /// a recovery would lose those that the devices do not know yet.
    pub(super) is_careful: bool,
    /// Number of snapshot operations, by kind.
    pub(super) counts: BTreeMap<&'static str, u64>,
}

impl Users {
    pub(super) fn new(options: &Options) -> Users {
        let mut rng = Rng::stream(options.seed, "users");
        Users {
            weights: deeds::weights(options.focus, &mut rng),
            rng,
            requests: Vec::new(),
            taken: Vec::new(),
            restores: Vec::new(),
            parents: BTreeMap::new(),
            rolled_back: BTreeMap::new(),
            restored_sizes: Vec::new(),
            flattening: BTreeSet::new(),
            locks: BTreeMap::new(),
            unlocked: BTreeSet::new(),
            deleted: BTreeSet::new(),
            resting: BTreeMap::new(),
            readers: BTreeMap::new(),
            readers_made: 0,
            news: BTreeSet::new(),
            hurried: 0,
            watched: Default::default(),
            is_careful: false,
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn is_resting(&self, volume: VolumeId, now: Time) -> bool {
        self.resting.get(&volume).is_some_and(|until| *until > now)
    }

    /// Returns the time of the last rollback or cloning, or zero if there was none.
    pub(super) fn restored_at(&self) -> Time {
        self.restores.last().map_or(Time::ZERO, |it| it.at)
    }

    /// Whether a user has asked to delete the snapshot `layer` of `volume`.
    pub(super) fn has_deleted(&self, volume: VolumeId, layer: Layer) -> bool {
        self.deleted.contains(&(volume, layer))
    }

    /// Whether somebody has asked for a rollback of this volume.
    pub(super) fn has_rolled_back(&self, volume: VolumeId) -> bool {
        self.rollbacks_of(volume).next().is_some()
    }

    /// Iterates over the requests to roll `volume` back, and yields whether each was forced.
    fn rollbacks_of(&self, volume: VolumeId) -> impl Iterator<Item = bool> {
        self.requests.iter().filter_map(move |request| match &request.order {
            Order::Job(JobRequest::RollBack(it)) if it.targets.iter().any(|target| target.volume == volume) => {
                Some(it.force)
            }
            _ => None,
        })
    }

    /// Whether a user has requested a forced rollback, which takes `volume` from its guest.
    pub(super) fn has_forced(&self, volume: VolumeId) -> bool {
        self.rollbacks_of(volume).any(|is_forced| is_forced)
    }

    /// Whether `op` lies beyond the size to which a rollback has shrunk its volume. It may fail until the volume has
    /// grown again.
    pub(super) fn is_beyond_restored_end(&self, op: &Op) -> bool {
        self.restored_sizes
            .iter()
            .any(|(volume, bytes)| *volume == op.volume && op.blocks().end * BLOCK_BYTES as u64 > *bytes)
    }

    /// Records a loss of the metadata, which ends the open orders and may lose the snapshots that the devices do not
    /// know.
    pub(super) fn lose_metadata(&mut self) {
        self.requests.iter_mut().for_each(|request| request.is_open = false);
        self.taken
            .iter_mut()
            .for_each(|taken| taken.may_vanish |= !taken.is_on_devices);
    }

    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    fn next_id(&self) -> RequestId {
        RequestId((u128::MAX - self.requests.len() as u128).to_le_bytes())
    }

    fn request_of(&mut self, id: RequestId) -> Option<&mut Request> {
        self.requests
            .get_mut(usize::try_from(u128::MAX - u128::from_le_bytes(id.0)).ok()?)
    }
}

impl World {
    pub(super) fn begin_snapshots(&mut self) {
        if self.options.snapshots {
            for turn in [Turn::Deed, Turn::Repeat] {
                self.schedule.at(self.now() + REPEAT, Event::Users(turn));
            }
        }
    }

    pub(super) fn users_turn(&mut self, turn: Turn) -> Result<(), Violation> {
        let pause = match turn {
            Turn::Deed | Turn::Fault | Turn::Cut(_) | Turn::Lock if !self.busy => return Ok(()),
            Turn::Lock => return self.lock_one().unwrap_or(Ok(())),
            Turn::Fault => return self.inject_any(),
            Turn::Cut(holder) => {
                self.cut_off_a_node(holder);
                return Ok(());
            }
            Turn::Deed => self.do_deed()?,
            Turn::Repeat => {
                (0..self.users.requests.len()).try_for_each(|number| self.give_order(number))?;
                (0..self.volumes.len()).try_for_each(|volume| self.repeat_lost_requests(volume))?;
                if self.options.initiators && self.busy {
                    self.snapshot_new_clones()?;
                }
                if self.options.recoveries > 0 && self.busy {
                    self.look_for_tables();
                }
                REPEAT
            }
        };
        self.schedule.at(self.now() + pause, Event::Users(turn));
        Ok(())
    }

    /// Returns the newest metadata state that `watch_snapshots` has processed, if a running server is at exactly that
    /// state.
    fn watched_state(&self) -> Option<&State> {
        let mut states = self.meta_states();
        states
            .find(|(applied, state)| (state.incarnation(), *applied) == self.users.watched)
            .map(|(_, state)| state)
    }

    fn order(&mut self, order: Order, sources: Vec<usize>) -> Result<(), Violation> {
        let number = self.users.requests.len();
        let asked = self.history.ask();
        self.trace.event(
            self.now(),
            &[60, number as u64],
            format_args!("order {number}, {asked:?}: {order:?}"),
        );
        sources
            .iter()
            .for_each(|source| self.users.taken[*source].is_source = true);
        self.users.requests.push(Request {
            order,
            asked,
            asked_at: self.schedule.now(),
            is_open: true,
            sources,
        });
        self.give_order(number)
    }

    /// Delivers the user request `number` to the leader, unless it has been answered. It bypasses the network, so that
    /// it can't be delayed until after a metadata recovery.
    fn give_order(&mut self, number: usize) -> Result<(), Violation> {
        let request = &self.users.requests[number];
        if !request.is_open {
            return Ok(());
        }
        let leader = self.slots.iter().find(|(_, slot)| match &slot.actor {
            Some(Actor::Meta(meta)) if slot.frozen == 0 && meta.is_leader() => {
                (meta.state().incarnation(), meta.applied()) == self.users.watched
            }
            _ => false,
        });
        if let Some((leader @ Process::Meta(_), _)) = leader {
            self.deliver(*leader, Input::Order(number, request.order.clone()))?;
            self.collect_network();
        }
        Ok(())
    }

    /// Handles the leader's response to the user request `number`. A refusal fails the seed, unless faults or the
    /// requests of other users can explain it.
    pub(super) fn order_ended(&mut self, number: usize, result: Result<(), Refusal>) -> Result<(), Violation> {
        self.note(format_args!("order {number}: {result:?}"));
        let was_open = std::mem::take(&mut self.users.requests[number].is_open);
        let Some(refusal) = result.err().filter(|_| was_open) else {
            return Ok(());
        };
        self.users.count(match refusal.code {
            Code::NotAtOneInstant => "refused-instant",
            Code::GroupWaits => "refused-group-waits",
            Code::VolumeAttached | Code::StaleGeneration => "refused-in-use",
            Code::NoSpace | Code::NotEnoughDevices => "refused-no-room",
            Code::SnapshotNotFound | Code::HasClones => "refused-deletion-race",
            Code::SnapshotLocked if self.options.draw.has(Feature::Locks) => "refused-locked",
            Code::Recovering if self.options.recoveries > 0 => "refused-recovering",
            _ => return Err(self.broken("no error without a cause", format!("order {number}: {refusal}"))),
        });
        Ok(())
    }

    /// Repeats a growth that a rollback has undone, or a request to flatten that a recovery has lost.
    fn repeat_lost_requests(&mut self, volume: usize) -> Result<(), Violation> {
        let id = self.volumes[volume].created.id;
        let bytes = self.options.volumes[volume].bytes;
        let Some(record) = self.watched_state().and_then(|state| state.volumes().get(&id)) else {
            return Ok(());
        };
        if record.size_bytes < bytes && self.users.rolled_back.contains_key(&id) {
            self.grow_to(id, bytes)
        } else if self.users.flattening.contains(&id) && record.history.origin.is_some() && !record.history.flatten {
            let order = Order::Command(
                FlattenVolume {
                    volume: VolumeRef::Id(id),
                }
                .into(),
            );
            match self
                .users
                .requests
                .iter()
                .any(|request| request.is_open && request.order == order)
            {
                true => Ok(()),
                false => self.order(order, Vec::new()),
            }
        } else {
            Ok(())
        }
    }

    /// Records new snapshots, clones and rollbacks, if `process` is a metadata server that has applied new entries. The
    /// checker treats them as existing from the commit on, because any client could list them before the requester gets
    /// its response.
    pub(super) fn watch_snapshots(&mut self, process: Process) -> Result<(), Violation> {
        let (Process::Meta(_), Some(Actor::Meta(meta))) = (process, &self.slots[&process].actor) else {
            return Ok(());
        };
        let state = meta.state();
        let applied = meta.applied();
        if (state.incarnation(), applied) <= self.users.watched {
            return Ok(());
        }
        self.users.watched = (state.incarnation(), applied);
        let is_missing = |it: &&Taken| state.volumes().contains_key(&it.volume) && it.record(state).is_none();
        for at in 0..self.users.taken.len() {
            let lost = &self.users.taken[at];
            if lost.may_vanish || !is_missing(&lost) {
                continue;
            }
            let has_no_evidence = !self.recoveries.lost_states.is_empty() && self.has_left_all_devices(lost);
            if self.excused.by(SNAPSHOT_REVERTED, has_no_evidence) {
                self.users.taken[at].may_vanish = true;
                continue;
            }
            let words = format!(
                "volume {} has lost view {} with cut {}",
                lost.volume, lost.layer, lost.cut
            );
            return Err(self.broken("a snapshot stays until it is deleted", words));
        }
        let state = state.clone();
        self.check_locks(&state)?;
        for (&id, volume) in state.volumes() {
            self.note_clone(id, volume)?;
            for (layer, snapshot) in &volume.history.snapshots {
                if volume.history.rollback.as_ref().is_some_and(|last| last.head <= *layer) {
                    self.note_rollback(id, volume);
                }
                self.note_snapshot(id, *layer, snapshot);
            }
            self.note_rollback(id, volume);
        }
        Ok(())
    }

    fn note_snapshot(&mut self, volume: VolumeId, layer: Layer, snapshot: &Snapshot) {
        let now = self.now();
        let users = &mut self.users;
        let Snapshot {
            request,
            cut,
            size_bytes,
            kind,
            ..
        } = *snapshot;
        let is_new = kind == SnapshotKind::Live
            && users
                .taken
                .iter()
                .all(|it| (it.request, it.volume) != (request, volume));
        let Some(ordered) = users.request_of(request).filter(|_| is_new) else {
            return;
        };
        ordered.is_open = false;
        let span = ordered.asked_at..=now;
        let image = self
            .history
            .taken(now, ordered.asked, volume, size_bytes / BLOCK_BYTES as u64);
        let parent = users.parents.insert(volume, users.taken.len());
        let ancestors = parent.map_or(Vec::new(), |parent| {
            [&users.taken[parent].ancestors[..], &[parent]].concat()
        });
        users.taken.push(Taken {
            request,
            volume,
            layer,
            cut,
            size_bytes,
            image,
            span,
            ancestors,
            restore: users.restores.iter().rposition(|it| it.volume == volume),
            is_source: false,
            is_on_devices: false,
            stored_on: (Vec::new(), Time::ZERO),
            // The snapshot that a rollback keeps expires, and seeds about the calendar skip days.
            may_vanish: snapshot.expires_ms.is_some() && self.options.calendar,
        });
        users.count(if cut == Version::end_of(cut.generation()) {
            "taken-at-rest"
        } else {
            "taken-by-holder"
        });
        if users.taken.iter().filter(|it| it.request == request).count() == 2 {
            users.count("taken-together");
        }
        self.note(format_args!(
            "{image:?} is view {layer} of volume {volume}, with cut {cut}"
        ));
    }

    fn note_rollback(&mut self, id: VolumeId, volume: &Volume) -> Option<()> {
        let last = volume.history.rollback.as_ref()?;
        let users = &mut self.users;
        let sources = users.request_of(last.request)?.sources.clone();
        let source = sources.into_iter().find(|source| users.taken[*source].volume == id)?;
        let request = users.request_of(last.request)?;
        request.sources.retain(|other| *other != source);
        request.is_open = false;
        let asked = request.asked;
        self.history
            .restored(asked, id, users.taken[source].image, last.generation);
        users.parents.insert(id, source);
        users.restores.push(Restore {
            volume: id,
            source,
            at: self.schedule.now(),
        });
        if self.options.initiators && id == self.volumes[0].created.id {
            self.initiators.hosts.roll_back();
        }
        users.rolled_back.insert(id, last.generation);
        // A metadata recovery may lose a growth that no guest has used, and then also shrinks the snapshots taken after
        // it. So use the volume's actual size if that is smaller.
        let recovered = (self.options.recoveries > 0).then_some(volume.size_bytes);
        let size_bytes = users.taken[source].size_bytes;
        users
            .restored_sizes
            .push((id, recovered.map_or(size_bytes, |bytes| bytes.min(size_bytes))));
        users.resting.remove(&id);
        users.count("rolled-back");
        self.note(format_args!("volume {id} is rolled back: {last:?}"));
        Some(())
    }

    /// Records a new clone, so that it gets guests like any other volume.
    fn note_clone(&mut self, id: VolumeId, volume: &Volume) -> Result<(), Violation> {
        let is_meant = |request: &&mut Request| match &request.order {
            Order::Command(Command::Volume(VolumeCommand::CloneVolume(it))) => it.volume.name == volume.name,
            _ => false,
        };
        let Some(request) = self.users.requests.iter_mut().find(is_meant) else {
            return Ok(());
        };
        let Some(source) = request.sources.pop() else {
            return Ok(());
        };
        self.users.restores.push(Restore {
            volume: id,
            source,
            at: self.schedule.now(),
        });
        let source = &self.users.taken[source];
        request.is_open = false;
        self.history.restored(request.asked, id, source.image, Generation::NONE);
        let mut options = self.options.volumes[self.index_of(source.volume)].clone();
        options.bytes = volume.size_bytes;
        options
            .regions
            .retain(|(first, count)| (first + count) * BLOCK_BYTES as u64 <= volume.size_bytes);
        self.options.volumes.insert(self.volumes.len(), options);
        self.volumes.push(VolumeState {
            created: Created {
                id,
                volume: volume.clone(),
            },
        });
        self.users.count(if self.history.line_of(id).len() > 2 {
            "cloned-from-clone"
        } else {
            "cloned"
        });
        self.note(format_args!("volume {id} is a clone of {:?}", volume.history.origin));
        self.check_new_id()
    }

    pub(super) fn index_of(&self, id: VolumeId) -> usize {
        self.volumes
            .iter()
            .position(|it| it.created.id == id)
            .expect("users work with known volumes")
    }

    /// Whether a device that knew of `taken` was reverted since, and all others that knew of it are absent.
    fn has_left_all_devices(&self, taken: &Taken) -> bool {
        let (nodes, stored_at) = &taken.stored_on;
        let is_reverted = |node: &u8| {
            self.disks[usize::from(*node)]
                .reverted_at
                .is_some_and(|at| at >= *stored_at)
        };
        let is_absent = |node: &u8| self.losses.holds(Process::Node(*node));
        nodes.iter().any(is_reverted) && nodes.iter().all(|node| is_reverted(node) || is_absent(node))
    }

    /// Sets `is_on_devices` for each snapshot that all in-sync members of its volume's first group store as committed.
    fn look_for_tables(&mut self) {
        for at in 0..self.users.taken.len() {
            let taken = &self.users.taken[at];
            let keeps = |node: u8| {
                let found = self
                    .listing(node)?
                    .1
                    .into_iter()
                    .find(|found| found.volume == taken.volume)?;
                found
                    .table?
                    .table
                    .view(taken.layer)
                    .map(|view| view.cut == taken.cut && view.visibility != Visibility::Hidden)
            };
            if !taken.is_on_devices && !taken.may_vanish {
                let members = self.in_sync_nodes(self.group_at(self.index_of(taken.volume), 0));
                if let Some(nodes) = members.filter(|nodes| nodes.iter().all(|node| keeps(*node) == Some(true))) {
                    self.users.taken[at].is_on_devices = true;
                    self.users.taken[at].stored_on = (nodes, self.now());
                }
            }
        }
    }

    /// Whether the devices know of all rollbacks, and of all snapshots that were cloned or rolled back to.
    pub(super) fn are_restores_on_devices(&self) -> bool {
        let is_used = |(id, before): (&VolumeId, &Generation)| self.was_used_after(self.index_of(*id), *before);
        self.users
            .requests
            .iter()
            .all(|request| !request.is_open || request.sources.is_empty())
            && self
                .users
                .taken
                .iter()
                .all(|it| !it.is_source || it.is_on_devices || it.may_vanish)
            && self.users.rolled_back.iter().all(is_used)
    }
}
