//! Tests guarantee 8 on the production code by enumerating the single faults of one disk around a power cut.
//!
//! In each [`Case`], a guest writes to a volume with the replicas a, b and c. The power fails just after its last write
//! is acknowledged, and a fault hits the disk of a. The three nodes then return one by one, and the guest reads all
//! blocks after each return. Every read must be right, unless an exception of the guarantee applies.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cairn_meta::state::events::EventDetails;
use cairn_proto::disk::DeviceBlock;
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_proto::planted::Planted;
use cairn_storage_node::testing::store::image::{Kind, structures_on};

use super::excuses::{LATE_WRITES_DISMISSED, OPERATOR_NEEDED};
use super::guest::Plan;
use super::network::NetworkOptions;
use super::options::{Ending, Options};
use super::process::Process;
use super::run::{Report, run_script};
use super::swarm::{Feature, Scenario};
use super::trace::Keep;
use super::world::{SessionPhase, World};
use crate::batch::Tally;
use crate::checker::history::{Checked, Violation};
use crate::checker::pattern::content_of;

/// The guest uses the blocks below this number. Its last write goes to the last one.
const BLOCKS: u64 = 4;
/// Number of writes before the faults begin. It is enough for several checkpoints of the store.
const EARLIER_WRITES: u64 = 60;
const REBUILD_AFTER: Duration = Duration::from_secs(45);
/// Time between the returns of two nodes. It is long enough for the holder to eject a node that is still missing.
const RETURN_GAP: Duration = Duration::from_secs(15);
/// Time within which the metadata servers record a device's current commit number.
const REPORT_INTERVAL: Duration = Duration::from_secs(35);
/// Time within which each step that does not wait for a device must end.
const STEP_BOUND: Duration = Duration::from_secs(120);

/// The kind of blocks that a fault hits on the faulty disk, which holds replica a.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The guest's data, except that of the last commit.
    Data,
    /// The guest's data in the last commit.
    LastCommitData,
    /// The log record of the last commit.
    LastCommitRecord,
    /// The log record of the commit before the last one.
    OlderLog,
    /// All pages of the index and of the free-space map.
    Index,
    /// The header of the newest checkpoint.
    CheckpointHeader,
    /// The directory of the newest checkpoint.
    CheckpointDirectory,
    /// The first copy of the superblock.
    Superblock,
}

/// The way in which the targeted blocks of the faulty disk are damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockFault {
    /// One bit has flipped.
    BitFlip,
    /// The last write of the block was lost.
    LostWrite,
    /// The last write of the block's first sector was lost.
    StaleSector,
    /// A write for another place has landed on the block.
    MisdirectedWrite,
    /// The next read of the block returns the content of another place.
    MisdirectedRead,
    /// Reads of the block fail.
    BadSector,
}

/// The fault that hits the disk of replica a.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The blocks of one kind are damaged in one way.
    Blocks(Target, BlockFault),
    /// The disk returns to its state before the last few writes.
    Reverted(Witness),
}

/// The evidence from which the cluster can detect that a reverted disk has lost writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Witness {
    /// The metadata servers have recorded a commit number that includes the lost writes, because the power fails long
    /// after them.
    Meta,
    /// The node of replica b is frozen instead of losing power, so it remembers its watermark: the version up to which
    /// all members had all writes.
    Watermark,
    /// No evidence of the lost writes remains, unless a checkpoint of replica b has happened to store its watermark.
    Nobody,
}

/// The state of the third replica, c, during the last few writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ThirdReplica {
    /// Replica c receives the writes.
    InSync,
    /// Replica c is frozen, and is still a member.
    Lagging,
    /// Replica c is down, and was ejected.
    Ejected,
}

/// One combination of the enumeration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Case {
    /// The fault that hits the disk of replica a.
    pub fault: Fault,
    /// The state of replica c during the last few writes.
    pub third: ThirdReplica,
    /// The order in which the nodes return after the power cut. 0, 1 and 2 stand for the replicas a, b and c.
    pub order: [usize; 3],
    /// Whether the last node returns only after `rebuild-after`.
    pub is_last_overdue: bool,
}

impl Case {
    /// Returns all cases.
    pub fn all() -> Vec<Case> {
        use {BlockFault as F, Target as T, ThirdReplica as C};
        let targets = [
            T::Data,
            T::LastCommitData,
            T::LastCommitRecord,
            T::OlderLog,
            T::Index,
            T::CheckpointHeader,
            T::CheckpointDirectory,
            T::Superblock,
        ];
        let kinds = [
            F::BitFlip,
            F::LostWrite,
            F::StaleSector,
            F::MisdirectedWrite,
            F::MisdirectedRead,
            F::BadSector,
        ];
        let of_blocks = targets.map(|target| kinds.map(|kind| Fault::Blocks(target, kind)));
        let reverts = [Witness::Meta, Witness::Watermark, Witness::Nobody].map(Fault::Reverted);
        let mut cases = Vec::new();
        for fault in of_blocks.into_iter().flatten().chain(reverts) {
            for third in [C::InSync, C::Lagging, C::Ejected] {
                for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
                    cases.extend([false, true].map(|is_last_overdue| Case {
                        fault,
                        third,
                        order,
                        is_last_overdue,
                    }));
                }
            }
        }
        cases
    }

    /// Whether replica b keeps a watermark that covers some of the last writes, and so can prove that replica a had
    /// them. This needs replica c to be ejected, because a lagging member keeps the watermark from advancing.
    fn has_watermark(&self) -> bool {
        self.fault == Fault::Reverted(Witness::Watermark) && self.third == ThirdReplica::Ejected
    }

    /// Whether replica b is the only intact one with the last writes and returns last, so that the other two may have
    /// resumed service without those writes.
    fn is_good_copy_late(&self) -> bool {
        self.third != ThirdReplica::InSync && self.order[2] == 1
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, last] = self.order.map(|position| ["a", "b", "c"][position]);
        let overdue = if self.is_last_overdue { " (overdue)" } else { "" };
        let Case { fault, third, .. } = self;
        write!(f, "{fault:?}, c {third:?}, order {first} {second} {last}{overdue}")
    }
}

/// The result of a case that has kept the guarantee.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// All reads were right, and none has waited once two nodes were up.
    Right,
    /// Reads have waited for the last node, and were right.
    RightAfterWait,
    /// Reads failed after the wait for replica b had timed out, and were correct once b had returned.
    ErrorAfterTimeout,
    /// The last write was discarded after the wait for replica b had timed out. The node of b saved the write for the
    /// operator when it returned.
    DiscardedAndSaved,
    /// The faulty disk lost its last commits undetectably. When replica b returned, it revealed the loss and was kept
    /// for the operator.
    UnnoticedLossReported,
    /// The faulty disk lost its last commits undetectably, and replica b had no watermark that could reveal the loss.
    UnnoticedLoss,
}

impl Verdict {
    /// Returns a description for the table of results.
    pub fn describe(self) -> &'static str {
        match self {
            Verdict::Right => "right",
            Verdict::RightAfterWait => "waited, then right",
            Verdict::ErrorAfterTimeout => "exception: the wait timed out, and reads failed until the device returned",
            Verdict::DiscardedAndSaved => "exception: the wait timed out, and the returning node saved the write",
            Verdict::UnnoticedLossReported => "exception: last commits lost without a trace, reported afterwards",
            Verdict::UnnoticedLoss => "exception: last commits lost without a trace",
        }
    }
}

/// The result of one case.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The case.
    pub case: Case,
    /// The simulator's report. If it has a violation, the case has broken the guarantee.
    pub report: Report,
    /// How the case has kept the guarantee. Meaningless after a violation.
    pub verdict: Verdict,
}

/// The results of many cases.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// The number of cases with each verdict.
    pub verdicts: BTreeMap<Verdict, u64>,
    /// Number of cases in which the operator replaced the faulty disk, for example because its store refused to open
    /// it.
    pub disks_replaced: u64,
    /// The cases that have broken the guarantee.
    pub failed: Vec<Outcome>,
}

impl Tally for Totals {
    type Outcome = Outcome;

    fn add(&mut self, outcome: Outcome) {
        self.disks_replaced += u64::from(outcome.report.stats.count("bad-disk-replaced") > 0);
        match outcome.report.broken {
            Some(_) => self.failed.push(outcome),
            None => *self.verdicts.entry(outcome.verdict).or_default() += 1,
        }
    }

    fn failures(&self) -> usize {
        self.failed.len()
    }
}

/// Returns the options of the cluster in which each case runs.
fn cluster_options(planted: Planted) -> Options {
    let mut options = Options {
        metas: 1,
        nodes: 3,
        clients: 1,
        tiny_limits: true,
        rot: true,
        probe_permille: 0,
        network: NetworkOptions::calm(Duration::from_micros(100)),
        rebuild_after: REBUILD_AFTER,
        ending: Ending::Held,
        planted,
        ..Options::new(1, &Scenario::Calm.with(&[]))
    };
    options.draw.features.insert(Feature::CorruptStore);
    options.volumes.truncate(1);
    options.set_copies(3);
    let volume = &mut options.volumes[0];
    (volume.bytes, volume.regions, volume.allow_single_replica) = (1 << 20, vec![(0, BLOCKS)], false);
    options
}

/// Runs `case`, with the bug `planted`.
pub fn run(case: Case, planted: Planted, keep: Keep) -> Outcome {
    let mut verdict = Verdict::Right;
    let (report, _) = run_script(cluster_options(planted), keep, |world| {
        verdict = world.run_case(case)?;
        Ok(Checked::default())
    });
    Outcome { case, report, verdict }
}

impl World {
    fn run_case(&mut self, case: Case) -> Result<Verdict, Violation> {
        let a = self.victim();
        let nodes = [a, (a + 1) % 3, (a + 2) % 3];
        self.bad_disk.keeps_unnoticed_losses = true;
        self.write_and_cut_power(case, nodes)?;
        let is_unnoticed = self.has_unnoticed_loss() && case.is_good_copy_late();
        let has_waited = self.return_and_read(case, nodes)?;

        let volume = self.volumes[0].created.id;
        let used = |world: &World, name| world.excused.counts().contains_key(name);
        let is_saved = self.has_event(volume, |it| matches!(it, EventDetails::WritesSalvaged { .. }));
        let needed_operator = used(self, OPERATOR_NEEDED.name) || used(self, LATE_WRITES_DISMISSED.name);
        let has_timed_out = self.has_wait_timed_out(volume) && case.is_good_copy_late() && case.is_last_overdue;
        match self.check_history() {
            Err(_) if has_timed_out && is_saved => Ok(Verdict::DiscardedAndSaved),
            Err(_) if is_unnoticed && needed_operator => Ok(Verdict::UnnoticedLossReported),
            Err(_) if is_unnoticed && !case.has_watermark() => Ok(Verdict::UnnoticedLoss),
            Err(violation) => Err(violation),
            // An operator is expected in one case without a loss: a node that returns after a timeout reports the
            // writes that it has saved, even if it has also repaired the other replicas with them.
            Ok(_) if needed_operator && !(has_timed_out && is_saved) => {
                Err(self.broken("no operator is needed without a loss", case.to_string()))
            }
            Ok(_) if self.errors.is_empty() && has_waited => Ok(Verdict::RightAfterWait),
            Ok(_) if self.errors.is_empty() => Ok(Verdict::Right),
            Ok(_) if has_timed_out => Ok(Verdict::ErrorAfterTimeout),
            Ok(_) => Err(self.broken("no error without a cause", format!("{:?}", self.errors))),
        }
    }

    fn write_and_cut_power(&mut self, case: Case, [a, b, c]: [u8; 3]) -> Result<(), Violation> {
        self.set_up()?;
        let session = self.open_and_await()?;
        (0..EARLIER_WRITES).try_for_each(|write| self.write_block(session, write % BLOCKS))?;
        self.pass(Duration::from_secs(1))?;
        if case.third == ThirdReplica::Ejected {
            self.kill(Process::Node(c), true);
            let group = self.group_at(0, 0);
            self.await_step("c is ejected", |world| {
                world.in_sync_nodes(group).is_some_and(|nodes| !nodes.contains(&c))
            })?;
            self.pass(Duration::from_secs(1))?;
        }
        let earlier = self.disks[usize::from(a)].device.clone();
        self.slots.get_mut(&Process::Node(c)).expect("it has run").frozen +=
            u32::from(case.third == ThirdReplica::Lagging);
        (0..BLOCKS).try_for_each(|block| self.write_block(session, block))?;
        // Wait long enough for all running members to store the last write, but not so long that a later commit
        // confirms it.
        self.pass(self.options.network.delay * 4)?;
        let is_idle = |world: &mut World| world.disks[usize::from(a)].device.in_flight().next().is_none();
        self.await_step("a commits the last write", is_idle)?;
        if case.fault == Fault::Reverted(Witness::Meta) {
            // Kill the client, so that no holder ejects replica c during the wait.
            self.kill(Process::Client(0), true);
            self.pass(REPORT_INTERVAL)?;
        }
        let frozen = (case.fault == Fault::Reverted(Witness::Watermark)).then_some(Process::Node(b));
        for process in self.processes() {
            match Some(process) == frozen {
                true => self.slots.get_mut(&process).expect("it runs").frozen = 1,
                false => self.kill(process, true),
            }
        }
        self.slots.get_mut(&Process::Node(c)).expect("it has run").frozen = 0;
        match case.fault {
            Fault::Blocks(target, kind) => self.hit_blocks(a, target, kind),
            Fault::Reverted(_) => {
                let disk = &mut self.disks[usize::from(a)];
                let durable_commit = disk.durable_commit;
                disk.revert(self.schedule.now(), earlier);
                disk.durable_commit = durable_commit;
            }
        }
        Ok(())
    }

    /// Opens the volume on the first client, and returns the session once it is open.
    fn open_and_await(&mut self) -> Result<usize, Violation> {
        let session = self.open(0, 0)?;
        self.await_step("the volume opens", |world| {
            world.sessions[session].phase == SessionPhase::Open
        })?;
        Ok(session)
    }

    fn write_block(&mut self, session: usize, block: u64) -> Result<(), Violation> {
        self.submit(session, Plan::write(block, 1))?;
        self.await_step("a write ends", |world| world.guest_health.oldest_request().is_none())
    }

    fn await_step(&mut self, step: &str, is_done: impl FnMut(&mut World) -> bool) -> Result<(), Violation> {
        self.collect_network();
        match self.run_until(STEP_BOUND, is_done)? {
            true => Ok(()),
            false => Err(self.broken("all I/O completes once everything has healed", format!("never: {step}"))),
        }
    }

    /// Returns the places of `target` on the disk of `node`.
    fn places_of(&self, node: u8, target: Target) -> Vec<DeviceBlock> {
        let disk = &self.disks[usize::from(node)];
        let kinds = structures_on(&disk.device);
        let mut newest_first = Vec::new();
        for at in disk.written.iter().rev() {
            if !newest_first.contains(at) {
                newest_first.push(*at);
            }
        }
        let block_at = |at: &DeviceBlock| content_of(disk.device.peek(*at)).map(|content| content.block);
        let newest_of = |block: u64| newest_first.iter().copied().find(|at| block_at(at) == Some(block));
        let all = |kind: Kind| {
            let places = newest_first.iter().copied();
            Vec::from_iter(places.filter(|at| kinds.get(at) == Some(&kind) && block_at(at).is_none()))
        };
        match target {
            Target::Data => Vec::from_iter((0..BLOCKS - 1).filter_map(newest_of)),
            Target::LastCommitData => Vec::from_iter(newest_of(BLOCKS - 1)),
            Target::LastCommitRecord => vec![all(Kind::Record)[0]],
            Target::OlderLog => vec![all(Kind::Record)[1]],
            Target::Index => all(Kind::Page),
            Target::CheckpointHeader => vec![all(Kind::Checkpoint)[0]],
            Target::CheckpointDirectory => vec![all(Kind::Directory)[0]],
            Target::Superblock => vec![DeviceBlock(0)],
        }
    }

    fn hit_blocks(&mut self, node: u8, target: Target, kind: BlockFault) {
        let places = self.places_of(node, target);
        assert!(!places.is_empty(), "the disk has no block of {target:?}");
        // Misdirected reads and writes use a block of a similar kind, so that the wrong content looks valid.
        let other = match target {
            Target::Data => Target::LastCommitData,
            Target::LastCommitData => Target::Data,
            Target::LastCommitRecord => Target::OlderLog,
            _ => Target::LastCommitRecord,
        };
        let other = self.places_of(node, other)[0];
        let disk = &mut self.disks[usize::from(node)];
        for at in places {
            match kind {
                BlockFault::BitFlip => disk.flip_bit(at, 8 * 40),
                BlockFault::LostWrite => {
                    let before = disk
                        .device
                        .last_write(at)
                        .map_or([0; BLOCK_BYTES], |(_, before)| *before);
                    disk.overwrite(at, &before);
                }
                BlockFault::StaleSector => {
                    let mut mixed = *disk.device.peek(at);
                    let before = disk
                        .device
                        .last_write(at)
                        .map_or([0; BLOCK_BYTES], |(_, before)| *before);
                    mixed[..SECTOR_BYTES].copy_from_slice(&before[..SECTOR_BYTES]);
                    disk.overwrite(at, &mixed);
                }
                BlockFault::MisdirectedWrite => {
                    let content = *disk.device.peek(other);
                    disk.overwrite(at, &content);
                }
                BlockFault::MisdirectedRead => disk.misdirect_read_of(at, other),
                BlockFault::BadSector => disk.spoil_sector(at),
            }
        }
    }

    /// Starts the nodes in the order of `case`, and reads all blocks after each. Returns whether reads have waited for
    /// the last one.
    fn return_and_read(&mut self, case: Case, nodes: [u8; 3]) -> Result<bool, Violation> {
        self.start(Process::Meta(0))?;
        self.start(Process::Client(0))?;
        let session = self.open_and_await()?;
        let mut has_waited = false;
        for (step, position) in case.order.into_iter().enumerate() {
            if step == 2 {
                has_waited = self.guest_health.oldest_request().is_some();
                self.pass(if case.is_last_overdue {
                    REBUILD_AFTER + RETURN_GAP
                } else {
                    Duration::ZERO
                })?;
            }
            let node = nodes[position];
            self.slots.get_mut(&Process::Node(node)).expect("it has run").frozen = 0;
            self.thaw(Process::Node(node))?;
            self.start(Process::Node(node))?;
            self.start(Process::RepairWorker(node))?;
            (0..BLOCKS).try_for_each(|block| self.submit(session, Plan::read(block, 1)))?;
            self.collect_network();
            self.pass(RETURN_GAP)?;
        }
        self.begin_bad_disk();
        self.faulting.healed_at = Some(self.now());
        self.complete()?;
        self.come_to_rest()?;
        let errors = self.errors.clone();
        self.read_everything()?;
        match self.errors == errors {
            true => Ok(has_waited),
            false => Err(self.broken(
                "no error without a cause",
                "a read fails although all nodes are up".to_string(),
            )),
        }
    }
}

#[cfg(test)]
mod survivor_tests;

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ChunkIndex;
    use cairn_proto::units::BlockRange;

    use super::*;
    use crate::sim::trace::Trace;

    #[test]
    fn durability_probe_accepts_damaged_index_only_after_a_fault() -> Result<(), Violation> {
        let mut world = World::new(cluster_options(Planted::Nothing), Trace::new(Keep::Hash));
        let a = world.victim();
        let disk = usize::from(a);
        // Only the replicas a and b have the last write. This fault hits neither its data nor the store's metadata.
        let case = Case {
            fault: Fault::Blocks(Target::Data, BlockFault::BitFlip),
            third: ThirdReplica::Lagging,
            order: [0, 1, 2],
            is_last_overdue: false,
        };
        world.write_and_cut_power(case, [a, (a + 1) % 3, (a + 2) % 3])?;
        let last_write = world.history.ops().last().expect("the guest has written").number;
        world.probe(last_write, 0)?;

        let intact = world.disks[disk].device.clone();
        let mut detected = 0;
        for at in world.places_of(a, Target::Index) {
            // Damage that no injected fault explains is a violation.
            world.disks[disk].device.flip_bit(at, 8 * 40);
            let unexplained = world.probe(last_write, 0);
            detected += usize::from(unexplained.is_err_and(|broken| broken.message.contains("IndexDamaged")));

            world.disks[disk].device = intact.clone();
            world.disks[disk].flip_bit(at, 8 * 40);
            world.probe(last_write, 0)?;

            world.disks[disk].device = intact.clone();
            world.disks[disk].forget_faults();
        }
        assert!(detected > 0, "no block of the index was needed to read the last write");
        Ok(())
    }

    #[test]
    fn durability_probe_accepts_write_in_doubt_only_after_a_fault() -> Result<(), Violation> {
        let mut world = World::new(cluster_options(Planted::Nothing), Trace::new(Keep::Hash));
        let a = world.victim();
        let disk = usize::from(a);
        world.set_up()?;
        let session = world.open_and_await()?;
        world.write_block(session, 0)?;
        world.pass(Duration::from_secs(1))?;
        // Only the replicas a and b get the last write.
        let c = Process::Node((a + 2) % 3);
        world.slots.get_mut(&c).expect("it has run").frozen += 1;
        world.submit(session, Plan::write(BLOCKS - 2, 2))?;
        world.await_step("a write ends", |world| world.guest_health.oldest_request().is_none())?;
        let last_write = world.history.ops().last().expect("the guest has written").number;
        world.probe(last_write, 0)?;

        // The probe reads the first block of the write, and the damage is in the second.
        let at = world.places_of(a, Target::LastCommitData)[0];
        let intact = world.disks[disk].device.clone();
        world.disks[disk].device.flip_bit(at, 8 * 40);
        assert!(world.probe(last_write, 0).is_err(), "no fault explains the damage");

        world.disks[disk].device = intact;
        world.disks[disk].flip_bit(at, 8 * 40);
        world.probe(last_write, 0)
    }

    #[test]
    fn replica_with_damaged_index_is_rebuilt_from_a_full_device() -> Result<(), Violation> {
        let mut options = cluster_options(Planted::Nothing);
        options.set_copies(2);
        // Neither the size of the volume nor the used space of the full device shows that the replica fits on a spare.
        options.volumes[0].bytes = options.disk.bytes.next_multiple_of(1 << 20);
        let mut world = World::new(options, Trace::new(Keep::Hash));
        world.set_up()?;
        let session = world.open_and_await()?;
        (0..EARLIER_WRITES).try_for_each(|write| world.write_block(session, write % BLOCKS))?;
        let group = world.group_at(0, 0);
        let [damaged, full] = world.in_sync_nodes(group).unwrap()[..] else {
            panic!("the volume does not have two replicas");
        };
        world.fill(full, true);
        world.pass(REPORT_INTERVAL)?;

        damage_index(&mut world, damaged)?;
        // With two replicas the holder can't eject one, so this overwrite waits until a spare has a copy.
        world.write_block(session, 0)?;

        let members = world.in_sync_nodes(group).unwrap();
        assert!(members.len() == 2 && !members.contains(&damaged), "{members:?}");
        assert_eq!(world.setup.full_nodes(), [full]);
        assert!(world.errors.is_empty(), "{:?}", world.errors);
        Ok(())
    }

    #[test]
    fn operator_frees_the_full_spares_of_a_replica_with_a_damaged_index() -> Result<(), Violation> {
        let mut options = cluster_options(Planted::Nothing);
        options.set_copies(2);
        let mut world = World::new(options, Trace::new(Keep::Hash));
        world.set_up()?;
        let session = world.open_and_await()?;
        (0..EARLIER_WRITES).try_for_each(|write| world.write_block(session, write % BLOCKS))?;
        world.heal()?;
        world.pass(REPORT_INTERVAL)?;
        let members = world.in_sync_nodes(world.group_at(0, 0)).unwrap();
        while world.victim() != members[0] {
            world.options.seed += 1;
        }
        let spare = (0..world.options.nodes).find(|node| !members.contains(node)).unwrap();
        world.fill(spare, true);
        world.pass(REPORT_INTERVAL)?;
        damage_index(&mut world, members[0])?;
        world.submit(session, Plan::write(0, 1))?;
        world.collect_network();
        world.pass(Duration::from_secs(60))?;
        assert!(!world.sessions[session].guest.in_flight.is_empty(), "the write waits");

        world.begin_bad_disk();
        world.complete()?;
        assert!(world.setup.full_nodes().is_empty());
        assert!(world.in_sync_nodes(world.group_at(0, 0)).unwrap().contains(&spare));
        Ok(())
    }

    /// Restarts `node` with a damaged index of the volume's first block.
    pub(super) fn damage_index(world: &mut World, node: u8) -> Result<(), Violation> {
        world.kill(Process::Node(node), true);
        let group = world.group_at(0, 0);
        let first_block = BlockRange::new(ChunkIndex(0), 0, 1).unwrap();
        let is_its_index = |at: &DeviceBlock| {
            let mut image = world.disks[usize::from(node)].device.clone();
            image.flip_bit(*at, 8 * 40);
            let opened = world.setup.inspect_device(node, image);
            opened.is_ok_and(|mut it| it.is_index_damaged(group, first_block))
        };
        let page = world.places_of(node, Target::Index).into_iter().find(is_its_index);
        world.disks[usize::from(node)].flip_bit(page.expect("an index page has the block"), 8 * 40);
        world.start(Process::Node(node))
    }

    #[test]
    fn abandoned_volume_without_a_spare_is_settled_after_the_disk_with_its_damaged_index_is_replaced()
    -> Result<(), Violation> {
        let mut options = cluster_options(Planted::Nothing);
        (options.ending, options.volumes[0].write_quorum) = (Ending::Abandoned, 3);
        let mut world = World::new(options, Trace::new(Keep::Hash));
        world.set_up()?;
        let session = world.open_and_await()?;
        (0..EARLIER_WRITES).try_for_each(|write| world.write_block(session, write % BLOCKS))?;
        world.heal()?;
        world.pass(REPORT_INTERVAL)?;
        let faulty = world.victim();
        damage_index(&mut world, faulty)?;
        // The store finds the damage with this write, which then waits for a spare.
        world.submit(session, Plan::write(0, 1))?;
        world.collect_network();
        world.pass(Duration::from_secs(10))?;
        world.end_sessions()?;
        world.begin_bad_disk();
        world.reach(crate::sim::ending::Goal::Settled)?;
        assert!(world.setup.has_renewed());
        Ok(())
    }
}
