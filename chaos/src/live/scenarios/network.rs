//! Network faults: delays, partitions, half-open connections, corruption and resets.

use std::time::Duration;

use cairn_testkit::cluster::Part;
use cairn_testkit::inject::proxy;

use crate::live::report::{Failure, FailureKind};
use crate::live::run::Run;
use crate::live::steps::{Fault, PAUSE_MAX, WAITS, before, fault, shuffle};

/// The network faults.
pub const FAULTS: &[Fault] = &[
    fault("reset", "reset", Some(PAUSE_MAX), reset),
    fault("delay", "delay", Some(PAUSE_MAX), delay),
    fault("half-open", "half-open", Some(PAUSE_MAX), half_open),
    fault("isolate-node", "isolate", Some(PAUSE_MAX), isolate_node),
    fault("one-way", "one-way", Some(PAUSE_MAX), one_way),
    fault("flapping", "flapping", Some(PAUSE_MAX), flapping),
    fault(
        "isolate-meta-leader",
        "partition-meta",
        Some(PAUSE_MAX),
        isolate_meta_leader,
    ),
    fault(
        "isolate-meta-majority",
        "partition-meta",
        Some(PAUSE_MAX),
        isolate_meta_majority,
    ),
    fault("drop", "loss", Some(PAUSE_MAX), drop_all),
    fault("reorder", "reorder", Some(PAUSE_MAX), reorder),
    fault("cut-client-node", "isolate", Some(PAUSE_MAX), cut_client_node).in_namespaces(),
    fault("cut-client-metas", "isolate", Some(PAUSE_MAX), cut_client_metas).in_namespaces(),
    fault("cut-node-node", "isolate", Some(PAUSE_MAX), cut_node_node).in_namespaces(),
    fault("cut-node-metas", "isolate", Some(PAUSE_MAX), cut_node_metas).in_namespaces(),
    fault("cut-one-way", "one-way", Some(PAUSE_MAX), cut_one_way).in_namespaces(),
    fault("cut-flapping", "flapping", Some(PAUSE_MAX), cut_flapping).in_namespaces(),
    fault("cut-meta-leader", "partition-meta", Some(PAUSE_MAX), cut_meta_leader).in_namespaces(),
    fault("cut-all-metas", "partition-meta", Some(PAUSE_MAX), cut_all_metas).in_namespaces(),
    fault("pull-cable", "isolate", Some(PAUSE_MAX), pull_cable).in_namespaces(),
    fault("corrupt-node", "corrupt", Some(PAUSE_MAX), corrupt),
    fault("corrupt-all", "corrupt", WAITS, corrupt_all),
];

/// Duration of a fault that affects one process.
const SPAN: Duration = Duration::from_secs(5);

/// Sets a fault of the connections to a part.
pub fn set(run: &mut Run, part: Part, fault: proxy::Fault) -> Result<(), Failure> {
    run.timeline.note(format!("connections to {part}: {fault}"));
    let Some(proxy) = run.proxies.get(&part) else {
        return Err(Failure::new(
            FailureKind::Setup,
            format!("there is no proxy before {part}"),
        ));
    };
    proxy
        .set(fault)
        .map_err(|error| Failure::new(FailureKind::Setup, format!("the proxy before {part}: {error}")))
}

fn any_node(run: &mut Run) -> Part {
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    *run.rng.pick(&nodes)
}

/// Delays the messages on all connections by varying times.
fn delay(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    for part in run.cluster.servers() {
        let fixed = Duration::from_millis(run.rng.below(5));
        let jitter = Duration::from_millis(run.rng.below(20));
        set(run, part, proxy::Fault::Delay { fixed, jitter })?;
    }
    run.load(SPAN)?;
    run.heal()
}

/// Silences a node's connections permanently, and for a while accepts no new ones.
fn half_open(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let node = any_node(run);
    set(run, node, proxy::Fault::Silence)?;
    set(run, node, proxy::Fault::HalfOpen)?;
    run.load(SPAN)?;
    run.heal()
}

fn isolate_node(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let node = any_node(run);
    set(run, node, proxy::Fault::BlackHole)?;
    run.load(SPAN)?;
    run.heal()
}

fn one_way(run: &mut Run) -> Result<(), Failure> {
    for direction in [proxy::Direction::ToTarget, proxy::Direction::ToClient] {
        before(run)?;
        let node = any_node(run);
        set(run, node, proxy::Fault::OneWay(direction))?;
        run.load(SPAN / 2)?;
        run.heal()?;
    }
    Ok(())
}

fn flapping(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let node = any_node(run);
    for _ in 0..8 {
        set(run, node, proxy::Fault::BlackHole)?;
        let off = run.rng.span(Duration::from_millis(20), Duration::from_millis(500));
        run.load(off)?;
        run.heal()?;
        let on = run.rng.span(Duration::from_millis(20), Duration::from_millis(500));
        run.load(on)?;
    }
    Ok(())
}

/// Blocks incoming connections of the metadata leader. Its outgoing messages still arrive.
fn isolate_meta_leader(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let metas: Vec<Part> = run.cluster.metas().collect();
    let leader = run.cluster.leader().unwrap_or_else(|| *run.rng.pick(&metas));
    set(run, leader, proxy::Fault::BlackHole)?;
    run.load(SPAN)?;
    run.heal()
}

/// Flips bits in the traffic to and from one node.
fn corrupt(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let node = any_node(run);
    let one_in = run.rng.within(32 << 10, 512 << 10);
    set(run, node, proxy::Fault::Corrupt { one_in })?;
    run.load(SPAN)?;
    run.heal()
}

/// Flips bits in the traffic to and from all nodes, so that the replicas can't mask the corruption of one node's
/// messages.
fn corrupt_all(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let one_in = run.rng.within(12 << 10, 48 << 10);
    for node in nodes {
        set(run, node, proxy::Fault::Corrupt { one_in })?;
    }
    run.load(SPAN * 2)?;
    run.heal()
}

/// Repeatedly resets the connections to a node in the middle of frames.
fn reset(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let node = *run.rng.pick(&nodes);
    let bytes = run.rng.within(1 << 10, 1 << 20);
    set(run, node, proxy::Fault::ResetAfter { bytes })?;
    run.load(Duration::from_secs(3))?;
    run.heal()
}

/// Blocks incoming connections of all metadata servers but one.
fn isolate_meta_majority(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut metas: Vec<Part> = run.cluster.metas().collect();
    shuffle(run, &mut metas);
    for meta in &metas[1..] {
        set(run, *meta, proxy::Fault::BlackHole)?;
    }
    run.load(SPAN)?;
    run.heal()
}

/// Repeatedly resets all connections at once, so that everything in flight is lost.
fn drop_all(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    for _ in 0..6 {
        for part in run.cluster.servers() {
            set(run, part, proxy::Fault::Drop)?;
        }
        let pause = run.rng.span(Duration::from_millis(50), Duration::from_millis(900));
        run.load(pause)?;
    }
    run.heal()
}

/// Reorders messages across connections: some are delayed by up to half a second, others not at all.
fn reorder(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    for part in run.cluster.servers() {
        let most = if run.rng.permille(500) { 500 } else { 5 };
        let fixed = Duration::ZERO;
        let jitter = Duration::from_millis(run.rng.within(1, most));
        set(run, part, proxy::Fault::Delay { fixed, jitter })?;
    }
    run.load(SPAN)?;
    run.heal()
}

/// Cuts both directions between each of `ones` and each of `others`. A process in both lists is not cut from itself.
fn cut_between(run: &mut Run, ones: &[Part], others: &[Part]) -> Result<(), Failure> {
    let names = |parts: &[Part]| parts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    run.timeline
        .note(format!("no way between {} and {}", names(ones), names(others)));
    for one in ones {
        for other in others.iter().filter(|other| *other != one) {
            run.cluster.cut(*one, *other)?;
            run.cluster.cut(*other, *one)?;
        }
    }
    Ok(())
}

/// Like `cut_between`, for a limited time.
fn part_ways(run: &mut Run, ones: &[Part], others: &[Part]) -> Result<(), Failure> {
    before(run)?;
    cut_between(run, ones, others)?;
    run.load(SPAN)?;
    run.heal()
}

fn any_export(run: &mut Run) -> Part {
    let exports = run.exports();
    *run.rng.pick(&exports)
}

/// Partitions a client from a node that all others still reach.
fn cut_client_node(run: &mut Run) -> Result<(), Failure> {
    let export = any_export(run);
    let node = any_node(run);
    part_ways(run, &[export], &[node])
}

/// Partitions a client from all metadata servers, which the nodes still reach.
fn cut_client_metas(run: &mut Run) -> Result<(), Failure> {
    let export = any_export(run);
    let metas: Vec<Part> = run.cluster.metas().collect();
    part_ways(run, &[export], &metas)
}

/// Partitions two nodes from each other. Clients reach both.
fn cut_node_node(run: &mut Run) -> Result<(), Failure> {
    let mut nodes: Vec<Part> = run.cluster.nodes().collect();
    shuffle(run, &mut nodes);
    part_ways(run, &nodes[..1], &nodes[1..2])
}

/// Partitions a node from all metadata servers. Clients still reach it.
fn cut_node_metas(run: &mut Run) -> Result<(), Failure> {
    let node = any_node(run);
    let metas: Vec<Part> = run.cluster.metas().collect();
    part_ways(run, &[node], &metas)
}

fn any_pair(run: &mut Run) -> (Part, Part) {
    let mut parts = run.cluster.servers();
    parts.extend(run.exports());
    shuffle(run, &mut parts);
    (parts[0], parts[1])
}

/// Cuts one direction between two processes, for several pairs in turn.
fn cut_one_way(run: &mut Run) -> Result<(), Failure> {
    for _ in 0..4 {
        before(run)?;
        let (from, to) = any_pair(run);
        run.timeline.note(format!("nothing of {from} arrives at {to}"));
        run.cluster.cut(from, to)?;
        run.load(SPAN / 2)?;
        run.heal()?;
    }
    Ok(())
}

/// Repeatedly cuts and restores the links between random pairs.
fn cut_flapping(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    for _ in 0..8 {
        let (one, other) = any_pair(run);
        cut_between(run, &[one], &[other])?;
        let off = run.rng.span(Duration::from_millis(20), Duration::from_millis(800));
        run.load(off)?;
        run.heal()?;
        let on = run.rng.span(Duration::from_millis(20), Duration::from_millis(300));
        run.load(on)?;
    }
    Ok(())
}

/// Partitions the metadata leader from the other metadata servers, but not from clients and nodes.
fn cut_meta_leader(run: &mut Run) -> Result<(), Failure> {
    let metas: Vec<Part> = run.cluster.metas().collect();
    let leader = run.cluster.leader().unwrap_or_else(|| *run.rng.pick(&metas));
    let others: Vec<Part> = metas.into_iter().filter(|meta| *meta != leader).collect();
    part_ways(run, &[leader], &others)
}

/// Partitions all metadata servers from each other, so that there is no majority.
fn cut_all_metas(run: &mut Run) -> Result<(), Failure> {
    let metas: Vec<Part> = run.cluster.metas().collect();
    part_ways(run, &metas, &metas)
}

/// Pulls the network cable of a server, so that it has no carrier.
fn pull_cable(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let servers = run.cluster.servers();
    let part = *run.rng.pick(&servers);
    run.timeline.note(format!("the cable of {part} is pulled"));
    run.cluster.pull_cable(part)?;
    run.load(SPAN)?;
    run.heal()
}
