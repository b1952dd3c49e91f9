//! Maintains the links `/dev/cairn/[TENANT+]NAME[@SNAPSHOT]`, which give block devices predictable paths (BD8).
//!
//! All exports of a host, and `cairn detach`, share the directory. They change it under a file lock, and each link
//! belongs to the device that it points to. Errors are only logged: a device works without its link, and a detach must
//! not fail because of it.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{FlockOperation, flock};

use super::{guest_at, is_ours};
use crate::block::Device;

const DIR: &str = "/dev/cairn";
/// Name under which a link is created before it atomically replaces another one. No volume's link starts with `+`.
const TEMPORARY_NAME: &str = "+new";
/// Prefixes of the targets of Cairn's links. Other entries may belong to an LVM volume group named `cairn`.
const TARGET_PREFIXES: [&str; 2] = ["/dev/nbd", "/dev/loop"];

/// Points the link of the device's volume or snapshot to `device`. Removes all other links to the device, which are
/// left from a former name of the volume or from a former device with the same number.
pub(in crate::block) fn update(device: &Device) {
    log_error(try_update(device));
}

/// Removes the links to `device`, and all links whose device no longer exists. Returns the paths of the former.
pub(super) fn remove(device: &Device) -> Vec<PathBuf> {
    let removed = lock().and_then(|_lock| remove_locked(device, None));
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        removed => log_error(removed),
    }
}

/// Undoes [`remove`] if the device still exists. A link that another device has taken in the meantime is left alone.
pub(super) fn restore(device: &Device, links: &[PathBuf]) {
    for link in links {
        log_error(lock().and_then(|_lock| {
            if is_ours(device)? && !link.is_symlink() {
                symlink(&device.path, link)?;
            }
            Ok(())
        }));
    }
}

fn try_update(device: &Device) -> io::Result<()> {
    let Some(link) = link_path(device) else {
        remove(device);
        return Ok(());
    };
    fs::create_dir_all(DIR)?;
    let _lock = lock()?;
    remove_locked(device, Some(&link))?;
    if !is_ours(device)? {
        return Ok(());
    }
    if link.symlink_metadata().is_ok() && device_behind(&link).is_none() {
        return Err(io::Error::other(format!(
            "{} belongs to another program: remove it, or rename the volume",
            link.display()
        )));
    }
    let temporary = Path::new(DIR).join(TEMPORARY_NAME);
    // A process that was killed here has left its temporary link behind.
    let _ = fs::remove_file(&temporary);
    symlink(&device.path, &temporary)?;
    fs::rename(&temporary, &link).inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Returns the path of the device's link. A labelled device is private to the program that attached it, and a
/// read-only device of a live volume must not take the link from the volume's writer, so these have none.
fn link_path(device: &Device) -> Option<PathBuf> {
    let is_snapshot = device.name.contains('@');
    let has_link = device.label.is_empty() && (is_snapshot || !device.read_only);
    has_link.then(|| Path::new(DIR).join(device.name.replace('/', "+")))
}

/// Implements [`remove`], but spares the link `keep`. The caller holds the lock.
fn remove_locked(device: &Device, keep: Option<&Path>) -> io::Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in fs::read_dir(DIR)? {
        let link = entry?.path();
        let Some(target) = device_behind(&link) else {
            continue;
        };
        match guest_at(&target)? {
            None => fs::remove_file(&link)?,
            Some(guest) if guest == device.guest && keep != Some(link.as_path()) => {
                fs::remove_file(&link)?;
                removed.push(link);
            }
            Some(_) => {}
        }
    }
    Ok(removed)
}

/// Returns the target of `link`, if it is one of Cairn's links.
fn device_behind(link: &Path) -> Option<PathBuf> {
    let target = fs::read_link(link).ok()?;
    let text = target.to_str()?;
    let is_device = TARGET_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
    is_device.then_some(target)
}

/// Locks the directory until the returned file is dropped.
fn lock() -> io::Result<fs::File> {
    let dir = fs::File::open(DIR)?;
    rustix::io::retry_on_intr(|| flock(&dir, FlockOperation::LockExclusive))?;
    Ok(dir)
}

fn log_error<T: Default>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        tracing::warn!("can't update the links in {DIR}: {error}");
        T::default()
    })
}
