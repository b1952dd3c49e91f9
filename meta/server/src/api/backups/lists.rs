//! Lists backup jobs and backup series, and converts them to API messages.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_meta::convert::{invalid, non_empty, page_size};
use cairn_meta::limits::{JOB_PAGE_MAX, PAGE_MAX, VOLUMES_AT_ONCE_MAX};
use cairn_meta::queries::backups::{to_failure, to_jobs};
use cairn_meta::state::access::Rpc;
use cairn_meta::state::backups::{self, METADATA_ID, tenant_of};
use cairn_meta::state::schedules::upkeep::UpkeepTask;
use cairn_proto::ids::VolumeId;
use tonic::Status;

use crate::api::call::Call;

pub(super) async fn list_jobs(call: Call, request: ListJobsRequest) -> Result<ListJobsResponse, Status> {
    let read = call.read(move |cluster, access| {
        cluster.check_leader()?;
        let backups = cluster.state.backups();
        let mut ids = request.ids;
        if ids.len() > VOLUMES_AT_ONCE_MAX {
            return Err(invalid(format!(
                "at most {VOLUMES_AT_ONCE_MAX} jobs can be specified per request"
            )));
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
        let jobs = to_jobs(cluster, ids.by_ref().take(page_size(request.limit).min(JOB_PAGE_MAX)));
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
    let read = call.read(move |cluster, access| {
        let state = cluster.state;
        let mut response = ListSeriesResponse::default();
        let mut ids = BTreeSet::new();
        if let Some(only) = &only {
            ids.insert(state.find(only)?.0);
        } else {
            let mut all = state
                .backups()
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
                .extend(state.backups().series_of(id).map(|(store, series)| Series {
                    volume_id: id.0,
                    volume: name.clone(),
                    store: store.to_string(),
                    id: non_empty(&series.id),
                    verified_unix_ms: state.upkeep().done.get(&UpkeepTask::verification(id, store)).copied(),
                    stored_bytes: state.store_usage().of_series(store, &series.id),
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
