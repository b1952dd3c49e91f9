//! `cairn serve smart`: queries the health of the node's disks with `smartctl`, and stores the reports for the node,
//! which lacks the privileges to query them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use cairn_ops::Failure;
use cairn_storage_node::smart::{DEFAULT_DIR, PhysicalDisk, disks_behind, may_replace_report};
use cairn_trust::atomic_file;
use clap::Args;
use serde_json::json;

use crate::args::Global;
use crate::{context, output};

const SMARTCTL_ARGS: [&str; 5] = ["--json", "--info", "--health", "--attributes", "--log=devstat"];

/// Query the health of this host's storage disks once, and store the results for the storage node.
#[derive(Args, Debug)]
#[command(after_help = "\
cairn-smart.timer runs this command every 5 minutes. It requires root, and smartctl from the package smartmontools. It
queries the disks behind `devices` under [node], and writes to `smart_dir`.

Example:
  cairn serve smart --config /etc/cairn/cairn.toml")]
pub(crate) struct Smart {}

pub(crate) fn run(global: &Global) -> Result<(), Failure> {
    let node = context::named_config(global)?.node.unwrap_or_default();
    if node.devices.is_empty() {
        return Err(Failure::usage("no storage device is configured")
            .hint("Pass --config with a file that sets `devices` under [node]."));
    }
    let dir = node.smart_dir.unwrap_or_else(|| DEFAULT_DIR.into());
    fs::create_dir_all(&dir).map_err(|error| Failure::unwritable(&dir, &error))?;
    // The node reports a device that is missing, so it is no failure here.
    let found = node.devices.iter().filter_map(|device| disks_behind(&device.path).ok());
    let disks = BTreeSet::from_iter(found.flatten());
    // A disk that hangs must not delay the reports of the others.
    let results = std::thread::scope(|scope| {
        let threads = Vec::from_iter(disks.iter().map(|disk| scope.spawn(|| query(disk, &dir))));
        Vec::from_iter(threads.into_iter().map(|it| it.join().expect("a query does not panic")))
    });
    results.into_iter().collect::<Result<(), Failure>>()?;
    let names = Vec::from_iter(disks.iter().map(|disk| disk.name.as_str()));
    output::show(global.json, &json!({ "disks": names }), || match names.is_empty() {
        true => "no disk was found behind the node's devices\n".to_string(),
        false => format!("stored the reports of {} in {}\n", names.join(", "), dir.display()),
    })
}

/// Stores the report of `disk` in `dir`. The exit status of `smartctl` describes the disk, so it is no failure.
fn query(disk: &PhysicalDisk, dir: &Path) -> Result<(), Failure> {
    let mut smartctl = Command::new("smartctl");
    smartctl.args(SMARTCTL_ARGS).arg(disk.path()).stdin(Stdio::null());
    let output = smartctl.output().map_err(|error| {
        Failure::failed(format!("can't run smartctl: {error}")).hint("Install the package smartmontools.")
    })?;
    let file = dir.join(disk.report_name());
    if fs::read(&file).is_ok_and(|old| !may_replace_report(&old, &output.stdout)) {
        return Ok(());
    }
    atomic_file::write_bytes(&file, 0o644, &output.stdout).map_err(|error| Failure::unwritable(&file, &error))
}
