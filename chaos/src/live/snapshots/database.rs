//! A virtual machine that transfers money between accounts in SQLite on ext4, and the consistency checks of its disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cairn_testkit::machine::{Guest, Machine, said};
use cairn_testkit::tools;

use super::{READER, WRITER};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::Run;
use crate::live::vm::{complaints, drive, wrong};

/// Name of the volume.
pub(super) const VOLUME: &str = "db";
/// Size of the volume.
pub(super) const BYTES: u64 = 16 << 20;
/// How long a machine may take to boot or to commit, on emulated CPUs that it shares.
const BOUND: Duration = Duration::from_secs(180);
/// Interval between two polls of a machine.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Guest script that creates the database and runs transactions, each of which changes several pages and an index. It
/// prints the number of each transaction once that is durable.
const WORKLOAD: &str = r#"
must /sbin/mke2fs -q -F -t ext4 -b 4096 /dev/vda
must mount -t ext4 -o discard /dev/vda /mnt
must mkdir /mnt/data
must /sbin/sqlite3 /mnt/data/bank "
  CREATE TABLE accounts(id INTEGER PRIMARY KEY, balance, moves, filler);
  CREATE INDEX by_balance ON accounts(balance);
  INSERT INTO accounts SELECT value, 0, 0, randomblob(1500) FROM generate_series(0, 499);"
sync
transactions() {
  echo "PRAGMA synchronous = EXTRA;"
  n=0
  while n=$((n+1)); do
    echo "BEGIN;
      UPDATE accounts SET balance = balance - $n, filler = randomblob(1500) WHERE id = $((RANDOM % 500));
      UPDATE accounts SET balance = balance + $n, moves = moves + 1 WHERE id = $((RANDOM % 500));
      COMMIT; SELECT 'GUEST committed $n';" || break
  done
}
transactions | /sbin/sqlite3 -bail /mnt/data/bank
end 1
"#;

/// SQL query that prints [`SOUND`] and the number of transactions, if the database is intact and no money is lost.
const QUERY: &str = "SELECT (SELECT group_concat(integrity_check) FROM pragma_integrity_check), count(*), \
                     sum(balance), sum(moves) FROM accounts;";
const SOUND: &str = "ok|500|0|";

const CHECK: &str = r#"
must mount -t ext4 /dev/vda /mnt
say "$(/sbin/sqlite3 /mnt/data/bank < /query)"
must umount /mnt
must /sbin/e2fsck -fn /dev/vda
"#;

pub(super) struct Database {
    guest: Guest,
    machine: Option<Machine>,
    dir: PathBuf,
}

impl Database {
    /// Creates the volume, and boots a machine that works on it.
    pub(super) fn start(run: &mut Run) -> Result<Database, Failure> {
        let missing = "it needs qemu-system-x86, e2fsprogs, sqlite3, and what .ci/fetch-guest fetches";
        let (mut guest, sqlite) = Guest::new()
            .zip(tools::find("sqlite3"))
            .ok_or_else(|| Failure::new(FailureKind::Setup, missing))?;
        guest.add_program(sqlite);
        run.cluster.create_volume(VOLUME, &BYTES.to_string())?;
        let dir = empty_dir(run.cluster.dir().join("database"))?;
        let machine = Some(guest.boot(&drive(&run.cluster.socket(WRITER), VOLUME), WORKLOAD, &[], &dir));
        Ok(Database { guest, machine, dir })
    }

    /// Waits until the machine commits another transaction, and returns its number.
    pub(super) fn wait_for_commit(&mut self, run: &mut Run) -> Result<u64, Failure> {
        let machine = self.machine.as_mut().expect("its power is on");
        let committed = |console: &str| last_number(&said(console), "committed ");
        let before = committed(&machine.console());
        watch(run, machine, |console| {
            committed(console).filter(|now| Some(*now) > before)
        })
    }

    pub(super) fn power_off(&mut self) {
        self.machine = None;
    }

    /// Replays the journals of an image, checks file system and database, and returns the number of transactions.
    pub(super) fn check_image(&self, name: &str, image: &[u8]) -> Result<u64, Failure> {
        let dir = empty_dir(self.dir.join("check"))?;
        fs::write(dir.join("image"), image).map_err(|error| unwritable(&dir, &error))?;
        let unsound = |words: String| Failure::new(FailureKind::Data, format!("{name}: {words}"));
        tool(&dir, "e2fsck", &["-p", "-E", "journal_only", "image"]).map_err(unsound)?;
        tool(&dir, "e2fsck", &["-fn", "image"]).map_err(unsound)?;
        tool(&dir, "debugfs", &["-R", "rdump /data .", "image"]).map_err(unsound)?;
        let lines = tool(&dir, "sqlite3", &["-init", "/dev/null", "data/bank", QUERY]).map_err(unsound)?;
        last_number(&lines, SOUND).ok_or_else(|| unsound(format!("the database says {lines:?}")))
    }

    /// Like `check_image`, for a volume that is booted in a machine of its own.
    pub(super) fn check_by_boot(&self, run: &mut Run, volume: &str) -> Result<u64, Failure> {
        let dir = empty_dir(self.dir.join("boot"))?;
        let drive = drive(&run.cluster.socket(READER), volume);
        let mut machine = self.guest.boot(&drive, CHECK, &[("/query", QUERY)], &dir);
        let console = watch(run, &mut machine, |console| {
            console.contains("GUEST-END status=0").then(|| console.to_string())
        })?;
        last_number(&said(&console), SOUND)
            .ok_or_else(|| wrong(FailureKind::Data, "its database is not sound", &console))
    }
}

/// Waits until `find` has found something on the machine's console.
fn watch<T>(run: &mut Run, machine: &mut Machine, find: impl Fn(&str) -> Option<T>) -> Result<T, Failure> {
    let end = Instant::now() + BOUND;
    loop {
        let has_ended = machine.has_ended();
        let console = machine.console();
        complaints(&console)?;
        match find(&console) {
            Some(found) => return Ok(found),
            None if has_ended => return Err(wrong(FailureKind::GuestError, "it has ended early", &console)),
            None if Instant::now() >= end => return Err(wrong(FailureKind::Stall, "it makes no progress", &console)),
            None => run.load(LOOK_INTERVAL)?,
        }
    }
}

fn last_number(lines: &[String], start: &str) -> Option<u64> {
    lines
        .iter()
        .rev()
        .find_map(|line| line.strip_prefix(start)?.parse().ok())
}

/// Runs a program that must succeed, and returns the lines of its output.
fn tool(dir: &Path, name: &str, args: &[&str]) -> Result<Vec<String>, String> {
    let program = tools::find(name).unwrap_or_else(|| name.into());
    let output = Command::new(program).args(args).current_dir(dir).output();
    let output = output.map_err(|error| format!("{name} can't be run: {error}"))?;
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(format!("`{name} {}`, {}: {out}{err}", args.join(" "), output.status));
    }
    Ok(out.lines().map(str::to_string).collect())
}

fn empty_dir(dir: PathBuf) -> Result<PathBuf, Failure> {
    let removed = if dir.exists() { fs::remove_dir_all(&dir) } else { Ok(()) };
    removed
        .and_then(|()| fs::create_dir(&dir))
        .map_err(|error| unwritable(&dir, &error))?;
    Ok(dir)
}

fn unwritable(dir: &Path, error: &std::io::Error) -> Failure {
    Failure::new(
        FailureKind::Setup,
        format!("{} can't be written: {error}", dir.display()),
    )
}
