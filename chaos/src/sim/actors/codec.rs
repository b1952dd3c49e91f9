//! Simulates a node's compression threads. They run the production jobs, but complete them late, in any order, and
//! sometimes with a corrupt result.

use cairn_proto::time::Time;
use cairn_storage_node::store::{CodecJob, CodecResult};
use cairn_testkit::rng::Rng;

use crate::sim::compression::CompressionOptions;

/// The codec jobs of one run of a node.
pub(super) struct Codec {
    options: CompressionOptions,
    rng: Rng,
    /// Each job, with the time at which it completes.
    jobs: Vec<(Time, CodecJob)>,
}

impl Codec {
    pub(super) fn new(options: CompressionOptions, node: u8, run: u32) -> Codec {
        Codec {
            options,
            rng: Rng::stream(options.seed, &format!("codec-{node}-{run}")),
            jobs: Vec::new(),
        }
    }

    pub(super) fn submit(&mut self, now: Time, job: CodecJob) {
        self.jobs.push((now + self.rng.spread(self.options.codec_delay), job));
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        self.jobs.iter().map(|(at, _)| *at).min()
    }

    /// Runs a job that is due.
    pub(super) fn poll_result(&mut self, now: Time) -> Option<CodecResult> {
        let due = self.jobs.iter().position(|(at, _)| *at <= now)?;
        let mut result = self.jobs.swap_remove(due).1.run();
        if self.rng.permille(self.options.codec_fault_permille) {
            result.corrupt(self.rng.word());
        }
        Some(result)
    }
}
