//! Who gets in at an export's sockets and at the HTTP ports, tried with real clients.

mod certificates;
mod http;
mod users;

use std::process::Command;

use cairn_testkit::process::run;

/// Runs a program that must fail, and say these words.
#[track_caller]
fn assert_refused(command: &mut Command, words: &str) {
    let ran = run(command);
    assert!(
        !ran.status.success() && ran.err.contains(words),
        "no `{words}` from {command:?}: {ran:#?}"
    );
    println!("{}", ran.err.trim());
}

/// The volumes that `nbdinfo --list` finds.
#[track_caller]
fn listed(nbdinfo: &mut Command) -> Vec<String> {
    let ran = run(nbdinfo.args(["--list", "--json"])).expect_success();
    let list: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    let exports = list["exports"].as_array().unwrap().iter();
    exports
        .map(|export| export["export-name"].as_str().unwrap().to_string())
        .collect()
}
