//! Build script that finds the git commit shown by `cairn --version`. Uses `CAIRN_COMMIT` if set; otherwise a release
//! build runs git.
//!
//! A debug build does not run git, so that a new commit does not trigger a recompile. Without git, the version string
//! has no commit.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // In other builds only `main.rs` depends on the variable. A rerun of this script would compile the package's
    // library again too, and its dependents.
    if env::var("PROFILE").as_deref() != Ok("release") {
        return;
    }
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    let named = env::var("CAIRN_COMMIT").ok().filter(|commit| !commit.is_empty());
    if let Some(commit) = named.or_else(checked_out) {
        println!("cargo::rustc-env=CAIRN_COMMIT={commit}");
    }
}

fn checked_out() -> Option<String> {
    // Require our own `.git`: an unpacked source archive may sit inside an unrelated repository.
    if !Path::new("../../.git").exists() {
        return None;
    }
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // A branch in `packed-refs` has no ref file until its next commit. Cargo treats a missing file as changed on
        // every build, so watch the nearest existing ancestor.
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
