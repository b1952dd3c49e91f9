//! The order of a session's requests on its two lanes. DESIGN.md, "The bulk lane", specifies the protocol.
//!
//! Each lane delivers its frames in order, but the lanes are independent of each other. That lets a small read pass a
//! long write. A seal, a join or a table of views must not pass a write, nor be passed (rule BL1). For those the
//! client's [`LaneSender`] inserts an [`After`], at which the device's [`LaneReceiver`] stops one lane until the other
//! has caught up.
//!
//! Both count only the frames that the state machines see, and begin at the session's `LaneRequest`.

use crate::limits::BULK_BYTES_MIN;
use crate::message::{After, Message};
use crate::planted::Planted;

/// One of the two ordered streams of frames between a client and a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// The session's own channel or connection.
    Main,
    /// A channel of a bulk connection.
    Bulk,
}

impl Lane {
    /// Returns the lane that `message` takes in a session that has both.
    #[inline]
    pub fn of(message: &Message) -> Lane {
        match message.data_bytes() >= BULK_BYTES_MIN {
            true => Lane::Bulk,
            false => Lane::Main,
        }
    }

    /// Returns the session's other lane.
    pub fn other(self) -> Lane {
        match self {
            Lane::Main => Lane::Bulk,
            Lane::Bulk => Lane::Main,
        }
    }
}

/// Whether the request `message`, or the response to it, may belong on the bulk lane.
#[inline]
pub fn needs_bulk_lane(message: &Message) -> bool {
    match message {
        Message::Read(read) => read.range.bytes() >= BULK_BYTES_MIN,
        Message::ReadSnapshot(read) => read.range.bytes() >= BULK_BYTES_MIN,
        _ => Lane::of(message) == Lane::Bulk,
    }
}

/// Whether a client's `message` must keep its place among all frames of its session.
fn is_ordered(message: &Message) -> bool {
    use Message as M;
    match message {
        // The device itself runs these in any order. The versions of blocks decide between them, and a holder does not
        // rely on a member for a block whose write it awaits.
        M::Write(_) | M::Copy(_) | M::CopyHole(_) | M::Fetch(_) | M::Read(_) | M::Collect(_) => false,
        // These neither depend on a write in flight nor change how one is handled.
        M::Ping(_) | M::Echo(_) | M::Confirm(_) | M::ReadSnapshot(_) | M::CollectSnapshot(_) => false,
        M::Hello(_) | M::Incarnation(_) | M::Seal(_) | M::Describe(_) | M::Join(_) | M::Release(_) => true,
        M::Views(_) | M::TestOnly(_) => true,
        // A client's state machine sends none of these.
        M::Credit(_) | M::Close(_) | M::Invite(_) | M::Accept(_) | M::Switch(_) | M::Bulk(_) => true,
        M::LaneRequest(_) | M::LaneOffer(_) | M::LaneReady(_) | M::After(_) | M::Pong(_) | M::Echoed(_) => true,
        M::Stopping(_) | M::Sealed(_) | M::Joined(_) | M::Confirmed(_) | M::Released(_) | M::Described(_) => true,
        M::Viewed(_) | M::Durable(_) | M::ReadAnswer(_) | M::Collected(_) | M::Damaged(_) | M::Failed(_) => true,
    }
}

/// The client's counts of the frames that it has sent. All arrays are indexed by [`Lane`].
#[derive(Clone, Default, Debug)]
pub struct LaneSender {
    sent: [u64; 2],
    /// The value of `sent` after the last ordered frame.
    through_ordered: [u64; 2],
    /// The last `After` that was sent.
    announced: [u64; 2],
    planted: Planted,
}

impl LaneSender {
    /// Creates a sender that has the bug `planted`, if that is a bug of this type.
    pub fn with_bug(planted: Planted) -> LaneSender {
        LaneSender {
            planted,
            ..LaneSender::default()
        }
    }

    /// Counts `message`, which is about to be sent on `lane`. Returns the frame to send before it on the same lane, if
    /// one is needed.
    #[inline]
    pub fn send(&mut self, lane: Lane, message: &Message) -> Option<After> {
        let (own, other) = (lane as usize, lane.other() as usize);
        self.sent[own] += 1;
        let frames = if is_ordered(message) {
            self.through_ordered[own] = self.sent[own];
            self.sent[other]
        } else {
            self.through_ordered[other]
        };
        (frames > self.announced[own] && !self.planted.is(Planted::AfterOmitted)).then(|| {
            self.announced[own] = frames;
            After { frames }
        })
    }
}

/// The device's counts of the frames that it has handled. All arrays are indexed by [`Lane`].
#[derive(Clone, Default, Debug)]
pub struct LaneReceiver {
    handled: [u64; 2],
    /// The last `After` that was received.
    awaited: [u64; 2],
}

impl LaneReceiver {
    /// Whether the next frame of `lane` must wait for frames of the other lane.
    #[inline]
    pub fn is_blocked(&self, lane: Lane) -> bool {
        self.awaited[lane as usize] > self.handled[lane.other() as usize]
    }

    /// Takes note of the next frame of `lane`, which must not be blocked. Returns whether that frame is for the
    /// device's state machine, which all but `After` are. Afterwards `lane` may be blocked, or the other one may be
    /// free again.
    #[inline]
    pub fn receive(&mut self, lane: Lane, message: &Message) -> bool {
        debug_assert!(!self.is_blocked(lane), "{lane:?} must wait");
        if let Message::After(after) = message {
            self.awaited[lane as usize] = after.frames;
            return false;
        }
        self.handled[lane as usize] += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::message::Empty;

    const ORDERED: Message = Message::TestOnly(Empty);
    const UNORDERED: Message = Message::Ping(Empty);

    /// Sends `frames`, and returns their indexes in the order in which a device handles them. `prefers_bulk` says, over
    /// and over, which lane the device tries first.
    fn handled_order(frames: &[(Lane, Message)], prefers_bulk: &[bool]) -> Vec<usize> {
        let mut sender = LaneSender::default();
        let mut lanes = [VecDeque::new(), VecDeque::new()];
        for (index, (lane, message)) in frames.iter().enumerate() {
            let after = sender.send(*lane, message).map(Message::After);
            lanes[*lane as usize].extend(after.into_iter().chain([message.clone()]).map(|it| (index, it)));
        }
        let mut receiver = LaneReceiver::default();
        let mut order = Vec::new();
        for prefers_bulk in prefers_bulk.iter().cycle() {
            let first = if *prefers_bulk { Lane::Bulk } else { Lane::Main };
            let is_ready = |lane: &Lane| !receiver.is_blocked(*lane) && !lanes[*lane as usize].is_empty();
            let Some(lane) = [first, first.other()].into_iter().find(is_ready) else {
                break;
            };
            let (index, message) = lanes[lane as usize].pop_front().unwrap();
            order.extend(receiver.receive(lane, &message).then_some(index));
        }
        order
    }

    #[test]
    fn unordered_frames_pass_each_other_in_both_directions() {
        let frames = [
            (Lane::Bulk, UNORDERED),
            (Lane::Main, UNORDERED),
            (Lane::Bulk, UNORDERED),
        ];
        assert_eq!(handled_order(&frames, &[false]), [1, 0, 2]);
        assert_eq!(handled_order(&frames, &[true]), [0, 2, 1]);
    }

    #[test]
    fn ordered_frame_needs_no_constraint_while_the_bulk_lane_is_idle() {
        let mut sender = LaneSender::default();
        assert_eq!(sender.send(Lane::Main, &ORDERED), None);
        assert_eq!(sender.send(Lane::Bulk, &UNORDERED), Some(After { frames: 1 }));
        assert_eq!(sender.send(Lane::Bulk, &UNORDERED), None);
        assert_eq!(sender.send(Lane::Main, &ORDERED), Some(After { frames: 2 }));
        assert_eq!(sender.send(Lane::Main, &ORDERED), None);
    }

    proptest! {
        #[test]
        fn all_frames_are_handled_and_ordered_ones_keep_their_place(
            kinds in prop::collection::vec(any::<(bool, bool)>(), 0..40),
            prefers_bulk in prop::collection::vec(any::<bool>(), 1..12),
        ) {
            let frames = Vec::from_iter(kinds.iter().map(|&(is_bulk, is_ordered)| {
                (if is_bulk { Lane::Bulk } else { Lane::Main }, if is_ordered { ORDERED } else { UNORDERED })
            }));
            let order = handled_order(&frames, &prefers_bulk);
            prop_assert_eq!(order.len(), frames.len());
            for (position, index) in order.iter().enumerate().filter(|(_, index)| kinds[**index].1) {
                prop_assert_eq!(position, *index);
                prop_assert!(order[..position].iter().all(|earlier| earlier < index));
            }
        }
    }
}
