//! The steps of a round and of a switchover, as the follower's mover performs them.

use cairn_api::Code;
use cairn_api::admin::MirrorRole;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{GetMirrorStateRequest, MirrorState, PeerMirror, PeerOffer, StepMirrorRequest};
use cairn_backup::{Phase, Progress};
use cairn_proto::planted::Planted;

use crate::copy::PointCopy;
use crate::local_disk::LocalDisk;
use crate::peer::{Peer, readable_point};
use crate::{Error, Link, Result, Site, Tuning};

/// One attempt to bring a follower up to date, and to promote it if its ticket is open.
pub struct Round<'a> {
    pub(crate) site: &'a dyn Site,
    pub(crate) peer: Peer<'a>,
    pub(crate) progress: &'a Progress,
    pub(crate) tuning: Tuning,
    /// The generation of the mirror under which this round's steps are valid (MR6).
    generation: u64,
}

impl<'a> Round<'a> {
    /// Prepares a round of `mirror`, whose other side is in the cluster named `peer`. The round reports in `progress`
    /// its position within the total size of the volumes.
    pub fn new(site: &'a dyn Site, link: &'a dyn Link, peer: &'a str, mirror: &'a str, progress: &'a Progress) -> Self {
        Round {
            site,
            peer: Peer {
                link,
                name: peer,
                mirror,
                mirror_id: 0,
            },
            progress,
            tuning: Tuning::default(),
            generation: 0,
        }
    }

    /// Replaces the default tuning.
    #[must_use]
    pub fn with_tuning(self, tuning: Tuning) -> Self {
        Round { tuning, ..self }
    }

    /// Runs the round. Does nothing if the local side is not a follower.
    ///
    /// # Errors
    /// The first error of the site, the link or the peer. Nothing is retried: the next round resumes at the cursor.
    pub async fn run(mut self) -> Result<()> {
        let request = GetMirrorStateRequest {
            mirror: self.peer.mirror.to_string(),
            peer: self.peer.name.to_string(),
        };
        let before = self.site.state(request).await?;
        let Some(own) = before.public.filter(|own| own.role() == MirrorRole::Follower) else {
            return Ok(());
        };
        self.peer.mirror_id = own.id;
        self.generation = before.generation;
        let described = self.peer.describe().await?;
        let foreign_offer = described.offer.filter(|_| self.has_bug(Planted::MirrorAnyOffer));
        if described.role() != MirrorRole::Primary && before.ticket.is_none() && foreign_offer.is_none() {
            return Err(self.no_primary());
        }
        let state = self.step(Step::Claim(self.site.client().await?.to_string())).await?;
        self.generation = state.generation;
        self.release_garbage(&state, &described).await?;
        match (state.ticket, foreign_offer) {
            (Some(ticket), _) => self.switch_over(&state, described, ticket).await,
            (None, Some(offer)) => self.transfer(&described, offer.point).await.map(drop),
            (None, None) => self.follow(&state, &described).await,
        }
    }

    /// Releases the points that earlier rounds have left at the peer. `described` must be older than the claim.
    async fn release_garbage(&self, state: &MirrorState, described: &PeerMirror) -> Result<()> {
        let incoming = state.incoming.and_then(|it| readable_point(described, it.id));
        let needed = Vec::from_iter(local_points(state).chain(incoming.map(|it| it.id)));
        let garbage = points_except(described, &needed);
        if garbage.is_empty() || described.role() != MirrorRole::Primary {
            return Ok(());
        }
        self.peer.release(garbage, Some(state)).await
    }

    async fn follow(&self, state: &MirrorState, described: &PeerMirror) -> Result<()> {
        if described.role() != MirrorRole::Primary {
            return Err(self.no_primary());
        }
        let (source, point) = match state.incoming.and_then(|it| readable_point(described, it.id)) {
            Some(interrupted) => (described.clone(), interrupted.id),
            None => self.peer.take_point().await?,
        };
        // Not those of `source`: a point that is newer than the claim may belong to a later round.
        let mut older = points_except(described, &[point]);
        if self.has_bug(Planted::MirrorEarlyRelease) {
            self.peer.release(older.clone(), None).await?;
        }
        match self.transfer(&source, point).await {
            Ok(committed) => {
                // The follower may keep an older point for a member that it has skipped (MR20).
                older.retain(|id| local_points(&committed).all(|own| own != *id));
                // The point is safe even if this request fails, and the next round repeats it.
                let _ = self.peer.release(older, Some(&committed)).await;
                Ok(())
            }
            // A newer point may have the block rewritten (MR15), or may be smaller (MR23).
            Err(error) if matches!(error.code, Code::PointDamaged | Code::NoSpace) => {
                self.peer.release(vec![point], None).await?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    async fn switch_over(&self, state: &MirrorState, described: PeerMirror, ticket: u64) -> Result<()> {
        if described.role() == MirrorRole::Primary
            && let Err(error) = self.check_keys(state).await
        {
            if error.code == Code::KeyUnavailable {
                self.step(Step::CloseTicket(ticket)).await?;
            }
            return Err(error);
        }
        let step = match self.obtain_offer(state, described, ticket).await {
            Ok(offer) => Step::Promote(offer),
            Err(error) if self.has_bug(Planted::MirrorTicketKept) => return Err(error),
            Err(refusal) if matches!(refusal.code, Code::VolumeAttached | Code::SwitchoverRefused) => {
                self.step(Step::CloseTicket(ticket)).await?;
                return Err(refusal);
            }
            Err(error) => return Err(error),
        };
        self.step(step).await.map(drop)
    }

    /// Opens the last point of each encrypted member, so that a missing key shows while the peer is still the primary.
    async fn check_keys(&self, state: &MirrorState) -> Result<()> {
        let Some(point) = state.public.as_ref().and_then(|own| own.points.last()) else {
            return Ok(());
        };
        for volume in point.volumes.iter().filter(|it| it.encrypted) {
            if let Some(member) = state.members.get(&volume.key)
                && let Some(snapshot) = member.snapshots.get(&point.id)
            {
                let disk = LocalDisk::new(self.site, member, Some(snapshot.clone()), volume.size_bytes);
                disk.list(None, 0..1, 1).await?;
            }
        }
        Ok(())
    }

    /// Performs steps 2 to 4 of a switchover, and returns the offer that the peer can no longer withdraw.
    async fn obtain_offer(&self, state: &MirrorState, mut source: PeerMirror, ticket: u64) -> Result<PeerOffer> {
        let is_own = |offer: &PeerOffer| offer.ticket == ticket || self.has_bug(Planted::MirrorAnyOffer);
        if source.offer.filter(is_own).is_none() {
            source = self.peer.make_offer(ticket, source.epoch).await?;
        }
        let offer = source.offer.filter(is_own).ok_or_else(|| self.peer_changed())?;
        let point = match local_points(state).next_back() {
            Some(last) if last == offer.point || self.has_bug(Planted::MirrorLastPointSkipped) => last,
            _ => self.transfer(&source, offer.point).await.map(|_| offer.point)?,
        };
        if !self.has_bug(Planted::MirrorOfferNotTaken) {
            self.peer.take_offer(offer).await?;
        }
        Ok(PeerOffer { ticket, point })
    }

    /// Copies the point `id` of `source`, and commits it. Returns the local state after the commit.
    async fn transfer(&self, source: &PeerMirror, id: u64) -> Result<MirrorState> {
        let point = readable_point(source, id).ok_or_else(|| self.peer_changed())?;
        let state = self.step(Step::BeginPoint(point.clone())).await?;
        PointCopy::new(self, &state, source, point).run().await?;
        let total_bytes = self.progress.get().total_bytes;
        self.progress.enter(Phase::Committing, total_bytes, total_bytes);
        self.site.close().await;
        self.step(Step::CommitPoint(id)).await
    }

    pub(crate) async fn step(&self, step: Step) -> Result<MirrorState> {
        let request = StepMirrorRequest {
            mirror: self.peer.mirror.to_string(),
            peer: self.peer.name.to_string(),
            id: self.peer.mirror_id,
            generation: self.generation,
            step: Some(step),
        };
        // The leader reads the state after the step, when another round may have claimed the mirror already.
        let generation_max = self.generation + u64::from(matches!(request.step, Some(Step::Claim(_))));
        let is_last = matches!(
            request.step,
            Some(Step::Promote(_) | Step::CloseTicket(_) | Step::CommitPoint(_))
        );
        let state = self.site.step(request).await?.state.unwrap_or_default();
        if state.generation > generation_max && !is_last {
            return Err(Error::new(
                Code::StaleGeneration,
                "another round or a promotion has replaced this round",
            ));
        }
        Ok(state)
    }

    pub(crate) fn has_bug(&self, bug: Planted) -> bool {
        self.tuning.planted.is(bug)
    }

    fn no_primary(&self) -> Error {
        let Peer { name, mirror, .. } = self.peer;
        let message =
            format!("peer `{name}` is not the primary either: see `cairn mirror show {mirror}` on both sides");
        Error::new(Code::NotPrimary, message)
    }

    fn peer_changed(&self) -> Error {
        Error::new(
            Code::Busy,
            format!("peer `{}` no longer has the point of this round", self.peer.name),
        )
    }
}

/// Returns the ids of the local points, oldest first.
pub(crate) fn local_points(state: &MirrorState) -> impl DoubleEndedIterator<Item = u64> {
    state.public.iter().flat_map(|own| &own.points).map(|point| point.id)
}

fn points_except(mirror: &PeerMirror, kept: &[u64]) -> Vec<u64> {
    mirror
        .points
        .iter()
        .map(|point| point.id)
        .filter(|id| !kept.contains(id))
        .collect()
}
