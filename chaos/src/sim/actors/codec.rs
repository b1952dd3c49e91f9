//! Simulates a node's codec threads. They run the production jobs, but complete them late, in any order, and
//! sometimes with a corrupt result.

use std::time::Duration;

use cairn_proto::time::Time;
use cairn_storage_node::store::{CodecJob, CodecResult};
use cairn_testkit::rng::Rng;

use crate::sim::compression::CompressionOptions;

/// Mean time of a job in a seed without compression, where the jobs only hash the blocks of long reads.
const HASH_DELAY: Duration = Duration::from_micros(50);

/// The codec jobs of one run of a node.
pub(super) struct Codec {
    /// Mean time of a job.
    delay: Duration,
    /// Compressions with a corrupt output, per thousand.
    fault_permille: u32,
    rng: Rng,
    /// Each job, with the time at which it completes.
    jobs: Vec<(Time, CodecJob)>,
}

impl Codec {
    pub(super) fn new(options: Option<CompressionOptions>, node: u8, run: u32) -> Codec {
        Codec {
            delay: options.map_or(HASH_DELAY, |it| it.codec_delay),
            fault_permille: options.map_or(0, |it| it.codec_fault_permille),
            rng: Rng::stream(options.map_or(0, |it| it.seed), &format!("codec-{node}-{run}")),
            jobs: Vec::new(),
        }
    }

    /// Starts `job`, and returns the time that it will take.
    pub(super) fn submit(&mut self, now: Time, job: CodecJob) -> Duration {
        let duration = self.rng.spread(self.delay);
        self.jobs.push((now + duration, job));
        duration
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        self.jobs.iter().map(|(at, _)| *at).min()
    }

    /// Runs a job that is due.
    pub(super) fn poll_result(&mut self, now: Time) -> Option<CodecResult> {
        let due = self.jobs.iter().position(|(at, _)| *at <= now)?;
        let mut result = self.jobs.swap_remove(due).1.run();
        if self.rng.permille(self.fault_permille) {
            result.corrupt(self.rng.word());
        }
        Some(result)
    }
}
