//! The snapshot and clone benchmark cases. The two sides of each comparison take turns at being measured first.

use std::time::Duration;

use anyhow::anyhow;
use cairn_client::Client;
use cairn_client::core::limits::CoreLimits;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_testkit::fio::Figures;

use super::Aim::{AtLeast, AtMost};
use super::rig::{Rig, fill, in_order};
use super::{MIB, report};
use crate::library::Library;
use crate::store::work::{Load, Stop};

type Case = fn(&Rig<'_>) -> anyhow::Result<()>;

pub(super) const ALL: [(&str, Case); 8] = [
    ("take", take),
    ("overwrite", overwrite),
    ("many", many),
    ("delete", delete),
    ("clone", clone),
    ("full-cache", full_cache),
    ("boot", boot),
    ("increment", increment),
];

/// Snapshots that are timed in each round.
const TAKEN_PER_ROUND: u32 = 5;
/// The most that are timed for one figure. One volume keeps those of three figures.
const TAKEN_MAX: u32 = 50;
/// Length of the window in which the longest write is measured.
const WINDOW: Duration = Duration::from_millis(300);
/// How long a load runs before something happens beside it.
const LEAD: Duration = Duration::from_millis(20);
/// Passes in order after which compaction has moved what it can.
const COMPACTING_PASSES: u32 = 4;
/// Number of clients over which the clones are distributed.
const HOSTS: u64 = 10;

fn take(rig: &Rig<'_>) -> anyhow::Result<()> {
    let size = rig.options.size;
    let count = TAKEN_MAX.min(rig.options.rounds * TAKEN_PER_ROUND);
    let small = ByteSize((size.0 / MIB / 100).max(1) * MIB);
    let names = ["large", "b", "c", "d", "e", "f", "g", "h"];
    let large = rig.filled("large", size.0)?;
    let _held = names[1..]
        .iter()
        .map(|name| rig.filled(name, small.0))
        .collect::<Result<Vec<_>, _>>()?;
    let time = |volume, round| rig.snapshot(&[volume], format!("timed-{round}"));
    let times = pairs(count, |round| time("large", round), |round| time("b", round))?;
    report(
        &format!("time of a snapshot: {size} written / {small}"),
        AtMost(1.2),
        ratios(times),
    );
    let load = Load {
        depth: 1,
        stop: Stop::After(WINDOW),
        ..rig.random(true)
    };
    for (volumes, aim) in [(1, 5.0), (8, 20.0)] {
        let take = |round| {
            rig.snapshot(&names[..volumes], format!("of-{volumes}-{round}"))
                .map(drop)
        };
        let longest = pairs(
            count,
            |round| Ok(beside(&large, &load, || take(round))?.max_us),
            |round| Ok(large.run(&load, round)?.max_us),
        )?;
        let more = longest.into_iter().map(|(taking, usual)| (taking - usual) / 1e3);
        report(
            &format!("longest write above the usual, ms: {volumes} at one instant"),
            AtMost(aim),
            more,
        );
    }
    Ok(())
}

fn overwrite(rig: &Rig<'_>) -> anyhow::Result<()> {
    let size = rig.options.size.0;
    let load = rig.random(true);
    let taken = rig.filled("taken", size)?;
    let plain = rig.filled("plain", size)?;
    let after = |round| {
        rig.snapshot(&["taken"], format!("s{round}"))
            .and_then(|_| iops(&taken, &load, round))
    };
    let rates = pairs(rig.options.rounds, after, |round| iops(&plain, &load, round))?;
    report(
        "random writes: right after a snapshot / without one",
        AtLeast(0.85),
        ratios(rates),
    );
    Ok(())
}

fn many(rig: &Rig<'_>) -> anyhow::Result<()> {
    let size = rig.options.size.0;
    let count = rig.options.snapshots;
    let rounds = rig.options.rounds;
    let many = rig.filled("many", size)?;
    let plain = rig.filled("plain", size)?;
    let writes = rig.random(true);
    let between = Load {
        stop: Stop::Operations(writes.span / count),
        ..writes
    };
    for number in 0..count {
        rig.snapshot(&["many"], format!("s{number}"))?;
        many.run(&between, !number)?;
        plain.run(&between, !number)?;
    }
    first_passes(rig, &many, &plain)?;
    let reads = both_reads(rig);
    for (what, load) in reads.into_iter().chain([("random writes", writes)]) {
        let load = Load {
            stop: writes.stop,
            ..load
        };
        let rates = pairs(
            rounds,
            |round| iops(&many, &load, round),
            |round| iops(&plain, &load, round),
        )?;
        report(
            &format!("{what}: with {count} snapshots / none"),
            AtLeast(0.95),
            ratios(rates),
        );
    }
    for (what, load) in reads {
        let rates = pairs(
            rounds,
            |round| iops(&rig.open("many@s0")?, &load, round),
            |round| iops(&many, &load, round),
        )?;
        report(&format!("{what}: oldest snapshot / head"), AtLeast(0.9), ratios(rates));
    }
    Ok(())
}

/// Reads both volumes sequentially for the first time, a part in each round. Then lets compaction run.
fn first_passes(rig: &Rig<'_>, many: &Library, plain: &Library) -> anyhow::Result<()> {
    let size = rig.options.size.0;
    let count = rig.options.snapshots;
    let parts = u64::from(rig.options.rounds).min(size / MIB);
    let part = size / MIB / parts * MIB;
    let read = |volume: &Library, round| Ok(volume.run_from(round * part, &in_order(false, part), 0)?.iops);
    let rates = pairs(parts as u32, |round| read(many, round), |round| read(plain, round))?;
    report(
        &format!("first sequential pass: with {count} snapshots / none"),
        AtLeast(0.95),
        ratios(rates),
    );
    let moved = |volume| {
        let passes = || (0..COMPACTING_PASSES).try_for_each(|_| iops(volume, &in_order(false, size), 0).map(drop));
        let bytes = rig.counted("cairn_node_compacted_bytes_total", "", passes)?;
        anyhow::Ok(bytes / size as f64)
    };
    // Compaction does not move blocks that many snapshots share (rule V7).
    println!(
        "  moved by compaction in the next passes / size: {:.2} with {count} snapshots, {:.2} with none",
        moved(many)?,
        moved(plain)?
    );
    Ok(())
}

fn delete(rig: &Rig<'_>) -> anyhow::Result<()> {
    let size = rig.options.size;
    let load = Load {
        depth: 4,
        ..rig.random(true)
    };
    let volume = rig.filled("vm", size.0)?;
    let mut p99 = Vec::new();
    for round in 0..rig.options.rounds {
        let name = format!("s{round}");
        rig.snapshot(&["vm"], &name)?;
        fill(&volume, size.0)?;
        let before = volume.run(&load, round.into())?.p99_us;
        p99.push(beside(&volume, &load, || rig.delete("vm", &name))?.p99_us / before);
    }
    report(
        &format!("p99 of writes: while a snapshot frees {size} / before"),
        AtMost(1.2),
        p99,
    );
    Ok(())
}

fn clone(rig: &Rig<'_>) -> anyhow::Result<()> {
    let size = rig.options.size.0;
    let rounds = rig.options.rounds;
    let image = rig.filled("image", size)?;
    rig.snapshot(&["image"], "v1")?;
    let new_clone = |name: String| rig.clone_of("image", "v1", &name).and_then(|_| rig.open(&name));
    for (what, load) in both_reads(rig) {
        let of_clone = |round| iops(&new_clone(format!("read-{}-{round}", load.blocks))?, &load, round);
        let rates = pairs(rounds, of_clone, |round| iops(&image, &load, round))?;
        report(&format!("{what}: new clone / volume"), AtLeast(0.9), ratios(rates));
    }
    let load = Load {
        write: true,
        ..few_reads(rig)
    };
    let of_clone = |round| iops(&new_clone(format!("write-{round}"))?, &load, round);
    let rates = pairs(rounds, of_clone, |round| {
        iops(&rig.create(&format!("new-{round}"), size)?, &load, round)
    })?;
    report("first writes: clone / volume", AtLeast(0.95), ratios(rates));
    Ok(())
}

/// One client reads the image and all clones, as an export that has run for long. Its cache needs no new memory.
/// Each clone has a snapshot of its own, so no read finds its blocks in the cache.
fn full_cache(rig: &Rig<'_>) -> anyhow::Result<()> {
    let size = rig.options.size.0;
    let rounds = rig.options.rounds;
    let image = rig.filled("image", size)?;
    let new_clone = |name: String| {
        rig.snapshot(&["image"], &name)?;
        rig.clone_of("image", &name, &name)?;
        let clone = image.open_beside(&name)?;
        clone.attach().map(|()| clone)
    };
    let cache_bytes = CoreLimits::DEFAULT.snapshots.cache_bytes;
    for (what, load) in both_reads(rig) {
        let once = Load {
            stop: Stop::Once,
            span: load.span.min(cache_bytes / BLOCK_BYTES as u64),
            ..load
        };
        for number in 0..cache_bytes.div_ceil(size) {
            new_clone(format!("fill-{}-{number}", load.blocks))?.run(&once, 0)?;
        }
        let of_clone = |round| iops(&new_clone(format!("read-{}-{round}", load.blocks))?, &load, round);
        let rates = pairs(rounds, of_clone, |round| iops(&image, &load, round))?;
        report(
            &format!("{what}: new clone, full cache / volume"),
            AtLeast(0.9),
            ratios(rates),
        );
    }
    Ok(())
}

fn boot(rig: &Rig<'_>) -> anyhow::Result<()> {
    let count = rig.options.clones;
    let boot = rig.options.boot;
    let _held = rig.filled("image", boot.0)?;
    rig.snapshot(&["image"], "v1")?;
    let times = (0..count)
        .map(|number| rig.clone_of("image", "v1", &format!("vm{number}")))
        .collect::<Result<Vec<_>, _>>()?;
    report("making a clone, ms", AtMost(20.0), times.iter().copied());
    report(
        &format!("making {count} clones, s"),
        AtMost(count as f64 / 50.0),
        [times.iter().sum::<f64>() / 1e3],
    );
    let boot_on = |host| {
        let client = rig.wait(Client::start(&rig.credential, "bench"))?;
        for number in (host..count).step_by(HOSTS as usize) {
            let volume = rig.wait(client.open(&format!("vm{number}")))?;
            for offset in (0..boot.0).step_by(MIB as usize) {
                rig.wait(volume.read(offset, MIB as u32))?;
            }
        }
        rig.wait(client.shut_down()).map(drop)
    };
    let read = rig.bytes_read(|| (0..HOSTS).try_for_each(boot_on))?;
    let what = format!("{count} clones on {HOSTS} hosts: bytes read / ({boot} × {HOSTS})");
    report(&what, AtMost(1.1), [read / (boot.0 * HOSTS) as f64]);
    Ok(())
}

fn increment(rig: &Rig<'_>) -> anyhow::Result<()> {
    let changed = rig.options.size;
    let size = ByteSize(changed.0 * 1024);
    let volume = rig.create("vm", size.0)?;
    for (name, bytes) in [("old", 2 * changed.0), ("new", changed.0)] {
        fill(&volume, bytes)?;
        rig.snapshot(&["vm"], name)?;
    }
    let mut export = rig.cluster.cairn(&[
        "volume",
        "export",
        "vm@new",
        "--since",
        "old",
        "--base",
        "old.qcow2",
        "-o",
    ]);
    export.arg(rig.cluster.path().join("new.qcow2"));
    let read = rig.bytes_read(|| match export.output() {
        Ok(output) if output.status.success() => Ok(()),
        failed => Err(anyhow!("the export failed: {failed:?}")),
    })?;
    report(
        &format!("increment of {changed} in {size}: bytes read / changed"),
        AtMost(1.1),
        [read / changed.0 as f64],
    );
    Ok(())
}

/// Random reads of a quarter of a volume. A longer load would measure only the client's cache of snapshots.
fn few_reads(rig: &Rig<'_>) -> Load {
    let load = rig.random(false);
    Load {
        stop: Stop::Operations(load.span / 4),
        ..load
    }
}

fn both_reads(rig: &Rig<'_>) -> [(&'static str, Load); 2] {
    [
        ("random reads", few_reads(rig)),
        ("reads sequentially", in_order(false, rig.options.size.0)),
    ]
}

fn iops(volume: &Library, load: &Load, seed: u64) -> anyhow::Result<f64> {
    Ok(volume.run(load, seed)?.iops)
}

/// Runs a load while something else happens.
fn beside(volume: &Library, load: &Load, event: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Figures> {
    std::thread::scope(|scope| {
        let running = scope.spawn(|| volume.run(load, u64::MAX));
        std::thread::sleep(LEAD);
        event()?;
        running.join().expect("a load does not panic")
    })
}

/// Measures both sides in each round.
fn pairs(
    rounds: u32,
    one: impl Fn(u64) -> anyhow::Result<f64>,
    other: impl Fn(u64) -> anyhow::Result<f64>,
) -> anyhow::Result<Vec<(f64, f64)>> {
    let pair = |round: u64| match round % 2 {
        0 => Ok((one(round)?, other(round)?)),
        _ => other(round).and_then(|other| Ok((one(round)?, other))),
    };
    (0..rounds.into()).map(pair).collect()
}

fn ratios(pairs: Vec<(f64, f64)>) -> impl Iterator<Item = f64> {
    pairs.into_iter().map(|(one, other)| one / other)
}
