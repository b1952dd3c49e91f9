//! The storage plugin for Proxmox VE. The tests are scripts in this directory; these functions give them a cluster.

mod guest;

use std::process::Command;

use cairn_testkit::tools;

use crate::support::{cairn, start};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/proxmox");

/// Runs `plugin.t` with loop devices, on a host whose storage API has this version. `CAIRN_PVE_LIB=DIR:DIR` replaces
/// the stand-in by Proxmox's own library.
fn run_plugin_tests(api_version: u32) {
    let needed = [("perl", "perl"), ("nbdfuse", "libnbd-bin"), ("losetup", "mount")];
    let is_root = rustix::process::geteuid().is_root() || tools::skip("needs root");
    if !is_root || !tools::available(&needed) {
        return;
    }
    let dev = start(&["demo:1M"]);
    let mut perl = Command::new("perl");
    perl.arg("-T").arg(format!("{HERE}/plugin.t"));
    perl.arg(cairn()).arg(dev.path()).arg(api_version.to_string());
    let status = perl.status().unwrap();
    assert!(status.success(), "plugin.t failed: {status}");
}

#[test]
fn the_plugin_follows_its_rules_with_api_11() {
    run_plugin_tests(11);
}

#[test]
fn the_plugin_follows_its_rules_with_api_15() {
    run_plugin_tests(15);
}
