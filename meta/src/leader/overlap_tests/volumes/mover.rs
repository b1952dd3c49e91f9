//! The mover of a site. It gets its jobs and rounds from the real leader, and runs the real [`Round`] against the real
//! [`Responder`]. Its jobs take the steps of the real ones, but its store has no contents.
//!
//! No other file of these tests uses the protocol between movers and the leader.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::admin::{self, JobFailure, JobKind};
use cairn_api::internal::finish_job_request::Kept;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{
    FinishJobRequest, GetMirrorStateRequest, MirrorState, MirrorTaskResult, MoverJob, OriginLink, PointSnapshot,
    PollJobsRequest, PollJobsResponse, StepMirrorRequest, StepMirrorResponse,
};
use cairn_api::names::RESTORING;
use cairn_backup::{Extents, Progress, async_trait};
use cairn_mirror::{Disk, Link, Responder, Round};
use cairn_proto::ids::{ClientId, Layer, VolumeId};
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::limits::BLOCK_BYTES;
use futures_util::future::LocalBoxFuture;

use super::operations::{SERIES, import_step, new_volume};
use super::world::{Attachment, Work, World, poll, unless_busy};
use crate::state::Refusal;
use crate::state::command::ClaimTarget;
use crate::state::history::Import;
use crate::state::mirrors::tests::{NAME, PEER};

/// The id of the mover's process.
const MOVER: u64 = 1;
pub(super) const STORE: &str = "s3";

pub(super) struct Mover<'a> {
    world: &'a World,
    site: usize,
    jobs: BTreeMap<u64, LocalBoxFuture<'a, FinishJobRequest>>,
    mirror_tasks: BTreeMap<u64, LocalBoxFuture<'a, MirrorTaskResult>>,
}

/// Polls each of `tasks`, and removes those that have ended. Returns their ids and results.
fn advance<T>(tasks: &mut BTreeMap<u64, LocalBoxFuture<'_, T>>) -> Vec<(u64, T)> {
    let mut ended = Vec::new();
    tasks.retain(|id, task| {
        let Poll::Ready(result) = poll(task.as_mut()) else {
            return true;
        };
        ended.push((*id, result));
        false
    });
    ended
}

impl<'a> Mover<'a> {
    pub(super) fn new(world: &'a World, site: usize) -> Mover<'a> {
        Mover {
            world,
            site,
            jobs: BTreeMap::new(),
            mirror_tasks: BTreeMap::new(),
        }
    }

    /// Starts what the leader has assigned, stops what it has withdrawn, and advances the rest.
    pub(super) fn step(&mut self) {
        let (world, site) = (self.world, self.site);
        let PollJobsResponse { jobs, tasks, .. } = self.poll_leader(Vec::new());
        self.jobs.retain(|id, _| jobs.iter().any(|it| it.id == *id));
        for job in jobs {
            let entry = self.jobs.entry(job.id);
            entry.or_insert_with(|| Box::pin(run_job(world, site, job)));
        }
        for (_, report) in advance(&mut self.jobs) {
            self.finish_job(report);
        }
        self.mirror_tasks.retain(|id, _| tasks.iter().any(|it| it.id == *id));
        for task in tasks {
            let entry = self.mirror_tasks.entry(task.id);
            entry.or_insert_with(|| Box::pin(run_mirror_task(world, site, task.round)));
        }
        let ended = advance(&mut self.mirror_tasks);
        if !ended.is_empty() {
            self.poll_leader(ended);
        }
    }

    fn poll_leader(&self, ended_tasks: Vec<(u64, MirrorTaskResult)>) -> PollJobsResponse {
        let request = PollJobsRequest {
            mover: MOVER,
            stores: vec![STORE.into()],
            jobs: self.jobs.keys().map(|id| (*id, Default::default())).collect(),
            peers: vec![PEER.into()],
            ended_tasks: ended_tasks.into_iter().collect(),
            restore_address: "mover:7100".into(),
            ..PollJobsRequest::default()
        };
        let site = &mut *self.world.site(self.site);
        site.rig.call_as(&site.mover, |leader, cx, access| {
            leader.handle_mover_report(cx, access, FEATURE_LEVEL, request).unwrap();
            leader.assign_jobs(cx, &(access.name.clone(), MOVER)).unwrap()
        })
    }

    fn finish_job(&self, report: FinishJobRequest) {
        let site = &mut *self.world.site(self.site);
        let command = site.rig.call_as(&site.mover, |leader, cx, access| {
            leader.view(cx).job_end_command(access, report)
        });
        site.rig.apply_as(&site.mover, command.unwrap());
    }
}

async fn run_job(world: &World, site: usize, job: MoverJob) -> FinishJobRequest {
    let mut report = FinishJobRequest {
        mover: MOVER,
        id: job.id,
        store_id: STORE.into(),
        series: SERIES.into(),
        run: job.id.to_string(),
        ..FinishJobRequest::default()
    };
    let result = match &job.restore {
        Some(options) => restore(world, site, &job, options, &mut report).await,
        None => use_store(world, site, &job).await,
    };
    report.failure = result.err().map(|it| JobFailure::new(it.code, it.message));
    report
}

/// Runs a job that writes no volume.
async fn use_store(world: &World, site: usize, job: &MoverJob) -> Result<(), Refusal> {
    world.perform(Work::Job).await;
    if job.kind() == JobKind::Backup || job.against_volume {
        let state = world.state(site);
        let volume = state.find_for_snapshot(VolumeId(job.volume_id))?;
        volume.snapshot(Layer(job.layer))?;
    }
    Ok(())
}

async fn restore(
    world: &World,
    site: usize,
    job: &MoverJob,
    options: &admin::RestoreOptions,
    report: &mut FinishJobRequest,
) -> Result<(), Refusal> {
    let mover = world.site(site).mover.clone();
    let client = world.site(site).new_client();
    let state = world.state(site);
    let id = if options.in_place {
        let claim = ClaimTarget { id: job.id, client };
        world.site(site).rig.try_apply_as(&mover, claim)?;
        state.overwritten_by(job.id).unwrap()
    } else {
        let name = format!("{}{RESTORING}", job.volume);
        let creation = new_volume(&state, &name, options.kek.clone());
        let created = || unless_busy(world.site(site).rig.try_apply_as(&mover, creation.clone()));
        world.watch(created).await?;
        world.state(site).names()[&name]
    };
    report.restored_volume_id = id.0;
    let original = state.volumes().get(&VolumeId(job.volume_id));
    report.kept = original
        .filter(|_| options.take_over)
        .map(|it| Kept::Identity(it.identity.into()));
    if options.now {
        report.link = Some(OriginLink {
            run: "1".into(),
            backup: job.backup.clone(),
            tag: 7,
            key: options
                .kek
                .clone()
                .map(|kek| admin::VolumeKey { kek, wrapped: vec![1] }),
        });
        return Ok(());
    }
    let target = world.attach(site, &mover, (id, client), "a restore job")?;
    if !options.in_place {
        let begin = import_step(id, Import { client, undo: None }, false);
        world.site(site).rig.try_apply_as(&mover, begin)?;
    }
    // An operator has this long to cancel the job.
    world.sleep(1).await;
    target.write(Work::Job).await
}

async fn run_mirror_task(world: &World, site: usize, is_round: bool) -> MirrorTaskResult {
    let (own, link) = (Cluster::new(world, site), Cluster::new(world, 1 - site));
    let progress = Progress::default();
    let result = match is_round {
        true => Round::new(&own, &link, PEER, NAME, &progress)
            .run()
            .await
            .map(|()| None),
        false => cairn_mirror::probe(&link, PEER, NAME).await.map(Some),
    };
    MirrorTaskResult {
        peer: result.clone().ok().flatten(),
        failure: result.err().map(Into::into),
        ..MirrorTaskResult::default()
    }
}

/// A site as one round sees it, or as the peer's link to it. Each point has one block that the follower lacks.
struct Cluster<'a> {
    world: &'a World,
    site: usize,
    client: ClientId,
    attached: RefCell<BTreeMap<VolumeId, Rc<Attachment<'a>>>>,
}

fn mirror_error(refusal: Refusal) -> cairn_mirror::Error {
    cairn_mirror::Error::new(refusal.code, refusal.message)
}

impl<'a> Cluster<'a> {
    fn new(world: &'a World, site: usize) -> Cluster<'a> {
        Cluster {
            world,
            site,
            client: world.site(site).new_client(),
            attached: RefCell::default(),
        }
    }

    fn attach(&self, id: VolumeId) -> cairn_mirror::Result<Rc<Attachment<'a>>> {
        if let Some(known) = self.attached.borrow().get(&id) {
            return Ok(known.clone());
        }
        let mover = self.world.site(self.site).mover.clone();
        let new = self.world.attach(self.site, &mover, (id, self.client), "a round");
        let new = Rc::new(new.map_err(mirror_error)?);
        self.attached.borrow_mut().insert(id, new.clone());
        Ok(new)
    }

    fn describe(&self) -> Result<MirrorState, Refusal> {
        let site = self.world.site(self.site);
        site.state().mirror_state(NAME, PEER, site.rig.unix_ms)
    }

    async fn take_step(&self, request: StepMirrorRequest) -> Result<StepMirrorResponse, Refusal> {
        let (world, site) = (self.world, self.site);
        let command = world.site(site).state().step_command(&request)?;
        let mover = world.site(site).mover.clone();
        world.change_mirror(site, &mover, command).await?;
        let take_point = || {
            // The ids of the two sites must differ.
            let id = world.site(site).serial() * 2 + site as u64;
            unless_busy(world.site(site).rig.call(|leader, cx| leader.poll_point(cx, NAME, id)))
        };
        let point = match request.step {
            Some(Step::TakePoint(_)) => world.watch(take_point).await?,
            _ => 0,
        };
        let state = Some(self.describe()?);
        Ok(StepMirrorResponse { state, point })
    }
}

#[async_trait(?Send)]
impl Link for Cluster<'_> {
    async fn call(&self, request: Vec<u8>) -> cairn_mirror::Result<Vec<u8>> {
        Ok(Responder::new(self, PEER).respond(&request).await)
    }
}

#[async_trait(?Send)]
impl cairn_mirror::Site for Cluster<'_> {
    async fn client(&self) -> cairn_mirror::Result<ClientId> {
        Ok(self.client)
    }

    async fn state(&self, _: GetMirrorStateRequest) -> cairn_mirror::Result<MirrorState> {
        self.describe().map_err(mirror_error)
    }

    async fn step(&self, request: StepMirrorRequest) -> cairn_mirror::Result<StepMirrorResponse> {
        self.take_step(request).await.map_err(mirror_error)
    }

    async fn extents(
        &self,
        disk: &Disk,
        _: Option<&PointSnapshot>,
        range: Range<u64>,
    ) -> cairn_mirror::Result<Extents> {
        let mut ranges = Vec::new();
        match &disk.snapshot {
            Some(snapshot) => {
                let layer = Layer(snapshot.layer);
                let is_served = || self.world.site(self.site).serves_snapshot(disk.volume, layer);
                self.world.until(is_served).await;
                ranges.extend((range.start == 0).then_some(0..BLOCK_BYTES as u64));
            }
            None => drop(self.attach(disk.volume)?),
        }
        Ok(Extents { ranges, end: range.end })
    }

    async fn read(&self, _: &Disk, range: Range<u64>) -> cairn_mirror::Result<Option<Bytes>> {
        Ok(Some(vec![1; (range.end - range.start) as usize].into()))
    }

    async fn write(&self, disk: &Disk, _: u64, _: Bytes) -> cairn_mirror::Result<()> {
        let target = self.attach(disk.volume)?;
        target.write(Work::Round).await.map_err(mirror_error)
    }

    async fn clear(&self, disk: &Disk, _: Range<u64>) -> cairn_mirror::Result<()> {
        self.attach(disk.volume).map(drop)
    }

    async fn close(&self) {
        self.attached.take();
    }

    fn elapsed(&self) -> Duration {
        Duration::from_secs(self.world.seconds.get())
    }
}
