//! Directory layout of a `cairn dev` cluster: the paths of its data, configuration files, logs and sockets.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, DirBuilder};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use cairn_export::SocketAccess;
use cairn_ops::Failure;
use cairn_proto::shell::quote_path;

use crate::limits::SOCKET_DIR_BYTES_MAX;

/// Default directory of a development cluster, relative to the working directory.
const DEFAULT_DIR: &str = "cairn-data";

/// Identifies one child process of a development cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ChildId {
    /// A metadata server, numbered from 1.
    Meta(u32),
    /// A storage node, numbered from 1.
    Node(u32),
    /// The export process, which serves all volumes to VMs and other clients over NBD and vhost-user.
    Export,
    /// The mover: the worker process that runs backup and restore jobs.
    Mover,
}

impl ChildId {
    /// Returns true for metadata servers and storage nodes, the processes that have a data directory and a listening
    /// port.
    pub(crate) fn is_server(self) -> bool {
        matches!(self, ChildId::Meta(_) | ChildId::Node(_))
    }

    /// Returns the `cairn serve` subcommand that runs this process.
    pub(crate) fn command(self) -> &'static str {
        match self {
            ChildId::Meta(_) => "meta",
            ChildId::Node(_) => "node",
            ChildId::Export => "export",
            ChildId::Mover => "mover",
        }
    }
}

impl fmt::Display for ChildId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChildId::Meta(k) | ChildId::Node(k) => write!(f, "{}-{k}", self.command()),
            ChildId::Export | ChildId::Mover => f.write_str(self.command()),
        }
    }
}

impl std::str::FromStr for ChildId {
    type Err = ();

    fn from_str(text: &str) -> Result<ChildId, ()> {
        if let Some(part) = [ChildId::Export, ChildId::Mover]
            .into_iter()
            .find(|part| part.command() == text)
        {
            return Ok(part);
        }
        let (command, k) = text.split_once('-').ok_or(())?;
        let number = k.parse().map_err(|_| ())?;
        let part = match command {
            "meta" => ChildId::Meta(number),
            "node" => ChildId::Node(number),
            _ => return Err(()),
        };
        // Accept only canonical names: reject `node-01` and `node-0`.
        if number > 0 && part.to_string() == text {
            Ok(part)
        } else {
            Err(())
        }
    }
}

/// Computes the paths of the files in a development cluster's directory.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    dir: PathBuf,
    socket_dir: PathBuf,
}

impl Layout {
    /// Creates the layout for `dir` (default `DEFAULT_DIR`), which need not exist yet. The path is made absolute
    /// without resolving symbolic links.
    pub(crate) fn new(dir: Option<&Path>) -> Result<Layout, Failure> {
        let dir = dir.unwrap_or(Path::new(DEFAULT_DIR));
        let absolute = std::path::absolute(dir)
            .map_err(|error| Failure::usage(format!("--dir {} is not a valid path: {error}", dir.display())))?;
        let layout = Layout {
            socket_dir: socket_dir_for(&absolute),
            dir: absolute,
        };
        if layout.dir.to_str().is_none() {
            return Err(
                Failure::usage(format!("--dir {} is not valid UTF-8", layout.dir.display()))
                    .hint("Choose a directory whose path is valid UTF-8."),
            );
        }
        Ok(layout)
    }

    /// Creates the cluster's directories with access for the current user only, because they hold the cluster key, the
    /// sockets and guest data.
    pub(crate) fn create(&self) -> Result<(), Failure> {
        for dir in [
            self.dir.clone(),
            self.sub("run"),
            self.sub("log"),
            self.sub("conf"),
            self.keks(),
            self.socket_dir.clone(),
        ] {
            let make = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            make.map_err(|error| {
                Failure::failed(format!("can't create the directory {}: {error}", dir.display()))
                    .hint("Choose a short path that this user can write to, for example --dir /var/tmp/cairn.")
            })?;
            check_private(&dir)?;
        }
        Ok(())
    }

    /// Grants search (execute) permission on the socket directory to the group or other users that `access` allows to
    /// connect to the export's sockets. Key files and subdirectories in that directory remain inaccessible to them.
    pub(crate) fn grant_socket_access(&self, access: SocketAccess) -> Result<(), Failure> {
        // Turn the socket's group and other write bits into the matching search bits for the directory.
        let search = (access.mode & 0o022) >> 1;
        if search == 0 {
            return Ok(());
        }
        let dir = &self.socket_dir;
        let open = || {
            chown(dir, None, access.group)?;
            let mode = fs::metadata(dir)?.mode() | search;
            fs::set_permissions(dir, fs::Permissions::from_mode(mode))
        };
        open().map_err(|error| {
            Failure::failed(format!(
                "can't give the socket's users access to {}: {error}",
                dir.display()
            ))
            .hint("This user must be a member of the group given with --socket-group.")
        })
    }

    /// Returns the directory that contains the cluster's NBD, control and vhost-user sockets.
    pub(crate) fn socket_dir(&self) -> &Path {
        &self.socket_dir
    }

    /// Returns the socket directory if it differs from the cluster's directory, which happens when that path is too
    /// long for Unix sockets.
    pub(crate) fn separate_socket_dir(&self) -> Option<&Path> {
        Some(self.socket_dir()).filter(|dir| *dir != self.dir)
    }

    /// Returns the absolute path of the cluster's directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the configuration file that other `cairn` commands use to reach this cluster.
    pub(crate) fn config(&self) -> PathBuf {
        self.sub("cairn.toml")
    }

    /// Returns the path of the Unix socket on which the cluster serves its volumes over NBD.
    pub(crate) fn socket(&self) -> PathBuf {
        self.socket_dir.join("nbd.sock")
    }

    /// Returns the path of the credential file of the identity `name`, such as `operator` or `node`.
    pub(crate) fn credential(&self, name: &str) -> PathBuf {
        self.sub(&format!("{name}.cairn"))
    }

    /// Returns the path of the file that persists the cluster's processes and ports across restarts.
    pub(crate) fn state(&self) -> PathBuf {
        self.sub("dev.toml")
    }

    /// Returns the path of the file through which a second `cairn dev` requests more storage nodes from the running
    /// one.
    pub(crate) fn growth(&self) -> PathBuf {
        self.sub("run").join("grow.toml")
    }

    /// Returns the directory that holds the key-encryption keys for encrypted volumes.
    pub(crate) fn keks(&self) -> PathBuf {
        self.sub("keys")
    }

    /// Returns the directory that holds the mover's pairings with other clusters.
    pub(crate) fn peers(&self) -> PathBuf {
        self.sub("peers")
    }

    /// Returns the `file://` URL of the cluster's backup store.
    pub(crate) fn store_url(&self) -> String {
        format!("file://{}", percent_encoded(self.sub("backups").as_os_str()))
    }

    /// Returns the path of the lock file that `cairn dev` holds while it uses the directory.
    pub(crate) fn lock(&self) -> PathBuf {
        self.sub("dev.lock")
    }

    /// Returns the data directory of the process `part`, which holds a metadata server's Raft log or a storage node's
    /// device files.
    pub(crate) fn data(&self, part: ChildId) -> PathBuf {
        self.sub(&part.to_string())
    }

    /// Returns the directory that holds the child processes' configuration files.
    pub(crate) fn part_configs(&self) -> PathBuf {
        self.sub("conf")
    }

    /// Returns the path of the configuration file of the process `part`.
    pub(crate) fn part_config(&self, part: ChildId) -> PathBuf {
        self.part_configs().join(format!("{part}.toml"))
    }

    /// Returns the path of the PID file of the process `part`.
    pub(crate) fn pid_file(&self, part: ChildId) -> PathBuf {
        self.sub("run").join(format!("{part}.pid"))
    }

    /// Returns the path of the log file of the process `part`.
    pub(crate) fn log(&self, part: ChildId) -> PathBuf {
        self.sub("log").join(format!("{part}.log"))
    }

    /// Returns the URI at which NBD clients reach `volume`.
    pub(crate) fn uri(&self, volume: &str) -> String {
        format!(
            "nbd+unix:///{volume}?socket={}",
            percent_encoded(self.socket().as_os_str())
        )
    }

    fn sub(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

/// Chooses the directory for a cluster's sockets: `dir` itself, or a directory in `/tmp` if `dir` is too long for a
/// Unix socket path. The fallback name is derived from `dir`, so that volume URIs stay the same across restarts.
fn socket_dir_for(dir: &Path) -> PathBuf {
    if dir.as_os_str().len() <= SOCKET_DIR_BYTES_MAX {
        return dir.to_path_buf();
    }
    let user = rustix::process::geteuid().as_raw();
    let normalized = PathBuf::from_iter(dir.components());
    let checksum = crc32fast::hash(normalized.as_os_str().as_bytes());
    // Avoid `$TMPDIR`: it may be too long as well, and may differ between starts.
    format!("/tmp/cairn-{user}-{checksum:08x}").into()
}

/// Encodes a path for a URI. Commas are encoded too, because they separate the options of QEMU's `-drive`.
fn percent_encoded(path: &OsStr) -> String {
    let mut text = String::new();
    for byte in path.as_bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'/' | b'.' | b'-' | b'_' | b'~' | b'@' | b':' => {
                text.push(char::from(*byte));
            }
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    text
}

/// Rejects a directory that is a symbolic link, or that another user owns or can write to. This prevents the following
/// attack: 1. Another user creates /tmp/cairn, containing a link named `operator.cairn`. 2. `cairn dev` writes the
/// cluster's private key through that link, which leaks the key to that user or overwrites a file of the current user.
fn check_private(dir: &Path) -> Result<(), Failure> {
    let found = fs::symlink_metadata(dir)
        .map_err(|error| Failure::failed(format!("can't access the directory {}: {error}", dir.display())))?;
    let user = rustix::process::geteuid().as_raw();
    let (message, hint) = if !found.is_dir() {
        (
            "is a symbolic link, not a directory",
            "Specify the real directory instead of the link.".to_string(),
        )
    } else if found.uid() != user {
        let message = "is owned by another user, who could read and modify the cluster's data";
        (
            message,
            "Use --dir to choose a directory that you own and that has a short path.".to_string(),
        )
    } else if found.mode() & 0o022 != 0 {
        let hint = format!(
            "Run `chmod 700 {}`. If that file system does not support Unix permissions, choose another directory \
             with --dir.",
            quote_path(dir)
        );
        ("is writable by other users", hint)
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("{} {message}", dir.display())).hint(hint))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn process_names_round_trip() {
        for part in [ChildId::Meta(1), ChildId::Node(12), ChildId::Export, ChildId::Mover] {
            assert_eq!(part.to_string().parse(), Ok(part));
        }
        for wrong in ["meta", "meta-", "node-0", "node-01", "export-1", "x-1", ""] {
            assert!(wrong.parse::<ChildId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn dev_paths_match_documented_layout() {
        let layout = Layout::new(Some(Path::new("/d"))).unwrap();
        assert_eq!(layout.pid_file(ChildId::Meta(1)), Path::new("/d/run/meta-1.pid"));
        assert_eq!(layout.pid_file(ChildId::Export), Path::new("/d/run/export.pid"));
        assert_eq!(layout.log(ChildId::Node(2)), Path::new("/d/log/node-2.log"));
        assert_eq!(layout.data(ChildId::Node(2)), Path::new("/d/node-2"));
        assert_eq!(layout.config(), Path::new("/d/cairn.toml"));
        assert_eq!(layout.uri("demo"), "nbd+unix:///demo?socket=/d/nbd.sock");
    }

    #[test]
    fn special_characters_in_path_are_uri_escaped() {
        let layout = Layout::new(Some(Path::new("/a b,/c&d#é"))).unwrap();
        assert_eq!(
            layout.uri("v"),
            "nbd+unix:///v?socket=/a%20b%2C/c%26d%23%C3%A9/nbd.sock"
        );
    }

    #[test]
    fn dev_directory_writable_by_others_or_containing_a_symlink_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("d");
        let layout = Layout::new(Some(&dir)).unwrap();
        layout.create().unwrap();
        assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o777, 0o700);
        layout.create().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(
            layout
                .create()
                .unwrap_err()
                .message
                .contains("is writable by other users")
        );
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
        fs::remove_dir(dir.join("run")).unwrap();
        symlink(parent.path(), dir.join("run")).unwrap();
        assert!(layout.create().unwrap_err().message.contains("is a symbolic link"));
    }

    #[test]
    fn sockets_move_to_a_short_stable_path_when_the_directory_is_too_long_for_them() {
        let layout = |bytes: usize| Layout::new(Some(Path::new(&format!("/{}", "x".repeat(bytes - 1))))).unwrap();
        assert_eq!(layout(SOCKET_DIR_BYTES_MAX).separate_socket_dir(), None);
        let long = layout(SOCKET_DIR_BYTES_MAX + 1);
        let sockets = long.separate_socket_dir().unwrap();
        assert!(sockets.as_os_str().len() <= SOCKET_DIR_BYTES_MAX && long.socket().starts_with(sockets));
        assert_eq!(layout(SOCKET_DIR_BYTES_MAX + 1).socket_dir(), sockets);
        assert_ne!(layout(SOCKET_DIR_BYTES_MAX + 2).socket_dir(), sockets);
    }
}
