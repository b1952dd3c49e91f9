//! Fencing test with two exports and one volume. The first export is frozen in mid-write, its guest is evicted, a
//! second export takes over the volume, and the first resumes. Nothing that the first does from then on may be
//! acknowledged or become visible, and its guests' reads must return current data or an error.
//!
//! The checker's rule "one writer at a time" detects an acknowledgement, and its ordering of attachments detects
//! content that appears late. A read through an older attachment must fit the volume's single history like any other
//! read.
//!
//! Finally the first export restarts. Its guest reconnects, and must not be served (rule D1).

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cairn_testkit::cluster::Part;
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::rng::Rng;
use cairn_testkit::wait::wait_until;

use super::guest::{Disk, Guest, Place};
use super::report::{Failure, FailureKind};
use super::run::{IO_BOUND, Run, VolumeOptions};

/// The exports that compete for the volume. No other guest uses them.
pub(super) const OLD: u8 = 61;
pub(super) const NEW: u8 = 62;
/// Time for which the old holder runs after it is resumed, in which it could do damage.
const AFTERLIFE: Duration = Duration::from_secs(3);
pub(super) const NAME: &str = "zombie";
const BYTES: u64 = 96 << 20;

/// Returns the volume for this test, and creates it if necessary.
pub(super) fn disk(run: &mut Run) -> Result<Disk, Failure> {
    if let Some(disk) = run.disk(NAME) {
        return Ok(disk);
    }
    run.add_place(NEW);
    run.create(&VolumeOptions {
        kek: None,
        name: NAME.to_string(),
        bytes: BYTES,
        export: NEW,
    })
}

/// Takes over the volume while the first holder is frozen.
pub(super) fn zombie(run: &mut Run) -> Result<(), Failure> {
    fight(run, true)
}

/// Takes over the volume while the first holder is active and unaware of the second.
pub(super) fn take_over(run: &mut Run) -> Result<(), Failure> {
    fight(run, false)
}

fn fight(run: &mut Run, is_frozen: bool) -> Result<(), Failure> {
    let disk = disk(run)?;
    let old = Part::Export(OLD);
    let new = Part::Export(NEW);
    // Kill the exports of an earlier round, so that each round starts afresh.
    run.kill(&[old, new]);
    run.cluster.start(old)?;
    let session = run.next_session();
    let seed = run.rng.word();
    // An export tells local guests apart by their process, and all guests here are threads of one process. So give the
    // old guest an explicit ID, as a suffix of the volume's name.
    let old_disk = Disk {
        name: format!("{NAME}:{session}"),
        ..disk.clone()
    };
    let place = Arc::new(Mutex::new(Place::new(run.cluster.socket(OLD), session)));
    let guest = |once: bool, place: &Arc<Mutex<Place>>, k: u64| {
        let start = if once { Guest::start_once } else { Guest::start };
        start(
            old_disk.clone(),
            Arc::clone(&run.ledger),
            Arc::clone(place),
            Rng::new(seed + k),
        )
    };
    let old_guests = [guest(true, &place, 1), guest(true, &place, 2)];
    wait_done(&old_guests, 50, "the first holder")?;

    if is_frozen {
        // Freeze the export while one guest is in mid-write. The other guest sends its requests only after the freeze,
        // so they wait in the socket until the export resumes.
        pause(&old_guests[1..])?;
        run.freeze(old);
        old_guests[1].resume();
    }
    old_guests.iter().for_each(Guest::expect_fence);
    let begun = Instant::now();
    run.start(new)?;
    if !run.cluster.ask(&["volume", "evict", NAME, "--yes"]).is_success() {
        return Err(Failure::new(
            FailureKind::Operation,
            "the first holder's guest can't be evicted",
        ));
    }
    let place = run.place(NEW);
    let guest = |k: u64| {
        Guest::start(
            disk.clone(),
            Arc::clone(&run.ledger),
            Arc::clone(&place),
            Rng::new(seed + k),
        )
    };
    let new_guests = [guest(3), guest(4)];
    wait_done(&new_guests, 1, "the second holder")?;
    run.timeline.note(format!(
        "the second holder serves after {:.2} s",
        begun.elapsed().as_secs_f64()
    ));
    let head_start = run.rng.span(Duration::from_millis(10), Duration::from_millis(1500));
    run.load(head_start)?;
    if is_frozen {
        run.resume(old);
    }
    run.load(AFTERLIFE)?;
    let fenced: u64 = old_guests.iter().map(Guest::done).sum();
    run.load(AFTERLIFE / 3)?;
    let later: u64 = old_guests.iter().map(Guest::done).sum();
    // By now the old holder must complete nothing at all. A read of current data would be allowed, but seconds after
    // being fenced the holder can't know that its data is current.
    if later != fenced {
        let words = format!(
            "{} operations of a fenced holder were done seconds after the take-over",
            later - fenced
        );
        return Err(Failure::new(FailureKind::Data, words));
    }
    pause(&old_guests)?;
    pause(&new_guests)?;
    // Kill the old export while its guests are still connected. A clean disconnect would let them use the disk again.
    run.kill(&[old]);
    come_back(run, &old_disk.name)
}

/// Pauses guests, and waits until their operations have ended.
fn pause(guests: &[Guest]) -> Result<(), Failure> {
    guests.iter().for_each(Guest::pause);
    if wait_until(IO_BOUND, || guests.iter().all(Guest::is_idle)) {
        return Ok(());
    }
    let words = format!("operations on volume {NAME} did not end within {IO_BOUND:?}");
    Err(Failure::new(FailureKind::Stall, words))
}

/// Starts the old export again. The guest that has lost the disk must get errors there.
fn come_back(run: &mut Run, export_name: &str) -> Result<(), Failure> {
    const EIO: u32 = 5;
    run.cluster.start(Part::Export(OLD))?;
    let stall = |error| {
        Failure::new(
            FailureKind::Stall,
            format!("the restarted export does not answer: {error}"),
        )
    };
    let mut opened = Err(std::io::ErrorKind::TimedOut.into());
    wait_until(IO_BOUND, || {
        opened = Connection::open(&run.cluster.socket(OLD), export_name);
        opened.is_ok()
    });
    let mut zombie = opened.map_err(stall)?;
    for command in [Command::Read, Command::Trim] {
        if zombie.ask_plainly(command, 4096, 4096, &[], IO_BOUND).map_err(stall)? != Err(EIO) {
            let words =
                format!("a guest that had lost volume {NAME} got no EIO for {command:?} after its export restarted");
            return Err(Failure::new(FailureKind::Data, words));
        }
    }
    run.kill(&[Part::Export(OLD)]);
    Ok(())
}

pub(super) fn wait_done(guests: &[Guest], count: u64, who: &str) -> Result<(), Failure> {
    if wait_until(IO_BOUND, || guests.iter().all(|guest| guest.done() >= count)) {
        return Ok(());
    }
    let words = format!("{who} of volume {NAME} was not answered within {IO_BOUND:?}");
    Err(Failure::new(FailureKind::Stall, words))
}
