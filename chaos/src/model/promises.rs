//! The invariants (*promises*) of the replication model, checked by an observer that sees the entire state.

use std::fmt;

use super::state::{Cell, Device, Op, Phase, Set, State, Version, WRITE_QUORUM};

/// A violation of one of the replication protocol's guarantees.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Broken {
    /// Promise 1: an acknowledged write is not on a quorum of the members.
    Lost {
        /// The block that was written.
        block: u8,
        /// The version of the lost write.
        version: Version,
    },
    /// Promise 2: a read has returned something older than what was completed before it began.
    Stale {
        /// The block that was read.
        block: u8,
        /// The version that the read has returned.
        found: Version,
        /// The newest version that was completed before the read began.
        seen: Version,
    },
    /// Promise 2: an unacknowledged write of an older attachment became visible after a newer attachment had completed
    /// an operation on the block.
    Surfaced {
        /// The block that was read.
        block: u8,
        /// The version that the read has returned.
        found: Version,
        /// The newest version that was completed before the read began.
        seen: Version,
    },
    /// Promise 3: a write that was issued after a newer attachment had completed something was acknowledged.
    AcknowledgedLate {
        /// The holder that has acknowledged the write.
        holder: u8,
        /// The version of the write.
        version: Version,
    },
    /// Promise 4: if one particular member died, the serving holder could no longer read or write.
    Stuck {
        /// The holder that is stuck.
        holder: u8,
        /// The member whose death would stop the holder.
        dead: u8,
    },
    /// Promise 4: a holder could not complete its operations, although at most one member was dead and there was no
    /// other fault.
    Stalled {
        /// The holder that has stalled.
        holder: u8,
        /// The device that is dead.
        dead: Option<u8>,
    },
    /// A holder has proposed to admit a member that lacks an acknowledged write.
    Incomplete {
        /// The member to be admitted.
        device: u8,
        /// The version that the member lacks.
        version: Version,
    },
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Version::ZERO {
            return f.write_str("nothing");
        }
        write!(f, "({},{})", self.generation(), self.number())
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the letter that stands for `device` in reports.
pub fn device_name(device: u8) -> char {
    char::from(b'a' + device)
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Broken::Lost { block, version } => write!(
                f,
                "promise 1: {version} of block {block} was acknowledged, and fewer than a quorum of the in-sync members hold it"
            ),
            Broken::Stale { block, found, seen } => write!(
                f,
                "promise 2: a read of block {block} returned {found} although {seen} was completed before it began"
            ),
            Broken::Surfaced { block, found, seen } => write!(
                f,
                "promise 2: a read of block {block} returned {found}, which an older attachment had left open, although a newer \
                 one had completed an operation on {seen}"
            ),
            Broken::AcknowledgedLate { holder, version } => write!(
                f,
                "promise 3: {version} was acknowledged to h{holder}, who issued it after a newer attachment had completed an \
                 operation"
            ),
            Broken::Stuck { holder, dead } => write!(
                f,
                "promise 4: with {} dead, h{holder} could not read what it has acknowledged, or not write",
                device_name(dead)
            ),
            Broken::Stalled { holder, dead } => write!(
                f,
                "promise 4: {}all else well, h{holder} could not complete its operations",
                dead.map_or(String::new(), |dead| format!("with {} dead and ", device_name(dead)))
            ),
            Broken::Incomplete { device, version } => write!(
                f,
                "the admission of {} was proposed, and it lacks {version}, which was acknowledged",
                device_name(device)
            ),
        }
    }
}

impl State {
    /// Returns the version of the write that has produced the content of `cell`. A device may report an absent block
    /// with its floor as the version, and the floor may be the version of another block's discard. The content then
    /// stems from the newest discard of `block` up to that floor.
    pub fn worth(&self, block: u8, cell: Cell) -> Version {
        if !cell.is_absent() {
            return cell.version();
        }
        let up_to = (2_u64 << cell.version().0) - 1;
        let made = u64::from(self.watch.discards[block as usize]) & up_to;
        Version(made.checked_ilog2().unwrap_or(0) as u8)
    }

    /// Returns the version of `block` that is durable on `device`.
    pub fn durable_on(&self, device: &Device, block: u8) -> Version {
        match device.cells_on_disk[block as usize] {
            Cell::EMPTY => self.worth(block, Cell::absent(device.floor)),
            cell => self.worth(block, cell),
        }
    }

    /// Whether `device` durably has the content of `version`, or newer content. All discards count as the same content.
    fn has(&self, device: u8, block: u8, version: Version) -> bool {
        let device = self.device(device);
        let absent = device.cells_on_disk[block as usize].is_absent();
        self.durable_on(device, block) >= version || absent && self.is_discard(block, version)
    }

    fn is_discard(&self, block: u8, version: Version) -> bool {
        self.watch.discards[block as usize] & 1 << version.0 != 0
    }

    /// Records that holder `g` has completed an operation on `block` with `version`.
    fn completed(&mut self, g: u8, block: u8, version: Version) {
        let seen = &mut self.watch.seen[block as usize];
        let top = &mut self.watch.top[block as usize];
        *seen = (*seen).max(version);
        *top = (*top).max(g);
    }

    /// Returns the highest generation that has completed any operation.
    pub fn top(&self) -> u8 {
        self.watch.top.iter().copied().max().unwrap_or(0)
    }

    /// Records and checks the acknowledgement of a write.
    pub fn acknowledged(&mut self, g: u8, block: u8, version: Version, late: bool) -> Option<Broken> {
        let newest = &mut self.watch.acknowledged[block as usize];
        *newest = (*newest).max(version);
        self.completed(g, block, version);
        late.then_some(Broken::AcknowledgedLate { holder: g, version })
    }

    /// Records and checks the result of a read. `seen` and `top` are the newest completed version of the block, and the
    /// highest generation that had completed an operation on it, when the read began.
    pub fn returned(&mut self, g: u8, block: u8, cell: Cell, seen: Version, top: u8) -> Option<Broken> {
        self.completed(g, block, self.found(block, cell, seen));
        self.judge_read(block, cell, seen, top)
    }

    fn found(&self, block: u8, cell: Cell, seen: Version) -> Version {
        // All discards leave the same content. If the block was already absent, the read can't show which discard it
        // has seen, so it counts as having seen `seen`.
        let is_as_before = cell.is_absent() && (seen == Version::ZERO || self.is_discard(block, seen));
        if is_as_before { seen } else { self.worth(block, cell) }
    }

    /// Checks that a read may return `cell`, or write it back.
    pub fn judge_read(&self, block: u8, cell: Cell, seen: Version, top: u8) -> Option<Broken> {
        let found = self.found(block, cell, seen);
        if found < seen {
            Some(Broken::Stale { block, found, seen })
        } else if found > seen && found.generation() < top {
            Some(Broken::Surfaced { block, found, seen })
        } else {
            None
        }
    }

    /// Checks the invariants that must hold in every state.
    pub fn check(&self) -> Option<Broken> {
        for block in 0..super::state::BLOCKS as u8 {
            let version = self.watch.acknowledged[block as usize];
            let insync = self.meta.config.insync;
            let on = insync.filter(|d| self.has(d, block, version)).len();
            if on < WRITE_QUORUM.min(insync.len()) {
                return Some(Broken::Lost { block, version });
            }
        }
        self.check_progress()
    }

    /// Checks promise 4 for the newest holder: whichever of three members dies, the others can accept writes and serve
    /// reads.
    fn check_progress(&self) -> Option<Broken> {
        let g = self.meta.granted;
        let holder = self.holder(g);
        let insync = holder.config.insync;
        if holder.phase != Phase::Serving || holder.proposed.is_some() || insync.len() <= WRITE_QUORUM {
            return None;
        }
        for dead in insync.iter() {
            let left = insync.without(dead);
            for (block, newest) in holder.newest.iter().enumerate() {
                let readable = left.filter(|d| holder.known[d as usize][block].holds(newest.version()));
                let idle = holder.ops[block] == Op::Idle;
                if idle && (readable == Set::NONE || left.len() < WRITE_QUORUM) {
                    return Some(Broken::Stuck { holder: g, dead });
                }
            }
        }
        None
    }

    /// Checks that a device whose admission is proposed has all acknowledged writes. It may lack later ones, like any
    /// member, because from the proposal on writes need a quorum in both configurations.
    pub fn check_admitted(&self, device: u8) -> Option<Broken> {
        let lacks = |block: &u8| !self.has(device, *block, self.watch.acknowledged[*block as usize]);
        let block = (0..super::state::BLOCKS as u8).find(lacks)?;
        let version = self.watch.acknowledged[block as usize];
        Some(Broken::Incomplete { device, version })
    }
}
