//! Wrong wall clocks. They stop no I/O, and nothing expires unless a majority of the metadata servers agree.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Ran, run};
use cairn_testkit::stamped::Stamped;
use cairn_testkit::tools::available;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, json};
use crate::support::{cairn, start_with};

const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// The environment of a process whose wall clock is wrong by so much, such as `+2d`.
///
/// Use this, and never the `faketime` command. A killed process leaves a semaphore behind that is named after its PID.
/// The command fails when it gets such a PID. The library does not.
pub(crate) fn wrong_by(offset: &str) -> Vec<(&'static str, String)> {
    vec![
        // The dynamic linker expands `$LIB`.
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1".to_string()),
        ("FAKETIME", offset.to_string()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_string()),
        // Asks for no semaphore. Version 0.9.10 ignores it.
        ("FAKETIME_DISABLE_SHM", "1".to_string()),
    ]
}

/// `cairn LINE` with this credential, on the true clock.
fn ask(dev: &Dev, credential: &str, line: &str) -> Ran {
    let mut command = Command::new(cairn());
    command.args(["--credential", credential]).args(line.split(' '));
    run(command.current_dir(dev.path()).env_remove("CAIRN_CONFIG"))
}

/// Compares what was written before, and writes all of it anew.
fn work(dev: &Dev, blocks: &mut Stamped) {
    let mut nbd = Connection::open(&dev.socket(), "demo").unwrap();
    blocks.check(&mut nbd);
    blocks.write_all(&mut nbd).unwrap();
    blocks.check(&mut nbd);
}

/// How many years the leader's clock is ahead, by the date of a new volume.
fn years_ahead(dev: &Dev, volume: &str) -> u64 {
    ask(dev, "lasting", &format!("volume create {volume} 8M")).expect_success();
    let shown = ask(dev, "lasting", &format!("volume show {volume} --json")).expect_success();
    let created = serde_json::from_str::<Value>(&shown.out).unwrap()["created_unix_ms"].as_u64();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    (created.unwrap() + YEAR_MS / 2 - now) / YEAR_MS
}

fn start_again(dev: Dev, options: &DevOptions) -> Dev {
    let dir = dev.kill_all();
    dir.kill_all();
    Dev::start(options.clone(), dir).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn only_a_credential_with_expiry_is_affected_by_clocks_ten_years_ahead() {
    if !available(&[("faketime", "faketime")]) {
        return;
    }
    let today = DevOptions::new(cairn()).volumes(&["demo:8M"]).local_tls(true);
    let ahead = DevOptions {
        env: wrong_by("+10y"),
        ..today.clone()
    };
    let mut dev = start_with(today.clone());
    let mut blocks = Stamped::new(0, 64, 1);
    for line in ["lasting --out lasting", "ending --out ending --expires 365d"] {
        ask(&dev, "operator.cairn", &format!("access create {line} --role operator")).expect_success();
    }
    work(&dev, &mut blocks);

    // Each write needs one of the two nodes whose clocks disagree with the export's.
    for node in ["node-1", "node-2"] {
        let line = dev.kill(node).with_env(&ahead.env);
        dev.restart(node, &line);
    }
    work(&dev, &mut blocks);
    ask(&dev, "ending", "volume list").expect_success();

    let dev = start_again(dev, &ahead);
    assert_eq!(years_ahead(&dev, "later"), 10);
    work(&dev, &mut blocks);
    let refused = ask(&dev, "ending", "volume list");
    assert!(
        refused.status.code() == Some(10) && refused.err.contains("credential `ending` expired on"),
        "{refused:?}"
    );
    ask(&dev, "lasting", "access create future --out future --role operator").expect_success();

    // The clocks are put right. What was signed in the future is valid all the same.
    let dev = start_again(dev, &today);
    assert_eq!(years_ahead(&dev, "now"), 0);
    work(&dev, &mut blocks);
    for credential in ["future", "ending"] {
        ask(&dev, credential, "volume show later").expect_success();
    }
}

#[test]
fn leader_clock_skew_is_reported_and_expires_no_snapshot_or_trash_early() {
    if !available(&[("faketime", "faketime")]) {
        return;
    }
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&["demo:8M", "old:8M", "new:8M"]));
    let does = |dev: &Dev, line: &str| ask(dev, "operator.cairn", line).expect_success().out;
    does(&dev, "volume delete old --yes");
    does(&dev, "snapshot create demo@month --expire 30d");
    for (offset, words, line) in [
        ("+40d", "ahead of", "volume list"),
        ("-2d", "behind", "volume delete new --yes"),
    ] {
        let restarted = dev.kill("meta-1").with_env(&wrong_by(offset));
        dev.restart("meta-1", &restarted);
        let is_named = |dev: &Dev| {
            let status = ask(dev, "operator.cairn", "status").out;
            status.contains("clock skew: metadata server 1") && status.contains(words)
        };
        assert!(wait_until(WHOLE_BOUND, || is_named(&dev)));
        lead(&mut dev, true);
        assert!(wait_until(WHOLE_BOUND, || is_named(&dev)));
        does(&dev, line);
        let_brief_snapshot_expire(&dev);
    }
    lead(&mut dev, false);
    let_brief_snapshot_expire(&dev);
    assert_eq!(json(&dev, &["trash", "list"])["volumes"].as_array().unwrap().len(), 2);
    assert!(does(&dev, "snapshot list demo").contains("demo@month"));
}

/// Restarts leaders until server 1 leads, or until another one does.
fn lead(dev: &mut Dev, is_first: bool) {
    for _ in 0..30 {
        let mut leader = None;
        assert!(wait_until(WHOLE_BOUND, || {
            let listed = ask(dev, "operator.cairn", "meta list --json").out;
            leader = serde_json::from_str::<Value>(&listed)
                .ok()
                .and_then(|it| it["leader_id"].as_u64());
            leader.is_some()
        }));
        if (leader == Some(1)) == is_first {
            return;
        }
        let part = format!("meta-{}", leader.unwrap());
        let line = dev.kill(&part);
        dev.restart(&part, &line);
    }
    panic!("the elections have never had that result");
}

/// Shows that the leader has looked for what is over.
fn let_brief_snapshot_expire(dev: &Dev) {
    ask(dev, "operator.cairn", "snapshot create demo@brief --expire 5s").expect_success();
    let has_gone = || {
        !ask(dev, "operator.cairn", "snapshot list demo")
            .expect_success()
            .out
            .contains("brief")
    };
    assert!(wait_until(WHOLE_BOUND, has_gone));
}
