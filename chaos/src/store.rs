//! Crash testing of the store in isolation: simulates a power failure at every operation of many workloads, and at
//! every operation of the recoveries that follow.

use cairn_proto::planted::Planted;
use cairn_storage_node::testing::store::crash::{CrashFailure, CrashRun, CrashTotals};

use crate::batch::{Seeds, Tally, run_seeds};

/// Aggregated results of a batch of store crash tests.
#[derive(Clone, Debug, Default)]
pub struct StoreTotals {
    /// Number of seeds that have run.
    pub seeds: u64,
    /// The summed counts of the seeds that have passed.
    pub done: CrashTotals,
    /// The failures, in the order of their seeds.
    pub failed: Vec<CrashFailure>,
}

impl Tally for StoreTotals {
    type Outcome = Result<CrashTotals, Box<CrashFailure>>;

    fn add(&mut self, outcome: Result<CrashTotals, Box<CrashFailure>>) {
        self.seeds += 1;
        match outcome {
            Ok(totals) => self.done += totals,
            Err(failure) => self.failed.push(*failure),
        }
    }

    fn failures(&self) -> usize {
        self.failed.len()
    }
}

impl StoreTotals {
    /// Returns the totals as JSON.
    pub fn json(&self) -> serde_json::Value {
        let failed: Vec<_> = self
            .failed
            .iter()
            .map(|failure| {
                serde_json::json!({
                    "seed": failure.seed,
                    "moment": failure.crash_point,
                    "words": failure.message,
                    "replay": failure.replay(),
                })
            })
            .collect();
        serde_json::json!({
            "seeds": self.seeds,
            "failed": failed,
            "operations": self.done.operations,
            "commits": self.done.commits,
            "checkpoints": self.done.checkpoints,
            "no_space": self.done.no_space,
            "blocks_moved": self.done.moved,
            "blocks_moved_for_room": self.done.moved_for_room,
            "blocks_returned_home": self.done.returned,
            "blocks_compressed": self.done.compressed,
            "blocks_repacked": self.done.repacked,
            "codec_mismatches": self.done.codec_mismatches,
            "writes_buffered": self.done.buffered,
            "blocks_staged": self.done.staged,
            "merges": self.done.merges,
            "growths": self.done.growths,
            "discards": self.done.discards,
            "cuts_while_formatting": self.done.formatted,
            "blocks_written": self.done.blocks_written,
            "moments": self.done.crash_points,
            "recoveries": self.done.recoveries,
            "nested_recoveries": self.done.nested,
        })
    }
}

impl std::fmt::Display for StoreTotals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let done = &self.done;
        write!(
            f,
            "{} seeds, {} failed; {} operations, {} commits, {} checkpoints, {} blocks moved, {} of them to make room, \
             {} to their homes, \
             {} requests refused for space; power cut at {} moments, {} recoveries, {} more from cuts during \
             recovery, {} while formatting; {} growths; {} blocks compressed, {} repacked, {} faults of the codec",
            self.seeds,
            self.failed.len(),
            done.operations,
            done.commits,
            done.checkpoints,
            done.moved,
            done.moved_for_room,
            done.returned,
            done.no_space,
            done.crash_points,
            done.recoveries,
            done.nested,
            done.formatted,
            done.growths,
            done.compressed,
            done.repacked,
            done.codec_mismatches
        )
    }
}

/// Runs `seeds`, each with all its power cuts, or to replay a failure only with the cut at `moment`. Calls `progress`
/// at intervals.
pub fn run(seeds: Seeds, moment: Option<u64>, planted: Planted, mut progress: impl FnMut(&StoreTotals)) -> StoreTotals {
    let run = |seed| {
        let mut run = CrashRun::from_seed(seed);
        run.only = moment;
        run.limits.planted = planted;
        run.run()
    };
    let mut totals: StoreTotals = run_seeds(seeds, run, |totals, _| progress(totals));
    totals.failed.sort_by_key(|failure| failure.seed);
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_seed_passes_and_reports_its_activity() {
        let seeds = Seeds {
            first: 3,
            count: Some(1),
            span: None,
            threads: Some(1),
        };
        let totals = run(seeds, Some(30), Planted::Nothing, |_| {});
        assert!(totals.failed.is_empty(), "{:?}", totals.failed);
        assert!(totals.seeds == 1 && totals.done.recoveries > 0, "{totals}");
        assert_eq!(totals.json()["seeds"], 1);
    }
}
