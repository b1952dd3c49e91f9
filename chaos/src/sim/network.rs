//! The simulated network, which offers ordered connections and unreliable messages.
//!
//! A connection is a byte stream between two processes. Frames in each direction arrive in order, each with its own
//! delay. Frames are lost only when the connection ends, which drops everything in flight. While the path is blocked,
//! frames wait as they would under TCP retransmission, and so does the notification of a close: a connection whose peer
//! has vanished stays half-open until one side abandons it. If the bandwidth of
//! either end is limited, a frame also waits for its turns on that interface: see `bandwidth`.
//!
//! In a seed with the feature `bulk-lane`, a client's connection stands for a session with two such streams in each
//! direction: see `lanes`. It ends as soon as either of them does.
//!
//! Messages are used for Raft and the control plane, whose transport gives no guarantees that a receiver may rely on.
//! They can be lost, duplicated and reordered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairn_proto::frame::EncodedFrame;
use cairn_proto::lane::Lane;
use cairn_proto::message::Message;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::bandwidth::{Interfaces, SEGMENT_BYTES};
use super::lanes::{BulkLanes, NumberedFrame, SessionOrder};
use super::process::Process;

/// Offset of the type byte in a frame's header. The next three constants are the frame types that the network counts.
const KIND_AT: usize = 5;
const COPY: u8 = 0x22;
const READ_ANSWER: u8 = 0x25;
const COLLECTED: u8 = 0x27;
/// Size in bytes of a `Collected` frame (a list of block runs) without any run, and of each run in it. Used to count
/// the runs without decoding the frame.
const LIST_BYTES: (usize, usize) = (96, 32);

/// Id of a simulated connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Link(pub u64);

/// One of the two ends of a simulated connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Side {
    /// The end that has opened the connection.
    Caller = 0,
    /// The end that has accepted the connection.
    Callee = 1,
}

impl Side {
    fn other(self) -> Side {
        match self {
            Side::Caller => Side::Callee,
            Side::Callee => Side::Caller,
        }
    }
}

/// Latency and fault rates of the simulated network.
#[derive(Clone, Copy, Debug)]
pub struct NetworkOptions {
    /// Typical one-way latency.
    pub delay: Duration,
    /// Frames in the middle of which the connection is reset, per million.
    pub reset_ppm: u32,
    /// Frames in which a bit flips, per million.
    pub flip_ppm: u32,
    /// Messages that are lost, per thousand.
    pub loss_permille: u32,
    /// Messages that are duplicated, per thousand.
    pub double_permille: u32,
    /// Messages that take far longer than usual, per thousand.
    pub late_permille: u32,
}

/// A scheduled event of the simulated network.
#[derive(Clone, Debug)]
pub enum NetEvent<M> {
    /// The next item in one direction of a connection has arrived.
    Arrive {
        /// The connection.
        link: Link,
        /// The end at which the item arrives.
        at: Side,
        /// The lane that has carried the item.
        lane: Lane,
    },
    /// A segment of the next frame in one direction of a connection has passed the interfaces of limited bandwidth.
    Transferred {
        /// The connection.
        link: Link,
        /// The end towards which the frame travels.
        at: Side,
        /// The lane that carries the frame.
        lane: Lane,
    },
    /// A device may handle another request that has arrived earlier, and has waited for the other lane.
    Resume {
        /// The connection.
        link: Link,
    },
    /// A message has arrived.
    Message {
        /// The sender.
        from: Process,
        /// The receiver.
        to: Process,
        /// The content.
        message: M,
    },
}

/// A network event delivered to a simulated process.
#[derive(Clone, Debug)]
pub enum Delivery<M> {
    /// Another process has connected to this one.
    Accepted {
        /// The connection.
        link: Link,
        /// The process that has connected.
        from: Process,
    },
    /// The peer has accepted a connection of this process.
    Connected {
        /// The connection.
        link: Link,
    },
    /// A frame has arrived.
    Frame {
        /// The connection that has carried the frame.
        link: Link,
        /// The bytes of the frame.
        frame: EncodedFrame,
        /// Whether the frame is a response that has taken a bulk lane.
        is_bulk_response: bool,
    },
    /// A connection has ended, or was refused.
    Closed {
        /// The connection.
        link: Link,
        /// Whether the connection was never established.
        refused: bool,
    },
    /// A connectionless message has arrived.
    Message {
        /// The sender.
        from: Process,
        /// The content.
        message: M,
    },
}

enum Item {
    /// The request to connect.
    Call,
    /// The acceptance of the connection.
    Answer,
    Frame(EncodedFrame),
    /// A frame of a connection that has both lanes.
    Numbered(Box<NumberedFrame>),
    End,
    Refusal,
}

#[derive(Default)]
struct Direction {
    queue: VecDeque<Item>,
    /// Number of items that became due while this direction was blocked.
    waiting: usize,
    /// Whether a segment of the first item is passing an interface of limited bandwidth.
    is_transferring: bool,
    /// Number of bytes of the first item that have had their turn on such an interface.
    transferred: usize,
    /// Number of items that became due while an earlier one was being transferred.
    backlog: usize,
    last_arrival: Time,
    bytes: usize,
}

struct Connection {
    ends: [Process; 2],
    /// For each end, whether its process still has the connection open.
    open: [bool; 2],
    /// For each end and each lane, the items that travel towards that end.
    towards: [[Direction; 2]; 2],
    /// Whether the connection delivers nothing any more, without notice to either end.
    silent: bool,
    /// Whether the connection gets a bulk lane when the callee's first frame, its hello, has arrived.
    awaits_bulk_lane: bool,
    /// The order of the frames, once the connection has a bulk lane.
    order: Option<Box<SessionOrder>>,
}

impl Connection {
    fn lanes(&self) -> &'static [Lane] {
        match self.order {
            Some(_) => &[Lane::Main, Lane::Bulk],
            None => &[Lane::Main],
        }
    }

    /// Returns the bytes on their way to one end: those on both lanes, and the requests that wait behind an `After`.
    fn queued_bytes(&self, towards: Side) -> usize {
        let on_lanes: usize = self.towards[towards as usize].iter().map(|it| it.bytes).sum();
        match &self.order {
            Some(order) if towards == Side::Callee => on_lanes + order.waiting_bytes(),
            _ => on_lanes,
        }
    }

    fn direction(&mut self, towards: Side, lane: Lane) -> &mut Direction {
        &mut self.towards[towards as usize][lane as usize]
    }
}

/// The simulated network of one simulation. `M` is the type of its connectionless messages.
pub struct Network<M> {
    options: NetworkOptions,
    rng: Rng,
    next_link: u64,
    links: BTreeMap<Link, Connection>,
    /// The blocked directions, each with the number of faults that block it.
    blocked: BTreeMap<(Process, Process), u32>,
    /// Extra delay of everything to or from a process.
    slow: BTreeMap<Process, Duration>,
    interfaces: Interfaces,
    /// The behaviour of bulk lanes, in a seed that has them.
    pub(super) bulk_lanes: Option<BulkLanes>,
    /// The pending requests of `strand_next`: each has the frame types that it matches, and the delay of the frame.
    stranding: Vec<(&'static [u8], Duration)>,
    up: BTreeSet<Process>,
    outbox: Vec<(Time, NetEvent<M>)>,
    /// The most bytes that ever waited in one direction of one connection, on both of its lanes together.
    pub bytes_max: usize,
    /// Counts of the traffic and of the faults, for the report.
    pub counts: NetworkCounts,
}

impl NetworkOptions {
    /// Returns the options of a network that has latency, and no faults.
    pub const fn calm(delay: Duration) -> NetworkOptions {
        NetworkOptions {
            reset_ppm: 0,
            flip_ppm: 0,
            loss_permille: 0,
            double_permille: 0,
            late_permille: 0,
            delay,
        }
    }
}

/// Traffic and fault counters of the simulated network.
#[derive(Clone, Copy, Default, Debug)]
pub struct NetworkCounts {
    /// Number of frames that have arrived.
    pub frames: u64,
    /// Total size of these frames in bytes.
    pub frame_bytes: u64,
    /// Number of attempts to open a connection.
    pub connections: u64,
    /// Number of repair and resync copies that a node has received from the client that holds the volume.
    pub copies: u64,
    /// Number of read responses that have arrived at a node, which has fetched these blocks from another node.
    pub fetched: u64,
    /// Total number of block runs in the `Collected` frames that have arrived, with which devices list their blocks.
    pub listed: u64,
    /// Number of messages that have arrived.
    pub messages: u64,
    /// Number of messages that were lost.
    pub lost: u64,
    /// Number of connections that were reset.
    pub resets: u64,
    /// Number of frames in which a bit was flipped.
    pub flips: u64,
}

impl<M: Clone> Network<M> {
    /// Creates a network without processes.
    pub fn new(options: NetworkOptions, rng: Rng) -> Network<M> {
        Network {
            options,
            rng,
            next_link: 0,
            links: BTreeMap::new(),
            blocked: BTreeMap::new(),
            slow: BTreeMap::new(),
            interfaces: Interfaces::default(),
            bulk_lanes: None,
            stranding: Vec::new(),
            up: BTreeSet::new(),
            outbox: Vec::new(),
            bytes_max: 0,
            counts: NetworkCounts::default(),
        }
    }

    /// Removes and returns the new events, which the caller must schedule.
    pub fn take_events(&mut self) -> std::vec::Drain<'_, (Time, NetEvent<M>)> {
        self.outbox.drain(..)
    }

    /// Lets `process` accept connections from now on.
    pub fn process_up(&mut self, process: Process) {
        self.up.insert(process);
    }

    /// Handles the end of `process`. Its kernel closes its connections, unless the host has lost its power too.
    pub fn process_down(&mut self, now: Time, process: Process, power_too: bool) {
        self.up.remove(&process);
        let links: Vec<(Link, Side)> = self.ends_of(process).collect();
        for (link, side) in links {
            if power_too {
                let connection = self.links.get_mut(&link).expect("listed above");
                connection.open[side as usize] = false;
                // The peer notices nothing until the process restarts, which resets the connection.
                connection.silent = true;
            } else {
                self.close(now, link, side);
            }
        }
        if power_too {
            self.forget_closed();
        }
    }

    /// Handles the restart of `process`, which resets its old connections.
    pub fn process_back(&mut self, now: Time, process: Process) {
        self.up.insert(process);
        let stale: Vec<Link> = self
            .links
            .iter()
            .filter(|(_, c)| c.silent && c.ends.contains(&process))
            .map(|(link, _)| *link)
            .collect();
        for link in stale {
            let connection = self.links.get_mut(&link).expect("listed above");
            if connection.open == [true, true] {
                continue;
            }
            connection.silent = false;
            for side in [Side::Caller, Side::Callee] {
                if self.links[&link].open[side as usize] {
                    self.push_end(now, link, side);
                }
            }
        }
    }

    fn ends_of(&self, process: Process) -> impl Iterator<Item = (Link, Side)> + '_ {
        self.links.iter().flat_map(move |(link, connection)| {
            [Side::Caller, Side::Callee]
                .into_iter()
                .filter(move |side| connection.ends[*side as usize] == process && connection.open[*side as usize])
                .map(|side| (*link, side))
        })
    }

    /// Starts to open a connection, and returns its id. The process `from` later gets `Connected` or `Closed`.
    pub fn connect(&mut self, now: Time, from: Process, to: Process) -> Link {
        self.next_link += 1;
        self.counts.connections += 1;
        let link = Link(self.next_link);
        let connection = Connection {
            ends: [from, to],
            open: [true, false],
            towards: Default::default(),
            silent: false,
            awaits_bulk_lane: false,
            order: None,
        };
        self.links.insert(link, connection);
        self.push(now, link, Side::Callee, Lane::Main, Item::Call);
        link
    }

    /// Lets the new connection `link` get a bulk lane, if the seed has bulk lanes.
    pub fn request_bulk_lane(&mut self, link: Link) {
        if let Some(connection) = self.links.get_mut(&link) {
            connection.awaits_bulk_lane = self.bulk_lanes.is_some();
        }
    }

    /// Sends `frame`, the encoding of `message`, from one end. Nothing happens when that end is closed.
    pub fn send(&mut self, now: Time, link: Link, from: Side, message: &Message, frame: EncodedFrame) {
        let open = self.links.get(&link).is_some_and(|c| c.open[from as usize]);
        if !open {
            return;
        }
        if self.rng.chance(self.options.reset_ppm.into(), 1_000_000) {
            self.counts.resets += 1;
            self.reset(now, link);
            return;
        }
        let frame = if self.rng.chance(self.options.flip_ppm.into(), 1_000_000) {
            self.counts.flips += 1;
            super::wire::flip_bit(&frame, self.rng.word())
        } else {
            frame
        };
        let kind = frame.head[KIND_AT];
        let (lane, item) = self.choose_lane(now, link, from, message, frame);
        let Some(at) = self.stranding.iter().position(|(kinds, _)| kinds.contains(&kind)) else {
            return self.push(now, link, from.other(), lane, item);
        };
        let connection = self.links.get_mut(&link).expect("it is open");
        let way = connection.direction(from.other(), lane);
        let (_, span) = self.stranding.remove(at);
        way.last_arrival = way.last_arrival.max(now + span);
        self.push(now, link, from.other(), lane, item);
        self.push_end(now, link, from);
        self.push_end(now + 2 * span, link, from.other());
    }

    /// Returns the lane and the item for `frame`. Sends the `After` that must precede it there, if there is one.
    fn choose_lane(
        &mut self,
        now: Time,
        link: Link,
        from: Side,
        message: &Message,
        frame: EncodedFrame,
    ) -> (Lane, Item) {
        let connection = self.links.get_mut(&link).expect("it is open");
        let (Some(bulk_lanes), Some(order)) = (&mut self.bulk_lanes, &mut connection.order) else {
            return (Lane::Main, Item::Frame(frame));
        };
        let lane = bulk_lanes.lane_of(message);
        let after = match from {
            Side::Caller => order.send_request(lane, message),
            Side::Callee => None,
        };
        let frame = order.number(message, frame);
        if let Some(after) = after {
            self.push(now, link, from.other(), lane, Item::Numbered(Box::new(after)));
        }
        (lane, Item::Numbered(Box::new(frame)))
    }

    /// Strands the next frame whose type is in `kinds`: its sender sees the connection close at once, but the frame
    /// still arrives after `span`. This simulates a request that is delayed beyond the end of its connection.
    pub fn strand_next(&mut self, kinds: &'static [u8], span: Duration) {
        self.stranding.retain(|(other, _)| *other != kinds);
        self.stranding.push((kinds, span));
    }

    /// Whether a call of `strand_next` with these `kinds` is still waiting for a matching frame.
    pub fn is_stranding(&self, kinds: &[u8]) -> bool {
        self.stranding.iter().any(|(other, _)| *other == kinds)
    }

    /// Closes one end of a connection. The other end learns of that after all frames that were sent before, or after
    /// those of the faster lane.
    pub fn close(&mut self, now: Time, link: Link, from: Side) {
        let Some(connection) = self.links.get_mut(&link) else {
            return;
        };
        if !std::mem::replace(&mut connection.open[from as usize], false) {
            return;
        }
        // The frames in flight towards the closed end are dropped.
        for here in &mut connection.towards[from as usize] {
            here.queue.clear();
            here.bytes = 0;
        }
        self.push_end(now, link, from.other());
        self.forget_closed();
    }

    /// Resets a connection at both ends. Some frames in flight are lost.
    pub fn reset(&mut self, now: Time, link: Link) {
        for side in [Side::Caller, Side::Callee] {
            let Some(connection) = self.links.get_mut(&link) else {
                return;
            };
            let established = connection
                .direction(side, Lane::Main)
                .queue
                .iter()
                .all(|item| !matches!(item, Item::Call | Item::Answer));
            if !established {
                return;
            }
            // A random number of each lane's frames in flight still arrive before the reset.
            for &lane in connection.lanes() {
                let direction = connection.direction(side, lane);
                let kept = self.rng.index(direction.queue.len() + 1);
                direction.queue.truncate(kept);
                direction.bytes = direction.queue.iter().map(item_bytes).sum();
            }
            self.push_end(now, link, side);
        }
    }

    /// Resets all connections of a process.
    pub fn reset_all_of(&mut self, now: Time, process: Process) {
        for (link, _) in Vec::from_iter(self.ends_of(process)) {
            self.reset(now, link);
        }
    }

    /// Stops all delivery on a connection, without notice to either end.
    pub fn silence(&mut self, link: Link) {
        if let Some(connection) = self.links.get_mut(&link) {
            connection.silent = true;
        }
    }

    /// Returns the established connections, in the order of their ids.
    pub fn established(&self) -> Vec<Link> {
        let standing = self.links.iter().filter(|(_, c)| c.open == [true, true] && !c.silent);
        standing.map(|(link, _)| *link).collect()
    }

    /// Resets all silent connections, so that healing does not depend on timeouts alone.
    pub fn end_silence(&mut self, now: Time) {
        let silent: Vec<Link> = self.links.iter().filter(|(_, c)| c.silent).map(|(l, _)| *l).collect();
        for link in silent {
            self.links.get_mut(&link).expect("listed above").silent = false;
            for side in [Side::Caller, Side::Callee] {
                self.push_end(now, link, side);
            }
        }
    }

    /// Sends a connectionless message, which may be lost or delayed. With `may_double`, it may also be duplicated.
    pub fn message(&mut self, now: Time, (from, to): (Process, Process), message: M, may_double: bool) {
        if self.rng.permille(self.options.loss_permille) {
            self.counts.lost += 1;
            return;
        }
        let copies = 1 + u32::from(may_double && self.rng.permille(self.options.double_permille));
        for _ in 0..copies {
            let mut delay = self.delay(from, to);
            if self.rng.permille(self.options.late_permille) {
                delay += self.rng.span(Duration::from_millis(5), Duration::from_millis(300));
            }
            let message = message.clone();
            self.outbox.push((now + delay, NetEvent::Message { from, to, message }));
        }
    }

    fn delay(&mut self, from: Process, to: Process) -> Duration {
        self.rng.spread(self.options.delay) + self.extra_delay(from, to)
    }

    fn extra_delay(&self, from: Process, to: Process) -> Duration {
        let extra = self.slow.get(&from).max(self.slow.get(&to));
        extra.copied().unwrap_or_default()
    }

    /// Blocks or unblocks the direction from `from` to `to`. Several faults may block the same direction.
    pub fn block(&mut self, now: Time, from: Process, to: Process, blocked: bool) {
        let count = self.blocked.entry((from, to)).or_default();
        if blocked {
            *count += 1;
            return;
        }
        *count = count.checked_sub(1).expect("opened as often as blocked");
        if *count == 0 {
            self.blocked.remove(&(from, to));
            self.release(now, from, to);
        }
    }

    /// Unblocks all directions, and removes all extra delays and limits of bandwidth.
    pub fn heal(&mut self, now: Time) {
        let blocked: Vec<(Process, Process)> = std::mem::take(&mut self.blocked).into_keys().collect();
        for (from, to) in blocked {
            self.release(now, from, to);
        }
        self.slow.clear();
        self.interfaces = Interfaces::default();
        self.stranding.clear();
        if let Some(bulk_lanes) = &mut self.bulk_lanes {
            bulk_lanes.heal();
        }
        let options = &mut self.options;
        (options.reset_ppm, options.flip_ppm, options.loss_permille) = (0, 0, 0);
        (options.double_permille, options.late_permille) = (0, 0);
        self.end_silence(now);
    }

    /// Adds the delay `extra` to all traffic to and from `process`. Zero removes the delay.
    pub fn slow(&mut self, process: Process, extra: Duration) {
        if extra.is_zero() {
            self.slow.remove(&process);
        } else {
            self.slow.insert(process, extra);
        }
    }

    /// Limits the frames to and from `process` to `bytes_per_second` in each direction. `None` removes the limit.
    /// Connectionless messages are small, and are not delayed.
    pub fn limit_bandwidth(&mut self, process: Process, bytes_per_second: Option<u64>) {
        self.interfaces.limit(process, bytes_per_second);
    }

    /// Whether `from` could connect to `to` now, and get a response.
    pub fn is_open(&self, from: Process, to: Process) -> bool {
        self.up.contains(&to) && !self.is_blocked(from, to) && !self.is_blocked(to, from)
    }

    /// Opens the blocked paths whose two ends both satisfy `is_member`.
    pub fn unblock_among(&mut self, now: Time, is_member: impl Fn(Process) -> bool) {
        let paths = self
            .blocked
            .keys()
            .filter(|(from, to)| is_member(*from) && is_member(*to));
        for (from, to) in Vec::from_iter(paths.copied()) {
            self.blocked.remove(&(from, to));
            self.release(now, from, to);
        }
    }

    /// Whether a fault blocks the path from `from` to `to`.
    pub fn is_blocked(&self, from: Process, to: Process) -> bool {
        self.blocked.contains_key(&(from, to))
    }

    /// Schedules the items that have waited in a direction that is unblocked again, in their order.
    fn release(&mut self, now: Time, from: Process, to: Process) {
        let mut due = Vec::new();
        for (link, connection) in &mut self.links {
            for side in [Side::Caller, Side::Callee] {
                let at = connection.ends[side as usize];
                let sender = connection.ends[side.other() as usize];
                for &lane in connection.lanes() {
                    let direction = connection.direction(side, lane);
                    if (sender, at) == (from, to) && direction.waiting > 0 {
                        due.push((*link, side, lane, std::mem::take(&mut direction.waiting)));
                    }
                }
            }
        }
        for (link, side, lane, count) in due {
            for _ in 0..count {
                self.schedule(now, link, side, lane);
            }
        }
    }

    /// Sends the end of a connection on each of its lanes, so that no later frame arrives on any of them (rule BL3).
    fn push_end(&mut self, now: Time, link: Link, towards: Side) {
        let Some(connection) = self.links.get_mut(&link) else {
            return;
        };
        connection.awaits_bulk_lane = false;
        let lanes = connection.lanes();
        for &lane in lanes {
            self.push(now, link, towards, lane, Item::End);
        }
    }

    fn push(&mut self, now: Time, link: Link, towards: Side, lane: Lane, item: Item) {
        let Some(connection) = self.links.get_mut(&link) else {
            return;
        };
        let direction = connection.direction(towards, lane);
        direction.bytes += item_bytes(&item);
        direction.queue.push_back(item);
        self.bytes_max = self.bytes_max.max(connection.queued_bytes(towards));
        self.schedule(now, link, towards, lane);
    }

    fn schedule(&mut self, now: Time, link: Link, at: Side, lane: Lane) {
        let ends = self.links[&link].ends;
        let (from, to) = (ends[at.other() as usize], ends[at as usize]);
        let delay = match lane {
            Lane::Main => self.delay(from, to),
            Lane::Bulk => {
                let bulk_lanes = self.bulk_lanes.as_mut().expect("the seed has bulk lanes");
                let own = bulk_lanes.delay(self.options.delay, ends[Side::Callee as usize]);
                own + self.extra_delay(from, to)
            }
        };
        let direction = self.links.get_mut(&link).expect("looked up above").direction(at, lane);
        let arrival = (now + delay).max(direction.last_arrival);
        direction.last_arrival = arrival;
        self.outbox.push((arrival, NetEvent::Arrive { link, at, lane }));
    }

    /// Handles an event that is due. Returns the receiving process and its delivery, if there is one.
    pub fn handle(&mut self, now: Time, event: NetEvent<M>) -> Option<(Process, Delivery<M>)> {
        match event {
            NetEvent::Message { from, to, message } => {
                if self.is_blocked(from, to) || !self.up.contains(&to) {
                    self.counts.lost += 1;
                    return None;
                }
                self.counts.messages += 1;
                Some((to, Delivery::Message { from, message }))
            }
            NetEvent::Arrive { link, at, lane } => {
                let direction = self.links.get_mut(&link)?.direction(at, lane);
                if direction.is_transferring {
                    direction.backlog += 1;
                    return None;
                }
                self.advance(now, link, at, lane)
            }
            NetEvent::Transferred { link, at, lane } => {
                self.links.get_mut(&link)?.direction(at, lane).is_transferring = false;
                self.advance(now, link, at, lane)
            }
            NetEvent::Resume { link } => self.next_request(now, link),
        }
    }

    /// Lets the first item of a direction arrive, or transfers its next segment. Afterwards the next item of the
    /// backlog is due, unless the direction is busy.
    fn advance(&mut self, now: Time, link: Link, at: Side, lane: Lane) -> Option<(Process, Delivery<M>)> {
        let delivery = self.arrive(now, link, at, lane);
        if let Some(connection) = self.links.get_mut(&link) {
            let direction = &mut connection.towards[at as usize][lane as usize];
            if !direction.is_transferring && direction.backlog > 0 {
                direction.backlog -= 1;
                self.outbox.push((now, NetEvent::Arrive { link, at, lane }));
            }
        }
        delivery
    }

    fn arrive(&mut self, now: Time, link: Link, at: Side, lane: Lane) -> Option<(Process, Delivery<M>)> {
        let connection = self.links.get(&link)?;
        let to = connection.ends[at as usize];
        let from = connection.ends[at.other() as usize];
        let blocked = self.is_blocked(from, to);
        let listening = self.up.contains(&to);
        let connection = self.links.get_mut(&link).expect("looked up above");
        let direction = &mut connection.towards[at as usize][lane as usize];
        if blocked {
            direction.waiting += 1;
            return None;
        }
        if connection.silent {
            direction.queue.pop_front();
            if let Some(order) = &mut connection.order {
                order.has_gap = true;
            }
            return None;
        }
        let left = item_bytes(direction.queue.front()?).saturating_sub(direction.transferred);
        let segment = left.min(SEGMENT_BYTES);
        if segment > 0
            && let Some(end) = self.interfaces.transfer(now, from, to, segment)
        {
            direction.is_transferring = true;
            direction.transferred += segment;
            self.outbox.push((end, NetEvent::Transferred { link, at, lane }));
            return None;
        }
        direction.transferred = 0;
        let item = direction.queue.pop_front()?;
        direction.bytes -= item_bytes(&item).min(direction.bytes);
        match item {
            Item::Call if listening => {
                connection.open[at as usize] = true;
                self.push(now, link, at.other(), Lane::Main, Item::Answer);
                Some((to, Delivery::Accepted { link, from }))
            }
            Item::Call => {
                self.push(now, link, at.other(), Lane::Main, Item::Refusal);
                None
            }
            _ if !connection.open[at as usize] => {
                self.forget_closed();
                None
            }
            Item::Answer => Some((to, Delivery::Connected { link })),
            Item::Frame(frame) => {
                if at == Side::Caller && std::mem::take(&mut connection.awaits_bulk_lane) {
                    connection.order = self.bulk_lanes.as_ref().map(|it| Box::new(it.new_session()));
                }
                Some(self.deliver_frame(to, link, frame, false))
            }
            Item::Numbered(frame) => {
                let order = connection.order.as_mut().filter(|order| !order.has_gap)?;
                if at == Side::Callee {
                    order.receive_request(lane, *frame);
                    return self.next_request(now, link);
                }
                let frame = order.receive_response(*frame, &mut self.bulk_lanes.as_mut()?.counts);
                Some(self.deliver_frame(to, link, frame, lane == Lane::Bulk))
            }
            Item::End | Item::Refusal => {
                let refused = matches!(item, Item::Refusal);
                connection.open[at as usize] = false;
                self.forget_closed();
                Some((to, Delivery::Closed { link, refused }))
            }
        }
    }

    /// Delivers the next request that has arrived on either lane of `link`, unless it must wait for the other lane.
    fn next_request(&mut self, now: Time, link: Link) -> Option<(Process, Delivery<M>)> {
        let connection = self.links.get_mut(&link)?;
        if !connection.open[Side::Callee as usize] {
            return None;
        }
        let to = connection.ends[Side::Callee as usize];
        let order = connection.order.as_mut()?;
        let frame = order.next_request(&mut self.bulk_lanes.as_mut()?.counts)?;
        if order.has_waiting_requests() {
            self.outbox.push((now, NetEvent::Resume { link }));
        }
        Some(self.deliver_frame(to, link, frame, false))
    }

    fn deliver_frame(
        &mut self,
        to: Process,
        link: Link,
        frame: EncodedFrame,
        is_bulk_response: bool,
    ) -> (Process, Delivery<M>) {
        self.counts.frames += 1;
        self.counts.frame_bytes += frame.len() as u64;
        let kind = frame.head.get(KIND_AT).copied();
        self.counts.copies += u64::from(kind == Some(COPY));
        self.counts.fetched += u64::from(kind == Some(READ_ANSWER) && matches!(to, Process::Node(_)));
        if kind == Some(COLLECTED) {
            self.counts.listed += (frame.len().saturating_sub(LIST_BYTES.0) / LIST_BYTES.1) as u64;
        }
        let delivery = Delivery::Frame {
            link,
            frame,
            is_bulk_response,
        };
        (to, delivery)
    }

    fn forget_closed(&mut self) {
        self.links.retain(|_, c| {
            let news = c.towards.iter().flatten().any(|direction| !direction.queue.is_empty());
            c.open != [false, false] || (news && !c.silent)
        });
    }
}

fn item_bytes(item: &Item) -> usize {
    match item {
        Item::Frame(frame) => frame.len(),
        Item::Numbered(numbered) => numbered.frame.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::checksum::Checksum;
    use cairn_proto::ids::{ChunkIndex, Correlation, Generation, GroupIndex, Layer, Seq, Version, VolumeId};
    use cairn_proto::limits::BLOCK_BYTES;
    use cairn_proto::message::{Empty, Envelope, Holder, Write, WriteData, WritePurpose};
    use cairn_proto::planted::Planted;
    use cairn_proto::units::BlockRange;

    use super::*;
    use crate::sim::lanes::LaneOptions;
    use crate::sim::schedule::Schedule;

    const A: Process = Process::Client(0);
    const B: Process = Process::Node(0);

    struct Bench {
        net: Network<u32>,
        schedule: Schedule<NetEvent<u32>>,
    }

    impl Bench {
        fn new() -> Bench {
            let options = NetworkOptions {
                delay: Duration::from_micros(100),
                reset_ppm: 0,
                flip_ppm: 0,
                loss_permille: 0,
                double_permille: 0,
                late_permille: 0,
            };
            let mut net = Network::new(options, Rng::new(1));
            net.process_back(Time::ZERO, A);
            net.process_back(Time::ZERO, B);
            Bench {
                net,
                schedule: Schedule::default(),
            }
        }

        fn now(&self) -> Time {
            self.schedule.now()
        }

        /// Runs the network until it is idle, and returns all deliveries.
        fn settle(&mut self) -> Vec<(Process, String)> {
            let mut seen = Vec::new();
            loop {
                for (at, event) in self.net.take_events() {
                    self.schedule.at(at, event);
                }
                let Some(event) = self.schedule.next_event() else {
                    return seen;
                };
                if let Some((to, delivery)) = self.net.handle(self.schedule.now(), event) {
                    let words = match delivery {
                        Delivery::Frame { frame, .. } => {
                            let envelope = crate::sim::wire::decode(&frame).unwrap();
                            format!("frame {}", envelope.correlation)
                        }
                        Delivery::Accepted { .. } => "accepted".to_string(),
                        Delivery::Connected { .. } => "connected".to_string(),
                        Delivery::Closed { refused, .. } => format!("closed {refused}"),
                        Delivery::Message { message, .. } => format!("message {message}"),
                    };
                    seen.push((to, words));
                }
            }
        }

        fn send(&mut self, link: Link, from: Side, number: u64) {
            self.send_message(link, from, number, Message::Ping(Empty));
        }

        fn send_message(&mut self, link: Link, from: Side, number: u64, message: Message) {
            let (now, envelope) = (self.now(), Envelope::new(Correlation(number), message));
            self.net.send(now, link, from, &envelope.message, envelope.encode());
        }

        /// Opens a connection whose bulk lane is far slower than its main lane.
        fn connected_with_slow_bulk_lane(&mut self, seed: u64) -> Link {
            let mut bulk_lanes = BulkLanes::new(LaneOptions::STEADY, Planted::Nothing, Rng::new(seed));
            bulk_lanes.slow = vec![(B, Duration::from_secs(1))];
            (self.net.bulk_lanes, self.net.rng) = (Some(bulk_lanes), Rng::new(seed));
            let link = self.connected();
            self.net.request_bulk_lane(link);
            self.send(link, Side::Callee, 0);
            assert_eq!(words(&self.settle()), ["frame 0"]);
            link
        }

        fn connected(&mut self) -> Link {
            let link = self.net.connect(self.now(), A, B);
            assert_eq!(
                self.settle(),
                [(B, "accepted".to_string()), (A, "connected".to_string())]
            );
            link
        }
    }

    fn words(seen: &[(Process, String)]) -> Vec<&str> {
        seen.iter().map(|(_, words)| &words[..]).collect()
    }

    fn long_write() -> Message {
        let (volume, generation) = (VolumeId(1), Generation::new(1).unwrap());
        Message::Write(Write {
            holder: Holder { volume, generation },
            group: GroupIndex(0),
            layer: Layer(0),
            range: BlockRange::new(ChunkIndex(0), 0, 2).unwrap(),
            version: Version::new(generation, Seq::new(1).unwrap()),
            stable: Version::ZERO,
            data: WriteData::Data {
                bytes: vec![0u8; 2 * BLOCK_BYTES].into(),
                checksums: [Checksum(0); 2].into_iter().collect(),
            },
            purpose: WritePurpose::Guest,
        })
    }

    #[test]
    fn only_unordered_requests_pass_a_long_write_across_a_partition() {
        let mut bench = Bench::new();
        let link = bench.connected_with_slow_bulk_lane(1);
        bench.net.block(bench.now(), A, B, true);
        bench.send_message(link, Side::Caller, 1, long_write());
        bench.send(link, Side::Caller, 2);
        bench.send_message(link, Side::Caller, 3, Message::TestOnly(Empty));
        bench.send(link, Side::Caller, 4);
        assert!(bench.settle().is_empty());
        bench.net.block(bench.now(), A, B, false);
        assert_eq!(words(&bench.settle()), ["frame 2", "frame 1", "frame 3", "frame 4"]);
        assert_eq!(bench.net.bulk_lanes.unwrap().counts["after-blocks-lane"], 1);
    }

    #[test]
    fn reset_can_drop_a_long_write_and_deliver_a_later_request() {
        let mut has_passed = false;
        for seed in 0..20 {
            let mut bench = Bench::new();
            let link = bench.connected_with_slow_bulk_lane(seed);
            bench.send_message(link, Side::Caller, 1, long_write());
            bench.send(link, Side::Caller, 2);
            bench.net.reset(bench.now(), link);
            bench.send_message(link, Side::Caller, 3, long_write());
            let seen = bench.settle();
            let frames = Vec::from_iter(words(&seen).into_iter().filter(|it| *it != "closed false"));
            assert!(frames.is_empty() || frames == ["frame 2"], "{seen:?}");
            assert_eq!(seen.len(), frames.len() + 2, "each end is told once: {seen:?}");
            assert!(bench.net.links.is_empty());
            has_passed |= !frames.is_empty();
        }
        assert!(has_passed);
    }

    #[test]
    fn frames_keep_order_per_direction_across_a_partition() {
        let mut bench = Bench::new();
        let link = bench.connected();
        for number in 0..20 {
            bench.send(link, Side::Caller, number);
        }
        bench.net.block(bench.now(), A, B, true);
        bench.send(link, Side::Callee, 99);
        assert_eq!(words(&bench.settle()), ["frame 99"], "the other direction is open");
        bench.net.block(bench.now(), A, B, false);
        bench.send(link, Side::Caller, 20);
        let expected: Vec<String> = (0..=20).map(|number| format!("frame {number}")).collect();
        assert_eq!(words(&bench.settle()), expected);
    }

    #[test]
    fn peer_notices_kill_but_notices_power_loss_only_after_restart() {
        let mut bench = Bench::new();
        let link = bench.connected();
        bench.net.process_down(bench.now(), B, false);
        assert_eq!(bench.settle(), [(A, "closed false".to_string())]);
        bench.send(link, Side::Caller, 1);
        assert!(bench.settle().is_empty());

        bench.net.process_back(bench.now(), B);
        let link = bench.connected();
        bench.net.process_down(bench.now(), B, true);
        bench.send(link, Side::Caller, 1);
        assert!(bench.settle().is_empty(), "half-open");
        bench.net.process_back(bench.now(), B);
        assert_eq!(bench.settle(), [(A, "closed false".to_string())]);
    }

    #[test]
    fn connect_fails_without_listening_process() {
        let mut bench = Bench::new();
        bench.net.process_down(bench.now(), B, false);
        bench.net.connect(bench.now(), A, B);
        assert_eq!(bench.settle(), [(A, "closed true".to_string())]);
        bench.net.message(bench.now(), (A, B), 7, true);
        assert!(bench.settle().is_empty());
    }

    #[test]
    fn reset_drops_frames_in_flight() {
        let mut bench = Bench::new();
        let link = bench.connected();
        for number in 0..20 {
            bench.send(link, Side::Caller, number);
        }
        bench.net.reset(bench.now(), link);
        bench.send(link, Side::Caller, 20);
        let seen = bench.settle();
        let frames = seen.iter().filter(|(_, words)| words.starts_with("frame")).count();
        let closed = seen.iter().filter(|(_, words)| words == "closed false").count();
        assert!(frames < 20, "{seen:?}");
        assert_eq!(closed, 2, "{seen:?}");
        assert!(bench.net.links.is_empty());
    }

    #[test]
    fn silenced_connection_stays_silent_until_closed() {
        let mut bench = Bench::new();
        let link = bench.connected();
        bench.net.silence(link);
        bench.send(link, Side::Caller, 1);
        bench.send(link, Side::Callee, 2);
        bench.net.close(bench.now(), link, Side::Caller);
        assert!(bench.settle().is_empty());
        bench.net.end_silence(bench.now());
        assert_eq!(bench.settle(), [(B, "closed false".to_string())]);
    }
}
