//! Applies configuration changes to a running node: its list of devices, its memory, and the rates of background work.
//!
//! A device keeps its index in [`NodeConfig::devices`] for as long as it stays in the configuration. A new device takes
//! the first vacant index.

use std::collections::BTreeSet;
use std::path::Path;

use tokio::sync::{mpsc, watch};

use super::device::{Device, Phase};
use super::{Node, NodeError, aliases, check, opener};
use crate::config::{DEVICES_MAX, DeviceConfig, NodeConfig};
use crate::driver::Overlap;

/// State for reloading the node's configuration at run time.
#[derive(Debug, Default)]
pub(super) struct ReloadState {
    updates: Option<watch::Receiver<NodeConfig>>,
    /// Indexes in `NodeConfig::devices` whose device has been removed.
    vacant: BTreeSet<usize>,
}

/// Validates `new` as a replacement for the configuration `old`, before it is sent to [`Node::watch_config`]. May block
/// on the file system.
///
/// # Errors
/// `new` is not a valid configuration, a newly listed path leads to the same disk as another, or a newly listed device
/// does not exist: a misspelt path must not remove a working device.
pub fn check_change(old: &NodeConfig, new: &NodeConfig) -> Result<(), NodeError> {
    check(new)?;
    for (index, device) in new.devices.iter().enumerate() {
        let path = &device.path;
        let refuse = |why| Err(NodeError::Config(format!("the device {} {why}", path.display())));
        if find(&new.devices[..index], path).is_some() {
            return refuse("is listed twice in the configuration: remove one entry");
        }
        let can_be_made = || device.create_size.is_some() && path.parent().is_some_and(Path::exists);
        if find(&old.devices, path).is_none() && !path.exists() && !can_be_made() {
            return refuse("does not exist: correct its path, or remove it from the configuration");
        }
    }
    let paths = Vec::from_iter(new.devices.iter().map(|device| device.path.clone()));
    for path in paths.iter().filter(|path| find(&old.devices, path).is_none()) {
        let others = Vec::from_iter(paths.iter().filter(|other| *other != path).cloned());
        if let Some((other, Overlap::Certain)) = aliases::find_alias(path, &others) {
            return Err(aliases::error(path, other, Overlap::Certain));
        }
    }
    Ok(())
}

fn find<'a>(devices: &'a [DeviceConfig], path: &Path) -> Option<&'a DeviceConfig> {
    devices.iter().find(|device| device.path == path)
}

impl Node {
    /// Subscribes the node to configuration updates. At its next heartbeat it applies `devices`, `background` and
    /// `memory` from each configuration sent on `updates`. The sender must call [`check_change`] first.
    pub fn watch_config(&mut self, wanted: watch::Receiver<NodeConfig>) {
        self.changes.updates = Some(wanted);
    }

    /// Applies the newest configuration. Returns whether the list of devices has changed.
    pub(super) fn reload(&mut self) -> bool {
        let wanted = self.changes.updates.as_mut().map(watch::Receiver::borrow_and_update);
        let Some(wanted) = wanted.filter(watch::Ref::has_changed).map(|wanted| wanted.clone()) else {
            return false;
        };
        if std::mem::replace(&mut self.config.background, wanted.background) != wanted.background {
            for device in &self.devices {
                if let Phase::Running(thread) | Phase::Opening(thread, _) = &device.phase {
                    thread.set_background(wanted.background);
                }
            }
        }
        self.config.memory = wanted.memory;
        let has_lost = self.remove_devices(&wanted.devices);
        let has_gained = self.add_devices(&wanted.devices);
        // An operator who has repaired or erased a listed disk need not wait for its backoff.
        self.retry_missing();
        has_lost || has_gained
    }

    /// Returns the indexes in `NodeConfig::devices` that are not vacant.
    pub(super) fn occupied_indexes(&self) -> Vec<usize> {
        (0..self.config.devices.len())
            .filter(|place| !self.changes.vacant.contains(place))
            .collect()
    }

    fn remove_devices(&mut self, wanted: &[DeviceConfig]) -> bool {
        let vacant = self.changes.vacant.len();
        for place in self.occupied_indexes() {
            let own = &self.config.devices[place];
            let path = own.path.display();
            match find(wanted, &own.path) {
                Some(device) if device.volatile_cache == own.volatile_cache => {}
                Some(_) => tracing::warn!(
                    %path,
                    "the device's changed `write_cache` setting takes effect only after the node is restarted"
                ),
                None => {
                    tracing::warn!(
                        %path,
                        "device removed from the node's configuration; any replicas still on it are treated as down"
                    );
                    let removed = self.devices.extract_if(.., |device| device.index == place);
                    self.closing.extend(removed);
                    self.closing.retain_mut(|closing| !closing.close());
                    self.changes.vacant.insert(place);
                    // The old path must not count as a second path to the disk of another entry.
                    self.config.devices[place].path.clear();
                }
            }
        }
        self.changes.vacant.len() > vacant
    }

    fn add_devices(&mut self, wanted: &[DeviceConfig]) -> bool {
        let own: Vec<DeviceConfig> = self
            .occupied_indexes()
            .iter()
            .map(|place| self.config.devices[*place].clone())
            .collect();
        for device in wanted.iter().filter(|device| find(&own, &device.path).is_none()) {
            tracing::info!(path = %device.path.display(), "device added to the node");
            match self.changes.vacant.pop_first() {
                Some(place) => self.config.devices[place] = device.clone(),
                None => self.config.devices.push(device.clone()),
            }
        }
        self.occupied_indexes().len() > own.len()
    }

    /// Restarts the attempts to open all missing devices. Replacing the channel cancels the old attempts, so none of
    /// them can deliver a device that was removed.
    fn retry_missing(&mut self) {
        (self.late_sender, self.late_devices) = mpsc::channel(DEVICES_MAX);
        let is_at = |device: &Device, place| device.index == place && !matches!(device.phase, Phase::Stopped(None));
        let mut missing = self.occupied_indexes();
        missing.retain(|place| !self.devices.iter().any(|device| is_at(device, *place)));
        opener::open_now(&self.config, &missing, &self.late_sender);
    }
}
