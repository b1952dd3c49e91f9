//! Room for a device that is a file. A file system finds room for a block only when it is written first, and may have
//! none left by then; a write that fails would end the device. So it has to promise room before anything is given out
//! there, and where it does not, the device is full for now.

use std::ops::Range;

use cairn_proto::time::Time;

use crate::store::limits::{ROOM_PAUSE, StoreLimits};
use crate::store::space::SpaceMap;

/// What the file system has promised.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// There is room for all blocks before it.
    promised: u64,
    /// Free blocks that a request waits for.
    needed: u64,
    /// When it is asked again, if it had no room when it was asked last.
    ask_at: Option<Time>,
}

impl Room {
    /// Whether the device is full because the file system is.
    fn is_refused(&self) -> bool {
        self.ask_at.is_some()
    }
}

/// Why room is asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RoomFor {
    /// The store is open.
    Use,
    /// A device that is being opened goes on with its log where it was, which may be far beyond what is used now.
    Opening,
}

impl SpaceMap {
    /// Nothing is given out but where there is room: what was used has it. Returns whether that is all of the device.
    pub(crate) fn limit_to_room(&mut self) -> bool {
        self.room.promised = self.zero_ahead.used_end();
        if self.room.promised >= self.allocator.space().end {
            return true;
        }
        self.set_end(self.room.promised);
        false
    }

    /// Free blocks for which there will be room when it is asked for, as far as is known.
    pub(crate) fn to_be_promised(&self) -> u64 {
        if self.room.is_refused() {
            0
        } else {
            self.allocator.beyond()
        }
    }

    /// A request waits for so many free blocks.
    pub(crate) fn note_needed(&mut self, blocks: u64) {
        self.room.needed = blocks;
    }

    /// Whether the file system may be asked for room now.
    pub(crate) fn may_ask_for_room(&self, now: Time) -> bool {
        let is_enough = self.room.promised >= self.allocator.space().end;
        !is_enough && self.room.ask_at.is_none_or(|at| at <= now)
    }

    /// Blocks for which room is to be promised now, the first ones first. `reserve` is what log, checkpoints and
    /// overwrites may need.
    pub(crate) fn room_wanted(&self, reserve: u64, limits: &StoreLimits, purpose: RoomFor) -> Option<Range<u64>> {
        let ahead = u64::from(limits.room_ahead_blocks);
        // Beside what comes next there is always room for the reserve.
        let missing = (reserve + ahead).max(self.room.needed).saturating_sub(self.free());
        let log = match purpose {
            RoomFor::Opening => self.log_end(),
            RoomFor::Use => 0,
        };
        let needed = log.max(self.zero_ahead.used_end() + ahead);
        let needed = needed.max(self.room.promised + missing);
        let more = (needed + ahead).min(self.allocator.space().end);
        (needed > self.room.promised).then_some(self.room.promised..more)
    }

    /// There is room for all blocks before `end`, of those that were `wanted`. Returns whether the device is full by
    /// this, and was not before.
    pub(crate) fn set_room(&mut self, now: Time, wanted: Range<u64>, end: u64) -> bool {
        let was_refused = self.room.is_refused();
        self.room.needed = 0;
        self.room.promised = end.clamp(wanted.start, self.allocator.space().end);
        self.room.ask_at = (self.room.promised < wanted.end).then(|| now + ROOM_PAUSE);
        self.set_end(self.room.promised);
        self.room.is_refused() && !was_refused
    }

    /// Gives back what the log has taken beyond the room that there is: its runs were taken before anybody knew how far
    /// that goes. Returns whether the places where it goes on have room.
    pub(crate) fn cut_log_to_room(&mut self) -> bool {
        self.cut_log(self.room.promised)
    }
}
