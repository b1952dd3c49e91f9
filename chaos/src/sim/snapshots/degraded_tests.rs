//! Each long operation on idle volumes, with one of three nodes down or under a new leader (rules RW1 to RW3).
//!
//! Repair workers do this work, and each node has only a few. So an operator runs the operation on more volumes in a
//! row than the cluster has workers. That may take twice the virtual time that it takes without the fault, plus 10 s.

use std::time::Duration;

use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::state::backups::{JobKind, JobSpec, RestoreOptions};
use cairn_meta::state::command::{CancelJob, CreateMirror, DeleteSnapshots, QueueRestoreInPlace, RollBack};
use cairn_meta::state::history::{RequestId, RollbackTarget, SnapshotOptions};
use cairn_meta::state::model::Volume;
use cairn_meta::state::replicas::redundancy::Redundancy;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::CHUNK_BYTES;
use cairn_proto::planted::Planted;

use crate::checker::history::Violation;
use crate::sim::actors::Actor;
use crate::sim::actors::meta::Order;
use crate::sim::actors::mover::STORE;
use crate::sim::guest::Plan;
use crate::sim::nemesis::FaultKind;
use crate::sim::network::NetworkOptions;
use crate::sim::options::Options;
use crate::sim::process::Process;
use crate::sim::swarm::Scenario;
use crate::sim::trace::{Keep, Trace};
use crate::sim::world::World;

const VOLUMES: usize = 10;
/// Time that a fault may add to twice the usual duration.
const ALLOWANCE: Duration = Duration::from_secs(10);
/// An operation that takes longer than this counts as hung.
const HANG_BOUND: Duration = Duration::from_secs(300);
/// Time in which the leader notices that a node is down, and the workers of earlier operations leave.
const QUIET_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Snapshot,
    /// Runs on full devices, and ends when they know of the deletion, because only then do they free the space.
    DeleteSnapshot,
    RollBack,
    /// Clones a snapshot and flattens the clone, as `volume copy` does.
    Copy,
    Grow,
    /// From three replicas to two.
    LowerReplicas,
    /// The client of all volumes dies. Ends when a worker has compared the replicas, and made them equal.
    Equalise,
    /// Ends when the devices have confirmed the snapshot, so that a mover may read it.
    Backup,
    /// Follows a growth, which leaves the replicas unequal. It is cancelled, and ends with its rollback.
    RestoreInPlace,
    /// The primary's part in a round, which ends like a backup.
    MirrorPoint,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Condition {
    Healthy,
    /// The node went down before the last guests ran, so they have ejected it.
    NodeEjected,
    /// The node went down while the volumes were idle, so the metadata still lists it as in sync.
    NodeDown,
    /// The leader dies as soon as the first operation is requested.
    NewLeader,
}

fn start_cluster(planted: Planted) -> Result<World, Violation> {
    let mut options = Options {
        metas: 3,
        nodes: 3,
        clients: 1,
        snapshots: true,
        rebuild_after: Duration::from_secs(3600),
        network: NetworkOptions::calm(Duration::from_micros(100)),
        planted,
        ..Options::new(1, &Scenario::Calm.with(&[]))
    };
    let mut volume = options.volumes[0].clone();
    (volume.bytes, volume.regions) = (CHUNK_BYTES, vec![(0, 4)]);
    (volume.gains_groups, volume.allow_single_replica) = (false, false);
    options.volumes = vec![volume; VOLUMES];
    options.set_copies(3);
    options.faults.weights = FaultKind::ALL.map(|_| 0);
    let mut world = World::new(options, Trace::new(Keep::Hash));
    world.set_up()?;
    world.begin_snapshots();
    Ok(world)
}

impl World {
    fn await_end(&mut self, what: &str, has_ended: impl Fn(&World) -> bool) -> Result<(), Violation> {
        self.collect_network();
        let is_over = |world: &mut World| world.users.requests.iter().all(|it| !it.is_open) && has_ended(world);
        match self.run_until(HANG_BOUND, is_over)? {
            true => Ok(()),
            false => Err(self.broken("each operation ends", format!("{what} hangs"))),
        }
    }

    /// Starts a guest that writes `block` of `volume`, and returns its session.
    fn start_writer(&mut self, volume: usize, block: u64) -> Result<usize, Violation> {
        let session = self.open(0, volume)?;
        self.collect_network();
        self.complete()?;
        self.submit(session, Plan::write(block, 1))?;
        self.collect_network();
        self.complete()?;
        Ok(session)
    }

    /// Has a guest write one block of each volume, and leave.
    fn write_each_volume(&mut self, block: u64) -> Result<(), Violation> {
        for volume in 0..VOLUMES {
            let session = self.start_writer(volume, block)?;
            self.close(session)?;
            self.collect_network();
            self.complete()?;
        }
        Ok(())
    }

    fn take_node_down(&mut self) -> Result<(), Violation> {
        self.kill(Process::Node(0), true);
        self.kill(Process::RepairWorker(0), true);
        self.losses.away.insert(0);
        self.pass(QUIET_TIME)
    }

    fn kill_leader(&mut self) {
        let is_leader = |actor: &Actor| matches!(actor, Actor::Meta(meta) if meta.is_leader());
        let leader = self
            .slots
            .iter()
            .find(|(_, slot)| slot.actor.as_ref().is_some_and(is_leader));
        self.kill(*leader.expect("there is a leader").0, true);
    }

    /// Runs `operation` on the volume with index `volume`, whose first snapshot has the same index in `Users::taken`.
    /// Calls `meanwhile` after the first request.
    fn run_operation(
        &mut self,
        operation: Operation,
        volume: usize,
        meanwhile: impl FnOnce(&mut World),
    ) -> Result<(), Violation> {
        let what = format!("{operation:?} of volume {volume}");
        let id = self.volumes[volume].created.id;
        let record = self.record_of(id).expect("the volume exists").clone();
        let has =
            |world: &World, id: VolumeId, property: &dyn Fn(&Volume) -> bool| world.record_of(id).is_some_and(property);
        match operation {
            Operation::Snapshot => {
                self.take(vec![id])?;
                meanwhile(self);
                self.await_end(&what, |world| has(world, id, &|it| it.history.snapshots.len() == 2))
            }
            Operation::DeleteSnapshot => {
                let snapshot = self.users.taken[volume].layer;
                self.users.taken[volume].may_vanish = true;
                self.users.deleted.insert((id, snapshot));
                let command = DeleteSnapshots {
                    snapshots: vec![(id, snapshot)],
                    ..Default::default()
                };
                self.order(Order::Command(command.into()), Vec::new())?;
                meanwhile(self);
                self.await_end(&what, |world| {
                    has(world, id, &|it| {
                        it.snapshot(snapshot).is_err() && !it.history.is_table_pending()
                    })
                })
            }
            Operation::RollBack => {
                let rollback = RollBack {
                    id: self.users.next_id(),
                    targets: vec![RollbackTarget {
                        volume: id,
                        snapshot: self.users.taken[volume].layer,
                        generation: record.generation,
                        head: record.layer,
                    }],
                    force: false,
                    keep_undone: true,
                };
                self.order(Order::Job(JobRequest::RollBack(rollback)), vec![volume])?;
                meanwhile(self);
                self.await_end(&what, |world| world.users.has_rolled_back(id))
            }
            Operation::Copy => {
                let index = self.volumes.len();
                self.clone_snapshot(volume, 0)?;
                meanwhile(self);
                self.await_end(&what, |world| world.volumes.len() > index)?;
                let clone = self.volumes[index].created.id;
                self.users.flattening.insert(clone);
                self.await_end(&what, |world| has(world, clone, &|it| it.history.origin.is_none()))
            }
            Operation::Grow => {
                self.grow_to(id, 2 * CHUNK_BYTES)?;
                meanwhile(self);
                self.await_end(&what, |world| has(world, id, &|it| it.size_bytes == 2 * CHUNK_BYTES))
            }
            Operation::Equalise => {
                if volume == 0 {
                    (0..VOLUMES).try_for_each(|volume| self.start_writer(volume, 2).map(drop))?;
                    self.kill(Process::Client(0), false);
                }
                meanwhile(self);
                self.await_end(&what, |world| has(world, id, &|it| it.replicas_equal))
            }
            Operation::LowerReplicas => {
                let target = Redundancy::majority(2);
                self.request_redundancy(volume, target)?;
                self.await_end(&what, |world| has(world, id, &|it| it.revision > record.revision))?;
                meanwhile(self);
                self.await_end(&what, |world| has(world, id, &|it| it.redundancy() == target))
            }
            Operation::Backup | Operation::MirrorPoint => {
                let request = match operation {
                    Operation::Backup => backup_request(id),
                    _ => self.create_mirror(id)?,
                };
                self.order(Order::Job(request), Vec::new())?;
                meanwhile(self);
                let is_confirmed = |it: &Volume| it.snapshot(record.layer).is_ok_and(|it| !it.is_unconfirmed());
                self.await_end(&what, |world| has(world, id, &is_confirmed))
            }
            Operation::RestoreInPlace => {
                self.run_operation(Operation::Grow, volume, (|_| ()) as fn(&mut World))?;
                self.order(Order::Command(restore_in_place(id, &record).into()), Vec::new())?;
                meanwhile(self);
                self.await_end(&what, |world| has(world, id, &|it| it.history.import.is_some()))?;
                let jobs = &self.watched_state().expect("there is a leader").backups().open;
                let job = *jobs.keys().next().expect("the restore is queued");
                self.order(Order::Command(CancelJob { id: job }.into()), Vec::new())?;
                self.await_end(&what, |world| has(world, id, &|it| it.history.import.is_none()))
            }
        }
    }

    /// Creates a mirror of volume `id`, and returns the request for its first point.
    fn create_mirror(&mut self, id: VolumeId) -> Result<JobRequest, Violation> {
        let name = format!("m{id}");
        let create = CreateMirror {
            name: name.clone(),
            peer: "peer".into(),
            volumes: vec![id],
            ..CreateMirror::default()
        };
        self.order(Order::Command(create.into()), Vec::new())?;
        let point = |world: &World| world.watched_state()?.point_request(&name, id.0).ok();
        self.await_end("the creation of a mirror", |world| point(world).is_some())?;
        let (names, details) = point(self).expect("the mirror exists");
        Ok(JobRequest::Snapshots { names, details })
    }
}

/// Returns an id that the users' own requests do not have, so that the leader may delete the request's snapshot.
fn job_request_id(id: VolumeId) -> RequestId {
    RequestId(u128::from(id.0).to_le_bytes())
}

fn backup_request(id: VolumeId) -> JobRequest {
    let job = JobSpec {
        store: STORE.into(),
        ..JobSpec::default()
    };
    let details = SnapshotOptions {
        id: job_request_id(id),
        job: Some(Box::new(job)),
        ..SnapshotOptions::default()
    };
    let names = vec![(id, "backup".to_string())];
    JobRequest::Snapshots { names, details }
}

fn restore_in_place(id: VolumeId, volume: &Volume) -> QueueRestoreInPlace {
    let restore = RestoreOptions {
        target: volume.name.clone(),
        ..RestoreOptions::default()
    };
    let spec = JobSpec {
        kind: JobKind::Restore,
        store: STORE.into(),
        restore: Some(restore),
        ..JobSpec::default()
    };
    QueueRestoreInPlace {
        request: job_request_id(id),
        spec: Box::new(spec),
        volume: id,
        size_bytes: volume.size_bytes,
    }
}

/// Returns the virtual time that `operation` takes for all volumes in a row.
fn duration(operation: Operation, condition: Condition, planted: Planted) -> Result<Duration, Violation> {
    let mut world = start_cluster(planted)?;
    world.write_each_volume(0)?;
    // A worker that has a snapshot table to distribute never waits for missing replicas, which would hide a stall.
    let with_snapshot = if matches!(operation, Operation::Equalise) {
        0
    } else {
        VOLUMES
    };
    for volume in 0..with_snapshot {
        world.take(vec![world.volumes[volume].created.id])?;
        world.await_end("the first snapshot", |world| world.users.taken.len() > volume)?;
    }
    if condition == Condition::NodeEjected {
        world.take_node_down()?;
    }
    world.write_each_volume(1)?;
    if matches!(operation, Operation::DeleteSnapshot) {
        let first = u8::from(condition == Condition::NodeEjected);
        (first..3).for_each(|node| world.fill(node, true));
    }
    world.pass(QUIET_TIME)?;
    if condition == Condition::NodeDown {
        world.take_node_down()?;
    }
    let start = world.now();
    for volume in 0..VOLUMES {
        world.run_operation(operation, volume, |world| {
            if condition == Condition::NewLeader && volume == 0 {
                world.kill_leader();
            }
        })?;
    }
    assert!(world.errors.is_empty(), "{:?}", world.errors);
    Ok(world.now().saturating_since(start))
}

/// Describes each condition under which `operation` hangs, or takes too long.
fn delays(operation: Operation, planted: Planted) -> Vec<String> {
    let usual = duration(operation, Condition::Healthy, planted).expect("it works on a healthy cluster");
    let delay = |condition| match duration(operation, condition, planted) {
        Ok(time) if time <= 2 * usual + ALLOWANCE => None,
        Ok(time) => Some(format!("{condition:?}: {time:?} instead of {usual:?}")),
        Err(violation) => Some(format!("{condition:?}: {violation:?}")),
    };
    let conditions = [Condition::NodeEjected, Condition::NodeDown, Condition::NewLeader];
    conditions.into_iter().filter_map(delay).collect()
}

fn assert_keeps_pace(operation: Operation) {
    if cairn_testkit::runs_long_tests() {
        assert_eq!(delays(operation, Planted::Nothing), Vec::<String>::new());
    }
}

#[test]
fn snapshots_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::Snapshot);
}

#[test]
fn snapshot_deletions_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::DeleteSnapshot);
}

#[test]
fn rollbacks_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::RollBack);
}

#[test]
fn copies_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::Copy);
}

#[test]
fn growths_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::Grow);
}

#[test]
fn lowerings_of_replicas_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::LowerReplicas);
}

#[test]
fn comparisons_after_a_client_crash_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::Equalise);
}

#[test]
fn backups_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::Backup);
}

#[test]
fn restores_in_place_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::RestoreInPlace);
}

#[test]
fn points_of_mirrors_keep_pace_on_a_degraded_cluster() {
    assert_keeps_pace(Operation::MirrorPoint);
}

#[test]
fn worker_that_awaits_missing_replicas_delays_comparisons_while_a_node_is_down() {
    if cairn_proto::planted::BUILT_IN && cairn_testkit::runs_long_tests() {
        let delays = delays(Operation::Equalise, Planted::WorkerAwaitsMissing);
        assert!(delays.iter().any(|it| it.starts_with("NodeDown")), "{delays:?}");
    }
}
