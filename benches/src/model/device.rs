//! A device that follows the figures of a data sheet, in virtual time.
//!
//! A request occupies the device for the longer of two times: that of its blocks, and that of a random request unless
//! it continues one of the last eight. Its latency follows, beside other requests. The cleaning inside a drive shows
//! only in the steady rate of random writes.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use cairn_proto::collections::Map;
use cairn_proto::disk::{DiskCompletion, DiskGeometry, DiskOp, DiskToken};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_storage_node::host::limits::Medium;
use cairn_storage_node::testing::Prng;

use super::hollow::HollowContent;
use super::{MICROSECOND, MILLISECOND, Nanos};

/// Number of sequential streams that a device recognizes in each direction.
const STREAMS_MAX: usize = 8;
/// Size of the commands into which an NVMe drive splits a request: 128 KiB.
const COMMAND_BLOCKS_MAX: u64 = 32;
/// Number of blocks that an NVMe drive serves of one command before it turns to the next.
const TURN_BLOCKS: u64 = 4;
/// Distance in blocks up to which a hard disk waits for its sector instead of seeking.
const TRACK_BLOCKS: u64 = 256;
/// Time of one rotation at 7200 rpm.
const ROTATION: Nanos = 8333 * MICROSECOND;

/// The name of a data sheet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum DeviceKind {
    /// NVMe with power-loss protection: 900,000 reads and 200,000 writes a second, 6.5 and 3.5 GB/s.
    Nvme,
    /// The same drive, but first come, first served.
    NvmeFifo,
    /// The same drive, but a flush takes 1 ms, beside other requests.
    NvmeFlush,
    /// SATA: 90,000 reads and 25,000 writes a second, 530 and 480 MB/s. A flush stops it for 1.5 ms.
    Sata,
    /// A hard disk without a write cache: 7200 rpm, 200 MB/s. A small one seeks like a large one.
    Hdd,
}

/// The times of a device for reads, or for writes.
#[derive(Clone, Copy)]
struct Times {
    latency: Nanos,
    random: Nanos,
    block: Nanos,
}

#[derive(Clone, Copy)]
struct DataSheet {
    read: Times,
    write: Times,
    /// Zero without a volatile cache.
    flush: Nanos,
    order: Order,
}

/// The order in which a device serves its commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    /// Commands take short turns.
    Turns,
    /// First come, first served. A flush holds up all commands.
    Fifo,
    /// One arm sweeps upwards.
    Arm,
}

impl DeviceKind {
    fn data_sheet(self) -> DataSheet {
        let times = |latency_us: u64, random, block| Times {
            latency: latency_us * MICROSECOND,
            random,
            block,
        };
        let nvme = DataSheet {
            read: times(75, 1100, 630),
            write: times(15, 5000, 1170),
            flush: 0,
            order: Order::Turns,
        };
        match self {
            DeviceKind::Nvme => nvme,
            DeviceKind::NvmeFifo => DataSheet {
                order: Order::Fifo,
                ..nvme
            },
            DeviceKind::NvmeFlush => DataSheet {
                flush: MILLISECOND,
                ..nvme
            },
            DeviceKind::Sata => DataSheet {
                read: times(100, 11_000, 7700),
                write: times(30, 40_000, 8500),
                flush: 1500 * MICROSECOND,
                order: Order::Fifo,
            },
            DeviceKind::Hdd => DataSheet {
                read: times(100, 0, 20_000),
                write: times(100, 0, 20_000),
                flush: 0,
                order: Order::Arm,
            },
        }
    }
}

impl DataSheet {
    fn times(&self, is_write: bool) -> Times {
        if is_write { self.write } else { self.read }
    }
}

/// A request, or a part of one, that waits for the device.
struct Command {
    token: DiskToken,
    place: u64,
    blocks: u64,
    is_write: bool,
    /// Time for which the command still occupies the device.
    work: Nanos,
}

struct Request {
    commands_left: u64,
    latency: Nanos,
    content: Bytes,
    needs_flush: bool,
}

/// The work that a device has been given.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DeviceCounts {
    /// Number of read requests.
    pub reads: u64,
    /// Number of `Read` messages that the device's node has received. Unlike `reads`, excludes the store's own work.
    pub read_messages: u64,
    /// Number of write requests.
    pub writes: u64,
    /// Number of flushes, including those of durable writes.
    pub flushes: u64,
    /// Number of blocks in read requests.
    pub blocks_read: u64,
    /// Number of blocks in write requests.
    pub blocks_written: u64,
    /// Time for which the device was occupied.
    pub busy: Nanos,
}

/// A modelled device. Its owner submits operations, and calls [`advance`](Self::advance) at each
/// [`next_event`](Self::next_event).
pub struct Device {
    sheet: DataSheet,
    blocks: u64,
    content: HollowContent,
    prng: Prng,
    queue: VecDeque<Command>,
    requests: Map<DiskToken, Request>,
    /// End of the present turn, and the request of the command that it completes.
    turn: Option<(Nanos, Option<DiskToken>)>,
    /// The served requests, by the time at which their latency ends.
    served: BinaryHeap<Reverse<(Nanos, DiskToken)>>,
    stalled_until: Nanos,
    /// The places at which the last reads, and the last writes, have ended.
    stream_ends: [VecDeque<u64>; 2],
    arm: u64,
    arm_idle_since: Nanos,
    counts: DeviceCounts,
}

impl Device {
    /// Creates an empty device. `seed` determines how its latencies vary, by up to a fifth.
    pub fn new(kind: DeviceKind, blocks: u64, seed: u64) -> Device {
        Device {
            sheet: kind.data_sheet(),
            blocks,
            content: HollowContent::new(blocks),
            prng: Prng::new(seed),
            queue: VecDeque::new(),
            requests: Map::default(),
            turn: None,
            served: BinaryHeap::new(),
            stalled_until: 0,
            stream_ends: Default::default(),
            arm: 0,
            arm_idle_since: 0,
            counts: DeviceCounts::default(),
        }
    }

    /// Returns the properties that a driver would find.
    pub fn geometry(&self) -> DiskGeometry {
        DiskGeometry {
            blocks: self.blocks,
            volatile_cache: self.sheet.flush > 0,
        }
    }

    /// Returns the medium that the kernel would report.
    pub fn medium(&self) -> Medium {
        match self.sheet.order {
            Order::Arm => Medium::HardDisk,
            Order::Turns | Order::Fifo => Medium::Flash,
        }
    }

    /// Counts a `Read` message to the device's node.
    pub fn count_read_message(&mut self) {
        self.counts.read_messages += 1;
    }

    /// Returns the counts since the last call.
    pub fn take_counts(&mut self) -> DeviceCounts {
        std::mem::take(&mut self.counts)
    }

    /// Returns the number of blocks that were written and not discarded since.
    pub fn mapped_blocks(&self) -> u64 {
        self.content.mapped_blocks()
    }

    /// Takes the times of another data sheet. The flush stays, because an open store keeps its geometry.
    pub fn switch_to(&mut self, kind: DeviceKind) {
        self.sheet = DataSheet {
            flush: self.sheet.flush,
            ..kind.data_sheet()
        };
    }

    /// Starts no command before `time`.
    pub fn stall_until(&mut self, time: Nanos) {
        self.stalled_until = self.stalled_until.max(time);
    }

    /// Accepts an operation. The content changes, or is read, at once.
    pub fn submit(&mut self, now: Nanos, op: DiskOp) {
        match op {
            DiskOp::Read { token, at, blocks } => {
                let blocks = u64::from(blocks);
                self.counts.reads += 1;
                self.counts.blocks_read += blocks;
                let request = Request {
                    commands_left: self.queue_transfer(token, at.0, blocks, false),
                    latency: self.sheet.read.latency,
                    content: self.content.read(at.0..at.0 + blocks),
                    needs_flush: false,
                };
                self.requests.insert(token, request);
            }
            DiskOp::Write {
                token,
                at,
                buffers,
                durable,
            } => {
                let blocks = (buffers.iter().map(Bytes::len).sum::<usize>() / BLOCK_BYTES) as u64;
                self.counts.writes += 1;
                self.counts.blocks_written += blocks;
                self.content.write(at.0..at.0 + blocks, &buffers);
                let request = Request {
                    commands_left: self.queue_transfer(token, at.0, blocks, true),
                    latency: self.sheet.write.latency,
                    content: Bytes::new(),
                    needs_flush: durable && self.sheet.flush > 0,
                };
                self.requests.insert(token, request);
            }
            DiskOp::Flush { token } => self.flush(token),
            DiskOp::Discard { token, at, blocks } => self.discard(token, at.0, blocks.into()),
        }
        self.start_turn(now);
    }

    /// Queues a discard. It costs a random write, or a flush where that holds up all commands.
    fn discard(&mut self, token: DiskToken, place: u64, blocks: u64) {
        self.content.discard(place..place + blocks);
        let Times { random, latency, .. } = self.sheet.write;
        match self.sheet.order {
            Order::Fifo => self.queue_control(token, random.max(self.sheet.flush), latency),
            Order::Turns | Order::Arm => self.queue_control(token, random, latency),
        }
    }

    /// Returns the time of the next event inside the device, or `Nanos::MAX` if it is idle.
    pub fn next_event(&self) -> Nanos {
        let completion = self.served.peek().map_or(Nanos::MAX, |Reverse((time, _))| *time);
        self.turn.map_or(completion, |(end, _)| end.min(completion))
    }

    /// Handles the next event, and returns the completion that it causes, if any.
    pub fn advance(&mut self) -> Option<DiskCompletion> {
        let now = self.next_event();
        if let Some((_, token)) = self.turn.take_if(|(end, _)| *end == now) {
            if let Some(token) = token {
                self.end_command(now, token);
            }
            self.start_turn(now);
            return None;
        }
        let Reverse((_, token)) = self.served.pop()?;
        let request = self.requests.remove(&token).expect("a served request is open");
        if request.needs_flush {
            self.flush(token);
            self.start_turn(now);
            return None;
        }
        let result = Ok(request.content);
        Some(DiskCompletion { token, result })
    }

    /// Advances to the next completion, and sets `now` to its time. Returns `None` if the device is idle.
    pub fn wait(&mut self, now: &mut Nanos) -> Option<DiskCompletion> {
        while self.next_event() < Nanos::MAX {
            *now = self.next_event();
            if let Some(completion) = self.advance() {
                return Some(completion);
            }
        }
        None
    }

    fn flush(&mut self, token: DiskToken) {
        self.counts.flushes += 1;
        match self.sheet.order {
            Order::Turns => self.queue_control(token, 0, self.sheet.flush),
            Order::Fifo | Order::Arm => self.queue_control(token, self.sheet.flush, 0),
        }
    }

    /// Queues a request that transfers no data.
    fn queue_control(&mut self, token: DiskToken, work: Nanos, latency: Nanos) {
        let request = Request {
            commands_left: 1,
            latency,
            content: Bytes::new(),
            needs_flush: false,
        };
        self.requests.insert(token, request);
        self.queue.push_back(Command {
            token,
            place: self.arm,
            blocks: 0,
            is_write: true,
            work,
        });
    }

    /// Queues the commands of a read or write, and returns their number.
    fn queue_transfer(&mut self, token: DiskToken, place: u64, blocks: u64, is_write: bool) -> u64 {
        let ends = &mut self.stream_ends[usize::from(is_write)];
        let continued = ends.iter().position(|end| *end == place);
        if let Some(index) = continued.or((ends.len() == STREAMS_MAX).then_some(0)) {
            ends.remove(index);
        }
        ends.push_back(place + blocks);
        let times = self.sheet.times(is_write);
        let command_blocks = match self.sheet.order {
            Order::Turns => COMMAND_BLOCKS_MAX,
            Order::Fifo | Order::Arm => blocks,
        };
        let mut work_min = if continued.is_some() { 0 } else { times.random };
        for first in (0..blocks).step_by(command_blocks as usize) {
            let count = command_blocks.min(blocks - first);
            self.queue.push_back(Command {
                token,
                place: place + first,
                blocks: count,
                is_write,
                work: (count * times.block).max(std::mem::take(&mut work_min)),
            });
        }
        blocks.div_ceil(command_blocks)
    }

    fn end_command(&mut self, now: Nanos, token: DiskToken) {
        let request = self
            .requests
            .get_mut(&token)
            .expect("a command belongs to an open request");
        request.commands_left -= 1;
        if request.commands_left == 0 {
            let latency = request.latency * self.prng.between(80, 120) / 100;
            self.served.push(Reverse((now + latency, token)));
        }
    }

    fn start_turn(&mut self, now: Nanos) {
        if self.turn.is_some() {
            return;
        }
        let start = now.max(self.stalled_until);
        let turn = match self.sheet.order {
            Order::Arm => self.turn_of_arm(start),
            Order::Turns | Order::Fifo => self.turn_of_flash(),
        };
        if let Some((time, token)) = turn {
            self.counts.busy += time;
            self.turn = Some((start + time, token));
        }
    }

    /// Returns the length of the next turn, and the request of the command that it completes.
    fn turn_of_flash(&mut self) -> Option<(Nanos, Option<DiskToken>)> {
        let mut command = self.queue.pop_front()?;
        let times = self.sheet.times(command.is_write);
        let quantum = (TURN_BLOCKS * times.block).max(times.random);
        if self.sheet.order == Order::Fifo || command.work <= quantum {
            return Some((command.work, Some(command.token)));
        }
        command.work -= quantum;
        self.queue.push_back(command);
        Some((quantum, None))
    }

    fn turn_of_arm(&mut self, now: Nanos) -> Option<(Nanos, Option<DiskToken>)> {
        let gaps = self.queue.iter().map(|command| command.place.wrapping_sub(self.arm));
        let (index, gap) = gaps.enumerate().min_by_key(|(_, gap)| *gap)?;
        let depth = self.queue.len().min(32) as f64;
        let command = self.queue.remove(index)?;
        let positioning = if gap >= TRACK_BLOCKS {
            // The seek grows with the root of the distance. A deeper queue shortens the wait for the sector.
            let distance = command.place.abs_diff(self.arm) as f64 / self.blocks as f64;
            (800e3 + 11e6 * distance.sqrt() + ROTATION as f64 / 2.0 / depth.sqrt()) as Nanos
        } else if command.is_write && now > self.arm_idle_since {
            // A write that arrives late has missed its sector.
            ROTATION
        } else {
            gap * self.sheet.read.block
        };
        self.arm = command.place + command.blocks;
        self.arm_idle_since = now + positioning + command.work;
        Some((positioning + command.work, Some(command.token)))
    }
}
