//! The output of an export: a file, block device or pipe. A file gets its final name only when it is complete and
//! durable.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Seek as _, SeekFrom};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use cairn_proto::units::ByteSize;
use cairn_wire::file_lock::LockMode;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::TempPath;

use super::file::{LockedFile, is_same};
use super::journal::partial_path;
use crate::{Failure, FailureKind};

const PARTIAL_PREFIX: &str = "cairn-partial-";

pub(super) struct Target {
    pub(super) file: File,
    kind: TargetKind,
    path: PathBuf,
    /// The existing file or device that the export overwrites, kept locked.
    old: Option<LockedFile>,
}

enum TargetKind {
    Pipe,
    Device,
    /// An anonymous file (`O_TMPFILE`), which disappears if the process is killed.
    Unnamed,
    /// A named temporary file, for file systems without anonymous files, such as NFS.
    Partial(TempPath),
    /// The file that an interrupted export has left under this name.
    Resumed(PathBuf),
}

/// Whether the path names standard output.
pub fn is_stdout(path: &Path) -> bool {
    ["-", "/dev/stdout", "/dev/fd/1"].map(Path::new).contains(&path)
}

/// Returns the directory that contains `path`.
pub(super) fn directory(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

impl Target {
    /// Opens the output at `path`. Blocks while a named pipe has no reader.
    pub(super) fn open(path: PathBuf, may_replace: bool) -> Result<Target, Failure> {
        let kind = path
            .metadata()
            .ok()
            .filter(|_| !is_stdout(&path))
            .map(|found| found.file_type());
        let old = match kind.filter(|kind| kind.is_file() || kind.is_block_device()) {
            Some(_) if !may_replace => {
                return Err(
                    Failure::new(FailureKind::Exists, format!("{} already exists", path.display()))
                        .hint("Choose another name, or overwrite it with --force."),
                );
            }
            Some(_) => Some(LockedFile::open(&path, LockMode::Write)?),
            None => None,
        };
        // Replace the target of a symbolic link, not the link itself.
        let path = old.as_ref().and_then(|_| path.canonicalize().ok()).unwrap_or(path);
        let opened = match (kind, &old) {
            _ if is_stdout(&path) => io::stdout()
                .as_fd()
                .try_clone_to_owned()
                .map(|it| (it.into(), TargetKind::Pipe)),
            (Some(kind), Some(old)) if kind.is_block_device() => {
                old.file.try_clone().map(|it| (it, TargetKind::Device))
            }
            (Some(_), None) => File::options().write(true).open(&path).map(|it| (it, TargetKind::Pipe)),
            _ => new_file(directory(&path)),
        };
        let (file, form) = opened.map_err(|error| Failure::unwritable(&path, &error))?;
        if file.is_terminal() {
            return Err(Failure::usage("refusing to write a disk image to a terminal")
                .hint("Pass -o FILE, or pipe the output to another program."));
        }
        Ok(Target {
            file,
            kind: form,
            path,
            old,
        })
    }

    /// Returns whether the output is a new regular file, rather than a pipe or a device.
    pub(super) fn is_file(&self) -> bool {
        matches!(
            self.kind,
            TargetKind::Unnamed | TargetKind::Partial(_) | TargetKind::Resumed(_)
        )
    }

    /// Returns whether the output is a block device, which a failed export leaves partly overwritten.
    pub(super) fn is_device(&self) -> bool {
        matches!(self.kind, TargetKind::Device)
    }

    /// Fails if the output is a block device smaller than `bytes`.
    pub(super) fn check_room(&self, bytes: u64) -> Result<(), Failure> {
        if !self.is_device() {
            return Ok(());
        }
        let length = (&self.file)
            .seek(SeekFrom::End(0))
            .and_then(|end| (&self.file).rewind().map(|()| end));
        let length = length.map_err(|error| Failure::unwritable(&self.path, &error))?;
        if length < bytes {
            let name = self.path.display();
            let length = ByteSize(length);
            let bytes = ByteSize(bytes);
            let message = format!("{name} is too small: its size is {length}, but the image needs {bytes}");
            return Err(Failure::new(FailureKind::Refused, message)
                .hint("Choose a larger device. Nothing was written to this one."));
        }
        Ok(())
    }

    /// Returns a `/proc` path through which this process and its children can open the output file.
    pub(super) fn descriptor_path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into()
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path from which a hard link to the output file can be made.
    pub(super) fn link_source(&self) -> PathBuf {
        match &self.kind {
            TargetKind::Partial(path) => path.to_path_buf(),
            TargetKind::Resumed(path) => path.clone(),
            _ => self.descriptor_path(),
        }
    }

    /// Replaces the new output file with `file`, which an interrupted export has left at `path`.
    pub(super) fn resume(&mut self, file: File, path: PathBuf) {
        self.file = file;
        self.kind = TargetKind::Resumed(path);
    }

    pub(super) fn finish(self) -> io::Result<()> {
        match self.file.sync_all() {
            // A pipe can't be synced.
            Err(error) if matches!(self.kind, TargetKind::Pipe) && error.kind() == io::ErrorKind::InvalidInput => {}
            synced => synced?,
        }
        let own = self.link_source();
        let checkpointed = partial_path(&self.path);
        let dir = directory(&self.path);
        let link = |name: &Path| Ok(rustix::fs::linkat(CWD, &own, CWD, name, AtFlags::SYMLINK_FOLLOW)?);
        match (self.kind, &self.old) {
            (TargetKind::Pipe | TargetKind::Device, _) => return Ok(()),
            (TargetKind::Unnamed | TargetKind::Resumed(_), None) => link(&self.path)?,
            (TargetKind::Unnamed | TargetKind::Resumed(_), Some(_)) => {
                let linked = tempfile::Builder::new().prefix(PARTIAL_PREFIX).make_in(dir, link)?;
                linked.into_temp_path().persist(&self.path)?;
            }
            (TargetKind::Partial(partial), None) => partial.persist_noclobber(&self.path)?,
            (TargetKind::Partial(partial), Some(_)) => partial.persist(&self.path)?,
        }
        if is_same(&self.file.metadata()?, &checkpointed) {
            fs::remove_file(checkpointed)?;
        }
        File::open(dir)?.sync_all()
    }
}

fn new_file(dir: &Path) -> io::Result<(File, TargetKind)> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let is_linkable = fs::read_link("/proc/self").is_ok_and(|it| it == Path::new(&std::process::id().to_string()));
    if is_linkable && let Ok(file) = rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR) {
        return Ok((file.into(), TargetKind::Unnamed));
    }
    let (file, name) = tempfile::NamedTempFile::with_prefix_in(PARTIAL_PREFIX, dir)?.into_parts();
    Ok((file, TargetKind::Partial(name)))
}
