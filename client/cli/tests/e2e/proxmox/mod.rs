//! The storage plugin for Proxmox VE. The tests are scripts in this directory; these functions give them a cluster.

use std::process::Command;
use std::time::Instant;

use cairn_testkit::{linux, tools};

use crate::block::Host;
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

/// Runs the stories of `stories.sh` on the kernel's NBD devices: those that `CAIRN_PROXMOX_STORIES` names, or else the
/// script's `default_stories`.
#[test]
fn virtual_machines_in_a_guest() {
    if !linux::available() || !tools::available(&[("perl", "perl")]) {
        return;
    }
    let dev = start(&["demo:1M"]);
    let host = Host::boot(&dev);
    let run = |script: &str| host.sh(&format!("proxmox={HERE}; source $proxmox/stories.sh; {script}"));
    let stories = std::env::var("CAIRN_PROXMOX_STORIES").unwrap_or_else(|_| run("echo $default_stories"));
    assert!(!stories.trim().is_empty(), "no story is selected");
    for story in stories.split_whitespace() {
        let begun = Instant::now();
        let output = run(&format!("tell {story}"));
        println!("== {story}: {} s\n{output}", begun.elapsed().as_secs());
    }
}
