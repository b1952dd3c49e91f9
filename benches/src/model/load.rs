//! The requests of the streams of a step, and their latencies.

use anyhow::ensure;
use cairn_proto::collections::Map;
use cairn_storage_node::testing::Prng;

use super::figures::StreamFigures;
use super::script::{SMALL_VOLUME_BYTES, Setup};
use super::step::{Stream, StreamKind};
use super::{Nanos, SECOND};

/// A request of a stream.
#[derive(Clone, Copy)]
pub(super) struct Request {
    /// Unique in the cluster's life, and rising from 1.
    pub(super) id: u64,
    /// Time at which the request is to be issued.
    pub(super) time: Nanos,
    pub(super) kind: StreamKind,
    pub(super) volume: usize,
    /// The node that gets the request of a rebuild.
    pub(super) node: usize,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// A stream in progress. The stream of a rebuild has a lane for each node, and any other has one lane.
struct Lane {
    stream: Stream,
    /// Position of the stream in its step.
    position: usize,
    node: usize,
    /// Number of offsets that requests can have.
    slots: u64,
    /// The slots in random order, if the stream is shuffled.
    shuffled: Vec<u64>,
    prng: Prng,
    issued: u64,
    issued_max: u64,
    open: u32,
    /// Time of the last request of a stream that has a rate.
    paced_until: Nanos,
    latencies: Vec<Nanos>,
}

impl Lane {
    fn new(setup: &Setup, stream: &Stream, position: usize, node: usize, mut prng: Prng) -> anyhow::Result<Lane> {
        let span = match stream.kind.is_rebuild() {
            true => SMALL_VOLUME_BYTES,
            false => setup.volume_bytes(stream.volume),
        };
        let slots = span.saturating_sub(stream.shift_bytes) / stream.bytes;
        ensure!(slots > 0, "a request of `{}` does not fit into its volume", stream.text);
        let mut shuffled: Vec<u64> = (0..if stream.is_shuffled { slots } else { 0 }).collect();
        for last in 1..shuffled.len() {
            shuffled.swap(last, prng.between(0, last as u64) as usize);
        }
        Ok(Lane {
            stream: stream.clone(),
            position,
            node,
            slots,
            shuffled,
            prng,
            issued: 0,
            issued_max: stream
                .passes
                .map_or(u64::MAX, |passes| (passes * slots as f64).ceil() as u64),
            open: 0,
            paced_until: 0,
            latencies: Vec::new(),
        })
    }

    fn next_slot(&mut self) -> u64 {
        let in_order = self.issued % self.slots;
        if !self.stream.kind.is_random() {
            return in_order;
        }
        if self.stream.is_shuffled {
            return self.shuffled[in_order as usize];
        }
        match self.stream.hot_part {
            Some(part) if self.prng.chance(9, 10) => self.prng.below((self.slots as f64 * part).ceil() as u64),
            _ => self.prng.below(self.slots),
        }
    }

    /// Returns the time of the next request. A stream that has fallen behind its rate catches up by its depth at most.
    fn next_time(&mut self, now: Nanos) -> Nanos {
        let Some(iops) = self.stream.iops else { return now };
        let pause = (SECOND as f64 / iops) as Nanos;
        let earliest = now.saturating_sub(pause * u64::from(self.stream.depth));
        self.paced_until = self.paced_until.max(earliest) + pause;
        self.paced_until.max(now)
    }
}

/// The streams of the present step.
pub(super) struct Load {
    lanes: Vec<Lane>,
    /// The lane and the time of each open request.
    open: Map<u64, (usize, Nanos)>,
    last_id: u64,
    prng: Prng,
    /// Time at which the last request completed, or the streams started.
    pub(super) last_progress: Nanos,
}

impl Load {
    pub(super) fn new() -> Load {
        Load {
            lanes: Vec::new(),
            open: Map::default(),
            last_id: 0,
            prng: Prng::new(1),
            last_progress: 0,
        }
    }

    /// Starts `streams`, and returns their first requests.
    pub(super) fn start(&mut self, now: Nanos, setup: &Setup, streams: &[Stream]) -> anyhow::Result<Vec<Request>> {
        self.lanes.clear();
        self.last_progress = now;
        let mut requests = Vec::new();
        for (position, stream) in streams.iter().enumerate() {
            let lanes = if stream.kind.is_rebuild() { setup.nodes } else { 1 };
            for node in 0..usize::from(lanes) {
                let lane = self.lanes.len();
                self.lanes
                    .push(Lane::new(setup, stream, position, node, self.prng.split())?);
                requests.extend((0..stream.depth).filter_map(|_| self.next_request(now, lane)));
            }
        }
        Ok(requests)
    }

    /// Records that a request has completed, and returns the one that follows it. Ignores an unknown `id`.
    pub(super) fn complete(&mut self, now: Nanos, id: u64) -> Option<Request> {
        let (lane, time) = self.open.remove(&id)?;
        self.last_progress = now;
        self.lanes[lane].open -= 1;
        self.lanes[lane].latencies.push(now - time);
        self.next_request(now, lane)
    }

    fn next_request(&mut self, now: Nanos, index: usize) -> Option<Request> {
        let lane = &mut self.lanes[index];
        if lane.issued >= lane.issued_max {
            return None;
        }
        self.last_id += 1;
        let request = Request {
            id: self.last_id,
            time: lane.next_time(now),
            kind: lane.stream.kind,
            volume: lane.stream.volume,
            node: lane.node,
            offset: lane.next_slot() * lane.stream.bytes + lane.stream.shift_bytes,
            bytes: lane.stream.bytes,
        };
        lane.issued += 1;
        lane.open += 1;
        self.open.insert(request.id, (index, request.time));
        Some(request)
    }

    /// Issues no further requests.
    pub(super) fn stop(&mut self) {
        self.lanes.iter_mut().for_each(|lane| lane.issued_max = 0);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn has_first_stream_ended(&self) -> bool {
        self.lanes.iter().all(|lane| lane.position > 0 || lane.open == 0)
    }

    /// Returns the figures of each stream, for the requests that have completed since the last call.
    pub(super) fn take_figures(&mut self) -> Vec<StreamFigures> {
        let streams = self.lanes.chunk_by_mut(|one, other| one.position == other.position);
        let figures = streams.map(|lanes| {
            let taken = lanes.iter_mut().flat_map(|lane| std::mem::take(&mut lane.latencies));
            let latencies: Vec<Nanos> = taken.collect();
            StreamFigures::new(&lanes[0].stream, lanes.len(), latencies)
        });
        figures.collect()
    }
}
