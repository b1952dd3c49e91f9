//! Describes backup stores and jobs, and builds the queries that movers answer from a store's catalog.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_api::internal::CatalogQuery;

use crate::convert::{invalid, non_empty};
use crate::health::backups::no_mover_message;
use crate::leader::ClusterView;
use crate::leader::backups::jobs::is_ready;
use crate::leader::backups::movers::first_in_lane;
use crate::limits::TEXT_BYTES_MAX;
use crate::state::access::{Access, Rpc};
use crate::state::backups::check_store_name;
use crate::state::{Refusal, backups};

fn names<'a>(cluster: &'a ClusterView<'_>) -> BTreeSet<&'a String> {
    let offered = cluster.leader.backups().movers.all().flat_map(|mover| &mover.stores);
    offered.chain(cluster.state.backups.stores.keys()).collect()
}

/// Resolves `wanted` to the name of a backup store; an empty `wanted` selects the only store. Fails unless a running
/// backup worker process has access to that store.
pub fn store(cluster: &ClusterView<'_>, wanted: &str) -> Result<String, Refusal> {
    cluster.check_leader()?;
    let names = Vec::from_iter(names(cluster).into_iter().map(String::as_str));
    let name = match (wanted, &names[..]) {
        ("", []) => "",
        ("", [only]) => only,
        ("", _) => return Err(invalid(format!("specify a backup store, one of: {}", names.join(", ")))),
        _ => check_store_name(wanted).map(|()| wanted)?,
    };
    if cluster.leader.backups().movers.serves_store(name) {
        return Ok(name.to_string());
    }
    if !cluster.knows_movers() {
        return Err(Refusal::new(
            Code::Busy,
            "a newly elected leader is still checking which backup movers are running: try again",
        ));
    }
    let message = match name {
        "" => "no backup mover is running: start one with `cairn serve mover`".to_string(),
        _ if names.is_empty() || names.contains(&name) => no_mover_message(name),
        _ => format!(
            "{}, or choose one of these stores: {}",
            no_mover_message(name),
            names.join(", ")
        ),
    };
    Err(Refusal::new(Code::NoMover, message))
}

/// Builds the query that a mover runs against a store's catalog. `is_own` says whether the caller may see the
/// requested volume in this cluster.
pub fn build_query(
    cluster: &ClusterView<'_>,
    request: ListBackupsRequest,
    is_own: bool,
) -> Result<CatalogQuery, Refusal> {
    let ListBackupsRequest {
        store: wanted,
        volume,
        series,
        after,
        as_of_unix_ms,
        settings,
        domain_of,
        size_of,
    } = request;
    if series.is_empty() && !(domain_of.is_empty() && size_of.is_empty()) {
        return Err(invalid("`domain_of` and `size_of` require `series`"));
    }
    if [&volume, &series, &after, &domain_of, &size_of]
        .iter()
        .any(|it| it.len() > TEXT_BYTES_MAX)
    {
        return Err(invalid(format!("a name must be at most {TEXT_BYTES_MAX} bytes long")));
    }
    let store = store(cluster, &wanted)?;
    let backups = &cluster.state.backups;
    let id = cluster
        .state
        .names()
        .get(&volume)
        .filter(|_| is_own && as_of_unix_ms.is_none());
    let known = id
        .and_then(|id| backups.series_in(&store, *id))
        .filter(|it| !it.run.is_empty());
    Ok(CatalogQuery {
        domain_of,
        size_of,
        id: 0,
        store_id: backups.stores.get(&store).map(|it| it.id.clone()).unwrap_or_default(),
        last_runs: known.map(|it| (it.id.clone(), it.run.clone())).into_iter().collect(),
        store,
        series,
        after,
        volume,
        as_of_unix_ms,
        settings,
    })
}

/// Lists the backup stores that the state or a running mover knows, with the sizes that `access` may see.
pub fn stores(cluster: &ClusterView<'_>, access: &Access) -> Stores {
    let reaches = |tenant: &str| access.permits(Rpc::ListSeries, tenant, false);
    let stores = names(cluster).into_iter().map(|name| {
        let known = cluster.state.backups.stores.get(name);
        let movers = cluster
            .leader
            .backups()
            .movers
            .all()
            .filter(|it| it.stores.contains(name));
        let usage = cluster.state.store_usage.totals(name);
        let tenants = usage.into_iter().flat_map(|it| &it.tenants);
        let tenants = tenants.filter(|(tenant, _)| !tenant.is_empty() && reaches(tenant));
        let totals = usage.filter(|_| reaches(""));
        Store {
            stored_bytes: totals.map(|it| it.stored_bytes()),
            free_bytes: totals.and_then(|it| it.free_bytes()),
            tenant_bytes: tenants.map(|(tenant, bytes)| (tenant.clone(), *bytes)).collect(),
            name: name.clone(),
            id: known.and_then(|it| non_empty(&it.id)),
            movers: movers.map(|it| it.host.clone()).collect(),
            swept_unix_ms: known.and_then(|it| it.sweep.as_ref()).map(|end| end.time_ms),
        }
    });
    Stores {
        stores: stores.collect(),
    }
}

/// Builds the API message for the error of a backup job.
pub fn to_failure(failure: &backups::JobFailureReason) -> JobFailure {
    JobFailure {
        code: failure.code.clone(),
        message: failure.message.clone(),
    }
}

/// Describes the backup jobs `ids`, and what each queued one waits for. Skips unknown ids.
pub fn to_jobs(cluster: &ClusterView<'_>, ids: impl IntoIterator<Item = u64>) -> Vec<Job> {
    let first = BTreeSet::from_iter(first_in_lane(cluster.state).map(|(id, _)| *id));
    let known = |id| {
        Some(to_job(
            cluster,
            id,
            cluster.state.backups.job(id).ok()?,
            first.contains(&id),
        ))
    };
    ids.into_iter().filter_map(known).collect()
}

fn to_job(cluster: &ClusterView<'_>, id: u64, job: &backups::Job, is_first: bool) -> Job {
    let order = &job.spec;
    let end = job.end.as_ref();
    let movers = &cluster.leader.backups().movers;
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
        _ if !movers.serves_store(&order.store) => "a running mover that is configured for the store",
        false => "an earlier job of the same backup series",
        true if !is_ready(cluster, job) => "the devices to confirm the backup's snapshot",
        true => "an available mover",
    });
    let target = job
        .partial
        .or_else(|| cluster.state.names().get(order.target()?).copied());
    Job {
        id,
        filling: state == JobState::Done && target.is_some_and(|id| cluster.state.backup_origin(id).is_some()),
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
