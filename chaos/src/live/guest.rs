//! The guest workload: reads, writes of whole and partial blocks with and without FUA, trims, write-zeroes and flushes
//! on a few hot blocks, issued concurrently on several connections. Every written sector identifies the operation that
//! wrote it.
//!
//! A guest uses NBD or vhost-user. When its connection breaks it reconnects and continues, as a hypervisor does.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{BLOCKS_PER_CHUNK, SECTOR_BYTES};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::rng::Rng;

use super::frontend::{DEPTH, Frontend, Link, REQUEST_BLOCKS_MAX};
use super::ledger::{Ledger, Sectors};
use super::report::{Failure, FailureKind};
use crate::checker::history::{OpKind, OpNumber};
use crate::checker::linear::BlockContent;
use crate::checker::pattern::{SECTORS_PER_BLOCK, fill};

/// The mean time between two requests of one connection.
const PACE: Duration = Duration::from_millis(6);
/// Time for which a guest polls for a reply before it checks for other work.
const TURN: Duration = Duration::from_millis(4);
/// Delay before reconnecting after a connection has broken.
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of blocks in an ordinary operation.
const BLOCKS_MAX: u64 = 16;
/// Number of blocks in each read of a full sweep.
const SWEEP_BLOCKS: u64 = 64;
/// Size in blocks of the region for long operations, which exceed the largest frame.
const LONG_REGION: u64 = REQUEST_BLOCKS_MAX;

/// A volume under test, with the block regions that the guests use.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The volume's id in the history.
    pub volume: VolumeId,
    /// The name under which the guest opens the volume at the export.
    pub name: String,
    /// The block ranges in use, as first block and count. The last range is for long operations.
    pub regions: Vec<(u64, u64)>,
}

impl Disk {
    /// Chooses regions at the volume's start, at its end, and across chunk boundaries.
    pub fn new(volume: VolumeId, name: &str, bytes: u64) -> Disk {
        let blocks = bytes / (SECTOR_BYTES * SECTORS_PER_BLOCK) as u64;
        let chunk = u64::from(BLOCKS_PER_CHUNK);
        assert!(blocks > 4 * LONG_REGION, "a volume of {bytes} bytes is too small");
        let mut regions = vec![(0, 32), (blocks - 32, 32)];
        // The first boundaries suffice, because further chunks behave the same.
        let borders = (1..=3).map(|k| k * chunk).filter(|border| border + 64 < blocks);
        regions.extend(borders.map(|border| (border - 24, 48)));
        regions.push((LONG_REGION, LONG_REGION));
        Disk {
            volume,
            name: name.to_string(),
            regions,
        }
    }
}

/// The export socket and attachment through which a volume is currently reached.
#[derive(Clone, Debug)]
pub struct Place {
    /// The export's socket.
    pub socket: PathBuf,
    /// Session number of the attachment. It increases whenever the export restarts.
    pub session: u32,
}

impl Place {
    /// Creates the record for one run of an export.
    pub fn new(socket: PathBuf, session: u32) -> Place {
        Place { socket, session }
    }
}

/// Command to a guest thread: run, pause or stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
enum Phase {
    Run,
    Pause,
    Stop,
}

/// State shared between a `Guest` handle and its thread.
struct Shared {
    disk: Disk,
    frontend: Frontend,
    ledger: Arc<Ledger>,
    place: Arc<Mutex<Place>>,
    phase: AtomicU8,
    is_idle: AtomicBool,
    /// Another client has taken the disk, so errors are expected from now on.
    is_fenced: AtomicBool,
    /// Number of completed operations.
    done: AtomicU64,
    /// Number of connections established.
    connections: AtomicU64,
    /// Set from outside to make the guest reconnect, because its connection has ended without the guest noticing.
    is_cut: AtomicBool,
    /// The guest does not reconnect after it loses its connection.
    once: bool,
}

impl Shared {
    fn place(&self) -> Place {
        self.place.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn is(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Acquire) == phase as u8
    }
}

/// A thread that generates I/O on one connection. Dropping the handle stops the thread.
pub struct Guest {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Guest {
    /// Starts a guest that issues I/O immediately.
    pub fn start(disk: Disk, ledger: Arc<Ledger>, place: Arc<Mutex<Place>>, rng: Rng) -> Guest {
        Guest::start_at(Frontend::Nbd, disk, ledger, place, rng)
    }

    /// Like `start`, with a choice of frontend.
    pub fn start_at(frontend: Frontend, disk: Disk, ledger: Arc<Ledger>, place: Arc<Mutex<Place>>, rng: Rng) -> Guest {
        Guest::spawn(frontend, disk, ledger, place, rng, false)
    }

    /// Starts a guest that never reconnects.
    pub fn start_once(disk: Disk, ledger: Arc<Ledger>, place: Arc<Mutex<Place>>, rng: Rng) -> Guest {
        Guest::spawn(Frontend::Nbd, disk, ledger, place, rng, true)
    }

    fn spawn(
        frontend: Frontend,
        disk: Disk,
        ledger: Arc<Ledger>,
        place: Arc<Mutex<Place>>,
        rng: Rng,
        once: bool,
    ) -> Guest {
        let shared = Arc::new(Shared {
            disk,
            frontend,
            ledger,
            place,
            phase: AtomicU8::new(Phase::Run as u8),
            is_idle: AtomicBool::new(false),
            is_fenced: AtomicBool::new(false),
            done: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            is_cut: AtomicBool::new(false),
            once,
        });
        let worker = Worker {
            shared: Arc::clone(&shared),
            rng,
            link: None,
            had_link: false,
            due: Instant::now(),
            waits_since: None,
        };
        Guest {
            shared,
            thread: Some(std::thread::spawn(move || worker.run())),
        }
    }

    /// Stops issuing requests. The guest is idle once all replies have arrived.
    pub fn pause(&self) {
        self.shared.is_idle.store(false, Ordering::Release);
        self.shared.phase.store(Phase::Pause as u8, Ordering::Release);
    }

    /// Resumes issuing requests.
    pub fn resume(&self) {
        self.shared.is_idle.store(false, Ordering::Release);
        self.shared.phase.store(Phase::Run as u8, Ordering::Release);
    }

    /// After `pause`: whether no request is in flight.
    pub fn is_idle(&self) -> bool {
        self.shared.is_idle.load(Ordering::Acquire)
    }

    /// Marks errors as expected from now on.
    pub fn expect_fence(&self) {
        self.shared.is_fenced.store(true, Ordering::Release);
    }

    /// Number of operations completed so far.
    pub fn done(&self) -> u64 {
        self.shared.done.load(Ordering::Acquire)
    }

    /// Number of connections established so far.
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(Ordering::Acquire)
    }

    /// Makes the guest reconnect, as QEMU does when a vhost-user socket closes.
    pub fn reconnect(&self) {
        self.shared.is_cut.store(true, Ordering::Release);
    }

    /// Whether the guest connects to its disk at `place`.
    pub fn is_at(&self, place: &Arc<Mutex<Place>>) -> bool {
        Arc::ptr_eq(&self.shared.place, place)
    }

    /// The protocol by which the guest reaches its disk.
    pub fn frontend(&self) -> Frontend {
        self.shared.frontend
    }

    /// The guest's disk.
    pub fn disk(&self) -> &Disk {
        &self.shared.disk
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.shared.phase.store(Phase::Stop as u8, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was already printed, and the run notices the lack of progress.
            let _ = thread.join();
        }
    }
}

struct Linked {
    connection: Link,
    session: u32,
    /// No request has been sent yet.
    is_new: bool,
    under_way: BTreeMap<u64, OpNumber>,
}

struct Worker {
    shared: Arc<Shared>,
    rng: Rng,
    link: Option<Linked>,
    had_link: bool,
    /// Time of the next request.
    due: Instant,
    /// Start of the current period in which the guest has work but gets no reply.
    waits_since: Option<Instant>,
}

impl Worker {
    fn run(mut self) {
        while !self.shared.is(Phase::Stop) {
            if self.shared.is(Phase::Pause) && self.link.as_ref().is_none_or(|link| link.under_way.is_empty()) {
                self.waits_since = None;
                self.shared.is_idle.store(true, Ordering::Release);
                std::thread::sleep(TURN);
                continue;
            }
            if self.link.is_none() && !self.connect() {
                std::thread::sleep(RECONNECT_PAUSE);
                continue;
            }
            if self.shared.is_cut.swap(false, Ordering::AcqRel) || self.turn().is_err() {
                self.lose();
            }
        }
        self.lose();
    }

    fn connect(&mut self) -> bool {
        if self.shared.once && self.had_link {
            return false;
        }
        self.waits_since.get_or_insert_with(Instant::now);
        let place = self.shared.place();
        let Ok(connection) = Link::open(self.shared.frontend, &place.socket, &self.shared.disk.name) else {
            return false;
        };
        self.shared.ledger.attached(place.session);
        self.had_link = true;
        self.shared.connections.fetch_add(1, Ordering::AcqRel);
        self.due = Instant::now();
        self.link = Some(Linked {
            connection,
            session: place.session,
            is_new: true,
            under_way: BTreeMap::new(),
        });
        true
    }

    fn lose(&mut self) {
        for number in self
            .link
            .take()
            .into_iter()
            .flat_map(|link| link.under_way.into_values())
        {
            self.shared.ledger.unanswered(number);
        }
    }

    /// Submits the requests that are due, and collects replies.
    fn turn(&mut self) -> io::Result<()> {
        let link = self.link.as_mut().expect("connected before");
        let has_moved = !self.shared.once && self.shared.place().session != link.session;
        // Guests are idle when they are moved on purpose. So if the session has changed while vhost-user requests are
        // in flight, the export has died and their replies will never come.
        let is_vhost = self.shared.frontend == Frontend::VhostUser;
        if has_moved && (is_vhost || link.under_way.is_empty()) {
            // Disconnect cleanly, so that the export releases the volume. This may fail if the export is gone.
            let _ = link.connection.submit(Command::Disconnect, 0, 0, &[]);
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        while !has_moved && self.shared.is(Phase::Run) && link.under_way.len() < DEPTH && self.due <= Instant::now() {
            let mut plan = Plan::draw(&mut self.rng, &self.shared.disk);
            // The first request on a connection must make the export attach the volume. A flush, or a read at the start
            // of the disk, might be served as a probe without an attachment, so draw again.
            let may_look = |plan: Plan| plan.kind == OpKind::Other || plan.kind == OpKind::Read && plan.place.0 == 0;
            while (link.is_new && may_look(plan)) || (is_vhost && plan.command == Command::Flush) {
                plan = Plan::draw(&mut self.rng, &self.shared.disk);
            }
            link.is_new = false;
            let volume = self.shared.disk.volume;
            let Some(number) = self.shared.ledger.call(link.session, volume, plan.kind, plan.place) else {
                break;
            };
            // Do not catch up on the requests that were skipped during a pause.
            self.due = self.due.max(Instant::now() - PACE) + self.rng.spread(PACE);
            self.waits_since.get_or_insert_with(Instant::now);
            let sent = plan.submit(volume, number, &mut link.connection);
            // Track the request even if the call failed, because it may have been sent anyway.
            link.under_way
                .insert(sent.as_ref().copied().unwrap_or(u64::MAX), number);
            sent?;
        }
        let Some(reply) = link.connection.poll(TURN)? else {
            return Ok(());
        };
        let number = link
            .under_way
            .remove(&reply.handle)
            .expect("only what was asked is answered");
        if reply.error != 0 {
            let fenced = self.shared.is_fenced.load(Ordering::Acquire);
            self.shared.ledger.failed(number, reply.error, fenced);
        } else {
            let now = Instant::now();
            let stalled = self.waits_since.map_or(Duration::ZERO, |since| now - since);
            self.waits_since = (!link.under_way.is_empty()).then_some(now);
            self.shared.ledger.done(number, reply.data, stalled);
            self.shared.done.fetch_add(1, Ordering::AcqRel);
        }
        Ok(())
    }
}

/// An I/O operation that a guest is about to issue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Plan {
    kind: OpKind,
    command: Command,
    place: Sectors,
}

impl Plan {
    fn draw(rng: &mut Rng, disk: &Disk) -> Plan {
        let per_block = SECTORS_PER_BLOCK as u64;
        let (long, short) = disk.regions.split_last().expect("a disk has regions");
        let is_long = rng.permille(8);
        // Some requests overwrite single blocks within the data of long writes. That fragments the devices, and so
        // makes the store move such blocks back among their neighbours (to their *homes*).
        let is_ageing = !is_long && rng.permille(200);
        let (first, count) = if is_long || is_ageing { *long } else { *rng.pick(short) };
        let short_max = if is_ageing { 1 } else { BLOCKS_MAX.min(count) };
        let blocks = rng.within(1, if is_long { count } else { short_max });
        let block = first + rng.below(count - blocks + 1);
        let mut place = (block * per_block, blocks * per_block);
        let kind_drawn = rng.weighted(&[36, 36, 12, 6, 6, 4]);
        let is_part = kind_drawn == 2 || (matches!(kind_drawn, 3 | 4) && rng.permille(300));
        if is_part {
            let from = rng.below(place.1);
            place = (place.0 + from, rng.within(1, place.1 - from));
        }
        let (kind, command) = match kind_drawn {
            0 => (OpKind::Read, Command::Read),
            2 if rng.permille(200) => (OpKind::Read, Command::Read),
            1 | 2 => {
                let fua = rng.permille(150);
                (OpKind::Write, Command::Write { fua })
            }
            3 => (OpKind::Zero, Command::Trim),
            4 => {
                let no_hole = rng.permille(500);
                (OpKind::Zero, Command::WriteZeroes { no_hole })
            }
            _ => (OpKind::Other, Command::Flush),
        };
        Plan { kind, command, place }
    }

    fn submit(&self, volume: VolumeId, number: OpNumber, connection: &mut Link) -> io::Result<u64> {
        let (sector, sectors) = self.place;
        let (offset, length) = match self.command {
            Command::Flush => (0, 0),
            _ => (sector * SECTOR_BYTES as u64, (sectors * SECTOR_BYTES as u64) as u32),
        };
        match self.command {
            Command::Write { .. } => {
                let data = fill(volume, sector, sectors as usize, number);
                connection.submit(self.command, offset, length, &data)
            }
            _ => connection.submit(self.command, offset, length, &[]),
        }
    }
}

/// Content observed in each block, by volume and block number.
pub type Held = BTreeMap<(VolumeId, u64), BlockContent>;

/// Reads all regions of a disk that guests use, and records them in the ledger and in `held`. Returns the time to the
/// first reply.
///
/// # Errors
/// The disk can't be read within `bound`, or a read fails.
pub fn sweep(
    disk: &Disk,
    ledger: &Ledger,
    place: &Place,
    bound: Duration,
    held: &mut Held,
) -> Result<Duration, Failure> {
    let begun = Instant::now();
    let left = || bound.saturating_sub(begun.elapsed()).max(Duration::from_millis(1));
    let mut connection = loop {
        match Connection::open(&place.socket, &disk.name) {
            Ok(connection) => break connection,
            Err(error) if begun.elapsed() >= bound => {
                let words = format!("volume {} can't be attached for {bound:?}: {error}", disk.name);
                return Err(Failure::new(FailureKind::Stall, words));
            }
            Err(_) => std::thread::sleep(RECONNECT_PAUSE),
        }
    };
    ledger.attached(place.session);
    let mut first = None;
    for (start, count) in &disk.regions {
        let mut block = *start;
        while block < start + count {
            let blocks = SWEEP_BLOCKS.min(start + count - block);
            let per_block = SECTORS_PER_BLOCK as u64;
            let sectors = (block * per_block, blocks * per_block);
            let number = ledger
                .call(place.session, disk.volume, OpKind::Read, sectors)
                .expect("nothing else is under way");
            let offset = sectors.0 * SECTOR_BYTES as u64;
            let length = (sectors.1 * SECTOR_BYTES as u64) as u32;
            match connection.ask(Command::Read, offset, length, &[], left()) {
                Ok(data) => ledger.done(number, data, Duration::ZERO),
                Err(error) => {
                    ledger.unanswered(number);
                    let kind = match error.kind() {
                        io::ErrorKind::Other => FailureKind::GuestError,
                        _ => FailureKind::Stall,
                    };
                    let words = format!(
                        "volume {}: a read of {length} bytes at {offset}, after {:?}: {error}",
                        disk.name,
                        begun.elapsed()
                    );
                    return Err(Failure::new(kind, words));
                }
            }
            first.get_or_insert_with(|| begun.elapsed());
            held.extend(
                ledger
                    .seen(number)
                    .into_iter()
                    .map(|(block, content)| ((disk.volume, block), content)),
            );
            block += blocks;
        }
    }
    Ok(first.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_operations_stay_within_their_regions_and_cover_every_command() {
        let disk = Disk::new(VolumeId(1), "v", 192 << 20);
        let mut rng = Rng::new(1);
        let mut kinds = BTreeMap::new();
        for _ in 0..20_000 {
            let plan = Plan::draw(&mut rng, &disk);
            let first = plan.place.0;
            let end = plan.place.0 + plan.place.1;
            assert!(first < end);
            let inside = disk
                .regions
                .iter()
                .any(|(start, count)| start * 8 <= first && end <= (start + count) * 8);
            assert!(inside, "{plan:?}");
            *kinds.entry(format!("{:?}", plan.command)).or_insert(0) += 1;
        }
        assert_eq!(kinds.len(), 7, "{kinds:?}");
        assert!(
            disk.regions
                .iter()
                .all(|(start, count)| (start + count) * 4096 <= 192 << 20)
        );
    }
}
