//! The figures that a step measures.

use cairn_proto::limits::BLOCK_BYTES;

use super::device::DeviceCounts;
use super::step::{Step, Stream};
use super::{MIB, MICROSECOND, Nanos, SECOND};

const BLOCKS_PER_MIB: f64 = (MIB / BLOCK_BYTES as u64) as f64;

/// The requests that one stream has completed during a measurement.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamFigures {
    /// The stream as it was written.
    pub text: String,
    /// Number of requests; for a rebuild, the mean over the nodes.
    pub requests: f64,
    /// Size of these requests in MiB.
    pub mib: f64,
    /// The median, the 99th percentile and the maximum of their latencies.
    pub latencies: [Nanos; 3],
}

impl StreamFigures {
    pub(super) fn new(stream: &Stream, lanes: usize, mut latencies: Vec<Nanos>) -> StreamFigures {
        latencies.sort_unstable();
        let requests = latencies.len() as f64 / lanes as f64;
        let percentile = |percent: usize| latencies.get(latencies.len().saturating_sub(1) * percent / 100);
        StreamFigures {
            text: stream.text.clone(),
            requests,
            mib: requests * stream.bytes as f64 / MIB as f64,
            latencies: [50, 99, 100].map(|percent| percentile(percent).copied().unwrap_or(0)),
        }
    }
}

/// The blocks that a store has freed during a measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Frees {
    /// Number of blocks in all.
    pub blocks: u64,
    /// The most blocks in one turn of the store's thread, which applies one batch at most.
    pub turn_blocks_max: u64,
    counter: u64,
}

impl Frees {
    pub(super) fn new(counter: u64) -> Frees {
        Frees {
            blocks: 0,
            turn_blocks_max: 0,
            counter,
        }
    }

    /// Takes the store's count of freed blocks after a turn.
    pub(super) fn observe(&mut self, counter: u64) {
        let blocks = counter - std::mem::replace(&mut self.counter, counter);
        self.blocks += blocks;
        self.turn_blocks_max = self.turn_blocks_max.max(blocks);
    }
}

/// The measurement of one step. Figures of a device or a store are those of node 0.
#[derive(Clone, PartialEq, Debug)]
pub struct Figures {
    /// Duration of the measurement.
    pub time: Nanos,
    /// The streams of a load, in order. Empty for other steps.
    pub streams: Vec<StreamFigures>,
    /// The work of each node's device.
    pub devices: Vec<DeviceCounts>,
    /// Number of data blocks that the store has moved.
    pub moved_blocks: u64,
    /// Number of blocks that hold data, at the end.
    pub data_blocks: u64,
    /// The freed blocks; only counted while a stream trims.
    pub frees: Option<Frees>,
    /// Number of blocks of the device that were ever written and are not discarded, at the end.
    pub mapped_blocks: u64,
    /// Part of the device that is free in long runs, at the end.
    pub long_run_part: f64,
    /// Time for which the threads of client 0 and of node 0 were busy. Zero without `--cpu`.
    pub thread_times: [Nanos; 2],
}

impl Figures {
    /// Returns the requests a second of the stream at `position`.
    pub fn iops(&self, position: usize) -> f64 {
        self.per_second(self.streams[position].requests)
    }

    /// Returns the size in MiB of the requests of all streams.
    pub fn mib(&self) -> f64 {
        self.streams.iter().map(|stream| stream.mib).sum()
    }

    /// Returns the size in blocks of the requests of all streams.
    pub fn blocks(&self) -> f64 {
        self.mib() * BLOCKS_PER_MIB
    }

    /// Returns the number of read requests of all devices.
    pub fn device_reads(&self) -> u64 {
        self.devices.iter().map(|device| device.reads).sum()
    }

    fn per_second(&self, count: f64) -> f64 {
        count * SECOND as f64 / self.time.max(1) as f64
    }

    fn part_of_time(&self, time: Nanos) -> f64 {
        time as f64 / self.time.max(1) as f64
    }

    /// Formats the figures of `step` as one line. Latencies are in microseconds.
    pub fn line(&self, step: &Step) -> String {
        let device = &self.devices[0];
        let mut parts: Vec<String> = self.streams.iter().map(|stream| self.stream_part(stream)).collect();
        if self.streams.is_empty() {
            parts.push(format!(
                "{:<24} blocks: moved {} data {} mapped {}",
                step.text, self.moved_blocks, self.data_blocks, self.mapped_blocks
            ));
        } else {
            let [reads, writes, flushes] = [device.reads, device.writes, device.flushes].map(|n| n as f64 / self.mib());
            let blocks = [device.blocks_read, device.blocks_written, self.moved_blocks];
            let [read, written, moved] = blocks.map(|n| n as f64 / self.blocks());
            parts.push(format!(
                "per MiB: reads {reads:.1} writes {writes:.1} flushes {flushes:.1} read {read:.2} written {written:.2} \
                 moved {moved:.2}"
            ));
        }
        parts.push(format!("busy {:.2}", self.part_of_time(device.busy)));
        parts.push(format!("long runs {:.1} %", 100.0 * self.long_run_part));
        if self.devices.len() > 1 && self.device_reads() > 0 {
            let reads: Vec<u64> = self.devices.iter().map(|device| device.reads).collect();
            parts.push(format!("reads by node {reads:?}"));
        }
        if let Some(frees) = self.frees {
            parts.push(format!("freed {}, at once {}", frees.blocks, frees.turn_blocks_max));
        }
        if self.thread_times != [0, 0] {
            let [client, node] = self.thread_times.map(|time| self.part_of_time(time));
            parts.push(format!("threads: client {client:.2} node {node:.2}"));
        }
        parts.join(" | ")
    }

    fn stream_part(&self, stream: &StreamFigures) -> String {
        let [median, high, max] = stream.latencies.map(|latency| latency / MICROSECOND);
        format!(
            "{:<24} {:>7.0}/s {:>7.1} MiB/s p50 {median:>5} p99 {high:>6} max {max:>6}",
            stream.text,
            self.per_second(stream.requests),
            self.per_second(stream.mib),
        )
    }
}
