//! The gRPC service `Movers`. Movers, the processes that copy data to and from backup stores and other clusters, call
//! it to fetch their work and to report results.

use std::time::Duration;

use cairn_api::internal::*;
use cairn_api::limits::JOB_TEXT_BYTES_MAX;
use cairn_meta::limits::{MOVER_POLL_MS, MOVER_WAIT_MS, PAGE_MAX, SCHEDULE_NAME_BYTES_MAX};
use cairn_meta::state::Outcome;
use cairn_meta::state::backups::{ExpectBackups, METADATA_ID};
use cairn_meta::state::command::NoteOriginDamage;
use cairn_proto::ids::VolumeId;
use tokio::time::Instant;
use tonic::Status;

use super::mirrors::{get_mirror_state, step_mirror};
use super::store_usage::{get_series_state, report_store_usage};
use crate::api::call::Call;

service! {
    "cairn.internal.v1.Movers" {
        PollJobs: unary(handle_poll_jobs),
        FinishJob: unary(finish_job),
        SaveCheckpoint: unary(save_checkpoint),
        ClaimTarget: unary(claim_target),
        ReportOriginDamage: unary(report_origin_damage),
        FinishQuery: unary(handle_query_response),
        ReportStoreUsage: unary(report_store_usage),
        GetSeriesState: unary(get_series_state),
        ListLastRuns: unary(list_last_runs),
        GetMirrorState: unary(get_mirror_state),
        StepMirror: unary(step_mirror),
    }
}

async fn handle_poll_jobs(call: Call, request: PollJobsRequest) -> Result<PollJobsResponse, Status> {
    let id = (call.caller.name.clone(), request.mover);
    let level = call.level();
    let report = request.clone();
    let sender = call.sender(request.instance_id);
    let recorded = call.update_leader(move |leader, cx, access| {
        leader.screen_mover(cx, access, &sender, &report)?;
        leader.handle_mover_report(cx, access, level, report)
    });
    recorded.await?;
    if request.leaving {
        return Ok(PollJobsResponse::default());
    }
    let running = std::collections::BTreeSet::from_iter(request.jobs.keys());
    let end = Instant::now() + Duration::from_millis(MOVER_WAIT_MS);
    loop {
        // Sleep first, so that a mover that is slow to stop a job does not call in a tight loop.
        tokio::time::sleep(Duration::from_millis(MOVER_POLL_MS)).await;
        let id = id.clone();
        let mut response = call
            .update_leader(move |leader, cx, _| leader.assign_jobs(cx, &id))
            .await?;
        response.queries.retain(|it| !request.queries.contains(&it.id));
        for job in response.jobs.iter_mut().filter(|job| running.contains(&job.id)) {
            job.checkpoint = None;
        }
        let has_news =
            !response.queries.is_empty() || response.jobs.iter().map(|it| &it.id).ne(running.iter().copied());
        let has_other_origins = response
            .origins
            .iter()
            .map(|it| &it.volume_id)
            .ne(request.origins.keys());
        let has_other_tasks = response.tasks.iter().map(|it| &it.id).ne(request.tasks.keys());
        if has_news || has_other_origins || has_other_tasks || Instant::now() >= end {
            return Ok(response);
        }
    }
}

async fn list_last_runs(call: Call, request: ListLastRunsRequest) -> Result<ListLastRunsResponse, Status> {
    let page = call.read(move |cluster, _| {
        let state = cluster.state;
        let mut page = ListLastRunsResponse::default();
        let number = state.backups().stores.get(&request.store).map(|it| it.number);
        let all = state.backups().series.range((VolumeId(request.from_volume_id), 0)..);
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
    if request.failure.is_none() && !request.former_schedule.is_empty() {
        expect_backups(&call, request.clone()).await?;
    }
    let finished = call.propose_and_update(
        move |cluster, access| cluster.job_end_command(access, request),
        move |_, leader, cx| leader.handle_job_finished(cx, id),
    );
    finished.await.map(|()| FinishJobResponse {})
}

/// Records that the volume of the restore in `request` replaces one that had scheduled backups (rule ID5).
async fn expect_backups(call: &Call, request: FinishJobRequest) -> Result<(), Status> {
    let job = request.id;
    let is_needed = call.read(move |cluster, _| {
        let state = cluster.state;
        Ok(state.backups().open.contains_key(&job))
    });
    if !is_needed.await? {
        return Ok(());
    }
    let schedule = request.former_schedule.chars().take(SCHEDULE_NAME_BYTES_MAX).collect();
    let recorded = call.propose(
        move |cluster, access| {
            // Only the mover that may finish the job may send this.
            cluster.job_end_command(access, request)?;
            Ok(ExpectBackups { job, schedule }.into())
        },
        |_, _| (),
    );
    recorded.await
}

async fn save_checkpoint(call: Call, request: SaveCheckpointRequest) -> Result<SaveCheckpointResponse, Status> {
    let saved = call.propose(
        move |cluster, access| cluster.checkpoint_command(access, request),
        |_, _| SaveCheckpointResponse {},
    );
    saved.await
}

async fn claim_target(call: Call, request: ClaimTargetRequest) -> Result<ClaimTargetResponse, Status> {
    let claimed = call.propose(
        move |cluster, access| cluster.claim_target_command(access, &request),
        |outcome, _| {
            let Outcome::Volume(id, volume) = outcome else {
                return ClaimTargetResponse::default();
            };
            let undo = volume.history.import.and_then(|import| import.undo);
            ClaimTargetResponse {
                volume_id: id.0,
                undo_snapshot: undo.and_then(|layer| Some(volume.snapshot(layer).ok()?.name.clone())),
            }
        },
    );
    claimed.await
}

async fn report_origin_damage(
    call: Call,
    request: ReportOriginDamageRequest,
) -> Result<ReportOriginDamageResponse, Status> {
    let command = NoteOriginDamage {
        volume: VolumeId(request.volume_id),
        message: cairn_api::FreeText(&request.message)
            .truncate(JOB_TEXT_BYTES_MAX)
            .to_line(),
        zeroed: request.zeroed,
    };
    call.propose(|_, _| Ok(command.into()), |_, _| ReportOriginDamageResponse {})
        .await
}

async fn handle_query_response(call: Call, response: FinishQueryRequest) -> Result<FinishQueryResponse, Status> {
    let stored = call.update_leader(move |leader, cx, _| leader.handle_catalog_response(cx, response));
    stored.await.map(|()| FinishQueryResponse {})
}
