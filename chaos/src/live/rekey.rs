//! The scenario `rekey`: all volumes are encrypted, and their key-encryption key (KEK) is replaced under load.
//!
//! Each round destroys the old KEK. Guests then move to an export that has been running since before the new KEK
//! existed, and to a restarted export. They must see no error, and must read back everything that they wrote.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use cairn_crypt::Kek;
use cairn_testkit::cluster::Part;
use cairn_trust::atomic_file;

use super::report::{Failure, FailureKind};
use super::run::{Run, RunOptions};
use super::steps::{PAUSE_MAX, before};

/// Minimum number of rounds in a run.
const ROUNDS_MIN: u32 = 2;
/// Duration of the load after each change.
const LOAD: Duration = Duration::from_secs(1);

/// Configures the run to encrypt its volumes under the KEK of round 0.
pub(super) fn prepare(options: &mut RunOptions) {
    let config = config(&options.cluster.dir).display().to_string();
    options.cluster.env.push(("CAIRN_CONFIG".to_string(), config));
    for volume in &mut options.volumes {
        volume.kek = Some(name(0));
    }
}

/// Replaces the KEK repeatedly.
pub(super) fn play(run: &mut Run, is_over: impl Fn() -> bool) -> Result<(), Failure> {
    // Let old rekeys expire quickly, because each volume may have only a limited number that can still be undone.
    let set = run.cluster.ask(&["setting", "set", "trash-keep", "10s"]);
    if !set.is_success() {
        let message = format!("the setting trash-keep can't be changed: {}", set.err.trim());
        return Err(Failure::new(FailureKind::Operation, message));
    }
    for round in (1..).take_while(|round| *round <= ROUNDS_MIN || !is_over()) {
        run.step("rekey", Some(PAUSE_MAX), |run| rotate(run, round))?;
        run.step("migrate", None, |run| {
            run.move_guests(1, 2)?;
            run.wait_answers()?;
            run.move_guests(1, 1)
        })?;
        // Kill a node too, so that it misses writes and later receives them as encrypted copies.
        run.step("kill-export-and-node", None, |run| {
            let export = Part::Export(2);
            let node = Part::Node(1 + (round % 3) as u8);
            run.kill(&[export, node]);
            run.start(export)?;
            run.wait_answers()?;
            run.start(node)
        })?;
    }
    Ok(())
}

fn rotate(run: &mut Run, round: u32) -> Result<(), Failure> {
    let dir = run.cluster.dir().to_path_buf();
    let new = name(round);
    add_kek(&dir, round)?;
    let config = config(&dir).display().to_string();
    for volume in run.disk_names() {
        before(run)?;
        let said = run
            .cluster
            .ask(&["--config", &config, "volume", "rekey", &volume, "--kek", &new]);
        if said.json["key"]["kek"] != new {
            let words = format!("volume {volume} has not got the key {new}: {}", said.err.trim());
            return Err(Failure::new(FailureKind::Operation, words));
        }
    }
    fs::remove_file(dir.join(name(round - 1))).map_err(failed)?;
    run.timeline
        .note(format!("all volumes have the key {new}, and the old key is destroyed"));
    run.load(LOAD)
}

/// Generates the KEK of a round, and writes a configuration that names it and the previous one.
pub(super) fn add_kek(dir: &Path, round: u32) -> Result<(), Failure> {
    atomic_file::write(&dir.join(name(round)), 0o600, &Kek(cairn_trust::random()).to_hex()).map_err(failed)?;
    let names = (round.saturating_sub(1)..=round).map(name);
    let sections: String = names.map(|name| format!("[keys.{name}]\nfile = '{name}'\n")).collect();
    atomic_file::write(&config(dir), 0o600, &format!("version = 1\n{sections}")).map_err(failed)
}

/// The name of the KEK of a round.
pub(super) fn name(round: u32) -> String {
    format!("kek-{round}")
}

fn config(dir: &Path) -> PathBuf {
    dir.join("keys.toml")
}

fn failed(error: io::Error) -> Failure {
    Failure::new(
        FailureKind::Setup,
        format!("the files of the keys can't be changed: {error}"),
    )
}
