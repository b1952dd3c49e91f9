//! Faults in which credentials are rotated and revoked under load, and processes restart while no metadata server is
//! available.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cairn_testkit::cluster::Part;
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process;
use cairn_testkit::rng::Rng;
use cairn_testkit::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::live::guest::{Guest, Place};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::{IO_BOUND, Run};
use crate::live::steps::{Fault, PAUSE_MAX, WAITS, before, fault};
use crate::live::zombie;

/// The faults that involve credentials.
pub const FAULTS: &[Fault] = &[
    fault("rotate-credentials", "rotate", Some(PAUSE_MAX), |run| {
        rotate(run, |_| Ok(()))
    }),
    fault("revoke-holder", "revoke", Some(PAUSE_MAX), revoke_holder),
    fault("revoke-node", "revoke", Some(PAUSE_MAX), revoke_node),
    fault("restart-without-meta", "rotate", WAITS, |run| {
        rotate(run, restart_without_meta)
    }),
];

/// Maximum time for which a revoked holder may keep working.
const REVOKED_BOUND: Duration = Duration::from_secs(5);
/// How long processes get to act on a new or a revoked key.
const SPREAD: Duration = Duration::from_secs(2);
/// Time after which each holder has reported to meta, and has received the nodes' new keys.
const REPORTED: Duration = Duration::from_secs(12);

fn operate(run: &mut Run, args: &[&str]) -> Result<(), Failure> {
    let said = run.cluster.ask(args);
    let line = args.join(" ");
    run.timeline.note(format!("cairn {line}"));
    match said.is_success() {
        true => Ok(()),
        false => Err(Failure::new(
            FailureKind::Operation,
            format!("`cairn {line}`: {}", said.err.trim()),
        )),
    }
}

/// Revokes a part's credential. The part gets a new one at its next start.
fn revoke(run: &mut Run, part: Part) -> Result<(), Failure> {
    operate(run, &["access", "revoke", &part.to_string(), "--yes"])?;
    std::fs::remove_file(run.cluster.credential(part))
        .map_err(|error| Failure::new(FailureKind::Setup, error.to_string()))
}

/// Gives all nodes and exports new keys, runs `meanwhile`, and then revokes the old keys.
fn rotate(run: &mut Run, meanwhile: fn(&mut Run) -> Result<(), Failure>) -> Result<(), Failure> {
    before(run)?;
    let parts: Vec<Part> = run.cluster.nodes().chain(run.exports()).collect();
    for part in &parts {
        let file = run.cluster.credential(*part).display().to_string();
        operate(run, &["access", "rotate", &part.to_string(), "--out", &file])?;
        process::signal(run.cluster.pid(*part), Signal::HUP);
    }
    run.load(SPREAD)?;
    meanwhile(run)?;
    for part in parts {
        operate(run, &["access", "rotate", &part.to_string(), "--finish", "--yes"])?;
    }
    run.load(SPREAD)
}

/// Revokes an export while its guest writes. The guests of other exports must not be affected.
fn revoke_holder(run: &mut Run) -> Result<(), Failure> {
    let disk = zombie::disk(run)?;
    let old = Part::Export(zombie::OLD);
    let new = Part::Export(zombie::NEW);
    run.kill(&[old, new]);
    run.cluster.start(old)?;
    let socket = run.cluster.socket(zombie::OLD);
    let place = Arc::new(Mutex::new(Place::new(socket.clone(), run.next_session())));
    let guests = [Guest::start_once(
        disk,
        Arc::clone(&run.ledger),
        place,
        Rng::new(run.rng.word()),
    )];
    zombie::wait_done(&guests, 50, "the holder")?;
    let failed = |words: &str| Failure::new(FailureKind::Operation, words.to_string());
    let mut reader = Connection::open(&socket, zombie::NAME).map_err(|error| failed(&error.to_string()))?;

    guests[0].expect_fence();
    let begun = Instant::now();
    revoke(run, old)?;
    let ended = wait_for(REVOKED_BOUND, || {
        match reader.ask_plainly(Command::Read, 0, 4096, &[], REVOKED_BOUND) {
            Ok(Ok(_)) => None,
            Ok(Err(_)) | Err(_) => Some(begun.elapsed()),
        }
    });
    let ended = ended.filter(|ended| *ended < REVOKED_BOUND);
    let ended = ended.ok_or_else(|| failed("a revoked holder got no error within 5 s"))?;
    run.timeline
        .note(format!("its I/O ended after {:.2} s", ended.as_secs_f64()));
    guests[0].pause();
    if !wait_until(REVOKED_BOUND, || guests[0].is_idle()) {
        return Err(failed("operations of a revoked holder hang"));
    }
    let is_sealed = || {
        let listed = run
            .cluster
            .ask(&["events", "--all", "--volume", zombie::NAME, "--limit", "1"]);
        listed.json["events"][0]["kind"] == "repair-worker-done"
    };
    if !wait_until(IO_BOUND, is_sealed) {
        return Err(failed("no repair worker sealed the volume of a revoked holder"));
    }
    run.timeline.note(format!(
        "a repair worker had sealed and released it after {:.1} s",
        begun.elapsed().as_secs_f64()
    ));
    run.kill(&[old]);
    run.start(new)
}

/// Revokes a node that keeps running, and then restarts it with a new credential.
fn revoke_node(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let node = *run.rng.pick(&run.cluster.holders());
    revoke(run, node)?;
    run.load(2 * SPREAD)?;
    run.kill(&[node]);
    run.start(node)
}

/// Checks that guests are served while all metadata servers are down, even after all nodes have restarted with their
/// new keys. Then restarts the exports, which must wait for the metadata servers to return.
fn restart_without_meta(run: &mut Run) -> Result<(), Failure> {
    run.load(REPORTED)?;
    let metas: Vec<Part> = run.cluster.metas().collect();
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    run.kill(&metas);
    run.kill(&nodes);
    nodes.into_iter().try_for_each(|node| run.start(node))?;
    run.wait_answers()?;
    run.timeline.note("all guests are answered without a metadata server");
    let exports = run.exports();
    run.kill(&exports);
    exports.into_iter().try_for_each(|export| run.start(export))?;
    run.load(SPREAD)?;
    metas.into_iter().try_for_each(|meta| run.start(meta))?;
    run.wait_answers()
}
