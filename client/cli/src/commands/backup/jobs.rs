//! `cairn backup jobs`: lists backup jobs, and shows their progress while waiting for them to finish.

use std::time::Instant;

use cairn_api::admin::*;
use cairn_api::{Json, MetaClient};
use cairn_ops::{Failure, FailureKind, Meter, Observer as _};
use cairn_proto::units::{ByteSize, utc};
use clap::Args;

use super::{map_error, text};
use crate::commands::progress::TerminalProgress;
use crate::commands::{ago, percent};
use crate::limits::{JOB_POLL_INTERVAL, JOB_QUIET_BOUND, JOB_WATCH_DEADLINE};
use crate::output::{self, Table};

/// List running and queued backup jobs, or wait for specific jobs
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup jobs --all\n  cairn backup jobs --wait 7")]
pub(crate) struct Jobs {
    /// Include recently finished jobs
    #[arg(long)]
    all: bool,
    /// Wait for these jobs to finish; exit with an error if any of them fails
    #[arg(long, value_name = "JOB", num_args = 1..=64, conflicts_with = "all")]
    wait: Vec<u64>,
}

/// Whether a command watches its jobs.
#[derive(Args, Debug)]
pub(crate) struct WaitArgs {
    /// Queue the job and return without waiting for it to finish
    #[arg(long)]
    no_wait: bool,
}

pub(super) async fn list(meta: &MetaClient, json: bool, args: &Jobs) -> Result<(), Failure> {
    if !args.wait.is_empty() {
        let jobs = look_up(meta, args.wait.clone()).await?;
        return follow(meta, json, jobs, &WaitArgs { no_wait: false }).await;
    }
    let all = meta
        .all_jobs(!args.all)
        .await
        .map_err(map_error(meta, "list the backup jobs"))?;
    output::show(json, &Json(&all), || match all.jobs.is_empty() {
        true if args.all => "no backup jobs: start one with `cairn backup create`\n".to_string(),
        true => {
            "no running or queued backup jobs: run `cairn backup jobs --all` to include finished jobs\n".to_string()
        }
        false => table(&all.jobs),
    })
}

fn table(jobs: &[Job]) -> String {
    let mut table = Table::new(&["JOB", "KIND", "TARGET", "STORE", "QUEUED", "STATE", "DETAILS"]).right(&[0]);
    for job in jobs.iter().rev() {
        let kind = job.kind().as_str().to_string();
        let state = job.state().as_str().to_string();
        table.row([
            job.id.to_string(),
            kind,
            job.object(),
            job.store.clone(),
            utc(job.created_unix_ms),
            state,
            details(job),
        ]);
    }
    table.render()
}

fn details(job: &Job) -> String {
    match (&job.failure, &job.result, &job.progress) {
        (Some(failure), ..) => format!("{}: {}", failure.code, failure.message),
        (_, Some(result), _) => format!("{}  {}", ByteSize(result.store_bytes), result.note()),
        (.., Some(it)) if it.retry_reason.is_some() => {
            format!("on mover {}: retrying: {}", job.mover(), it.retry_reason())
        }
        (.., Some(it)) if it.total_bytes > 0 => {
            let left = it
                .seconds_left
                .map(|s| format!(", {} left", ago(s.saturating_mul(1000))));
            let share = percent(it.done_bytes, it.total_bytes);
            let rate = ByteSize(it.bytes_per_second);
            format!(
                "on mover {}: {} {share}, {rate}/s{}",
                job.mover(),
                it.phase,
                left.unwrap_or_default()
            )
        }
        (.., Some(_)) => format!("on mover {}", job.mover()),
        (None, None, None) => format!("waiting for {}", job.waits_for()),
    }
}

/// Fetches the jobs with the given `ids`, in that order. Fails if any id is unknown.
async fn look_up(meta: &MetaClient, ids: Vec<u64>) -> Result<Vec<Job>, Failure> {
    let request = ListJobsRequest {
        ids: ids.clone(),
        ..Default::default()
    };
    let response = meta
        .list_jobs(request)
        .await
        .map_err(map_error(meta, "get the job's status"));
    let found = response
        .map_err(|it| it.add_hint("The job continues in the background: see `cairn backup jobs`.".into()))?
        .jobs;
    let known = |id: u64| {
        let missing = || {
            Failure::new(FailureKind::NotFound, format!("backup job {id} not found"))
                .hint("See `cairn backup jobs --all`.")
        };
        found.iter().find(|job| job.id == id).cloned().ok_or_else(missing)
    };
    ids.into_iter().map(known).collect()
}

/// Waits for all `jobs` to finish (unless `--no-wait` is given) and prints their results. If any job failed, returns
/// the error of the first such job.
pub(super) async fn follow(meta: &MetaClient, json: bool, mut jobs: Vec<Job>, wait: &WaitArgs) -> Result<(), Failure> {
    wait_for(meta, &mut jobs, wait).await?;
    if !wait.no_wait {
        for job in jobs
            .iter()
            .filter(|job| job.state() == JobState::Done && job.target.is_some())
        {
            wait_for_detach(meta, job.target()).await;
        }
    }
    let response = ListJobsResponse { jobs, more: false };
    output::show(json, &Json(&response), || {
        response.jobs.iter().map(text::outcome).collect()
    })?;
    let mut failures = response.jobs.iter().filter_map(failure);
    let first = failures.next();
    failures.filter(|_| !json).for_each(output::print_stderr);
    first.map_or(Ok(()), Err)
}

/// Waits for all `jobs` to finish, unless `--no-wait` is given, and updates them.
pub(super) async fn wait_for(meta: &MetaClient, jobs: &mut [Job], wait: &WaitArgs) -> Result<(), Failure> {
    match wait.no_wait {
        true => Ok(()),
        false => watch(&meta.clone().with_deadline(JOB_WATCH_DEADLINE), jobs).await,
    }
}

fn failure(job: &Job) -> Option<Failure> {
    let name = format!("job {} ({} {})", job.id, job.kind().as_str(), job.object());
    match (&job.failure, &job.result) {
        (Some(failure), _) => Some(Failure::of_job(&name, failure)),
        (_, Some(result)) if job.kind() == JobKind::Backup && result.lost_bytes > 0 => {
            let message = format!(
                "backup {} is incomplete: {} of the volume could not be read from the cluster",
                job.object(),
                ByteSize(result.lost_bytes)
            );
            Some(Failure::new(FailureKind::Damaged, message).hint("Keep the older backups, and see `cairn status`."))
        }
        _ => None,
    }
}

async fn watch(meta: &MetaClient, jobs: &mut [Job]) -> Result<(), Failure> {
    let mut shown = None;
    let mut retry_reason = None;
    let mut meter: Meter = Box::new(());
    let mut since = Some(Instant::now());
    loop {
        let mut open = Vec::from_iter(jobs.iter_mut().filter(|job| job.ended_unix_ms.is_none()));
        let Some(job) = open.iter().find(|job| job.progress.is_some()).or(open.first()) else {
            return Ok(());
        };
        let progress = job.progress.clone().unwrap_or_default();
        let stage = Some((
            job.id,
            job.waits_for.clone(),
            progress.phase.clone(),
            progress.total_bytes,
        ));
        if shown != stage {
            (shown, meter, since) = (stage, Box::new(()), Some(Instant::now()));
            if progress.total_bytes > 0 {
                let what = format!("job {}: {} {}", job.id, progress.phase, job.object());
                meter = TerminalProgress.progress(&what, Some(progress.total_bytes));
            }
        }
        meter.set_position(progress.done_bytes);
        if retry_reason != progress.retry_reason {
            retry_reason = progress.retry_reason;
            if let Some(reason) = &retry_reason {
                output::print_stderr(format!("job {} will continue after this error: {reason}", job.id));
            }
        }
        if job.waits_for.is_some() && since.take_if(|it| it.elapsed() >= JOB_QUIET_BOUND).is_some() {
            output::print_stderr(format!(
                "job {} is waiting for {}. Ctrl-C stops watching, but does not cancel the job",
                job.id,
                job.waits_for()
            ));
        }
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
        let news = look_up(meta, open.iter().map(|job| job.id).collect()).await?;
        open.iter_mut().zip(news).for_each(|(job, new)| **job = new);
    }
}

/// Waits up to `JOB_QUIET_BOUND` for the mover (the process that ran the restore job) to detach the restored volume
/// `name`. The mover detaches only just after the job ends, so without this wait a script's next command could find the
/// volume still attached.
async fn wait_for_detach(meta: &MetaClient, name: &str) {
    let began = Instant::now();
    let is_held = |volume: Volume| volume.attachment.is_some_and(|it| it.command);
    while began.elapsed() < JOB_QUIET_BOUND
        && meta
            .get_volume(VolumeSelector::name(name).into())
            .await
            .is_ok_and(is_held)
    {
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
    }
}
