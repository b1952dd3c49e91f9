//! The performance profile of a device, and the bounds that the store derives from it (rule DS1).

mod benchmark;
mod meter;

use std::fmt;
use std::time::Duration;

pub(crate) use benchmark::Benchmark;
use cairn_proto::limits::BLOCK_BYTES;
pub(crate) use meter::Meter;

use crate::store::limits::{
    ASSUMED_BLOCK_TIME, ASSUMED_LATENCY, PROFILE_CHANGE_FACTOR, REQUEST_BLOCKS_MAX, REQUEST_COST_MAX, SLOW_FLUSH,
    SliceLimits, WINDOW_SLICES,
};

/// Measured performance of a device. A figure is `None` until the device has done such an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceProfile {
    pub read: TransferProfile,
    pub write: TransferProfile,
    /// Duration of a flush. Always `None` without a volatile cache.
    pub flush: Option<Duration>,
    /// Whether other operations wait while the device executes a slow flush.
    pub flush_blocks_io: Option<bool>,
    /// Whether a measurement was implausible, and has been replaced by the nearest plausible value.
    pub is_clamped: bool,
}

/// Measured performance of either the reads or the writes of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransferProfile {
    /// Duration of a small operation on an idle device.
    pub latency: Option<Duration>,
    /// Device time for each block of long operations: the inverse of the bandwidth.
    pub block_time: Option<Duration>,
    /// Device time for each of many concurrent small operations: the inverse of the IOPS.
    pub request_time: Option<Duration>,
}

/// Direction of a data transfer. Indexes arrays with one element for reads and one for writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// Bounds on the bulk I/O of one direction while a quiet guest is active, in blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Window {
    /// Maximum total cost of the slices at the device.
    pub(crate) blocks: u32,
    /// Maximum length of a slice.
    pub(crate) slice_blocks: u32,
    /// Minimum cost of a slice, however short it is.
    pub(crate) request_cost: u32,
}

impl DeviceProfile {
    /// Whether a flush takes so long that guests notice it, as on a drive without power-loss protection.
    pub fn has_slow_flush(&self) -> bool {
        self.flush.is_some_and(|flush| flush >= SLOW_FLUSH)
    }

    /// Whether flushes are slow and hold up all other I/O. The latter is assumed until it has been measured.
    pub fn stalls_on_flush(&self) -> bool {
        self.has_slow_flush() && self.flush_blocks_io != Some(false)
    }

    /// Returns the time for which a slow flush holds up all other I/O; zero if it does not.
    pub fn flush_stall(&self) -> Duration {
        self.flush.filter(|_| self.stalls_on_flush()).unwrap_or_default()
    }

    /// Whether a figure that both profiles have differs by a factor of four or more.
    pub fn differs_from(&self, other: &DeviceProfile) -> bool {
        let mut pairs = self.figures().into_iter().zip(other.figures());
        pairs.any(|pair| match pair {
            (Some(one), Some(other)) => one.max(other) >= one.min(other) * PROFILE_CHANGE_FACTOR,
            _ => false,
        })
    }

    /// Returns this profile, with its missing figures taken from `other`.
    #[must_use]
    pub fn or(self, other: &DeviceProfile) -> DeviceProfile {
        DeviceProfile {
            read: self.read.or(&other.read),
            write: self.write.or(&other.write),
            flush: self.flush.or(other.flush),
            ..self
        }
    }

    /// Returns the figures that determine the size of a window.
    fn figures(&self) -> [Option<Duration>; 5] {
        [
            self.read.latency,
            self.read.block_time,
            self.write.latency,
            self.write.block_time,
            self.flush,
        ]
    }

    /// Returns the smallest window that keeps the device busy: latency times bandwidth, and one slice.
    pub(crate) fn window(&self, direction: Direction, limits: SliceLimits) -> Window {
        let (transfer, flush) = match direction {
            Direction::Read => (self.read, None),
            Direction::Write => (self.write, self.flush),
        };
        let block_time = transfer.block_time.unwrap_or(ASSUMED_BLOCK_TIME).as_nanos().max(1);
        let blocks_in = |time: Duration| u32::try_from(time.as_nanos() / block_time).unwrap_or(u32::MAX);
        // The extra quarter lets a bandwidth that was underestimated be measured higher each time.
        let latency = transfer.latency.unwrap_or(ASSUMED_LATENCY[direction as usize]) * 5 / 4;
        let blocks = (blocks_in(latency).saturating_add(limits.slice_blocks))
            .max(flush.map_or(0, blocks_in))
            .max(2 * limits.slice_blocks)
            .min(limits.window_blocks_max);
        let request_cost = transfer.request_time.map_or(REQUEST_COST_MAX, blocks_in);
        Window {
            blocks,
            slice_blocks: (blocks / WINDOW_SLICES).clamp(limits.slice_blocks, REQUEST_BLOCKS_MAX),
            request_cost: request_cost.clamp(1, REQUEST_COST_MAX),
        }
    }
}

impl TransferProfile {
    /// Returns the bandwidth of long operations, in bytes per second.
    pub fn bytes_per_second(&self) -> Option<u64> {
        self.block_time.map(|time| per_second(time) * BLOCK_BYTES as u64)
    }

    /// Returns the number of concurrent small operations that the device completes in a second.
    pub fn iops(&self) -> Option<u64> {
        self.request_time.map(per_second)
    }

    fn or(self, other: &TransferProfile) -> TransferProfile {
        TransferProfile {
            latency: self.latency.or(other.latency),
            block_time: self.block_time.or(other.block_time),
            request_time: self.request_time.or(other.request_time),
        }
    }
}

fn per_second(time: Duration) -> u64 {
    (1_000_000_000 / time.as_nanos().max(1)) as u64
}

impl fmt::Display for DeviceProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figure = |value: Option<u64>| value.map_or("?".to_string(), |value| value.to_string());
        let micros = |time: Option<Duration>| figure(time.map(|time| time.as_micros() as u64));
        for (name, transfer) in [("reads", self.read), ("writes", self.write)] {
            let mib = figure(transfer.bytes_per_second().map(|bytes| bytes >> 20));
            write!(f, "{name} {} µs and {mib} MiB/s, ", micros(transfer.latency))?;
        }
        write!(f, "flush {} µs", micros(self.flush))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreLimits;

    fn transfer(latency_us: u64, block_ns: u64) -> TransferProfile {
        TransferProfile {
            latency: Some(Duration::from_micros(latency_us)),
            block_time: Some(Duration::from_nanos(block_ns)),
            request_time: None,
        }
    }

    fn windows(read: TransferProfile, write: TransferProfile, flush_us: Option<u64>) -> [u32; 2] {
        let profile = DeviceProfile {
            read,
            write,
            flush: flush_us.map(Duration::from_micros),
            ..DeviceProfile::default()
        };
        [Direction::Read, Direction::Write].map(|it| profile.window(it, StoreLimits::default().slices).blocks)
    }

    #[test]
    fn window_is_bandwidth_delay_product_or_flush_duration() {
        assert_eq!(windows(transfer(75, 630), transfer(20, 1170), None), [164, 37]);
        assert_eq!(windows(transfer(111, 7700), transfer(70, 8500), Some(1500)), [34, 176]);
    }

    #[test]
    fn io_window_stays_within_bounds_for_extreme_or_unknown_device_profiles() {
        assert_eq!(windows(transfer(0, 1 << 40), transfer(1 << 40, 0), None), [32, 2048]);
        let unknown = TransferProfile::default();
        assert_eq!(windows(unknown, unknown, None), [141, 53]);
    }
}
