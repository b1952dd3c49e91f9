//! The gRPC service `Backups`. This file has the handlers that create and cancel backup jobs.

mod catalog;
mod in_place;
mod instant;
pub(super) mod lists;
mod owners;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_api::names::{LOST, METADATA, full_name};
use cairn_meta::convert::{invalid, request_id};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::limits::VOLUMES_AT_ONCE_MAX;
use cairn_meta::queries;
use cairn_meta::queries::backups::{to_failure, to_jobs};
use cairn_meta::state::backups::{JobKind, JobSpec, RestoreOptions, snapshot_name, tenant_of};
use cairn_meta::state::command::VolumeRef;
use cairn_meta::state::history::{RequestId, SnapshotOptions};
use cairn_meta::state::policy::tenants::QuotaUsage;
use cairn_meta::state::{Refusal, command};
use cairn_proto::ids::VolumeId;
use catalog::{find, forget_store, list_stores};
use lists::{list_jobs, list_series};
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::internal::tasks::submit_and_wait;

pub(super) use catalog::{check_stores, list_backups};

service! {
    "cairn.admin.v1.Backups" {
        CreateBackups: unary(create_backups),
        ListBackups: unary(list_backups),
        RestoreBackup: unary(restore_backup),
        DeleteBackup: unary(delete_backup),
        VerifyBackups: unary(verify_backups),
        SweepStore: unary(sweep_store),
        ListJobs: unary(list_jobs),
        CancelJob: unary(cancel_job),
        ListSeries: unary(list_series),
        ListStores: unary(list_stores),
        ForgetStore: unary(forget_store),
    }
}

/// The backup jobs that a request asks to enqueue.
#[derive(Default)]
struct BackupRequestSpec {
    order: JobSpec,
    /// Volumes to snapshot for the jobs. Empty if no snapshot is needed.
    volumes: Vec<VolumeRef>,
    freeze: bool,
    /// For a restore in place: the volume to overwrite, and the size in bytes of the volume in the backup.
    overwrite: Option<(VolumeId, u64)>,
    /// Set for an instant restore.
    instant: Option<instant::Target>,
}

impl From<JobSpec> for BackupRequestSpec {
    fn from(order: JobSpec) -> BackupRequestSpec {
        BackupRequestSpec {
            order,
            ..BackupRequestSpec::default()
        }
    }
}

async fn jobs_of(call: &Call, request: RequestId) -> Result<Vec<Job>, Status> {
    let read = call.read_and_update_leader(move |leader, cx, access| leader.poll_backup_request(cx, access, request));
    read.await
}

/// Enqueues the jobs of the request `id`. Idempotent: a retry returns the existing jobs, even if the request would no
/// longer be valid.
async fn enqueue(
    call: &Call,
    id: &str,
    wanted: impl Future<Output = Result<BackupRequestSpec, Status>>,
) -> Result<CreateBackupsResponse, Status> {
    let request = RequestId(request_id(id).map_err(refusal_status)?);
    let jobs = jobs_of(call, request).await?;
    if !jobs.is_empty() {
        return Ok(CreateBackupsResponse {
            jobs,
            ..Default::default()
        });
    }
    let BackupRequestSpec {
        mut order,
        volumes,
        freeze,
        overwrite,
        instant,
    } = wanted.await?;
    let read = call.read(move |cluster, access| {
        let mut ids = Vec::new();
        for volume in volumes {
            access.check_volume(cluster.state, order.kind.rpc(), &volume, |_| false)?;
            ids.push(cluster.state.find_live(&volume)?.0);
        }
        ids.iter().try_for_each(|id| cluster.check_grant_is_new(*id))?;
        order.store = queries::backups::store(cluster, &order.store)?;
        Ok((ids, Box::new(order)))
    });
    let (ids, order) = read.await?;
    if let Some((volume, size_bytes)) = overwrite {
        let command = command::QueueRestoreInPlace {
            request,
            spec: order,
            volume,
            size_bytes,
        };
        call.propose(
            move |cluster, _| cluster.check_grant_is_new(volume).map(|()| command.into()),
            |_, _| (),
        )
        .await?;
    } else if let Some(target) = instant {
        instant::queue(call, request, order, target).await?;
    } else if ids.is_empty() {
        call.propose(
            move |_, _| Ok(command::QueueJob { request, spec: order }.into()),
            |_, _| (),
        )
        .await?;
    } else {
        let names = ids
            .into_iter()
            .map(|id| (id, snapshot_name(&order.store, request)))
            .collect();
        let details = SnapshotOptions {
            id: request,
            freeze,
            job: Some(order),
            ..SnapshotOptions::default()
        };
        if let waits_for @ Some(_) = submit_and_wait(call, JobRequest::Snapshots { names, details }).await? {
            return Ok(CreateBackupsResponse {
                waits_for,
                ..Default::default()
            });
        }
    }
    match jobs_of(call, request).await? {
        jobs if jobs.is_empty() => Err(refusal_status(invalid(
            "this request id was already used by a different request: generate a new one",
        ))),
        jobs => Ok(CreateBackupsResponse {
            jobs,
            ..Default::default()
        }),
    }
}

fn only_job(mut response: CreateBackupsResponse) -> Result<Job, Status> {
    let job = response.jobs.pop();
    job.ok_or_else(|| {
        refusal_status(Refusal::new(
            Code::Busy,
            format!("the snapshot is still waiting for {}: try again", response.waits_for()),
        ))
    })
}

async fn create_backups(call: Call, request: CreateBackupsRequest) -> Result<CreateBackupsResponse, Status> {
    let CreateBackupsRequest {
        volumes,
        store,
        id,
        full,
        freeze,
        take_back,
        omitted_volumes,
    } = request;
    let is_mixed = volumes.len() > 1 && volumes.iter().any(|name| name == METADATA);
    let is_distinct = BTreeSet::from_iter(&volumes).len() == volumes.len();
    let requested = volumes.len().saturating_add(omitted_volumes as usize);
    if is_mixed || !is_distinct || volumes.is_empty() || requested > VOLUMES_AT_ONCE_MAX {
        return Err(refusal_status(invalid(format!(
            "specify 1 to {VOLUMES_AT_ONCE_MAX} distinct volumes, or only `{METADATA}`"
        ))));
    }
    let order = JobSpec {
        store,
        full,
        omitted_volumes: omitted_volumes as u8,
        ..JobSpec::default()
    };
    if volumes.len() > 1 && !take_back {
        let refused = refused_volumes(&call, &id, volumes.clone(), order.clone()).await?;
        if !refused.is_empty() {
            return Ok(CreateBackupsResponse {
                refused,
                ..Default::default()
            });
        }
    }
    let mut wanted = BackupRequestSpec {
        order,
        volumes: volumes
            .into_iter()
            .filter(|name| name != METADATA)
            .map(VolumeRef::Name)
            .collect(),
        freeze,
        overwrite: None,
        instant: None,
    };
    let wanted = async {
        if take_back {
            wanted.order.series = owners::series_to_take_back(&call, &wanted.volumes, &wanted.order.store).await?;
        }
        Ok(wanted)
    };
    enqueue(&call, &id, wanted).await
}

/// Returns the reason for each of `volumes` that the backup request `id` can't include.
async fn refused_volumes(
    call: &Call,
    id: &str,
    volumes: Vec<String>,
    mut order: JobSpec,
) -> Result<BTreeMap<String, JobFailure>, Status> {
    let request = RequestId(request_id(id).map_err(refusal_status)?);
    let read = call.read(move |cluster, access| {
        // `enqueue` reports an unknown store, unless the request is a retry.
        let Ok(store) = queries::backups::store(cluster, &order.store) else {
            return Ok(BTreeMap::new());
        };
        order.store = store;
        cluster.refused_backups(access, request, &volumes, order)
    });
    let refused = read.await?.into_iter();
    Ok(refused.map(|(name, why)| (name, to_failure(&why.into()))).collect())
}

fn order_for(call: &Call, kind: JobKind, backup: &StoredBackup) -> JobSpec {
    let is_here = backup.cluster_id == call.calls.identity().cluster().to_string();
    JobSpec {
        kind,
        store: backup.store.clone(),
        series: backup.series.clone(),
        volume: backup.volume.clone(),
        owner: is_here.then_some(VolumeId(backup.volume_id)),
        backup: backup.name.clone(),
        ..JobSpec::default()
    }
}

/// Requires `backup` to have a name, so that a request that omits the name does not select the newest backup by
/// accident.
fn require_name(backup: Option<BackupSelector>) -> Result<BackupSelector, Status> {
    backup
        .filter(|it| !it.name.is_empty())
        .ok_or_else(|| refusal_status(invalid("specify a backup name, or `latest`")))
}

async fn restore_backup(call: Call, request: RestoreBackupRequest) -> Result<Job, Status> {
    let RestoreBackupRequest {
        backup,
        name,
        options,
        id,
        force,
    } = request;
    let options = options.unwrap_or_default();
    if (options.take_over && options.as_of_unix_ms.is_some()) || (options.decrypt && options.kek.is_some()) {
        return Err(refusal_status(invalid(
            "--take-over can't be combined with --as-of, and --decrypt can't be combined with --kek",
        )));
    }
    in_place::check_options(&options).map_err(refusal_status)?;
    let is_in_place = options.in_place;
    let instant = instant::target_of(&options).map_err(refusal_status)?;
    let wanted = async {
        let mut backup = find(&call, &require_name(backup)?, options.as_of_unix_ms).await?;
        if backup.volume == METADATA {
            return Err(refusal_status(invalid(
                "a metadata backup can't be restored as a volume: download it with `cairn backup export`",
            )));
        }
        let restore = RestoreOptions {
            target: full_name(tenant_of(&backup.volume), &name),
            take_over: options.take_over,
            keep_serial: options.keep_serial,
            as_of_ms: options.as_of_unix_ms,
            decrypt: options.decrypt,
            skip_damaged: options.skip_damaged,
            kek: options.kek,
            profile: options.profile,
        };
        // The estimate costs requests to the store, so it is made only if it matters.
        let raw = (restore.clone(), backup.clone());
        let is_tight = call.read(move |cluster, _| {
            Ok(match is_in_place {
                true => in_place::check_space(cluster, &raw.0.target, &raw.1),
                false => cluster.state.check_restore_space(&raw.0, &raw.1),
            }
            .is_err_and(|it| it.code == Code::NoSpace))
        });
        if is_tight.await? && instant != Some(instant::Target::Existing) {
            backup.compressed_bytes = catalog::compressed_bytes(&call, &backup, restore.as_of_ms).await?;
        }
        let order = JobSpec {
            restore: Some(restore.clone()),
            full: options.settings,
            ..order_for(&call, JobKind::Restore, &backup)
        };
        let checked = call.read(move |cluster, access| {
            access.check_job_request(&order)?;
            if is_in_place {
                return in_place::plan(cluster, access, order, &restore.target, &backup);
            }
            match instant {
                Some(instant::Target::Existing) => {
                    return Ok(BackupRequestSpec {
                        instant,
                        ..order.into()
                    });
                }
                Some(instant::Target::New) if !restore.skip_damaged => instant::check_intact(&backup)?,
                _ => {}
            }
            cluster.state.check_restore(&restore)?;
            if restore.take_over && !force {
                owners::check_take_over(cluster.state, &order, &backup)?;
            }
            check_capacity(cluster, &restore, &backup).map(|()| BackupRequestSpec {
                instant,
                ..order.into()
            })
        });
        checked.await
    };
    only_job(enqueue(&call, &id, wanted).await?)
}

/// Rejects a restore that would exceed the tenant's quota or the cluster's free space, before any data is copied.
fn check_capacity(cluster: &ClusterView<'_>, restore: &RestoreOptions, backup: &StoredBackup) -> Result<(), Refusal> {
    let state = cluster.state;
    let tenant = tenant_of(&restore.target);
    state.check_quotas(
        tenant,
        QuotaUsage {
            volumes: 1,
            provisioned_bytes: backup.size_bytes.into(),
            ..QuotaUsage::default()
        },
    )?;
    state.check_restore_space(restore, backup)
}

async fn delete_backup(
    call: Call,
    DeleteBackupRequest { backup, id, all }: DeleteBackupRequest,
) -> Result<Job, Status> {
    let wanted = async {
        if all {
            return series_deletion(&call, backup.unwrap_or_default()).await.map(Into::into);
        }
        let mut selector = require_name(backup)?;
        if selector.name == LOST {
            let backup = std::mem::take(&mut selector.name);
            let series = series_deletion(&call, selector).await?;
            return Ok(JobSpec { backup, ..series }.into());
        }
        let backup = find(&call, &selector, None).await?;
        Ok(order_for(&call, JobKind::Delete, &backup).into())
    };
    only_job(enqueue(&call, &id, wanted).await?)
}

/// Returns the job that deletes all backups of the series that `selector` names.
async fn series_deletion(call: &Call, selector: BackupSelector) -> Result<JobSpec, Status> {
    if !selector.name.is_empty() {
        return Err(refusal_status(invalid("specify either a backup name or `all`")));
    }
    Ok(JobSpec {
        backup: String::new(),
        ..order_for(call, JobKind::Delete, &find(call, &selector, None).await?)
    })
}

async fn verify_backups(call: Call, request: VerifyBackupsRequest) -> Result<Job, Status> {
    let selector = request.backup.unwrap_or_default();
    let against_volume = request.against_volume;
    let wanted = async {
        let is_entire_series = selector.name.is_empty() && !against_volume;
        if is_entire_series && selector.series.is_empty() {
            return Ok(JobSpec {
                kind: JobKind::Verify,
                store: selector.store.clone(),
                ..JobSpec::default()
            }
            .into());
        }
        let mut wanted =
            BackupRequestSpec::from(order_for(&call, JobKind::Verify, &find(&call, &selector, None).await?));
        if is_entire_series {
            wanted.order.backup.clear();
        }
        if against_volume {
            let message = "the backup does not belong to a volume of this cluster: omit --against-volume";
            let owner = wanted
                .order
                .owner
                .ok_or_else(|| refusal_status(Refusal::new(Code::VolumeNotFound, message)))?;
            wanted.volumes.push(VolumeRef::Id(owner));
        }
        Ok(wanted)
    };
    only_job(enqueue(&call, &request.id, wanted).await?)
}

async fn sweep_store(call: Call, request: SweepStoreRequest) -> Result<Job, Status> {
    let SweepStoreRequest { store, id, grace_ms } = request;
    if let Some(grace_ms) = grace_ms {
        let request = RequestId(request_id(&id).map_err(refusal_status)?);
        let wanted = store.clone();
        let queue = move |cluster: &ClusterView<'_>, _: &_| {
            let store = queries::backups::store(cluster, &wanted)?;
            Ok(command::QueueSweep {
                request,
                store,
                grace_ms,
            }
            .into())
        };
        // `enqueue` then finds the job by its request id.
        call.propose(queue, |_, _| ()).await?;
    }
    let order = JobSpec {
        kind: JobKind::Sweep,
        store,
        ..JobSpec::default()
    };
    only_job(enqueue(&call, &id, async { Ok(order.into()) }).await?)
}

async fn cancel_job(call: Call, CancelJobRequest { id }: CancelJobRequest) -> Result<Job, Status> {
    let cancelled = call.propose(
        move |cluster, _| cluster.check_ids_are_new().map(|()| command::CancelJob { id }.into()),
        move |_, cluster| to_jobs(cluster, [id]).pop().unwrap_or_default(),
    );
    cancelled.await
}
