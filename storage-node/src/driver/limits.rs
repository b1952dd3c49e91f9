//! Bounds of a device's driver.

use std::time::Duration;

use cairn_proto::limits::{CHANNEL_WINDOW_BYTES, FRAME_CONTROL_BYTES_MAX, FRAME_DATA_BYTES_MAX, FRAME_HEADER_BYTES};
use cairn_wire::busy_poll::BUSY_POLL_DEFAULT;

use super::engine::IoEngineSetting;

/// How long a device is measured when it is formatted. A small one is for trials, and takes its part of that.
pub(super) const MEASURE_TIME: Duration = Duration::from_secs(3);
/// From this size on (256 GiB) it takes the whole time.
pub(super) const MEASURE_FULL_BLOCKS: u64 = 64 << 20;
/// Writes that share a flush meanwhile.
pub(super) const MEASURE_DEPTH: u64 = 32;
/// Blocks that they go to. A thin device allocates space for each.
pub(super) const MEASURE_PLACES: u64 = 1024;
/// Above this, the device's thread is the bound rather than the disk.
pub(super) const MEASURED_IOPS_MAX: u32 = 100_000;

/// Entries of the submission queue; more wait in memory until the kernel has taken those.
pub(super) const RING_ENTRIES: u32 = 256;
/// Entries of the completion queue.
pub(super) const RING_COMPLETIONS: u32 = 4096;

/// Threads that read from one device with the engine `threads`. This is the queue depth of reads that the disk sees.
pub(super) const READ_WORKERS_MAX: usize = 16;
/// Threads that write to and flush one device with the engine `threads`. A commit has few writes, but large ones.
pub(super) const WRITE_WORKERS_MAX: usize = 8;
/// Events that one `epoll_wait` returns. The rest stay ready for the next call.
pub(super) const EPOLL_EVENTS_MAX: usize = 256;

/// Reads of a device that is only looked at, at the same time.
pub(super) const READ_THREADS: usize = 16;

/// Bytes that a connection receives into before it has said hello.
pub(super) const STAGE_BYTES_UNAUTHENTICATED: usize = 4 << 10;
/// Bytes that a connection receives into afterwards: a whole header with the longest control part, and then some, so
/// that many small requests come with one completion.
pub(super) const STAGE_BYTES_PEER: usize = 68 << 10;
/// Pieces of memory that are offered to a socket before the engine gets what it does not take.
pub(super) const SEND_PIECES_NOW: usize = 64;
/// Pieces of memory in one send.
pub(super) const SEND_PIECES_MAX: usize = 256;

/// Steps of TLS handshakes in one turn of the thread. A step takes a few tenths of a millisecond.
pub(super) const HANDSHAKE_STEPS_MAX: usize = 4;

/// Bytes of a frame that count as progress. With the stall timeout that is the lowest rate while others wait.
pub(super) const PROGRESS_BYTES_MIN: usize = 256 << 10;
/// Relays of a node. There are also no more than devices, or than half the cores.
pub(super) const RELAYS_MAX: usize = 16;
/// Channels that wait for a device's thread to hear of them.
pub(super) const NEW_CHANNELS_MAX: usize = 1024;
/// A device gives credit when it has taken so much of a channel's window.
pub(super) const CREDIT_BYTES_MIN: usize = CHANNEL_WINDOW_BYTES / 4;
/// Threads that connect to other devices at the same time.
pub(super) const REACH_THREADS_MAX: usize = 64;
/// How long one of them tries one address.
pub(super) const REACH_TIMEOUT: Duration = Duration::from_secs(2);
/// Addresses that a name may stand for, as far as they are tried.
pub(super) const REACH_ADDRESSES_MAX: usize = 4;

/// How long a connection that is being closed may take to send what was to be sent before.
pub(super) const LINGER: Duration = Duration::from_secs(1);
/// How long a connection is silent before its peer is asked whether it is there.
pub(super) const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// How long an answer to that is waited for.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often it is asked.
pub(super) const KEEPALIVE_PROBES: u32 = 3;
/// How long to wait before accepting again when the process has no file descriptor left.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// How often connections are looked through for slow ones, and for revoked keys.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// How long requests in flight may take to end when the process is asked to end.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a block device that is claimed is tried before it counts as in use…
pub(super) const CLAIM_TRIES: u32 = 20;
/// … with so long a pause between.
pub(super) const CLAIM_PAUSE: Duration = Duration::from_millis(25);

/// Bounds of one device's driver that depend on the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DriverLimits {
    /// Bytes of received data that are held at the same time, for all connections; more is not received. One key
    /// gets half at the most.
    pub receive_bytes: usize,
    /// Bytes of frames that wait for that memory, in the windows of all channels. A channel that passes its key's share
    /// is closed.
    pub backlog_bytes: usize,
    /// Bytes that wait to be sent on one connection, above which its requests wait and nothing more is received from
    /// it.
    pub send_bytes_high: usize,
    /// Bytes that wait to be sent, below which it goes on.
    pub send_bytes_low: usize,
    /// Bytes that wait to be sent on all connections, above which every connection waits that is not below
    /// `send_bytes_low`.
    pub send_bytes_total: usize,
    /// Messages of the control thread that wait.
    pub control_messages: usize,
    /// How long a header with its control part may take once its first byte has come.
    pub head_timeout: Duration,
    /// How long a whole frame may take.
    pub frame_timeout: Duration,
    /// How long a frame that has begun, or a peer that is behind with its answers, may make no progress while others
    /// wait for the memory that it holds.
    pub stall_timeout: Duration,
    /// How long a peer may take nothing of what is to be sent to it.
    pub send_timeout: Duration,
    /// How long the device may owe an answer before it counts as failed, until it gives it.
    pub disk_timeout: Duration,
    /// How long the disk is left alone after a write has failed, before it is tried whether it takes writes again.
    pub trial_pause: Duration,
    /// How long a device stays open at the least, though a write has failed and the disk takes writes again.
    pub open_min: Duration,
    /// How long the thread looks for work before it sleeps, at the most; zero to sleep at once.
    pub busy_poll: Duration,
    /// The I/O engine of the devices and the relays.
    pub io_engine: IoEngineSetting,
}

impl DriverLimits {
    /// Whether a peer's requests must wait while so many bytes are unsent: of its own, and of all peers.
    pub(super) fn is_congested(&self, own: usize, all: usize) -> bool {
        own > self.send_bytes_high || (all > self.send_bytes_total && own > self.send_bytes_low)
    }
}

impl Default for DriverLimits {
    fn default() -> DriverLimits {
        DriverLimits {
            receive_bytes: 64 << 20,
            backlog_bytes: 256 << 20,
            send_bytes_high: 4 << 20,
            send_bytes_low: 1 << 20,
            send_bytes_total: 64 << 20,
            control_messages: 64,
            head_timeout: Duration::from_secs(5),
            frame_timeout: Duration::from_secs(30),
            stall_timeout: Duration::from_secs(2),
            send_timeout: Duration::from_secs(30),
            disk_timeout: Duration::from_secs(60),
            trial_pause: Duration::from_secs(30),
            open_min: Duration::ZERO,
            busy_poll: BUSY_POLL_DEFAULT,
            io_engine: IoEngineSetting::Auto,
        }
    }
}

/// Bytes that a device file leaves free in its file system, for metadata servers and logs.
pub(super) const FILE_SYSTEM_RESERVE_BYTES: u64 = 256 << 20;
/// Blocks in which a device file looks for its former room, if only that reserve is free.
pub(super) const ROOM_STEP_BLOCKS: u64 = 64;

const _: () = assert!(STAGE_BYTES_PEER >= FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(FRAME_DATA_BYTES_MAX <= 4 << 20);

/// For this time a device counts the lines of its log about each credential.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How many of them may tell of refused requests.
pub(super) const LOGGED_REFUSALS_MAX: u32 = 10;
/// How many may tell of hellos, seals and traced requests. A hypervisor may start all its VMs at once.
pub(super) const LOGGED_ANSWERS_MAX: u32 = 1000;
