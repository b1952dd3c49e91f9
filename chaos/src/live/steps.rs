//! The faults that `chaos live` injects, each a short script that acts on real processes. `FAULTS` lists them. Every
//! fault ends by restoring what it broke, and [`Run::step`] then verifies the cluster.

use std::time::Duration;

use cairn_testkit::cluster::Part;
use cairn_testkit::wait::wait_until;

use super::report::{Failure, FailureKind};
use super::run::Run;
use super::{foreign, scenarios, zombie};
use crate::faults::CATALOGUE;

/// Maximum stall of a guest while a quorum exists, on a busy machine with unoptimised programs.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(15);
/// No limit on stalls, for faults that may remove the quorum for as long as they last.
pub(super) const WAITS: Option<Duration> = None;
/// Maximum downtime of a killed process.
const AWAY_MAX: Duration = Duration::from_secs(4);
/// Timeout for finding the leader.
const LEADER_BOUND: Duration = Duration::from_secs(30);
/// Number of times that a restart loop kills a process during its start.
const RESTARTS: u64 = 6;

/// A named fault that can be injected into a run.
#[derive(Clone, Copy)]
pub struct Fault {
    /// The fault's name on the command line.
    pub name: &'static str,
    /// The fault's name in the catalogue.
    pub catalogue: &'static str,
    /// Maximum stall of a guest; `None` if the fault removes the quorum.
    pub stall_max: Option<Duration>,
    inject: fn(&mut Run) -> Result<(), Failure>,
    /// The setup that the fault requires in addition to the usual one: shims for disk faults, and proxies for network
    /// faults.
    needs: Needs,
}

/// The cluster setup that a fault requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Needs {
    /// Only what the fault's layer in the catalogue implies: shims for a disk fault, and proxies for a network fault.
    Layer,
    /// Processes in network namespaces.
    Namespaces,
    /// Racks with several nodes.
    Racks,
}

impl Fault {
    /// Marks a fault that cuts links between processes, and so needs namespaces.
    pub(super) const fn in_namespaces(mut self) -> Fault {
        self.needs = Needs::Namespaces;
        self
    }

    /// Marks a fault that affects a whole rack.
    pub(super) const fn with_racks(mut self) -> Fault {
        self.needs = Needs::Racks;
        self
    }

    /// Whether `run` has the setup that the fault requires.
    pub fn is_possible(&self, run: &Run) -> bool {
        match self.needs {
            Needs::Namespaces => return run.cluster.has_namespaces(),
            Needs::Racks => return run.cluster.rack(1).is_some(),
            Needs::Layer => {}
        }
        let layer = CATALOGUE
            .iter()
            .find(|entry| entry.name == self.catalogue)
            .map(|entry| entry.layer);
        match layer {
            Some("disk") => !run.shims.is_empty(),
            _ if self.catalogue == "replaced" => !run.shims.is_empty(),
            Some("network") => !run.proxies.is_empty() || self.catalogue == "foreign",
            _ => true,
        }
    }

    /// Injects the fault, lets it end, and verifies the cluster.
    pub fn step(&self, run: &mut Run) -> Result<(), Failure> {
        run.step(self.name, self.stall_max, self.inject).map(drop)
    }
}

/// Creates an entry of a table of faults. [`Fault`] describes the arguments.
pub(super) const fn fault(
    name: &'static str,
    catalogue: &'static str,
    stall_max: Option<Duration>,
    inject: fn(&mut Run) -> Result<(), Failure>,
) -> Fault {
    Fault {
        name,
        catalogue,
        stall_max,
        inject,
        needs: Needs::Layer,
    }
}

/// Returns all faults.
pub fn all() -> impl Iterator<Item = &'static Fault> {
    FAULTS
        .iter()
        .chain(scenarios::disk::FAULTS)
        .chain(scenarios::device::FAULTS)
        .chain(scenarios::operation::FAULTS)
        .chain(scenarios::network::FAULTS)
        .chain(scenarios::access::FAULTS)
}

/// The faults of processes and clients.
const FAULTS: &[Fault] = &[
    fault("kill-node", "kill-node", Some(PAUSE_MAX), kill_node),
    fault("kill-meta-leader", "kill-meta", Some(PAUSE_MAX), kill_meta_leader),
    fault("kill-meta-follower", "kill-meta", Some(PAUSE_MAX), kill_meta_follower),
    fault("kill-all-metas", "kill-meta", Some(PAUSE_MAX), kill_all_metas),
    fault("empty-meta", "meta-lost", Some(PAUSE_MAX), super::recover::empty_meta),
    fault("kill-export", "kill-client", WAITS, kill_export),
    fault("kill-all", "kill-all", WAITS, kill_all),
    fault("kill-two-nodes", "kill-node", WAITS, kill_two_nodes),
    fault("freeze-100ms", "freeze", Some(PAUSE_MAX), |run| {
        freeze_any(run, Duration::from_millis(100))
    }),
    fault("freeze-node-5s", "freeze", Some(PAUSE_MAX), |run| {
        freeze_node(run, Duration::from_secs(5))
    }),
    fault("freeze-meta-5s", "freeze", Some(PAUSE_MAX), |run| {
        freeze_meta(run, Duration::from_secs(5))
    }),
    fault("freeze-export-5s", "freeze", WAITS, |run| {
        freeze_export(run, Duration::from_secs(5))
    }),
    fault("freeze-node-60s", "pause", Some(PAUSE_MAX), |run| {
        freeze_node(run, Duration::from_secs(60))
    }),
    fault("freeze-then-kill", "freeze", Some(PAUSE_MAX), freeze_then_kill),
    fault("restart-loop", "slow-start", Some(PAUSE_MAX), restart_loop),
    fault("start-in-any-order", "slow-start", WAITS, start_in_any_order),
    fault("take-over-again", "death-in-reconcile", WAITS, take_over_again),
    fault("zombie", "zombie", Some(PAUSE_MAX), zombie::zombie),
    fault("foreign", "foreign", Some(PAUSE_MAX), foreign::foreign),
];

/// Runs the load for a random time before a fault.
pub(super) fn before(run: &mut Run) -> Result<(), Failure> {
    let span = run.rng.span(Duration::from_millis(200), Duration::from_millis(1500));
    run.load(span)
}

/// Kills `parts` under load, lets the load continue without them, and restarts them.
fn kill_for_a_while(run: &mut Run, parts: &[Part]) -> Result<(), Failure> {
    before(run)?;
    run.kill(parts);
    let away = run.rng.span(Duration::from_millis(50), AWAY_MAX);
    run.load(away)?;
    let mut order = parts.to_vec();
    shuffle(run, &mut order);
    run.start_all(&order)
}

/// Puts parts in random order.
pub(super) fn shuffle(run: &mut Run, parts: &mut [Part]) {
    for i in (1..parts.len()).rev() {
        let j = run.rng.below(i as u64 + 1) as usize;
        parts.swap(i, j);
    }
}

fn one_of(run: &mut Run, parts: impl Iterator<Item = Part>) -> Part {
    let parts: Vec<Part> = parts.collect();
    *run.rng.pick(&parts)
}

fn any_node(run: &mut Run) -> Part {
    let nodes = run.cluster.nodes();
    one_of(run, nodes)
}

fn leader(run: &Run) -> Result<Part, Failure> {
    cairn_testkit::wait::wait_for(LEADER_BOUND, || run.cluster.leader()).ok_or_else(|| {
        let words = format!("nobody has led the metadata servers for {LEADER_BOUND:?}");
        Failure::new(FailureKind::Unhealed, words)
    })
}

fn kill_node(run: &mut Run) -> Result<(), Failure> {
    let node = any_node(run);
    kill_for_a_while(run, &[node])
}

fn kill_two_nodes(run: &mut Run) -> Result<(), Failure> {
    let mut nodes: Vec<Part> = run.cluster.nodes().collect();
    shuffle(run, &mut nodes);
    kill_for_a_while(run, &nodes[..2.min(nodes.len())])
}

fn kill_meta_leader(run: &mut Run) -> Result<(), Failure> {
    let leader = leader(run)?;
    kill_for_a_while(run, &[leader])
}

fn kill_meta_follower(run: &mut Run) -> Result<(), Failure> {
    let leader = leader(run)?;
    let followers = run.cluster.metas().filter(move |meta| *meta != leader);
    let follower = one_of(run, followers);
    kill_for_a_while(run, &[follower])
}

fn kill_all_metas(run: &mut Run) -> Result<(), Failure> {
    let metas: Vec<Part> = run.cluster.metas().collect();
    kill_for_a_while(run, &metas)
}

fn kill_export(run: &mut Run) -> Result<(), Failure> {
    let exports = run.exports();
    let export = *run.rng.pick(&exports);
    kill_for_a_while(run, &[export])
}

/// Kills all processes at a random moment, and restarts them in random order and at random times.
fn kill_all(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut all = run.cluster.running();
    run.kill(&all);
    shuffle(run, &mut all);
    start_as_it_comes(run, all)
}

/// Starts the processes one after another, with or without pauses.
pub(super) fn start_as_it_comes(run: &mut Run, all: Vec<Part>) -> Result<(), Failure> {
    let is_quick = run.rng.permille(500);
    for part in all {
        if !is_quick {
            let pause = run.rng.span(Duration::ZERO, Duration::from_millis(400));
            run.load(pause)?;
        }
        run.start(part)?;
    }
    Ok(())
}

fn freeze_for(run: &mut Run, part: Part, span: Duration) -> Result<(), Failure> {
    before(run)?;
    run.freeze(part);
    run.load(span)?;
    run.resume(part);
    Ok(())
}

fn freeze_any(run: &mut Run, span: Duration) -> Result<(), Failure> {
    let running = run.cluster.running();
    for _ in 0..4 {
        let part = *run.rng.pick(&running);
        freeze_for(run, part, span)?;
    }
    Ok(())
}

fn freeze_node(run: &mut Run, span: Duration) -> Result<(), Failure> {
    let node = any_node(run);
    freeze_for(run, node, span)
}

fn freeze_meta(run: &mut Run, span: Duration) -> Result<(), Failure> {
    // Freeze the leader, which is the harder case: when it resumes, it briefly believes that it still leads.
    let leader = leader(run)?;
    freeze_for(run, leader, span)
}

fn freeze_export(run: &mut Run, span: Duration) -> Result<(), Failure> {
    let exports = run.exports();
    let export = *run.rng.pick(&exports);
    freeze_for(run, export, span)
}

/// Freezes a node, and then kills it, as an operator would after giving up on it.
fn freeze_then_kill(run: &mut Run) -> Result<(), Failure> {
    let node = any_node(run);
    before(run)?;
    run.freeze(node);
    run.load(Duration::from_secs(3))?;
    run.kill(&[node]);
    run.start(node)
}

/// Repeatedly kills a node while it is still starting.
fn restart_loop(run: &mut Run) -> Result<(), Failure> {
    let node = any_node(run);
    before(run)?;
    for _ in 0..RESTARTS {
        run.kill(&[node]);
        run.start(node)?;
        let up = run.rng.span(Duration::from_millis(5), Duration::from_millis(400));
        run.load(up)?;
    }
    Ok(())
}

/// Stops all processes gracefully, and then starts them one by one with long pauses.
fn start_in_any_order(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut all = run.cluster.running();
    for part in all.iter().rev() {
        run.stop(*part)?;
    }
    shuffle(run, &mut all);
    for part in all {
        run.start(part)?;
        let pause = run.rng.span(Duration::ZERO, Duration::from_millis(1500));
        run.load(pause)?;
    }
    Ok(())
}

/// Kills an export again while it is attaching its volumes, with one node down.
fn take_over_again(run: &mut Run) -> Result<(), Failure> {
    let node = any_node(run);
    let exports = run.exports();
    let export = *run.rng.pick(&exports);
    before(run)?;
    run.kill(&[export, node]);
    for _ in 0..RESTARTS {
        run.start(export)?;
        let socket = match export {
            Part::Export(k) => run.cluster.socket(k),
            _ => unreachable!("exports are exports"),
        };
        // Wait until the export listens. The guests then make it attach, so the kill tends to interrupt an attach.
        wait_until(LEADER_BOUND, || {
            std::os::unix::net::UnixStream::connect(&socket).is_ok()
        });
        let up = run.rng.span(Duration::from_millis(1), Duration::from_millis(300));
        run.load(up)?;
        run.kill(&[export]);
    }
    run.start_all(&[export, node])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::Injected;

    #[test]
    fn fault_names_are_unique_and_in_catalogue() {
        let mut names: Vec<_> = all().map(|fault| fault.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all().count());
        for entry in CATALOGUE {
            let has_step = all().any(|fault| fault.catalogue == entry.name);
            let says_so = entry.live == Injected::Yes;
            assert_eq!(says_so, has_step, "what the catalogue says of {}", entry.name);
        }
        for fault in all() {
            let known = CATALOGUE.iter().any(|entry| entry.name == fault.catalogue);
            assert!(known, "{} names {}, which is unknown", fault.name, fault.catalogue);
        }
    }
}
