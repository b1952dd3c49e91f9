//! Lists backup jobs and backup series, and converts them to API messages.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_proto::ids::VolumeId;
use tonic::Status;

use crate::api::call::Call;
use crate::api::convert::{invalid, non_empty, page_size};
use crate::api::snapshots::is_unconfirmed;
use crate::backups::movers::first_in_lane;
use crate::limits::{JOB_PAGE_MAX, PAGE_MAX, VOLUMES_AT_ONCE_MAX};
use crate::server::driver::Context;
use crate::state::access::Rpc;
use crate::state::backups::{self, METADATA_ID, tenant_of};

fn to_failure(failure: &backups::JobFailureReason) -> JobFailure {
    JobFailure {
        code: failure.code.clone(),
        message: failure.message.clone(),
    }
}

/// Whether the backup job may start. It may once the devices have confirmed the job's snapshot, so that the volume's
/// client can no longer change the snapshot's content (rule T2). Also true if the snapshot no longer exists, in which
/// case the mover reports the failure.
pub(crate) fn is_ready(world: &Context<'_>, job: &backups::Job) -> bool {
    job.spec.owner.zip(job.snapshot).is_none_or(|(id, layer)| {
        let snapshot = world
            .state
            .volumes()
            .get(&id)
            .and_then(|it| it.history.snapshots.get(&layer));
        snapshot.is_none_or(|it| !is_unconfirmed(world, id, it))
    })
}

pub(super) fn to_jobs(world: &Context<'_>, ids: impl IntoIterator<Item = u64>) -> Vec<Job> {
    let first = BTreeSet::from_iter(first_in_lane(world.state).map(|(id, _)| *id));
    let known = |id| {
        Some(to_job(
            world,
            id,
            world.state.backups.job(id).ok()?,
            first.contains(&id),
        ))
    };
    ids.into_iter().filter_map(known).collect()
}

fn to_job(world: &Context<'_>, id: u64, job: &backups::Job, is_first: bool) -> Job {
    let order = &job.spec;
    let end = job.end.as_ref();
    let movers = &world.leader.backups.movers;
    let mover = movers.holder_of(id).filter(|_| end.is_none()).map(|(_, mover)| mover);
    let failure = end.and_then(|end| end.failure.as_ref());
    let state = match failure {
        Some(failure) if failure.is(Code::Cancelled) => JobState::Cancelled,
        Some(_) => JobState::Failed,
        None if end.is_some() => JobState::Done,
        None if mover.is_some() => JobState::Running,
        None => JobState::Queued,
    };
    let waits_for = (state == JobState::Queued).then(|| match is_first {
        _ if !movers.serves_store(&order.store) => "a running mover that has the store",
        false => "an earlier job of its series",
        true if !is_ready(world, job) => "the devices to confirm its snapshot",
        true => "a free mover",
    });
    Job {
        id,
        kind: order.kind.to_proto().into(),
        state: state.into(),
        store: order.store.clone(),
        volume: non_empty(&order.volume),
        backup: non_empty(&order.backup),
        target: order.target().map(String::from),
        schedule: non_empty(&order.schedule),
        creator: non_empty(&job.creator),
        created_unix_ms: job.created_ms,
        ended_unix_ms: end.map(|end| end.time_ms),
        waits_for: waits_for.map(String::from),
        mover: mover.map(|it| it.host.clone()),
        progress: mover.map(|it| it.jobs[&id].clone()),
        result: end.map(|end| JobResult {
            volume_bytes: end.volume_bytes,
            store_bytes: end.store_bytes,
            lost_bytes: end.lost_bytes,
            note: non_empty(&end.note),
        }),
        failure: failure.map(to_failure),
    }
}

pub(super) async fn list_jobs(call: Call, request: ListJobsRequest) -> Result<ListJobsResponse, Status> {
    let read = call.read(move |world, access| {
        world.check_leader()?;
        let backups = &world.state.backups;
        let mut ids = request.ids;
        if ids.len() > VOLUMES_AT_ONCE_MAX {
            return Err(invalid(format!("name at most {VOLUMES_AT_ONCE_MAX} jobs")));
        }
        if ids.is_empty() {
            ids.extend(backups.open.keys().chain(backups.ended.keys()));
        }
        ids.sort_by_key(|id| Reverse(*id));
        let is_wanted =
            |job: &backups::Job| job.spec.is_within(access, Rpc::ListJobs) && (!request.open || job.end.is_none());
        let mut ids = ids
            .into_iter()
            .filter(|id| (request.before == 0 || *id < request.before) && backups.job(*id).is_ok_and(is_wanted));
        let jobs = to_jobs(world, ids.by_ref().take(page_size(request.limit).min(JOB_PAGE_MAX)));
        Ok(ListJobsResponse {
            jobs,
            more: ids.next().is_some(),
        })
    });
    read.await
}

pub(super) async fn list_series(mut call: Call, mut request: ListSeriesRequest) -> Result<ListSeriesResponse, Status> {
    let only = request
        .volume
        .take()
        .map(|it| call.target_volume(Some(it)))
        .transpose()?;
    let read = call.read(move |world, access| {
        let state = world.state;
        let mut response = ListSeriesResponse::default();
        let mut ids = BTreeSet::new();
        if let Some(only) = &only {
            ids.insert(state.find(only)?.0);
        } else {
            let mut all = state
                .backups
                .series
                .range((VolumeId(request.from), 0)..)
                .map(|((id, _), _)| *id);
            ids.extend(all.by_ref().take(PAGE_MAX));
            response.next = all.find(|id| !ids.contains(id)).map(|id| id.0);
        }
        for id in ids {
            let volume = state.volumes().get(&id);
            let name = volume
                .filter(|it| it.trash.is_none())
                .map(|it| it.name.clone())
                .or_else(|| (id == METADATA_ID).then(|| METADATA.to_string()));
            let Some(name) = name.filter(|name| access.permits(Rpc::ListSeries, tenant_of(name), false)) else {
                continue;
            };
            response
                .series
                .extend(state.backups.series_of(id).map(|(store, series)| Series {
                    volume_id: id.0,
                    volume: name.clone(),
                    store: store.to_string(),
                    id: non_empty(&series.id),
                    backup: series.last.as_ref().map(|it| it.backup.clone()),
                    taken_unix_ms: series.last.as_ref().map(|it| it.time_ms),
                    current: series.last.as_ref().is_some_and(|it| it.is_current(volume)),
                    failure: series.failing().map(|(_, it)| to_failure(it)),
                }));
        }
        Ok(response)
    });
    read.await
}
