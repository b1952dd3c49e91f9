//! Measures the rounds of a row. All rates of a ratio come from one round, so that drift affects them equally.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use cairn_proto::units::ByteSize;

use super::background::{Job, Rig};
use super::busy_loops;
use super::cluster::{LoudCluster, Recipe};
use super::guests::{self, Rate, VOLUME_SIZE};
use super::progress::{ENDING_SHARE, Progress};
use crate::guest::vhost::Guest;
use crate::matrix::{Case, SMALL_READS};

/// The time that a guest runs before it is measured, in which the devices adapt to it.
const WARM_UP: Duration = Duration::from_millis(300);
/// The time that the quiet guest runs beside a job before both are measured. When a guest appears, the client's
/// governor stops copies for up to 500 ms, and devices begin to pause a job only after up to 900 ms (rule DS9).
const JOINT_WARM_UP: Duration = Duration::from_secs(1);
/// The rest between a fill and the quiet guest's lone rate, in which the devices finish what the fill has left to do.
const REST_AFTER_FILL: Duration = Duration::from_secs(1);
/// The rest before a job's lone rate. Devices count a guest as active for up to 2 s, and throttle compression for it.
const REST_BEFORE_JOB: Duration = Duration::from_millis(2200);
/// The share of a job after which the quiet guest joins it at the latest.
const ALONE_SHARE: f64 = 0.3;
/// The multiples of the size that are tried, until a job lasts long enough.
const SIZE_FACTORS: [u64; 3] = [1, 2, 4];

/// The parameters that all rows share.
pub(super) struct Plan {
    pub(super) rounds: u16,
    /// The duration of one measurement.
    pub(super) runtime: Duration,
    /// The size of a job.
    pub(super) size: ByteSize,
}

/// The rates of one round with a quiet guest. Those of the other side are in MiB/s.
pub(super) struct Round {
    pub(super) quiet_alone: Rate,
    pub(super) quiet: Rate,
    pub(super) other_alone_mib: f64,
    pub(super) other_mib: f64,
}

impl Round {
    fn log(&self) {
        eprintln!(
            "  quiet guest: {:.0} IO/s alone, {:.0} together; other side: {:.0} MiB/s alone, {:.0} together",
            self.quiet_alone.iops, self.quiet.iops, self.other_alone_mib, self.other_mib
        );
    }
}

/// The rates of one round beside busy loops, in MiB/s: that of this build, and that of the other.
pub(super) type Comparison = [f64; 2];

/// Measures a quiet guest beside a loud one, whose requests have 1 MiB.
pub(super) fn beside_loud_guest(
    cluster: &mut LoudCluster,
    quiet_case: Case,
    loud_case: Case,
    plan: &Plan,
) -> anyhow::Result<Vec<Round>> {
    let LoudCluster { quiet, loud, .. } = cluster;
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        let quiet_alone = rate_of(quiet, quiet_case, plan)?;
        let loud_alone = rate_of(loud, loud_case, plan)?;
        let (of_loud, (of_quiet, interval)) = guests::run_during(loud, loud_case, || {
            guests::run_during(quiet, quiet_case, || Ok(wait_for_measurement(plan)))
        })?;
        let round = Round {
            quiet_alone,
            quiet: of_quiet.rate(&interval),
            other_alone_mib: loud_alone.iops,
            other_mib: of_loud.rate(&interval).iops,
        };
        round.log();
        rounds.push(round);
    }
    Ok(rounds)
}

/// Measures a quiet reader beside background work, on a new cluster.
pub(super) fn beside_job(recipe: Recipe<'_>, job: Job, plan: &Plan) -> anyhow::Result<Vec<Round>> {
    // The export assigns each new volume to its thread with the fewest volumes, and deleted ones still count. So with
    // several threads, later rounds on a cluster would put the job on the guest's thread.
    let rounds_per_cluster = if recipe.export_threads > 1 { 1 } else { plan.rounds };
    with_enough_work(plan.size, |size| {
        let mut rounds = Vec::new();
        while rounds.len() < usize::from(plan.rounds) {
            let mut rig = Rig::start(recipe, job, size)?;
            let mut quiet = guests::create(&rig.cluster, "quiet", VOLUME_SIZE)?;
            for _ in 0..rounds_per_cluster {
                let Some(round) = round_beside_job(&mut rig, &mut quiet, plan)? else {
                    return Ok(None);
                };
                round.log();
                rounds.push(round);
            }
        }
        Ok(Some(rounds))
    })
}

/// Returns `None` if the job ends too soon. The job runs alone first, because after the guest it might still yield.
fn round_beside_job(rig: &mut Rig, quiet: &mut Guest, plan: &Plan) -> anyhow::Result<Option<Round>> {
    rig.prepare()?;
    std::thread::sleep(REST_AFTER_FILL);
    let quiet_alone = rate_of(quiet, SMALL_READS, plan)?;
    std::thread::sleep(REST_BEFORE_JOB);
    let lag = rig.job.counter_lag();
    let progress = Progress::start(rig)?;
    let Some(alone) = progress.follow(plan.runtime, ALONE_SHARE)? else {
        return Ok(None);
    };
    let (of_quiet, together) = guests::run_during(quiet, SMALL_READS, || {
        std::thread::sleep(JOINT_WARM_UP + lag);
        let stretch = progress.follow(plan.runtime, ENDING_SHARE)?;
        Ok(if progress.confirm_last_sample()? { stretch } else { None })
    })?;
    rig.finish()?;
    Ok(together.map(|together| Round {
        quiet_alone,
        quiet: of_quiet.rate(&together.interval),
        other_alone_mib: alone.mib,
        other_mib: together.mib,
    }))
}

/// Measures requests of 1 MiB beside busy loops, on the clusters of both builds.
pub(super) fn busy_guest(clusters: &mut [LoudCluster; 2], case: Case, plan: &Plan) -> anyhow::Result<Vec<Comparison>> {
    let rounds = alternate(plan, |build| {
        let LoudCluster { loud, dev, .. } = &mut clusters[build];
        let rate = busy_loops::run_during(dev, || rate_of(loud, case, plan))?;
        Ok(Some(rate.iops))
    })?;
    Ok(rounds.expect("each measurement of a guest has a rate"))
}

/// Measures a rebuild beside busy loops, on a new cluster of each build.
pub(super) fn busy_rebuild(recipes: [Recipe<'_>; 2], plan: &Plan) -> anyhow::Result<Vec<Comparison>> {
    // Such a rebuild is slow, and lasts for only one measurement, so a quarter of the size is enough.
    with_enough_work(ByteSize(plan.size.0 / 4), |size| {
        let start = |build: usize| Rig::start(recipes[build], Job::Rebuild, size);
        let mut rigs = [start(0)?, start(1)?];
        alternate(plan, |build| {
            rigs[build].prepare()?;
            let rig = &rigs[build];
            let measure = || Progress::start(rig)?.follow(plan.runtime, ENDING_SHARE);
            let stretch = busy_loops::run_during(&rig.cluster, measure)?;
            rigs[build].finish()?;
            Ok(stretch.map(|it| it.mib))
        })
    })
}

/// Calls `measure` with the index of each build, in each round. The builds take turns at being first. Returns `None` as
/// soon as `measure` does.
fn alternate(
    plan: &Plan,
    mut measure: impl FnMut(usize) -> anyhow::Result<Option<f64>>,
) -> anyhow::Result<Option<Vec<Comparison>>> {
    let mut rounds = Vec::new();
    for round in 0..usize::from(plan.rounds) {
        let mut rates: Comparison = [0.0; 2];
        for build in [round % 2, 1 - round % 2] {
            let Some(rate) = measure(build)? else { return Ok(None) };
            rates[build] = rate;
        }
        eprintln!("  this build: {:.0} MiB/s; the other: {:.0}", rates[0], rates[1]);
        rounds.push(rates);
    }
    Ok(Some(rounds))
}

/// Calls `measure` with growing sizes for as long as it returns `None`, which means that a job has ended too soon.
fn with_enough_work<T>(
    size: ByteSize,
    mut measure: impl FnMut(ByteSize) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    for factor in SIZE_FACTORS {
        let size = ByteSize(factor * size.0);
        if let Some(rounds) = measure(size)? {
            return Ok(rounds);
        }
        eprintln!("  with a size of {size}, the background work ends too soon");
    }
    Err(anyhow!(
        "the background work ends before it can be measured: choose a larger --size"
    ))
}

/// Runs a guest for one measurement.
fn rate_of(guest: &mut Guest, case: Case, plan: &Plan) -> anyhow::Result<Rate> {
    let (completions, interval) = guests::run_during(guest, case, || Ok(wait_for_measurement(plan)))?;
    Ok(completions.rate(&interval))
}

/// Waits while running guests warm up and are measured. Returns the interval that counts.
fn wait_for_measurement(plan: &Plan) -> Range<Instant> {
    std::thread::sleep(WARM_UP);
    let start = Instant::now();
    std::thread::sleep(plan.runtime);
    start..Instant::now()
}
