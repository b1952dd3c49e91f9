//! The scenario `upgrade`: under load, each process is upgraded to the new program, downgraded, and upgraded again.
//!
//! The order is random, and each process crashes once. After `cairn upgrade finish`, the old program must refuse to
//! start and must change nothing. Each version must be able to read the snapshots and backups of the other.

mod copies;
mod formats;

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cairn_proto::limits::BLOCK_BYTES;
use cairn_storage_node::store::Superblock;
use cairn_testkit::cluster::{Part, READY_BOUND};
use cairn_testkit::wait::wait_for;

use self::copies::{Copies, MOVER};
use super::recover::{command, load_until};
use super::rekey;
use super::report::{Failure, FailureKind, Table};
use super::run::{Run, RunOptions};
use super::steps::PAUSE_MAX;

/// Prefix of the table rows that make up an upgrade without crashes.
const ORDERLY: &str = "upgrade-";
/// Duration of the same load without an upgrade, for comparison.
const BASELINE: Duration = Duration::from_secs(10);

/// Paths of the old and the new `cairn` binary in an upgrade test.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Programs {
    /// An earlier release, which creates the cluster. Without one, `new` does that, and is upgraded to the test-only
    /// level.
    pub old: Option<PathBuf>,
    /// The program that runs at the end.
    pub new: PathBuf,
}

#[derive(Clone, Copy, Debug)]
enum Side {
    Old,
    New,
}

impl Programs {
    fn old_path(&self) -> &Path {
        self.old.as_ref().unwrap_or(&self.new)
    }

    fn install(&self, run: &mut Run, side: Side) {
        match side {
            Side::Old => run.cluster.use_program(self.old_path(), false),
            Side::New => run.cluster.use_program(&self.new, self.old.is_none()),
        }
    }
}

pub(super) fn prepare(options: &mut RunOptions, programs: &Programs) {
    rekey::prepare(options);
    options.volumes[0].kek = None;
    options.cluster.program = programs.old_path().into();
    // Run without shims and proxies, whose latency would distort the measurement of the longest I/O.
    (options.has_shims, options.has_proxies) = (false, false);
}

/// Returns a summary of the longest I/O in each orderly step of an upgrade, or `None` if `table` is from another
/// scenario.
pub fn summary(table: &Table) -> Option<String> {
    let orderly = table.rows().iter().filter(|row| row.fault.starts_with(ORDERLY));
    let each = Vec::from_iter(orderly.map(|row| {
        let io = row.tally.longest_io.as_millis();
        let stall = row.tally.longest_stall.as_millis();
        format!(
            "  {:<16}{io:>6} ms; with the time to reconnect {} ms",
            row.fault,
            stall.max(io)
        )
    }));
    (!each.is_empty()).then(|| format!("the longest I/O, apart from crashes:\n{}", each.join("\n")))
}

pub(super) fn play(run: &mut Run, programs: &Programs) -> Result<(), Failure> {
    let first_level = level(run)?;
    let mut copies = Copies::begin(run)?;
    run.step("copies", None, |run| copies.add_and_check(run))?;
    run.step("upgrade-nothing", Some(PAUSE_MAX), |run| run.load(BASELINE))?;
    for (pass, side) in [Side::New, Side::Old, Side::New].into_iter().enumerate() {
        run.timeline
            .note(format!("== all processes go to the program {side:?}"));
        programs.install(run, side);
        let mut parts = run.cluster.running();
        while !parts.is_empty() {
            let part = parts.swap_remove(run.rng.index(parts.len()));
            // The first pass replaces each process cleanly, and then crashes it. Later passes sometimes crash it
            // instead of stopping it, so that each program must recover from a crash of the other.
            let is_orderly = pass == 0 || run.rng.chance(2, 3);
            if is_orderly {
                replace(run, part)?;
            }
            if pass == 0 || !is_orderly {
                run.step("crash", None, |run| crash(run, &[part]))?;
            }
        }
        run.step("copies", None, |run| copies.add_and_check(run))?;
        if matches!(side, Side::Old) {
            formats::check_no_message(run)?;
        }
    }
    formats::check_stored(run, false)?;
    run.step("upgrade-finish", Some(PAUSE_MAX), finish)?;
    run.step("copies", None, |run| copies.add_and_check(run))?;
    if level(run)? > first_level {
        for part in [Part::Meta(1), Part::Node(1), Part::Export(1), MOVER] {
            run.step("old-refuses", None, |run| {
                programs.install(run, Side::Old);
                let refused = expect_refusal(run, part);
                programs.install(run, Side::New);
                refused.and_then(|()| run.start_all(&[part]))
            })?;
        }
    } else if programs.old.is_none() {
        let message = "the feature level has not risen: build `cairn` with the feature `canary`, or pass --old";
        return Err(Failure::new(FailureKind::Setup, message.to_string()));
    }
    if programs.old.is_none() {
        formats::check_message(run)?;
        formats::check_stored(run, true)?;
    }
    // Restart the servers, so that everything written at the new level is read again.
    let servers = run.cluster.servers();
    run.step("crash", None, |run| crash(run, &servers))?;
    run.step("copies", None, |run| copies.add_and_check(run)).map(drop)
}

/// Replaces the program of `part` by the procedure in the guide.
fn replace(run: &mut Run, part: Part) -> Result<(), Failure> {
    let (row, turn) = match part {
        Part::Export(export) => {
            return run
                .step("upgrade-export", Some(PAUSE_MAX), |run| run.take_over(export))
                .map(drop);
        }
        Part::Meta(id) => ("upgrade-meta", Some(format!("meta/{id}"))),
        Part::Node(_) => ("upgrade-node", Some(format!("node/{part}"))),
        Part::Mover(_) => ("upgrade-mover", None),
    };
    let restart = |run: &mut Run| {
        if let Some(name) = &turn {
            let waited = command(run, &["upgrade", "wait", name]);
            // Report a dead process first. It explains more than the command that has waited for it.
            run.watch().and(waited)?;
        }
        run.stop(part)?;
        start(run, &[part])?;
        match &turn {
            Some(name) => command(run, &["upgrade", "wait", name, "--done"]).map(drop),
            None => Ok(()),
        }
    };
    run.step(row, Some(PAUSE_MAX), restart).map(drop)
}

fn crash(run: &mut Run, parts: &[Part]) -> Result<(), Failure> {
    run.kill(parts);
    start(run, parts)
}

/// Starts `parts`, and waits until they serve metrics. The health check at the end of a step would not wait for them,
/// because the cluster reports no problem for a short outage.
fn start(run: &mut Run, parts: &[Part]) -> Result<(), Failure> {
    run.start_all(parts)?;
    load_until(run, "all processes serve their metrics", |run| {
        parts.iter().all(|part| !run.cluster.metrics(*part).is_empty())
    })
}

fn level(run: &Run) -> Result<u64, Failure> {
    Ok(command(run, &["upgrade"])?["feature_level"]
        .as_u64()
        .unwrap_or_default())
}

fn finish(run: &mut Run) -> Result<(), Failure> {
    load_until(run, "the upgrade is finished", |run| {
        run.cluster.ask(&["upgrade", "finish", "--yes"]).is_success()
    })?;
    let level = level(run)?;
    let has_followed = |device: PathBuf| {
        let mut block = [0; BLOCK_BYTES];
        File::open(device)
            .and_then(|mut file| file.read_exact(&mut block))
            .is_ok()
            && Superblock::decode(&block).is_ok_and(|it| u64::from(it.level().0) == level)
    };
    load_until(run, &format!("all devices are at level {level}"), |run| {
        (1..=run.cluster.nodes().count() as u8).all(|node| has_followed(run.cluster.device(node)))
    })
}

fn expect_refusal(run: &mut Run, part: Part) -> Result<(), Failure> {
    let last_change = |run: &Run| match part {
        Part::Meta(id) => last_change(&run.cluster.meta_dir(id)),
        Part::Node(node) => last_change(&run.cluster.device(node)),
        Part::Export(_) | Part::Mover(_) => None,
    };
    let mut before = None;
    let has_failed = if let Part::Export(_) = part {
        run.cluster.take_over(part).is_err()
    } else {
        run.stop(part)?;
        before = last_change(run);
        run.start(part)?;
        let ended = wait_for(READY_BOUND, || run.cluster.ended().pop());
        ended.is_some_and(|(which, status)| which == part && !status.success())
    };
    let story = run.log_end(part);
    let wrong = match story.iter().rfind(|line| line.contains("too old")) {
        _ if !has_failed => "has not failed",
        _ if last_change(run) != before => "has written",
        None => "has not said that it is too old",
        Some(line) => {
            run.timeline.note(format!("{part}: {line}"));
            return Ok(());
        }
    };
    Err(Failure {
        story,
        ..Failure::new(FailureKind::Operation, format!("the old program of {part} {wrong}"))
    })
}

/// Returns the last modification time of a file, or of all files in a directory.
fn last_change(path: &Path) -> Option<SystemTime> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().filter_map(|entry| last_change(&entry.path())).max(),
        Err(_) => path.metadata().and_then(|it| it.modified()).ok(),
    }
}
