//! A guest that writes random blocks all over a large volume, and checks every block that it reads.
//!
//! It never has two operations in flight on one block. A read must therefore return the last acknowledged write, or a
//! later one that was never answered, and its result becomes the expected content. This takes a few bytes per block,
//! whereas a [ledger](crate::live::ledger) keeps complete histories.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairn_proto::collections::Map;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::rng::Rng;
use cairn_testkit::wait::wait_until;

use crate::checker::pattern::{self, SECTORS_PER_BLOCK, Writer, ZEROES};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::IO_BOUND;
use crate::live::stop;

/// Maximum number of operations in flight.
const DEPTH: usize = 64;
/// Poll timeout of a guest that only waits for replies. With shorter timeouts, 200 guests would starve the cluster.
const TURN: Duration = Duration::from_millis(500);
/// Interval between two polls of a load.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// Maximum backlog, measured in time, that a guest makes up in a burst after it has fallen behind its write rate.
const BURST: Duration = Duration::from_millis(20);
/// Number of writes for each read under load.
const WRITES_PER_READ: u64 = 8;
/// A verification reads each newly written block. For every this many of them, it also reads one block that was written
/// at any time, and one random block.
const NEW_PER_SAMPLE: usize = 16;

/// Stop flag and write counter shared by the guests of one workload.
#[derive(Debug, Default)]
pub struct Load {
    is_over: AtomicBool,
    writes: AtomicU64,
}

impl Load {
    /// The writes that were acknowledged so far.
    pub fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Lets the guests work until `is_enough` holds.
    ///
    /// # Errors
    /// A guest has stopped, or a signal has requested a stop.
    pub fn wait(&self, mut is_enough: impl FnMut() -> bool) -> Result<(), Failure> {
        while !is_enough() {
            stop::check()?;
            if self.is_over.load(Ordering::Relaxed) {
                return Err(Failure::new(FailureKind::GuestError, "a guest has lost its connection"));
            }
            std::thread::sleep(LOOK_PAUSE);
        }
        Ok(())
    }

    /// Lets the guests work for `span`.
    ///
    /// # Errors
    /// A guest has stopped, or a signal has requested a stop.
    pub fn wait_for(&self, span: Duration) -> Result<(), Failure> {
        let end = Instant::now() + span;
        self.wait(|| Instant::now() >= end)
    }
}

/// Runs `beside` while each guest writes at most `rate` blocks per second. All guests stop when a connection breaks.
///
/// # Errors
/// The failure of a guest, or else the error of `beside`.
pub fn under_load<T>(
    guests: &mut [Guest],
    rate: u32,
    beside: impl FnOnce(&Load) -> Result<T, Failure>,
) -> Result<T, Failure> {
    /// Guard that stops the workload when dropped, including during a panic.
    struct Ends<'a>(&'a Load);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.is_over.store(true, Ordering::Relaxed);
        }
    }
    let load = &Load::default();
    std::thread::scope(|scope| {
        let work = |guest: &mut Guest| {
            let _ends = Ends(load);
            guest.work(load, Duration::from_secs(1) / rate)
        };
        let threads: Vec<_> = guests.iter_mut().map(|it| scope.spawn(move || work(it))).collect();
        let result = (Ends(load), beside(load)).1;
        let mut seen = threads.into_iter().map(|it| it.join().expect("guests do not panic"));
        seen.try_for_each(|seen| seen).and(result)
    })
}

/// A self-checking guest of one volume. It keeps its expected block contents across reconnects.
pub struct Guest {
    /// The volume's name.
    pub name: String,
    volume: VolumeId,
    blocks: u64,
    rng: Rng,
    connection: Option<Connection>,
    /// The operations in flight, by handle: the block, and the writer unless it is a read.
    under_way: BTreeMap<u64, (u64, Option<Writer>)>,
    /// The writer of each written block. All other blocks are zeroes.
    known: Map<u64, Writer>,
    /// For each block, the writes since its last known content that never got a reply. Each may have taken effect.
    unanswered: Map<u64, Vec<Writer>>,
    /// The target block of each write, in order. A write's position in this list, counted from 1, is its [`Writer`]
    /// number.
    written: Vec<u64>,
    /// Number of entries of `written` that were verified.
    verified: usize,
    /// Start of the current wait without any reply.
    waits_since: Instant,
    /// The longest wait without any reply, excluding the first replies after an attach.
    pub longest_stall: Duration,
}

impl Guest {
    /// Creates an unconnected guest for a volume that holds only zeroes.
    pub fn new(name: &str, volume: VolumeId, bytes: u64, seed: u64) -> Guest {
        Guest {
            name: name.to_string(),
            volume,
            blocks: bytes / BLOCK_BYTES as u64,
            rng: Rng::stream(seed, name),
            connection: None,
            under_way: BTreeMap::new(),
            known: Map::default(),
            unanswered: Map::default(),
            written: Vec::new(),
            verified: 0,
            waits_since: Instant::now(),
            longest_stall: Duration::ZERO,
        }
    }

    /// Connects to an export, and waits for the replies to one write and one read. The read targets the block that was
    /// written last, where members most likely differ. An older connection stays open until then, as in a live
    /// migration.
    ///
    /// # Errors
    /// A reply is wrong, or does not arrive in time.
    pub fn attach(&mut self, socket: &Path) -> Result<(), Failure> {
        let _older = self.connection.take();
        let mut opened = Err(io::ErrorKind::TimedOut.into());
        wait_until(IO_BOUND, || {
            opened = Connection::open(socket, &self.name);
            opened.is_ok() || cairn_testkit::signals::asked().is_some()
        });
        self.connection = Some(opened.map_err(|error| self.failure(FailureKind::Stall, error))?);
        let longest_stall = self.longest_stall;
        let last = self.written.last().copied().unwrap_or(self.blocks - 1);
        self.submit(last, false)?;
        let block = self.rng.below(self.blocks);
        self.submit(block, true)?;
        self.drain()?;
        self.longest_stall = longest_stall;
        self.expect_connected()
    }

    /// Disconnects cleanly from the export.
    pub fn detach(&mut self) {
        self.connection = None;
    }

    /// Checks that the guest is still connected.
    ///
    /// # Errors
    /// The connection has broken.
    pub fn expect_connected(&self) -> Result<(), Failure> {
        let broken = || self.failure(FailureKind::GuestError, "the export has closed the connection");
        self.connection.as_ref().map(drop).ok_or_else(broken)
    }

    /// Reads all blocks that were written since the last call, and a sample of all others.
    ///
    /// # Errors
    /// A reply is wrong, or does not arrive in time.
    pub fn verify(&mut self) -> Result<(), Failure> {
        for position in std::mem::replace(&mut self.verified, self.written.len())..self.written.len() {
            let mut blocks = vec![self.written[position]];
            if position % NEW_PER_SAMPLE == 0 {
                blocks.extend([*self.rng.pick(&self.written), self.rng.below(self.blocks)]);
            }
            for block in blocks {
                while self.under_way.len() >= DEPTH {
                    self.receive(TURN)?;
                }
                self.submit(block, false)?;
            }
        }
        self.drain()?;
        self.expect_connected()
    }

    fn work(&mut self, load: &Load, interval: Duration) -> Result<(), Failure> {
        // Stagger the writes of guests that start at the same time.
        let mut due = Instant::now() + self.rng.span(Duration::ZERO, interval);
        while self.connection.is_some() && !load.is_over.load(Ordering::Relaxed) {
            let now = Instant::now();
            if due <= now && self.under_way.len() < DEPTH {
                due = due.max(now - BURST) + interval;
                let block = self.rng.below(self.blocks);
                self.submit(block, true)?;
                if self.rng.chance(1, WRITES_PER_READ) {
                    let block = *self.rng.pick(&self.written);
                    self.submit(block, false)?;
                }
            } else if self.under_way.is_empty() {
                std::thread::sleep(due - now);
            } else {
                let is_full = self.under_way.len() >= DEPTH;
                let is_write = self.receive(if is_full { TURN } else { due - now })?;
                load.writes.fetch_add(is_write.into(), Ordering::Relaxed);
            }
        }
        self.drain()
    }

    /// Sends a write or a read, unless the block is in use.
    fn submit(&mut self, block: u64, is_write: bool) -> Result<(), Failure> {
        let is_in_use = self.under_way.values().any(|(other, _)| *other == block);
        let Some(connection) = self.connection.as_mut().filter(|_| !is_in_use) else {
            return Ok(());
        };
        if self.under_way.is_empty() {
            self.waits_since = Instant::now();
        }
        let offset = block * BLOCK_BYTES as u64;
        let length = BLOCK_BYTES as u32;
        let writer = is_write.then(|| {
            self.written.push(block);
            self.written.len() as Writer
        });
        let sent = match writer {
            Some(writer) => {
                let data = pattern::fill(self.volume, offset / SECTOR_BYTES as u64, SECTORS_PER_BLOCK, writer);
                connection.submit(Command::Write { fua: false }, offset, length, &data)
            }
            None => connection.submit(Command::Read, offset, length, &[]),
        };
        // Track the request even if the call failed, because it may have been sent anyway.
        let handle = sent.as_ref().copied().unwrap_or(u64::MAX);
        self.under_way.insert(handle, (block, writer));
        sent.map(drop).or_else(|error| self.lose(&error))
    }

    fn drain(&mut self) -> Result<(), Failure> {
        while !self.under_way.is_empty() {
            self.receive(TURN)?;
        }
        Ok(())
    }

    /// Waits at most `bound` for one reply. Returns whether it acknowledged a write.
    fn receive(&mut self, bound: Duration) -> Result<bool, Failure> {
        let reply = match self.connection.as_mut().expect("something is under way").poll(bound) {
            Ok(Some(reply)) => reply,
            Ok(None) if self.waits_since.elapsed() < IO_BOUND => return stop::check().map(|()| false),
            Ok(None) => return Err(self.failure(FailureKind::Stall, format!("no answer for {IO_BOUND:?}"))),
            Err(error) => return self.lose(&error).map(|()| false),
        };
        let waited = std::mem::replace(&mut self.waits_since, Instant::now()).elapsed();
        self.longest_stall = self.longest_stall.max(waited);
        let (block, writer) = self.under_way.remove(&reply.handle).expect("it was requested");
        if reply.error != 0 {
            let message = format!("error {} for block {block}", reply.error);
            return Err(self.failure(FailureKind::GuestError, message));
        }
        let holds = writer.map_or_else(|| self.check(block, &reply.data), Ok)?;
        self.unanswered.remove(&block);
        if holds != ZEROES {
            self.known.insert(block, holds);
        }
        Ok(writer.is_some())
    }

    /// Checks that `block` may hold this content, and returns its writer.
    fn check(&self, block: u64, content: &[u8]) -> Result<Writer, Failure> {
        let sectors = content.chunks(SECTOR_BYTES).zip(block * SECTORS_PER_BLOCK as u64..);
        let writers = sectors.map(|(content, sector)| pattern::writer_of(self.volume, sector, content));
        let writers: Result<Vec<Writer>, String> = writers.collect();
        let writers = writers.map_err(|message| self.failure(FailureKind::Data, message))?;
        let known = self.known.get(&block).copied().unwrap_or(ZEROES);
        let unanswered = self.unanswered.get(&block).map_or(&[][..], Vec::as_slice);
        let found = writers[0];
        if writers.iter().all(|writer| *writer == found) && (found == known || unanswered.contains(&found)) {
            return Ok(found);
        }
        let message = format!("block {block} has sectors of writes {writers:?}, not of {known} or {unanswered:?}");
        Err(self.failure(FailureKind::Data, message))
    }

    fn lose(&mut self, error: &io::Error) -> Result<(), Failure> {
        self.connection = None;
        for (block, writer) in std::mem::take(&mut self.under_way).into_values() {
            self.unanswered.entry(block).or_default().extend(writer);
        }
        match error.kind() {
            io::ErrorKind::WouldBlock => Err(self.failure(FailureKind::Stall, "the export takes no requests")),
            _ => Ok(()),
        }
    }

    fn failure(&self, kind: FailureKind, message: impl std::fmt::Display) -> Failure {
        Failure::new(kind, format!("volume {}: {message}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_holds_last_acknowledged_or_a_pending_write() {
        let mut guest = Guest::new("v", VolumeId(1), 1 << 20, 1);
        let of = |writer| pattern::fill(VolumeId(1), 24, SECTORS_PER_BLOCK, writer).to_vec();
        guest.known.insert(3, 5);
        guest.under_way.insert(1, (3, Some(6)));
        guest.lose(&io::ErrorKind::UnexpectedEof.into()).unwrap();
        assert_eq!(guest.check(3, &of(5)).unwrap(), 5);
        assert_eq!(guest.check(3, &of(6)).unwrap(), 6);
        assert_eq!(guest.check(4, &[0; BLOCK_BYTES]).unwrap(), ZEROES);
        let torn = [&of(5)[..SECTOR_BYTES], &of(6)[SECTOR_BYTES..]].concat();
        for (block, content) in [(3, of(4)), (3, vec![0; BLOCK_BYTES]), (3, torn), (4, of(5))] {
            assert_eq!(guest.check(block, &content).unwrap_err().kind, FailureKind::Data);
        }
    }
}
