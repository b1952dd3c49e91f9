//! Every bound of the export. Those of the protocols themselves are beside their code.

use std::time::Duration;

/// Threads that an export chooses by itself: one for two cores, up to this many. The other cores are for the guests.
pub const THREADS_DEFAULT_MAX: usize = 4;
/// The pause before meta is asked again for guests that wait.
pub const DESCRIBE_PAUSE: Duration = Duration::from_secs(1);
/// Bytes of a request on the control socket.
pub const CONTROL_BYTES_MAX: u64 = 4096;
/// Bytes of an answer, which may list all block devices.
pub const CONTROL_ANSWER_BYTES_MAX: u64 = 2 * CONTROL_BYTES_MAX * BLOCK_DEVICES_MAX as u64;
/// How long both may take together.
pub const CONTROL_DEADLINE: Duration = Duration::from_secs(10);
/// Calls that are answered at a time. More wait in the listen queue.
pub const CONTROL_CALLS_MAX: usize = 1024;

/// Bytes of a message between the old and the new process of a take-over.
pub const TAKEOVER_MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Sockets that the new process holds before it serves them.
pub const TAKEOVER_FILES_MAX: usize = 1 << 16;
/// How long one of them waits for the other, which may wait for meta and a key command.
pub const TAKEOVER_ANSWER_DEADLINE: Duration = Duration::from_secs(45);
/// How long a volume's connections pause for their open requests. After that they stay in the old process.
pub const TAKEOVER_PAUSE_MAX: Duration = Duration::from_secs(1);
/// When the old process offers such a volume again.
pub const TAKEOVER_AGAIN: Duration = Duration::from_secs(10);
/// How long it waits for what it can do without: handshakes, and the release of an attachment.
pub const TAKEOVER_STEP_DEADLINE: Duration = Duration::from_secs(1);
/// The pause between two looks at these handshakes.
pub const TAKEOVER_LOOK_PAUSE: Duration = Duration::from_millis(10);
/// The time that the kernel gets to close the files of a process that has ended.
pub const TAKEOVER_EXIT_PAUSE: Duration = Duration::from_millis(200);

/// Block devices of one export.
pub const BLOCK_DEVICES_MAX: usize = 1024;
/// Bytes of a device's label, and of its family.
pub const BLOCK_LABEL_BYTES_MAX: usize = 512;
/// How long a call for a device waits for each answer of the cluster or the kernel.
pub const BLOCK_STEP_DEADLINE: Duration = Duration::from_secs(20);
/// How long the caller waits for all steps.
pub const BLOCK_CALL_DEADLINE: Duration = Duration::from_secs(120);
/// How long a detach waits for meta to note the goodbye.
pub const BLOCK_GOODBYE_DEADLINE: Duration = Duration::from_secs(5);
/// How long a detach waits for others to close the device. udev opens it for a moment after each writer.
pub const BLOCK_CLOSE_DEADLINE: Duration = Duration::from_secs(2);
/// The pause between two looks at sysfs.
pub const BLOCK_LOOK_PAUSE: Duration = Duration::from_millis(10);
/// The pause after the kernel has closed a socket, or refused a change.
pub const BLOCK_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the kernel lets requests wait for an export (B3).
pub const BLOCK_REQUEST_PATIENCE: Duration = Duration::from_secs(365 * 24 * 3600);
/// How often the kernel looks whether it must repeat a request on a new socket (B3).
pub const BLOCK_REPEAT_PERIOD: Duration = Duration::from_secs(1);
/// The send buffer that each end of a device's socket asks for. `net.core.wmem_max` may allow less.
pub const BLOCK_SOCKET_BYTES: usize = 4 << 20;
/// Bytes of one netlink message from the kernel.
pub const NETLINK_BYTES_MAX: usize = 8192;

/// NBD connections at a time, unless told otherwise. One user gets half, and libvirt runs all its VMs as one user.
/// Unauthenticated peers have places of their own.
pub const NBD_CONNECTIONS_DEFAULT: usize = 4096;
/// NBD connections with one certificate.
pub const CONNECTIONS_PER_KEY_MAX: usize = 64;
/// NBD connections of one client to one volume.
pub const CONNECTIONS_PER_VOLUME_MAX: usize = 64;
/// NBD connections of one process that have no volume yet.
pub const HANDSHAKES_PER_PROCESS_MAX: usize = 256;
/// Snapshots that one NBD client has open. Each takes one of a thread's places for volumes.
pub const SNAPSHOTS_PER_CLIENT_MAX: usize = cairn_client::driver::limits::VOLUMES_MAX / 4;
/// Bytes read at once during the handshake of an NBD connection.
pub const HANDSHAKE_READ_BYTES: usize = 4096;
/// Bytes of TLS records read at once after that handshake.
pub const GUEST_RECORDS_BYTES: usize = 64 << 10;
/// Steps of NBD clients' TLS handshakes in one turn of the loop. Each delays all I/O by a signature or two.
pub const TLS_STEPS_MAX: u32 = 4;
/// How long a read of the very start of a volume may be that only probes, on an export that writes.
pub const PROBE_BYTES_MAX: u32 = 64 << 10;
/// How many of the first operations of an NBD connection may be such reads. A hypervisor probes the format and guesses
/// the geometry before its guest runs; a guest that has started must soon hold the volume, as it relies on what it
/// reads.
pub const PROBES_MAX: u32 = 2;
/// How long a client may be silent during its handshake.
pub const HANDSHAKE_IDLE: Duration = Duration::from_secs(60);
/// After how long a silence the host of an NBD client on TCP is asked whether it is there.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// How often it is asked.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How often it may leave that unanswered.
pub const KEEPALIVE_PROBES: u32 = 3;
/// How long an NBD client waits for each answer of meta about dirty bitmaps. After that it gets none.
pub const BITMAPS_DEADLINE: Duration = Duration::from_secs(3);

/// vhost-user sockets of one export. Each has one connection at a time.
pub const VHOST_SOCKETS_MAX: usize = 4096;
/// With libvirt, a socket that nobody has wanted for so long may give its place to another.
pub const SOCKET_KEPT: Duration = Duration::from_secs(60);
/// Sockets whose files are checked in one tick.
pub const SOCKETS_CHECKED_PER_TICK: usize = 16;
/// Sockets that one QEMU gets by naming them.
pub const SOCKETS_PER_PROCESS_MAX: usize = 256;
/// The pause between two looks for new QEMU processes.
pub const PROCESS_LOOK_PAUSE: Duration = Duration::from_secs(1);
/// One of so many looks covers all processes.
pub const FULL_LOOK_EVERY: usize = 10;
/// How often the export asks for all names of volumes, and not only for the new ones.
pub const OFFER_AGAIN: Duration = Duration::from_secs(600);
/// The pause between two reports of the guests: while there is news, and otherwise.
pub const GUEST_REPORT_PAUSE: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));
/// How long one such report may take.
pub const GUEST_REPORT_DEADLINE: Duration = Duration::from_secs(5);
/// How long QEMU has to connect again by itself, and the pause between the export's attempts after that.
pub const RECONNECT_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));
/// How long one such attempt may take.
pub const RECONNECT_DEADLINE: Duration = Duration::from_secs(30);
/// Guests, and sizes of disks, that are remembered over a reboot.
pub const REMEMBERED_MAX: usize = 4096;
/// After so long a silence of meta, a starting VM gets the size that its disk had last.
pub const SIZE_GUESSED_AFTER: Duration = Duration::from_secs(5);
/// After so long a silence, a VM whose disk is not known here fails to start.
pub const START_REFUSED_AFTER: Duration = Duration::from_secs(30);
/// Signals to guests whose completions are collected with one call.
pub const SIGNALS_UNCOLLECTED_MAX: usize = 256;
/// Requests taken from one disk's rings before the others have their turn.
pub const RING_REQUESTS_PER_TURN: usize = 32;
/// How long the source of a migration waits for meta to note its handover. After that only the target waits.
pub const HANDOVER_DEADLINE: Duration = Duration::from_secs(5);
/// How long memory stays mapped after a hypervisor has removed it.
pub const REMOVED_MEMORY_KEPT: Duration = Duration::from_secs(10);
/// Bytes of all hypervisors' memory that a process maps: three quarters of its address space. Each user has a share.
pub const MAPPED_BYTES_MAX: usize = 96 << 40;
/// Bytes that one connection has mapped. While a hypervisor replaces its memory, the old and the new both count.
pub const MAPPED_BYTES_PER_CONNECTION_MAX: usize = 8 << 40;
/// What a mapping counts for at the least, because Linux allows a process 65,530 of them.
pub const MAPPING_BYTES_MIN: usize = MAPPED_BYTES_MAX / (48 << 10);
/// Mappings that wait for the thread that ends them.
pub const UNMAP_QUEUE_MAX: usize = 1024;
