//! Ensures that only one `cairn dev` runs per directory, and stops processes left over from an earlier run.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use cairn_ops::{Failure, FailureKind};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};

use super::layout::{ChildId, Layout};
use crate::limits::{KILL_BOUND, STOP_BOUND};

/// Polling interval while waiting for leftover processes to exit.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Exclusive `flock` on a development cluster's directory. The kernel releases the lock when this process exits, even
/// after a crash.
#[derive(Debug)]
pub(crate) struct DirLock {
    _file: File,
    /// Shared `flock` on the socket directory, if that is a separate directory in /tmp. Without the lock,
    /// systemd-tmpfiles would delete the sockets after ten days.
    _socket_dir: Option<File>,
}

impl DirLock {
    /// Locks the cluster's directory. Fails with `FailureKind::Occupied` if another `cairn dev` holds the lock.
    pub(crate) fn acquire(layout: &Layout) -> Result<DirLock, Failure> {
        let path = layout.lock();
        let what = |error| {
            Failure::failed(format!("can't lock {}: {error}", path.display()))
                .hint("Choose a directory on a writable, local file system, with --dir.")
        };
        let mut options = OpenOptions::new();
        let mut file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(what)?;
        if let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if error != rustix::io::Errno::WOULDBLOCK {
                return Err(what(error.into()));
            }
            let mut owner = String::new();
            // Best effort: the owner's PID is only used in the error message.
            let _ = file.read_to_string(&mut owner);
            let owner = match owner.trim() {
                "" => String::new(),
                pid => format!(" (process {pid})"),
            };
            return Err(Failure::new(
                FailureKind::Occupied,
                format!(
                    "another cairn dev{owner} is already running in {}",
                    layout.dir().display()
                ),
            )
            .hint("Use the running cluster, stop it with Ctrl-C, or choose another directory with --dir."));
        }
        // The file is overwritten in place, because a full disk may not give back a block that was freed.
        let owner = format!("{}\n", std::process::id());
        file.rewind()
            .and_then(|()| file.write_all(owner.as_bytes()))
            .map_err(what)?;
        file.set_len(owner.len() as u64).map_err(what)?;
        let socket_dir = layout.separate_socket_dir().map(File::open).transpose().map_err(what)?;
        if let Some(dir) = &socket_dir {
            flock(dir, FlockOperation::LockShared).map_err(|errno| what(errno.into()))?;
        }
        Ok(DirLock {
            _file: file,
            _socket_dir: socket_dir,
        })
    }
}

/// Scans `/proc` for running processes of this cluster, regardless of who started them. Returns each with its PID.
pub(crate) fn running(layout: &Layout) -> Vec<(ChildId, u32)> {
    let own = std::process::id();
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let mut running: Vec<_> = pids
        .filter(|pid| *pid != own)
        .filter_map(|pid| Some((part_of(layout, pid)?, pid)))
        .collect();
    running.sort();
    running
}

/// Returns which of this cluster's processes `pid` is, if any, by matching its command line against `cairn serve ROLE
/// --config DIR/conf/PART.toml`.
fn part_of(layout: &Layout, pid: u32) -> Option<ChildId> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let args: Vec<&str> = line
        .split(|byte| *byte == 0)
        .filter_map(|arg| std::str::from_utf8(arg).ok())
        .collect();
    let file = Path::new(args.iter().skip_while(|arg| **arg != "--config").nth(1)?);
    let part: ChildId = file.file_stem()?.to_str()?.parse().ok()?;
    let is_ours = args.get(1..3) == Some(&["serve", part.command()])
        && file.file_name() == layout.part_config(part).file_name()
        // Compare canonical paths, since the same directory may be reached by different paths.
        && fs::canonicalize(file.parent()?).ok()? == fs::canonicalize(layout.part_configs()).ok()?;
    is_ours.then_some(part)
}

/// Sends `signal` to `pid`. Ignores errors, such as the process having already exited.
pub(crate) fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Stops the processes left running by an earlier `cairn dev`, with SIGTERM and then SIGKILL. Returns the processes
/// that were found.
pub(crate) fn stop_leftovers(layout: &Layout) -> Result<Vec<(ChildId, u32)>, Failure> {
    let found = running(layout);
    for (_, pid) in &found {
        send(*pid, Signal::TERM);
    }
    if !wait_until_gone(layout, STOP_BOUND) {
        for (_, pid) in running(layout) {
            send(pid, Signal::KILL);
        }
        if !wait_until_gone(layout, KILL_BOUND) {
            let (part, pid) = running(layout).into_iter().next().unwrap_or((ChildId::Export, 0));
            return Err(Failure::new(
                FailureKind::Occupied,
                format!("can't kill {part} (process {pid}), left over from a previous run"),
            )
            .hint("The process may be stuck in kernel I/O. Check its disk, then try again."));
        }
    }
    Ok(found)
}

fn wait_until_gone(layout: &Layout, bound: Duration) -> bool {
    let end = Instant::now() + bound;
    loop {
        if running(layout).is_empty() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(LOOK_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn locked_directory_is_refused_with_pid_of_lock_holder() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(&dir.path().join("c"))).unwrap();
        layout.create().unwrap();
        let lock = DirLock::acquire(&layout).unwrap();
        let failure = DirLock::acquire(&layout).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Occupied);
        let own = format!("(process {})", std::process::id());
        assert!(failure.message.contains(&own), "{failure}");
        drop(lock);
        // A process that another test starts at this moment holds the file too, until it runs its program.
        let end = Instant::now() + Duration::from_secs(10);
        while DirLock::acquire(&layout).is_err() {
            assert!(Instant::now() < end, "the lock was not given back");
            std::thread::sleep(LOOK_INTERVAL);
        }
    }

    /// Runs `sh serve ROLE --config FILE`, where `serve` is a script: from outside it looks as a part of the cluster
    /// does.
    fn stand_in(layout: &Layout, role: &str, config: &Path) -> std::process::Child {
        let mut command = Command::new("sh");
        command
            .args(["serve", role, "--config"])
            .arg(config)
            .current_dir(layout.dir());
        command.stdin(Stdio::piped()).spawn().unwrap()
    }

    #[test]
    fn only_leftover_processes_are_matched_by_command_line_and_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(&dir.path().join("c"))).unwrap();
        layout.create().unwrap();
        // The script waits for input without another process: that would look the same for a moment.
        fs::write(layout.dir().join("serve"), "read line\n").unwrap();
        let mut ours = stand_in(&layout, "node", &layout.part_config(ChildId::Node(2)));
        let mut other = stand_in(&layout, "node", Path::new("/elsewhere/conf/node-2.toml"));
        let mut role = stand_in(&layout, "meta", &layout.part_config(ChildId::Node(2)));
        let end = Instant::now() + Duration::from_secs(10);
        while running(&layout).is_empty() && Instant::now() < end {
            std::thread::sleep(LOOK_INTERVAL);
        }
        assert_eq!(running(&layout), [(ChildId::Node(2), ours.id())]);
        // Whoever is stopped is waited for here, as the one that started it would.
        let pid = ours.id();
        let waiter = std::thread::spawn(move || {
            // Waiting closes its input, which would end it.
            let _input = ours.stdin.take();
            ours.wait()
        });
        assert_eq!(stop_leftovers(&layout).unwrap(), [(ChildId::Node(2), pid)]);
        assert!(!waiter.join().unwrap().unwrap().success());
        for child in [&mut other, &mut role] {
            assert!(
                child.try_wait().unwrap().is_none(),
                "it is none of this directory's processes"
            );
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }
}
