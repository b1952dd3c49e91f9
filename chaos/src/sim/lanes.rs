//! The bulk lanes of the simulated network (rule BL1 in `proto/DESIGN.md`). Production's `LaneSender` and
//! `LaneReceiver` keep the order of requests, as they do in the drivers. `network` moves the frames.
//!
//! Simulated frames are small, so each seed chooses which frames with data count as long. The handshake of a lane is
//! not simulated: a session has its bulk lane from the device's hello on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairn_proto::frame::EncodedFrame;
use cairn_proto::ids::{Correlation, VolumeId};
use cairn_proto::lane::{Lane, LaneReceiver, LaneSender};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::{Envelope, Message, Write, WriteData};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;
use cairn_testkit::rng::Rng;

use super::options::Options;
use super::process::Process;

/// The shortest long stall.
const LONG_STALL_MIN: Duration = Duration::from_secs(1);
/// The longest long stall. After this time a real client ends the session (rule BL4).
const LONG_STALL_MAX: Duration = Duration::from_secs(5);

/// Counts of what the lanes have reordered and held back, by their names in the report.
type Counts = BTreeMap<&'static str, u64>;

/// The thresholds from which frames take a bulk lane, and the delays on that lane.
#[derive(Clone, Copy, Debug)]
pub struct LaneOptions {
    /// A frame with at least this many blocks of data is long.
    pub long_blocks: usize,
    /// Frames with less data that count as long too, per thousand.
    pub long_permille: u32,
    /// Typical latency of a bulk lane, in percent of that of the main lane.
    pub delay_percent: u32,
    /// Frames at which a bulk lane stalls, per thousand. A bulk thread has a low CPU weight, and may not run for long.
    pub stall_permille: u32,
    /// Maximum duration of an ordinary stall.
    pub stall_max: Duration,
    /// Stalls that last for seconds instead, per thousand. Only these can delay a write past an ejection and a join.
    pub long_stall_permille: u32,
}

impl LaneOptions {
    /// Bulk lanes that carry all frames with several blocks, and are as fast as the main lanes.
    #[cfg(test)]
    pub(super) const STEADY: LaneOptions = LaneOptions {
        long_blocks: 2,
        long_permille: 0,
        delay_percent: 100,
        stall_permille: 0,
        stall_max: Duration::ZERO,
        long_stall_permille: 0,
    };
}

impl Options {
    /// Configures a seed in which the sessions of clients have bulk lanes.
    pub(super) fn use_bulk_lanes(&mut self) {
        let rng = &mut Rng::stream(self.seed, "bulk-lane-options");
        let (long_blocks, long_permille) = *rng.pick(&[(1, 0), (2, 0), (2, 300), (4, 200), (16, 500)]);
        let mut delay_percent: u32 = *rng.pick(&[10, 100, 100, 400]);
        let mut stall_max = Duration::from_millis(*rng.pick(&[3, 20, 80, 400]));
        let mut long_stall_permille: u32 = *rng.pick(&[0, 5, 20]);
        // A slow lane would be a second fault in a seed that allows one, and a first one in a seed without any.
        if self.single_fault || !self.has_faults() {
            (delay_percent, stall_max) = (delay_percent.min(100), Duration::from_millis(3));
            long_stall_permille = 0;
        }
        self.lanes = Some(LaneOptions {
            long_blocks,
            long_permille,
            delay_percent,
            stall_permille: *rng.pick(&[20, 100]),
            stall_max,
            long_stall_permille,
        });
    }
}

/// The settings, random stream and counters that all bulk lanes of a simulation share.
pub(super) struct BulkLanes {
    options: LaneOptions,
    planted: Planted,
    rng: Rng,
    /// The nodes whose bulk lanes have an extra delay in both directions, each with that delay.
    pub(super) slow: Vec<(Process, Duration)>,
    pub(super) counts: Counts,
}

impl BulkLanes {
    pub(super) fn new(options: LaneOptions, planted: Planted, rng: Rng) -> BulkLanes {
        BulkLanes {
            options,
            planted,
            rng,
            slow: Vec::new(),
            counts: Counts::new(),
        }
    }

    /// Returns the state of a session that has just got its bulk lane.
    pub(super) fn new_session(&self) -> SessionOrder {
        SessionOrder {
            sender: LaneSender::with_bug(self.planted),
            ..SessionOrder::default()
        }
    }

    /// Chooses the lane for `message`.
    pub(super) fn lane_of(&mut self, message: &Message) -> Lane {
        let blocks = message.data_bytes() / BLOCK_BYTES;
        match blocks >= self.options.long_blocks || (blocks > 0 && self.rng.permille(self.options.long_permille)) {
            true => Lane::Bulk,
            false => Lane::of(message),
        }
    }

    /// Draws the delay of a frame on a bulk lane to or from `node`. `usual` is the typical latency of a main lane.
    pub(super) fn delay(&mut self, usual: Duration, node: Process) -> Duration {
        let mut delay = self.rng.spread(usual * self.options.delay_percent / 100);
        if self.rng.permille(self.options.stall_permille) {
            delay += if self.rng.permille(self.options.long_stall_permille) {
                *self.counts.entry("long-lane-stalls").or_default() += 1;
                self.rng.span(LONG_STALL_MIN, LONG_STALL_MAX)
            } else {
                self.rng.span(Duration::ZERO, self.options.stall_max)
            };
        }
        let slow = self.slow.iter().find(|(process, _)| *process == node);
        delay + slow.map_or(Duration::ZERO, |(_, extra)| *extra)
    }

    /// Ends the stalls and the extra delays. Frames still pass each other.
    pub(super) fn heal(&mut self) {
        self.options.stall_permille = 0;
        self.slow.clear();
    }
}

/// A frame of a session with two lanes.
pub(super) struct NumberedFrame {
    /// The position of the frame among all that the two ends have sent.
    number: u64,
    /// The message as it was sent. If a bit of `frame` has flipped, the receiver finds that out and ends the session.
    message: Message,
    pub(super) frame: EncodedFrame,
}

/// The state that the two drivers of a session keep about its lanes, and a record of which frames pass which.
#[derive(Default)]
pub(super) struct SessionOrder {
    sender: LaneSender,
    receiver: LaneReceiver,
    next_number: u64,
    /// For each lane, the requests that have reached the device's node, and that the device has not handled yet.
    arrived: [VecDeque<NumberedFrame>; 2],
    /// The bytes of the frames in `arrived`.
    arrived_bytes: usize,
    /// The blocks of the writes that were sent and not handled yet, by the numbers of their frames.
    writes: BTreeMap<u64, (VolumeId, BlockRange)>,
    /// The numbers of the frames with a `Write` or a `Copy` that were sent and not handled yet.
    writes_and_copies: BTreeSet<u64>,
    /// The highest number of a response that has arrived.
    last_response: u64,
    /// Whether the session has dropped a frame while it was silent. No later frame may arrive then (rule BL3).
    pub(super) has_gap: bool,
}

impl SessionOrder {
    /// Assigns the next number to `frame`, the encoding of `message`.
    pub(super) fn number(&mut self, message: &Message, frame: EncodedFrame) -> NumberedFrame {
        self.next_number += 1;
        if let Message::Write(write) = message {
            self.writes.insert(self.next_number, (write.holder.volume, write.range));
        }
        if matches!(message, Message::Write(_) | Message::Copy(_)) {
            self.writes_and_copies.insert(self.next_number);
        }
        NumberedFrame {
            number: self.next_number,
            message: message.clone(),
            frame,
        }
    }

    /// Counts a request that is about to be sent on `lane`. Returns the `After` to send before it, if one is needed.
    pub(super) fn send_request(&mut self, lane: Lane, message: &Message) -> Option<NumberedFrame> {
        let after = Envelope::new(Correlation(0), Message::After(self.sender.send(lane, message)?));
        Some(self.number(&after.message, after.encode()))
    }

    /// Queues a request that has arrived on `lane`, for [`next_request`](Self::next_request).
    pub(super) fn receive_request(&mut self, lane: Lane, request: NumberedFrame) {
        self.arrived_bytes += request.frame.len();
        self.arrived[lane as usize].push_back(request);
    }

    /// Returns the bytes of the requests that have arrived, and that the device has not handled yet.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.arrived_bytes
    }

    pub(super) fn has_waiting_requests(&self) -> bool {
        self.arrived.iter().any(|requests| !requests.is_empty())
    }

    /// Removes and returns the next request for the device's state machine, unless all must wait.
    pub(super) fn next_request(&mut self, counts: &mut Counts) -> Option<EncodedFrame> {
        loop {
            let is_ready = |lane: &Lane| !self.receiver.is_blocked(*lane) && !self.arrived[*lane as usize].is_empty();
            let lane = [Lane::Main, Lane::Bulk].into_iter().find(is_ready)?;
            let request = self.arrived[lane as usize].pop_front()?;
            self.arrived_bytes -= request.frame.len();
            if self.receiver.receive(lane, &request.message) {
                if let Message::Write(write) = &request.message {
                    self.count_passed_writes(request.number, write, counts);
                }
                self.count_passing_repair(&request, counts);
                return Some(request.frame);
            }
            if self.receiver.is_blocked(lane) {
                *counts.entry("after-blocks-lane").or_default() += 1;
            }
        }
    }

    /// Counts `write`, whose frame has `number`, if the device handles it before an earlier write of the same block.
    fn count_passed_writes(&mut self, number: u64, write: &Write, counts: &mut Counts) {
        self.writes.remove(&number);
        let mut earlier = self.writes.range(..number).map(|(_, blocks)| blocks);
        if earlier.any(|(volume, range)| *volume == write.holder.volume && range.overlaps(&write.range)) {
            let name = match write.data {
                WriteData::Data { .. } => "write-passes-write",
                WriteData::Zero | WriteData::Discard => "hole-passes-write",
            };
            *counts.entry(name).or_default() += 1;
        }
    }

    /// Counts `request` if it is a `Collect` or a `CopyHole` that the device handles before an earlier write or copy.
    fn count_passing_repair(&mut self, request: &NumberedFrame, counts: &mut Counts) {
        self.writes_and_copies.remove(&request.number);
        let name = match request.message {
            Message::Collect(_) => "collect-passes",
            Message::CopyHole(_) => "copy-hole-passes",
            _ => return,
        };
        if self
            .writes_and_copies
            .first()
            .is_some_and(|oldest| *oldest < request.number)
        {
            *counts.entry(name).or_default() += 1;
        }
    }

    /// Returns the frame of a response that has arrived, which never waits.
    pub(super) fn receive_response(&mut self, response: NumberedFrame, counts: &mut Counts) -> EncodedFrame {
        if response.number < self.last_response {
            let name = match response.message {
                Message::ReadAnswer(_) => "read-response-is-passed",
                _ => "other-response-is-passed",
            };
            *counts.entry(name).or_default() += 1;
        }
        self.last_response = self.last_response.max(response.number);
        response.frame
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::history::Violation;
    use crate::sim::guest::Plan;
    use crate::sim::late_replica::tests::written_cluster_with;
    use crate::sim::world::World;

    /// Far longer than a write takes on the other members, and too short for an ejection.
    const LAG: Duration = Duration::from_millis(300);

    fn bulk_lanes(world: &mut World) -> &mut BulkLanes {
        world.net.bulk_lanes.as_mut().unwrap()
    }

    /// Returns a cluster whose volume has three replicas, and the session of an idle guest that has just written the
    /// first four blocks. The bulk lanes of `slow_members` members lag from then on, and the counts start at zero.
    fn attached_cluster(slow_members: usize) -> Result<(World, usize), Violation> {
        let mut world = written_cluster_with(3, Planted::Nothing, |options| {
            (options.lanes, options.tiny_limits, options.ops_max) = (Some(LaneOptions::STEADY), false, 20);
            options.disk.latency = Duration::from_micros(100);
            options.disk.flush_latency = Duration::from_micros(300);
        })?;
        let session = world.open(0, 0)?;
        world.collect_network();
        world.pass(Duration::from_secs(3))?;
        perform(&mut world, session, Plan::write(0, 4))?;
        world.pass(Duration::from_secs(3))?;
        let members = world.in_sync_nodes(world.group_at(0, 0)).unwrap();
        let slow = members.into_iter().take(slow_members);
        bulk_lanes(&mut world).slow = slow.map(|node| (Process::Node(node), LAG)).collect();
        bulk_lanes(&mut world).counts.clear();
        Ok((world, session))
    }

    fn perform(world: &mut World, session: usize, plan: Plan) -> Result<(), Violation> {
        world.submit(session, plan)?;
        world.collect_network();
        world.complete()
    }

    /// Asserts that each of `cases` has occurred. Then checks that the replicas are equal, and that reads were right.
    fn check(mut world: World, cases: &[&str]) -> Result<(), Violation> {
        world.pass(2 * LAG)?;
        let counts = &bulk_lanes(&mut world).counts;
        assert!(cases.iter().all(|case| counts.contains_key(*case)), "{counts:?}");
        bulk_lanes(&mut world).heal();
        world.read_everything()?;
        world.come_to_rest()?;
        assert!(world.errors.is_empty(), "{:?}", world.errors);
        world.check_history().map(drop)
    }

    #[test]
    fn late_member_keeps_a_write_and_a_discard_that_have_passed_an_older_write() -> Result<(), Violation> {
        let (mut world, session) = attached_cluster(1)?;
        for plan in [Plan::write(0, 4), Plan::write(1, 1), Plan::discard(2, 1)] {
            perform(&mut world, session, plan)?;
        }
        check(world, &["write-passes-write", "hole-passes-write"])
    }

    #[test]
    fn writes_wait_for_a_slow_bulk_lane_while_another_member_is_down() -> Result<(), Violation> {
        let (mut world, session) = attached_cluster(1)?;
        let members = world.in_sync_nodes(world.group_at(0, 0)).unwrap();
        let down = Process::Node(members[2]);
        world.kill(down, false);
        world.collect_network();
        let began = world.now();
        world.submit(session, Plan::write(0, 4))?;
        world.collect_network();
        world.finish(session)?;
        assert!(
            world.now() >= began + LAG,
            "the quorum needs the member with the slow lane"
        );
        world.submit(session, Plan::read(0, 3))?;
        world.submit(session, Plan::write(3, 1))?;
        world.collect_network();
        world.finish(session)?;
        world.start(down)?;
        world.pass(Duration::from_secs(30))?;
        check(world, &[])
    }

    #[test]
    fn read_completes_after_later_responses_have_passed_its_response() -> Result<(), Violation> {
        let (mut world, session) = attached_cluster(3)?;
        world.submit(session, Plan::read(0, 3))?;
        world.collect_network();
        world.pass(LAG / 3)?;
        perform(&mut world, session, Plan::write(3, 1))?;
        check(world, &["read-response-is-passed"])
    }
}
