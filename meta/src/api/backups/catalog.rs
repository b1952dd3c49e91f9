//! Lists backup stores and the backups in them. The leader does not read stores itself: it forwards each query to a
//! mover, the process that copies data to and from a store.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_api::internal::CatalogQuery;
use cairn_api::names::LATEST;
use tokio::time::Instant;
use tonic::Status;

use super::monitor::no_mover_message;
use crate::api::call::{Call, refusal_status};
use crate::api::convert::{invalid, non_empty};
use crate::limits::{JOB_REQUEST_WAIT_MS, QUERY_POLL_MS, TEXT_BYTES_MAX};
use crate::server::driver::Context;
use crate::state::access::Rpc;
use crate::state::backups::{check_store_name, tenant_of};
use crate::state::{Refusal, command};

fn names<'a>(world: &'a Context<'_>) -> BTreeSet<&'a String> {
    let offered = world.leader.backups.movers.all().flat_map(|mover| &mover.stores);
    offered.chain(world.state.backups.stores.keys()).collect()
}

/// Resolves `wanted` to the name of a backup store; an empty `wanted` selects the only store. Fails unless a running
/// mover has access to that store.
pub(super) fn store(world: &Context<'_>, wanted: &str) -> Result<String, Refusal> {
    world.check_leader()?;
    let names = Vec::from_iter(names(world).into_iter().map(String::as_str));
    let name = match (wanted, &names[..]) {
        ("", []) => "",
        ("", [only]) => only,
        ("", _) => return Err(invalid(format!("say which store: {}", names.join(", ")))),
        _ => check_store_name(wanted).map(|()| wanted)?,
    };
    if world.leader.backups.movers.serves_store(name) {
        return Ok(name.to_string());
    }
    if !world.knows_movers() {
        return Err(Refusal::new(
            Code::Busy,
            "a new leader is just finding out which movers run: try again",
        ));
    }
    let message = match name {
        "" => "no mover runs: start `cairn serve mover`".to_string(),
        _ if names.is_empty() || names.contains(&name) => no_mover_message(name),
        _ => format!("{}, or choose from {}", no_mover_message(name), names.join(", ")),
    };
    Err(Refusal::new(Code::NoMover, message))
}

/// Rejects schedules that name an unknown backup store, because a typo would mean that no backups are made.
pub(crate) async fn check_stores(call: &Call, schedules: &[Schedule]) -> Result<(), Status> {
    let wanted = BTreeSet::from_iter(schedules.iter().filter_map(|it| it.store.clone()));
    if wanted.is_empty() {
        return Ok(());
    }
    let checked = call.read_local(move |world, _| {
        let mut new = wanted
            .iter()
            .filter(|name| !world.state.backups.stores.contains_key(*name));
        new.try_for_each(|name| store(world, name).map(drop))
    });
    checked.await
}

fn build_query(world: &Context<'_>, request: ListBackupsRequest, is_own: bool) -> Result<CatalogQuery, Refusal> {
    let ListBackupsRequest {
        store: wanted,
        volume,
        series,
        after,
        as_of_unix_ms,
    } = request;
    if [&volume, &series, &after].iter().any(|it| it.len() > TEXT_BYTES_MAX) {
        return Err(invalid(format!("a name has at most {TEXT_BYTES_MAX} bytes")));
    }
    let store = store(world, &wanted)?;
    let backups = &world.state.backups;
    let id = world
        .state
        .names()
        .get(&volume)
        .filter(|_| is_own && as_of_unix_ms.is_none());
    let known = id
        .and_then(|id| backups.series_in(&store, *id))
        .filter(|it| !it.run.is_empty());
    Ok(CatalogQuery {
        id: 0,
        store_id: backups.stores.get(&store).map(|it| it.id.clone()).unwrap_or_default(),
        last_runs: known.map(|it| (it.id.clone(), it.run.clone())).into_iter().collect(),
        store,
        series,
        after,
        volume,
        as_of_unix_ms,
    })
}

pub(super) async fn list_backups(call: Call, request: ListBackupsRequest) -> Result<ListBackupsResponse, Status> {
    let read = call.read(move |world, access| {
        let is_own = access.permits(Rpc::ListBackups, tenant_of(&request.volume), false);
        Ok((build_query(world, request, is_own)?, access.clone()))
    });
    let (query, access) = read.await?;
    let end = Instant::now() + Duration::from_millis(JOB_REQUEST_WAIT_MS);
    let mut response = loop {
        let by = call.caller.clone();
        let sent_query = query.clone();
        let id = u64::from_le_bytes(*cairn_trust::random());
        let response = call.read_local(move |world, _| {
            world.check_leader()?;
            world.leader.backups.queries.submit(by, sent_query, id, world.now)
        });
        match response.await? {
            Some(response) => break response,
            None if Instant::now() < end => tokio::time::sleep(Duration::from_millis(QUERY_POLL_MS)).await,
            None => {
                let message = format!(
                    "no mover has read store `{}` yet: try again, or see the movers' logs",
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
    response
        .backups
        .iter_mut()
        .for_each(|it| it.store.clone_from(&query.store));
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
            "name the backup's series, as `ListBackups` gives it",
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
            Some(why) => Refusal::new(Code::BackupDamaged, why),
            None => Refusal::new(Code::BackupNotFound, "there is no such backup: see `cairn backup list`"),
        })
    })
}

fn stores(world: &Context<'_>) -> Stores {
    let stores = names(world).into_iter().map(|name| {
        let known = world.state.backups.stores.get(name);
        let movers = world.leader.backups.movers.all().filter(|it| it.stores.contains(name));
        Store {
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

pub(super) async fn list_stores(call: Call, _: ListStoresRequest) -> Result<Stores, Status> {
    call.read(|world, _| world.check_leader().map(|()| stores(world))).await
}

pub(super) async fn forget_store(call: Call, request: ForgetStoreRequest) -> Result<Stores, Status> {
    let forget = command::ForgetStore { name: request.name };
    call.propose(|_, _| Ok(forget.into()), |_, world| stores(world)).await
}
