//! Ordinary power cuts, without a faulty disk: all hosts lose their power while guests write, and with an odd seed one
//! host never returns. The guests then read what they wrote last, as they do when they boot.
//!
//! No operator may be needed, no guest may get an error, and no loss may be reported (guarantee 8).

use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_testkit::rng::Rng;

use super::guest::Plan;
use super::network::NetworkOptions;
use super::options::Options;
use super::process::Process;
use super::run::{Report, run_script};
use super::swarm::Scenario;
use super::trace::Keep;
use super::world::{SessionPhase, World};
use crate::batch::Tally;
use crate::checker::history::Violation;

const PROMISE: &str = "a power cut needs no operator, and is no loss";
/// The cluster setting `rebuild-after`, which limits how long a group waits for a missing device. It is shorter than in
/// production to save CPU time.
pub const REBUILD_AFTER: Duration = Duration::from_secs(30);
/// Time within which the hosts boot.
const BOOT_MAX: Duration = Duration::from_secs(2);
/// Time after the boot within which all reads must have ended.
const READ_BOUND: Duration = Duration::from_secs(90);
/// The health problems that indicate lost or damaged data. None may appear after an ordinary power cut.
const LOSSES: [ProblemCode; 5] = [
    ProblemCode::WritesMissing,
    ProblemCode::NewerReplica,
    ProblemCode::DeviceLostWrites,
    ProblemCode::VolumesDamaged,
    ProblemCode::GuestErrors,
];

/// The result of one power cut.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The simulator's verdict.
    pub report: Report,
    /// The volumes for which the leader has reported a wait for a device.
    volumes_waited: u64,
    volumes: u64,
    longest_read: Duration,
}

/// The results of many power cuts.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// The results of the power cuts after which all hosts returned (index 0), and of those after which one host stayed
    /// down (index 1).
    pub by_absence: [Counts; 2],
    /// The cuts that have broken a promise.
    pub failed: Vec<Report>,
}

/// The results of power cuts of one kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// The number of power cuts.
    pub cuts: u64,
    /// The number of power cuts that have torn a write on some device.
    pub torn: u64,
    /// The total number of volumes in the clusters that lost power.
    pub volumes: u64,
    /// The number of volumes for which the leader has reported a wait for a device.
    pub volumes_waited: u64,
    /// The longest time that a read has taken after the cut.
    pub longest_read: Duration,
}

impl Tally for Totals {
    type Outcome = Outcome;

    fn add(&mut self, outcome: Outcome) {
        let counts = &mut self.by_absence[usize::from(has_absent_host(outcome.report.seed))];
        counts.cuts += 1;
        counts.torn += u64::from(outcome.report.stats.count("torn-write-in-doubt") > 0);
        counts.volumes += outcome.volumes;
        counts.volumes_waited += outcome.volumes_waited;
        counts.longest_read = counts.longest_read.max(outcome.longest_read);
        self.failed
            .extend(outcome.report.broken.is_some().then_some(outcome.report));
    }

    fn failures(&self) -> usize {
        self.failed.len()
    }
}

fn has_absent_host(seed: u64) -> bool {
    seed % 2 == 1
}

/// Runs the power cut of `seed`.
pub fn run(seed: u64, keep: Keep) -> Outcome {
    let mut options = Options::new(seed, &Scenario::Calm.with(&[]));
    options.set_copies(3);
    options.metas = 3;
    options.network = NetworkOptions::calm(options.network.delay);
    options.rebuild_after = REBUILD_AFTER;
    for volume in &mut options.volumes {
        (volume.think, volume.allow_single_replica) = (Duration::ZERO, false);
    }
    let volumes = options.volumes.len() as u64;
    let (mut volumes_waited, mut longest_read) = (0, Duration::ZERO);
    let (report, _) = run_script(options, keep, |world| {
        world.write_until_power_fails()?;
        longest_read = world.read_after_boot()?;
        volumes_waited = world.waits.volumes.len() as u64;
        world.check_history()
    });
    Outcome {
        report,
        volumes_waited,
        volumes,
        longest_read,
    }
}

impl World {
    fn write_until_power_fails(&mut self) -> Result<(), Violation> {
        let rng = &mut Rng::stream(self.options.seed, "power-cut");
        self.set_up()?;
        self.busy = true;
        let clients = self.options.clients;
        for volume in 0..self.volumes.len() {
            self.open(volume as u8 % clients, volume)?;
        }
        self.collect_network();
        let operations = rng.within(50, 150) as usize;
        self.run_until(READ_BOUND, |world| world.history.ops().len() >= operations)?;
        // The last operation has only just been submitted. Wait a moment, so that the power can fail while it is being
        // written.
        self.pass(rng.span(
            Duration::ZERO,
            self.options.disk.latency + self.options.disk.flush_latency,
        ))?;
        self.busy = false;
        self.processes()
            .into_iter()
            .for_each(|process| self.kill(process, true));

        let absent = has_absent_host(self.options.seed).then(|| self.victim());
        self.losses.gone.extend(absent);
        for process in self.processes() {
            if absent.is_none_or(|host| process != Process::Meta(host)) {
                let boot = rng.span(Duration::ZERO, BOOT_MAX);
                self.later(boot, super::faulting::Strike::Restart(process));
            }
        }
        self.pass(BOOT_MAX)
    }

    /// Reads all blocks in use, and returns the time that this has taken.
    fn read_after_boot(&mut self) -> Result<Duration, Violation> {
        let began = self.now();
        let mut unread = Vec::new();
        for volume in 0..self.volumes.len() {
            unread.push(self.open(volume as u8 % self.options.clients, volume)?);
        }
        self.collect_network();
        loop {
            let is_open = |session: &mut usize| self.sessions[*session].phase == SessionPhase::Open;
            for session in Vec::from_iter(unread.extract_if(.., is_open)) {
                for (first, count) in self.options.volumes[self.sessions[session].volume].regions.clone() {
                    self.submit(session, Plan::read(first, count.min(64)))?;
                }
                self.collect_network();
            }
            self.check_no_loss_reported()?;
            let took = self.now().saturating_since(began);
            if unread.is_empty() && self.guest_health.oldest_request().is_none() {
                // Wait for more heartbeats, with which the nodes would report a loss.
                self.pass(Duration::from_secs(3))?;
                return self.check_no_loss_reported().map(|()| took);
            }
            if took > READ_BOUND {
                return Err(self.broken(PROMISE, format!("reads still wait after {took:?}")));
            }
            self.pass(Duration::from_millis(500))?;
        }
    }

    fn check_no_loss_reported(&self) -> Result<(), Violation> {
        let mut problems = self.leader_status().into_iter().flat_map(|(_, status)| status.problems);
        match problems.find(|problem| LOSSES.iter().any(|code| code.as_str() == problem.code)) {
            Some(problem) => Err(self.broken(PROMISE, format!("{}: {}", problem.code, problem.message))),
            None => Ok(()),
        }
    }
}
