//! Power cuts of many hosts that begin while a node lags, and after which a node returns late.
//!
//! The members that return first then differ most from the one that is missing. If the seed has a faulty disk, that
//! disk fails during the power cut. Random faults rarely coincide like this, but in a real power cut they do.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_testkit::rng::Rng;

use super::faulting::Strike;
use super::guest::Plan;
use super::nemesis::FaultKind;
use super::options::Options;
use super::process::Process;
use super::swarm::{Feature, Scenario};
use super::world::World;
use crate::checker::history::{OpKind, Violation};

/// Maximum time that a host takes to boot once its power is back.
const BOOT_MAX: Duration = Duration::from_millis(500);
/// Number of a volume's latest writes that its guest reads back after the power cut.
const BOOT_READS: usize = 4;

/// Share of the seeds with outages and corrupted data that begin with a *degraded outage*, in permille: one member lags
/// until it is ejected, the other two confirm the last writes, the faulty disk corrupts these, and the healthy member
/// returns late (rule FD7). Among random faults that sequence is too rare.
const DEGRADED_PERMILLE: u32 = 500;
/// Time after the start of the workload at which a degraded outage begins.
const DEGRADED_START: Duration = Duration::from_millis(200);
/// Time that a degraded outage allows for an ejection to commit, and for an idle device to confirm its last batch.
const SETTLE_TIME: Duration = Duration::from_millis(750);
/// Number of bits that a degraded outage flips, each in one of as many blocks that were written last.
const DEGRADED_FLIPS: usize = 8;

/// The steps of an outage.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// The degraded outage of the seed begins.
    BeginDegraded,
    /// The node of the faulty disk restarts, so that the metadata servers record its commit count.
    Register,
    /// Each guest submits a write and fills its queue, so that I/O is in flight at the power cut.
    Burst,
    /// The guests submit nothing more for this time, so that each device's last batch is acknowledged (rule FD1).
    Drain(Duration),
    /// The power fails.
    Cut,
}

/// The state of the outages of one seed.
pub(super) struct Outages {
    rng: Rng,
    /// Whether the degraded outage has yet to cut the power. Random faults wait until then.
    pub(super) is_degraded_pending: bool,
    /// The nodes that were frozen so that they lag at the coming power cut. Empty if no outage is in progress.
    lagging: Vec<u8>,
    /// For each volume, the operations that its guests must submit before they return to their random workload.
    scripted: BTreeMap<usize, Vec<Plan>>,
}

impl Outages {
    pub(super) fn new(seed: u64) -> Outages {
        Outages {
            rng: Rng::stream(seed, "outages"),
            is_degraded_pending: false,
            lagging: Vec::new(),
            scripted: BTreeMap::new(),
        }
    }

    /// Has the guest of `volume` submit `plan` before any other operation.
    pub(super) fn prescribe(&mut self, volume: usize, plan: Plan) {
        self.scripted.entry(volume).or_default().push(plan);
    }

    /// Returns the next operation of a guest of `volume`, if an outage prescribes it.
    pub(super) fn next_operation(&mut self, volume: usize) -> Option<Plan> {
        self.scripted.get_mut(&volume)?.pop()
    }
}

impl Options {
    pub(super) fn use_outages(&mut self) {
        // Guests must still work when the late host returns.
        self.faulty = self.faulty.max(Duration::from_secs(30));
        self.faults.interval = (self.faults.interval * 2).max(Duration::from_secs(1));
        self.add_faults(|kind| kind == FaultKind::Outage);
        self.pace();
    }
}

impl World {
    /// Schedules the degraded outage, if the seed has one.
    pub(super) fn begin_outages(&mut self) {
        let is_possible = self.options.draw.has(Feature::Outages) && self.options.draw.has(Feature::CorruptData);
        if is_possible && Rng::stream(self.options.seed, "degraded-outage").permille(DEGRADED_PERMILLE) {
            self.outages.is_degraded_pending = true;
            self.later(DEGRADED_START, Strike::Outage(Step::BeginDegraded));
        }
    }

    /// Freezes one or two nodes, and schedules the power cut.
    pub(super) fn begin_outage(&mut self) {
        if !self.outages.lagging.is_empty() {
            return;
        }
        let mut others = self.sound_nodes();
        let is_degraded = self.outages.is_degraded_pending;
        let rng = &mut self.outages.rng;
        // With two nodes frozen, a write may reach only the faulty disk.
        let count = others.len().min(if is_degraded { 1 } else { *rng.pick(&[1, 1, 2]) });
        self.outages.lagging = (0..count)
            .map(|_| others.swap_remove(rng.index(others.len())))
            .collect();
        let lead = match is_degraded {
            true => self.setup.eject_after() + SETTLE_TIME * 2,
            false => Duration::from_millis(*rng.pick(&[30, 300, 2000, 6000])),
        };
        for node in self.outages.lagging.clone() {
            self.note(format_args!("node-{node} is frozen until the power fails"));
            if let Some(slot) = self.slots.get_mut(&Process::Node(node)) {
                slot.frozen += 1;
            }
        }
        if self.options.draw.has(Feature::RevertedDisk) {
            self.keep_image();
            self.later(lead / 2, Strike::Outage(Step::Register));
        }
        self.later(lead, Strike::Outage(Step::Burst));
    }

    pub(super) fn continue_outage(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::BeginDegraded => self.inject(FaultKind::Outage)?,
            Step::Register => {
                let process = Process::Node(self.victim());
                self.kill(process, false);
                self.later(Duration::ZERO, Strike::Restart(process));
            }
            Step::Burst => {
                for index in self.open_sessions() {
                    let volume = self.sessions[index].volume;
                    let (first, count) = self.options.volumes[volume].regions[0];
                    let write = Plan::write(first + self.outages.rng.below(count), 1);
                    self.outages.scripted.insert(volume, vec![write]);
                    self.wake_guest(
                        Process::Client(self.sessions[index].client),
                        self.sessions[index].handle,
                    );
                }
                let disk = self.options.disk;
                let write = self.options.network.delay * 2 + disk.latency + disk.flush_latency;
                // Sometimes pause before the power cut. An idle device confirms its last batch of writes, and then
                // treats damage to that batch as corruption and not as a torn write (rule FD6).
                let idle = Duration::from_millis(*self.outages.rng.pick(&[0, 0, 250]));
                let mut pause = idle + self.outages.rng.span(write / 2, write * 4);
                if self.outages.is_degraded_pending {
                    pause = SETTLE_TIME + write * 8;
                    self.later(Duration::ZERO, Strike::Outage(Step::Drain(pause)));
                } else if self.outages.rng.permille(400) {
                    pause = self.outages.rng.span(write * 2, write * 8);
                    self.later(Duration::ZERO, Strike::Outage(Step::Drain(pause)));
                }
                self.later(pause, Strike::Outage(Step::Cut));
            }
            Step::Drain(span) => self.bad_disk.quiet_until = self.bad_disk.quiet_until.max(self.now() + span),
            Step::Cut => self.cut_power(),
        }
        Ok(())
    }

    fn cut_power(&mut self) {
        let lagging = std::mem::take(&mut self.outages.lagging);
        let mut candidates = self.sound_nodes();
        candidates.retain(|node| !lagging.contains(node));
        let rng = &mut self.outages.rng;
        let late = (!candidates.is_empty()).then(|| Process::Node(*rng.pick(&candidates)));
        let absence = Duration::from_secs(*rng.pick(&[2, 8, 15, 25]));
        // Some outages hit only the late node and the lagging ones. The other nodes then keep their watermarks, the
        // in-memory record of which writes all members have (rule FD7).
        let hits_all = rng.permille(750);
        let (hits_clients, hits_meta) = (hits_all && rng.permille(850), hits_all && rng.permille(400));
        self.note(format_args!("the power fails, and {late:?} returns after {absence:?}"));
        for process in self.processes() {
            let is_hit = match process {
                Process::Node(node) => hits_all || Some(process) == late || lagging.contains(&node),
                Process::Client(_) => hits_clients,
                _ => false,
            };
            if is_hit {
                self.power_off(process, if Some(process) == late { absence } else { Duration::ZERO });
            }
        }
        self.fail_disk_with_power();
        self.plan_boot_reads();
        // Power the metadata servers off last, because `revert_disk` chooses its image by the commit number that they
        // have recorded.
        for index in (0..self.options.metas).filter(|_| hits_meta) {
            self.power_off(Process::Meta(index), Duration::ZERO);
        }
        for node in lagging {
            self.later(Duration::ZERO, Strike::Thaw(Process::Node(node)));
        }
    }

    /// Has the guests read what they wrote last, before they can overwrite the evidence of a loss.
    fn plan_boot_reads(&mut self) {
        for (index, volume) in self.volumes.iter().enumerate() {
            let latest = self.history.ops().iter().rev();
            let writes = latest.filter(|op| (op.volume, op.kind) == (volume.created.id, OpKind::Write));
            let reads = writes.take(BOOT_READS).map(|op| Plan::read(op.blocks().start, 1));
            self.outages.scripted.insert(index, reads.collect());
        }
    }

    fn power_off(&mut self, process: Process, absence: Duration) {
        self.kill(process, true);
        let boot = self.outages.rng.span(Duration::ZERO, BOOT_MAX);
        self.later(absence + boot, Strike::Restart(process));
    }

    fn fail_disk_with_power(&mut self) {
        let has = |feature| self.options.draw.has(feature);
        let corrupts = has(Feature::CorruptData)
            || has(Feature::CorruptStore)
            || self.options.draw.scenario == Scenario::Corruption;
        if std::mem::take(&mut self.outages.is_degraded_pending) {
            (0..DEGRADED_FLIPS).for_each(|_| self.corrupt_disk(FaultKind::BitRot, DEGRADED_FLIPS));
        } else if has(Feature::RevertedDisk) && (!corrupts || self.outages.rng.permille(500)) {
            self.revert_disk();
        } else if corrupts {
            for _ in 0..self.outages.rng.within(1, 3) {
                let recent = *self.outages.rng.pick(&[1, 1, 4, 32]);
                self.corrupt_disk(FaultKind::BitRot, recent);
            }
        }
    }

    /// Returns the healthy nodes that are members of one group together with the node that may have a faulty disk. If
    /// there is no such group, returns all other nodes that are present.
    fn sound_nodes(&self) -> Vec<u8> {
        let faulty = self.setup.device(self.victim());
        let mut groups = self
            .newest_state()
            .into_iter()
            .flat_map(|state| state.groups().values());
        let shared = groups.find(|group| group.in_sync.len() > 1 && group.in_sync.contains(&faulty));
        let is_peer = |node: &u8| {
            let device = self.setup.device(*node);
            shared.is_none_or(|group| group.in_sync.contains(&device) || group.stale.contains(&device))
        };
        let is_sound = |node: &u8| *node != self.victim() && !self.losses.holds(Process::Node(*node));
        (0..self.options.nodes).filter(is_sound).filter(is_peer).collect()
    }
}
