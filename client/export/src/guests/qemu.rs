//! Finds the vhost-user sockets named on the command lines of this host's QEMU processes. QEMU waits until these
//! sockets exist.

use std::collections::BTreeSet;
use std::fs;

use cairn_client::driver::qemu_options;

use crate::limits::SOCKETS_PER_PROCESS_MAX;
use crate::vhost::socket_name;
use crate::{ExportConfig, SocketAccess};

#[derive(Default)]
pub(super) struct ProcessScanner {
    /// Process ids found by the last two full scans of `/proc`, oldest first. A process missing from the older set is
    /// inspected again on every scan, because it is recent and may still exec QEMU.
    seen: [BTreeSet<u32>; 2],
}

impl ProcessScanner {
    /// Returns the names of this export's vhost-user sockets that appear on the command lines of QEMU processes.
    /// Inspects only recently started processes, unless `is_full` is set.
    pub(super) fn needed_sockets(&mut self, config: &ExportConfig, is_full: bool) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        let Some(dir) = config
            .dir
            .as_ref()
            .and_then(|dir| dir.join("vhost").canonicalize().ok())
        else {
            return names;
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let all: BTreeSet<u32> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect();
        for process in all.iter().filter(|process| is_full || !self.seen[0].contains(process)) {
            let paths = qemu_options(*process, "-chardev", "path");
            let status = || fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
            if paths.is_empty() || !may_connect(&status(), rustix::process::geteuid().as_raw(), config.access.socket) {
                continue;
            }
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
            names.extend(own.take(SOCKETS_PER_PROCESS_MAX));
        }
        if is_full {
            self.seen = [std::mem::take(&mut self.seen[1]), all];
        }
        names
    }
}

/// Returns whether the process with this `/proc/PID/status` text has permission to connect to the vhost-user sockets.
/// Sockets are created only for such processes, so that other users cannot exhaust the socket limit with fake command
/// lines.
fn may_connect(status: &str, own_user: u32, socket: SocketAccess) -> bool {
    let has = |key: &str, id: u32| {
        let line = status.lines().find_map(|line| line.strip_prefix(key));
        line.is_some_and(|ids| ids.split_whitespace().any(|it| it.parse() == Ok(id)))
    };
    let group = socket.group.unwrap_or_else(|| rustix::process::getegid().as_raw());
    let is_member = has("Gid:", group) || has("Groups:", group);
    has("Uid:", 0) || has("Uid:", own_user) || socket.mode & if is_member { 0o020 } else { 0o002 } != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_of_the_sockets_get_new_ones() {
        let status = "Name:\tqemu\nUid:\t64\t64\t64\t64\nGid:\t65\t65\t65\t65\nGroups:\t7 104\n";
        let may = |user, mode, group| {
            may_connect(
                status,
                user,
                SocketAccess {
                    mode,
                    group: Some(group),
                },
            )
        };
        assert!(may(64, 0o600, 1) && may(9, 0o660, 104) && may(9, 0o660, 65) && may(9, 0o666, 1));
        assert!(!may(9, 0o660, 10) && !may(9, 0o600, 104));
    }
}
