//! Finds the vhost-user sockets named on the command lines of this host's QEMU processes. QEMU waits until these
//! sockets exist.
//!
//! Any user can fake such a command line. So it counts only for root and the export's own user. For other users it is
//! merely the occasion to list the libvirt domains, whose definitions decide.

use std::collections::BTreeSet;
use std::fs;

use cairn_client::driver::qemu_options;

use crate::limits::SOCKETS_PER_PROCESS_MAX;
use crate::vhost::{socket_file, socket_name};
use crate::{ExportConfig, SocketAccess};

#[derive(Default)]
pub(super) struct ProcessScanner {
    /// Process ids found by the last two full scans of `/proc`, oldest first. A process missing from the older set is
    /// inspected again on every scan, because it is recent and may still exec QEMU.
    seen: [BTreeSet<u32>; 2],
}

/// The result of one scan.
#[derive(Default)]
pub(super) struct NeededSockets {
    /// Names of the sockets that processes of root and of the export's own user need.
    pub(super) names: BTreeSet<String>,
    /// Whether a process of another user names a socket that does not exist.
    pub(super) is_unverified: bool,
}

impl ProcessScanner {
    /// Returns this export's vhost-user sockets that appear on the command lines of QEMU processes.
    /// Inspects only recently started processes, unless `is_full` is set.
    pub(super) fn needed_sockets(&mut self, config: &ExportConfig, is_full: bool) -> NeededSockets {
        let mut needed = NeededSockets::default();
        let own_user = rustix::process::geteuid().as_raw();
        let Some(dir) = config
            .dir
            .as_ref()
            .and_then(|dir| dir.join("vhost").canonicalize().ok())
        else {
            return needed;
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let all: BTreeSet<u32> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect();
        for process in all.iter().filter(|process| is_full || !self.seen[0].contains(process)) {
            let paths = qemu_options(*process, "-chardev", "path");
            if paths.is_empty() {
                continue;
            }
            let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
            let own = paths.iter().filter_map(|path| {
                let (parent, file) = path.rsplit_once('/')?;
                // Compare paths as text, because resolving another process's path could hang on its file system.
                // `/var/run` is an alias of `/run`.
                let is_own = [Some(parent), parent.strip_prefix("/var")]
                    .into_iter()
                    .flatten()
                    .any(|parent| {
                        let parent = std::path::Path::new(parent);
                        parent == dir || (parent.ends_with("vhost") && parent.parent() == config.dir.as_deref())
                    });
                socket_name(file).filter(|_| is_own)
            });
            let mut own = own.take(SOCKETS_PER_PROCESS_MAX);
            if is_trusted(&status, own_user) {
                needed.names.extend(own);
            } else if may_connect(&status, config.access.socket) {
                needed.is_unverified |= own.any(|name| !dir.join(socket_file(&name)).exists());
            }
        }
        if is_full {
            self.seen = [std::mem::take(&mut self.seen[1]), all];
        }
        needed
    }
}

/// Returns whether the process with this `/proc/PID/status` text was started by root or by `own_user`. Uses the real
/// user id, because any user can give a set-user-id program a command line.
fn is_trusted(status: &str, own_user: u32) -> bool {
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    let real = ids.and_then(|ids| ids.split_whitespace().next()?.parse::<u32>().ok());
    real.is_some_and(|user| user == 0 || user == own_user)
}

/// Returns whether the process of another user with this `/proc/PID/status` text has permission to connect to the
/// vhost-user sockets.
fn may_connect(status: &str, socket: SocketAccess) -> bool {
    let has = |key: &str, id: u32| {
        let line = status.lines().find_map(|line| line.strip_prefix(key));
        line.is_some_and(|ids| ids.split_whitespace().any(|it| it.parse() == Ok(id)))
    };
    let group = socket.group.unwrap_or_else(|| rustix::process::getegid().as_raw());
    let is_member = has("Gid:", group) || has("Groups:", group);
    socket.mode & if is_member { 0o020 } else { 0o002 } != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_access_is_decided_by_real_uid_and_group_membership() {
        let status = "Name:\tqemu\nUid:\t64\t0\t0\t0\nGid:\t65\t65\t65\t65\nGroups:\t7 104\n";
        assert!(is_trusted(status, 64) && !is_trusted(status, 9) && !is_trusted("", 9));
        let may = |mode, group| {
            let group = Some(group);
            may_connect(status, SocketAccess { mode, group })
        };
        assert!(may(0o660, 104) && may(0o660, 65) && may(0o666, 1));
        assert!(!may(0o660, 10) && !may(0o600, 104));
    }
}
