//! Transient disk faults: power cuts, slow disks and hung disks.

use std::time::Duration;

use cairn_testkit::cluster::Part;
use cairn_testkit::inject::shim::{CutBy, Effect, Rule};
use cairn_testkit::process;

use crate::live::report::{Failure, FailureKind};
use crate::live::run::Run;
use crate::live::steps::{Fault, PAUSE_MAX, WAITS, before, fault, shuffle, start_as_it_comes};

/// The transient disk faults.
pub const FAULTS: &[Fault] = &[
    fault("power-cut", "power-cut", WAITS, power_cut),
    fault("power-cut-lose-all", "power-cut", WAITS, power_cut_lose_all),
    fault("power-cut-node", "power-cut", WAITS, power_cut_node),
    fault("power-cut-meta", "power-cut", Some(PAUSE_MAX), power_cut_meta),
    fault("slow-disk", "slow-disk", Some(PAUSE_MAX), slow_disk),
    fault("stuck-disk", "stuck-disk", Some(PAUSE_MAX), stuck_disk),
];

/// Cuts the power of the whole cluster at a random moment under load, and restarts all processes in random order.
pub fn power_cut(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut all = run.cluster.running();
    cut(run, &all, None)?;
    shuffle(run, &mut all);
    start_as_it_comes(run, all)
}

/// Like `power_cut`, but all unflushed data is lost, which is the worst that devices may do.
fn power_cut_lose_all(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut all = run.cluster.running();
    cut(run, &all, Some(CutBy::LoseAll))?;
    shuffle(run, &mut all);
    start_as_it_comes(run, all)
}

/// Cuts the power of one node.
fn power_cut_node(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let node = *run.rng.pick(&nodes);
    cut(run, &[node], None)?;
    run.start(node)
}

/// Cuts the power of one metadata server, or of all.
fn power_cut_meta(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut metas: Vec<Part> = run.cluster.metas().collect();
    shuffle(run, &mut metas);
    let count = if run.rng.permille(500) { 1 } else { metas.len() };
    cut(run, &metas[..count], None)?;
    run.start_all(&metas[..count])
}

/// Delays all I/O on the device of one node.
fn slow_disk(run: &mut Run) -> Result<(), Failure> {
    let delay = Effect::Delay {
        fixed: Duration::from_millis(20),
        jitter: Duration::from_millis(60),
    };
    harm_one(run, delay, Duration::from_secs(5))
}

/// Hangs the device of one node for a while.
fn stuck_disk(run: &mut Run) -> Result<(), Failure> {
    harm_one(run, Effect::Stick, Duration::from_secs(4))
}

fn harm_one(run: &mut Run, effect: Effect, span: Duration) -> Result<(), Failure> {
    before(run)?;
    let nodes: Vec<u8> = run.shims.keys().copied().collect();
    let node = *run.rng.pick(&nodes);
    let rule = Rule::always(None, effect);
    run.timeline.note(format!("the device of node-{node}: {effect:?}"));
    run.shims[&node]
        .add(rule)
        .map_err(|words| Failure::new(FailureKind::Setup, words))?;
    run.load(span)?;
    run.heal()
}

/// Cuts the power of `parts`. Either the processes die first, or their devices fail first without them noticing, which
/// interrupts their I/O in flight.
pub(super) fn cut(run: &mut Run, parts: &[Part], by: Option<CutBy>) -> Result<(), Failure> {
    let devices_first = run.rng.permille(500);
    if devices_first {
        parts.iter().for_each(|part| process::freeze(run.cluster.pid(*part)));
    } else {
        run.kill(parts);
    }
    let mut kept = 0;
    let mut lost = 0;
    for part in parts {
        let seed = run.rng.word();
        let by = by.unwrap_or(CutBy::Seed(seed));
        let cut = match part {
            Part::Node(k) => run.shims.get(k).map(|shim| shim.power_cut(by)),
            Part::Meta(k) => run.meta_disks.get(k).map(|disk| disk.power_cut(by)),
            Part::Export(_) | Part::Mover(_) => None,
        };
        let Some(cut) = cut else { continue };
        let cut = cut
            .map_err(|error| Failure::new(FailureKind::Setup, format!("the power of {part} can't be cut: {error}")))?;
        kept += cut.kept;
        lost += cut.lost;
    }
    if devices_first {
        run.kill(parts);
    }
    for part in parts {
        match part {
            Part::Node(k) => {
                if let Some(shim) = run.shims.get(k) {
                    shim.power_on();
                }
            }
            Part::Meta(k) => {
                if let Some(disk) = run.meta_disks.get_mut(k) {
                    disk.restore()
                        .map_err(|words| Failure::new(FailureKind::Setup, words))?;
                }
            }
            Part::Export(_) | Part::Mover(_) => {}
        }
    }
    run.timeline.note(format!(
        "power was cut, {}: of the sectors not flushed {kept} have what was written last and {lost} do not",
        if devices_first {
            "of devices first"
        } else {
            "of processes first"
        }
    ));
    Ok(())
}
