//! Every bound of the jobs.

use std::time::Duration;

/// Bytes that a copy, import or export reads and writes at once.
pub(crate) const COPY_PIECE_BYTES: u64 = 1 << 20;
/// How much of a backup an export reads at once: the range of one page of its manifest.
pub(crate) const BACKUP_WINDOW_BYTES: u64 = 64 << 20;
/// Pieces that it copies at a time.
pub(crate) const COPY_PIECES_MAX: usize = 16;
/// A copy notes its progress at most so often. Each note is an event.
pub(crate) const COPY_STAGES_MAX: u64 = 20;
/// The bytes of data between two such notes are a multiple of this.
pub(crate) const COPY_STAGE_BYTES_MIN: u64 = 16 << 20;
/// How long a copy, import or export waits for one read or write.
pub(crate) const COPY_IO_BOUND: Duration = Duration::from_secs(120);
/// How long a command waits for a flatten that stands still.
pub(crate) const FLATTEN_STALL_BOUND: Duration = Duration::from_secs(600);
/// When the snapshot of a copy expires, if the command has not deleted it.
pub(crate) const COPY_SNAPSHOT_LIFETIME: Duration = Duration::from_secs(3600);
/// Separate runs of clusters that are kept in memory at the most, 24 bytes each.
pub(crate) const IMAGE_RUNS_MAX: usize = 30_000_000;
/// How far a read from a pipe can go back. QEMU packs compressed data into a cluster before its table.
pub(crate) const PIPE_LOOK_BACK_BYTES: u64 = 32 << 20;
/// The largest table of a VMDK, VDI, VHD or VHDX file.
pub(crate) const IMAGE_TABLE_BYTES_MAX: u64 = 256 << 20;
/// How much is read of a descriptor or a manifest.
pub(crate) const IMAGE_TEXT_BYTES_MAX: u64 = 1 << 20;
/// Files of an OVA that are looked at.
pub(crate) const OVA_FILES_MAX: usize = 1000;
/// The longest chain of backing files.
pub(crate) const CHAIN_FILES_MAX: usize = 10_000;
/// How long a command waits until the cluster has noticed that another command has died, and has tidied up after it.
pub(crate) const DEAD_COMMAND_BOUND: Duration = Duration::from_secs(60);
/// The cluster sizes that QEMU allows, as powers of two.
pub(crate) const QCOW2_CLUSTER_BITS: std::ops::RangeInclusive<u32> = 9..=21;
/// The largest L1 table that QEMU opens.
pub(crate) const QCOW2_L1_BYTES_MAX: u64 = 32 << 20;
/// The longest name of a backing file.
pub(crate) const QCOW2_BACKING_BYTES_MAX: usize = 1023;
/// The largest disk whose increments have clusters of 4 KiB. Near 8 TiB their tables get too large for QEMU.
pub(crate) const SMALL_CLUSTERS_BYTES_MAX: u64 = 4 << 40;
/// How long a command waits for an export to notice that a guest without a connection has ended.
pub(crate) const GOODBYE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a job waits for a volume that is in use. Its user may just be ending.
pub(crate) const IN_USE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a job looks whether a volume has become free.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a job asks how far the cluster is.
pub(crate) const ASK_INTERVAL: Duration = Duration::from_millis(250);
/// After this time a job says why a snapshot or a rollback takes long.
pub(crate) const TIMEOUT_INTERVAL: Duration = Duration::from_secs(5);
