//! Follows the progress of a job, so that only intervals count in which it was running.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use cairn_testkit::wait::busy_wait_for;

use super::background::Rig;

/// Timeout for the start of a job.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The share of a job from which it counts as running. The counter of a mirror also has the bytes of its requests.
const BEGUN_SHARE: f64 = 0.01;
/// The share of a job from which it no longer counts as running, because some devices have finished their parts.
pub(super) const ENDING_SHARE: f64 = 0.9;
/// The shortest time between two samples. Each takes CPU time from the nodes.
const STEP_MIN: Duration = Duration::from_millis(125);
/// The fewest samples of an interval: one at each end, and one in the middle.
const SAMPLES_MIN: usize = 3;
/// The shortest half of an interval in which a job must make progress. Rule DS9 pauses it for 165 ms of every 300.
const HALF_MIN: Duration = Duration::from_millis(300);

/// A job that has begun.
pub(super) struct Progress<'a> {
    rig: &'a Rig,
    /// The rig's counter before the job.
    base: f64,
}

/// An interval in which a job was running, and its rate in MiB/s.
pub(super) struct Stretch {
    pub(super) interval: Range<Instant>,
    pub(super) mib: f64,
}

impl<'a> Progress<'a> {
    /// Requests the rig's job, and waits until it runs at its full rate.
    pub(super) fn start(rig: &'a Rig) -> anyhow::Result<Progress<'a>> {
        let progress = Progress {
            rig,
            base: rig.counter()?,
        };
        rig.request()?;
        let begun = busy_wait_for(START_TIMEOUT, || match progress.share() {
            Ok(share) if share < BEGUN_SHARE => None,
            other => Some(other),
        });
        begun.with_context(|| format!("the background work has not begun within {START_TIMEOUT:?}"))??;
        std::thread::sleep(rig.job.ramp());
        Ok(progress)
    }

    /// Returns the share of the job that is done.
    fn share(&self) -> anyhow::Result<f64> {
        Ok((self.rig.counter()? - self.base) / self.rig.job_bytes())
    }

    /// Follows the job for `runtime`, or until the share `enough` of it is done. Returns `None` if the job ends too
    /// soon for a measurement.
    ///
    /// # Errors
    /// The job has stood still for half of the interval, and both halves are long enough to tell.
    pub(super) fn follow(&self, runtime: Duration, enough: f64) -> anyhow::Result<Option<Stretch>> {
        let step = self.rig.job.counter_lag().max(STEP_MIN);
        let began = Instant::now();
        let mut due = began;
        let mut samples = Vec::new();
        loop {
            let share = self.share()?;
            if share >= ENDING_SHARE {
                break;
            }
            samples.push((Instant::now(), share));
            if samples.len() >= SAMPLES_MIN && (share >= enough || began.elapsed() >= runtime) {
                break;
            }
            // After a late sample, the next ones must not follow at once: they would show no progress.
            due = (due + step).max(Instant::now() + step / 2);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        if samples.len() < SAMPLES_MIN {
            return Ok(None);
        }
        let (start, first) = samples[0];
        let (halfway, middle) = samples[samples.len() / 2];
        let (end, last) = samples[samples.len() - 1];
        let seconds = (end - start).as_secs_f64();
        let is_too_short = (halfway - start).min(end - halfway) < HALF_MIN;
        ensure!(
            is_too_short || (first < middle && middle < last),
            "the background work has stood still, at {:.0} %, for half of a measurement of {seconds:.1} s. If it \
             pauses that long by design, choose a longer --runtime",
            100.0 * middle
        );
        Ok(Some(Stretch {
            interval: start..end,
            mib: (last - first) * self.rig.job_bytes() / f64::from(1 << 20) / seconds,
        }))
    }

    /// Returns whether the job was really running at the last sample, although its counter may have been behind.
    pub(super) fn confirm_last_sample(&self) -> anyhow::Result<bool> {
        let lag = self.rig.job.counter_lag();
        std::thread::sleep(lag);
        Ok(lag.is_zero() || self.share()? < ENDING_SHARE)
    }
}
