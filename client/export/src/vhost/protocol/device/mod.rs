//! The device of one connection. This file has the control messages; `requests` has the guest's requests.
//!
//! A *run* lasts from the moment when the first ring is ready for requests until the last ring has stopped. A guest
//! has a new run after each reset, pause and migration.

mod requests;

use std::collections::VecDeque;

use cairn_proto::codec::Put;
use cairn_proto::ids::{RingPosition, VolumeId};
use slab::Slab;

use self::requests::Taken;
pub use self::requests::Token;
use super::block::Disk;
use super::limits::{REGIONS_MAX, RINGS_MAX};
use super::marks::{self, AllMarks};
use super::memory::{GuestMemory, Memory};
use super::message::{self, Header, Message, Violation};
use super::ring::{Broken, Layout, Ring};

const READ_ONLY: u64 = 1 << 5;
const LOG_ALL: u64 = 1 << 26;
const EVENT_IDX: u64 = 1 << 29;
const PROTOCOL_FEATURES: u64 = 1 << 30;
/// `SIZE_MAX`, `SEG_MAX`, `BLK_SIZE`, `TOPOLOGY`, `MQ`, `DISCARD`, `WRITE_ZEROES`, `INDIRECT_DESC` and `VERSION_1`.
/// `FLUSH` is absent: a write is durable when it is answered, so the guest sees a disk without a cache.
const FEATURES: u64 = bits(&[1, 2, 6, 10, 12, 13, 14, 28, 32]) | LOG_ALL | EVENT_IDX | PROTOCOL_FEATURES;
const REPLY_ACK: u64 = 1 << 3;
/// `MQ`, `LOG_SHMFD`, `BACKEND_REQ`, `CONFIG`, `INFLIGHT_SHMFD` and `CONFIGURE_MEM_SLOTS`.
const PROTOCOL: u64 = bits(&[0, 1, 5, 9, 12, 15]) | REPLY_ACK;

const fn bits(numbers: &[u32]) -> u64 {
    match numbers {
        [] => 0,
        [first, rest @ ..] => 1 << *first | bits(rest),
    }
}

/// What the driver is to do, in this order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send this on the control socket.
    Reply(Vec<u8>),
    /// The same, with a new file of so many zeroes.
    ReplyWithFile(Vec<u8>, u64),
    /// Send this on the back end's own socket, if the hypervisor has given one.
    Notify(Vec<u8>),
    /// The hypervisor waits for [`Device::set_disk`].
    NeedDisk,
    /// A run begins, with the rings there. Get the disk for the guest, then call [`Device::serve`].
    Started(Option<RingPosition>),
    /// The run has ended for a live migration. Hand the disk over, then call [`Device::handed_over`].
    HandOver(Option<RingPosition>),
    /// Signal this ring's eventfd for interrupts.
    Interrupt(usize),
    /// The guest has broken this ring, which takes no more requests. Signal its eventfd for errors.
    Broken(usize, &'static str),
}

/// One ring, as the hypervisor sets it up.
#[derive(Default)]
struct Queue {
    size: u16,
    addresses: [u64; 3],
    base: u16,
    is_enabled: bool,
    ring: Option<Ring>,
    is_broken: bool,
    /// Its requests that the driver works on.
    open: usize,
}

/// A request whose reply has to wait. The hypervisor is not listened to meanwhile.
#[derive(Clone, Copy)]
enum Awaited {
    Config { offset: usize, bytes: usize },
    Stop(usize),
    Handover(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Run {
    /// There was none yet.
    None,
    /// The driver gets the disk.
    Starting,
    Serving,
    /// It has ended there.
    Stopped(Option<RingPosition>),
}

/// A virtio-blk device. `M` is a mapping of shared memory.
pub struct Device<M> {
    is_read_only: bool,
    features: u64,
    protocol: u64,
    disk: Option<Disk>,
    /// The size that the hypervisor has read, or was told to read.
    announced_bytes: Option<u64>,
    memory: GuestMemory<M>,
    marks: Option<AllMarks<M>>,
    queues: Vec<Queue>,
    run: Run,
    /// Where the rings of this run have stopped, as far as they have.
    stopped_at: [u16; RINGS_MAX],
    awaited: Option<(Header, Awaited)>,
    /// The set of rings that must be looked at, because their guest may not kick.
    polled: u64,
    /// The set of rings with answers that the guest has not been told of.
    answered: u64,
    /// The ring that is looked at first.
    turn: u32,
    taken: Slab<Taken>,
    held_bytes: u64,
    actions: VecDeque<Action>,
}

impl<M: Memory> Device<M> {
    /// The device of a new connection.
    pub fn new(is_read_only: bool) -> Device<M> {
        Device {
            is_read_only,
            features: 0,
            protocol: 0,
            disk: None,
            announced_bytes: None,
            memory: GuestMemory::new(),
            marks: None,
            queues: (0..RINGS_MAX).map(|_| Queue::default()).collect(),
            run: Run::None,
            stopped_at: [0; RINGS_MAX],
            awaited: None,
            polled: 0,
            answered: 0,
            turn: 0,
            taken: Slab::new(),
            held_bytes: 0,
            actions: VecDeque::new(),
        }
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Whether the hypervisor has agreed on the protocol, and has not looked at the disk. QEMU leaves at that point if
    /// it wants more than [`RINGS_MAX`] rings.
    pub fn is_unused(&self) -> bool {
        self.protocol != 0 && self.announced_bytes.is_none() && self.awaited.is_none() && self.run == Run::None
    }

    /// Whether the next message may be handled.
    pub fn wants_message(&self) -> bool {
        self.awaited.is_none()
    }

    /// The volume that this guest has used, also with an earlier export. Only a trusted hypervisor tells the truth.
    pub fn volume(&self) -> Option<VolumeId> {
        let known = self.disk.map(|disk| disk.volume);
        known.or_else(|| self.marks.as_ref()?.volume())
    }

    /// Where the rings stand, if no request is in progress; and whether the guest has stopped all of them.
    pub fn at_rest(&self) -> Option<(Option<RingPosition>, bool)> {
        let mut rings = self.queues.iter().filter_map(|queue| queue.ring.as_ref());
        match self.run {
            Run::Stopped(position) => Some((position, true)),
            Run::Serving if self.is_idle() && !rings.any(Ring::has_inherited) => Some((self.position(), false)),
            Run::None | Run::Starting | Run::Serving => None,
        }
    }

    fn position(&self) -> Option<RingPosition> {
        let index = |at: usize| {
            self.queues[at]
                .ring
                .as_ref()
                .map_or(self.stopped_at[at], Ring::next_available)
        };
        RingPosition::of(&std::array::from_fn::<_, RINGS_MAX, _>(index))
    }

    /// Lets go of the regions that the hypervisor has removed. Call it when their replacements must have come.
    pub fn drop_removed_memory(&mut self) {
        self.memory.removed.clear();
    }

    /// Takes a message, with a mapping for each of its [windows](Message::windows).
    ///
    /// # Errors
    /// The message does not fit the state. The connection must end.
    pub fn handle(&mut self, header: Header, message: &Message, mappings: Vec<M>) -> Result<(), Violation> {
        assert!(self.wants_message(), "a reply is awaited");
        let read_only = if self.is_read_only { READ_ONLY } else { 0 };
        match *message {
            Message::GetFeatures => self.reply(header, FEATURES | read_only),
            Message::GetProtocolFeatures => self.reply(header, PROTOCOL),
            Message::GetQueueNum => self.reply(header, RINGS_MAX as u64),
            Message::GetMaxMemSlots => self.reply(header, REGIONS_MAX as u64),
            Message::GetVringBase(number) => {
                self.awaited = Some((header, Awaited::Stop(number)));
                self.kicked(number);
            }
            Message::GetConfig { offset, bytes } => {
                self.awaited = Some((header, Awaited::Config { offset, bytes }));
                self.actions.extend(self.disk.is_none().then_some(Action::NeedDisk));
            }
            Message::GetInflightFd { rings, ring_size } => {
                let (bytes, mut payload) = (marks::bytes_for(rings, ring_size), Vec::new());
                for number in [bytes, 0, u64::from(ring_size) << 16 | u64::from(rings)] {
                    payload.put_u64(number);
                }
                self.actions
                    .push_back(Action::ReplyWithFile(header.reply(&payload), bytes));
            }
            _ => {
                self.change(message, mappings)?;
                let is_acknowledged = header.needs_reply && self.protocol & REPLY_ACK != 0;
                if is_acknowledged || matches!(message, Message::SetLogBase(_)) {
                    self.reply(header, 0);
                }
            }
        }
        self.advance();
        Ok(())
    }

    fn change(&mut self, message: &Message, mut mappings: Vec<M>) -> Result<(), Violation> {
        let mut mapping = || mappings.pop().expect("the driver maps each window");
        match *message {
            Message::SetFeatures(features) => {
                (self.features, self.memory.is_logging) = (features, features & LOG_ALL != 0);
            }
            Message::SetProtocolFeatures(protocol) => self.protocol = protocol,
            Message::SetMemTable(ref places) => {
                self.memory.clear();
                for place in places.iter().rev() {
                    self.memory.add(*place, mapping())?;
                }
            }
            Message::AddMemReg(place) => self.memory.add(place, mapping())?,
            Message::RemMemReg(place) => self.memory.remove(place),
            Message::SetLogBase(_) => self.memory.log = Some(mapping()),
            Message::SetInflightFd { rings, ring_size, .. } => {
                self.set_marks(AllMarks::new(mapping(), rings, ring_size))?;
            }
            // A ring that runs keeps its place. QEMU repeats the addresses when it switches the dirty log on.
            Message::SetVringNum(number, size) => self.queues[number].size = size,
            Message::SetVringAddr(number, addresses) => self.queues[number].addresses = addresses,
            Message::SetVringBase(number, base) => self.queues[number].base = base,
            Message::SetVringKick(number) => self.start_ring(number)?,
            // The last interrupt may have gone to the former eventfd, or have died with the last export.
            Message::SetVringCall(number) if self.queues[number].ring.is_some() => {
                self.actions.push_back(Action::Interrupt(number));
            }
            Message::SetVringEnable(number, is_enabled) => {
                self.queues[number].is_enabled = is_enabled;
                self.kicked(number);
            }
            _ => {}
        }
        Ok(())
    }

    fn set_marks(&mut self, marks: AllMarks<M>) -> Result<(), Violation> {
        if self.queues.iter().any(|queue| queue.ring.is_some()) {
            return Err(Violation(
                "it replaces the memory for requests in flight while a ring runs",
            ));
        }
        if let Some(disk) = self.disk {
            if marks.volume().is_some_and(|volume| volume != disk.volume) {
                return Err(Violation(
                    "its guest runs on another volume, which had this name before",
                ));
            }
            // The message was checked for the size.
            let _ = marks.stamp(disk.volume);
        }
        self.marks = Some(marks);
        Ok(())
    }

    fn start_ring(&mut self, number: usize) -> Result<(), Violation> {
        let queue = &mut self.queues[number];
        if queue.ring.is_none() {
            let (size, addresses) = (queue.size, queue.addresses.map(|at| self.memory.translate(at)));
            let ([Some(descriptors), Some(used), Some(available)], 1..) = (addresses, size) else {
                return Err(Violation(
                    "it starts a ring that has no size, or no place in shared memory. Give QEMU `-object \
                     memory-backend-memfd,id=m,size=SIZE,share=on -machine memory-backend=m`",
                ));
            };
            if self.marks.as_ref().is_some_and(|marks| !marks.covers(number, size)) {
                return Err(Violation("a ring does not fit the memory for requests in flight"));
            }
            let layout = Layout {
                size,
                descriptors,
                available,
                used,
                has_events: self.features & EVENT_IDX != 0,
            };
            let marks = self.marks.as_ref().map(|marks| marks.of(number));
            let ring = Ring::start(layout, queue.base, &self.memory, marks);
            (queue.ring, queue.is_broken) = (Some(ring.map_err(|Broken(why)| Violation(why))?), false);
            queue.is_enabled |= self.features & PROTOCOL_FEATURES == 0;
            self.actions.push_back(Action::Interrupt(number));
        }
        self.kicked(number);
        Ok(())
    }

    /// Tells what the disk is, and again whenever it has grown.
    pub fn set_disk(&mut self, disk: Disk) {
        if let (None, Some(marks)) = (self.disk, &self.marks) {
            let _ = marks.stamp(disk.volume);
        }
        self.disk = Some(disk);
        self.advance();
    }

    /// Whether the hypervisor waits for the size of the disk.
    pub fn awaits_size(&self) -> bool {
        matches!(self.awaited, Some((_, Awaited::Config { .. })))
    }

    /// Lets it go on with a size that may be old. Requests still wait for the disk, which tells the true size.
    pub fn guess_size(&mut self, bytes: u64) {
        // The configuration does not name the volume.
        self.reply_config(Disk {
            volume: VolumeId::default(),
            bytes,
        });
    }

    /// The guest has the disk, or never gets it: its requests may begin. Does nothing if the run has ended.
    pub fn serve(&mut self) {
        if self.run == Run::Starting {
            self.run = Run::Serving;
            self.advance();
        }
    }

    /// Answers [`Action::HandOver`].
    pub fn handed_over(&mut self) {
        if let Some((header, Awaited::Handover(number))) = self.awaited {
            self.reply_stopped(header, number);
        }
    }

    /// Gives the replies that can be given, and begins a run.
    fn advance(&mut self) {
        let is_wanted = (0..RINGS_MAX).any(|number| self.may_take(number));
        if is_wanted && matches!(self.run, Run::None | Run::Stopped(_)) {
            (self.run, self.stopped_at) = (Run::Starting, [0; RINGS_MAX]);
            // QEMU has started all its rings before it enables the first one.
            self.actions.push_back(Action::Started(self.position()));
        }
        match (self.awaited, self.disk) {
            (Some((_, Awaited::Config { .. })), Some(disk)) => self.reply_config(disk),
            (Some((header, Awaited::Stop(number))), _) => self.stop_ring(header, number),
            _ => {}
        }
        // QEMU does not read the size when it connects again, and the volume may have grown meanwhile.
        if let (Run::Serving, Some(disk)) = (self.run, self.disk)
            && self.announced_bytes.replace(disk.bytes) != Some(disk.bytes)
        {
            self.actions.push_back(Action::Notify(message::config_changed()));
        }
    }

    /// Stops a ring, once all its requests have ended.
    fn stop_ring(&mut self, header: Header, number: usize) {
        let is_migration = self.features & LOG_ALL != 0;
        // Only a guest that has the disk can hand it over.
        let awaits_disk = is_migration && self.run == Run::Starting;
        if self.queues[number].open > 0 || self.may_take(number) || awaits_disk {
            return;
        }
        self.signal();
        let queue = &mut self.queues[number];
        if let Some(ring) = queue.ring.take() {
            (queue.base, queue.is_enabled) = (ring.next_available(), false);
            self.stopped_at[number] = queue.base;
        }
        let is_last = self.queues.iter().all(|queue| queue.ring.is_none());
        if is_last && matches!(self.run, Run::Starting | Run::Serving) {
            let position = self.position();
            self.run = Run::Stopped(position);
            if is_migration {
                self.awaited = Some((header, Awaited::Handover(number)));
                return self.actions.push_back(Action::HandOver(position));
            }
        }
        self.reply_stopped(header, number);
    }

    fn reply_config(&mut self, disk: Disk) {
        if let Some((header, Awaited::Config { offset, bytes })) = self.awaited {
            let mut payload = [offset as u32, bytes as u32, 0].map(u32::to_le_bytes).concat();
            payload.extend_from_slice(&disk.config()[offset..][..bytes]);
            (self.awaited, self.announced_bytes) = (None, Some(disk.bytes));
            self.actions.push_back(Action::Reply(header.reply(&payload)));
        }
    }

    fn reply_stopped(&mut self, header: Header, number: usize) {
        self.awaited = None;
        self.reply(header, u64::from(self.queues[number].base) << 32 | number as u64);
    }

    fn reply(&mut self, header: Header, number: u64) {
        self.actions
            .push_back(Action::Reply(header.reply(&number.to_le_bytes())));
    }
}
