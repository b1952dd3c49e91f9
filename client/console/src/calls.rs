//! The admin API queries that console pages use. Responses go through the shared cache in `cache`.

use std::collections::BTreeMap;

use cairn_api::admin::*;
use cairn_api::names::NO_BACKUP_LABEL;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_ops::{Failure, FailureKind};

use crate::cache::{PageContext, QueryResult};
use crate::chart::Period;
use crate::limits::{DEVICE_LOADS_MAX, LISTED_MAX, ROWS_MAX, STORE_DEADLINE, STORE_REQUESTS_MAX, VOLUMES_MAX};
use crate::text;

/// The fields of a volume that list pages need. Kept instead of the full `Volume` message, which is several times
/// larger.
pub(crate) struct Row {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) used_bytes: Option<u64>,
    pub(crate) limits: Option<Box<Limits>>,
    /// If the volume is a clone, the snapshot that it was cloned from: the source volume's id and the snapshot's number
    /// within that volume.
    pub(crate) origin: Option<(u64, u32)>,
    pub(crate) replicas: u32,
    /// The name of the VM that uses the volume, or the number of its NVMe hosts.
    pub(crate) guest: Option<Box<str>>,
    /// The host on which the volume is attached.
    pub(crate) host: Option<Box<str>>,
    pub(crate) is_attached: bool,
    pub(crate) is_encrypted: bool,
    /// False if a label says that the volume needs no backup, or if an import, a restore or a mirror writes it.
    pub(crate) needs_backup: bool,
    /// Whether every replica group of the volume keeps a majority and its write quorum if any single host fails.
    pub(crate) survives_a_host: bool,
}

impl From<Volume> for Row {
    fn from(it: Volume) -> Row {
        let attachment = it.attachment.as_ref().filter(|it| !it.repair_worker);
        Row {
            replicas: it.replicas,
            guest: match &it.nvme {
                Some(target) => Some(target.hosts_summary().into()),
                None => it.guest.as_ref().map(|it| text::vm_name(&it.description).into()),
            },
            host: attachment.and_then(|it| text::client_host(&it.address)).map(Box::from),
            is_attached: attachment.is_some(),
            survives_a_host: it.replicas > it.write_quorum.max(2) && it.failure_domain() != FailureDomain::Device,
            needs_backup: !it.importing
                && !it.follower
                && it
                    .labels
                    .get(NO_BACKUP_LABEL.0)
                    .is_none_or(|it| it != NO_BACKUP_LABEL.1),
            id: it.id,
            name: it.name,
            size_bytes: it.size_bytes,
            used_bytes: it.used_bytes,
            limits: it.limits.map(Box::new),
            origin: it.origin.map(|origin| (origin.volume_id, origin.layer)),
            is_encrypted: it.key.is_some(),
        }
    }
}

/// A list of volumes sorted by name. `more` is true if the list is truncated.
pub(crate) struct Rows {
    pub(crate) rows: Vec<Row>,
    pub(crate) more: bool,
}

/// Fetches the cluster status from the metadata leader. Fails rather than returning a follower's status: a follower
/// reports zeroes for figures that only the leader knows, and these would replace the last good values in the cache.
pub(crate) async fn status(meta: MetaClient) -> Result<ClusterStatus, ClientError> {
    // This call tries the server that responded last first, so a hung server delays only one page.
    let mut status = meta.get_status(GetStatusRequest {}).await?;
    if let Some(leader) = status.leader_address.clone().filter(|_| !status.is_from_leader()) {
        status = meta.status_of(&leader).await?;
    } else if !status.is_from_leader() {
        status = meta.status().await?;
    }
    if !status.is_from_leader() {
        return Err(ClientError {
            code: Code::NotLeader,
            message: String::new(),
            outcome_unknown: false,
        });
    }
    meta.set_endpoints(status.members.iter().map(|it| it.address.clone()).collect());
    Ok(status)
}

async fn rows(meta: MetaClient, prefix: String) -> Result<Rows, ClientError> {
    let most = if prefix.is_empty() { VOLUMES_MAX } else { LISTED_MAX };
    let mut rows = Vec::<Row>::new();
    let mut more = true;
    while more && rows.len() < most {
        let after = rows.last().map(|it| it.name.clone()).unwrap_or_default();
        let page = meta
            .list_volumes(ListVolumesRequest {
                after,
                prefix: prefix.clone(),
                ..Default::default()
            })
            .await?;
        more = page.more && !page.volumes.is_empty();
        rows.extend(page.volumes.into_iter().map(Row::from));
    }
    Ok(Rows { rows, more })
}

async fn device_loads(meta: MetaClient) -> Result<BTreeMap<String, DeviceLoad>, ClientError> {
    let mut loads = BTreeMap::new();
    for offset in (0..DEVICE_LOADS_MAX).step_by(LISTED_MAX) {
        let request = ListDeviceLoadsRequest {
            order: LoadOrder::Latency.into(),
            offset: offset as u32,
            limit: 0,
        };
        let page = meta.list_device_loads(request).await?;
        loads.extend(page.devices.into_iter().map(|it| (it.device.clone(), it)));
        if offset + LISTED_MAX >= page.total as usize {
            break;
        }
    }
    Ok(loads)
}

async fn series(meta: MetaClient, volume: Option<VolumeSelector>) -> Result<ListSeriesResponse, ClientError> {
    let mut series = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next.filter(|_| series.len() < VOLUMES_MAX) {
        let page = meta
            .list_series(ListSeriesRequest {
                volume: volume.clone(),
                from,
            })
            .await?;
        series.extend(page.series);
        next = page.next;
    }
    Ok(ListSeriesResponse { series, next })
}

/// A part of the list of the series in a store.
#[derive(Default)]
pub(crate) struct StoreContents {
    /// The newest backup of each series, and the number of its backups.
    pub(crate) series: Vec<(StoredBackup, u64)>,
    /// The errors of the series that can't be read.
    pub(crate) unreadable: Vec<String>,
    /// The series after which the list continues.
    pub(crate) next: Option<String>,
}

async fn store_contents(meta: MetaClient, mut request: ListBackupsRequest) -> Result<StoreContents, ClientError> {
    let meta = meta.with_deadline(STORE_DEADLINE);
    let mut contents = StoreContents::default();
    for _ in 0..STORE_REQUESTS_MAX {
        let page = meta.list_backups(request.clone()).await?;
        let series = page.backups.chunk_by(|a, b| a.series == b.series);
        let newest = series.filter_map(|backups| Some((backups.last()?.clone(), backups.len() as u64)));
        contents.series.extend(newest);
        contents.unreadable.extend(page.unreadable);
        contents.next = page.next;
        match &contents.next {
            Some(next) if contents.series.len() < ROWS_MAX => request.after.clone_from(next),
            _ => break,
        }
    }
    Ok(contents)
}

async fn schedules(meta: MetaClient) -> Result<Schedules, ClientError> {
    let mut all = meta.list_schedules(ListSchedulesRequest {}).await?;
    let mut request = ListVolumesRequest {
        scheduled: true,
        ..Default::default()
    };
    while all.schedules.len() < VOLUMES_MAX {
        let page = meta.list_volumes(request.clone()).await?;
        let last = page.volumes.last().filter(|_| page.more).map(|it| it.name.clone());
        all.schedules
            .extend(page.volumes.into_iter().flat_map(|it| it.schedules));
        let Some(last) = last else { break };
        request.after = last;
    }
    Ok(all)
}

/// Returns a selector for the named volume, or `None` (all volumes) if the name is empty.
fn selector(volume: &str) -> Option<VolumeSelector> {
    VolumeSelector::name(volume).filter(|_| !volume.is_empty())
}

/// Runs one `MetaClient` method through the response cache, with `$operation` as the cache key.
macro_rules! query {
    ($visit:ident, $operation:expr, $method:ident($($request:ident)?)) => {
        $visit.query($operation, |meta| async move { meta.$method($($request)?).await }).await
    };
}

fn denied() -> Failure {
    Failure::new(
        FailureKind::Denied,
        "permission denied: the roles of the console's credential do not allow this action",
    )
}

impl PageContext<'_> {
    /// Fails without contacting the cluster if the credential's roles do not allow the admin API `call`. Otherwise
    /// every page refresh (one per 2 s) would send a request that is denied, which would look like an attack to the
    /// metadata servers.
    pub(crate) fn require(&self, call: &str) -> Result<(), Failure> {
        self.is_allowed(call).then_some(()).ok_or_else(denied)
    }

    pub(crate) fn is_tenant(&self) -> bool {
        !self.console.config.meta.identity().key().claims.tenants.is_empty()
    }

    pub(crate) async fn volumes(&self, prefix: &str) -> QueryResult<Rows> {
        self.query(&format!("list the volumes `{prefix}*`"), |meta| {
            rows(meta, prefix.to_string())
        })
        .await
    }

    pub(crate) async fn volume(&self, name: &str) -> QueryResult<Volume> {
        let request = GetVolumeRequest {
            volume: VolumeSelector::name(name),
            details: true,
        };
        query!(self, &format!("look up volume `{name}`"), get_volume(request))
    }

    pub(crate) async fn snapshots(&self, name: &str) -> QueryResult<ListSnapshotsResponse> {
        let volume = VolumeSelector::name(name);
        query!(self, &format!("list the snapshots of `{name}`"), all_snapshots(volume))
    }

    pub(crate) async fn series(&self, volume: &str) -> QueryResult<ListSeriesResponse> {
        self.require("ListSeries")?;
        self.query(&format!("list the latest backups {volume}"), |meta| {
            series(meta, selector(volume))
        })
        .await
    }

    /// Lists the series in `store` that sort after the id `after`, optionally only those of `volume`. Reads the store.
    pub(crate) async fn store_contents(&self, store: &str, volume: &str, after: &str) -> QueryResult<StoreContents> {
        self.require("ListBackups")?;
        let request = ListBackupsRequest {
            store: store.to_string(),
            volume: volume.to_string(),
            after: after.to_string(),
            ..Default::default()
        };
        let doing = format!("list the backups in store {store:?} of {volume:?} after {after:?}");
        self.query(&doing, |meta| store_contents(meta, request)).await
    }

    /// Lists the backups of one series. Reads the store.
    pub(crate) async fn backups(&self, store: &str, series: &str) -> QueryResult<ListBackupsResponse> {
        self.require("ListBackups")?;
        let request = ListBackupsRequest {
            store: store.to_string(),
            series: series.to_string(),
            ..Default::default()
        };
        let list = |meta: MetaClient| async move { meta.with_deadline(STORE_DEADLINE).list_backups(request).await };
        self.query(&format!("list the series {series:?} in store {store:?}"), list)
            .await
    }

    /// Lists the schedules of the cluster, and then those of single volumes.
    pub(crate) async fn schedules(&self) -> QueryResult<Schedules> {
        self.require("ListSchedules")?;
        self.query("list the schedules", schedules).await
    }

    pub(crate) async fn mirrors(&self) -> QueryResult<ListMirrorsResponse> {
        self.require("ListMirrors")?;
        query!(self, "list the mirrors", all_mirrors())
    }

    pub(crate) async fn mirror(&self, name: &str) -> QueryResult<Mirror> {
        self.require("GetMirror")?;
        let request = GetMirrorRequest { name: name.to_string() };
        query!(self, &format!("look up mirror `{name}`"), get_mirror(request))
    }

    pub(crate) async fn stores(&self) -> QueryResult<Stores> {
        self.require("ListStores")?;
        let request = Default::default();
        query!(self, "list the stores", list_stores(request))
    }

    /// Returns all unfinished backup jobs if `open` is true, otherwise one page of the most recent jobs.
    pub(crate) async fn jobs(&self, open: bool) -> QueryResult<ListJobsResponse> {
        self.require("ListJobs")?;
        let request = Default::default();
        match open {
            true => query!(self, "list the unfinished jobs", all_jobs(open)),
            false => query!(self, "list the jobs", list_jobs(request)),
        }
    }

    pub(crate) async fn trash(&self, after: u64) -> QueryResult<ListTrashResponse> {
        let request = ListTrashRequest { after };
        query!(self, &format!("list the trash after id {after}"), list_trash(request))
    }

    pub(crate) async fn nodes(&self) -> QueryResult<ListNodesResponse> {
        self.require("ListNodes")?;
        query!(self, "list the nodes", all_nodes())
    }

    pub(crate) async fn exports(&self) -> QueryResult<ListExportsResponse> {
        self.require("ListExports")?;
        query!(self, "list the exports", all_exports())
    }

    pub(crate) async fn hosts(&self) -> QueryResult<ListHostsResponse> {
        self.require("ListHosts")?;
        query!(self, "list the hosts", all_hosts())
    }

    pub(crate) async fn host(&self, name: &str) -> QueryResult<Host> {
        self.require("GetHost")?;
        let request = GetHostRequest { name: name.to_string() };
        query!(self, &format!("look up host `{name}`"), get_host(request))
    }

    pub(crate) async fn profiles(&self) -> QueryResult<Profiles> {
        self.require("ListProfiles")?;
        let request = Default::default();
        query!(self, "list the profiles", list_profiles(request))
    }

    pub(crate) async fn tenants(&self) -> QueryResult<ListTenantsResponse> {
        let request = Default::default();
        query!(self, "list the tenants", list_tenants(request))
    }

    pub(crate) async fn balance(&self) -> QueryResult<Balance> {
        self.require("GetBalance")?;
        let request = Default::default();
        query!(self, "get the rebalancing status", get_balance(request))
    }

    pub(crate) async fn receivers(&self) -> QueryResult<ListReceiversResponse> {
        self.require("ListReceivers")?;
        let request = Default::default();
        query!(self, "list the receivers", list_receivers(request))
    }

    pub(crate) async fn events(
        &self,
        volume: &str,
        least: EventSeverity,
        limit: usize,
    ) -> QueryResult<ListEventsResponse> {
        let request = ListEventsRequest {
            min_severity: least.into(),
            volume: volume.to_string(),
            limit: limit as u32,
            newest: true,
            ..Default::default()
        };
        query!(
            self,
            &format!("list {limit} events from {least:?} {volume}"),
            list_events(request)
        )
    }

    pub(crate) async fn history(&self, volume: &str, device: &str) -> QueryResult<LoadHistory> {
        self.require("GetLoadHistory")?;
        if volume.is_empty() && self.is_tenant() {
            return Err(denied());
        }
        let period = Period::chosen(&self.params);
        let request = GetLoadHistoryRequest {
            volume: selector(volume),
            device: device.to_string(),
            span_ms: period.span_ms(),
        };
        query!(
            self,
            &format!("get the I/O statistics of the last {period:?} {volume} {device}"),
            get_load_history(request)
        )
    }

    pub(crate) async fn volume_loads(&self, order: LoadOrder, search: &str) -> QueryResult<ListVolumeLoadsResponse> {
        self.require("ListVolumeLoads")?;
        let request = ListVolumeLoadsRequest {
            order: order.into(),
            name_contains: search.to_string(),
            ..Default::default()
        };
        query!(
            self,
            &format!("sort the volumes `*{search}*` by {order:?}"),
            list_volume_loads(request)
        )
    }

    pub(crate) async fn device_loads(&self) -> QueryResult<BTreeMap<String, DeviceLoad>> {
        self.require("ListDeviceLoads")?;
        self.query("get the I/O load of the devices", device_loads).await
    }

    pub(crate) async fn explain_slow(&self, volume: &str) -> QueryResult<SlowExplanation> {
        self.require("ExplainSlow")?;
        let request = ExplainSlowRequest {
            volume: selector(volume),
        };
        query!(self, &format!("analyze slow I/O {volume}"), explain_slow(request))
    }

    pub(crate) async fn explain_heal(&self, volume: &str) -> QueryResult<ExplainHealResponse> {
        self.require("ExplainHeal")?;
        let request = ExplainHealRequest {
            volume: selector(volume),
        };
        query!(
            self,
            &format!("get the status of pending repairs {volume}"),
            explain_heal(request)
        )
    }
}
