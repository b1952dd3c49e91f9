//! Size limits, timeouts and polling intervals of the import, export, copy and flatten jobs.

use std::time::Duration;

/// Size of one read or write issued by a copy, import or export.
pub(crate) const COPY_PIECE_BYTES: u64 = 1 << 20;
/// Maximum size in bytes of one read when a backup is exported to an image file. Equals the disk range that one page of
/// the backup's manifest (its index) describes.
pub(crate) const BACKUP_WINDOW_BYTES: u64 = 64 << 20;
/// Maximum number of reads or writes that a copy, import or export has in flight.
pub(crate) const COPY_PIECES_MAX: usize = 16;
/// Maximum number of progress checkpoints per volume copy. Each checkpoint creates a cluster event.
pub(crate) const COPY_STAGES_MAX: u64 = 20;
/// The amount of data between two progress checkpoints of a volume copy is a multiple of this size.
pub(crate) const COPY_STAGE_BYTES_MIN: u64 = 16 << 20;
/// Time after which an import or an export saves a checkpoint, however little it has copied since the last one.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// Time for which a copy, import or export that has begun waits for the replicas or the metadata servers.
pub(crate) const OUTAGE_BOUND: Duration = Duration::from_secs(3600);
/// Pause before a request to the metadata servers is repeated during an outage.
pub(crate) const OUTAGE_PAUSE: Duration = Duration::from_secs(2);
/// Time after which a copy, import or export reports that a read or a write is waiting. Also the timeout for taking a
/// temporary snapshot.
pub(crate) const COPY_IO_BOUND: Duration = Duration::from_secs(120);
/// Time after which a command stops waiting for a flatten (the copy of an origin snapshot's data into its clone) that
/// makes no progress.
pub(crate) const FLATTEN_STALL_BOUND: Duration = Duration::from_secs(600);
/// Time without progress after which a command says what its flatten is waiting for. A shorter wait is normal: the
/// leader assigns the work once a second, and the node learns of it with its next heartbeat.
pub(crate) const FLATTEN_NOTICE_AFTER: Duration = Duration::from_secs(3);
/// Time after which a copy's temporary snapshot expires, if the command has not deleted it.
pub(crate) const COPY_SNAPSHOT_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum number of extents (contiguous ranges of clusters) of a disk image that are kept in memory, at 24 bytes each.
pub(crate) const IMAGE_RUNS_MAX: usize = 30_000_000;
/// Maximum distance in bytes that a read of an image from a pipe can seek backwards. Needed because QEMU may store
/// compressed data earlier in a qcow2 file than the table that points to it.
pub(crate) const PIPE_LOOK_BACK_BYTES: u64 = 32 << 20;
/// Maximum size of an allocation table in a VMDK, VDI, VHD or VHDX file.
pub(crate) const IMAGE_TABLE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of bytes read from a VMDK or OVF descriptor, or from an OVA manifest.
pub(crate) const IMAGE_TEXT_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of files inspected in an OVA archive.
pub(crate) const OVA_FILES_MAX: usize = 1000;
/// Maximum total size of the tar headers of an OVA archive, including long names and extended headers.
pub(crate) const OVA_HEADER_BYTES_MAX: u64 = 4 << 20;
/// Bound on the size of a compressed qcow2 cluster or VMDK grain, before and after decompression. Both formats limit
/// the data to 2 MiB.
pub(crate) const COMPRESSED_CLUSTER_BYTES_MAX: u64 = 4 << 20;
/// Maximum memory for decompressing an xz file, whose header may demand 4 GiB. `xz -9` needs 65 MiB.
pub(crate) const XZ_MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Maximum length of a chain of qcow2 backing files.
pub(crate) const CHAIN_FILES_MAX: usize = 10_000;
/// Maximum time for which a `cairn` command waits for a volume left locked or half-imported by another command that has
/// died, until the cluster detects the death and cleans up.
pub(crate) const DEAD_COMMAND_BOUND: Duration = Duration::from_secs(60);
/// The cluster sizes that QEMU allows, as powers of two.
pub(crate) const QCOW2_CLUSTER_BITS: std::ops::RangeInclusive<u32> = 9..=21;
/// Size in bytes of the largest qcow2 L1 table that QEMU opens.
pub(crate) const QCOW2_L1_BYTES_MAX: u64 = 32 << 20;
/// Maximum length of the backing file name in a qcow2 header, in bytes.
pub(crate) const QCOW2_BACKING_BYTES_MAX: usize = 1023;
/// Largest disk size in bytes for which incremental qcow2 images use 4 KiB clusters. With such small clusters, the
/// tables of a disk near 8 TiB become too large for QEMU.
pub(crate) const SMALL_CLUSTERS_BYTES_MAX: u64 = 4 << 40;
/// Time for which a command that needs an unused volume waits for the metadata servers to stop listing a VM as its
/// user. A disconnected VM stays listed until the export process detects that the VM's process has exited.
pub(crate) const GUEST_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a job waits for a volume that is in use, in case its user is just exiting.
pub(crate) const IN_USE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a job checks whether a volume has become free.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a job polls the metadata servers for progress.
pub(crate) const JOB_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay after which a job explains to the user why a snapshot or rollback is slow.
pub(crate) const TIMEOUT_INTERVAL: Duration = Duration::from_secs(5);
