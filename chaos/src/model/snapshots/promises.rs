//! Invariants of the snapshot model, checked after every step. An observer performs every read that the rules allow.

use std::collections::BTreeMap;

use super::device::BLOCKS;
use super::rules::Rule;
use super::table::{HOLE, Layer, ORIGIN, Table, Version};
use super::world::{DEVICES, Role, World};

/// For each block, the versions that a read is allowed to return.
pub(super) type Allowed = [Vec<Version>; BLOCKS];

/// The observer's record of which content the volume and each snapshot may return.
pub(super) struct Watch {
    pub(super) head: Allowed,
    pub(super) snapshots: BTreeMap<Layer, Allowed>,
    /// Versions that no device can read.
    pub(super) rotten: Vec<Version>,
}

impl Default for Watch {
    fn default() -> Watch {
        Watch {
            head: [vec![HOLE], vec![HOLE]],
            snapshots: BTreeMap::new(),
            rotten: Vec::new(),
        }
    }
}

impl World {
    pub(super) fn check(&mut self) -> Result<(), String> {
        for device in 0..DEVICES {
            let read = self.read_head(device).and_then(|()| self.read_snapshots(device));
            read.map_err(|words| format!("on {}, {words}", ["a", "b", "c"][device]))?;
        }
        let is_told = |at: &usize| {
            let device = &self.devices[*at];
            device.table == self.table && device.pages_left().is_empty() && self.is_whole(*at, &self.table)
        };
        match !self.is_told || self.in_sync().iter().all(is_told) {
            true => Ok(()),
            false => Err("the volume counts as told, and a member is not".to_string()),
        }
    }

    pub(super) fn is_whole(&self, device: usize, table: &Table) -> bool {
        table
            .views
            .range(..table.head())
            .all(|(_, view)| view.cut <= self.devices[device].whole)
    }

    fn read_head(&mut self, device: usize) -> Result<(), String> {
        let holder = &self.holder;
        let head = self.holder.table.head();
        for block in (0..BLOCKS).filter(|block| !holder.writes.contains_key(block)) {
            if self.has_viewed(device) && self.holds(device, head, block) {
                let version = self.devices[device].shown(head)[block];
                let is_lost = holder.table.path(head).find_map(|view| holder.lost.get(&(view, block)));
                if is_lost == Some(&true) && !self.watch.rotten.contains(&version) {
                    return Err(format!("the good version {version} counts as lost"));
                }
                see(&mut self.watch.head[block], version, self.has_origin).map_err(|it| format!("the head {it}"))?;
            }
        }
        Ok(())
    }

    /// Checks every snapshot read that the device `at` would serve. A reader may have an outdated configuration, so
    /// devices that are not in sync are checked too. Such a reader still falls back to the clone's origin.
    fn read_snapshots(&mut self, at: usize) -> Result<(), String> {
        let device = &self.devices[at];
        let has_origin = self.has_origin || self.roles[at] != Role::InSync;
        let cuts = if self.has(Rule::ReadCut) {
            &self.table
        } else {
            &device.table
        };
        for (view, allowed) in &mut self.watch.snapshots {
            if device.table.has(*view) && device.whole >= cuts.views[view].cut {
                for (allowed, version) in allowed.iter_mut().zip(device.shown(*view)) {
                    see(allowed, version, has_origin).map_err(|words| format!("snapshot {view} {words}"))?;
                }
            }
        }
        Ok(())
    }
}

/// Checks that a read may return `version`. If so, narrows `allowed` to that version, because later reads must return
/// the same one.
fn see(allowed: &mut Vec<Version>, version: Version, has_origin: bool) -> Result<(), String> {
    if version == HOLE && !has_origin {
        return Err("has a hole and no origin".to_string());
    }
    let version = if version == ORIGIN { HOLE } else { version };
    if !allowed.contains(&version) {
        return Err(format!("shows version {version}, not one of {allowed:?}"));
    }
    allowed.retain(|other| *other == version);
    Ok(())
}
