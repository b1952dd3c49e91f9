//! Files that other programs may use too.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use cairn_storage_node::driver::{DeviceError, DeviceLock, Usage};
use rustix::fs::OFlags;

use crate::failure::{Failure, Kind};
use crate::image::{Input, Lineage};

/// An open file, block device or pipe. While it lives, neither QEMU nor Cairn can use it in a conflicting way.
pub(super) struct Locked {
    pub(super) file: File,
    path: PathBuf,
    before: Metadata,
    _lock: Option<DeviceLock>,
}

impl Locked {
    /// `-` is standard input. A regular file is opened for reading in any case: a writer replaces it.
    pub(super) fn open(path: &Path, usage: Usage) -> Result<Locked, Failure> {
        let unusable = |error: io::Error| match error.kind() {
            io::ErrorKind::ResourceBusy => in_use(path, "it is mounted, or a part of another device"),
            _ => Failure::usage(format!("can't open {}: {error}", path.display())),
        };
        let file = if path == Path::new("-") {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else if path.metadata().is_ok_and(|it| it.file_type().is_block_device()) {
            let (mut options, exclusive) = (File::options(), OFlags::EXCL.bits() as i32);
            options
                .read(true)
                .write(usage == Usage::Write)
                .custom_flags(exclusive)
                .open(path)
        } else {
            File::open(path)
        };
        let file = file.map_err(unusable)?;
        let before = file.metadata().map_err(unusable)?;
        let is_lockable = before.is_file() || before.file_type().is_block_device();
        let lock = match is_lockable.then(|| DeviceLock::take(&file, usage)) {
            Some(Err(DeviceError::InUse)) => return Err(in_use(path, "a VM or another program has locked it")),
            // Some file systems have no locks.
            taken => taken.and_then(Result::ok),
        };
        if let Some(device) = loop_device_of(&before, usage) {
            return Err(in_use(path, &format!("it is the file of /dev/{device}")));
        }
        let path = path.to_path_buf();
        Ok(Locked {
            file,
            path,
            before,
            _lock: lock,
        })
    }

    pub(super) fn input(&self) -> Result<Input, Failure> {
        let input = self.file.try_clone().and_then(Input::new);
        input.map_err(|error| Failure::usage(format!("can't read {}: {error}", self.path.display())))
    }

    /// Whether nobody has written to the file since its export. A copy may have lost the proof.
    pub(super) fn is_as_exported(&self, lineage: &Lineage) -> bool {
        u64::try_from(self.before.mtime()) == Ok(lineage.stamp_s) && lineage.digest.is_some()
    }

    /// Fails if a program that takes no locks has written to the file since it was opened.
    pub(super) fn check_unchanged(&self) -> Result<(), Failure> {
        let stamp = |it: &Metadata| (it.len(), it.modified().ok());
        match !self.before.is_file() || self.file.metadata().is_ok_and(|now| stamp(&now) == stamp(&self.before)) {
            true => Ok(()),
            false => Err(in_use(&self.path, "it has changed while Cairn read it")),
        }
    }
}

/// Whether two paths lead to one file.
pub(super) fn is_same(a: &Metadata, b: &Path) -> bool {
    b.metadata().is_ok_and(|b| (a.dev(), a.ino()) == (b.dev(), b.ino()))
}

/// A loop device whose use of the file conflicts. The kernel takes no lock for it.
fn loop_device_of(file: &Metadata, usage: Usage) -> Option<String> {
    let mut devices = fs::read_dir("/sys/block").ok()?.flatten();
    let found = devices.find(|device| {
        let fact = |name| fs::read_to_string(device.path().join(name)).unwrap_or_default();
        is_same(file, Path::new(fact("loop/backing_file").trim_end())) && (usage == Usage::Write || fact("ro") != "1\n")
    });
    Some(found?.file_name().to_string_lossy().into_owned())
}

fn in_use(path: &Path, why: &str) -> Failure {
    Failure::new(Kind::Refused, format!("{} is in use: {why}", path.display()))
        .hint("Stop its user first. `fuser -v FILE` and `lsblk` name it.")
}
