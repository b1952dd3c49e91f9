//! Seeds that test behaviour at scale (promises 6 to 8). The volume's index is hundreds of times larger than its
//! devices' memory, and it has far more writes than their change lists can hold. Faults occur one at a time so that the
//! cost of each can be measured, in frames and device reads, never in time.

use std::time::Duration;

use cairn_testkit::rng::Rng;

use super::guest::Plan;
use super::network::NetworkOptions;
use super::options::{Options, VolumeOptions};
use super::process::Process;
use super::world::{SessionPhase, World};
use crate::checker::history::Violation;

/// Number of blocks with data. Each is in an index page of its own.
const HELD: u64 = 600;
/// Distance between two blocks with data, in blocks.
const STRIDE_BLOCKS: u64 = 4099;
/// Number of blocks that are written before a fault, or while a node is away.
const WRITTEN: u64 = 150;
/// Number of faults in one seed.
const ROUNDS: u32 = 3;
/// Maximum number of writes in flight.
const DEPTH: usize = 8;

/// Maximum number of frames in the whole cluster between an attach and its first response, apart from those of the
/// copies that [`FIRST_ANSWER_COPIES_MAX`] allows.
const FIRST_ANSWER_FRAMES_MAX: u64 = 200;
/// Number of copies that may precede the first response without counting as frames. Guests wait for a short comparison
/// of replicas (rule 69), and even a member that was never away may lack some writes. Here a comparison is short only
/// as far as the devices' lists of 64 changes reach: beyond that, it must walk the index.
const FIRST_ANSWER_COPIES_MAX: u64 = 64;
/// Number of frames that one copy takes: a read, a write, and their responses.
const FRAMES_PER_COPY: u64 = 4;
/// Maximum number of reads of one device between an attach and its first response. The comparison of replicas runs at
/// the same time, and its first listing of blocks alone may take 256 reads.
const FIRST_ANSWER_READS_MAX: u64 = 300;
/// Virtual time in which a step must end.
const STEP_BOUND: Duration = Duration::from_secs(120);
/// For how long a node is away, or a holder is frozen: longer than every timeout.
const ABSENCE: Duration = Duration::from_secs(30);

const FIRST_IO: &str = "the first I/O does not wait for the past";
const CATCHING_UP: &str = "catching up costs what was missed";
const NO_EJECTION: &str = "a member that works is not ejected";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The volume is closed and opened.
    Reopened,
    ExportKilled,
    /// All nodes and the client lose their power.
    PowerCut,
    /// A node is ejected, and returns.
    NodeAway,
    /// A node misses writes, and the client is killed before it has ejected the node.
    NodeAwayThenExport {
        returns: bool,
    },
    /// The client does not run for a while.
    HolderFrozen,
    /// All disks are slow during an attach, and for a while after it.
    AllSlow,
    /// One disk completes no operation for two seconds during an attach.
    OneLate,
}

const FAULTS: [Fault; 9] = [
    Fault::Reopened,
    Fault::ExportKilled,
    Fault::PowerCut,
    Fault::NodeAway,
    Fault::NodeAwayThenExport { returns: true },
    Fault::NodeAwayThenExport { returns: false },
    Fault::HolderFrozen,
    Fault::AllSlow,
    Fault::OneLate,
];

const CLIENT: Process = Process::Client(0);

impl Options {
    /// Configures a seed that tests behaviour at scale: three nodes, and one large, sparsely written volume.
    pub(super) fn use_size(&mut self) {
        (self.size, self.tiny_limits) = (true, true);
        (self.nodes, self.clients, self.rebuild_after) = (3, 1, Duration::from_secs(600));
        self.network = NetworkOptions::calm(Duration::from_micros(100));
        // Make reads slower than flushes. Otherwise much of the comparison of replicas would finish while the attach
        // waits for its first flush, and would count against `FIRST_ANSWER_READS_MAX`.
        (self.disk.latency, self.disk.flush_latency) = (Duration::from_millis(2), Duration::from_millis(1));
        self.volumes = vec![VolumeOptions {
            bytes: (HELD * STRIDE_BLOCKS * 4096).next_multiple_of(1 << 20),
            regions: (0..HELD).map(|block| (block * STRIDE_BLOCKS, 1)).collect(),
            copies: 3,
            write_quorum: 2,
            allow_single_replica: false,
            ..self.volumes[0].clone()
        }];
    }
}

impl World {
    /// Runs the rounds of writes and single faults, in place of the usual load.
    pub(super) fn load_at_size(&mut self) -> Result<(), Violation> {
        let rng = &mut Rng::stream(self.options.seed, "size");
        let mut session = self.open(0, 0)?;
        self.write_blocks(session, 0..HELD)?;
        for _ in 0..ROUNDS {
            self.become_equal(session)?;
            let fault = *rng.pick(&FAULTS);
            let node = rng.below(3) as u8;
            let now = self.now();
            self.trace
                .event(now, &[70], format_args!("fault: {fault:?}, node {node}"));
            *self.faulting.counts.entry("size").or_default() += 1;
            let first = rng.below(HELD - WRITTEN);
            let epoch = self.epoch()?;
            session = self.suffer(session, fault, node, first..first + WRITTEN)?;
            self.become_equal(session)?;
            let was_stopped = matches!(fault, Fault::NodeAway | Fault::NodeAwayThenExport { .. });
            // A stopped node causes three configuration changes: it is ejected, joins again, and is admitted as in
            // sync.
            let changes = self.epoch()? - epoch;
            if changes > if was_stopped { 3 } else { 0 } {
                return Err(self.broken(NO_EJECTION, format!("{fault:?} has cost {changes} changes of members")));
            }
        }
        Ok(())
    }

    /// Writes `blocks` and injects `fault`, which hits `node` if it affects only one. Returns the session that holds
    /// the volume afterwards.
    fn suffer(
        &mut self,
        session: usize,
        fault: Fault,
        node: u8,
        blocks: std::ops::Range<u64>,
    ) -> Result<usize, Violation> {
        let nodes = || (0..3).map(Process::Node);
        if matches!(fault, Fault::NodeAway | Fault::NodeAwayThenExport { .. }) {
            self.kill(Process::Node(node), false);
        }
        self.write_blocks(session, blocks.clone())?;
        // This write is still in flight at the fault, and may have reached some members or none.
        self.submit(session, Plan::write(blocks.start * STRIDE_BLOCKS, 1))?;
        self.collect_network();
        match fault {
            Fault::NodeAway => {
                self.pass(ABSENCE)?;
                return self.catch_up(session, node).map(|()| session);
            }
            Fault::HolderFrozen => {
                self.pass(Duration::from_millis(2))?;
                self.slots.get_mut(&CLIENT).expect("it runs").frozen += 1;
                self.pass(ABSENCE)?;
                self.slots.get_mut(&CLIENT).expect("it runs").frozen -= 1;
                return self.thaw(CLIENT).map(|()| session);
            }
            Fault::Reopened => {
                self.close(session)?;
                self.finish(session)?;
            }
            Fault::PowerCut => nodes().chain([CLIENT]).for_each(|process| self.kill(process, true)),
            _ => self.kill(CLIENT, false),
        }
        let stays_away =
            |process| fault == Fault::NodeAwayThenExport { returns: false } && process == Process::Node(node);
        for process in nodes().chain([CLIENT]).filter(|process| !stays_away(*process)) {
            self.start(process)?;
        }
        // The devices need this time to open, and old read grants to expire.
        self.pass(Duration::from_secs(5))?;
        let session = self.attach_under(fault, node, blocks.end - 1)?;
        self.start(Process::Node(node))?;
        Ok(session)
    }

    /// Attaches the volume after `fault` with a write and a read. Checks that their responses take no more than a
    /// bounded number of frames and disk reads.
    fn attach_under(&mut self, fault: Fault, node: u8, block: u64) -> Result<usize, Violation> {
        let before = self.net.counts;
        let reads = self.disks.iter().map(|disk| disk.reads);
        let reads: Vec<u64> = reads.collect();
        if fault == Fault::AllSlow {
            self.disks.iter_mut().for_each(|disk| disk.slow(true));
        }
        let session = self.open(0, 0)?;
        self.finish(session)?;
        // Submit a write first, because only a write attaches the volume at once. A guest's first reads may be served
        // without an attach.
        self.submit(session, Plan::write(block * STRIDE_BLOCKS + 1, 1))?;
        self.submit(session, Plan::read(block * STRIDE_BLOCKS, 1))?;
        self.collect_network();
        if fault == Fault::OneLate {
            self.disks[usize::from(node)].stuck(true);
            self.pass(Duration::from_secs(2))?;
            let tokens = self.disks[usize::from(node)].stuck(false);
            self.unstick(node, tokens);
        }
        self.finish(session)?;
        let frames = self.net.counts.frames - before.frames;
        let copies = self.net.counts.copies - before.copies;
        let frames_max = FIRST_ANSWER_FRAMES_MAX + FRAMES_PER_COPY * copies.min(FIRST_ANSWER_COPIES_MAX);
        let reads = self.disks.iter().zip(reads).map(|(disk, before)| disk.reads - before);
        let reads = reads.max().unwrap_or_default();
        if frames > frames_max || reads > FIRST_ANSWER_READS_MAX {
            let words =
                format!("after {fault:?} it took {frames} frames, {copies} copies, and {reads} reads of one device");
            return Err(self.broken(FIRST_IO, words));
        }
        if fault == Fault::AllSlow {
            self.write_blocks(session, 0..WRITTEN)?;
            self.disks.iter_mut().for_each(|disk| disk.slow(false));
        }
        Ok(session)
    }

    /// Restarts a node that has missed [`WRITTEN`] blocks. Checks that the number of blocks copied and listed until it
    /// is in sync is proportional to what it missed.
    fn catch_up(&mut self, session: usize, node: u8) -> Result<(), Violation> {
        let before = self.net.counts;
        self.start(Process::Node(node))?;
        self.become_equal(session)?;
        let after = self.net.counts;
        let copies = after.copies + after.fetched - before.copies - before.fetched;
        let listed = after.listed - before.listed;
        // The node resumes from the watermark in its last checkpoint, so the writes of the previous round may be listed
        // too, and each write may be listed twice.
        if copies > WRITTEN * 11 / 10 || listed > WRITTEN * 4 {
            let words = format!("{WRITTEN} blocks of {HELD} were missed; {copies} were copied, and {listed} listed");
            return Err(self.broken(CATCHING_UP, words));
        }
        Ok(())
    }

    fn write_blocks(&mut self, session: usize, blocks: std::ops::Range<u64>) -> Result<(), Violation> {
        self.finish(session)?;
        for block in blocks {
            let has_room = |world: &mut World| world.sessions[session].guest.in_flight.len() < DEPTH;
            self.reach_in_time("a write ends", has_room)?;
            self.submit(session, Plan::write(block * STRIDE_BLOCKS, 1))?;
            self.collect_network();
        }
        self.finish(session)
    }

    /// Waits until all three members are in sync and equal, and their devices have had time for a checkpoint.
    fn become_equal(&mut self, session: usize) -> Result<(), Violation> {
        self.reach_in_time("all members become equal", |world| {
            let is_in_sync = |group: &&cairn_meta::state::model::Group| group.in_sync.len() == 3;
            let groups = world.newest_groups();
            world.sessions[session].phase == SessionPhase::Open
                && world.all_is_well()
                && groups.is_some_and(|groups| groups.values().all(is_in_sync))
        })?;
        // Write once more, because members learn the new watermark (the version up to which all of them are equal) only
        // with a write.
        self.write_blocks(session, 0..1)?;
        self.pass(Duration::from_secs(15))
    }

    /// Waits until a session is open or closed, and its operations have ended.
    pub(super) fn finish(&mut self, session: usize) -> Result<(), Violation> {
        self.reach_in_time("all operations end", |world| {
            let session = &world.sessions[session];
            matches!(session.phase, SessionPhase::Open | SessionPhase::Over) && session.guest.in_flight.is_empty()
        })
    }

    fn reach_in_time(&mut self, what: &str, is_done: impl FnMut(&mut World) -> bool) -> Result<(), Violation> {
        match self.run_until(STEP_BOUND, is_done)? {
            true => Ok(()),
            false => Err(self.broken("a large volume gets well", format!("it never happened that {what}"))),
        }
    }

    /// The epoch of the volume's only group.
    fn epoch(&mut self) -> Result<u64, Violation> {
        self.reach_in_time("all metadata servers run", |world| world.newest_groups().is_some())?;
        let groups = self.newest_groups().unwrap_or_default();
        Ok(groups.values().map(|group| group.epoch.0).sum())
    }
}
