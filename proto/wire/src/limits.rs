//! Limits of sends, of TCP, of bulk and network threads, of the TLS layer and of the table of device names.

use std::time::Duration;

/// Nice value of a bulk thread, which gives it half of the usual weight. In a process with a higher one, such as a
/// mover, it keeps that: all of such a process's work is bulk work, and two reductions would starve it.
///
/// With 5, long writes can keep less than half of their rate beside other busy processes.
pub const BULK_NICE: i32 = 3;
/// Time slice of a bulk thread. It only has to exceed the kernel's default, which is at most 3 ms.
pub const BULK_TIME_SLICE: Duration = Duration::from_millis(4);

/// Time after a failed start of a bulk or network thread until the next attempt.
pub const THREAD_START_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of network threads of one I/O thread: one for each of three replicas.
pub const NETWORK_THREADS_MAX: usize = 3;
/// Minimum number of cores that a process with network threads leaves to guests and other processes.
pub const CORES_RESERVED_MIN: usize = 4;
/// Mean number of small requests in flight above which a queue is worth a network thread.
pub const DEEP_QUEUE_DEPTH: usize = 8;
/// Number of requests in one interval from which a queue is worth a network thread.
pub const DEEP_QUEUE_REQUESTS_MIN: usize = 256;
/// Minimum length of an interval over which the depth of a queue is averaged.
pub const DEPTH_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Number of intervals in a row after which a queue that has become deep or shallow counts as such.
pub const CONTRARY_INTERVALS_MIN: u32 = 2;
/// Maximum number of empty buffers that are kept for the batches of one connection in one direction.
pub const SPARE_BUFFERS_MAX: usize = 4;

/// Number of consecutive retransmission timeouts after which a TCP connection counts as broken. The timeout doubles
/// from at least 200 ms, so they take over 6 s. That is longer than a client waits for a silent device.
pub const RETRANSMISSION_TIMEOUTS_MAX: u8 = 5;

/// Data bytes from which a frame does not fit in a reader's staging buffer.
pub const LONG_FRAME_BYTES_MIN: usize = 128 << 10;
/// Maximum number of buffers in one vectored write.
pub const SLICES_MAX: usize = 64;

/// Maximum plaintext bytes in one TLS record (RFC 8446, section 5.1).
pub const RECORD_BYTES_MAX: usize = 16 << 10;
/// Maximum number of plaintext buffers encrypted in one step.
pub const SEAL_PIECES_MAX: usize = 32;
/// Maximum plaintext bytes in the records that one connection queues for its socket.
pub const SEALED_BYTES_MAX: usize = 256 << 10;
/// Maximum encrypted bytes received from an authenticated peer in one system call.
pub const RECEIVE_BYTES_MAX: usize = 128 << 10;
/// Number of TLS records after which clients and devices renew their traffic keys. AES-GCM allows 2²⁴, but renewal is
/// cheap, and with this low limit every load test exercises the renewal code.
pub const RECORDS_PER_KEY: usize = 1 << 10;

/// Maximum number of device names that a process remembers for its log.
pub const DEVICE_NAMES_MAX: usize = 65_536;
/// Maximum length of a device name in the log, in characters.
pub const DEVICE_NAME_CHARS_MAX: usize = 120;
