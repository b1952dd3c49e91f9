//! Runs each long operation on a volume or a mirror together with each other one: on a healthy cluster, on full
//! devices, and with a node down. Each must finish, or give a hint that lets it finish. Afterwards the mirror must
//! still complete a round.
//!
//! The work of the first operation stands still, as if it took hours, until the second one has finished or has given a
//! hint. So the second one may wait without a word only for work of its own kind.
//!
//! `operations.rs` and `mirrors.rs` have the operations, and `operator.rs` follows their hints. `world.rs` runs the
//! clusters of `site.rs` with the movers of `mover.rs`.

mod mirrors;
mod mover;
mod operations;
mod operator;
mod site;
mod world;

use std::cell::{Cell, LazyCell};
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::future::join;

pub(super) use self::mirrors::MirrorOperation;
pub(super) use self::operations::VolumeOperation;
use self::operations::{DOWN_NODE, SNAPSHOT, SUBJECT, new_volume};
use self::operator::{Ending, Operator, Place, Unfinished, is_retry};
use self::world::{Work, World};
use super::commands;
use crate::leader::testing::OWN_ID;
use crate::limits::SILENCE_NOTED_MS;
use crate::state::backups::JobKind;
use crate::state::command::CloneVolume;
use crate::state::mirrors::tests::create_primary;
use crate::state::replicas::redundancy::tests::profile;
use crate::state::tests::{GIB, create};

/// Seconds that a fault may add to twice the usual duration of an operation.
const ALLOWANCE_SECONDS: u64 = 10;
/// Seconds for which two operations overlap if the second one needs the same kind of work as the first.
const SHARED_SECONDS: u64 = 2;
/// The quick tier runs one in this many pairs.
const QUICK_STEP: u64 = 61;
/// The quick tier runs one in this many of the operations that run alone.
const QUICK_STEP_ALONE: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    /// On the subject in the first site, which is the primary at the start.
    Volume(VolumeOperation),
    /// On the follower's copy of the subject.
    Replica(VolumeOperation),
    Mirror(MirrorOperation),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Condition {
    Healthy,
    /// The devices of this site fill up while the first operation is in progress.
    Full(usize),
    /// One of the three nodes of each site went down while the volumes were idle, so it is still listed as in sync.
    NodeDown,
    /// That node went down before the last guest ran, which has ejected it.
    NodeEjected,
    /// Each site elects a new leader while the operation is in progress.
    NewLeader,
}

impl Operation {
    fn works(self) -> &'static [Work] {
        match self {
            Operation::Volume(it) | Operation::Replica(it) => it.works(),
            Operation::Mirror(it) => it.works(),
        }
    }

    fn removes(self) -> bool {
        match self {
            Operation::Volume(it) | Operation::Replica(it) => it.removes(),
            Operation::Mirror(it) => it.removes(),
        }
    }

    fn ends_with_round(self) -> bool {
        use MirrorOperation::{Add, Failover, Follow, Sync, Throttle};
        matches!(self, Operation::Mirror(Add | Failover | Follow | Sync | Throttle))
    }

    fn on_volume(self) -> Option<VolumeOperation> {
        match self {
            Operation::Volume(it) | Operation::Replica(it) => Some(it),
            Operation::Mirror(_) => None,
        }
    }

    async fn run(self, world: &World, is_away: bool) -> Ending {
        let operator = Operator {
            world,
            place: Place::Site(0),
            is_away: &Cell::new(is_away),
        };
        match self {
            Operation::Volume(it) => it.run(operator).await,
            Operation::Replica(it) => it.run(operator.at_peer()).await,
            Operation::Mirror(it) => it.run(operator).await,
        }
    }
}

/// Has a guest attach the subject and leave.
fn use_subject(operator: Operator<'_>) {
    let id = operator.find(SUBJECT).unwrap();
    let caller = operator.site().operator.clone();
    let client = operator.site().new_client();
    drop(operator.world.attach(0, &caller, (id, client), "a guest").unwrap());
}

async fn set_up(operator: Operator<'_>, is_encrypted: bool, condition: Condition) -> Ending {
    let world = operator.world;
    for site in world.sites() {
        operator.at(Place::Site(site)).insist_on(profile(3)).await?;
    }
    operator.insist_on(create("image", GIB)).await?;
    let image = operator.find("image").unwrap();
    let layer = operator.insist(async || operator.snapshot(image, "base").await).await?;
    let volume = new_volume(&operator.state(), SUBJECT, is_encrypted.then(|| "key".into()));
    let source = (image, layer);
    operator.insist_on(CloneVolume { source, volume }).await?;
    use_subject(operator);
    let id = operator.find(SUBJECT).unwrap();
    operator.insist(async || operator.snapshot(id, SNAPSHOT).await).await?;
    let backup = async || operator.read_volume(JobKind::Backup, id).await;
    operator.insist(backup).await?;
    if world.sites().len() > 1 {
        operator.insist_on(create_primary(&[id])).await?;
        operator.at_peer().follow_mirror().await?;
    }
    // Repair workers distribute the new snapshots.
    world.sleep(3).await;
    use_subject(operator);
    if matches!(condition, Condition::NodeDown | Condition::NodeEjected) {
        world.sites().for_each(|site| world.site(site).rig.stop_node(DOWN_NODE));
        world.sleep(SILENCE_NOTED_MS.0 / 1000 + 2).await;
    }
    if condition == Condition::NodeEjected {
        use_subject(operator);
    }
    Ok(())
}

/// Returns idle clusters with the subject, which is mirrored if there are two `sites`.
fn prepared(sites: usize, is_encrypted: bool, condition: Condition) -> World {
    let world = World::new(sites);
    let operator = Operator {
        world: &world,
        place: Place::Site(0),
        is_away: &Cell::new(false),
    };
    let ending = world.run(set_up(operator, is_encrypted, condition));
    assert!(matches!(ending, Some(Ok(()))), "{ending:?} after {:?}", world.hints);
    world
}

async fn strike(world: &World, condition: Condition) {
    match condition {
        Condition::Full(site) => world.set_full(site, true).await,
        Condition::NewLeader => world.sites().for_each(|site| world.site(site).rig.elect(OWN_ID)),
        Condition::Healthy | Condition::NodeDown | Condition::NodeEjected => {}
    }
}

/// Checks the `ending` of `operation`, which may be moot only because of `other`.
fn check_ending(operation: Operation, ending: Ending, other: Option<Operation>) -> Result<(), String> {
    match ending {
        Ok(()) => Ok(()),
        Err(Unfinished::Moot(_)) if other.is_some_and(Operation::removes) => Ok(()),
        Err(Unfinished::Moot(hint)) => Err(format!("{operation:?} has lost its subject: {hint}")),
        Err(Unfinished::FalseHint(hint)) => Err(format!("{operation:?} gives a hint that can't be followed: {hint}")),
    }
}

/// Begins `first`, lets `condition` strike, and runs both operations to their ends. `stage` says what is left to do.
async fn overlap(
    world: &World,
    (first, second): (Operation, Operation),
    condition: Condition,
    stage: &Cell<&'static str>,
) -> Result<(), String> {
    let (pace, has_first_ended, last) = (&world.pace, Cell::new(false), Cell::new(first));
    let stopped = first.works().first().copied();
    pace.stopped.set(stopped);
    if stopped.is_none() {
        strike(world, condition).await;
    }
    let run_first = async {
        let ending = first.run(world, true).await;
        has_first_ended.set(true);
        last.set(first);
        ending
    };
    let run_second = async {
        if stopped.is_some() {
            world.until(|| pace.has_begun.get() || has_first_ended.get()).await;
            strike(world, condition).await;
        }
        stage.set("the second operation");
        let share = async {
            if stopped.is_some_and(|it| second.works().contains(&it)) {
                world.sleep(SHARED_SECONDS).await;
                pace.resume();
            }
        };
        let (ending, ()) = join(second.run(world, false), share).await;
        pace.resume();
        stage.set("the first operation");
        last.set(second);
        ending
    };
    let endings = join(run_first, run_second).await;
    let has_synced = endings.0.is_ok() && endings.1.is_ok() && last.get().ends_with_round();
    check_ending(first, endings.0, Some(second))?;
    check_ending(second, endings.1, Some(first))?;
    if !has_synced && world.sites().all(|site| !world.state(site).mirrors().is_empty()) {
        stage.set("the next round");
        let sync = Operation::Mirror(MirrorOperation::Sync);
        check_ending(sync, sync.run(world, false).await, None)?;
    }
    Ok(())
}

/// Runs a pair in `world`, and describes its failure.
fn run_pair(world: &World, pair: (Operation, Operation), condition: Condition) -> Result<(), String> {
    let stage = Cell::new("the start of the first operation");
    let result = catch_unwind(AssertUnwindSafe(|| world.run(overlap(world, pair, condition, &stage))));
    let failure = match result {
        Ok(Some(result)) => result,
        Ok(None) => Err(format!("{} is stuck", stage.get())),
        Err(_) => Err("it panics".to_string()),
    };
    let hints = world.hints.borrow();
    let last = &hints[hints.len().saturating_sub(2)..];
    failure.map_err(|why| {
        format!(
            "{condition:?}, {:?}, then {:?}: {why}; the last hints: {last:?}",
            pair.0, pair.1
        )
    })
}

/// Runs `pairs` in as many `sites`. The quick tier runs a sample.
fn overlap_all(sites: usize, pairs: Vec<(Operation, Operation)>, condition: Condition) {
    let worlds = [false, true].map(|is_encrypted| LazyCell::new(move || prepared(sites, is_encrypted, condition)));
    let step = cairn_testkit::seeds(QUICK_STEP, 1) as usize;
    let failures = pairs.into_iter().step_by(step).filter_map(|pair| {
        let is_encrypted = [pair.0, pair.1]
            .map(Operation::on_volume)
            .contains(&Some(VolumeOperation::Rekey));
        run_pair(&worlds[usize::from(is_encrypted)].fork(), pair, condition).err()
    });
    let failures = Vec::from_iter(failures);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn volume_operations() -> Vec<Operation> {
    commands::volume_operations()
        .into_iter()
        .map(Operation::Volume)
        .collect()
}

fn mirror_operations() -> Vec<Operation> {
    commands::mirror_operations()
        .into_iter()
        .map(Operation::Mirror)
        .collect()
}

fn pairs_of(all: &[Operation]) -> impl Iterator<Item = (Operation, Operation)> {
    all.iter().flat_map(|first| all.iter().map(|second| (*first, *second)))
}

fn overlap_on_volume(condition: Condition) {
    overlap_all(1, pairs_of(&volume_operations()).collect(), condition);
}

/// Pairs each operation on the mirror with each other one, and with those on its member at both sites.
fn overlap_on_mirror(condition: Condition) {
    let at_follower = commands::volume_operations()
        .into_iter()
        .filter(|it| it.applies_to_follower());
    let at_follower = at_follower.map(Operation::Replica).collect();
    let all = [mirror_operations(), volume_operations(), at_follower].concat();
    let pairs = pairs_of(&all).filter(|(first, second)| first.on_volume().and(second.on_volume()).is_none());
    overlap_all(2, pairs.collect(), condition);
}

#[test]
fn volume_operations_overlap_on_a_healthy_cluster() {
    overlap_on_volume(Condition::Healthy);
}

#[test]
fn volume_operations_overlap_on_full_devices() {
    overlap_on_volume(Condition::Full(0));
}

#[test]
fn volume_operations_overlap_with_a_node_down() {
    overlap_on_volume(Condition::NodeDown);
}

#[test]
fn mirror_operations_overlap_on_healthy_clusters() {
    overlap_on_mirror(Condition::Healthy);
}

#[test]
fn mirror_operations_overlap_with_a_full_primary() {
    overlap_on_mirror(Condition::Full(0));
}

#[test]
fn mirror_operations_overlap_with_a_full_follower() {
    overlap_on_mirror(Condition::Full(1));
}

#[test]
fn mirror_operations_overlap_with_a_node_down_at_each_site() {
    overlap_on_mirror(Condition::NodeDown);
}

/// Returns the seconds that `operation` takes alone. Fails if it is refused.
fn duration(world: &World, operation: Operation, condition: Condition) -> Result<u64, String> {
    let run = join(operation.run(world, false), async {
        world.sleep(1).await;
        strike(world, condition).await;
    });
    let (ending, ()) = world.run(run).ok_or("it is stuck")?;
    check_ending(operation, ending, None)?;
    let refusal = world.hints.take().into_iter().find(|it| !is_retry(it));
    refusal.map_or(Ok(world.seconds.get()), |hint| Err(format!("it is refused: {hint}")))
}

/// Checks that no operation is refused under a fault, or takes more than twice its usual time plus the allowance.
fn assert_all_keep_pace(sites: usize, operations: &[Operation], faults: &[Condition]) {
    let worlds_for = |condition| [false, true].map(|it| LazyCell::new(move || prepared(sites, it, condition)));
    let healthy = worlds_for(Condition::Healthy);
    let faulty = Vec::from_iter(faults.iter().map(|it| (*it, worlds_for(*it))));
    let mut failures = Vec::new();
    for &operation in operations
        .iter()
        .step_by(cairn_testkit::seeds(QUICK_STEP_ALONE, 1) as usize)
    {
        let index = usize::from(operation.on_volume() == Some(VolumeOperation::Rekey));
        let usual = duration(&healthy[index].fork(), operation, Condition::Healthy);
        let Ok(usual) = usual else {
            failures.push(format!("{operation:?}: {usual:?}"));
            continue;
        };
        for (fault, worlds) in &faulty {
            // The operator of such an operation is told to start the node, which takes its own time.
            let starts_node = operation.on_volume().is_some_and(VolumeOperation::needs_all_hosts);
            match duration(&worlds[index].fork(), operation, *fault) {
                Ok(_) if starts_node && *fault != Condition::NewLeader => {}
                Ok(seconds) if seconds <= 2 * usual + ALLOWANCE_SECONDS => {}
                result => failures.push(format!("{fault:?}, {operation:?}: {result:?} instead of {usual} s")),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

const FAULTS: [Condition; 3] = [Condition::NodeDown, Condition::NodeEjected, Condition::NewLeader];

#[test]
fn volume_operations_keep_pace_with_a_node_down_or_a_new_leader() {
    assert_all_keep_pace(1, &volume_operations(), &FAULTS);
}

#[test]
fn mirror_operations_keep_pace_with_a_node_down_or_a_new_leader() {
    assert_all_keep_pace(2, &mirror_operations(), &FAULTS);
}
