//! The fault-injecting disk as a state machine: it takes requests and the current time, and returns responses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{fmt, io};

use super::super::limits::SHIM_RULES_MAX;
use super::cache::{Cache, Cut, SECTOR, Taste};
use super::media::Media;
use super::rules::{Effect, Kind, Rule};
use crate::rng::Rng;

/// An I/O request to the simulated disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Reads a range of bytes.
    Read {
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        length: usize,
    },
    /// Writes a range of bytes.
    Write {
        /// Offset in bytes.
        offset: u64,
        /// The data.
        bytes: Vec<u8>,
    },
    /// Flushes all writes that were acknowledged before.
    Flush,
}

/// Error with which a request to the simulated disk fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trouble {
    /// EIO.
    Eio,
    /// ENOSPC.
    Enospc,
    /// EINVAL: the request is outside the device.
    Outside,
}

/// Result of a request to the simulated disk: the data read (empty for writes and flushes), or an error.
pub type Answer = Result<Vec<u8>, Trouble>;

/// Selects how the writes lost in a power cut are chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutBy {
    /// The choice depends on the shim's own seed and its history.
    Shim,
    /// The choice depends only on this seed.
    Seed(u64),
    /// All unflushed data is lost, which is the worst that a device may do.
    LoseAll,
}

/// `None` selects the shim's own seed.
impl From<Option<u64>> for CutBy {
    fn from(seed: Option<u64>) -> CutBy {
        seed.map_or(CutBy::Shim, CutBy::Seed)
    }
}

/// Counters of a simulated disk's requests and injected faults since it started.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counters {
    /// Reads that returned data.
    pub reads: u64,
    /// Writes that were acknowledged.
    pub writes: u64,
    /// Flushes that were acknowledged.
    pub flushes: u64,
    /// Requests that failed with EIO by a rule.
    pub eio: u64,
    /// Requests that failed with ENOSPC.
    pub enospc: u64,
    /// Requests that failed because the power is off.
    pub powerless: u64,
    /// Requests that were delayed.
    pub delayed: u64,
    /// Requests that got stuck.
    pub stuck: u64,
    /// Writes and flushes that were acknowledged but not performed.
    pub lost: u64,
    /// Writes that landed elsewhere.
    pub misdirected: u64,
    /// Writes of which one sector stayed as it was.
    pub stale: u64,
    /// Bits flipped by bit rot.
    pub rotten: u64,
    /// Power cuts.
    pub cuts: u64,
    /// Unflushed sectors that kept their newest content in a power cut.
    pub cut_kept: u64,
    /// Sectors that reverted to older content in a power cut.
    pub cut_lost: u64,
    /// Times that the device was wiped or swapped.
    pub replaced: u64,
    /// Requests that failed because the backing file did.
    pub broken: u64,
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "reads {} writes {} flushes {} eio {} enospc {} powerless {} delayed {} stuck {} lost {} misdirected {} stale {} rotten {} \
             cuts {} cut-kept {} cut-lost {} replaced {} broken {}",
            self.reads,
            self.writes,
            self.flushes,
            self.eio,
            self.enospc,
            self.powerless,
            self.delayed,
            self.stuck,
            self.lost,
            self.misdirected,
            self.stale,
            self.rotten,
            self.cuts,
            self.cut_kept,
            self.cut_lost,
            self.replaced,
            self.broken
        )
    }
}

/// The effect that the fault rules have on one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Normal,
    Fail(Trouble),
    Lose,
    Misdirect,
    Stale,
    Rot,
}

/// The time at which a delayed or stuck request resumes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Due {
    At(Instant),
    /// Not before the shim is healed.
    Healed,
}

struct Waiting<T> {
    request: Request,
    outcome: Outcome,
    ticket: T,
}

/// A simulated disk with a volatile cache and fault rules. `T` is the caller's tag for matching a response to its
/// request.
pub struct Disk<M, T> {
    cache: Cache<M>,
    powered: bool,
    rules: Vec<Rule>,
    waiting: BTreeMap<(Due, u64), Waiting<T>>,
    submitted: u64,
    rng: Rng,
    counters: Counters,
}

impl<M, T> fmt::Debug for Disk<M, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk")
            .field("powered", &self.powered)
            .field("rules", &self.rules)
            .field("waiting", &self.waiting.len())
            .finish_non_exhaustive()
    }
}

impl<M: Media, T> Disk<M, T> {
    /// Creates a disk that is powered on.
    pub fn new(media: M, seed: u64) -> Disk<M, T> {
        Disk {
            cache: Cache::new(media),
            powered: true,
            rules: Vec::new(),
            waiting: BTreeMap::new(),
            submitted: 0,
            rng: Rng::stream(seed, "shim"),
            counters: Counters::default(),
        }
    }

    /// Size in bytes.
    pub fn bytes(&self) -> u64 {
        self.cache.media().bytes()
    }

    /// Whether the disk is powered on.
    pub fn is_powered(&self) -> bool {
        self.powered
    }

    /// Returns the current counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Sectors that were written and not flushed.
    pub fn unflushed(&self) -> u64 {
        self.cache.unflushed()
    }

    /// Number of requests that have no response yet.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The active rules.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Submits a request. Returns the response if it is immediate. Otherwise it comes from [`Disk::due`],
    /// [`Disk::heal`] or [`Disk::power_cut`].
    pub fn submit(&mut self, now: Instant, request: Request, ticket: T) -> Option<(T, Answer)> {
        self.submit_after(now, Duration::ZERO, request, ticket)
    }

    /// Like `submit`, for a request that takes at least `least`.
    pub fn submit_after(&mut self, now: Instant, least: Duration, request: Request, ticket: T) -> Option<(T, Answer)> {
        if !self.powered {
            self.counters.powerless += 1;
            return Some((ticket, Err(Trouble::Eio)));
        }
        let Some(touched) = self.touched(&request) else {
            return Some((ticket, Err(Trouble::Outside)));
        };
        let (wait, stuck, outcome) = self.judge(&request, &touched);
        let delayed = !wait.is_zero();
        let wait = wait.max(least);
        if !stuck && wait.is_zero() {
            return Some((ticket, self.carry_out(request, outcome)));
        }
        let due = if stuck {
            self.counters.stuck += 1;
            Due::Healed
        } else {
            self.counters.delayed += u64::from(delayed);
            Due::At(now + wait)
        };
        self.submitted += 1;
        let waiting = Waiting {
            request,
            outcome,
            ticket,
        };
        self.waiting.insert((due, self.submitted), waiting);
        None
    }

    /// The bytes that a request touches; `None` when they are not within the device.
    fn touched(&self, request: &Request) -> Option<Range<u64>> {
        let (offset, length) = match request {
            Request::Read { offset, length } => (*offset, *length as u64),
            Request::Write { offset, bytes } => (*offset, bytes.len() as u64),
            Request::Flush => return Some(0..0),
        };
        let end = offset.checked_add(length).filter(|end| *end <= self.bytes())?;
        Some(offset..end)
    }

    fn judge(&mut self, request: &Request, touched: &Range<u64>) -> (Duration, bool, Outcome) {
        let kind = match request {
            Request::Read { .. } => Kind::Read,
            Request::Write { .. } => Kind::Write,
            Request::Flush => Kind::Flush,
        };
        let mut wait = Duration::ZERO;
        let mut stuck = false;
        let mut outcome = Outcome::Normal;
        for rule in &mut self.rules {
            let decided = outcome != Outcome::Normal;
            let makes = match rule.effect {
                Effect::Delay { .. } | Effect::Stick => None,
                Effect::Eio => Some(Outcome::Fail(Trouble::Eio)),
                Effect::Enospc => Some(Outcome::Fail(Trouble::Enospc)),
                Effect::Lose => Some(Outcome::Lose),
                Effect::Misdirect => Some(Outcome::Misdirect),
                Effect::Stale => Some(Outcome::Stale),
                Effect::Rot => Some(Outcome::Rot),
            };
            // The first rule that decides the request's outcome wins. A rule that would have no effect is not used up.
            if (decided && makes.is_some()) || !rule.strikes(kind, touched, &mut self.rng) {
                continue;
            }
            match rule.effect {
                Effect::Delay { fixed, jitter } => wait += fixed + self.rng.span(Duration::ZERO, jitter),
                Effect::Stick => stuck = true,
                _ => outcome = makes.expect("all others decide"),
            }
        }
        self.rules.retain(Rule::lives);
        (wait, stuck, outcome)
    }

    fn carry_out(&mut self, request: Request, outcome: Outcome) -> Answer {
        match outcome {
            Outcome::Fail(trouble) => {
                match trouble {
                    Trouble::Enospc => self.counters.enospc += 1,
                    Trouble::Eio | Trouble::Outside => self.counters.eio += 1,
                }
                return Err(trouble);
            }
            Outcome::Lose => {
                self.counters.lost += 1;
                return Ok(Vec::new());
            }
            Outcome::Normal | Outcome::Misdirect | Outcome::Stale | Outcome::Rot => {}
        }
        self.do_it(request, outcome).map_err(|_| {
            self.counters.broken += 1;
            Trouble::Eio
        })
    }

    fn do_it(&mut self, request: Request, outcome: Outcome) -> io::Result<Vec<u8>> {
        match request {
            Request::Read { offset, length } => {
                if outcome == Outcome::Rot && length > 0 {
                    let at = offset + self.rng.below(length as u64);
                    self.rot_at(at)?;
                }
                let mut bytes = vec![0; length];
                self.cache.read(offset, &mut bytes)?;
                self.counters.reads += 1;
                Ok(bytes)
            }
            Request::Write { offset, bytes } => {
                let at = match outcome {
                    Outcome::Misdirect => self.elsewhere(offset, bytes.len() as u64),
                    _ => offset,
                };
                match outcome {
                    Outcome::Stale => self.write_but_one_sector(at, &bytes)?,
                    _ => self.cache.write(at, &bytes)?,
                }
                self.counters.writes += 1;
                Ok(Vec::new())
            }
            Request::Flush => {
                self.cache.flush()?;
                self.counters.flushes += 1;
                Ok(Vec::new())
            }
        }
    }

    /// Chooses another offset for a misdirected write, or the same one if there is no other.
    fn elsewhere(&mut self, offset: u64, length: u64) -> u64 {
        let places = self.bytes() / length.max(1);
        if length == 0 || places < 2 {
            return offset;
        }
        self.counters.misdirected += 1;
        let own = offset / length;
        (own + 1 + self.rng.below(places - 1)) % places * length
    }

    /// Performs a write, except for one of its sectors.
    fn write_but_one_sector(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let sector = SECTOR as u64;
        let first = offset / sector;
        let end = (offset + bytes.len() as u64).div_ceil(sector);
        if first == end {
            return Ok(());
        }
        let start = (first + self.rng.below(end - first)) * sector;
        let within = |at: u64| at.saturating_sub(offset).min(bytes.len() as u64) as usize;
        let before = within(start);
        let after = within(start + sector);
        self.cache.write(offset, &bytes[..before])?;
        self.cache.write(offset + after as u64, &bytes[after..])?;
        self.counters.stale += 1;
        Ok(())
    }

    /// Flips a bit of the byte `at`, in the cache or on the media.
    fn rot_at(&mut self, at: u64) -> io::Result<()> {
        let start = at / SECTOR as u64 * SECTOR as u64;
        let mut sector = [0; SECTOR];
        self.cache.read(start, &mut sector)?;
        sector[(at - start) as usize] ^= 1 << self.rng.below(8);
        self.cache.media_mut().write(start, &sector)?;
        self.cache.drop_sector(start / SECTOR as u64);
        self.counters.rotten += 1;
        Ok(())
    }

    /// Returns the responses of the requests that are due.
    pub fn due(&mut self, now: Instant) -> Vec<(T, Answer)> {
        let later = self.waiting.split_off(&(Due::At(now), u64::MAX));
        let due = std::mem::replace(&mut self.waiting, later);
        self.finish(due)
    }

    /// The time at which the next waiting request is due.
    pub fn next_due(&self) -> Option<Instant> {
        match self.waiting.first_key_value() {
            Some(((Due::At(at), _), _)) => Some(*at),
            _ => None,
        }
    }

    /// Adds a rule, which applies from the next request on.
    ///
    /// # Errors
    /// There are too many rules.
    pub fn add(&mut self, rule: Rule) -> Result<(), String> {
        if self.rules.len() >= SHIM_RULES_MAX {
            return Err(format!("there are {SHIM_RULES_MAX} rules: heal first"));
        }
        self.rules.push(rule);
        Ok(())
    }

    /// Removes all rules, and completes the waiting requests in order. The power state and existing damage remain.
    pub fn heal(&mut self) -> Vec<(T, Answer)> {
        self.rules.clear();
        let waiting = std::mem::take(&mut self.waiting);
        self.finish(waiting)
    }

    fn finish(&mut self, waiting: BTreeMap<(Due, u64), Waiting<T>>) -> Vec<(T, Answer)> {
        let done = waiting.into_values().map(|one| {
            let answer = self.carry_out(one.request, one.outcome);
            (one.ticket, answer)
        });
        done.collect()
    }

    /// Cuts the power. Unflushed writes, including those in flight, are kept, lost or torn. All requests fail with EIO
    /// until [`Disk::power_on`]. Returns the cut's statistics, and the responses of the waiting requests.
    ///
    /// # Errors
    /// The backing file fails.
    pub fn power_cut(&mut self, by: CutBy) -> Result<(Cut, Vec<(T, Answer)>), String> {
        let mut of_seed = match by {
            CutBy::Seed(seed) => Some(Rng::stream(seed, "power cut")),
            CutBy::Shim | CutBy::LoseAll => None,
        };
        let waiting = std::mem::take(&mut self.waiting);
        let mut answers = Vec::new();
        let mut failed = Ok(());
        for one in waiting.into_values() {
            // A write in flight may partly reach the medium, like a write in the cache.
            if let (Request::Write { offset, bytes }, Outcome::Normal) = (&one.request, one.outcome) {
                failed = failed.and(self.cache.write(*offset, bytes));
            }
            answers.push((one.ticket, Err(Trouble::Eio)));
        }
        let rng = of_seed.as_mut().unwrap_or(&mut self.rng);
        let taste = match by {
            CutBy::LoseAll => Taste::LoseAll,
            CutBy::Shim | CutBy::Seed(_) => Taste::draw(rng),
        };
        let cut = failed.and_then(|()| self.cache.cut(taste, rng));
        self.powered = false;
        self.counters.cuts += 1;
        let cut = cut.map_err(|error| format!("the backing file failed in the middle of a power cut: {error}"))?;
        self.counters.cut_kept += cut.kept;
        self.counters.cut_lost += cut.lost;
        Ok((cut, answers))
    }

    /// Restores the power.
    pub fn power_on(&mut self) {
        self.powered = true;
    }

    /// Makes all that was written durable, whatever the rules say.
    ///
    /// # Errors
    /// The backing file fails.
    pub fn settle(&mut self) -> io::Result<()> {
        self.cache.flush()
    }

    /// Flips `bits` bits of written data, within `range` if one is given. Returns the number flipped, which is zero if
    /// there is no data.
    ///
    /// # Errors
    /// The backing file fails.
    pub fn rot(&mut self, bits: u64, range: Option<Range<u64>>) -> io::Result<u64> {
        self.cache.flush()?;
        let range = range.unwrap_or(0..self.bytes());
        let all = self.cache.media().data()?;
        let extents = all
            .into_iter()
            .map(|extent| extent.start.max(range.start)..extent.end.min(range.end));
        let extents: Vec<Range<u64>> = extents.filter(|extent| !extent.is_empty()).collect();
        let total: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        if total == 0 {
            return Ok(0);
        }
        for _ in 0..bits {
            let mut left = self.rng.below(total);
            for extent in &extents {
                let length = extent.end - extent.start;
                if left < length {
                    self.rot_at(extent.start + left)?;
                    break;
                }
                left -= length;
            }
        }
        Ok(bits)
    }

    /// Erases the whole device.
    ///
    /// # Errors
    /// The backing file fails.
    pub fn wipe(&mut self) -> io::Result<()> {
        self.cache.forget();
        self.counters.replaced += 1;
        self.cache.media_mut().wipe()
    }

    /// Replaces the media. Returns the old media, on which all writes are durable.
    ///
    /// # Errors
    /// The backing file fails. Nothing is swapped then.
    pub fn swap(&mut self, media: M) -> io::Result<M> {
        self.cache.flush()?;
        self.counters.replaced += 1;
        Ok(std::mem::replace(self.cache.media_mut(), media))
    }
}

#[cfg(test)]
mod tests;
