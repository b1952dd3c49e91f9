//! The *shim*: a fake device that loses power, fails, hangs and loses writes on demand. It is a single file, `device`,
//! in its own FUSE file system, between a process and a backing file. It supports direct I/O and io_uring.
//!
//! # What it models
//!
//! 1. A write is acknowledged when it is in memory. A flush (`fsync`, `fdatasync`) makes all previously acknowledged
//!    writes durable, which means written to the backing file.
//! 2. After a power cut, each unflushed 512-byte sector holds either its last flushed content or one of the newest four
//!    written since. The choice is seeded and independent for each sector, so writes are lost, torn and reordered.
//!    Writes in flight count as unflushed.
//! 3. Above 64 MiB of unflushed content, the shim writes some back on its own, as real devices do.
//! 4. The backing file itself is not flushed: the shim survives its own power cuts, but not those of the machine.
//! 5. A write that returns an error has changed nothing. Real devices may have written part of it; a power cut covers
//!    that case.
//!
//! To simulate a machine losing power, kill its processes first (or freeze them, cut the power, and kill them). A
//! process that keeps running sees EIO, which is a different fault: a dead disk.
//!
//! As with a hung disk, a process with I/O stuck in the shim does not exit on SIGKILL until the shim is healed, loses
//! power, or is dropped. The kernel holds back writes while a flush is in flight, so a stuck or slow flush blocks
//! writes, but not reads.
//!
//! Mounting requires root, or the program `fusermount3`.
//!
//! Reading order: [`cache`] and [`rules`], which [`disk`] combines; then `fs`, which serves it, and [`Shim`].

pub mod cache;
pub mod disk;
mod fs;
pub mod media;
pub mod rules;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use fuser::{BackgroundSession, Config, MountOption, Session};
use rustix::mount::{UnmountFlags, unmount};

pub use self::cache::Cut;
use self::disk::Disk;
pub use self::disk::{Counters, CutBy};
use self::fs::{Shared, ShimFs};
use self::media::Backing;
pub use self::rules::{Effect, Kind, RULE_WORDS, Rule, When};

/// Default name of the shim's only file.
pub const DEVICE: &str = "device";
/// The source name in the mount table.
const SOURCE: &str = "cairn-shim";

/// Help text for the commands.
pub const COMMANDS: &str =
    "on RULE, heal, power-cut [SEED|lose-all], power-on, rot BITS [FIRST_BYTE..END], wipe, swap FILE, settle, status";

/// A mounted fault-injecting FUSE device. Dropping it shuts it down cleanly: written data goes to the backing file,
/// waiting requests fail with EIO, and the file system is unmounted.
#[derive(Debug)]
pub struct Shim {
    device: PathBuf,
    mount: PathBuf,
    shared: Arc<Shared>,
    served: Mutex<Option<(BackgroundSession, JoinHandle<()>)>>,
}

impl Shim {
    /// Serves `backing`, a file of whole sectors that exists, as the file `device` in `mount`, a directory that exists.
    ///
    /// # Errors
    /// The backing file is unusable, or the mount fails.
    pub fn start(backing: &Path, mount: &Path, seed: u64) -> io::Result<Shim> {
        Shim::start_as(DEVICE, backing, mount, seed)
    }

    /// Like `start`, with another name for the file, such as `device-1` in the directory of a node of `cairn dev`.
    ///
    /// # Errors
    /// As [`Shim::start`].
    pub fn start_as(name: &str, backing: &Path, mount: &Path, seed: u64) -> io::Result<Shim> {
        let context = |doing: String| move |error: io::Error| io::Error::new(error.kind(), format!("{doing}: {error}"));
        let media = Backing::open(backing).map_err(context(format!("opening {}", backing.display())))?;
        let shared = Arc::new(Shared::new(Disk::new(media, seed)));
        let fs = ShimFs {
            shared: Arc::clone(&shared),
            name: name.into(),
        };
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName(SOURCE.to_string()), MountOption::NoAtime];
        let mount = mount
            .canonicalize()
            .map_err(context(format!("looking at {}", mount.display())))?;
        let mounting = format!(
            "mounting at {} (it needs root, or fusermount3 of package fuse3)",
            mount.display()
        );
        let session = Session::new(fs, &mount, &config)
            .and_then(Session::spawn)
            .map_err(context(mounting))?;
        let working = Arc::clone(&shared);
        let worker = std::thread::Builder::new()
            .name("shim".into())
            .spawn(move || working.work())?;
        Ok(Shim {
            device: mount.join(name),
            mount,
            shared,
            served: Mutex::new(Some((session, worker))),
        })
    }

    /// Path of the device file.
    pub fn device(&self) -> PathBuf {
        self.device.clone()
    }

    /// Returns the current counters.
    pub fn counters(&self) -> Counters {
        self.shared.look(Disk::counters)
    }

    /// Requests that are delayed or stuck now.
    pub fn waiting(&self) -> usize {
        self.shared.look(Disk::waiting)
    }

    /// Sectors that were written and not flushed.
    pub fn unflushed(&self) -> u64 {
        self.shared.look(Disk::unflushed)
    }

    /// Adds a rule, which applies from the next request on.
    ///
    /// # Errors
    /// There are too many rules.
    pub fn add(&self, rule: Rule) -> Result<(), String> {
        self.shared.with(|disk| (disk.add(rule), Vec::new()))
    }

    /// Removes all rules, and completes the waiting requests. The power stays off after a cut, and existing damage
    /// remains.
    pub fn heal(&self) {
        self.shared.with(|disk| ((), disk.heal()));
    }

    /// Cuts the power; see the module. All I/O fails with EIO until [`Shim::power_on`].
    ///
    /// # Errors
    /// The backing file fails.
    pub fn power_cut(&self, by: impl Into<CutBy>) -> Result<Cut, String> {
        let by = by.into();
        self.shared.with(|disk| match disk.power_cut(by) {
            Ok((cut, answers)) => (Ok(cut), answers),
            Err(words) => (Err(words), Vec::new()),
        })
    }

    /// Restores the power.
    pub fn power_on(&self) {
        self.shared.with(|disk| (disk.power_on(), Vec::new()));
    }

    /// Flips bits of stored data, see [`Disk::rot`].
    ///
    /// # Errors
    /// The backing file fails.
    pub fn rot(&self, bits: u64, range: Option<Range<u64>>) -> io::Result<u64> {
        self.shared.with(|disk| (disk.rot(bits, range), Vec::new()))
    }

    /// Erases the whole device.
    ///
    /// # Errors
    /// The backing file fails.
    pub fn wipe(&self) -> io::Result<()> {
        self.shared.with(|disk| (disk.wipe(), Vec::new()))
    }

    /// Serves another backing file from now on. Two shims whose devices are to be swapped are each given the other's
    /// file.
    ///
    /// # Errors
    /// A backing file fails. Nothing is swapped then.
    pub fn swap(&self, backing: &Path) -> io::Result<()> {
        let media = Backing::open(backing)?;
        self.shared.with(|disk| (disk.swap(media).map(drop), Vec::new()))
    }

    /// Makes all that was written durable.
    ///
    /// # Errors
    /// The backing file fails.
    pub fn settle(&self) -> io::Result<()> {
        self.shared.with(|disk| (disk.settle(), Vec::new()))
    }

    /// Shuts the shim down, as dropping it does. A second call does nothing.
    pub fn end(&self) {
        let Some((session, worker)) = self.served.lock().expect("no holder of the lock panics").take() else {
            return;
        };
        // Cut the power, so that waiting requests fail, and a process that still has the file open gets errors instead
        // of hanging. The cut loses nothing, because all writes are settled first.
        let settled = self.settle().map_err(|error| error.to_string());
        if let Err(words) = settled.and_then(|()| self.power_cut(CutBy::LoseAll)) {
            eprintln!("shim at {}: the backing file failed: {words}", self.mount.display());
        }
        self.shared.end();
        // This fails only if the worker has panicked, which was already printed.
        let _ = worker.join();
        // The unmount is lazy because the file may still be open. Where that is not allowed, the session calls
        // fusermount3.
        let _ = unmount(&self.mount, UnmountFlags::DETACH);
        drop(session);
    }

    /// Executes a text command, see [`COMMANDS`]. `power-cut` returns the sectors kept and lost, `rot` the number of
    /// flipped bits, and `status` the state and the counters.
    ///
    /// # Errors
    /// The command is unknown, or has failed.
    pub fn handle_command(&self, line: &str) -> Result<String, String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let words: Vec<&str> = rest.split_whitespace().collect();
        let nothing = |()| String::new();
        let of_io = |result: io::Result<()>| result.map(nothing).map_err(|error| error.to_string());
        match (verb, &words[..]) {
            ("on", [_, ..]) => self.add(rest.parse()?).map(nothing),
            ("heal", []) => {
                self.heal();
                Ok(String::new())
            }
            ("power-cut", []) => self.power_cut(CutBy::Shim).map(tell_cut),
            ("power-cut", ["lose-all"]) => self.power_cut(CutBy::LoseAll).map(tell_cut),
            ("power-cut", [seed]) => self.power_cut(CutBy::Seed(rules::number(seed)?)).map(tell_cut),
            ("power-on", []) => {
                self.power_on();
                Ok(String::new())
            }
            ("rot", [bits, range @ ..]) if range.len() <= 1 => {
                let range = range.first().map(|word| rules::range(word)).transpose()?;
                let flipped = self
                    .rot(rules::number(bits)?, range)
                    .map_err(|error| error.to_string())?;
                Ok(format!("rotten {flipped}"))
            }
            ("wipe", []) => of_io(self.wipe()),
            ("swap", [_, ..]) => of_io(self.swap(Path::new(rest.trim()))),
            ("settle", []) => of_io(self.settle()),
            ("status", []) => Ok(self.status()),
            _ => Err(format!(
                "`{line}` is no command: there are {COMMANDS}; a rule is {RULE_WORDS}"
            )),
        }
    }

    fn status(&self) -> String {
        self.shared.look(|disk| {
            let power = if disk.is_powered() { "on" } else { "off" };
            let rules: Vec<String> = disk.rules().iter().map(|rule| format!("[{rule}]")).collect();
            format!(
                "power {power} waiting {} unflushed {} {} rules {}",
                disk.waiting(),
                disk.unflushed(),
                disk.counters(),
                rules.concat()
            )
        })
    }
}

fn tell_cut(cut: Cut) -> String {
    format!("kept {} lost {}", cut.kept, cut.lost)
}

impl Drop for Shim {
    fn drop(&mut self) {
        self.end();
    }
}

/// Unmounts the shims that dead processes have left below `dir`. Returns their number.
pub fn sweep(dir: &Path) -> usize {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let below = |line: &str| -> Option<PathBuf> {
        let mut fields = line.split(' ');
        let source = fields.next()?;
        let target = fields.next()?;
        let target = PathBuf::from(target.replace("\\040", " "));
        (source == SOURCE && target.starts_with(dir)).then_some(target)
    };
    let dead = |target: &PathBuf| {
        let looked_at = std::fs::metadata(target);
        matches!(looked_at, Err(error) if error.kind() == io::ErrorKind::NotConnected)
    };
    let stale = mounts.lines().filter_map(below).filter(dead);
    stale
        .filter(|target| unmount(target, UnmountFlags::DETACH).is_ok())
        .count()
}
