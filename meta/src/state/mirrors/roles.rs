//! Promotes and demotes this cluster's side of a mirror.

use cairn_api::Code;
use cairn_api::limits::MIRROR_POINTS_MAX;
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use super::settings::default_size_limit;
use super::{Mirror, MirrorRef, MirrorRole, Point, Ticket};
use crate::state::codec::record;
use crate::state::events::EventDetails;
use crate::state::history::{RequestId, utc_stamp};
use crate::state::model::State;
use crate::state::{Outcome, Refusal};

/// Name reported to a guest as the party that took its volume when the volume became a follower.
const TAKER: &str = "the volume's mirror";

record! {
    /// Command that withdraws an offer that is not taken, or else opens a ticket, or with `force` makes this side the
    /// primary at its last point. Does nothing at a primary.
    #[derive(Default)]
    pub struct PromoteMirror {
        pub mirror: MirrorRef,
        pub request: RequestId,
        /// The mirror's epoch as the operator read it.
        pub epoch: u64,
        pub force: bool,
    }
}

record! {
    /// Command that makes this side the follower, and keeps its state in snapshots (MR10).
    #[derive(Default)]
    pub struct DemoteMirror {
        pub mirror: MirrorRef,
        pub request: RequestId,
        /// The mirror's epoch as the operator read it.
        pub epoch: u64,
    }
}

record! {
    /// Command that ends a follower's round, so that its volumes come to rest for a promotion or a deletion.
    pub struct FenceMirror {
        pub mirror: MirrorRef,
    }
}

impl State {
    /// Returns the command that ends the round of mirror `name`, if one may be writing.
    pub fn due_fence(&self, name: &str) -> Option<FenceMirror> {
        let mirror = self.mirrors.by_name.get(name)?;
        mirror.claim.as_ref()?.is_writing.then(|| FenceMirror {
            mirror: mirror.to_ref(),
        })
    }

    pub(in crate::state) fn fence_mirror(&mut self, time_ms: u64, command: &FenceMirror) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            state.fence_round(mirror);
            Ok(())
        })
    }

    pub(in crate::state) fn promote_mirror(
        &mut self,
        time_ms: u64,
        command: &PromoteMirror,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            if mirror.is_retry(command.request) || mirror.role == MirrorRole::Primary {
                return Ok(());
            }
            mirror.check_epoch(command.epoch)?;
            if let Some(offer) = mirror.offer.filter(|it| !it.is_taken) {
                mirror.refused_ticket = Some(offer.ticket);
                state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::SwitchoverEnded { mirror });
                return state.become_primary(time_ms, mirror);
            }
            if mirror.role == MirrorRole::Follower || state.mirror_members(mirror).any(|(_, it)| it.is_follower()) {
                state.complete_point(mirror)?;
            }
            if command.force {
                state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorPromoted {
                    mirror,
                    is_forced: true,
                });
                return state.become_primary(time_ms, mirror);
            }
            state.open_ticket(time_ms, mirror)
        })
    }

    fn open_ticket(&mut self, time_ms: u64, mirror: &mut Mirror) -> Result<(), Refusal> {
        if mirror.role == MirrorRole::Recovered {
            let message = format!(
                "the metadata of mirror `{}` was recovered: run `cairn mirror demote` if the peer is the primary, or \
                 else promote with --force",
                mirror.name
            );
            return Err(Refusal::new(Code::SwitchoverRefused, message));
        }
        if mirror.ticket.is_none() {
            mirror.check_nothing_skipped()?;
            mirror.churn = Default::default();
            // Every later round knows the ticket, so any point that it begins is the peer's offer.
            self.fence_round(mirror);
            mirror.ticket = Some(Ticket {
                id: self.derive_id(time_ms, mirror, 0),
                opened_ms: time_ms,
                has_offer: false,
            });
            self.log_mirror_event(time_ms, mirror, |mirror| EventDetails::SwitchoverBegan { mirror });
        }
        Ok(())
    }

    /// Returns the point to which a promotion returns the members that follow.
    ///
    /// # Errors
    /// `switchover-refused` if there is none, or if a recovery has found only a part of it.
    pub fn complete_point(&self, mirror: &Mirror) -> Result<Point, Refusal> {
        let current = self.mirror_members(mirror).filter(|(_, it)| !it.is_retired());
        let lasts = Vec::from_iter(current.filter_map(|(key, it)| Some((key, it.last_point()?))));
        // A recovery may find a change of the role in only some descriptors. No round has written to the other members.
        let writable = self.mirror_members(mirror).filter(|(_, it)| !it.is_follower()).count();
        let complete = lasts.first().map(|(_, first)| first).filter(|first| {
            first.id != 0
                && lasts.iter().all(|(_, it)| it.id == first.id)
                && lasts.len() + writable >= first.volumes as usize
        });
        if let Some(first) = complete {
            let layers = lasts.iter().map(|(key, it)| (*key, it.layer)).collect();
            return Ok(Point {
                id: first.id,
                taken_ms: first.taken_ms,
                layers,
                ..Point::default()
            });
        }
        let empty = mirror.points.last().filter(|it| it.layers.is_empty());
        if let Some(point) = empty.filter(|_| mirror.role == MirrorRole::Follower) {
            return Ok(point.clone());
        }
        let advice = match mirror.role {
            MirrorRole::Primary => "run this at the follower",
            MirrorRole::Follower => "wait for a round to finish",
            MirrorRole::Recovered => {
                "`cairn mirror demote` fetches one from the peer, and `cairn mirror delete` releases each volume at \
                 its own last point"
            }
        };
        let message = format!("this side of mirror `{}` has no complete point: {advice}", mirror.name);
        Err(Refusal::new(Code::SwitchoverRefused, message))
    }

    pub(super) fn become_primary(&mut self, time_ms: u64, mirror: &mut Mirror) -> Result<(), Refusal> {
        self.fence_round(mirror);
        for (key, id) in mirror.members.clone() {
            let volume = &self.volumes[&id];
            let is_retired = volume.is_retired() && !self.is_left_behind(mirror, &mirror.skipped, key);
            if is_retired || (volume.is_follower() && volume.last_point().is_none()) {
                self.release_member(time_ms, mirror, id)?;
            } else {
                self.return_to_last_point(time_ms, mirror, id)?;
                let member = self.member_mut(id).membership_mut();
                member.is_retired = false;
                member.is_skipped = false;
                member.absent_name = None;
                member.last = None;
                member.fallback = None;
            }
        }
        self.set_role(mirror, MirrorRole::Primary);
        Ok(())
    }

    /// Rolls the follower's volume `id` back to its last point, if a round may have changed it since (MR5).
    pub(super) fn return_to_last_point(&mut self, time_ms: u64, mirror: &Mirror, id: VolumeId) -> Result<(), Refusal> {
        let is_skipped = self.planted.is(Planted::MirrorNoRollback);
        let volume = self.member_mut(id);
        let Some(last) = volume.last_point().filter(|_| volume.is_follower() && !is_skipped) else {
            return Ok(());
        };
        if volume.may_differ_from(volume.snapshot(last.layer)?) {
            // The role is only as recent as the descriptor that was found, so the contents stay for a day.
            if mirror.role == MirrorRole::Recovered {
                volume.take_point_at_rest(&format!("undone-{}", utc_stamp(time_ms)), time_ms)?;
            }
            volume.return_to_point(last.layer)?;
            self.reindex_volume(id);
        }
        Ok(())
    }

    pub(in crate::state) fn demote_mirror(&mut self, time_ms: u64, command: &DemoteMirror) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            if mirror.is_retry(command.request) {
                return Ok(());
            }
            if mirror.role != MirrorRole::Follower {
                mirror.check_epoch(command.epoch)?;
                state.take_final_point(time_ms, mirror)?;
                state.keep_unreplicated(mirror);
                state.set_role(mirror, MirrorRole::Follower);
                // A recovered follower keeps its last point until the next round.
                mirror.skipped = state.skipped_from_members(mirror);
                state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorDemoted {
                    mirror,
                    is_offer: false,
                });
            }
            mirror.sync = Some((mirror.generation, time_ms));
            Ok(())
        })
    }

    /// Takes a point of the members that take guests, and returns its id. Fails if a guest uses one (MR7, MR10).
    pub(super) fn take_final_point(&mut self, time_ms: u64, mirror: &mut Mirror) -> Result<u64, Refusal> {
        let mut writable = mirror.members.clone();
        writable.retain(|_, id| !self.volumes[&*id].is_follower());
        for id in writable.values() {
            self.check_no_initiators(*id)?;
            let volume = self.member_mut(*id);
            if !volume.is_evicted() {
                volume.check_unused(&format!(", or evict it with `cairn volume evict {}`", volume.name))?;
            }
            volume.check_no_import(None)?;
            // A guest that has only read the volume must not continue with what it has cached.
            volume.guests.take_disk(TAKER, time_ms);
        }
        let id = self.derive_id(time_ms, mirror, 0);
        let mut point = Point {
            id,
            taken_ms: time_ms,
            ..Point::default()
        };
        self.take_last_point(&mut point, &writable, true)?;
        if !writable.is_empty() {
            mirror.points.truncate(MIRROR_POINTS_MAX - 1);
            mirror.points.push(point);
        }
        // Growth at this side is trusted.
        let total_bytes = self.mirror_bytes(mirror);
        if total_bytes > mirror.settings.max_size_bytes {
            mirror.settings.max_size_bytes = default_size_limit(total_bytes);
        }
        Ok(id)
    }

    pub(super) fn set_role(&mut self, mirror: &mut Mirror, role: MirrorRole) {
        self.fence_round(mirror);
        mirror.role = role;
        mirror.epoch += 1;
        mirror.incoming = None;
        mirror.skipped.clear();
        mirror.incoming_policy = None;
        mirror.sync = None;
        mirror.ticket = None;
        mirror.offer = None;
        for id in mirror.members.values().filter(|_| role != MirrorRole::Recovered) {
            let volume = self.member_mut(*id);
            volume.membership_mut().is_follower = role == MirrorRole::Follower;
            volume.revise_urgently();
        }
    }
}
