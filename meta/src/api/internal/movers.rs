//! The gRPC service `Movers`. Movers, the processes that copy data to and from backup stores, call it to fetch jobs and
//! queries and to report results.

use std::time::Duration;

use cairn_api::FreeText;
use cairn_api::admin::{JobFailure, RestoreOptions};
use cairn_api::internal::*;
use cairn_api::limits::{DAMAGED_SERIES_MAX, JOB_TEXT_BYTES_MAX, STORES_MAX};
use cairn_proto::ids::VolumeId;
use tokio::time::Instant;
use tonic::Status;

use crate::api::backups::lists::is_ready;
use crate::api::call::{Call, refusal_status};
use crate::api::convert::invalid;
use crate::backups::movers::{Mover, MoverId};
use crate::limits::{MOVER_POLL_MS, MOVER_WAIT_MS, PAGE_MAX, TEXT_BYTES_MAX};
use crate::server::driver::Context;
use crate::state::backups::{
    Damage, FinishJob, JobFailureReason, JobKind, JobResult, METADATA_ID, check_store_name, no_job, tenant_of,
};
use crate::state::{Refusal, State};

service! {
    "cairn.internal.v1.Movers" {
        Attend: unary(handle_poll_jobs),
        FinishJob: unary(finish_job),
        AnswerQuery: unary(handle_query_response),
        ListLastRuns: unary(list_last_runs),
    }
}

/// Truncates `text` to `bytes_max` bytes and joins it into one line. Movers forward arbitrary error text from a backup
/// store's server.
pub(super) fn single_line(text: &str, bytes_max: usize) -> String {
    let lines = FreeText(text).truncate(bytes_max).0.lines().map(str::trim);
    FreeText(&Vec::from_iter(lines).join(" ")).to_line()
}

fn truncate_failure(failure: JobFailure) -> JobFailure {
    // Strip the error code from the message, because it is appended again for display.
    let message = failure.message.replace(&format!(" ({})", failure.code), "");
    JobFailure::new(failure.known_code(), single_line(&message, JOB_TEXT_BYTES_MAX))
}

async fn handle_poll_jobs(call: Call, mut request: AttendRequest) -> Result<AttendResponse, Status> {
    if request.stores.len() > STORES_MAX || request.jobs.len().max(request.queries.len()) > PAGE_MAX {
        return Err(refusal_status(invalid(format!(
            "a mover has at most {STORES_MAX} stores, and a few jobs"
        ))));
    }
    request
        .stores
        .iter()
        .try_for_each(|name| check_store_name(name))
        .map_err(refusal_status)?;
    request
        .jobs
        .values_mut()
        .for_each(|it| it.phase = single_line(&it.phase, TEXT_BYTES_MAX));
    let id = (call.caller.name.clone(), request.mover);
    let report = Mover {
        host: single_line(&request.host, TEXT_BYTES_MAX),
        version: single_line(&request.version, TEXT_BYTES_MAX),
        level: call.level(),
        stores: request.stores.into_iter().collect(),
        jobs: request.jobs,
        ..Mover::default()
    };
    let mover = id.clone();
    let reported = report.clone();
    let leaving = request.leaving;
    let recorded = call.read_local(move |world, _| {
        world.check_leader()?;
        let movers = &mut world.leader.backups.movers;
        if leaving {
            movers.leave(&mover);
            return Ok(());
        }
        movers.record_report(
            world.state,
            &mover,
            Mover {
                last_seen: world.now,
                ..reported
            },
        )
    });
    recorded.await?;
    if leaving {
        return Ok(AttendResponse::default());
    }
    let end = Instant::now() + Duration::from_millis(MOVER_WAIT_MS);
    loop {
        // Sleep first, so that a mover that is slow to stop a job does not call in a tight loop.
        tokio::time::sleep(Duration::from_millis(MOVER_POLL_MS)).await;
        let id = id.clone();
        let mut response = call.read_local(move |world, _| work_for(world, &id)).await?;
        response.queries.retain(|it| !request.queries.contains(&it.id));
        let has_news = !response.queries.is_empty() || response.jobs.iter().map(|it| &it.id).ne(report.jobs.keys());
        if has_news || Instant::now() >= end {
            return Ok(response);
        }
    }
}

fn work_for(world: &mut Context<'_>, id: &MoverId) -> Result<AttendResponse, Refusal> {
    world.check_leader()?;
    // Return an error, because an empty response would make the mover stop its jobs.
    let unknown = || Refusal::new(cairn_api::Code::Busy, "the leader has changed: report again");
    let stores = world.leader.backups.movers.get(id).ok_or_else(unknown)?.stores.clone();
    // Assign nothing if the state may be an old copy: it could contain a deletion that has since been cancelled.
    let is_sure = world.check_ids_are_new().is_ok();
    let mut movers = std::mem::take(&mut world.leader.backups.movers);
    let jobs = movers.assign(world.state, world.now, id, |job| is_sure && is_ready(world, job));
    world.leader.backups.movers = movers;
    Ok(AttendResponse {
        jobs: jobs.into_iter().map(|id| to_job(world.state, id)).collect(),
        queries: world.leader.backups.queries.assign(id, &stores, world.now),
    })
}

fn to_job(state: &State, id: u64) -> MoverJob {
    let job = &state.backups.open[&id];
    let order = job.spec.clone();
    let known = order.owner.and_then(|id| state.backups.series_in(&order.store, id));
    let is_past = order.restore.as_ref().is_some_and(|it| it.as_of_ms.is_some());
    let known = known.filter(|it| !is_past && (order.series.is_empty() || order.series == it.id));
    let volume = order.target().unwrap_or(&order.volume).to_string();
    MoverJob {
        id,
        kind: order.kind.to_proto().into(),
        store_id: state.backups.stores[&order.store].id.clone(),
        store: order.store,
        series: known.map_or(order.series, |it| it.id.clone()),
        last_run: known.map(|it| it.run.clone()).unwrap_or_default(),
        backup: order.backup,
        volume_id: order.owner.unwrap_or_default().0,
        tenant: tenant_of(&volume).to_string(),
        volume,
        layer: job.snapshot.unwrap_or_default().0,
        schedule: order.schedule,
        keep: order.keep,
        full: order.full,
        group_volumes: job.group_volumes,
        restore: order.restore.map(|it| RestoreOptions {
            take_over: it.take_over,
            as_of_unix_ms: it.as_of_ms,
            decrypt: it.decrypt,
            skip_damaged: it.skip_damaged,
            kek: it.kek,
            profile: it.profile,
        }),
        against_volume: order.kind == JobKind::Verify && job.snapshot.is_some(),
        created_unix_ms: job.created_ms,
    }
}

async fn list_last_runs(call: Call, request: ListLastRunsRequest) -> Result<ListLastRunsResponse, Status> {
    let page = call.read(move |world, _| {
        let state = world.state;
        let mut page = ListLastRunsResponse::default();
        let number = state.backups.stores.get(&request.store).map(|it| it.number);
        let all = state.backups.series.range((VolumeId(request.from_volume_id), 0)..);
        for (count, ((owner, store), series)) in all.enumerate() {
            if count >= PAGE_MAX && owner.0 > request.from_volume_id {
                page.next_volume_id = Some(owner.0);
                break;
            }
            let volume = match state.volumes().get(owner) {
                _ if Some(*store) != number || series.run.is_empty() => continue,
                Some(volume) => volume.name.clone(),
                None if *owner == METADATA_ID => cairn_api::names::METADATA.to_string(),
                None => continue,
            };
            let id = series.id.clone();
            let last_run = series.run.clone();
            page.series.push(KnownSeries { id, volume, last_run });
        }
        Ok(page)
    });
    page.await
}

async fn finish_job(call: Call, request: FinishJobRequest) -> Result<FinishJobResponse, Status> {
    let id = request.id;
    let mover = (call.caller.name.clone(), request.mover);
    let name = |text: &str| single_line(text, TEXT_BYTES_MAX);
    let result = request.result.unwrap_or_default();
    let damage = request.damage.iter().take(DAMAGED_SERIES_MAX).map(|it| {
        let volume = name(&it.volume);
        let message = single_line(&it.message, JOB_TEXT_BYTES_MAX);
        (name(&it.series), Damage { volume, message })
    });
    let finish = FinishJob {
        id,
        end: Box::new(JobResult {
            time_ms: 0,
            failure: request
                .failure
                .map(truncate_failure)
                .map(|JobFailure { code, message }| JobFailureReason { code, message }),
            volume_bytes: result.volume_bytes,
            store_bytes: result.store_bytes,
            lost_bytes: result.lost_bytes,
            note: single_line(result.note(), JOB_TEXT_BYTES_MAX),
        }),
        store_id: name(&request.store_id),
        series: name(&request.series),
        run: name(&request.run),
        damage: damage.collect(),
        restored: VolumeId(request.restored_volume_id),
    };
    let finished = call.propose(
        move |world, _| {
            // Only the job's current mover may finish it. 1. A mover stalls, and another takes over its job. 2. The
            // first resumes and finds its run superseded. 3. Its failure would end the job and delete the snapshot that
            // the second is reading.
            match world.leader.backups.movers.holder_of(id) {
                Some((holder, _)) if *holder != mover => Err(no_job(id)),
                _ => world.check_ids_are_new().map(|()| finish.into()),
            }
        },
        move |_, world| record_job_end(world, id),
    );
    finished.await.map(|()| FinishJobResponse {})
}

fn record_job_end(world: &mut Context<'_>, id: u64) {
    let now_ms = world.clocks().expiry_ms();
    let watch = &mut world.leader.backups;
    let Ok(job) = world.state.backups.job(id) else { return };
    let has_failed = job.end.as_ref().is_some_and(|end| end.failure.is_some());
    let result = if has_failed { "failed" } else { "done" };
    metrics::counter!("cairn_meta_jobs_ended_total", "kind" => job.spec.kind.to_proto().as_str(), "result" => result)
        .increment(1);
    if let Some(owner) = job.spec.owner {
        watch.survey.visit(world.state, &watch.movers, owner, now_ms);
    }
}

async fn handle_query_response(call: Call, mut response: AnswerQueryRequest) -> Result<AnswerQueryResponse, Status> {
    response.failure = response.failure.map(truncate_failure);
    response.damage.truncate(DAMAGED_SERIES_MAX);
    response
        .damage
        .iter_mut()
        .for_each(|it| it.message = single_line(&it.message, JOB_TEXT_BYTES_MAX));
    let passed_on = call.read_local(move |world, _| {
        world.check_leader()?;
        world.leader.backups.queries.record_response(response);
        Ok(AnswerQueryResponse {})
    });
    passed_on.await
}
