//! Power cuts of many hosts that begin while a node lags, and after which a node returns late.
//!
//! The members that return first then differ most from the one that is missing. If the seed has a faulty disk, it fails
//! at that moment. Random faults rarely coincide like this, but a real power cut makes them.

use std::time::Duration;

use cairn_testkit::rng::Rng;

use super::faulting::Strike;
use super::nemesis::FaultKind;
use super::options::Options;
use super::process::Process;
use super::swarm::Feature;
use super::world::World;

/// Time within which the hosts that are not late start.
const BOOT_MAX: Duration = Duration::from_millis(500);

/// The steps of an outage after its beginning.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// The node of the faulty disk restarts, so that the metadata servers record its commit count.
    Register,
    /// The guests submit all that they may.
    Burst,
    /// The power fails.
    Cut,
}

/// The state of the outages of one seed.
pub(super) struct Outages {
    rng: Rng,
    /// The nodes that were stopped for the outage that is about to come. Empty if none is.
    lagging: Vec<u8>,
}

impl Outages {
    pub(super) fn new(seed: u64) -> Outages {
        Outages {
            rng: Rng::stream(seed, "outages"),
            lagging: Vec::new(),
        }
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
    /// Freezes one or two nodes, and schedules the power cut.
    pub(super) fn begin_outage(&mut self) {
        if !self.outages.lagging.is_empty() {
            return;
        }
        let mut others = self.sound_nodes();
        let rng = &mut self.outages.rng;
        // With two nodes frozen, a write may reach only the faulty disk.
        let count = others.len().min(*rng.pick(&[1, 1, 1, 2]));
        self.outages.lagging = (0..count)
            .map(|_| others.swap_remove(rng.index(others.len())))
            .collect();
        let lead = Duration::from_millis(*rng.pick(&[30, 300, 2000, 6000]));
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

    pub(super) fn continue_outage(&mut self, step: Step) {
        match step {
            Step::Register => {
                let process = Process::Node(self.victim());
                self.kill(process, false);
                self.later(Duration::ZERO, Strike::Restart(process));
            }
            Step::Burst => {
                for index in self.open_sessions() {
                    self.wake_guest(
                        Process::Client(self.sessions[index].client),
                        self.sessions[index].handle,
                    );
                }
                let disk = self.options.disk;
                let write = self.options.network.delay * 2 + disk.latency + disk.flush_latency;
                let pause = self.outages.rng.span(write / 2, write * 4);
                self.later(pause, Strike::Outage(Step::Cut));
            }
            Step::Cut => self.cut_power(),
        }
    }

    fn cut_power(&mut self) {
        let lagging = std::mem::take(&mut self.outages.lagging);
        let mut candidates = self.sound_nodes();
        candidates.retain(|node| !lagging.contains(node));
        let rng = &mut self.outages.rng;
        let late = (!candidates.is_empty()).then(|| Process::Node(*rng.pick(&candidates)));
        let absence = Duration::from_secs(*rng.pick(&[2, 8, 15, 25]));
        let (hits_clients, hits_meta) = (rng.permille(850), rng.permille(400));
        self.note(format_args!("the power fails, and {late:?} returns after {absence:?}"));
        for process in self.processes() {
            let is_hit = match process {
                Process::Node(_) => true,
                Process::Client(_) => hits_clients,
                _ => false,
            };
            if is_hit {
                self.power_off(process, if Some(process) == late { absence } else { Duration::ZERO });
            }
        }
        self.fail_disk_with_power();
        // The metadata servers come last, because the fault of the disk depends on what they know.
        for index in (0..self.options.metas).filter(|_| hits_meta) {
            self.power_off(Process::Meta(index), Duration::ZERO);
        }
        for node in lagging {
            self.later(Duration::ZERO, Strike::Thaw(Process::Node(node)));
        }
    }

    fn power_off(&mut self, process: Process, absence: Duration) {
        self.kill(process, true);
        let boot = self.outages.rng.span(Duration::ZERO, BOOT_MAX);
        self.later(absence + boot, Strike::Restart(process));
    }

    fn fail_disk_with_power(&mut self) {
        let has = |feature| self.options.draw.has(feature);
        let corrupts = has(Feature::CorruptData) || has(Feature::CorruptStore);
        if has(Feature::RevertedDisk) && (!corrupts || self.outages.rng.permille(500)) {
            self.revert_disk();
        } else if corrupts {
            for _ in 0..self.outages.rng.within(1, 3) {
                let recent = *self.outages.rng.pick(&[1, 4, 32]);
                self.corrupt_disk(FaultKind::BitRot, recent);
            }
        }
    }

    /// Returns the nodes that are in the cluster, except the one that has the faulty disk if there is one.
    fn sound_nodes(&self) -> Vec<u8> {
        let is_sound = |node: &u8| *node != self.victim() && !self.losses.holds(Process::Node(*node));
        (0..self.options.nodes).filter(is_sound).collect()
    }
}
