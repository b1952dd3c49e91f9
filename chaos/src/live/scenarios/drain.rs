//! A scenario in which a node is drained while serving, then stopped, and then returned to service.

use std::time::{Duration, Instant};

use cairn_testkit::cluster::Part;

use super::operation::{holder, unhealed, with_a_spare};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::{Run, WELL_BOUND};
use crate::live::steps::before;

/// Timeout for a drained node to become empty. It allows for moving a few hundred megabytes at the low rate of
/// non-urgent moves.
const EMPTY_BOUND: Duration = Duration::from_secs(180);
/// Timeout for a node to drop the replicas that were moved elsewhere.
const DROP_BOUND: Duration = Duration::from_secs(60);
/// Time for which a node runs before its device is inspected. It is long enough for the node to register, and to learn
/// from a few heartbeats which replicas to drop.
const HEARTBEATS: Duration = Duration::from_secs(6);
/// Downtime of the empty node. It is long enough for the cluster to notice.
const AWAY: Duration = Duration::from_secs(3);
/// Name prefix of the volumes that are created to check that the node gets new replicas after the drain has ended.
const PROBE: &str = "drained";
/// Maximum number of volumes created until one has a replica on the node. Placement prefers the emptiest nodes, and
/// several may be equally empty.
const PROBES: usize = 8;
/// Exit code of a command that is refused in the cluster's current state.
const REFUSED: i32 = 6;

/// Drains a node under load, and checks that it holds nothing and can stop without effect on guests. After it returns
/// and the drain ends, it must get replicas again.
pub(super) fn drain(run: &mut Run) -> Result<(), Failure> {
    with_a_spare(run)?;
    before(run)?;
    let node = holder(run)?;
    let name = node.to_string();
    let said = run.cluster.ask(&["node", "drain", &name, "--yes"]);
    if said.code == Some(REFUSED) && run.cluster.rack(1).is_some() {
        // With racks, a refusal is valid: the node's rack may have no other node to take its replicas.
        run.timeline
            .note(format!("{name} can't be drained: {}", said.err.trim()));
        return run.load(Duration::from_secs(1));
    }
    must("node drain", said.is_success(), &said.err)?;
    run.timeline.note(format!("{name} is drained"));
    wait_empty(run, node)?;
    stop_empty(run, node)?;
    run.load(AWAY)?;
    run.start(node)?;
    run.cluster
        .wait_well(WELL_BOUND)
        .map_err(|problems| unhealed(&format!("{name} is back, with nothing"), &problems))?;
    let said = run.cluster.ask(&["node", "undrain", &name]);
    must("node undrain", said.is_success(), &said.err)?;
    let drains = run.cluster.ask(&["status"]).json["drains"].clone();
    must(
        "status after node undrain",
        drains.as_array().is_some_and(Vec::is_empty),
        &drains.to_string(),
    )?;
    takes_copies(run, node)
}

fn must(what: &str, is_so: bool, words: &str) -> Result<(), Failure> {
    if is_so {
        return Ok(());
    }
    Err(Failure::new(
        FailureKind::Operation,
        format!("{what}: {}", words.trim()),
    ))
}

/// Waits under load until the status shows the node as empty. No volume may lack a replica meanwhile.
fn wait_empty(run: &mut Run, node: Part) -> Result<(), Failure> {
    let begun = Instant::now();
    loop {
        run.load(Duration::from_millis(300))?;
        let status = run.cluster.ask(&["status"]).json;
        let drains = status["drains"].as_array().into_iter().flatten();
        let of_node = drains.into_iter().find(|drain| drain["node"] == node.to_string());
        match of_node.map(|drain| (drain["state"].as_str(), drain["replicas_left"].as_u64())) {
            Some((Some("empty"), Some(0))) => break,
            // Keep waiting in any other state, even if the drain is not listed: the leader may not have learned of it
            // yet.
            _ if begun.elapsed() < EMPTY_BOUND => {}
            state => {
                let words = format!("{node} is not empty {EMPTY_BOUND:?} after it was drained: {state:?}, {status}");
                return Err(Failure::new(FailureKind::Unhealed, words));
            }
        }
    }
    if run.cluster.holders().contains(&node) {
        let words = format!("{node} is said to be empty, and to hold replicas");
        return Err(Failure::new(FailureKind::Operation, words));
    }
    run.timeline.note(format!(
        "{node} holds nothing after {:.1} s",
        begun.elapsed().as_secs_f64()
    ));
    Ok(())
}

/// Stops the node once its device is empty. The node drops replicas when heartbeat responses tell it to, and its device
/// cannot be inspected while it runs.
fn stop_empty(run: &mut Run, node: Part) -> Result<(), Failure> {
    let begun = Instant::now();
    loop {
        run.load(HEARTBEATS)?;
        run.stop(node)?;
        let held = held(run, node)?;
        if held == 0 {
            return Ok(());
        }
        if begun.elapsed() > DROP_BOUND {
            let words = format!(
                "{node} is said to hold nothing, and {held} replicas are still on its device after {DROP_BOUND:?}"
            );
            return Err(Failure::new(FailureKind::Operation, words));
        }
        run.timeline.note(format!("{held} replicas are on its device still"));
        run.start(node)?;
    }
}

/// Returns the number of replicas that an inspection finds on the device of a stopped node.
fn held(run: &Run, node: Part) -> Result<usize, Failure> {
    let Part::Node(k) = node else {
        unreachable!("nodes are nodes")
    };
    let device = run.cluster.device(k).display().to_string();
    let said = run.cluster.ask(&["device", "inspect", &device]);
    must("device inspect", said.is_success(), &said.err)?;
    let replicas = said.json["replicas"].as_array().map(Vec::len);
    replicas.ok_or_else(|| Failure::new(FailureKind::Operation, format!("no replicas are told: {}", said.json)))
}

/// Checks that new volumes get replicas on the node.
fn takes_copies(run: &mut Run, node: Part) -> Result<(), Failure> {
    let mut made = Vec::new();
    while made.len() < PROBES && !run.cluster.holders().contains(&node) {
        let name = format!("{PROBE}-{}", made.len());
        run.cluster.create_volume(&name, "16M")?;
        made.push(name);
        run.load(Duration::from_millis(200))?;
    }
    let takes = run.cluster.holders().contains(&node);
    for name in &made {
        let said = run.cluster.ask(&["volume", "delete", name, "--yes", "--now"]);
        must("volume delete", said.is_success(), &said.err)?;
    }
    if takes {
        run.timeline.note(format!(
            "{node} is given replicas again, with new volume {}",
            made.len()
        ));
        return Ok(());
    }
    let words = format!("{node} is drained no longer, and none of {PROBES} new volumes has a replica on it");
    Err(Failure::new(FailureKind::Operation, words))
}
