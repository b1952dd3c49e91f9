//! Handles the messages of movers (the processes that copy data to and from backup stores): their reports, their polls
//! for work, and the results of jobs and queries.

use cairn_api::admin::{self, JobFailure, RestoreOptions};
use cairn_api::internal::CatalogQuery;
use cairn_api::internal::finish_job_request::Kept;
use cairn_api::internal::*;
use cairn_api::limits::{DAMAGED_SERIES_MAX, JOB_TEXT_BYTES_MAX, MIRROR_NAME_BYTES_MAX, PEERS_MAX, STORES_MAX};
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;

use super::origins;
use super::upkeep::retention_of;
use crate::convert::uuid_text;
use crate::convert::{invalid, single_line};
use crate::leader::backups::movers::{Mover, MoverId};
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{PAGE_MAX, TEXT_BYTES_MAX};
use crate::queries::backups::to_jobs;
use crate::queries::snapshots::is_unconfirmed;
use crate::state::access::{Access, Caller};
use crate::state::backups::{
    Damage, FinishJob, JobFailureReason, JobKind, JobResult, check_store_name, no_job, tenant_of,
};
use crate::state::command::Command;
use crate::state::history::RequestId;
use crate::state::identity::IdentitySource;
use crate::state::{Refusal, State, backups, is_name};

impl Leader {
    /// Records the stores, peers, jobs and tasks of a mover whose program has the feature `level`, which renews its
    /// lease.
    ///
    /// # Errors
    /// This server is not the leader, the report is malformed, or the cluster has too many movers.
    pub fn handle_mover_report(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        level: Level,
        mut request: PollJobsRequest,
    ) -> Result<(), Refusal> {
        cx.check_leader()?;
        if request.stores.len() > STORES_MAX || request.jobs.len().max(request.queries.len()) > PAGE_MAX {
            return Err(invalid(format!(
                "the mover reported more than {STORES_MAX} stores, or too many jobs"
            )));
        }
        request.stores.iter().try_for_each(|name| check_store_name(name))?;
        if request.peers.len() > PEERS_MAX || !request.peers.iter().all(|it| is_name(it, MIRROR_NAME_BYTES_MAX)) {
            return Err(invalid(format!(
                "the mover reported more than {PEERS_MAX} peers, or one with an invalid name"
            )));
        }
        request
            .jobs
            .values_mut()
            .chain(request.tasks.values_mut())
            .for_each(|it| {
                it.phase = single_line(&it.phase, TEXT_BYTES_MAX);
                it.retry_reason = it
                    .retry_reason
                    .as_ref()
                    .map(|reason| single_line(reason, JOB_TEXT_BYTES_MAX));
            });
        let id = (access.name.clone(), request.mover);
        self.record_mirror_tasks(cx, &id, request.tasks, request.ended_tasks);
        let report = Mover {
            host: single_line(&request.host, TEXT_BYTES_MAX),
            version: single_line(&request.version, TEXT_BYTES_MAX),
            level,
            stores: request.stores.into_iter().collect(),
            peers: request.peers.into_iter().collect(),
            jobs: request.jobs,
            restore_address: single_line(&request.restore_address, TEXT_BYTES_MAX),
            origin_errors: origins::errors_of(cx.state, &request.origins),
            last_seen: cx.now,
        };
        if request.leaving {
            self.term.backups.movers.leave(&id);
            return Ok(());
        }
        self.term.backups.movers.record_report(cx.state, &id, report)
    }

    /// Leases queued jobs, queries and due tasks to the mover `id`, and returns all that it should be working on.
    ///
    /// # Errors
    /// This server is not the leader, or has no report of that mover.
    pub fn assign_jobs(&mut self, cx: &Context<'_>, id: &MoverId) -> Result<PollJobsResponse, Refusal> {
        cx.check_leader()?;
        // Return an error, because an empty response would make the mover stop its jobs.
        let unknown = || {
            Refusal::new(
                cairn_api::Code::Busy,
                "the metadata leader changed: send the report again",
            )
        };
        let stores = self.term.backups.movers.get(id).ok_or_else(unknown)?.stores.clone();
        // Assign nothing if the state may be an old copy: it could contain a deletion that has since been cancelled.
        let is_sure = self.view(cx).check_ids_are_new().is_ok();
        let mut movers = std::mem::take(&mut self.term.backups.movers);
        let may_start = |job: &backups::Job| {
            is_sure && is_ready(&self.view(cx), job) && cx.state.check_job_quota(&job.spec).is_ok()
        };
        let jobs = movers.assign(cx.state, cx.now, id, may_start);
        self.term.backups.movers = movers;
        let now_ms = match self.config.planted.is(Planted::RetentionByOwnClock) {
            true => Some(cx.unix_ms),
            false => self.view(cx).clocks().agreed_ms(),
        };
        Ok(PollJobsResponse {
            origins: origins::served_by(cx.state, self.term.backups.movers.get(id)),
            jobs: jobs.into_iter().map(|id| to_job(cx.state, id, now_ms)).collect(),
            queries: self.term.backups.queries.assign(id, &stores, cx.now),
            tasks: self.assign_mirror_tasks(cx, id),
        })
    }

    /// Updates the backup problems of a job's volume, once the end of the job `id` has been applied.
    pub fn handle_job_finished(&mut self, cx: &Context<'_>, id: u64) {
        let now_ms = self.view(cx).clocks().expiry_ms();
        let watch = &mut self.term.backups;
        let Ok(job) = cx.state.backups.job(id) else { return };
        let has_failed = job.end.as_ref().is_some_and(|end| end.failure.is_some());
        let result = if has_failed { "failed" } else { "done" };
        let kind = job.spec.kind.to_proto().as_str();
        metrics::counter!("cairn_meta_jobs_ended_total", "kind" => kind, "result" => result).increment(1);
        if let Some(owner) = job.spec.owner {
            watch.survey.visit(cx.state, &watch.movers, owner, now_ms);
        }
    }

    /// Returns the jobs that the caller's `request` has enqueued. Asks the devices to confirm the snapshots for which
    /// those jobs wait.
    pub fn poll_backup_request(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: RequestId,
    ) -> Result<Vec<admin::Job>, Refusal> {
        cx.check_leader()?;
        let state = cx.state;
        let ids = cx.state.backups.jobs_of(&access.name, request);
        let waiting = ids
            .iter()
            .filter_map(|id| state.backups.open.get(id))
            .filter(|job| !is_ready(&self.view(cx), job));
        for owner in Vec::from_iter(waiting.filter_map(|job| job.spec.owner)) {
            self.term.observations.request_frozen(state, owner, cx.now);
        }
        Ok(to_jobs(&self.view(cx), ids))
    }

    /// Requests a repair worker for each queued job whose snapshot would otherwise stay unconfirmed until one of the
    /// `unresponsive` devices returns (rule RW3). No caller polls for a scheduled job.
    pub(in crate::leader) fn request_holders_for_jobs(&mut self, cx: &Context<'_>, unresponsive: &[DeviceId]) {
        if unresponsive.is_empty() {
            return;
        }
        let state = cx.state;
        let owners = state
            .backups
            .open
            .values()
            .filter_map(|job| job.spec.owner.zip(job.snapshot));
        for (id, _) in owners.filter(|(id, _)| state.watchlist().unconfirmed.contains(id)) {
            let mut members = state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
            if members.any(|device| unresponsive.contains(device)) {
                self.term.observations.record_reader(state, id, cx.now);
            }
        }
    }

    /// Submits a query for the backups in a store, or returns its response if a mover has sent it. A new query gets
    /// `new_id`, which must be random.
    pub fn submit_catalog_query(
        &mut self,
        cx: &Context<'_>,
        by: Caller,
        query: CatalogQuery,
        new_id: u64,
    ) -> Result<Option<FinishQueryRequest>, Refusal> {
        cx.check_leader()?;
        self.term.backups.queries.submit(by, query, new_id, cx.now)
    }

    /// Stores a mover's response to a query until the caller polls for it.
    pub fn handle_catalog_response(
        &mut self,
        cx: &Context<'_>,
        mut response: FinishQueryRequest,
    ) -> Result<(), Refusal> {
        cx.check_leader()?;
        response.failure = response.failure.map(truncate_failure);
        response.damage.truncate(DAMAGED_SERIES_MAX);
        response
            .damage
            .iter_mut()
            .for_each(|it| it.message = single_line(&it.message, JOB_TEXT_BYTES_MAX));
        if let Some(query) = self.term.backups.queries.request(response.id) {
            self.term.backups.suspects.note(query, &response);
        }
        self.term.backups.queries.record_response(response);
        Ok(())
    }

    /// Returns the name of the principal under which a mover runs on `host`.
    pub fn mover_principal(&self, host: &str) -> Option<&String> {
        self.term.backups.movers.principal_on(host)
    }
}

impl ClusterView<'_> {
    /// Builds the command that records the end of a job, as its mover reports it.
    ///
    /// # Errors
    /// Another mover has taken the job over, or the state may be an old copy.
    pub fn job_end_command(&self, access: &Access, request: FinishJobRequest) -> Result<Command, Refusal> {
        let id = request.id;
        let mover = (access.name.clone(), request.mover);
        let name = |text: &str| single_line(text, TEXT_BYTES_MAX);
        let result = request.result.unwrap_or_default();
        let reported = request.damage.iter().take(DAMAGED_SERIES_MAX);
        let needs_full = reported.clone().filter(|it| it.needs_full_backup);
        let damage = reported.map(|it| {
            let volume = name(&it.volume);
            let message = single_line(&it.message, JOB_TEXT_BYTES_MAX);
            (name(&it.series), Damage { volume, message })
        });
        let finish = FinishJob {
            id,
            needs_full_backup: needs_full.map(|it| name(&it.series)).collect(),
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
            // A malformed identity does not fail a restore, because the data matters more.
            identity: request.kept.and_then(|kept| match kept {
                Kept::Identity(identity) => identity.parse().map(IdentitySource::Inherited),
                Kept::Serial(serial) => serial.parse().ok().map(IdentitySource::WithSerial),
            }),
        };
        self.check_lease(&mover, id)
            .map(|()| origins::finish_command(finish, request.link))
    }

    /// Builds the command that stores a job's checkpoint.
    ///
    /// # Errors
    /// As for [`job_end_command`](Self::job_end_command), or the checkpoint is too large.
    pub fn checkpoint_command(&self, access: &Access, request: SaveCheckpointRequest) -> Result<Command, Refusal> {
        let id = request.id;
        self.check_lease(&(access.name.clone(), request.mover), id)?;
        let checkpoint = request.checkpoint.unwrap_or_default().to_bytes();
        backups::check_checkpoint(&checkpoint)?;
        Ok(backups::SaveCheckpoint { id, checkpoint }.into())
    }

    /// Builds the command that hands the target volume of a restore over to a mover's new client.
    ///
    /// # Errors
    /// As for [`job_end_command`](Self::job_end_command), or the client id is malformed.
    pub fn claim_target_command(&self, access: &Access, request: &ClaimTargetRequest) -> Result<Command, Refusal> {
        let id = request.id;
        self.check_lease(&(access.name.clone(), request.mover), id)?;
        let client = crate::convert::parse(&request.client_id, "the client id")?;
        Ok(backups::ClaimTarget { id, client }.into())
    }

    /// Checks that no other mover has the job `id`. Otherwise:
    ///
    /// 1. A mover stalls, and another takes over its job.
    /// 2. The first resumes and finds its run superseded.
    /// 3. Its failure ends the job, and deletes the snapshot that the second is reading.
    fn check_lease(&self, mover: &MoverId, id: u64) -> Result<(), Refusal> {
        match self.leader.term.backups.movers.holder_of(id) {
            Some((holder, _)) if holder != mover => Err(no_job(id)),
            _ => self.check_ids_are_new(),
        }
    }
}

/// Returns whether the backup job may start. It may once the devices have confirmed the job's snapshot, so that the
/// volume's client can no longer change the snapshot's content (rule T2). Also true if the snapshot no longer exists,
/// so that the backup worker starts the job and reports the failure.
pub(crate) fn is_ready(cluster: &ClusterView<'_>, job: &backups::Job) -> bool {
    job.spec.owner.zip(job.snapshot).is_none_or(|(id, layer)| {
        let snapshot = cluster
            .state
            .volumes()
            .get(&id)
            .and_then(|it| it.history.snapshots.get(&layer));
        snapshot.is_none_or(|it| !is_unconfirmed(cluster, id, it))
    })
}

fn truncate_failure(failure: JobFailure) -> JobFailure {
    // Strip the error code from the message, because it is appended again for display.
    let message = failure.message.replace(&format!(" ({})", failure.code), "");
    JobFailure::new(failure.known_code(), single_line(&message, JOB_TEXT_BYTES_MAX))
}

/// Returns the names of the cluster's schedules that apply to volume `id`, or to the metadata.
fn cluster_schedules(state: &State, id: VolumeId) -> Vec<String> {
    let Some(volume) = state.volumes().get(&id) else {
        return Vec::from_iter(
            state
                .backup_schedules(id)
                .into_iter()
                .map(|(name, ..)| name.to_string()),
        );
    };
    let names = state.schedules_of(volume).into_keys();
    names
        .filter(|name| !volume.attributes.schedules.contains_key(*name))
        .map(String::from)
        .collect()
}

/// Describes the set that the scheduled `job` belongs to, if there is one.
pub(super) fn to_set(state: &State, job: &backups::Job) -> Option<cairn_api::internal::BackupSet> {
    let set = state.sets.open.get(&job.request).filter(|_| job.creator.is_empty())?;
    let domain = set.domain.clone().unwrap_or_default();
    Some(cairn_api::internal::BackupSet {
        id: uuid_text(job.request.0),
        name: set.name.clone(),
        domain_xml: domain.xml,
        domain_failure: Some(domain.failure).filter(|it| !it.is_empty()),
    })
}

/// Builds the message for the open job `id`. `now_ms` is the agreed Unix time, if there is one.
pub(super) fn to_job(state: &State, id: u64, now_ms: Option<u64>) -> MoverJob {
    let job = &state.backups.open[&id];
    let (keep, retention) = retention_of(state, job, now_ms);
    let order = job.spec.clone();
    let known = order.owner.and_then(|id| state.backups.series_in(&order.store, id));
    let is_past = order.restore.as_ref().is_some_and(|it| it.as_of_ms.is_some());
    let known = known.filter(|it| !is_past && (order.series.is_empty() || order.series == it.id));
    let volume = order.target().unwrap_or(&order.volume).to_string();
    let backed_up = order.owner.filter(|_| order.kind == JobKind::Backup);
    let history = order.owner.and_then(|id| state.set_history(id, &order.schedule));
    let instant = job.instant;
    MoverJob {
        id,
        resumed_volume_id: instant.and_then(|it| it.resumed).unwrap_or_default().0,
        take_back: order.takes_back(),
        cluster_name: state.cluster_name(),
        cluster_schedules: backed_up.map_or(Vec::new(), |id| cluster_schedules(state, id)),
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
        keep,
        retention,
        full: order.full,
        group_volumes: job.group_volumes,
        set: to_set(state, job),
        complete_set_id: history.and_then(|it| it.complete).map(|id| uuid_text(id.0)),
        latest_set_id: history.map(|it| uuid_text(it.latest.0)),
        superseded_set_id: state.superseded_set(job).map(|id| uuid_text(id.0)),
        restore: order.restore.map(|it| RestoreOptions {
            take_over: it.take_over,
            keep_serial: it.keep_serial,
            settings: order.full,
            as_of_unix_ms: it.as_of_ms,
            decrypt: it.decrypt,
            skip_damaged: it.skip_damaged,
            in_place: state.overwritten_by(id).is_some(),
            now: instant.is_some(),
            resume: instant.and_then(|it| it.resumed).is_some(),
            kek: it.kek,
            profile: it.profile,
        }),
        against_volume: order.kind == JobKind::Verify && job.snapshot.is_some(),
        created_unix_ms: job.created_ms,
        grace_ms: state.store_usage.grace_of(id),
        checkpoint: state
            .backups
            .checkpoint(id)
            .and_then(|it| JobCheckpoint::from_bytes(it)),
    }
}
