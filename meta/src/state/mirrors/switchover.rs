//! The steps of a switchover after its ticket was opened (MR7 to MR9, MR12).

use cairn_api::Code;
use cairn_proto::planted::Planted;

use super::points::HANDOVER_PREFIX;
use super::{Mirror, MirrorRef, MirrorRole, Offer, RoundRef};
use crate::limits::MIRROR_TICKET_MS;
use crate::state::codec::record;
use crate::state::events::EventDetails;
use crate::state::model::State;
use crate::state::{Outcome, Refusal};

record! {
    /// Command that makes a primary without guests the follower, and offers its last point for the peer's ticket.
    pub struct MakeOffer {
        pub mirror: MirrorRef,
        pub ticket: u64,
        /// This side's [`Mirror::offer_epoch`] as the peer read it (MR12).
        pub epoch: u64,
    }
}

record! {
    /// Command that records that the peer has the offered point, after which the offer can't be withdrawn (MR8).
    pub struct TakeOffer {
        pub mirror: MirrorRef,
        pub ticket: u64,
        pub point: u64,
    }
}

record! {
    /// Command that makes a follower the primary, if the ticket is open and the point is its last one (MR9).
    pub struct FinishSwitchover {
        pub round: RoundRef,
        pub ticket: u64,
        pub point: u64,
    }
}

record! {
    /// Command that closes a ticket which the peer has refused, or which has expired (MR12). Idempotent.
    pub struct CloseTicket {
        pub round: RoundRef,
        pub ticket: u64,
    }
}

impl Mirror {
    /// Returns whether the offer for the open ticket is committed here, so that the peer may consider it taken.
    pub(super) fn has_copied_offer(&self) -> bool {
        self.ticket.is_some_and(|it| it.has_offer) && self.incoming.is_none()
    }

    fn refuse_switchover(&self, reason: &str) -> Refusal {
        let message = format!("{reason}: see `cairn mirror show {}` in both clusters", self.name);
        Refusal::new(Code::SwitchoverRefused, message)
    }
}

impl State {
    pub(in crate::state) fn make_offer(&mut self, time_ms: u64, command: &MakeOffer) -> Result<Outcome, Refusal> {
        let ticket = command.ticket;
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            if mirror.offer.is_some_and(|it| it.ticket == ticket) {
                return Ok(());
            }
            if mirror.refused_ticket == Some(ticket) {
                return Err(mirror.refuse_switchover("an operator has withdrawn the offer"));
            }
            if !state.planted.is(Planted::MirrorAnyEpoch) {
                mirror.check_epoch(command.epoch.wrapping_sub(mirror.points_taken))?;
            }
            if let Some(offer) = mirror.offer.as_mut().filter(|it| !it.is_taken) {
                offer.ticket = ticket;
                mirror.epoch += 1;
                return Ok(());
            }
            state.add_selected(time_ms, mirror)?;
            if mirror.role != MirrorRole::Primary {
                return Err(mirror.refuse_switchover("only a primary can hand over"));
            }
            if mirror.members.is_empty() {
                let message = format!(
                    "mirror `{}` has no volumes to hand over: promote it with --force, which loses nothing",
                    mirror.name
                );
                return Err(Refusal::new(Code::SwitchoverRefused, message));
            }
            let point = state.take_final_point(time_ms, mirror)?;
            if !state.planted.is(Planted::MirrorOfferBeforeClose) {
                state.set_role(mirror, MirrorRole::Follower);
            }
            mirror.offer = Some(Offer {
                ticket,
                point,
                is_taken: false,
            });
            state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorDemoted {
                mirror,
                is_offer: true,
            });
            Ok(())
        })
    }

    pub(in crate::state) fn take_offer(&mut self, time_ms: u64, command: &TakeOffer) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            let offer = mirror
                .offer
                .filter(|it| (it.ticket, it.point) == (command.ticket, command.point));
            let offer = offer.ok_or_else(|| mirror.refuse_switchover("the offer was withdrawn"))?;
            if state.planted.is(Planted::MirrorOfferBeforeClose) {
                state.set_role(mirror, MirrorRole::Follower);
            }
            mirror.offer = Some(Offer {
                is_taken: true,
                ..offer
            });
            mirror.replicated = mirror.points.last().map(|it| (it.id, it.taken_ms));
            for id in mirror.members.values().filter(|_| !offer.is_taken) {
                let volume = state.member_mut(*id);
                volume.keep_last_point_as(HANDOVER_PREFIX);
                volume
                    .membership_mut()
                    .last
                    .iter_mut()
                    .for_each(|last| last.is_unreplicated = false);
                volume.revise();
            }
            Ok(())
        })
    }

    pub(in crate::state) fn finish_switchover(
        &mut self,
        time_ms: u64,
        command: &FinishSwitchover,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            if mirror.role == MirrorRole::Primary {
                return Ok(());
            }
            if !state.planted.is(Planted::MirrorAnyTicket) {
                state.check_round(mirror, &command.round)?;
                if mirror.ticket.is_none_or(|it| it.id != command.ticket)
                    || state.complete_point(mirror)?.id != command.point
                {
                    return Err(mirror.refuse_switchover("the switchover has ended"));
                }
            }
            state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorPromoted {
                mirror,
                is_forced: false,
            });
            state.become_primary(time_ms, mirror)
        })
    }

    /// Returns the command that closes the ticket of mirror `name`, if no offer has arrived by the Unix time `now_ms`.
    pub fn due_ticket_expiry(&self, name: &str, now_ms: u64) -> Option<CloseTicket> {
        let mirror = self.mirrors.by_name.get(name)?;
        let ticket = mirror
            .ticket
            .filter(|it| !it.has_offer && it.opened_ms.abs_diff(now_ms) >= MIRROR_TICKET_MS)?;
        Some(CloseTicket {
            round: RoundRef {
                mirror: mirror.to_ref(),
                generation: mirror.generation,
            },
            ticket: ticket.id,
        })
    }

    pub(in crate::state) fn close_ticket(&mut self, time_ms: u64, command: &CloseTicket) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            if mirror.ticket.take_if(|it| it.id == command.ticket).is_some() {
                state.check_round(mirror, &command.round)?;
                // A round that still knows the ticket must not copy and take an offer that it can no longer use.
                state.fence_round(mirror);
                state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::SwitchoverEnded { mirror });
            }
            Ok(())
        })
    }
}
