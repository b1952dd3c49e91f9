//! The Node service's operations on one volume: stage, publish, expand, statistics and their reverses. Each call
//! inspects the export's devices and the mount table, and does only what is missing, so it can be killed at any point
//! and retried (C1).

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairn_export::AttachError;
use cairn_export::block::{self, AttachOutcome, AttachRequest, Device, Disk, Driver, State};
use rustix::mount::UnmountFlags;
use tokio::runtime::Handle;
use tonic::Status;

use super::mounts::{self, Entry, Options, Table};
use super::{family, file_system, internal_error};
use crate::capability::{Capability, FileSystem, Mode, Mount};
use crate::ids::VolumeHandle;
use crate::limits::{DETACH_PAUSE, DETACH_TRIES_MAX};
use crate::locks::VolumeGuard;
use crate::v1::volume_usage::Unit;
use crate::v1::{CapacityRange, NodeExpandVolumeResponse, NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage};

/// Label of the block devices that the plugin attaches in order to mount a file system; raw block volumes get the label
/// `RAW`. Devices with different labels are never shared, so a pod cannot get raw write access underneath a mounted
/// file system. The plugin ignores devices with any other label.
const MOUNTED: &str = "csi";
const RAW: &str = "csi-raw";

/// A volume on this host, together with the lock (`VolumeGuard`) that permits working on it. All methods block the
/// calling thread.
pub(super) struct Volume {
    pub(super) id: VolumeHandle,
    pub(super) guard: VolumeGuard,
    pub(super) export_dir: PathBuf,
    pub(super) driver: Driver,
    pub(super) runtime: Handle,
}

/// Classification of the mount at a path, relative to the volume being worked on.
enum MountState {
    Unmounted,
    ThisVolume(Entry, Box<Device>),
    /// A mount whose block device no longer exists, because an operator removed it with `cairn detach --force`.
    Orphan(Entry),
    Foreign(Entry),
}

impl Volume {
    pub(super) fn stage(&self, staging: &Path, capability: &Capability) -> Result<(), Status> {
        let Some(mount) = &capability.mount else {
            // A raw volume gets its device at publish (C5).
            return Table::read()?.at(staging).map_or(Ok(()), |it| Err(occupied(it)));
        };
        let staged = self.mount(staging, capability, mount);
        self.clean_up_after(staged.and_then(|(entry, _)| {
            if !fits(
                &entry,
                capability,
                &Options::parse(&mount.flags, capability.is_read_only()),
            ) {
                return Err(occupied(&entry));
            }
            self.try_to_grow(&entry);
            Ok(())
        }))
    }

    pub(super) fn unstage(&self, staging: &Path) -> Result<(), Status> {
        self.unmount(staging)?;
        self.remove_unused_devices()
    }

    pub(super) fn publish(
        &self,
        staging: &Path,
        target: &Path,
        capability: &Capability,
        is_read_only: bool,
        context: &BTreeMap<String, String>,
    ) -> Result<(), Status> {
        let flags = capability.mount.as_ref().map_or(&[][..], |it| &it.flags[..]);
        let options = Options::parse(flags, is_read_only || capability.is_read_only());
        let dead = match self.find(target)? {
            MountState::Unmounted => None,
            MountState::ThisVolume(entry, _) if !fits(&entry, capability, &options) => return Err(occupied(&entry)),
            MountState::ThisVolume(entry, device) if self.is_alive(&entry, &device) => return Ok(()),
            MountState::ThisVolume(entry, _) | MountState::Orphan(entry) => Some(entry),
            MountState::Foreign(entry) => return Err(occupied(&entry)),
        };
        let source = match &capability.mount {
            Some(mount) => self.mount(staging, capability, mount).and_then(|(entry, is_new)| {
                if is_new {
                    self.try_to_grow(&entry);
                }
                let is_other_kind = mount.file_system.is_some_and(|it| Some(it) != entry.file_system);
                if is_other_kind || (entry.is_read_only && !options.is_read_only()) {
                    return Err(Status::failed_precondition(occupied(&entry).message()));
                }
                Ok(entry.path)
            }),
            None => self.raw_device(capability.mode, options.is_read_only(), context),
        };
        self.clean_up_after(source.and_then(|source| {
            self.check_other_targets(staging, capability.mode)?;
            // Unmount the dead mount as late as possible: a restarting container must find it rather than a plain
            // directory of the host.
            dead.map_or(Ok(()), |it| it.unmount(UnmountFlags::DETACH))?;
            let made = match capability.mount {
                Some(_) => fs::create_dir_all(target),
                None => fs::File::options().create(true).append(true).open(target).map(drop),
            };
            made.and_then(|()| options.bind(&source, target))
                .map_err(internal_error(format!("publish the volume at {}", target.display())))
        }))
    }

    pub(super) fn unpublish(&self, target: &Path) -> Result<(), Status> {
        if self.unmount(target)? {
            let removed = target.symlink_metadata().and_then(|it| match it.is_dir() {
                true => fs::remove_dir(target),
                false if it.len() == 0 => fs::remove_file(target),
                false => Err(std::io::Error::other("the path is not empty")),
            });
            if let Some(error) = removed.err().filter(|it| it.kind() != ErrorKind::NotFound) {
                return Err(internal_error(format!("remove {}", target.display()))(error));
            }
        }
        self.clean_up_after(Ok(()))
    }

    pub(super) fn expand(&self, path: &Path, range: CapacityRange) -> Result<NodeExpandVolumeResponse, Status> {
        let MountState::ThisVolume(entry, device) = self.find(path)? else {
            return Err(self.not_at(path));
        };
        let device = self
            .call_export("to grow the device", block::grow(&self.export_dir, &device.path))
            .map_err(refusal)?;
        let name = &device.name;
        let capacity_bytes = device.size.cast_signed();
        if capacity_bytes < range.required_bytes || (1..capacity_bytes).contains(&range.limit_bytes) {
            let why = "a volume must be expanded by the controller first, and can't be shrunk";
            return Err(Status::out_of_range(format!(
                "the device of `{name}` has {capacity_bytes} bytes: {why}"
            )));
        }
        if entry.file_system.is_some() {
            let table = Table::read()?;
            let Some(writable) = table.of(&device.path).find(|it| !it.is_read_only) else {
                let why = format!(
                    "volume `{name}` is staged read-only: its file system will be expanded when it is \
                     next staged read-write"
                );
                return Err(Status::failed_precondition(why));
            };
            file_system::grow(&self.guard, writable)?;
            if let Some(shortfall) = file_system::find_shortfall(writable, device.size) {
                return Err(Status::internal(format!("can't expand volume `{name}`: {shortfall}")));
            }
        }
        Ok(NodeExpandVolumeResponse { capacity_bytes })
    }

    pub(super) fn statistics(&self, path: &Path) -> Result<NodeGetVolumeStatsResponse, Status> {
        let (entry, size, trouble) = match self.find(path)? {
            MountState::Unmounted | MountState::Foreign(_) => return Err(self.not_at(path)),
            MountState::Orphan(entry) => (entry, 0, Some("the block device was removed. Recreate the pod".into())),
            MountState::ThisVolume(entry, device) => {
                let trouble = match device.state {
                    State::Waiting => Some(format!("I/O is blocked: {}", device.reason)),
                    State::Lost => Some(format!(
                        "the block device has failed permanently: {}. Recreate the pod",
                        device.reason
                    )),
                    _ if self.is_alive(&entry, &device) => find_failed_growth(&entry, &device)?,
                    _ => {
                        Some("the file system has failed: recreate the pod. The node's kernel log has the cause".into())
                    }
                };
                (entry, device.size, trouble)
            }
        };
        let usage = |unit: Unit, each: u64, counts: [u64; 3]| {
            let [total, free, available] = counts.map(|it| it.saturating_mul(each).cast_signed());
            VolumeUsage {
                total,
                available,
                used: total - free,
                unit: unit.into(),
            }
        };
        let usage = match entry.file_system.and_then(|_| rustix::fs::statvfs(path).ok()) {
            Some(it) => vec![
                usage(Unit::Bytes, it.f_frsize, [it.f_blocks, it.f_bfree, it.f_bavail]),
                usage(Unit::Inodes, 1, [it.f_files, it.f_ffree, it.f_ffree]),
            ],
            None => vec![usage(Unit::Bytes, 1, [size, size, 0])],
        };
        let volume_condition = Some(VolumeCondition {
            abnormal: trouble.is_some(),
            message: trouble.unwrap_or_else(|| "the block device is serving I/O".into()),
        });
        Ok(NodeGetVolumeStatsResponse {
            usage,
            volume_condition,
        })
    }

    /// Ensures that a working file system is mounted at `staging`, replacing a failed mount (C4). Returns the mount,
    /// and whether it was newly created.
    fn mount(&self, staging: &Path, capability: &Capability, mount: &Mount) -> Result<(Entry, bool), Status> {
        let options = Options::parse(&mount.flags, capability.is_read_only());
        match self.find(staging)? {
            MountState::Unmounted => {}
            MountState::Foreign(entry) => return Err(occupied(&entry)),
            MountState::ThisVolume(entry, device) if self.is_alive(&entry, &device) => return Ok((entry, false)),
            MountState::ThisVolume(entry, device) => {
                // Old pods keep the failed file system. Retire its device so that it can never write alongside the new
                // mount.
                self.call_export(
                    "to disable the old device",
                    block::retire(&self.export_dir, &device.path),
                )
                .map_err(refusal)?;
                entry.unmount(UnmountFlags::DETACH)?;
            }
            MountState::Orphan(entry) => entry.unmount(UnmountFlags::DETACH)?,
        }
        fs::create_dir_all(staging).map_err(internal_error(format!("create {}", staging.display())))?;
        let try_mount = || self.try_mount(staging, &options, capability.is_read_only(), mount.file_system);
        if !try_mount()? {
            self.prepare_for_readers(mount.file_system)?;
            if !try_mount()? {
                return Err(Status::unavailable(format!(
                    "volume `{}` was written while it was being prepared for read-only use: stop the pod that writes \
                     to it",
                    self.id
                )));
            }
        }
        let entry = Table::read()?.at(staging).cloned();
        Ok((entry.ok_or_else(|| self.not_at(staging))?, true))
    }

    /// Attaches the volume and mounts it at `staging`. Returns `false` if the device is read-only, and the volume must
    /// first be formatted or have its journal replayed.
    fn try_mount(
        &self,
        staging: &Path,
        options: &Options,
        is_read_only: bool,
        wanted: Option<FileSystem>,
    ) -> Result<bool, Status> {
        let attached = self.attach(MOUNTED, is_read_only, None)?;
        let Some(file_system) = file_system::prepare(self, &attached, wanted)? else {
            return Ok(false);
        };
        let Device { path, name, .. } = &attached.device;
        self.guard.waits_for(format!("the kernel to mount {}", path.display()));
        match options.mount(path, staging, file_system) {
            Ok(()) => Ok(true),
            Err(error) if is_read_only && error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(false),
            Err(error) => Err(mount_failure(name, file_system, &error)),
        }
    }

    /// Formats the volume, or replays its journal, on a writable device that exists only during this call (rule C13). A
    /// claim's access modes can't be changed, so its user could not do that with a writable mount.
    fn prepare_for_readers(&self, wanted: Option<FileSystem>) -> Result<(), Status> {
        self.remove_unused_devices()?;
        let attached = self.attach(MOUNTED, false, None)?;
        let Device { path, name, .. } = &attached.device;
        if Table::read()?.of(path).next().is_some() {
            return Err(Status::failed_precondition(format!(
                "volume `{name}` is mounted read-write on this node: stop the pod that writes to it, or use a clone"
            )));
        }
        // For ext4, `e2fsck` replays the journal.
        if file_system::prepare(self, &attached, wanted)? == Some(FileSystem::Xfs) {
            self.guard
                .waits_for(format!("the kernel to replay the log of {}", path.display()));
            mounts::replay_xfs_log(path).map_err(|error| mount_failure(name, FileSystem::Xfs, &error))?;
        }
        self.remove_unused_devices()
    }

    /// Grows the file system to fill its device, since the volume may be larger than its file system after a clone or
    /// an interrupted expansion (rule C9). A failure does not fail the call, so that the pod can still access its
    /// data. The volume's condition is then abnormal.
    fn try_to_grow(&self, entry: &Entry) {
        if !entry.is_read_only
            && let Err(status) = file_system::grow(&self.guard, entry)
        {
            tracing::warn!(
                "can't expand the file system of volume `{}`: {}",
                self.id,
                status.message()
            );
        }
    }

    /// Attaches the volume as a raw block device, read-only if `is_read_only` is set, and returns the device's path
    /// (rules C5 and C6). Idempotent: an identical request returns the same device.
    fn raw_device(
        &self,
        mode: Mode,
        is_read_only: bool,
        context: &BTreeMap<String, String>,
    ) -> Result<PathBuf, Status> {
        let mut family = None;
        if mode == Mode::MultiNodeMultiWriter && !is_read_only {
            self.guard.waits_for("the Kubernetes API server");
            family = self.runtime.block_on(family::of_pod(context))?;
        }
        Ok(self.attach(RAW, is_read_only, family)?.device.path)
    }

    /// Fails if the volume is already published at another target and `mode` allows only one. The CSI specification
    /// permits several targets only in the multi-user access modes.
    fn check_other_targets(&self, staging: &Path, mode: Mode) -> Result<(), Status> {
        if !matches!(
            mode,
            Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeReaderOnly
        ) {
            return Ok(());
        }
        let devices = self.devices()?;
        let table = Table::read()?;
        let staged = table.at(staging);
        let living = devices.iter().filter(|it| self.owns(it) && it.state != State::Lost);
        let mut mounts = living.flat_map(|it| table.of(&it.path));
        let Some(other) = mounts.find(|it| staged.is_none_or(|staged| !table.is_same_place(it, staged))) else {
            return Ok(());
        };
        let other = other.path.display();
        let mode = mode.as_str_name();
        Err(Status::failed_precondition(format!(
            "the volume is already in use at {other}, and access mode {mode} allows only one user"
        )))
    }

    /// Unmounts this volume from `path`, and returns whether nothing is mounted there now. Leaves another volume's
    /// mount in place.
    fn unmount(&self, path: &Path) -> Result<bool, Status> {
        match self.find(path)? {
            MountState::Unmounted => Ok(true),
            // A raw target is identified only by its device number, which another volume may have received after `cairn
            // detach --force`, so raw mounts are still unmounted.
            MountState::Foreign(entry) if entry.file_system.is_some() || !self.is_of_driver(&entry) => Ok(false),
            MountState::ThisVolume(entry, _) | MountState::Orphan(entry) | MountState::Foreign(entry) => {
                self.guard.waits_for(format!(
                    "pending writes to {} to complete: see `cairn attach --list`",
                    entry.device.display()
                ));
                entry.unmount(UnmountFlags::empty()).map(|()| true)
            }
        }
    }

    /// Removes the volume's block devices that no mount uses, and returns `result`, the outcome of the CSI call (rule
    /// C3). If a device cannot be removed, an error in `result` becomes the retryable `UNAVAILABLE`: after a final
    /// error the kubelet sends no unstage call, so the device would keep the volume attached forever.
    fn clean_up_after(&self, result: Result<(), Status>) -> Result<(), Status> {
        let Err(left) = self.remove_unused_devices() else {
            return result;
        };
        tracing::warn!(
            "can't remove an unused block device of volume `{}`, will retry on the next CSI call: {}",
            self.id,
            left.message()
        );
        result.map_err(|status| Status::unavailable(status.message()))
    }

    fn remove_unused_devices(&self) -> Result<(), Status> {
        let devices = match self.call_export("to list its devices", block::list(&self.export_dir)) {
            // No export has run since boot, so there are no devices.
            Err(AttachError::NoExport(error)) if error.kind() == ErrorKind::NotFound => return Ok(()),
            listed => listed.map_err(refusal)?,
        };
        let table = Table::read()?;
        let unused = devices
            .iter()
            .filter(|it| self.owns(it) && table.of(&it.path).next().is_none());
        // Try all devices before returning an error, so that one stuck device does not block the others.
        Vec::from_iter(unused.map(|it| self.detach(it))).into_iter().collect()
    }

    fn attach(&self, label: &str, read_only: bool, family: Option<String>) -> Result<AttachOutcome, Status> {
        let disk = Disk::Id {
            cluster: self.id.cluster.to_string(),
            volume: self.id.volume.0,
        };
        let request = AttachRequest {
            driver: self.driver,
            label: label.into(),
            read_only,
            family,
            ..AttachRequest::new(disk)
        };
        let what = "to open the volume on the metadata servers and storage nodes";
        self.call_export(what, block::attach(&self.export_dir, &request))
            .map_err(refusal)
    }

    fn detach(&self, device: &Device) -> Result<(), Status> {
        let mut tries = 1..DETACH_TRIES_MAX;
        loop {
            match self.call_export(
                "to remove the device",
                block::detach(&self.export_dir, &device.path, false),
            ) {
                Ok(_) | Err(AttachError::NotAttached) => return Ok(()),
                Err(AttachError::InUse(_)) if tries.next().is_some() => std::thread::sleep(DETACH_PAUSE),
                Err(error) => return Err(refusal(error)),
            }
        }
    }

    fn find(&self, path: &Path) -> Result<MountState, Status> {
        let Some(entry) = Table::read()?.at(path).cloned() else {
            return Ok(MountState::Unmounted);
        };
        Ok(match self.devices()?.into_iter().find(|it| it.path == entry.device) {
            Some(device) if self.owns(&device) => MountState::ThisVolume(entry, Box::new(device)),
            None if self.is_of_driver(&entry) => MountState::Orphan(entry),
            _ => MountState::Foreign(entry),
        })
    }

    fn is_of_driver(&self, entry: &Entry) -> bool {
        entry
            .device
            .to_string_lossy()
            .starts_with(&format!("/dev/{}", self.driver))
    }

    fn is_alive(&self, entry: &Entry, device: &Device) -> bool {
        self.guard
            .waits_for(format!("the file system on {}", device.path.display()));
        device.state != State::Lost && !file_system::has_failed(entry)
    }

    fn owns(&self, device: &Device) -> bool {
        device.volume == self.id.volume.0
            && device.cluster == self.id.cluster.to_string()
            && [MOUNTED, RAW].contains(&device.label.as_str())
    }

    fn devices(&self) -> Result<Vec<Device>, Status> {
        self.call_export("to list its devices", block::list(&self.export_dir))
            .map_err(refusal)
    }

    fn call_export<T>(&self, what: &str, call: impl Future<Output = T>) -> T {
        self.guard.waits_for(format!("the export {what}"));
        self.runtime.block_on(call)
    }

    fn not_at(&self, path: &Path) -> Status {
        Status::not_found(format!("volume `{}` is not mounted at {}", self.id, path.display()))
    }
}

/// Returns the volume condition of a file system that should have grown to the size of `device`, but has not.
fn find_failed_growth(entry: &Entry, device: &Device) -> Result<Option<String>, Status> {
    // A file system without a writable mount can't grow, and has no use for more space.
    if Table::read()?.of(&device.path).all(|it| it.is_read_only) {
        return Ok(None);
    }
    let shortfall = file_system::find_shortfall(entry, device.size);
    Ok(shortfall.map(|it| format!("{it}. Expand the claim to try again: its events then show the cause")))
}

fn mount_failure(name: &str, file_system: FileSystem, error: &std::io::Error) -> Status {
    let advice = match error.kind() {
        ErrorKind::InvalidInput => "Check the mount options of the volume. The node's kernel log has the cause",
        _ => file_system::REPAIR_ADVICE,
    };
    Status::failed_precondition(format!(
        "can't mount `{name}` as {}: {error}. {advice}",
        file_system.name()
    ))
}

fn fits(entry: &Entry, capability: &Capability, options: &Options) -> bool {
    let is_same_kind = match (&capability.mount, entry.file_system) {
        (Some(mount), Some(found)) => mount.file_system.is_none_or(|it| it == found),
        (mount, found) => mount.is_none() && found.is_none(),
    };
    is_same_kind && entry.is_read_only == options.is_read_only()
}

fn occupied(entry: &Entry) -> Status {
    let path = entry.path.display();
    let device = entry.device.display();
    let access = if entry.is_read_only { "read-only" } else { "writable" };
    let kind = entry.file_system.map_or("", |it| it.name());
    let mount = format!("{access} {kind}");
    Status::already_exists(format!(
        "{device} is already mounted at {path} ({}), which does not match the request",
        mount.trim()
    ))
}

fn refusal(error: AttachError) -> Status {
    let message = error.to_string();
    match error {
        AttachError::NotFound(_) | AttachError::NotAttached => Status::not_found(message),
        AttachError::Held(_) | AttachError::InUse(_) | AttachError::Refused(_) => Status::failed_precondition(message),
        AttachError::Unavailable(_) => Status::unavailable(message),
        AttachError::NoExport(_) => Status::unavailable(format!(
            "{message}: ask the storage administrator to check the export on this node"
        )),
    }
}
