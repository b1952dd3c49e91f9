//! The script of `guide/operate/week.md` does what the page says.

use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_testkit::process::Guarded;
use cairn_testkit::tools;

use crate::support::{cairn, cluster_dir};

/// The script bounds each of its waits by a minute.
const WEEK_BOUND: Duration = Duration::from_secs(400);

#[test]
fn operator_walkthrough_script_from_the_guide_succeeds() {
    if !tools::available(&[("qemu-io", "qemu-utils")]) {
        return;
    }
    let dir = cluster_dir();
    let log = tempfile::NamedTempFile::new().unwrap();
    let output = || log.as_file().try_clone().unwrap();
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../guide/operate/week.sh"));
    script.arg(dir.path()).env("CAIRN", cairn());
    script.stdin(Stdio::null()).stdout(output()).stderr(output());
    let status = Guarded::new(script.spawn().unwrap()).wait(WEEK_BOUND);
    let printed = std::fs::read_to_string(log.path()).unwrap();
    assert!(status.is_some_and(|status| status.success()), "{status:?}:\n{printed}");
}
