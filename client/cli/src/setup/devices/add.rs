//! Checks a new disk, gives it to the node, and waits until the cluster uses it.

use std::path::Path;
use std::time::Instant;

use cairn_api::admin::{Device, State};
use cairn_cli::config::{DeviceSection, NodeSection};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::DeviceId;
use cairn_proto::shell::quote_path;
use cairn_proto::units::ByteSize;
use cairn_storage_node::config::DEVICES_MAX;
use cairn_storage_node::driver::peek_identity;
use cairn_storage_node::process::memory;

use super::node::LocalNode;
use super::{NewDisk, refused};
use crate::limits::{CLUSTER_POLL_INTERVAL, NODE_RELOAD_INTERVAL, SETUP_BOUND};
use crate::output;
use crate::setup::checks;
use crate::setup::plan::{is_same, stable_path};

/// A disk that has passed the checks. Nothing has been changed yet.
pub(super) struct Addition {
    pub(super) entry: DeviceSection,
    is_listed: bool,
    /// The device that the disk holds already, if any.
    pub(super) content: Option<DeviceId>,
}

fn content_of(path: &Path) -> Option<DeviceId> {
    peek_identity(path).ok().flatten().map(|identity| identity.device)
}

impl Addition {
    /// Checks that `node`, whose devices in the cluster are `known`, can use `disk`.
    pub(super) fn check(node: &LocalNode, disk: &NewDisk, known: &[Device]) -> Result<Addition, Failure> {
        let path = stable_path(&disk.path, &node.host.root.join("dev/disk/by-id"));
        if path.to_str().is_none() {
            return Err(Failure::usage("the disk's path is not valid UTF-8"));
        }
        let mut devices = node.section()?.devices;
        let position = devices.iter().position(|own| is_same(&own.path, &path));
        let listed = position.map(|position| devices.remove(position));
        let others = Vec::from_iter(devices.into_iter().map(|own| own.path));
        let is_listed = listed.is_some();
        let write_cache = disk.write_cache;
        let entry = listed.unwrap_or(DeviceSection { path, write_cache });
        let name = entry.path.display();
        if write_cache.is_some() && write_cache != entry.write_cache {
            let message = format!("{name} is already configured with another write cache");
            return Err(refused(message).hint("Omit --write-cache, or change the entry and restart the node."));
        }
        let cluster = node.meta.identity().cluster();
        checks::usable_device(&node.host, &entry.path, &others, is_listed, &|found| found == cluster)
            .map_err(as_refusal)?;

        let content = content_of(&entry.path);
        let uuid = content.map(|id| id.uuid.to_string()).unwrap_or_default();
        let records = Vec::from_iter(known.iter().filter(|device| device.uuid == uuid));
        let erase = format!(
            "To erase it, run `cairn device format {} --blank`.",
            quote_path(&entry.path)
        );
        if !records.is_empty() && records.iter().all(|device| device.state() == State::Removed) {
            return Err(refused(format!("{name} holds device {uuid:.8}, which was removed")).hint(erase));
        }
        // A node that has a device twice does not start.
        if let Some(original) = records.iter().find(|device| !is_listed && device.state() == State::Up) {
            let other = original.path();
            let message = format!("{name} is a copy of device {uuid:.8} at {other}, or another path to that disk");
            let hint = format!("Make sure that it is a different disk: otherwise erasing it destroys {other}. {erase}");
            return Err(refused(message).hint(hint));
        }
        Ok(Addition {
            entry,
            is_listed,
            content,
        })
    }

    /// Checks that the node has room for one more device. The memory for the index of `leaving` is not counted.
    pub(super) fn check_limits(&self, node: &LocalNode, disk: &NewDisk, leaving: Option<&str>) -> Result<(), Failure> {
        if self.is_listed {
            return Ok(());
        }
        let NodeSection { devices, memory, .. } = node.section()?;
        let count = devices.len() + 1;
        if count > DEVICES_MAX {
            return Err(refused(format!("a node supports at most {DEVICES_MAX} devices"))
                .hint("Drain and remove a device first."));
        }
        let budget = memory.unwrap_or_else(|| memory::default_budget(count));
        let least = ByteSize(memory::DEVICE_MEMORY_MIN.0 * count as u64);
        if budget.0 < least.0 {
            let message = format!("{count} devices need {least} of memory, but the node's budget is {budget}");
            return Err(refused(message).hint("Raise `memory` under [node]."));
        }
        if !disk.skip.is_empty() {
            return Ok(());
        }
        let all = devices.iter().chain([&self.entry]);
        let staying = all.filter(|own| Some(own.path.as_path()) != leaving.map(Path::new));
        let sizes = Vec::from_iter(staying.map(|own| checks::bytes_of(&own.path).unwrap_or(0)));
        let finding = checks::enough_memory(&sizes, budget, memory::host_memory());
        finding.map(drop).map_err(as_refusal)
    }

    /// Lists the disk in the configuration, and returns its device once the cluster reports it as up.
    pub(super) async fn apply(&self, node: &LocalNode) -> Result<Device, Failure> {
        let path = &self.entry.path;
        let is_added = node.add_entry(&self.entry)?;
        if is_added {
            output::print_stderr(format!("added {} to the configuration", path.display()));
        }
        node.start()?;
        let Some(device) = await_device(node, path).await? else {
            // The cluster rejects a disk of another node, and an entry without a device could not be removed later.
            if is_added && self.content.is_some() && node.remove_entry(path)? {
                node.reload();
            }
            let message = format!("node {} has not brought {} online", node.name, path.display());
            return Err(Failure::failed(message).hint(node.see_log()));
        };
        Ok(device)
    }
}

fn as_refusal(failure: Failure) -> Failure {
    Failure {
        kind: FailureKind::Refused,
        ..failure
    }
}

/// Waits until the device on the disk at `path` is up, for at most `SETUP_BOUND`. The device is identified by the
/// disk's content, because the cluster may still know a failed device under the same path.
async fn await_device(node: &LocalNode, path: &Path) -> Result<Option<Device>, Failure> {
    let end = Instant::now() + SETUP_BOUND;
    let mut next_reload = Instant::now();
    while Instant::now() < end {
        if let Some(id) = content_of(path) {
            let is_ready = |device: &Device| {
                let is_meant = device.uuid == id.uuid.to_string() && device.incarnation == id.incarnation.0;
                is_meant && device.state() == State::Up && Path::new(device.path()) == path
            };
            if let Some(device) = node.records().await?.devices.into_iter().find(is_ready) {
                return Ok(Some(device));
            }
        }
        // A node that is just starting misses the signal.
        if Instant::now() >= next_reload {
            node.reload();
            next_reload = Instant::now() + NODE_RELOAD_INTERVAL;
        }
        tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
    }
    Ok(None)
}
