//! Keeps a node and the commands from using one disk by two paths. See "One disk by two paths" in DESIGN.md.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use cairn_proto::ids::DeviceUuid;
use cairn_wire::file_lock::{DeviceLock, LockMode};
use rustix::fs::OFlags;

use super::NodeError;
use super::device::{Device, Phase};
use super::swap::DiskIdentity;
use crate::driver::{DeviceError, Footprint, Overlap, peek_identity};

/// Checks that the disk at `path` is none of the disks at `others`. Reads from the disks, but takes no locks.
///
/// # Errors
/// Two paths lead to the same storage, or `path` is unformatted and reports the same identifier as another.
pub fn check_distinct(path: &Path, others: &[PathBuf]) -> Result<(), NodeError> {
    for (other, overlap) in overlaps(path, others) {
        if overlap == Overlap::Certain || uuid_at(path).is_none() {
            return Err(error(path, other, overlap));
        }
        if holds_same_device(path, other) {
            return Err(error(path, other, Overlap::Certain));
        }
    }
    Ok(())
}

/// Checks that no two of the disks at `paths` hold the same device, with which a node would not start. Reads from the
/// disks, but takes no locks.
///
/// # Errors
/// Two of them have the same device UUID.
pub fn check_unique_uuids(paths: &[PathBuf]) -> Result<(), NodeError> {
    let mut seen = BTreeMap::new();
    for (path, uuid) in paths.iter().filter_map(|path| Some((path, uuid_at(path)?))) {
        if let Some(other) = seen.insert(uuid, path) {
            return Err(duplicate(path, other, uuid));
        }
    }
    Ok(())
}

/// Returns the path among `others` with the strongest evidence that it shares storage with `path`.
pub(super) fn find_alias<'a>(path: &Path, others: &'a [PathBuf]) -> Option<(&'a Path, Overlap)> {
    overlaps(path, others).min_by_key(|(_, overlap)| *overlap != Overlap::Certain)
}

fn overlaps<'a>(path: &Path, others: &'a [PathBuf]) -> impl Iterator<Item = (&'a Path, Overlap)> + use<'a> {
    let own = Footprint::of(path);
    let overlap = move |other: &'a PathBuf| Some((other.as_path(), own.overlap(&Footprint::of(other))?));
    others.iter().filter_map(overlap)
}

/// Checks that no process has locked the disk at `path` through another path. The paths in `ignored`, and those that
/// this process may not open, are not checked.
///
/// # Errors
/// [`DeviceError::InUseAs`], with that path.
pub fn check_not_in_use(path: &Path, ignored: &[PathBuf]) -> Result<(), DeviceError> {
    let id = |path: &Path| path.metadata().ok().map(|found| DiskIdentity::of(&found));
    for (alias, overlap) in Footprint::of(path).paths() {
        let alias_id = id(&alias);
        let is_ignored = alias_id == id(path) || ignored.iter().any(|other| id(other) == alias_id);
        if !is_ignored && is_locked(&alias) && (overlap == Overlap::Certain || holds_same_device(path, &alias)) {
            return Err(DeviceError::InUseAs(alias));
        }
    }
    Ok(())
}

/// Checks that the node may start `new` beside `devices`.
pub(super) fn admit<'a>(new: &Device, devices: impl IntoIterator<Item = &'a Device>) -> Result<(), NodeError> {
    for known in devices {
        // Another disk may have got the device number of a stopped device.
        let is_open = !matches!(known.phase, Phase::Stopped(_));
        let overlap = new.footprint.overlap(&known.footprint).filter(|_| is_open);
        match (overlap, new.uuid.filter(|uuid| known.uuid == Some(*uuid))) {
            (Some(Overlap::Certain), _) | (Some(Overlap::Presumed(_)), Some(_)) => {
                return Err(error(&new.path, &known.path, Overlap::Certain));
            }
            (None, Some(uuid)) => return Err(duplicate(&new.path, &known.path, uuid)),
            (None | Some(Overlap::Presumed(_)), None) => {}
        }
    }
    Ok(())
}

pub(super) fn error(path: &Path, other: &Path, overlap: Overlap) -> NodeError {
    let (path, other) = (path.to_path_buf(), other.to_path_buf());
    match overlap {
        Overlap::Certain => NodeError::SameDisk { path, other },
        Overlap::Presumed(identifier) => NodeError::SameIdentifier {
            path,
            other,
            identifier,
        },
    }
}

fn duplicate(path: &Path, other: &Path, uuid: DeviceUuid) -> NodeError {
    let (path, other) = (path.to_path_buf(), other.to_path_buf());
    NodeError::DuplicateDevice { path, other, uuid }
}

fn uuid_at(path: &Path) -> Option<DeviceUuid> {
    peek_identity(path).ok().flatten().map(|identity| identity.device.uuid)
}

fn holds_same_device(path: &Path, other: &Path) -> bool {
    uuid_at(path).is_some_and(|uuid| uuid_at(other) == Some(uuid))
}

/// Whether a node or a VM has locked `path` for writing.
fn is_locked(path: &Path) -> bool {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let lock = file.and_then(|file| DeviceLock::try_lock(&file, LockMode::Read));
    lock.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[cfg(test)]
mod tests;
