//! Tracks guests that are processes on this host: derives their names, detects their exit, and keeps their marks.
//!
//! A *mark* is an empty file `SOCKET.readers/VOLUME.PROCESS.NAME`. It records that this process reads a volume while
//! another guest holds it, and that the metadata servers don't know of this (D5). A mark needs no fsync, because the
//! process does not survive a host crash.

use std::collections::{BTreeSet, VecDeque};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

use cairn_proto::ids::Family;
use cairn_proto::ids::{ExportId, GuestName, VolumeId};
use rustix::process::{Pid, geteuid, test_kill_process};

use super::limits::{COMMAND_LINE_BYTES_MAX, GUEST_ID_SHOWN_MAX, WATCHED_MAX};

/// A process on this host, such as QEMU, that uses a volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LocalGuest {
    pub(super) volume: VolumeId,
    pub(super) name: GuestName,
    pub(super) process: u32,
}

/// An export's state about the guest processes on its host. Without a Unix socket or without `/proc`, guests are not
/// identified by process.
#[derive(Clone, Default)]
pub(super) struct Host {
    boot_id: Option<String>,
    pub(super) export: ExportId,
    marks_dir: PathBuf,
    marks: BTreeSet<LocalGuest>,
    /// Guest processes that are polled for their exit, in the order in which they are checked. An exit counts as the
    /// guest's clean shutdown, and so frees its volume for another guest.
    watched: VecDeque<LocalGuest>,
}

/// The fields of `/proc/PID/stat` that identify a process and show whether it has exited.
#[derive(PartialEq, Eq, Debug)]
struct Stat {
    program: String,
    start_ticks: u64,
    /// Whether the process is a zombie: all its threads have exited, but its parent has not reaped it.
    is_defunct: bool,
}

impl Stat {
    fn of(process: u32) -> Option<Stat> {
        Stat::parse(&String::from_utf8_lossy(
            &fs::read(format!("/proc/{process}/stat")).ok()?,
        ))
    }

    fn parse(text: &str) -> Option<Stat> {
        // The program's name may contain anything.
        let (program, rest) = text.split_once('(')?.1.rsplit_once(')')?;
        let field = |number: usize| rest.split_whitespace().nth(number - 3);
        Some(Stat {
            program: program.escape_debug().to_string(),
            start_ticks: field(22)?.parse().ok()?,
            is_defunct: matches!((field(3)?, field(20)?), ("Z" | "X", "0" | "1")),
        })
    }
}

/// Returns a string that identifies this process to other processes on its host; see [`has_ended`]. Empty if `/proc`
/// does not show this process.
pub(super) fn own_process() -> String {
    let process = std::process::id();
    let named = process_space().zip(Stat::of(process));
    named.map_or(String::new(), |(space, stat)| {
        format!("{space} {process} {}", stat.start_ticks)
    })
}

/// Returns whether the client process that has a volume attached has exited. `holder_process` is the identifying string
/// that it gave the metadata servers. `None` if that can't be determined, because it ran on another host or in another
/// container.
pub fn has_ended(holder_process: &str) -> Option<bool> {
    let (process, start_ticks) = holder_process.strip_prefix(&process_space()?)?.trim().split_once(' ')?;
    let process: u32 = process.parse().ok()?;
    let start_ticks: u64 = start_ticks.parse().ok()?;
    Some(match Stat::of(process) {
        Some(stat) => stat.is_defunct || stat.start_ticks != start_ticks,
        None => is_gone(process),
    })
}

/// Returns whether the process of a local guest has definitely exited, including by a reboot. A process that is merely
/// hidden in `/proc` counts as running.
pub fn has_guest_ended(name: GuestName, process: u32) -> bool {
    match (boot_id(), Stat::of(process)) {
        (Some(boot_id), Some(stat)) => {
            stat.is_defunct || GuestName::of_process(boot_id, process, stat.start_ticks) != name
        }
        _ => is_gone(process),
    }
}

fn boot_id() -> Option<&'static str> {
    static ID: LazyLock<Option<String>> = LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").ok());
    ID.as_deref()
}

/// The facts in a QEMU command line that decide whether the VM may follow another guest (rule D11).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QemuProcess {
    /// The family that the VM's UUID gives, if it has one.
    pub family: Option<Family>,
    /// Whether the VM was started with `-incoming`, for a live migration or a restore.
    pub is_incoming: bool,
}

impl QemuProcess {
    /// Reads the command line of `process`. Returns `None` if it is not a QEMU that runs a VM, or is not visible.
    pub fn inspect(process: u32) -> Option<QemuProcess> {
        let line = Some(qemu_command_line(process)).filter(|line| !line.is_empty())?;
        Some(QemuProcess {
            family: flag_values(&line, "-uuid").last().map(Family::of_vm_uuid),
            is_incoming: flag_values(&line, "-incoming").next().is_some(),
        })
    }
}

/// Returns the arguments of a QEMU process, separated by NUL; empty for other programs.
fn qemu_command_line(process: u32) -> String {
    let program = fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
    let mut line = Vec::new();
    if (program.starts_with("qemu-system") || matches!(program.trim(), "qemu-kvm" | "kvm"))
        && let Ok(file) = fs::File::open(format!("/proc/{process}/cmdline"))
    {
        // Ignore errors: the process may exit meanwhile.
        let _ = file.take(COMMAND_LINE_BYTES_MAX).read_to_end(&mut line);
    }
    String::from_utf8_lossy(&line).into_owned()
}

/// Iterates over the arguments in `line` that follow `flag`. QEMU accepts each flag with two dashes too.
fn flag_values<'a>(line: &'a str, flag: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = line.split('\0').zip(line.split('\0').skip(1));
    let flagged = pairs.filter(move |(word, _)| *word == flag || word.strip_prefix('-') == Some(flag));
    flagged.map(|(_, value)| value)
}

/// Returns the value of `key` in each `FLAG key=value,…` argument of a QEMU process; empty for other programs. The
/// values are untrusted, because a process can fake its command line.
pub fn qemu_options(process: u32, flag: &str, key: &str) -> Vec<String> {
    let line = qemu_command_line(process);
    let value = |list: &str| {
        // QEMU escapes a comma by doubling it.
        let list = list.replace(",,", "\0");
        let value = list
            .split(',')
            .find_map(|option| option.strip_prefix(key)?.strip_prefix('='));
        value.map(|value| value.replace('\0', ","))
    };
    flag_values(&line, flag).filter_map(value).collect()
}

/// Identifies the scope in which process ids are meaningful: the boot id and the PID namespace.
fn process_space() -> Option<String> {
    let is_own_proc = fs::read_link("/proc/self").ok()? == Path::new(&std::process::id().to_string());
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    is_own_proc.then(|| format!("{} {}", boot_id.trim(), namespace.display()))
}

/// Returns whether no process has this id. Uses signal 0, which also finds processes that `/proc` hides.
fn is_gone(process: u32) -> bool {
    let process = i32::try_from(process).ok().and_then(Pid::from_raw);
    process.is_some_and(|process| test_kill_process(process) == Err(rustix::io::Errno::SRCH))
}

impl LocalGuest {
    fn file_name(self) -> String {
        format!("{}.{}.{}", self.volume, self.process, self.name)
    }

    fn parse(file_name: &str) -> Option<LocalGuest> {
        let mut parts = file_name.split('.');
        Some(LocalGuest {
            volume: VolumeId(parts.next()?.parse().ok()?),
            process: parts.next()?.parse().ok()?,
            name: parts.next()?.parse().ok()?,
        })
    }
}

impl Host {
    /// Creates the host state for an export, which is identified by its first Unix `socket`, or else by its TCP
    /// `address`.
    pub(super) fn of(socket: Option<&Path>, address: Option<&str>) -> io::Result<Host> {
        if let Some(socket) = socket {
            return Host::new(socket);
        }
        // Containers on one kernel may listen on the same address, each in its own network namespace.
        let namespace = fs::metadata("/proc/self/ns/net").map(|it| [it.dev(), it.ino()]);
        let export = match (address, boot_id(), namespace) {
            (None, ..) => ExportId::default(),
            (Some(address), Some(boot_id), Ok(namespace)) => {
                ExportId::of_socket(boot_id, address.as_bytes(), namespace)
            }
            (Some(_), ..) => ExportId(*cairn_trust::random()),
        };
        Ok(Host {
            export,
            ..Host::default()
        })
    }

    /// Returns a copy of the state about local VM processes for one I/O thread, restricted to the volumes for which
    /// `is_own` is true.
    pub(super) fn part(&self, is_own: impl Fn(VolumeId) -> bool) -> Host {
        let mut part = self.clone();
        part.marks.retain(|guest| is_own(guest.volume));
        part.watched.retain(|guest| is_own(guest.volume));
        part
    }

    /// Creates the host state for the export at `socket`, and loads the marker files that earlier export processes have
    /// left. Each marker file records a guest process that was reading a volume without the metadata servers'
    /// knowledge.
    fn new(socket: &Path) -> io::Result<Host> {
        let mut path = fs::canonicalize(socket)
            .unwrap_or_else(|_| socket.to_path_buf())
            .into_os_string();
        let boot_id = boot_id().map(str::to_string);
        let directory = Path::new(&path).parent().and_then(|it| fs::metadata(it).ok());
        let directory = directory.map_or([0; 2], |it| [it.dev(), it.ino()]);
        let export = match &boot_id {
            Some(boot_id) => ExportId::of_socket(boot_id, path.as_bytes(), directory),
            None => ExportId(*cairn_trust::random()),
        };
        path.push(".readers");
        let mut host = Host {
            boot_id,
            export,
            marks_dir: path.into(),
            ..Host::default()
        };
        if host.check_marks_dir().is_ok() {
            for entry in fs::read_dir(&host.marks_dir)? {
                host.marks
                    .extend(entry?.file_name().to_str().and_then(LocalGuest::parse));
            }
        }
        host.watched.extend(&host.marks);
        Ok(host)
    }

    /// Returns the id under which the metadata servers know `process` as a user of volumes, and its QEMU domain or
    /// program name for display. `None` if the export can't see the process.
    pub(super) fn name_of(&self, process: u32) -> Option<(GuestName, String)> {
        let boot_id = self.boot_id.as_ref()?;
        let stat = Stat::of(process)?;
        let shown = qemu_options(process, "-name", "guest")
            .pop()
            .map_or(stat.program, |domain| {
                format!(
                    "domain {}",
                    String::from_iter(domain.escape_debug().take(GUEST_ID_SHOWN_MAX))
                )
            });
        Some((GuestName::of_process(boot_id, process, stat.start_ticks), shown))
    }

    /// Starts watching a guest process for its exit. It is the first one that [`ended`](Self::ended) checks.
    pub(super) fn watch(&mut self, guest: LocalGuest) {
        self.watched.retain(|other| *other != guest);
        self.watched.push_front(guest);
        self.watched.truncate(WATCHED_MAX);
    }

    /// Checks the next `count` watched processes. Returns those that have exited, and stops watching them.
    pub(super) fn ended(&mut self, count: usize) -> Vec<LocalGuest> {
        let next: Vec<LocalGuest> = self.watched.drain(..count.min(self.watched.len())).collect();
        let (ended, alive): (Vec<_>, Vec<_>) = next
            .into_iter()
            .partition(|guest| has_guest_ended(guest.name, guest.process));
        self.watched.extend(alive);
        ended.iter().for_each(|guest| self.unmark(guest.volume, guest.name));
        ended
    }

    /// Loads the marker file of `guest` from disk, if it exists. The file records that this process reads a volume
    /// without the metadata servers' knowledge. While a new export process takes over from an old one, the old one may
    /// still create such a file after the new one has started.
    pub(super) fn find_mark(&mut self, guest: LocalGuest) {
        if self.marks_dir.join(guest.file_name()).exists() && self.check_marks_dir().is_ok() {
            self.marks.insert(guest);
        }
    }

    pub(super) fn mark_of(&self, volume: VolumeId, name: GuestName) -> Option<LocalGuest> {
        self.marks
            .iter()
            .copied()
            .find(|mark| (mark.volume, mark.name) == (volume, name))
    }

    pub(super) fn mark(&mut self, guest: LocalGuest) -> io::Result<()> {
        if self.marks.len() >= WATCHED_MAX {
            return Err(io::Error::other(format!(
                "the limit of {WATCHED_MAX} marker files for reading guests is reached"
            )));
        }
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.marks_dir)?;
        self.check_marks_dir()?;
        fs::write(self.marks_dir.join(guest.file_name()), [])?;
        self.marks.insert(guest);
        Ok(())
    }

    pub(super) fn unmark(&mut self, volume: VolumeId, name: GuestName) {
        let Some(mark) = self.mark_of(volume, name) else { return };
        self.marks.remove(&mark);
        let path = self.marks_dir.join(mark.file_name());
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(%error, "can't remove {}: remove it before the export restarts", path.display());
        }
    }

    /// Verifies that this user owns the directory of marker files, which record the local processes that read a volume
    /// without owning it. The directory lies next to the export's socket, where other users may be able to create
    /// files.
    fn check_marks_dir(&self) -> io::Result<()> {
        let found = fs::symlink_metadata(&self.marks_dir)?;
        match found.is_dir() && found.uid() == geteuid().as_raw() {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "{} is not a directory owned by this user",
                self.marks_dir.display()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_keeps_its_id_only_in_the_same_directory() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("run");
        let start = || {
            fs::create_dir_all(&dir).unwrap();
            Host::new(&dir.join("sock")).unwrap().export
        };
        let first = start();
        assert_eq!(start(), first);
        // So it looks from another container: the same kernel and path, and another directory.
        fs::rename(&dir, root.path().join("other")).unwrap();
        assert_ne!(start(), first);
    }

    #[test]
    fn proc_stat_parsing_is_not_misled_by_parentheses_in_the_program_name() {
        let stat = |state: &str, threads: u32| {
            Stat::parse(&format!("7 (a) Z (b) {state} {}{threads} 0 99 0", "0 ".repeat(16))).unwrap()
        };
        assert_eq!(
            stat("S", 1),
            Stat {
                program: "a) Z (b".into(),
                start_ticks: 99,
                is_defunct: false
            }
        );
        assert!(stat("Z", 1).is_defunct && !stat("Z", 2).is_defunct);
    }

    #[test]
    fn guest_marker_survives_export_restart_until_guest_process_exits() {
        let dir = tempfile::tempdir().unwrap();
        let start = || Host::new(&dir.path().join("sock")).unwrap();
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let volume = VolumeId(3);
        let process = child.id();
        let name = start().name_of(process).unwrap().0;
        let guest = LocalGuest { volume, name, process };
        start().mark(guest).unwrap();
        let mut host = start();
        let before = (host.ended(9), host.mark_of(volume, name));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(before, (vec![], Some(guest)));
        assert_eq!((host.ended(9), start().mark_of(volume, name)), (vec![guest], None));
    }
}
