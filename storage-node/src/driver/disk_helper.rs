//! Both ends of the protocol by which a node without access to any disk gets its own disks from a privileged helper.
//! See "Access to disks" in DESIGN.md.
//!
//! A connection carries one request. The node sends a path, and closes its sending side. The helper responds with one
//! status byte, followed by an error message or accompanied by the open file.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

use super::device::{DeviceError, io_error, metadata_of, open_exclusively};
use super::limits::{HELPER_MESSAGE_BYTES_MAX, HELPER_REQUEST_TIMEOUT, PATH_LINKS_MAX};

/// Environment variable with the path of the helper's socket. Without it a node uses no helper.
pub const SOCKET_VARIABLE: &str = "CAIRN_DISK_HELPER";

const STATUS_OPENED: u8 = 0;
const STATUS_IN_USE: u8 = 1;
const STATUS_FAILED: u8 = 2;

/// Has the helper at `socket` open the block device at `path`. Blocks for as long as opening the disk does.
pub(super) fn request(socket: &Path, path: &Path) -> Result<File, DeviceError> {
    let stream = UnixStream::connect(socket).map_err(io_error("connecting to cairn-disks.socket"))?;
    exchange(&stream, path).map_err(io_error("opening the disk through cairn-disks.socket"))?
}

fn exchange(mut stream: &UnixStream, path: &Path) -> io::Result<Result<File, DeviceError>> {
    stream.write_all(path.as_os_str().as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut status = [STATUS_FAILED];
    let received = rustix::io::retry_on_intr(|| {
        let mut buffers = [IoSliceMut::new(&mut status)];
        recvmsg(stream, &mut buffers, &mut ancillary, RecvFlags::CMSG_CLOEXEC)
    })?;
    if received.bytes == 0 {
        return Err(io::Error::other(
            "the helper has exited: see `journalctl -t cairn-disks`",
        ));
    }
    let file = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    match (status[0], file) {
        (STATUS_OPENED, Some(file)) => Ok(Ok(file.into())),
        (STATUS_OPENED, None) => Err(io::Error::other("the process has too many open files")),
        (STATUS_IN_USE, _) => Ok(Err(DeviceError::InUse)),
        _ => Err(io::Error::other(String::from_utf8_lossy(&read_message(stream)?))),
    }
}

fn read_message(stream: &UnixStream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(HELPER_MESSAGE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Handles the request on `stream`. `configured` holds the paths of the node's devices, or the reason why they are
/// unknown. Returns the error message that the node got, if any.
///
/// # Errors
/// The request does not arrive in time, or the connection fails.
pub fn respond(mut stream: &UnixStream, configured: Result<Vec<PathBuf>, String>) -> io::Result<Option<String>> {
    stream.set_read_timeout(Some(HELPER_REQUEST_TIMEOUT))?;
    let path = PathBuf::from(OsString::from_vec(read_message(stream)?));
    let permitted = configured.and_then(|configured| check_request(&path, &configured));
    let (status, message) = match permitted.map(|()| open_exclusively(&path)) {
        Ok(Ok(file)) => return send_file(stream, &file).map(|()| None),
        Ok(Err(error @ DeviceError::InUse)) => (STATUS_IN_USE, error.to_string()),
        Ok(Err(error)) => (STATUS_FAILED, error.to_string()),
        Err(message) => (STATUS_FAILED, message),
    };
    stream.write_all(&[&[status], message.as_bytes()].concat())?;
    Ok(Some(format!("{path:?}: {message}")))
}

fn check_request(path: &Path, configured: &[PathBuf]) -> Result<(), String> {
    if !configured.iter().any(|own| own == path) {
        return Err("the path is not listed in `devices` under [node]: add it with `cairn device add`".to_string());
    }
    check_path(path).map_err(|error| error.to_string())?;
    match metadata_of(path) {
        Ok(found) if found.file_type().is_block_device() => Ok(()),
        _ => Err("the path is not a block device".to_string()),
    }
}

fn send_file(stream: &UnixStream, file: &File) -> io::Result<()> {
    let files = [file.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&files));
    let buffers = [IoSlice::new(&[STATUS_OPENED])];
    sendmsg(stream, &buffers, &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Checks that only root can change what the absolute `path` refers to, also through its symbolic links (rule DA2).
///
/// # Errors
/// Another user can write to a directory on the way, or the path can't be resolved.
pub fn check_path(path: &Path) -> io::Result<()> {
    let parts = |path: &Path| Vec::from_iter(path.iter().rev().map(OsString::from));
    let mut pending = parts(path);
    let mut dir = PathBuf::from("/");
    let mut links = 0;
    while let Some(part) = pending.pop() {
        let found = fs::metadata(&dir)?;
        if found.uid() != 0 || found.mode() & 0o022 != 0 {
            return Err(io::Error::other(format!(
                "the path leads through {}, which users other than root can change: use the disk's path in \
                 /dev/disk/by-id",
                dir.display()
            )));
        }
        let next = dir.join(part);
        if !fs::symlink_metadata(&next)?.is_symlink() {
            dir = next;
        } else if links < PATH_LINKS_MAX {
            links += 1;
            pending.extend(parts(&fs::read_link(&next)?));
        } else {
            return Err(rustix::io::Errno::LOOP.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};

    use super::*;

    fn refusal(path: &Path, configured: Result<Vec<PathBuf>, String>) -> String {
        let (node, helper) = UnixStream::pair().unwrap();
        let helper = std::thread::spawn(move || respond(&helper, configured).unwrap());
        let message = exchange(&node, path).unwrap_err().to_string();
        assert!(helper.join().unwrap().unwrap().ends_with(&message));
        message
    }

    #[test]
    fn the_helper_opens_only_configured_block_devices() {
        let listed = |path: &str| Ok(vec![PathBuf::from(path)]);
        for (path, configured, expected) in [
            ("/dev/sda", listed("/dev/sdb"), "not listed"),
            ("/dev/sdb/../sda", listed("/dev/sdb"), "not listed"),
            ("", listed("/dev/sdb"), "not listed"),
            ("/dev/null", listed("/dev/null"), "not a block device"),
            ("/etc/passwd", listed("/etc/passwd"), "not a block device"),
            ("/dev/sdb", Err("no TOML".to_string()), "no TOML"),
        ] {
            let message = refusal(Path::new(path), configured);
            assert!(message.contains(expected), "{path}: {message}");
        }
    }

    #[test]
    fn a_configured_path_that_another_user_can_redirect_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o770)).unwrap();
        let link = dir.path().join("disk");
        symlink("/dev/null", &link).unwrap();
        let message = refusal(&link, Ok(vec![link.clone()]));
        assert!(message.contains("users other than root can change"), "{message}");
    }

    #[test]
    fn the_node_receives_the_open_file_and_notices_a_helper_that_has_exited() {
        let file = tempfile::tempfile().unwrap();
        let (node, helper) = UnixStream::pair().unwrap();
        send_file(&helper, &file).unwrap();
        let received = exchange(&node, Path::new("/dev/sdb")).unwrap().unwrap();
        received.write_all_at(b"abc", 0).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 3);

        let (node, helper) = UnixStream::pair().unwrap();
        helper.shutdown(Shutdown::Write).unwrap();
        let error = exchange(&node, Path::new("/dev/sdb")).unwrap_err();
        assert!(error.to_string().contains("has exited"), "{error}");
    }
}
