//! Connects production's rounds and responders to the model. Each request yields to the scheduler, and may fail.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::Code;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{GetMirrorStateRequest, MirrorState, PointSnapshot, StepMirrorRequest, StepMirrorResponse};
use cairn_backup::{Extents, Progress, async_trait};
use cairn_meta::state::Refusal;
use cairn_meta::state::command::VolumeRef;
use cairn_mirror::{Disk, Error, Link, Responder, Result, Round, Site};
use cairn_proto::ids::{ClientId, Generation, Layer, VolumeId};
use cairn_proto::limits::SECTOR_BYTES;

use super::cluster::{MIRROR, PEER};
use super::replicas::{BLOCK, SECTOR};
use super::require;
use super::world::{LateRequest, Side, World};

/// One cluster, as seen by a single round of the mirror or by a single connection from the peer.
struct ModelSite<'a> {
    world: &'a RefCell<World>,
    side: Side,
    /// The number that identifies the round's client.
    number: u64,
    attachment: Cell<Option<(VolumeId, Generation)>>,
    /// The switchover ticket that was open when this round claimed the mirror.
    ticket: Cell<Option<u64>>,
    seconds: Cell<u64>,
}

/// The connections of one round to the other cluster.
struct ModelLink<'a> {
    remote: &'a ModelSite<'a>,
    idle: RefCell<Vec<Responder<'a>>>,
}

/// Runs a round on `side`.
pub(super) async fn round(world: &RefCell<World>, side: Side) -> Result<()> {
    let site = ModelSite::new(world, side);
    let remote = ModelSite::new(world, 1 - side);
    let link = ModelLink {
        remote: &remote,
        idle: RefCell::default(),
    };
    let tuning = world.borrow().tuning;
    let result = Round::new(&site, &link, PEER, MIRROR, &Progress::default())
        .with_tuning(tuning)
        .run()
        .await;
    site.close().await;
    let mut world = world.borrow_mut();
    world.log(side, format_args!("mover {} ends with {result:?}", site.number));
    let open = world.clusters[side].mirror().and_then(|it| Some(it.ticket?.id));
    let is_refused = result.as_ref().is_err_and(|it| it.code == Code::VolumeAttached) && !world.has_hostile_peer();
    world.record(require(
        !is_refused || open.is_none() || open != site.ticket.get(),
        "a refused ticket stays open",
    ));
    result
}

/// Executes a request on `side`, and discards the response.
pub(super) async fn deliver(world: &RefCell<World>, side: Side, request: LateRequest) {
    let site = ModelSite::new(world, side);
    world
        .borrow_mut()
        .log(side, format_args!("a late request arrives as mover {}", site.number));
    match request {
        LateRequest::Step(request) => drop(site.execute(&request).await),
        LateRequest::Peer(request) => drop(site.responder().respond(&request).await),
    }
}

fn refused(refusal: Refusal) -> Error {
    Error::new(refusal.code, refusal.message)
}

impl<'a> ModelSite<'a> {
    fn new(world: &'a RefCell<World>, side: Side) -> Self {
        let number = world.borrow_mut().next_number();
        ModelSite {
            world,
            side,
            number,
            attachment: Cell::default(),
            ticket: Cell::default(),
            seconds: Cell::default(),
        }
    }

    fn client_id(&self) -> ClientId {
        ClientId(u128::from(self.number).to_be_bytes())
    }

    fn responder(&self) -> Responder<'_> {
        Responder::new(self, PEER).with_tuning(self.world.borrow().tuning)
    }

    /// Yields a random number of times, so that the concurrent requests of one round overtake each other.
    async fn pause(&self) {
        let mut polls = 0..*self.world.borrow_mut().rng.pick(&[1, 1, 1, 3]);
        let paused = poll_fn(|cx| {
            cx.waker().wake_by_ref();
            polls.next().map_or(Poll::Ready(()), |_| Poll::Pending)
        });
        paused.await;
    }

    /// Simulates the delay of one message. Returns an error if the message is lost.
    async fn transmit(&self) -> Result<()> {
        self.pause().await;
        match self.world.borrow_mut().has_fault() {
            true => Err(Error::new(Code::Timeout, "a message is lost")),
            false => Ok(()),
        }
    }

    /// Simulates sending a request to this site, and returns an error if it is lost. Either way, a copy of the request
    /// may be queued to arrive late.
    async fn receive(&self, request: impl FnOnce() -> LateRequest) -> Result<()> {
        let result = self.transmit().await;
        let mut world = self.world.borrow_mut();
        if world.fault_permille > 0 && (result.is_err() || world.rng.chance(1, 4)) {
            world.late.push((self.side, request()));
        }
        result
    }

    fn commit(&self, request: &StepMirrorRequest) -> Result<(), Refusal> {
        let world = &mut *self.world.borrow_mut();
        let cluster = &mut world.clusters[self.side];
        let command = cluster.state.step_command(request)?;
        let (_, name) = command.tag();
        let result = cluster.apply_as(Some(&world.mover), command);
        let points = Vec::from_iter(
            cluster
                .mirror()
                .iter()
                .flat_map(|it| &it.points)
                .map(|it| it.id % 10_000),
        );
        let outcome = result.as_ref().map_err(|it| it.code);
        world.log(
            self.side,
            format_args!("mover {}: {name}: {outcome:?}, points {points:?}", self.number),
        );
        result
    }

    /// Executes a `StepMirror` request as the metadata leader would.
    async fn execute(&self, request: &StepMirrorRequest) -> Result<StepMirrorResponse, Refusal> {
        match self.commit(request) {
            Err(refusal) if refusal.code == Code::Busy => {
                self.world.borrow_mut().clusters[self.side].settle_members()?;
                self.pause().await;
                self.commit(request)?;
            }
            result => result?,
        }
        let mut point = 0;
        if matches!(request.step, Some(Step::TakePoint(_))) {
            point = self.world.borrow_mut().next_number();
            let (names, details) = self.world.borrow().clusters[self.side]
                .state
                .point_request(&request.mirror, point)?;
            self.pause().await;
            let mut world = self.world.borrow_mut();
            world.clusters[self.side].take_snapshots(names, details)?;
            world.log(self.side, format_args!("point {point} is taken"));
        }
        self.pause().await;
        Ok(StepMirrorResponse {
            state: Some(self.describe(&request.mirror, &request.peer)?),
            point,
        })
    }

    fn describe(&self, mirror: &str, peer: &str) -> Result<MirrorState, Refusal> {
        let cluster = &self.world.borrow().clusters[self.side];
        cluster.state.mirror_state(mirror, peer, cluster.now_ms)
    }

    fn detach(&self, world: &mut World) {
        let cluster = &mut world.clusters[self.side];
        if let Some((id, _)) = self
            .attachment
            .take()
            .filter(|(id, generation)| cluster.accepts(*id, *generation))
        {
            // Ignore a refusal, because a round that was fenced may have lost its access to the volume.
            let _ = cluster.detach(Some(&world.mover), id, world.rng.chance(9, 10));
        }
    }

    /// Opens `disk` for an access to `range`, and returns its layer. A fenced client tries to attach again.
    fn open(&self, world: &mut World, disk: &Disk, range: &Range<u64>) -> Result<Layer, Refusal> {
        let id = disk.volume;
        let is_attached = |(own, generation)| own == id && world.clusters[self.side].accepts(id, generation);
        if disk.snapshot.is_none() && !self.attachment.get().is_some_and(is_attached) {
            self.detach(world);
            let generation = world.clusters[self.side].attach(Some(&world.mover), id, self.client_id())?;
            self.attachment.set(Some((id, generation)));
        }
        let (_, volume) = world.clusters[self.side].state.find(&VolumeRef::Id(id))?;
        let (layer, size_bytes) = match &disk.snapshot {
            Some(it) => (Layer(it.layer), volume.snapshot(Layer(it.layer))?.size_bytes),
            None => (volume.layer, volume.size_bytes),
        };
        let bystanders = &world.checker.sites[self.side].bystanders;
        world.record(require(
            bystanders.as_ref().is_none_or(|it| !it.has(id)),
            "the peer reaches a foreign volume",
        ));
        let is_aligned = range.start.is_multiple_of(SECTOR) && range.end.is_multiple_of(SECTOR);
        assert!(
            is_aligned && !range.is_empty() && range.end <= size_bytes,
            "{range:?} of {size_bytes} bytes"
        );
        Ok(layer)
    }

    async fn store(&self, disk: &Disk, offset: u64, sectors: Vec<u8>) -> Result<()> {
        self.transmit().await?;
        let world = &mut *self.world.borrow_mut();
        let range = offset..offset + sectors.len() as u64 * SECTOR;
        self.open(world, disk, &range).map_err(refused)?;
        let (volume, replicas) = world.clusters[self.side].devices(disk.volume);
        replicas.write(volume, offset, &sectors);
        let is_allowed = volume.is_follower() || volume.trash.is_some();
        world.log(
            self.side,
            format_args!("mover {} writes {range:?} of {}", self.number, disk.name),
        );
        world.record(require(is_allowed, "a mover writes to a volume that takes guests"));
        Ok(())
    }
}

#[async_trait(?Send)]
impl Site for ModelSite<'_> {
    async fn client(&self) -> Result<ClientId> {
        Ok(self.client_id())
    }

    async fn state(&self, request: GetMirrorStateRequest) -> Result<MirrorState> {
        let state = self.describe(&request.mirror, &request.peer);
        self.pause().await;
        state.map_err(refused)
    }

    async fn step(&self, request: StepMirrorRequest) -> Result<StepMirrorResponse> {
        self.receive(|| LateRequest::Step(Box::new(request.clone()))).await?;
        let mut response = self.execute(&request).await;
        if self.transmit().await.is_err() {
            // The metadata client retries after a lost response.
            self.transmit().await?;
            response = self.execute(&request).await;
        }
        if let (Some(Step::Claim(_)), Ok(response)) = (&request.step, &response) {
            self.ticket.set(response.state.as_ref().and_then(|it| it.ticket));
        }
        response.map_err(refused)
    }

    async fn extents(&self, disk: &Disk, since: Option<&PointSnapshot>, range: Range<u64>) -> Result<Extents> {
        self.pause().await;
        let world = &mut *self.world.borrow_mut();
        let layer = self.open(world, disk, &range).map_err(refused)?;
        let view = world.clusters[self.side].view(disk.volume, layer);
        let unusable = || Error::new(Code::MarkUnusable, "the base is gone, or a bookmark on another branch");
        let base = since
            .map(|it| view.base(Layer(it.layer)).ok_or_else(unusable))
            .transpose()?;
        let end = range.end.min(range.start + world.rng.within(1, 100) * SECTOR);
        let is_listed = |block: &u64| {
            base.as_ref()
                .map_or(view.has_data(*block), |it| view.has_changed(it, *block))
        };
        let blocks = (range.start / BLOCK..end.div_ceil(BLOCK)).filter(is_listed);
        let ranges = blocks
            .map(|block| range.start.max(block * BLOCK)..end.min((block + 1) * BLOCK))
            .collect();
        Ok(Extents { ranges, end })
    }

    async fn read(&self, disk: &Disk, range: Range<u64>) -> Result<Option<Bytes>> {
        self.pause().await;
        let world = &mut *self.world.borrow_mut();
        let layer = self.open(world, disk, &range).map_err(refused)?;
        let view = world.clusters[self.side].view(disk.volume, layer);
        if (range.start / BLOCK..range.end.div_ceil(BLOCK)).any(|block| view.is_damaged(block)) {
            return Ok(None);
        }
        let sectors = &view.image()[(range.start / SECTOR) as usize..(range.end / SECTOR) as usize];
        Ok(Some(
            Vec::from_iter(sectors.iter().map(|value| [*value; SECTOR_BYTES]))
                .into_flattened()
                .into(),
        ))
    }

    async fn write(&self, disk: &Disk, offset: u64, data: Bytes) -> Result<()> {
        self.world.borrow_mut().transferred_blocks += (data.len() as u64).div_ceil(BLOCK);
        self.store(disk, offset, data.iter().step_by(SECTOR_BYTES).copied().collect())
            .await
    }

    async fn clear(&self, disk: &Disk, range: Range<u64>) -> Result<()> {
        self.store(
            disk,
            range.start,
            vec![0; ((range.end - range.start) / SECTOR) as usize],
        )
        .await
    }

    async fn close(&self) {
        self.pause().await;
        self.detach(&mut self.world.borrow_mut());
    }

    fn elapsed(&self) -> Duration {
        Duration::from_secs(self.seconds.replace(self.seconds.get() + 1))
    }
}

#[async_trait(?Send)]
impl Link for ModelLink<'_> {
    async fn call(&self, request: Vec<u8>) -> Result<Vec<u8>> {
        let ModelSite { world, side, .. } = *self.remote;
        let request = world
            .borrow_mut()
            .intercept(request, |world, _| world.forge_request(side));
        self.remote.receive(|| LateRequest::Peer(request.clone())).await?;
        let mut responder = self.idle.borrow_mut().pop().unwrap_or_else(|| self.remote.responder());
        let response = responder.respond(&request).await;
        self.idle.borrow_mut().push(responder);
        self.remote.transmit().await?;
        Ok(world
            .borrow_mut()
            .intercept(response, |world, it| world.falsify_response(1 - side, it)))
    }
}
