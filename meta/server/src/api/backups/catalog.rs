//! Lists backup stores and the backups in them. The leader does not read stores itself: it forwards each query to a
//! mover, the process that copies data to and from a store.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_api::names::LATEST;
use cairn_meta::convert::invalid;
use cairn_meta::limits::{JOB_REQUEST_WAIT_MS, QUERY_POLL_MS};
use cairn_meta::queries::backups::{build_query, store, stores};
use cairn_meta::state::access::Rpc;
use cairn_meta::state::backups::tenant_of;
use cairn_meta::state::{Refusal, command};
use tokio::time::Instant;
use tonic::Status;

use crate::api::call::{Call, refusal_status};

/// Rejects schedules that name an unknown backup store, because a typo would mean that no backups are made.
pub(crate) async fn check_stores(call: &Call, schedules: &[Schedule]) -> Result<(), Status> {
    let wanted = BTreeSet::from_iter(schedules.iter().filter_map(|it| it.store.clone()));
    if wanted.is_empty() {
        return Ok(());
    }
    let checked = call.read_local(move |cluster, _| {
        let mut new = wanted
            .iter()
            .filter(|name| !cluster.state.backups().stores.contains_key(*name));
        new.try_for_each(|name| store(cluster, name).map(drop))
    });
    checked.await
}

pub(crate) async fn list_backups(call: Call, request: ListBackupsRequest) -> Result<ListBackupsResponse, Status> {
    let read = call.read(move |cluster, access| {
        let is_own = access.permits(Rpc::ListBackups, tenant_of(&request.volume), false);
        Ok((build_query(cluster, request, is_own)?, access.clone()))
    });
    let (query, access) = read.await?;
    let end = Instant::now() + Duration::from_millis(JOB_REQUEST_WAIT_MS);
    let mut response = loop {
        let by = call.caller.clone();
        let sent_query = query.clone();
        let id = u64::from_le_bytes(*cairn_trust::random());
        let response = call.update_leader(move |leader, cx, _| leader.submit_catalog_query(cx, by, sent_query, id));
        match response.await? {
            Some(response) => break response,
            None if Instant::now() < end => tokio::time::sleep(Duration::from_millis(QUERY_POLL_MS)).await,
            None => {
                let message = format!(
                    "no mover has read backup store `{}` yet: try again, or check the movers' logs",
                    query.store
                );
                return Err(refusal_status(Refusal::new(Code::Busy, message)));
            }
        }
    };
    if let Some(failure) = response.failure {
        let message = format!("{} ({})", failure.message, failure.code);
        // A client would take `Unavailable` or `Unauthenticated` for a failure of the metadata servers, not of the
        // store.
        let code = Some(failure.known_code())
            .filter(|it| !matches!(it.grpc(), tonic::Code::Unavailable | tonic::Code::Unauthenticated));
        return Err(refusal_status(Refusal::new(
            code.unwrap_or(Code::StoreUnreachable),
            message,
        )));
    }
    // Rule BK14.
    let reaches = |volume: &str| access.permits(Rpc::ListBackups, tenant_of(volume), false);
    response.backups.retain(|it| reaches(&it.volume));
    let here = call.calls.identity().cluster().to_string();
    for backup in &mut response.backups {
        backup.store.clone_from(&query.store);
        backup.foreign = *backup.former_cluster_id.as_ref().unwrap_or(&backup.cluster_id) != here;
        backup.former_volume.take_if(|name| !reaches(name));
        if let Some(settings) = &mut backup.settings {
            settings.cluster_schedules.retain(|_| reaches(""));
        }
    }
    response.damage.retain(|_| reaches(""));
    Ok(ListBackupsResponse {
        backups: response.backups,
        next: response.next,
        unreadable: response.damage.into_iter().map(|it| it.message).collect(),
    })
}

/// Looks up the backup that `wanted` selects. If `wanted` has no backup name, returns the newest backup of its series
/// (the successive backups of one volume in one store). A backup of another tenant is reported as not found.
pub(super) async fn find(
    call: &Call,
    wanted: &BackupSelector,
    as_of_unix_ms: Option<u64>,
) -> Result<StoredBackup, Status> {
    let BackupSelector { store, series, name } = wanted.clone();
    if series.is_empty() {
        return Err(refusal_status(invalid(
            "specify the backup's series id, as returned by `ListBackups`",
        )));
    }
    let request = ListBackupsRequest {
        store,
        series,
        as_of_unix_ms,
        ..Default::default()
    };
    let mut page = list_backups(call.clone(), request).await?;
    let is_meant = |it: &StoredBackup| it.series == wanted.series && ["", LATEST, &it.name].contains(&name.as_str());
    page.backups.into_iter().rfind(is_meant).ok_or_else(|| {
        refusal_status(match page.unreadable.pop() {
            Some(why) if why.contains(Code::BackupArchived.as_str()) => Refusal::new(Code::BackupArchived, why),
            Some(why) => Refusal::new(Code::BackupDamaged, why),
            None => Refusal::new(Code::BackupNotFound, "backup not found: see `cairn backup list`"),
        })
    })
}

/// Has a mover estimate the size of the data of `backup` after compression. Returns `None` if the backup is gone.
pub(super) async fn compressed_bytes(
    call: &Call,
    backup: &StoredBackup,
    as_of_unix_ms: Option<u64>,
) -> Result<Option<u64>, Status> {
    let request = ListBackupsRequest {
        store: backup.store.clone(),
        series: backup.series.clone(),
        size_of: backup.name.clone(),
        as_of_unix_ms,
        ..Default::default()
    };
    let page = list_backups(call.clone(), request).await?;
    Ok(page.backups.iter().find_map(|it| it.compressed_bytes))
}

pub(super) async fn list_stores(call: Call, _: ListStoresRequest) -> Result<Stores, Status> {
    call.read(|cluster, access| cluster.check_leader().map(|()| stores(cluster, access)))
        .await
}

pub(super) async fn forget_store(call: Call, request: ForgetStoreRequest) -> Result<Stores, Status> {
    let forget = command::ForgetStore { name: request.name };
    call.propose(|_, _| Ok(forget.into()), |_, _| ()).await?;
    list_stores(call, ListStoresRequest {}).await
}
