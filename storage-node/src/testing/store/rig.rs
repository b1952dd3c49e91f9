//! A test rig that runs a store on an in-memory device, one disk operation or codec job at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::disk::{DiskGeometry, DiskOp, DiskToken};
use cairn_proto::time::Time;

use super::content::{GROUP, params};
use crate::store::api::{StoreAction, StoreReply, StoreRequest, Ticket};
use crate::store::{CodecJob, OpenExpectation, Origin, Store, StoreLimits, StoreState};
use crate::testing::{Fault, MemoryDevice, Prng};

/// A store on an in-memory device, with a simulated clock and the replies collected so far.
#[derive(Debug)]
pub struct Rig {
    pub device: MemoryDevice,
    pub store: Store,
    /// Current simulated time.
    pub now: Time,
    /// Random generator that chooses which disk operation completes next.
    pub prng: Prng,
    /// The store's replies that the test has not taken yet, by ticket (request id).
    pub replies: BTreeMap<u64, StoreReply>,
    /// Tickets (request ids) in the order in which the store replied to them.
    reply_order: Vec<u64>,
    /// Ticket (request id) of the most recently submitted request. It is incremented before each use.
    pub next_ticket: u64,
    /// Number of device blocks for which the simulated file system has space. Matters only if the store preallocates
    /// space incrementally.
    pub room: u64,
    /// Number of disk operations completed since the rig was created.
    pub completed: u64,
    /// If set, [`Rig::settle`] completes only reads, so that the store can be inspected while writes are still in
    /// flight.
    pub only_reads: bool,
    /// If set, one request in so many is that of a quiet guest, provided that it is a write.
    pub quiet_every: Option<u64>,
    /// The store's codec jobs that have not run yet. They complete in random order among the disk operations.
    pub codec_jobs: Vec<CodecJob>,
    /// If set, the codec corrupts the output of one compression in so many.
    pub codec_fault_every: Option<u64>,
    is_codec_offloaded: bool,
    crash_points: Option<CrashPoints>,
}

/// A captured state at which a test can cut the power.
#[derive(Clone, Debug)]
pub struct CrashPoint {
    /// Copy of the in-memory device as it was at this crash point.
    pub device: MemoryDevice,
    /// Highest commit number that the store had acknowledged at this crash point.
    pub acknowledged: u64,
    /// Whether the store had finished opening.
    pub is_open: bool,
    /// Number of device blocks that the store was using, or zero if it was not open.
    pub used_blocks: u64,
}

#[derive(Debug, Default)]
struct CrashPoints {
    seen: Vec<CrashPoint>,
    acknowledged: u64,
    last: Option<(u64, u64, u64)>,
}

/// Returns a freshly formatted in-memory device.
pub fn formatted(geometry: DiskGeometry) -> MemoryDevice {
    let mut device = MemoryDevice::new(geometry);
    let mut formatter = Store::format(params(), geometry).expect("the device is long enough");
    loop {
        while let Some(op) = formatter.poll_op() {
            device.submit(op);
        }
        let Some(token) = device.in_flight().map(token).next() else {
            break;
        };
        let done = device.complete(token);
        formatter.handle_disk(done);
    }
    formatter
        .result()
        .expect("nothing is in flight")
        .expect("nothing failed");
    device
}

pub fn token(op: &DiskOp) -> DiskToken {
    op.token()
}

impl Rig {
    /// Creates a rig with an open store, on a fresh device with a volatile cache.
    pub fn new(blocks: u64, limits: StoreLimits, seed: u64) -> Rig {
        Rig::on(blocks, true, limits, seed)
    }

    /// Creates a rig with an open store on a fresh device.
    pub fn on(blocks: u64, volatile_cache: bool, limits: StoreLimits, seed: u64) -> Rig {
        let geometry = DiskGeometry { blocks, volatile_cache };
        let mut rig = Rig::opening(formatted(geometry), limits, seed);
        rig.settle();
        assert_eq!(rig.store.state(), StoreState::Open);
        rig
    }

    /// Creates a rig whose store has just started to open `device`.
    pub fn opening(device: MemoryDevice, limits: StoreLimits, seed: u64) -> Rig {
        Rig::begin(device, limits, seed, None, u64::MAX)
    }

    /// Creates a rig whose store has just started to open `device`, and that captures every crash point (a state at
    /// which power could be cut). Collect them with [`Rig::take_crash_points`].
    pub fn opening_watched(device: MemoryDevice, limits: StoreLimits, seed: u64) -> Rig {
        Rig::begin(device, limits, seed, Some(CrashPoints::default()), u64::MAX)
    }

    fn begin(device: MemoryDevice, limits: StoreLimits, seed: u64, moments: Option<CrashPoints>, room: u64) -> Rig {
        let geometry = device.geometry();
        let mut rig = Rig {
            device,
            store: Store::open(OpenExpectation::default(), geometry, limits, Time::ZERO),
            now: Time::ZERO,
            prng: Prng::new(seed),
            replies: BTreeMap::new(),
            reply_order: Vec::new(),
            next_ticket: 0,
            room,
            completed: 0,
            only_reads: false,
            quiet_every: None,
            codec_jobs: Vec::new(),
            codec_fault_every: None,
            is_codec_offloaded: false,
            crash_points: moments,
        };
        rig.take_actions();
        rig
    }

    /// Starts reopening the store after a power cut, or after a process kill if `power_cut` is false.
    pub fn reopen(mut self, power_cut: bool) -> Rig {
        if power_cut {
            self.device.power_cut(&mut self.prng);
        } else {
            self.device.process_killed(&mut self.prng);
        }
        let seed = self.prng.below(u64::MAX);
        let acknowledged = self.crash_points.as_ref().map_or(0, |moments| moments.acknowledged);
        let moments = self.crash_points.map(|_| CrashPoints {
            acknowledged,
            ..CrashPoints::default()
        });
        let limits = self.store.limits().clone();
        Rig {
            codec_fault_every: self.codec_fault_every,
            ..Rig::begin(self.device, limits, seed, moments, self.room)
        }
    }

    /// Passes the device's size to the store, as a node does periodically, if the device is larger than the store.
    pub fn report_size(&mut self) {
        let blocks = self.device.geometry().blocks;
        if self.store.blocks() < blocks {
            self.store.grow(self.now, blocks);
            self.take_actions();
            self.capture_crash_point();
        }
    }

    /// Runs the store until it is idle and uses the entire device. Fails if it does not grow.
    pub fn finish_growth(&mut self) -> Result<(), String> {
        let blocks = self.device.geometry().blocks;
        // A growth to an earlier size may have to end first.
        for _ in 0..2 {
            self.report_size();
            self.settle();
        }
        match self.store.blocks() {
            used if used == blocks => Ok(()),
            used => Err(format!("the store uses {used} of {blocks} blocks")),
        }
    }

    /// Submits a request to the store, and returns its ticket.
    pub fn submit(&mut self, request: StoreRequest) -> u64 {
        self.next_ticket += 1;
        let is_quiet = self
            .quiet_every
            .is_some_and(|every| self.next_ticket.is_multiple_of(every));
        if is_quiet && matches!(request, StoreRequest::Write { .. }) {
            self.store.note_origin(Origin::QuietGuest);
        }
        self.store.submit(self.now, Ticket(self.next_ticket), request);
        self.take_actions();
        self.next_ticket
    }

    /// Executes the store's pending actions: submits its disk operations, collects its replies and codec jobs, and
    /// grants it file space.
    pub fn take_actions(&mut self) {
        self.grant_space();
        self.take_ready();
        while self.grant_space() {
            self.take_ready();
        }
        if !self.is_codec_offloaded && self.store.state() == StoreState::Open {
            self.store.offload_codec();
            self.is_codec_offloaded = true;
        }
        self.codec_jobs
            .extend(std::iter::from_fn(|| self.store.poll_codec_job()));
    }

    fn grant_space(&mut self) -> bool {
        let wanted = self.store.prealloc_request(self.now);
        let response = wanted.map(|wanted| self.store.set_preallocated(self.now, wanted.end.min(self.room)));
        response.is_some()
    }

    fn take_ready(&mut self) {
        while let Some(action) = self.store.poll_action() {
            match action {
                StoreAction::Disk(op) => self.device.submit(op),
                StoreAction::Reply(ticket, reply) => {
                    if let (Some(moments), StoreReply::Durable { commit, .. }) = (&mut self.crash_points, &reply) {
                        moments.acknowledged = moments.acknowledged.max(commit.0);
                    }
                    self.reply_order.push(ticket.0);
                    let other = self.replies.insert(ticket.0, reply);
                    assert!(other.is_none(), "{ticket:?} was answered twice");
                }
            }
            self.capture_crash_point();
        }
    }

    /// Saves the current device state as a crash point, unless a power cut now would be indistinguishable from one at
    /// the previous crash point.
    fn capture_crash_point(&mut self) {
        let Some(moments) = &mut self.crash_points else { return };
        let is_open = self.store.state() == StoreState::Open;
        let used_blocks = if is_open { self.store.blocks() } else { 0 };
        let now = (self.device.changes(), moments.acknowledged, used_blocks);
        if moments.last.replace(now) != Some(now) {
            moments.seen.push(CrashPoint {
                device: self.device.clone(),
                acknowledged: moments.acknowledged,
                is_open,
                used_blocks,
            });
        }
    }

    /// Returns the crash points (device states at which a test can cut the power) captured since the previous call.
    pub fn take_crash_points(&mut self) -> Vec<CrashPoint> {
        self.crash_points
            .as_mut()
            .map_or_else(Vec::new, |moments| std::mem::take(&mut moments.seen))
    }

    /// Removes and returns the pending replies, in the order in which the store produced them.
    pub fn take_replies(&mut self) -> Vec<(u64, StoreReply)> {
        let reply_order = std::mem::take(&mut self.reply_order);
        let replies = reply_order
            .into_iter()
            .filter_map(|ticket| Some((ticket, self.replies.remove(&ticket)?)));
        replies.collect()
    }

    /// Completes one randomly chosen disk operation or codec job. Returns `false` if none is in flight.
    pub fn step(&mut self) -> bool {
        self.step_with(|_| None)
    }

    /// Completes one randomly chosen disk operation, injecting the fault that `fault` returns for it, if any. Returns
    /// `false` if none is in flight.
    pub fn step_with(&mut self, fault: impl Fn(&DiskOp) -> Option<Fault>) -> bool {
        self.step_among(|_| true, fault)
    }

    /// Completes one disk operation, chosen at random among those that satisfy `may`, and injects the fault that
    /// `fault` returns for it, if any. A codec job may complete instead. Returns `false` if there is neither.
    pub fn step_among(&mut self, may: impl Fn(&DiskOp) -> bool, fault: impl Fn(&DiskOp) -> Option<Fault>) -> bool {
        self.wait_while_opening();
        let count = self.device.in_flight().filter(|op| may(op)).count();
        let choices = count + self.codec_jobs.len();
        if choices == 0 {
            return false;
        }
        let chosen = self.prng.below(choices as u64) as usize;
        if let Some(job) = chosen.checked_sub(count) {
            self.complete_codec_job(job);
            return true;
        }
        let op = self
            .device
            .in_flight()
            .filter(|op| may(op))
            .nth(chosen)
            .expect("counted above")
            .clone();
        let token = token(&op);
        let done = match fault(&op) {
            None => self.device.complete(token),
            Some(fault) => self.device.complete_with(token, fault, &mut self.prng),
        };
        self.capture_crash_point();
        self.completed += 1;
        self.now += Duration::from_micros(50);
        self.store.handle_disk(self.now, done);
        self.take_actions();
        true
    }

    fn complete_codec_job(&mut self, index: usize) {
        let mut result = self.codec_jobs.swap_remove(index).run();
        if self.codec_fault_every.is_some_and(|every| self.prng.chance(1, every)) {
            result.corrupt(self.prng.next_u64());
        }
        self.store.handle_codec(self.now, result);
        self.take_actions();
    }

    /// Advances the clock if the opening store is waiting on a timer before it retries a read.
    fn wait_while_opening(&mut self) {
        let waits = matches!(self.store.state(), StoreState::Opening(_)) && self.device.in_flight().next().is_none();
        if let Some(at) = self.store.poll_timeout().filter(|_| waits) {
            self.now = self.now.max(at);
            self.store.handle_timeout(self.now);
            self.take_actions();
        }
    }

    /// Completes disk operations and codec jobs until the store issues no more.
    pub fn settle(&mut self) {
        let only_reads = self.only_reads;
        while self.step_among(|op| !only_reads || matches!(op, DiskOp::Read { .. }), |_| None) {}
    }

    /// Whether the store has concluded that the device or its replica has lost commits.
    pub fn has_lost_commits(&self) -> bool {
        self.store.commit_check().has_ever_lost || self.store.doubts(GROUP).is_some_and(|it| it.has_lost_commits)
    }

    /// Whether the store counts `blocks` data blocks, both for the device and for the replica. The count may be too
    /// high by one for each buffered index change, because the overwritten block is freed only when that change is
    /// applied.
    pub fn counts_data(&self, blocks: u64) -> bool {
        let data = self.store.space().raw_data();
        let replica = self.store.replica_of(GROUP).map_or(data, |replica| replica.blocks_used);
        replica == data && (blocks..=blocks + self.store.counters().changes_buffered).contains(&data)
    }

    /// Makes the store merge its buffered index changes, so that its block counts are exact.
    pub fn merge(&mut self) {
        if self.store.counters().changes_buffered > 0 {
            self.store.merge_buffered(self.now);
            self.take_actions();
            self.settle();
        }
    }

    /// Advances the clock to the store's next timeout, and runs the store until it is idle.
    pub fn advance_time(&mut self) {
        if let Some(at) = self.store.poll_timeout() {
            self.now = self.now.max(at);
            self.store.handle_timeout(self.now);
            self.take_actions();
        }
        self.settle();
    }

    /// Submits a request, runs the store until it is idle, and returns the reply.
    pub fn call(&mut self, request: StoreRequest) -> StoreReply {
        let ticket = self.submit(request);
        self.settle();
        self.compress_until_answered(ticket);
        self.replies.remove(&ticket).expect("an idle store has answered")
    }
}
