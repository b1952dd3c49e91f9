//! The scenario `snapshots`: a virtual machine runs a database, and is snapshotted while processes are killed.
//!
//! Each snapshot must contain a consistent file system and every transaction committed before the snapshot was
//! requested. Its content must be unchanged when it is deleted. Some snapshots are cloned and booted. At the end the
//! volume is rolled back.

mod database;
pub(super) mod recovered;

use std::time::Duration;

use cairn_testkit::cluster::Part;
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process;

use self::database::{BYTES, Database, VOLUME};
use super::recover::{command, load_until};
use super::report::{Failure, FailureKind};
use super::run::{IO_BOUND, Run};
use super::steps::PAUSE_MAX;

/// The export of the virtual machine.
const WRITER: u8 = 1;
/// The export through which snapshots are read.
const READER: u8 = 2;
/// A volume of the ordinary test guests. It gets snapshots too, while the ledger checks the reads and writes of the
/// volume itself.
const LEDGER_VOLUME: &str = "a";
/// Maximum number of snapshots of the database that outlast a round.
const KEPT_MAX: usize = 4;
/// Number of rounds between two boots of a snapshot. One is also booted at the end.
const ROUNDS_PER_BOOT: usize = 6;
/// Maximum delay between the start of `cairn snapshot create` and the kill of the round's victim.
const KILL_DELAY_MAX: Duration = Duration::from_millis(120);
/// The exit code of a command that the cluster has not served in time.
const EXIT_UNREACHABLE: i32 = 5;
/// Bytes of one read.
const READ_BYTES: u32 = 1 << 20;

/// Chooses the process that a round kills.
type Victim = fn(&mut Run) -> Option<Part>;

const ROUNDS: [(&str, Victim); 3] = [
    ("snapshot-kill-node", |run| {
        run.cluster.nodes().nth(run.rng.index(run.cluster.nodes().count()))
    }),
    ("snapshot-kill-export", |_| Some(Part::Export(WRITER))),
    ("snapshot-kill-leader", |run| run.cluster.leader()),
];

/// A snapshot that has passed its check.
struct Taken {
    name: String,
    checksum: u32,
    transactions: u64,
}

struct Story {
    database: Database,
    kept: Vec<Taken>,
}

/// Kills each kind of process once, and continues until the time is over.
pub(super) fn play(run: &mut Run, is_over: impl Fn() -> bool) -> Result<(), Failure> {
    let mut story = Story {
        database: Database::start(run)?,
        kept: Vec::new(),
    };
    run.without_load(|run| story.database.wait_for_commit(run))?;
    for round in (0..).take_while(|round| *round < ROUNDS.len() || !is_over()) {
        let (fault, victim) = ROUNDS[round % ROUNDS.len()];
        let victim = victim(run).ok_or_else(|| Failure::new(FailureKind::Unhealed, "no metadata server leads"))?;
        let stall_max = (victim != Part::Export(WRITER)).then_some(PAUSE_MAX);
        run.step(fault, stall_max, |run| story.round(run, round, victim))?;
        if (round + 1).is_multiple_of(ROUNDS_PER_BOOT) {
            run.step("snapshot-boot", Some(PAUSE_MAX), |run| {
                story.boot_clone(run, &format!("clone-{round}"))
            })?;
        }
    }
    run.step("snapshot-rollback", Some(PAUSE_MAX), |run| story.end(run))
        .map(drop)
}

impl Story {
    /// Takes a snapshot while the victim dies, and another one while it returns.
    fn round(&mut self, run: &mut Run, round: usize, victim: Part) -> Result<(), Failure> {
        let dying = format!("{VOLUME}@dying-{round}");
        let returning = format!("{VOLUME}@returning-{round}");
        let beside = format!("{LEDGER_VOLUME}@round-{round}");
        command(run, &["snapshot", "create", &beside])?;
        let committed = self.database.wait_for_commit(run)?;
        if create_while_killing(run, &dying, victim)? {
            self.check(run, dying, committed)?;
        }
        run.start(victim)?;
        load_until(run, "a metadata server leads", |run| run.cluster.leader().is_some())?;
        let committed = self.database.wait_for_commit(run)?;
        command(run, &["snapshot", "create", &returning])?;
        self.check(run, returning, committed)?;
        run.wait_answers()?;
        command(run, &["snapshot", "delete", &beside, "--yes"])?;
        while self.kept.len() > KEPT_MAX {
            let taken = self.kept.remove(run.rng.index(self.kept.len()));
            taken.compare(run, &taken.name)?;
            // Use `--force`, because the export may not have reported yet that it has closed the snapshot.
            command(run, &["snapshot", "delete", &taken.name, "--yes", "--force"])?;
        }
        Ok(())
    }

    fn check(&mut self, run: &mut Run, name: String, committed: u64) -> Result<(), Failure> {
        let image = read(run, READER, &name, BYTES)?;
        let transactions = self.database.check_image(&name, &image)?;
        let words = format!("{name} is sound, with {transactions} transactions; {committed} were committed before it");
        if transactions < committed {
            return Err(Failure::new(FailureKind::Data, words));
        }
        run.timeline.note(words);
        let checksum = crc32fast::hash(&image);
        self.kept.push(Taken {
            name,
            checksum,
            transactions,
        });
        Ok(())
    }

    fn boot_clone(&self, run: &mut Run, clone: &str) -> Result<(), Failure> {
        let taken = &self.kept[run.rng.index(self.kept.len())];
        command(run, &["volume", "clone", &taken.name, clone])?;
        let found = run.without_load(|run| self.database.check_by_boot(run, clone))?;
        let words = format!(
            "a booted clone of {} has {found} of its {} transactions",
            taken.name, taken.transactions
        );
        if found != taken.transactions {
            return Err(Failure::new(FailureKind::Data, words));
        }
        run.timeline.note(words);
        command(run, &["volume", "delete", clone, "--now", "--force", "--yes"]).map(drop)
    }

    fn end(mut self, run: &mut Run) -> Result<(), Failure> {
        self.database.wait_for_commit(run)?;
        self.database.power_off();
        self.boot_clone(run, "clone-last")?;
        let oldest = &self.kept[0];
        command(run, &["snapshot", "rollback", &oldest.name, "--yes", "--force"])?;
        oldest.compare(run, VOLUME)?;
        self.kept.iter().try_for_each(|taken| taken.compare(run, &taken.name))
    }
}

impl Taken {
    /// Checks that `disk` has the content that this snapshot had when it was first read. It reads through a different
    /// export than that first read, so that the data can't come from a cache.
    fn compare(&self, run: &Run, disk: &str) -> Result<(), Failure> {
        if crc32fast::hash(&read(run, WRITER, disk, BYTES)?) == self.checksum {
            return Ok(());
        }
        Err(Failure::new(
            FailureKind::Data,
            format!("{disk} differs from {} as it was first read", self.name),
        ))
    }
}

/// Runs `cairn snapshot create` while killing `victim`, and returns whether the snapshot was taken. The command may
/// time out if the victim is the holder or the leader.
fn create_while_killing(run: &mut Run, name: &str, victim: Part) -> Result<bool, Failure> {
    let pid = run.cluster.pid(victim);
    let delay = run.rng.span(Duration::ZERO, KILL_DELAY_MAX);
    let timeout = if victim == Part::Export(WRITER) { "2s" } else { "25s" };
    let said = std::thread::scope(|scope| {
        scope.spawn(move || {
            std::thread::sleep(delay);
            process::kill(pid);
        });
        run.cluster.ask(&["snapshot", "create", name, "--timeout", timeout])
    });
    run.kill(&[victim]);
    let words = format!("{name} was not taken: {}", said.err.trim());
    match said.code {
        Some(0) => Ok(true),
        Some(EXIT_UNREACHABLE) if !matches!(victim, Part::Node(_)) => {
            run.timeline.note(words);
            Ok(false)
        }
        _ => Err(Failure::new(FailureKind::Operation, words)),
    }
}

/// Reads the first `bytes` of a volume or snapshot, which must be a multiple of [`READ_BYTES`].
pub(super) fn read(run: &Run, export: u8, disk: &str, bytes: u64) -> Result<Vec<u8>, Failure> {
    let failed = |error| Failure::new(FailureKind::GuestError, format!("{disk} can't be read: {error}"));
    let mut connection = Connection::open(&run.cluster.socket(export), disk).map_err(failed)?;
    let mut image = Vec::new();
    for offset in (0..bytes).step_by(READ_BYTES as usize) {
        image.append(
            &mut connection
                .ask(Command::Read, offset, READ_BYTES, &[], IO_BOUND)
                .map_err(failed)?,
        );
    }
    connection.submit(Command::Disconnect, 0, 0, &[]).map_err(failed)?;
    Ok(image)
}
