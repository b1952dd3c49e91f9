//! `cairn device add` and `cairn device replace`: change the disks of this host's storage node while it runs.
//!
//! Each step is derived from the disk's content, the configuration and the cluster's records, so an interrupted command
//! can be run again. A replacement has this order:
//!
//! 1. The new disk is listed, and comes online.
//! 2. The old device is drained, and removed from the cluster.
//! 3. The old disk's entry is deleted. If that came earlier, a disk that is down only for a while could not return,
//!    although it may have the last copy of some data.

mod add;
mod list_edit;
mod node;
mod retire;

use std::path::PathBuf;

use cairn_api::Json;
use cairn_api::admin::{Device, State};
use cairn_cli::config::WriteCache;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::ByteSize;
use clap::Args;
use serde_json::json;

use self::add::Addition;
use self::node::LocalNode;
use super::with_rerun_hint;
use crate::args::Global;
use crate::commands::block_on;
use crate::output;

#[derive(Args, Debug)]
struct NewDisk {
    /// Path of the new disk, which must be empty
    path: PathBuf,
    /// Override the detected write cache: `volatile` or `none`. A wrong `none` loses data when power fails
    #[arg(long, value_name = "MODE")]
    write_cache: Option<WriteCache>,
    /// Check to skip
    #[arg(long, value_name = "CHECK", value_parser = ["memory"])]
    skip: Vec<String>,
    /// Use neither systemd nor root, on a host that was set up with the same option
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Run it on the disk's host. It checks the disk, adds it to the configuration, and waits until the cluster uses it. The
node keeps running.

Example:
  cairn device add /dev/nvme2n1")]
pub(crate) struct AddDevice {
    #[command(flatten)]
    disk: NewDisk,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Run it on the disks' host. It adds the new disk, drains the old device, removes it from the cluster and from the
configuration, and returns when the old disk can be pulled. The old disk may work, or be dead or gone. If the command is
interrupted, the drain continues: run the command again to finish.

Examples:
  cairn device replace bd5cf62d /dev/nvme2n1 --yes
  cairn device replace /dev/nvme1n1 /dev/nvme2n1 --yes")]
pub(crate) struct ReplaceDevice {
    /// The old device: its UUID (or a prefix of it), its disk's serial number, or its path
    old: String,
    #[command(flatten)]
    disk: NewDisk,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    yes: bool,
}

fn refused(message: String) -> Failure {
    Failure::new(FailureKind::Refused, message)
}

fn describe(device: &Device) -> String {
    format!("device {:.8} ({})", device.uuid, device.path())
}

pub(crate) fn add(global: &Global, args: &AddDevice) -> Result<(), Failure> {
    let node = LocalNode::find(global, args.disk.prefix.as_deref())?;
    let device = block_on(async {
        let addition = Addition::check(&node, &args.disk, &node.records().await?.devices)?;
        addition.check_limits(&node, &args.disk, None)?;
        addition.apply(&node).await.map_err(with_rerun_hint)
    })?;
    output::show(global.json, &Json(&device), || {
        let size = ByteSize(device.capacity_bytes);
        format!("{} of node {} is up, with {size}\n", describe(&device), node.name)
    })
}

pub(crate) fn replace(global: &Global, args: &ReplaceDevice) -> Result<(), Failure> {
    let node = LocalNode::find(global, args.disk.prefix.as_deref())?;
    block_on(async {
        let known = node.records().await?.devices;
        let addition = Addition::check(&node, &args.disk, &known)?;
        let successor = addition.content.map(|id| id.uuid.to_string()).unwrap_or_default();
        let old = retire::find(&known, &args.old, &successor)?;
        let path = addition.entry.path.display();
        if old.uuid == successor {
            return Err(refused(format!("{path} holds the device that is to be replaced"))
                .hint("Pass the path of the new disk. `lsblk` lists the disks."));
        }
        addition.check_limits(&node, &args.disk, old.path.as_deref())?;
        if addition.entry.write_cache == Some(WriteCache::None) && args.disk.write_cache.is_none() {
            output::print_stderr(format!(
                "warning: {path} is configured with `write_cache = \"none\"`: check that this is true of the new disk"
            ));
        }
        let prompt = format!("Replace {} of node {} by {path}?", describe(old), node.name);
        output::confirm(&prompt, args.yes || old.state() == State::Removed)?;

        let new = addition.apply(&node).await.map_err(with_rerun_hint)?;
        output::print_stderr(format!("{} is up", describe(&new)));
        retire::drain_and_remove(&node, old).await.map_err(with_rerun_hint)?;
        let released = retire::release(&node, &old.uuid).await.map_err(with_rerun_hint)?;
        let result = json!({ "device": Json(&new), "replaced": old.uuid, "released_path": released });
        output::show(global.json, &result, || {
            let text = format!("replaced {} by {}\n", describe(old), describe(&new));
            text + &released.as_deref().map(release_message).unwrap_or_default()
        })
    })
}

/// Deletes the entry of the removed device `wanted`, if it belongs to this host's node. Returns the device's UUID and a
/// message for the user if there was such an entry.
pub(crate) fn release_removed(global: &Global, wanted: &str) -> Result<Option<(String, String)>, Failure> {
    let Ok(node) = LocalNode::find(global, None) else {
        return Ok(None);
    };
    block_on(async {
        let known = node.records().await?.devices;
        let Ok(device) = retire::find(&known, wanted, "") else {
            return Ok(None);
        };
        let released = retire::release(&node, &device.uuid).await?;
        Ok(released.map(|path| (device.uuid.clone(), release_message(&path))))
    })
}

fn release_message(path: &str) -> String {
    format!(
        "The node no longer uses {path}. If that disk is still in the host, erase it before you dispose of it: \
         `cairn device format {} --blank --zero`.\n",
        cairn_proto::shell::quote_path(std::path::Path::new(path))
    )
}
