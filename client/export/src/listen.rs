//! Listening sockets of the export, both Unix and TCP: binding them, repairing their files, and passing them to another
//! process.

use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, fs, io};

use cairn_client::driver::socket::Stream;
use cairn_wire::tcp::raise_backlog;
use mio::net::{TcpListener, TcpStream, UnixListener};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};

use crate::access::SocketAccess;
use crate::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES};

/// Maximum length in bytes of a Unix socket path on Linux.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// An address to listen on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ListenAddress {
    /// A Unix socket at this path. A stale socket left behind by a killed process is replaced.
    Unix(PathBuf),
    /// A TCP address. Port 0 selects a free port.
    Tcp(SocketAddr),
}

impl ListenAddress {
    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            ListenAddress::Unix(path) => Some(path),
            ListenAddress::Tcp(_) => None,
        }
    }

    /// Returns a string form of this address by which an old and a new export process match up the listening sockets
    /// passed between them.
    fn key(&self) -> String {
        match self {
            ListenAddress::Unix(path) => std::path::absolute(path).as_ref().unwrap_or(path).display().to_string(),
            ListenAddress::Tcp(address) => address.to_string(),
        }
    }
}

/// A listening socket that is being passed to a new export process that takes over from the old one.
pub(crate) struct PassedListener {
    pub(crate) address: String,
    pub(crate) inode: Option<u64>,
    pub(crate) socket: OwnedFd,
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Unix(path) => write!(f, "unix socket {}", path.display()),
            ListenAddress::Tcp(address) => write!(f, "TCP {address}"),
        }
    }
}

/// Error from binding a listening socket.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Another process is already listening on the address.
    #[error("{}", in_use(.0))]
    InUse(ListenAddress),
    /// The path is occupied by a file that is not a socket.
    #[error("can't listen on {0}: the path exists and is not a socket; move the file away or choose another path")]
    NotASocket(PathBuf),
    /// The Unix socket path is longer than the system allows.
    #[error(
        "can't listen on {0}: the path is {bytes} bytes long, and the limit for a unix socket is \
         {SOCKET_PATH_BYTES_MAX}; choose a shorter directory",
        bytes = .0.as_os_str().len()
    )]
    PathTooLong(PathBuf),
    /// A system call failed.
    #[error("can't listen on {0}: {1}")]
    Io(ListenAddress, #[source] io::Error),
}

fn in_use(place: &ListenAddress) -> String {
    match place {
        ListenAddress::Unix(path) => format!(
            "can't listen on {}: another process is listening on this socket; stop it or choose another path",
            path.display()
        ),
        ListenAddress::Tcp(address) => {
            format!(
                "can't listen on {address}: the port is already in use; stop the process that uses it or choose \
                 another port"
            )
        }
    }
}

enum Socket {
    Unix {
        socket: UnixListener,
        path: PathBuf,
        inode: Option<u64>,
    },
    Tcp(TcpListener),
}

/// A listening socket. Dropping it removes a Unix socket's file, unless the listener is
/// [persistent](Listener::bind_persistent).
pub(crate) struct Listener {
    socket: Socket,
    listen: ListenAddress,
    pub(crate) is_persistent: Arc<AtomicBool>,
}

impl Listener {
    pub(crate) fn bind(listen: &ListenAddress, access: SocketAccess) -> Result<Listener, ListenError> {
        if let ListenAddress::Unix(path) = listen
            && is_stale(path)?
        {
            fs::remove_file(path).map_err(|error| ListenError::Io(listen.clone(), error))?;
        }
        Listener::new(listen, access, false)
    }

    /// Duplicates the socket, to pass it to a new export process that is taking over and is configured to listen on
    /// `place`.
    pub(crate) fn duplicate(&self, place: &ListenAddress) -> io::Result<PassedListener> {
        let inode = match self.socket {
            Socket::Unix { inode, .. } => inode,
            Socket::Tcp(_) => None,
        };
        Ok(PassedListener {
            address: place.key(),
            inode,
            socket: self.as_fd().try_clone_to_owned()?,
        })
    }

    /// Takes the listener for the address `place` out of `passed`, the sockets received from the previous export
    /// process. The socket's file is not removed on drop.
    pub(crate) fn inherit(place: &ListenAddress, passed: &mut Vec<PassedListener>) -> Option<Listener> {
        let key = place.key();
        let PassedListener { inode, socket, .. } = passed.swap_remove(passed.iter().position(|it| it.address == key)?);
        let (listen, socket) = match place.clone() {
            ListenAddress::Unix(path) => {
                let socket = UnixListener::from_std(socket.into());
                (place.clone(), Socket::Unix { socket, path, inode })
            }
            ListenAddress::Tcp(_) => {
                let socket = TcpListener::from_std(socket.into());
                (ListenAddress::Tcp(socket.local_addr().ok()?), Socket::Tcp(socket))
            }
        };
        Some(Listener {
            socket,
            listen,
            is_persistent: Arc::new(true.into()),
        })
    }

    /// Binds a Unix socket whose file remains after the process exits.
    pub(crate) fn bind_persistent(path: &Path, access: SocketAccess) -> Result<Listener, ListenError> {
        let replaces = match is_stale(path) {
            // libvirt changes a socket's owner to root when it mistakes the socket for a disk image.
            Err(ListenError::Io(_, error)) if error.kind() == io::ErrorKind::PermissionDenied => true,
            found => found?,
        };
        Listener::bind_at(path, access, replaces)
    }

    /// Binds a persistent Unix socket at `path`. If `replaces` is set, an existing socket is replaced atomically, so
    /// the path is never missing.
    fn bind_at(path: &Path, access: SocketAccess, replaces: bool) -> Result<Listener, ListenError> {
        let mut listener = Listener::new(&ListenAddress::Unix(path.to_path_buf()), access, replaces)?;
        listener.is_persistent = Arc::new(true.into());
        Ok(listener)
    }

    /// Returns a replacement listener if this socket's file was removed or its owner or mode was changed. Returns
    /// `None` if the file is intact.
    pub(crate) fn rebind_if_changed(&self, access: SocketAccess) -> Result<Option<Listener>, ListenError> {
        let Socket::Unix { path, inode, .. } = &self.socket else {
            return Ok(None);
        };
        let Some(found) = fs::symlink_metadata(path)
            .ok()
            .filter(|found| Some(found.ino()) == *inode)
        else {
            return Listener::bind_persistent(path, access).map(Some);
        };
        let is_intact = found.uid() == rustix::process::geteuid().as_raw()
            && access.group.is_none_or(|group| group == found.gid())
            && found.mode() & 0o7777 == access.mode;
        (!is_intact).then(|| Listener::bind_at(path, access, true)).transpose()
    }

    fn new(listen: &ListenAddress, access: SocketAccess, replaces: bool) -> Result<Listener, ListenError> {
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::AddrInUse | io::ErrorKind::AlreadyExists => ListenError::InUse(listen.clone()),
            _ => ListenError::Io(listen.clone(), error),
        };
        let (socket, listen) = match listen {
            ListenAddress::Tcp(address) => {
                let socket = TcpListener::bind(*address).map_err(failed)?;
                raise_backlog(&socket).map_err(failed)?;
                let address = socket.local_addr().map_err(failed)?;
                (Socket::Tcp(socket), ListenAddress::Tcp(address))
            }
            ListenAddress::Unix(path) => {
                let socket = bind_unix(path, access, replaces).map_err(failed)?;
                let (path, inode) = (path.clone(), inode_of(path));
                (Socket::Unix { socket, path, inode }, listen.clone())
            }
        };
        Ok(Listener {
            socket,
            listen,
            is_persistent: Arc::default(),
        })
    }

    /// Removes the Unix socket's file, unless it has been replaced by another file. Returns the path.
    pub(crate) fn remove_file(&mut self) -> PathBuf {
        let Socket::Unix { path, inode, .. } = &mut self.socket else {
            return PathBuf::new();
        };
        if inode.take().is_some_and(|inode| inode_of(path) == Some(inode)) {
            let _ = fs::remove_file(&path);
        }
        path.clone()
    }

    /// Duplicates a Unix socket as a tokio listener. Must be called within a tokio runtime.
    pub(crate) fn to_tokio(&self) -> io::Result<tokio::net::UnixListener> {
        let Socket::Unix { socket, .. } = &self.socket else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        tokio::net::UnixListener::from_std(socket.as_fd().try_clone_to_owned()?.into())
    }

    /// Returns the address that the socket is bound to, with the actual port if port 0 was requested.
    pub(crate) fn local_address(&self) -> &ListenAddress {
        &self.listen
    }

    /// Accepts the next connection without blocking. Returns `None` if none is pending.
    pub(crate) fn accept(&self) -> io::Result<Option<Stream>> {
        let accepted = match &self.socket {
            Socket::Unix { socket, .. } => socket.accept().map(|(stream, _)| Stream::Unix(stream)),
            Socket::Tcp(socket) => socket.accept().and_then(|(stream, _)| {
                stream.set_nodelay(true)?;
                enable_keepalive(&stream)?;
                Ok(Stream::Tcp(stream))
            }),
        };
        match accepted {
            Ok(stream) => Ok(Some(stream)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Binds a Unix socket under a temporary name, sets its group and mode, starts listening, and then renames it to
/// `path`. So no client can connect before the permissions apply, and a client that finds the socket is never refused.
fn bind_unix(path: &Path, access: SocketAccess, replaces: bool) -> io::Result<UnixListener> {
    let mut name = format!("{:016x}.new", u64::from_le_bytes(*cairn_trust::random()));
    name.truncate(SOCKET_PATH_BYTES_MAX.saturating_sub(path.with_file_name("").as_os_str().len()));
    let draft = path.with_file_name(name);
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(&draft)?)?;
    let publish = || {
        if let Some(group) = access.group {
            lchown(&draft, None, Some(group)).map_err(|error| {
                io::Error::other(format!(
                    "can't change the socket's group to {group} ({error}): add the user that runs the export to that \
                     group"
                ))
            })?;
        }
        fs::set_permissions(&draft, fs::Permissions::from_mode(access.mode))?;
        raise_backlog(&socket)?;
        if replaces {
            return fs::rename(&draft, path);
        }
        // Another export may have taken the name meanwhile.
        match renameat_with(CWD, &draft, CWD, path, RenameFlags::NOREPLACE) {
            // The file system does not support `RENAME_NOREPLACE`.
            Err(Errno::INVAL) => fs::rename(&draft, path),
            renamed => Ok(renamed?),
        }
    };
    publish().inspect_err(|_| drop(fs::remove_file(&draft)))?;
    Ok(UnixListener::from_std(socket.into()))
}

/// Enables TCP keepalive. Without it, a client whose host has vanished would hold its volume forever.
fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            Socket::Unix { socket, .. } => socket.as_fd(),
            Socket::Tcp(socket) => socket.as_fd(),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if !self.is_persistent.load(Ordering::SeqCst) {
            self.remove_file();
        }
    }
}

fn inode_of(path: &Path) -> Option<u64> {
    fs::symlink_metadata(path).ok().map(|metadata| metadata.ino())
}

/// Returns whether `path` is a socket on which no process is listening, or false if `path` does not exist. A live
/// socket or any other file is an error.
fn is_stale(path: &Path) -> Result<bool, ListenError> {
    let listen = || ListenAddress::Unix(path.to_path_buf());
    if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
        return Err(ListenError::PathTooLong(path.to_path_buf()));
    }
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(ListenError::Io(listen(), error)),
        Ok(metadata) if !metadata.file_type().is_socket() => return Err(ListenError::NotASocket(path.to_path_buf())),
        Ok(_) => {}
    }
    match std::os::unix::net::UnixStream::connect(path) {
        // No process is listening, so the socket was left behind by a killed process.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(ListenError::Io(listen(), error)),
        Ok(_) | Err(_) => Err(ListenError::InUse(listen())),
    }
}

/// Creates `dir` if it is missing, and checks that no other user can modify it.
pub(crate) fn create_private_dir(dir: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(dir)?;
    let found = fs::symlink_metadata(dir)?;
    match found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o022 == 0 {
        true => Ok(()),
        false => Err(io::Error::other(
            "the path must be a directory that is owned by the export's user and not writable by other users",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(listen: &ListenAddress) -> Result<Listener, ListenError> {
        Listener::bind(listen, SocketAccess::default())
    }

    #[test]
    fn unix_bind_sets_mode_at_maximum_path_length_and_keeps_an_existing_socket() {
        let top = tempfile::tempdir().unwrap();
        let room = SOCKET_PATH_BYTES_MAX - top.path().as_os_str().len() - "//sock".len();
        let dir = top.path().join("d".repeat(room));
        fs::create_dir(&dir).unwrap();
        let path = dir.join("sock");
        for mode in [0o600, 0o666] {
            let access = SocketAccess { mode, group: None };
            let _listener = Listener::bind(&ListenAddress::Unix(path.clone()), access).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, mode);
            assert_eq!(
                bind_unix(&path, access, false).unwrap_err().kind(),
                io::ErrorKind::AlreadyExists
            );
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        }
    }

    #[test]
    fn stale_socket_is_replaced_and_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let listen = ListenAddress::Unix(dir.path().join("sock"));
        let path = dir.path().join("sock");
        // Dropped without removal of the file, as after a kill.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let listener = bind(&listen).unwrap();
        let error = bind(&listen).err().unwrap();
        assert!(matches!(error, ListenError::InUse(_)), "{error}");
        assert!(path.exists(), "the refused one took nothing away");
        drop(listener);
        assert!(!path.exists());
    }

    #[test]
    fn non_socket_file_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("precious");
        fs::write(&path, "data").unwrap();
        let error = bind(&ListenAddress::Unix(path.clone())).err().unwrap();
        assert!(matches!(error, ListenError::NotASocket(_)), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"data");
        let long = dir.path().join("x".repeat(120));
        let error = bind(&ListenAddress::Unix(long)).err().unwrap();
        assert!(
            error.to_string().contains("the limit for a unix socket is 107"),
            "{error}"
        );
    }

    #[test]
    fn bind_reports_address_in_use() {
        let first = bind(&ListenAddress::Tcp("127.0.0.1:0".parse().unwrap())).unwrap();
        let error = bind(first.local_address()).err().unwrap();
        assert!(error.to_string().contains("the port is already in use"), "{error}");
    }
}
