//! Finds the commit for `cairn --version`: `CAIRN_COMMIT` names it, or else a release build asks git.
//!
//! A debug build does not ask, so a new commit recompiles nothing there. Without git the version has no commit.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    let named = env::var("CAIRN_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = named.or_else(checked_out).map(|commit| format!(" ({commit:.10})"));
    println!(
        "cargo::rustc-env=CAIRN_VERSION={}{}",
        env!("CARGO_PKG_VERSION"),
        commit.unwrap_or_default()
    );
}

fn checked_out() -> Option<String> {
    // An unpacked archive may lie in the repository of something else.
    if env::var("PROFILE").ok()? != "release" || !Path::new("../../.git").exists() {
        return None;
    }
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // A packed branch gets its file with its next commit. Cargo takes a missing file for changed at each build.
        let watched = Path::new(&path).ancestors().find(|path| path.exists())?;
        println!("cargo::rerun-if-changed={}", watched.display());
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
}
