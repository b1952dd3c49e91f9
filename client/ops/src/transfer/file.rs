//! Opens and locks image files and block devices that other programs, such as QEMU, might be using.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use cairn_wire::file_lock::{DeviceLock, LockMode};
use rustix::fs::OFlags;

use crate::image::{Input, Lineage};
use crate::{Failure, FailureKind};

/// An open file, block device or pipe, locked against conflicting use by QEMU or Cairn until it is dropped.
pub(super) struct LockedFile {
    pub(super) file: File,
    path: PathBuf,
    before: Metadata,
    _lock: Option<DeviceLock>,
    /// For a loop device, its backing file, which is locked too.
    _below: Option<Box<LockedFile>>,
}

impl LockedFile {
    /// Opens and locks `path`; `-` means standard input. A regular file is always opened read-only, because an export
    /// replaces it rather than writing in place.
    pub(super) fn open(path: &Path, usage: LockMode) -> Result<LockedFile, Failure> {
        LockedFile::open_for(path, usage, None)
    }

    /// Opens and locks `path`. `above` is the loop device through which this process uses the file, and so does not
    /// count as a conflict.
    fn open_for(path: &Path, usage: LockMode, above: Option<&Path>) -> Result<LockedFile, Failure> {
        let is_stdin = path == Path::new("-");
        let named = if is_stdin { Path::new("/proc/self/fd/0") } else { path };
        let unusable = |error: io::Error| match error.kind() {
            io::ErrorKind::ResourceBusy => in_use(path, "it is mounted, or is part of another block device"),
            _ => Failure::usage(format!("can't open {}: {error}", path.display())),
        };
        let file = if named.metadata().is_ok_and(|it| it.file_type().is_block_device()) {
            let mut options = File::options();
            let exclusive = OFlags::EXCL.bits() as i32;
            options
                .read(true)
                .write(usage == LockMode::Write)
                .custom_flags(exclusive)
                .open(named)
        } else if is_stdin {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(path)
        };
        let file = file.map_err(unusable)?;
        let before = file.metadata().map_err(unusable)?;
        let is_lockable = before.is_file() || before.file_type().is_block_device();
        let lock = match is_lockable.then(|| DeviceLock::try_lock(&file, usage)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(in_use(path, "a VM or another program has locked it"));
            }
            // Ignore other errors, because some file systems don't support locks.
            taken => taken.and_then(Result::ok),
        };
        if let Some(device) = loop_device_of(&before, usage, above) {
            return Err(in_use(path, &format!("it is the backing file of /dev/{device}")));
        }
        let major = rustix::fs::major(before.rdev());
        let minor = rustix::fs::minor(before.rdev());
        let device = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok();
        let below = device
            .filter(|_| before.file_type().is_block_device())
            .and_then(|device| {
                let file = backing_file(&device).filter(|file| file.exists())?;
                Some(LockedFile::open_for(&file, usage, Some(&device)).map(Box::new))
            });
        let path = path.to_path_buf();
        Ok(LockedFile {
            file,
            path,
            before,
            _lock: lock,
            _below: below.transpose()?,
        })
    }

    pub(super) fn input(&self) -> Result<Input, Failure> {
        let input = self.file.try_clone().and_then(Input::new);
        input.map_err(|error| Failure::usage(format!("can't read {}: {error}", self.path.display())))
    }

    /// Returns whether the file is unmodified since its export, judging by its mtime. Copying a file may change the
    /// mtime and so give `false`.
    pub(super) fn is_as_exported(&self, lineage: &Lineage) -> bool {
        u64::try_from(self.before.mtime()) == Ok(lineage.stamp_s) && lineage.digest.is_some()
    }

    /// Returns a text that changes with the content of a named regular file. `None` for a device or a pipe, whose
    /// changes leave no trace.
    pub(super) fn content_id(&self) -> Option<String> {
        let file = &self.before;
        let is_named = file.is_file() && self.path != Path::new("-");
        is_named.then(|| format!("{} {} {}.{}", file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
    }

    /// Fails if a program that takes no locks has written to the file since it was opened.
    pub(super) fn check_unchanged(&self) -> Result<(), Failure> {
        let stamp = |it: &Metadata| (it.len(), it.modified().ok());
        match !self.before.is_file() || self.file.metadata().is_ok_and(|now| stamp(&now) == stamp(&self.before)) {
            true => Ok(()),
            false => Err(in_use(&self.path, "it was modified while Cairn was reading it")),
        }
    }
}

/// Returns whether the path `b` refers to the file with metadata `a`.
pub(super) fn is_same(a: &Metadata, b: &Path) -> bool {
    b.metadata().is_ok_and(|b| (a.dev(), a.ino()) == (b.dev(), b.ino()))
}

/// Returns the backing file of the loop device whose `/sys` directory is `device`.
fn backing_file(device: &Path) -> Option<PathBuf> {
    Some(
        fs::read_to_string(device.join("loop/backing_file"))
            .ok()?
            .trim_end()
            .into(),
    )
}

/// Finds a loop device, other than `own`, whose use of `file` conflicts with `usage`. This check is needed because the
/// kernel takes no lock on a loop device's file.
fn loop_device_of(file: &Metadata, usage: LockMode, own: Option<&Path>) -> Option<String> {
    let devices = fs::read_dir("/sys/block").ok()?.flatten().map(|device| device.path());
    let found = devices
        .filter(|it| it.file_name() != own.and_then(Path::file_name))
        .find(|device| {
            let conflicts = || usage == LockMode::Write || fs::read(device.join("ro")).is_ok_and(|it| it != b"1\n");
            backing_file(device).is_some_and(|it| is_same(file, &it)) && conflicts()
        });
    Some(found?.file_name()?.to_string_lossy().into_owned())
}

fn in_use(path: &Path, why: &str) -> Failure {
    Failure::new(FailureKind::Refused, format!("{} is in use: {why}", path.display()))
        .hint("Stop whatever is using it first. Run `fuser -v FILE` or `lsblk` to find out what that is.")
}
