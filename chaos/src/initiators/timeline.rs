//! Checks that a snapshot shows the hosts' registers and counters as they were at one instant between its request and
//! its response.
//!
//! These values only grow, so no search is needed. Each value in a snapshot bounds that instant from both sides. The
//! instant lies after the value was sent, after every observation of a lower value, and before every observation of a
//! higher one. A rollback lowers the values, and so begins a new timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use cairn_proto::time::Time;

use super::{BLOCKS, Completion, Io};

/// The register or the counter of the block with this index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Cell {
    Register(usize),
    Counter(usize),
}

/// The content of one snapshot, as far as it was read.
pub(crate) struct SnapshotContent {
    /// The time from the request to the response.
    pub(crate) span: RangeInclusive<Time>,
    /// The values of the register and of the counter, by block.
    pub(crate) blocks: BTreeMap<usize, (u64, u64)>,
}

impl SnapshotContent {
    fn cells(&self) -> impl Iterator<Item = (Cell, u64)> + '_ {
        let blocks = self.blocks.iter();
        blocks.flat_map(|(block, (register, counter))| cells_of(*block, *register, *counter))
    }
}

/// An observation that a register or counter had `value` at some instant within `span`.
struct Sight {
    cell: Cell,
    value: u64,
    span: RangeInclusive<Time>,
}

/// When the hosts have sent and seen each value.
#[derive(Default)]
pub(crate) struct Timeline {
    /// The start of the first attempt to write each value.
    sent: BTreeMap<(Cell, u64), Time>,
    sights: Vec<Sight>,
    /// The times at which the volume got another holder.
    holder_changes: Vec<Time>,
    /// The cells whose first value is unknown, because it could not be read from the snapshot of the rollback.
    unknown: BTreeSet<Cell>,
}

impl Timeline {
    pub(super) fn note_sent(&mut self, now: Time, io: Io) {
        if let Some(written) = written_by(io) {
            self.sent.entry(written).or_insert(now);
        }
    }

    /// Records the outcome of an attempt that has lasted for `span`.
    pub(super) fn note_completed(&mut self, span: RangeInclusive<Time>, io: Io, completion: &Completion) {
        match (io, completion) {
            (Io::Read(block), &Completion::Read(register, counter, _)) => {
                self.note_sights(cells_of(block, register, counter), &span)
            }
            (_, Completion::Written) => self.note_sights(written_by(io), &span),
            _ => {}
        }
    }

    pub(super) fn note_holder_change(&mut self, now: Time) {
        self.holder_changes.push(now);
    }

    fn note_sights(&mut self, cells: impl IntoIterator<Item = (Cell, u64)>, span: &RangeInclusive<Time>) {
        self.sights.extend(cells.into_iter().map(|(cell, value)| Sight {
            cell,
            value,
            span: span.clone(),
        }));
    }

    /// Whether a command has succeeded in this timeline.
    pub(crate) fn has_sights(&self) -> bool {
        !self.sights.is_empty()
    }

    /// Records that this timeline began at the time `at` with a rollback to `snapshot`. Call it after the last command,
    /// and before [`check_snapshot`](Self::check_snapshot).
    ///
    /// # Errors
    /// Describes a value that the hosts have seen, and that is neither that of the snapshot nor a later write.
    pub(crate) fn start_from(&mut self, snapshot: &SnapshotContent, at: Time) -> Result<(), String> {
        for (cell, first) in snapshot.cells() {
            let is_later = |value| value > first && self.sent.contains_key(&(cell, value));
            let mut values = self.sights.iter().filter(|it| it.cell == cell).map(|it| it.value);
            if let Some(value) = values.find(|value| *value != first && !is_later(*value)) {
                return Err(format!("{cell:?} was seen with {value}, and the snapshot has {first}"));
            }
            self.sent.insert((cell, first), at);
        }
        self.note_sights(snapshot.cells(), &(at..=at));
        let unread = (0..BLOCKS).filter(|block| !snapshot.blocks.contains_key(block));
        self.unknown = unread
            .flat_map(|block| [Cell::Register(block), Cell::Counter(block)])
            .collect();
        Ok(())
    }

    /// Checks `snapshot` against all commands, and against the snapshots that were checked before it.
    ///
    /// # Errors
    /// Describes two observations that contradict each other, or a value that no host has sent.
    pub(crate) fn check_snapshot(&mut self, snapshot: &SnapshotContent) -> Result<(), String> {
        let mut not_before = vec![(*snapshot.span.start(), "its request".to_string())];
        let mut not_after = vec![(*snapshot.span.end(), "its response".to_string())];
        for (cell, value) in snapshot.cells() {
            match self.sent.get(&(cell, value)) {
                Some(at) => not_before.push((*at, format!("its value {value} of {cell:?} was sent"))),
                None if value == 0 || self.unknown.contains(&cell) => {}
                None => return Err(format!("{cell:?} has the value {value}, which no host has sent")),
            }
            let sights = || self.sights.iter().filter(|it| it.cell == cell);
            let describe = |it: &Sight| format!("{cell:?} was seen with {}, and it has {value}", it.value);
            let lower = sights().filter(|it| it.value < value).max_by_key(|it| it.span.start());
            not_before.extend(lower.map(|it| (*it.span.start(), describe(it))));
            let higher = sights().filter(|it| it.value > value).min_by_key(|it| it.span.end());
            not_after.extend(higher.map(|it| (*it.span.end(), describe(it))));
        }
        self.note_sights(snapshot.cells(), &snapshot.span);
        match not_before.iter().max().zip(not_after.iter().min()) {
            Some((earliest, latest)) if earliest.0 > latest.0 => {
                Err(format!("its instant lies after {earliest:?}, but before {latest:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the names of the coverage counters that `snapshot` counts for, such as that it was taken during a write.
    pub(crate) fn cases_of(&self, snapshot: &SnapshotContent) -> impl Iterator<Item = &'static str> + use<> {
        let has_data = snapshot.cells().any(|(_, value)| value > 0);
        let meets_write = self.sent.values().any(|at| snapshot.span.contains(at));
        let meets_change = self.holder_changes.iter().any(|at| snapshot.span.contains(at));
        let cases = [
            ("host-snapshots-checked", true),
            ("host-snapshots-during-writes", meets_write),
            ("host-snapshots-during-holder-change", meets_change),
        ];
        cases
            .into_iter()
            .filter_map(move |(name, is_so)| (has_data && is_so).then_some(name))
    }
}

fn cells_of(block: usize, register: u64, counter: u64) -> [(Cell, u64); 2] {
    [(Cell::Register(block), register), (Cell::Counter(block), counter)]
}

/// Returns the cell that `io` changes if it succeeds, and the new value.
fn written_by(io: Io) -> Option<(Cell, u64)> {
    match io {
        Io::Write(block, value) => Some((Cell::Register(block), value)),
        Io::Increment(block, value) => Some((Cell::Counter(block), value + 1)),
        Io::Read(_) | Io::Scratch => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    /// Checks a snapshot with these registers. Block 0 was written from 10 s to 11 s, and block 1 from 20 s to 21 s.
    fn check(asked: u64, answered: u64, registers: [u64; 2]) -> Result<(), String> {
        let mut timeline = Timeline::default();
        for (block, sent) in [(0, 10), (1, 20)] {
            timeline.note_sent(at(sent), Io::Write(block, 1));
            timeline.note_completed(at(sent)..=at(sent + 1), Io::Write(block, 1), &Completion::Written);
        }
        timeline.check_snapshot(&SnapshotContent {
            span: at(asked)..=at(answered),
            blocks: registers.into_iter().map(|value| (value, 0)).enumerate().collect(),
        })
    }

    #[test]
    fn snapshot_may_show_any_instant_between_request_and_response() {
        for registers in [[0, 0], [1, 0], [1, 1]] {
            assert_eq!(check(5, 25, registers), Ok(()));
        }
    }

    #[test]
    fn reads_after_a_rollback_show_the_snapshot_or_a_later_write() {
        let check_read = |register| {
            let mut timeline = Timeline::default();
            timeline.note_sent(at(10), Io::Write(0, 7));
            timeline.note_completed(at(11)..=at(12), Io::Read(0), &Completion::Read(register, 0, None));
            let snapshot = SnapshotContent {
                span: at(1)..=at(2),
                blocks: [(0, (3, 0))].into(),
            };
            timeline.start_from(&snapshot, at(5))
        };
        assert_eq!((check_read(3), check_read(7)), (Ok(()), Ok(())));
        assert!(check_read(5).is_err(), "the rollback has undone that write");
        assert!(check_read(0).is_err(), "the snapshot has a later write");
    }

    #[test]
    fn snapshot_matching_no_instant_between_request_and_response_is_rejected() {
        assert!(check(12, 15, [0, 0]).is_err(), "it lacks an acknowledged write");
        assert!(check(12, 15, [1, 1]).is_err(), "it has a later write");
        assert!(check(5, 25, [0, 1]).is_err(), "it has only the second of two writes");
        assert!(check(5, 25, [2, 0]).is_err(), "it has a value that nobody wrote");
    }
}
