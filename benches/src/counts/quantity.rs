//! The quantities that `counts` reports, with their units and goals.

use cairn_proto::limits::BLOCK_BYTES;

use crate::matrix::{Case, DEEP_READS, DEEP_WRITES, LARGE_READS, LARGE_WRITES, SMALL_READS, SMALL_WRITES};
use crate::store::work::Load;

/// The cases, in the order in which they run. Random writes come last, because they cause background work.
pub(super) const CASES: [Case; 6] = [
    LARGE_WRITES,
    LARGE_READS,
    SMALL_READS,
    DEEP_READS,
    SMALL_WRITES,
    DEEP_WRITES,
];

/// Something that the processes do for a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Quantity {
    /// Bytes sent or received over TCP. Each of them passes through the cipher.
    TlsBytes,
    /// Bytes through `memcpy` and `memmove`.
    CopiedBytes,
    /// Bytes through `memset`.
    ZeroedBytes,
    /// Blocks that are hashed for their checksum.
    Checksums,
    /// Allocations of the threads that serve I/O.
    Allocations,
    SystemCalls,
    /// Voluntary context switches, without those of io_uring's workers, which stand in for a device.
    Sleeps,
    PageFaults,
    /// TCP segments with data that are sent.
    Segments,
    /// Operations that io_uring passes to its workers. On memory, those are all operations of the devices.
    DeviceOperations,
    /// Bytes written to the disk. On memory there are none.
    DiskBytes,
}

impl Quantity {
    /// The name in tables and in the ratchet's file. It includes the unit.
    pub(super) fn name(self) -> &'static str {
        match self {
            Quantity::TlsBytes => "TLS bytes per byte",
            Quantity::CopiedBytes => "copied bytes per byte",
            Quantity::ZeroedBytes => "zeroed bytes per byte",
            Quantity::Checksums => "checksums per block",
            Quantity::Allocations => "allocations",
            Quantity::SystemCalls => "system calls",
            Quantity::Sleeps => "sleeps",
            Quantity::PageFaults => "page faults",
            Quantity::Segments => "TCP segments",
            Quantity::DeviceOperations => "device operations",
            Quantity::DiskBytes => "disk bytes per byte",
        }
    }

    /// The number by which the count of a request with this many blocks is divided.
    pub(super) fn divisor(self, blocks: u32) -> f64 {
        use Quantity::*;
        match self {
            TlsBytes | CopiedBytes | ZeroedBytes | DiskBytes => f64::from(blocks) * BLOCK_BYTES as f64,
            Checksums => blocks.into(),
            Allocations | SystemCalls | Sleeps | PageFaults | Segments | DeviceOperations => 1.0,
        }
    }

    /// The goal for each of [`CASES`]: a maximum for the export and the nodes together, with any number of devices.
    /// Only quantities with goals are in the ratchet.
    pub(super) fn goals(self) -> Option<[f64; CASES.len()]> {
        use Quantity::*;
        match self {
            TlsBytes => Some([6.2, 2.15, 2.25, 2.25, 6.5, 6.4]),
            CopiedBytes => Some([8.0, 3.4, 7.0, 6.5, 24.0, 15.0]),
            ZeroedBytes => Some([0.2, 0.1, 0.1, 0.1, 4.5, 0.3]),
            Checksums => Some([4.1, 1.1, 1.1, 1.1, 6.2, 4.2]),
            Allocations => Some([230.0, 35.0, 20.0, 13.0, 75.0, 18.0]),
            SystemCalls => Some([91.0, 30.0, 9.0, 0.7, 22.0, 1.1]),
            Sleeps => Some([20.0, 6.0, 4.4, 0.2, 11.0, 0.4]),
            PageFaults | Segments | DeviceOperations | DiskBytes => None,
        }
    }

    /// Whether the count repeats within a few percent under this load. Others depend on how the threads happen to form
    /// batches.
    pub(super) fn is_steady(self, load: &Load) -> bool {
        use Quantity::*;
        match self {
            TlsBytes | CopiedBytes => true,
            // Between single writes, the devices find time for a varying amount of background work that hashes blocks.
            Checksums => !(load.write && load.depth == 1),
            SystemCalls | Sleeps => load.depth == 1,
            ZeroedBytes | Allocations | PageFaults | Segments | DeviceOperations | DiskBytes => false,
        }
    }
}
