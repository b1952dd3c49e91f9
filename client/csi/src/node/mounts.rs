//! Reads the mount table, and mounts and unmounts. Each change is a single system call, so killing the plugin cannot
//! leave one half done.

use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use tonic::Status;

use super::internal_error;
use crate::capability::FileSystem;

/// The mount table of this process, oldest mount first. Reading it does not access any disk, so a stalled volume cannot
/// block the CSI call (rule C10).
pub(super) struct Table(Vec<Entry>);

/// One mount, parsed from a line of `/proc/self/mountinfo`; see proc(5).
#[derive(Clone, Debug)]
pub(super) struct Entry {
    id: String,
    parent: String,
    major_minor: String,
    root: PathBuf,
    pub(super) path: PathBuf,
    /// Device that holds the mounted file system, or the raw device that is bind-mounted at `path`.
    pub(super) device: PathBuf,
    pub(super) file_system: Option<FileSystem>,
    pub(super) is_read_only: bool,
    /// True if the file system has stopped accepting writes after an error.
    pub(super) has_stopped: bool,
}

/// Mount options, split into the flags and the file-system-specific data that mount(2) takes.
#[derive(PartialEq, Debug)]
pub(super) struct Options {
    flags: MountFlags,
    data: Vec<String>,
}

impl Table {
    pub(super) fn read() -> Result<Table, Status> {
        let bytes = std::fs::read("/proc/self/mountinfo").map_err(internal_error("read the mount table"))?;
        Ok(Table::parse(&String::from_utf8_lossy(&bytes)))
    }

    fn parse(text: &str) -> Table {
        Table(text.lines().filter_map(Entry::parse).collect())
    }

    /// Returns the topmost mount at `path`. Resolves symbolic links only in the parent directory, because the mount
    /// itself may be unresponsive.
    pub(super) fn at(&self, path: &Path) -> Option<&Entry> {
        let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
        self.0.iter().rfind(|it| it.path == path)
    }

    pub(super) fn of<'a>(&'a self, device: &'a Path) -> impl Iterator<Item = &'a Entry> {
        self.0.iter().filter(move |it| it.device == device)
    }

    /// Returns whether two mounts are on the same underlying directory. A mount appears twice in the table if a parent
    /// directory is bind-mounted elsewhere.
    pub(super) fn is_same_place(&self, one: &Entry, other: &Entry) -> bool {
        let place = |entry: &Entry| {
            let parent = self.0.iter().find(|it| it.id == entry.parent)?;
            Some((
                &parent.major_minor,
                parent.root.join(entry.path.strip_prefix(&parent.path).ok()?),
            ))
        };
        one.path == other.path || place(one).is_some_and(|it| Some(it) == place(other))
    }
}

impl Entry {
    fn parse(line: &str) -> Option<Entry> {
        let (mount, source) = line.split_once(" - ")?;
        let [id, parent, major_minor, root, path, options] = *Vec::from_iter(mount.split(' ')).first_chunk()?;
        let [kind, source, super_options] = *Vec::from_iter(source.split(' ')).first_chunk()?;
        let is_read_only = options.starts_with("ro");
        let is_stop = |it| matches!(it, "emergency_ro" | "shutdown") || (it == "ro" && !is_read_only);
        Some(Entry {
            id: id.into(),
            parent: parent.into(),
            major_minor: major_minor.into(),
            root: unescape(root),
            path: unescape(path),
            device: match kind {
                "devtmpfs" | "tmpfs" => format!("/dev{root}").into(),
                _ => source.into(),
            },
            file_system: FileSystem::named(kind),
            is_read_only,
            has_stopped: super_options.split(',').any(is_stop),
        })
    }

    pub(super) fn unmount(&self, flags: UnmountFlags) -> Result<(), Status> {
        let result = rustix::mount::unmount(&self.path, flags | UnmountFlags::NOFOLLOW);
        result.map_err(internal_error(format!("unmount {}", self.path.display())))
    }
}

/// Replays the log of the XFS file system on `device`. The file system is never attached to a directory, and the kernel
/// releases it with the descriptor, so killing the plugin leaves no mount behind.
pub(super) fn replay_xfs_log(device: &Path) -> io::Result<()> {
    let context = rustix::mount::fsopen(FileSystem::Xfs.name(), FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(&context, "source", device)?;
    rustix::mount::fsconfig_set_flag(&context, "nouuid")?;
    Ok(rustix::mount::fsconfig_create(&context)?)
}

/// Decodes a path from `mountinfo`, in which the kernel escapes whitespace and `\` as `\` followed by three octal
/// digits.
fn unescape(text: &str) -> PathBuf {
    let mut parts = text.split('\\');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for (digits, rest) in parts.filter_map(|it| it.split_at_checked(3)) {
        bytes.extend(u8::from_str_radix(digits, 8).into_iter().chain(rest.bytes()));
    }
    OsString::from_vec(bytes).into()
}

impl Options {
    pub(super) fn parse(given: &[String], is_read_only: bool) -> Options {
        let mut flags = MountFlags::empty();
        let mut data = Vec::new();
        flags.set(MountFlags::RDONLY, is_read_only);
        for option in given.iter().flat_map(|it| it.split(',')) {
            match option {
                "ro" => flags |= MountFlags::RDONLY,
                "nodev" => flags |= MountFlags::NODEV,
                "noexec" => flags |= MountFlags::NOEXEC,
                "nosuid" => flags |= MountFlags::NOSUID,
                "noatime" => flags |= MountFlags::NOATIME,
                "nodiratime" => flags |= MountFlags::NODIRATIME,
                "strictatime" => flags |= MountFlags::STRICTATIME,
                "nosymfollow" => flags |= MountFlags::NOSYMFOLLOW,
                "" | "defaults" | "rw" | "dev" | "exec" | "suid" | "atime" | "diratime" | "relatime" => {}
                // These options have meaning only in fstab.
                "_netdev" | "auto" | "noauto" | "nofail" | "nouser" => {}
                _ => data.push(option.into()),
            }
        }
        Options { flags, data }
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.flags.contains(MountFlags::RDONLY)
    }

    pub(super) fn mount(&self, device: &Path, path: &Path, file_system: FileSystem) -> io::Result<()> {
        let own = match file_system {
            // A clone has the same XFS UUID as its origin, so `nouuid` is needed to mount both (C9).
            FileSystem::Xfs => "nouuid",
            // Without this option the superblock decides, and may choose a kernel panic (C12).
            FileSystem::Ext4 => "errors=remount-ro",
        };
        // The plugin's option comes first, because the kernel silently truncates a long list.
        let data = Vec::from_iter([own].into_iter().chain(self.data.iter().map(String::as_str))).join(",");
        Ok(rustix::mount::mount(
            device,
            path,
            file_system.name(),
            self.flags,
            CString::new(data)?.as_c_str(),
        )?)
    }

    /// Bind-mounts `source` at `target`, applying the options before the mount becomes visible. A separate remount
    /// could be missed if the plugin is killed, and would not propagate from the plugin's container to the host.
    #[allow(unsafe_code, reason = "rustix lacks mount_setattr")]
    pub(super) fn bind(&self, source: &Path, target: &Path) -> io::Result<()> {
        let mut set = MountAttrFlags::empty();
        set.set(MountAttrFlags::MOUNT_ATTR_RDONLY, self.is_read_only());
        set.set(MountAttrFlags::MOUNT_ATTR_NODEV, self.flags.contains(MountFlags::NODEV));
        set.set(
            MountAttrFlags::MOUNT_ATTR_NOEXEC,
            self.flags.contains(MountFlags::NOEXEC),
        );
        set.set(
            MountAttrFlags::MOUNT_ATTR_NOSUID,
            self.flags.contains(MountFlags::NOSUID),
        );
        let attributes = libc::mount_attr {
            attr_set: set.bits().into(),
            attr_clr: 0,
            propagation: 0,
            userns_fd: 0,
        };
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = rustix::mount::open_tree(CWD, source, flags)?;
        // SAFETY: the descriptor is open. The kernel only reads the path and the attributes, which outlive the call.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                tree.as_raw_fd(),
                c"".as_ptr(),
                libc::AT_EMPTY_PATH,
                &raw const attributes,
                size_of_val(&attributes),
            )
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(rustix::mount::move_mount(
            &tree,
            "",
            CWD,
            target,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        )?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_parses_devices_failures_and_duplicate_mounts() {
        let table = Table::parse(
            "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
             2 1 8:1 /data /kubelet rw shared:1 - ext4 /dev/sda1 rw\n\
             3 2 43:0 / /kubelet/a\\040b rw - xfs /dev/nbd0 rw,nouuid\n\
             4 1 43:0 / /data/a\\040b rw - xfs /dev/nbd0 rw,nouuid\n\
             5 2 0:5 /nbd1 /kubelet/raw ro,nosuid - devtmpfs udev rw\n\
             6 2 43:64 / /kubelet/reader ro - ext4 /dev/nbd2 ro\n\
             7 2 43:96 / /kubelet/old rw - ext4 /dev/nbd3 ro\n\
             8 2 43:128 / /kubelet/new rw - ext4 /dev/nbd4 rw,emergency_ro\n",
        );
        let of = |device| Vec::from_iter(table.of(Path::new::<str>(device)));
        let staged = of("/dev/nbd0");
        let raw = of("/dev/nbd1")[0];
        assert_eq!(staged[0].path, Path::new("/kubelet/a b"));
        assert!(table.is_same_place(staged[0], staged[1]) && !table.is_same_place(staged[0], raw));
        assert!(raw.is_read_only && raw.file_system.is_none());
        let stopped = table.0.iter().filter(|it| it.has_stopped);
        assert_eq!(Vec::from_iter(stopped.map(|it| it.id.as_str())), ["7", "8"]);
    }

    #[test]
    fn no_option_makes_a_read_only_mount_writable() {
        let options = Options::parse(&["rw,noatime".into(), "discard".into()], true);
        assert_eq!(options.flags, MountFlags::RDONLY | MountFlags::NOATIME);
        assert_eq!(options.data, ["discard"]);
    }
}
