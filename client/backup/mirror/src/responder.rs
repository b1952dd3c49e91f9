//! Serves the requests of a peer. The metadata leader decides all changes; this module restricts reads to the points
//! of the peer's own mirrors (MR13).

use cairn_api::Code;
use cairn_api::internal::peer_request::Operation;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{
    BlockList, GetMirrorStateRequest, ListBlocksRequest, MirrorState, PeerMirror, PeerRequest, PeerResponse,
    ReadBlocksRequest, StepMirrorRequest,
};
use cairn_api::limits::MIRROR_POINTS_MAX;
use cairn_proto::limits::{BLOCK_BYTES, VOLUME_NAME_BYTES_MAX};
use cairn_proto::planted::Planted;
use prost::Message as _;

use crate::batch::{self, HASH_BYTES};
use crate::block_set::BlockSet;
use crate::error::ensure;
use crate::limits::{BATCH_BLOCKS_MAX, READS_PER_CHECK, REQUEST_BYTES_MAX};
use crate::local_disk::LocalDisk;
use crate::peer::readable_point;
use crate::{Error, Result, Site, Tuning};

/// The server side of one connection from an authenticated peer.
pub struct Responder<'a> {
    site: &'a dyn Site,
    peer: &'a str,
    tuning: Tuning,
    /// The state that was last fetched, so that a read needs no request to the leader.
    state: MirrorState,
    /// The number of reads that may still rely on `state`.
    cached_reads: u32,
}

impl<'a> Responder<'a> {
    /// Creates a responder for the cluster whose local name is `peer`.
    pub fn new(site: &'a dyn Site, peer: &'a str) -> Self {
        Responder {
            site,
            peer,
            tuning: Tuning::default(),
            state: MirrorState::default(),
            cached_reads: 0,
        }
    }

    /// Replaces the default tuning.
    #[must_use]
    pub fn with_tuning(self, tuning: Tuning) -> Self {
        Responder { tuning, ..self }
    }

    /// Executes an encoded `PeerRequest`, and returns the encoded `PeerResponse`, which also carries any failure.
    pub async fn respond(&mut self, request: &[u8]) -> Vec<u8> {
        let response = self.execute(request).await.unwrap_or_else(|error| PeerResponse {
            failure: Some(error.into()),
            ..PeerResponse::default()
        });
        response.encode_to_vec()
    }

    async fn execute(&mut self, encoded: &[u8]) -> Result<PeerResponse> {
        ensure(encoded.len() <= REQUEST_BYTES_MAX, "length of a request")?;
        let mut request = PeerRequest::decode(encoded).map_err(|_| Error::invalid("request"))?;
        ensure(request.mirror.len() <= VOLUME_NAME_BYTES_MAX, "name of a mirror")?;
        let mut response = PeerResponse::default();
        match request.operation.take().ok_or_else(|| Error::invalid("operation"))? {
            Operation::Describe(_) if request.mirror.is_empty() => response.mirror = Some(PeerMirror::default()),
            Operation::Describe(_) => {
                self.fetch_state(&request).await?;
                response.mirror = self.state.public.clone();
            }
            Operation::TakePoint(step) => return self.step(request, Step::TakePoint(step)).await,
            Operation::MakeOffer(step) => return self.step(request, Step::MakeOffer(step)).await,
            Operation::TakeOffer(step) => drop(self.step(request, Step::TakeOffer(step)).await?),
            Operation::ReleasePoints(step) => {
                ensure(step.points.len() <= MIRROR_POINTS_MAX, "number of points")?;
                self.step(request, Step::ReleasePoints(step)).await?;
            }
            Operation::ListBlocks(list) => response.list = Some(self.list(&request, list).await?),
            Operation::ReadBlocks(read) => response.blocks = self.read(&request, &read).await?,
        }
        Ok(response)
    }

    async fn step(&self, request: PeerRequest, step: Step) -> Result<PeerResponse> {
        let request = StepMirrorRequest {
            mirror: request.mirror,
            peer: self.peer.to_string(),
            id: request.id,
            generation: 0,
            step: Some(step),
        };
        let response = self.site.step(request).await?;
        Ok(PeerResponse {
            mirror: response.state.and_then(|state| state.public),
            point: response.point,
            ..PeerResponse::default()
        })
    }

    async fn fetch_state(&mut self, request: &PeerRequest) -> Result<()> {
        let request = GetMirrorStateRequest {
            mirror: request.mirror.clone(),
            peer: self.peer.to_string(),
        };
        self.cached_reads = 0;
        self.state = self.site.state(request).await?;
        self.cached_reads = READS_PER_CHECK;
        Ok(())
    }

    /// Finds the snapshot of member `key` in a readable `point` of the mirror with `mirror_id`.
    fn snapshot(&self, mirror_id: u64, point: u64, key: u64) -> Result<LocalDisk<'a>> {
        let find = || {
            let own = self.state.public.as_ref().filter(|own| own.id == mirror_id)?;
            let volume = readable_point(own, point)?.volumes.iter().find(|it| it.key == key)?;
            let member = self.state.members.get(&key)?;
            let snapshot = member.snapshots.get(&point)?.clone();
            Some(LocalDisk::new(self.site, member, Some(snapshot), volume.size_bytes))
        };
        find().ok_or_else(|| Error::new(Code::SnapshotNotFound, "the point of this round was deleted"))
    }

    async fn list(&mut self, request: &PeerRequest, list: ListBlocksRequest) -> Result<BlockList> {
        self.fetch_state(request).await?;
        let disk = self.snapshot(request.id, list.point, list.member)?;
        ensure(list.from_block < disk.block_count(), "start of a list")?;
        let snapshots = &self.state.members[&list.member].snapshots;
        let gone = || Error::new(Code::MarkUnusable, "the common point was deleted");
        let since = list
            .base
            .map(|base| snapshots.get(&base).ok_or_else(gone))
            .transpose()?;
        let listed = disk
            .list(since, list.from_block..disk.block_count(), self.tuning.list_runs)
            .await?;
        let holes = match since {
            Some(_) => self.holes_in(&disk, &listed.blocks).await?,
            None => BlockSet::default(),
        };
        Ok(BlockList {
            listed: listed.blocks.encode(),
            holes: holes.encode(),
            end_block: listed.end,
        })
    }

    /// Finds holes in the long runs of `changed`, so that a large discard does not cost a request for each batch.
    async fn holes_in(&self, disk: &LocalDisk<'_>, changed: &BlockSet) -> Result<BlockSet> {
        let Tuning {
            batch_blocks,
            list_runs,
            ..
        } = self.tuning;
        let mut holes = BlockSet::default();
        for run in changed.runs().iter().filter(|run| run.end - run.start >= batch_blocks) {
            let data = disk.list(None, run.clone(), list_runs).await?;
            for hole in changed.within(run.start..data.end).without(&data.blocks).runs() {
                if holes.runs().len() == list_runs {
                    return Ok(holes);
                }
                holes.push(hole.clone());
            }
        }
        Ok(holes)
    }

    async fn read(&mut self, request: &PeerRequest, read: &ReadBlocksRequest) -> Result<Vec<u8>> {
        if self.cached_reads == 0 || self.snapshot(request.id, read.point, read.member).is_err() {
            self.fetch_state(request).await?;
        }
        self.cached_reads -= 1;
        let disk = self.snapshot(request.id, read.point, read.member)?;
        let blocks = BlockSet::decode(&read.blocks, 0..disk.block_count())?;
        ensure(blocks.count() <= BATCH_BLOCKS_MAX, "number of blocks")?;
        ensure(
            [0, blocks.count() as usize * HASH_BYTES].contains(&read.hashes.len()),
            "number of hashes",
        )?;
        let data = match disk.read(&blocks).await {
            Err(error) if error.code == Code::PointDamaged && self.tuning.planted.is(Planted::MirrorLostAsZeroes) => {
                vec![0; blocks.count() as usize * BLOCK_BYTES]
            }
            data => data?,
        };
        Ok(batch::encode(&data, &read.hashes))
    }
}
