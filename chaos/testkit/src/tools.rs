//! Finds and runs external programs, which may not be installed.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Set to `1`, an absent program fails a test instead of skipping it.
pub const REQUIRE_TOOLS: &str = "CAIRN_REQUIRE_TOOLS";

/// Finds a program on `PATH`, or in the directories of system administration tools.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    places.map(|place| place.join(program)).find(|file| file.is_file())
}

/// Runs a program and returns its standard output. It uses [`find`], so it can run whatever [`available`] accepts.
pub fn run(program: &str, args: &[&str]) -> Result<String, String> {
    let path = find(program).unwrap_or_else(|| program.into());
    let output = Command::new(path).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program} can't be run: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_string());
    }
    let words = String::from_utf8_lossy(&output.stderr).trim().to_string();
    Err(format!("{program} {}: {words} ({})", args.join(" "), output.status))
}

/// Whether all programs that a test needs are installed. `needed` has pairs of a program and its Debian package. If one
/// is missing, prints SKIPPED with the packages and returns `false`, or panics with `CAIRN_REQUIRE_TOOLS=1`.
pub fn available(needed: &[(&str, &str)]) -> bool {
    let absent: Vec<_> = needed.iter().filter(|(program, _)| find(program).is_none()).collect();
    let absent: Vec<String> = absent
        .iter()
        .map(|(program, package)| format!("{program} (package {package})"))
        .collect();
    absent.is_empty() || skip(&format!("needs {}", absent.join(", ")))
}

/// Reports a test as skipped with the reason, and returns `false`. With `CAIRN_REQUIRE_TOOLS=1` it panics instead.
pub fn skip(why: &str) -> bool {
    let required = std::env::var_os(REQUIRE_TOOLS).is_some_and(|value| value == "1");
    assert!(!required, "{REQUIRE_TOOLS}=1, and this test can't run: it {why}");
    announce("SKIPPED", why);
    false
}

/// Reports that a test skips a part, with the reason. It never panics, so use it for features that a machine may
/// legitimately lack.
pub fn skip_part(why: &str) {
    announce("SKIPPED in part,", why);
}

fn announce(prefix: &str, why: &str) {
    let thread = std::thread::current();
    // Bypass the capture of a passing test's output, so that the user sees what was not tested.
    let _ = writeln!(std::io::stderr(), "{prefix} {}: {why}", thread.name().unwrap_or("test"));
}
