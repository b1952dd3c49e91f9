//! The random actions of simulated users: taking, reading, deleting, rolling back to and cloning snapshots, and
//! flattening clones.

use std::time::Duration;

use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::state::command::{CloneVolume, CreateVolume, DeleteSnapshots, RollBack, VolumeSettings};
use cairn_meta::state::history::{RollbackTarget, SnapshotOptions};
use cairn_meta::state::identity::IdentitySource;
use cairn_meta::state::model::Volume;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::CHUNK_BYTES;
use cairn_testkit::rng::Rng;

use super::Taken;
use crate::checker::history::Violation;
use crate::initiators::BLOCKS;
use crate::sim::actors::meta::Order;
use crate::sim::options::{BYTES_PER_GROUP, Focus};
use crate::sim::world::World;

/// Average number of user actions (deeds) in the phase with faults.
const DEEDS: u32 = 48;
/// Users take no further action once they have made this many requests (orders) in a seed.
const ORDERS_MAX: usize = 60;
/// Users request no further snapshot while this many of their requests are unanswered.
const OPEN_MAX: usize = 3;
/// Maximum number of random draws to find a user action that is possible in the current state.
const DRAWS_MAX: usize = 4;
/// Users create no further clone once the seed has this many volumes.
const VOLUMES_MAX: usize = 4;
/// A clone is flattened only if its origin snapshot has at most this many bytes. A larger one would take most of the
/// seed's CPU time.
const FLATTEN_BYTES_MAX: u64 = 5 * CHUNK_BYTES;
/// Maximum time for which users keep a volume without a guest, in order to take a snapshot of it or roll it back.
const REST: Duration = Duration::from_millis(2500);

/// One kind of user action on snapshots. Returns `None` if the action is not possible in the current state.
type Deed = fn(&mut World) -> Option<Result<(), Violation>>;

/// All user actions. Each has the share of the seeds with `Focus::Mixed` that enable it (per thousand), and its weight
/// for each [`Focus`].
const ALL: [(Deed, u32, [u32; 5]); 11] = [
    (World::take_one, 1000, [6, 8, 0, 3, 4]),
    (World::take_several, 600, [4, 0, 10, 1, 0]),
    (World::take_at_rest, 400, [1, 0, 0, 0, 2]),
    (World::read_one, 1000, [5, 4, 6, 2, 3]),
    (World::probe_one, 1000, [2, 1, 1, 1, 1]),
    (World::delete_one, 850, [7, 8, 2, 3, 12]),
    (World::roll_back, 500, [4, 0, 0, 1, 5]),
    (World::clone_one, 450, [3, 0, 0, 5, 0]),
    (World::flatten_one, 800, [8, 0, 0, 4, 0]),
    (World::strand_one, 500, [3, 6, 2, 4, 1]),
    (World::lock_one, 500, [2, 1, 0, 0, 0]),
];

pub(super) fn weights(focus: Focus, rng: &mut Rng) -> Vec<u32> {
    let mut is_done = |odds| focus != Focus::Mixed || rng.permille(odds);
    ALL.iter()
        .map(|(_, odds, weights)| if is_done(*odds) { weights[focus as usize] } else { 0 })
        .collect()
}

impl World {
    /// Performs one random user action, and returns the time until the next. A third of the pauses are very short, so
    /// that actions overlap.
    pub(super) fn do_deed(&mut self) -> Result<Duration, Violation> {
        if self.users.requests.len() < ORDERS_MAX && !self.recoveries.is_calm {
            (0..DRAWS_MAX)
                .find_map(|_| ALL[self.users.rng.weighted(&self.users.weights)].0(self))
                .transpose()?;
        }
        let mean = if self.users.rng.permille(330) {
            self.options.network.delay * 20
        } else {
            self.options.faulty * 3 / (2 * DEEDS)
        };
        // Each metadata recovery makes the phase with faults longer, so spread the actions further apart.
        Ok(self.users.rng.spread(mean * (1 + u32::from(self.options.recoveries))))
    }

    pub(super) fn record_of(&self, id: VolumeId) -> Option<&Volume> {
        self.watched_state()?.volumes().get(&id)
    }

    /// Returns the snapshots that the metadata still has, as indexes of `Users::taken`.
    pub(super) fn living(&self) -> Vec<usize> {
        let state = self.watched_state();
        let lives = |at: &usize| state.is_some_and(|state| self.users.taken[*at].record(state).is_some());
        (0..self.users.taken.len()).filter(lives).collect()
    }

    pub(super) fn any_snapshot(&mut self, fits: impl Fn(&Taken) -> bool) -> Option<usize> {
        let mut all = self.living();
        all.retain(|at| fits(&self.users.taken[*at]));
        (!all.is_empty()).then(|| *self.users.rng.pick(&all))
    }

    /// Picks a volume for a snapshot, unless too many orders are open.
    fn any_volume(&mut self) -> Option<VolumeId> {
        let open = self.users.requests.iter().filter(|request| request.is_open).count();
        (open < OPEN_MAX).then(|| self.users.rng.pick(&self.volumes).created.id)
    }

    pub(super) fn take(&mut self, mut volumes: Vec<VolumeId>) -> Result<(), Violation> {
        volumes.retain(|id| self.record_of(*id).is_some());
        if volumes.is_empty() {
            return Ok(());
        }
        let names = volumes
            .into_iter()
            .map(|id| (id, format!("order-{}", self.users.requests.len())))
            .collect();
        let details = SnapshotOptions {
            id: self.users.next_id(),
            ..SnapshotOptions::default()
        };
        self.order(Order::Job(JobRequest::Snapshots { names, details }), Vec::new())
    }

    fn take_one(&mut self) -> Option<Result<(), Violation>> {
        let volume = self.any_volume()?;
        Some(self.take(vec![volume]))
    }

    fn take_several(&mut self) -> Option<Result<(), Violation>> {
        let first = self.any_volume().filter(|_| self.volumes.len() > 1)?;
        let all = self.volumes.iter().map(|volume| volume.created.id);
        let chosen = all.filter(|id| *id == first || self.users.rng.permille(800)).collect();
        self.delay_a_client();
        Some(self.take(chosen))
    }

    fn take_at_rest(&mut self) -> Option<Result<(), Violation>> {
        let volume = self.any_volume()?;
        self.users
            .resting
            .insert(volume, self.schedule.now() + self.users.rng.span(Duration::ZERO, REST));
        Some(self.stop_guests(volume).and_then(|()| self.take(vec![volume])))
    }

    fn stop_guests(&mut self, id: VolumeId) -> Result<(), Violation> {
        let mut sessions = self.open_sessions();
        sessions.retain(|session| self.sessions[*session].volume == self.index_of(id));
        sessions.into_iter().try_for_each(|session| self.close(session))
    }

    fn read_one(&mut self) -> Option<Result<(), Violation>> {
        let newest = self.living().pop().filter(|_| self.users.rng.permille(500));
        newest
            .or_else(|| self.any_snapshot(|_| true))
            .map(|snapshot| self.read_snapshot(snapshot))
    }

    fn probe_one(&mut self) -> Option<Result<(), Violation>> {
        (!self.users.taken.is_empty()).then(|| self.probe_snapshots())
    }

    fn delete_one(&mut self) -> Option<Result<(), Violation>> {
        let at = self.any_snapshot(|_| true)?;
        let taken = &mut self.users.taken[at];
        let may_be_lost = self.options.recoveries > 0 && !taken.is_on_devices;
        let is_known = match self.options.initiators {
            true => self.history.seen(taken.image).len() >= BLOCKS,
            false => self.history.is_known(taken.image),
        };
        if taken.is_source && (may_be_lost || !is_known) {
            return Some(self.read_snapshot(at));
        }
        taken.may_vanish = true;
        let keep_bookmark = self.users.rng.permille(250);
        let snapshots = vec![(taken.volume, taken.layer)];
        self.users.deleted.extend(&snapshots);
        let command = DeleteSnapshots {
            snapshots,
            keep_bookmark,
            when_unused: !keep_bookmark,
            ..Default::default()
        };
        Some(self.order(Order::Command(command.into()), Vec::new()))
    }

    fn roll_back(&mut self) -> Option<Result<(), Violation>> {
        let first = self
            .any_snapshot(|it| !it.may_vanish)
            .filter(|_| !self.users.is_careful)?;
        let volume = self.users.taken[first].volume;
        let second = self.any_snapshot(|it| !it.may_vanish && it.volume != volume);
        let sources: Vec<usize> = second
            .filter(|_| self.users.rng.permille(200))
            .into_iter()
            .chain([first])
            .collect();
        let force = self.options.has_faults() && self.users.rng.permille(500);
        let mut targets = Vec::new();
        for source in &sources {
            let Taken {
                volume,
                layer: snapshot,
                ..
            } = self.users.taken[*source];
            let record = self.record_of(volume).expect("it has a living snapshot");
            targets.push(RollbackTarget {
                volume,
                snapshot,
                generation: record.generation,
                head: record.layer,
            });
            self.users.resting.insert(volume, self.schedule.now() + REST);
            if (!force || self.users.rng.permille(300))
                && let Err(broken) = self.stop_guests(volume)
            {
                return Some(Err(broken));
            }
        }
        let rollback = RollBack {
            id: self.users.next_id(),
            targets,
            force,
            keep_undone: self.users.rng.permille(600),
        };
        Some(self.order(Order::Job(JobRequest::RollBack(rollback)), sources))
    }

    pub(super) fn clone_one(&mut self) -> Option<Result<(), Violation>> {
        let is_allowed = !self.users.is_careful && self.options.volumes.len() < VOLUMES_MAX;
        let at = self.any_snapshot(|it| !it.may_vanish).filter(|_| is_allowed)?;
        // Sometimes make the clone much larger than its origin, so that it has a different layout of groups.
        let more_bytes = *self.users.rng.pick(&[0, 0, 2 * BYTES_PER_GROUP]);
        Some(self.clone_snapshot(at, more_bytes))
    }

    /// Requests a clone of at least `min_bytes` from the snapshot with index `at` in `Users::taken`.
    pub(super) fn clone_snapshot(&mut self, at: usize, min_bytes: u64) -> Result<(), Violation> {
        let Taken { volume: id, layer, .. } = self.users.taken[at];
        let source = self.record_of(id).expect("it has a living snapshot");
        let size_bytes = source
            .extent_bytes()
            .max(source.history.snapshots[&layer].size_bytes)
            .max(min_bytes);
        let volume = CreateVolume {
            force: true,
            name: format!("clone-{}", self.users.requests.len()),
            size_bytes,
            layout: self.options.volumes[self.index_of(id)].layout(size_bytes),
            tenant: String::new(),
            settings: VolumeSettings {
                replicas: source.replicas,
                write_quorum: source.write_quorum,
                allow_single_replica: source.allow_single_replica,
                spread: source.spread,
                ..Default::default()
            },
            unresponsive: self.gone_devices(),
            identity: IdentitySource::Fresh,
        };
        let source = (id, layer);
        self.order(Order::Command(CloneVolume { source, volume }.into()), vec![at])
    }

    fn flatten_one(&mut self) -> Option<Result<(), Violation>> {
        let fits = |id: &VolumeId| {
            let origin = self.record_of(*id).and_then(|volume| volume.history.origin);
            origin.is_some_and(|origin| origin.size_bytes <= FLATTEN_BYTES_MAX) && !self.users.flattening.contains(id)
        };
        let id = self
            .volumes
            .iter()
            .map(|it| it.created.id)
            .find(fits)
            .filter(|_| !self.options.model_store)?;
        self.users.flattening.insert(id);
        Some(Ok(()))
    }
}
