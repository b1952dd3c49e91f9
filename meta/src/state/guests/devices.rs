//! Decides whether a guest that uses a volume as a block device is granted the volume, and evicts guests. A new block
//! device never takes a volume from a live guest (D7), but may read alongside one as its live-migration target (D8). An
//! operator may evict any guest.

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::guests::{Claim, ClaimKind, Verdict};
use cairn_proto::ids::GuestTurn;

use super::{Guests, LastClaim};
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

/// Text by which user-facing messages refer to a VM that is the target of a live migration and waits to take over the
/// volume.
pub(super) const FOLLOWER: &str = "the target of a live migration";

record! {
    /// Command that forcibly takes a volume away from the VM that uses it. A storage node may then attach the volume,
    /// which fences the client that was writing for that VM.
    pub struct EvictVolume {
        /// The volume whose guest is evicted.
        pub volume: VolumeRef,
        /// Ownership sequence number that identifies the VM to evict. The command is refused if another VM has been
        /// granted the volume since.
        pub turn: GuestTurn,
    }
}

impl Guests {
    /// Returns whether a guest has the volume, or the target of a live migration is waiting to take it over.
    pub fn is_taken(&self) -> bool {
        self.guest.is_some() || self.has_follower()
    }

    pub(super) fn has_follower(&self) -> bool {
        self.lost.iter().any(|loser| loser.follows)
    }

    /// Returns whether the volume is about to pass to a follower of the claiming device's family. That device can
    /// follow it only afterwards, because the grant ends all other followers.
    pub(crate) fn is_passing_to_kin(&self, claim: &Claim) -> bool {
        let family = claim.guest.family;
        self.guest.is_none() && self.has_follower() && family.is_some() && family == self.last_family
    }

    pub(super) fn decide_device_claim(&mut self, time_ms: u64, claim: &Claim, is_dead: bool) -> Verdict {
        let name = claim.guest.name;
        match self.lost.iter().find(|loser| loser.name == name) {
            Some(loser) if !loser.follows => Verdict::Lost(loser.describe(time_ms)),
            Some(_) if claim.kind != ClaimKind::Follow && self.guest.is_some() => Verdict::Following,
            Some(_) => self.grant(time_ms, claim),
            None if self.name() == Some(name) => self.grant(time_ms, claim),
            None if claim.kind == ClaimKind::Plug => self.plug(time_ms, claim, is_dead),
            // The name was pushed out of `lost`, or this claim arrives after the guest's disconnect notice.
            None => Verdict::Lost("the metadata servers no longer have a record of this guest".to_string()),
        }
    }

    fn plug(&mut self, time_ms: u64, claim: &Claim, is_dead: bool) -> Verdict {
        let family = claim.guest.family;
        let is_kin = family.is_some() && family == self.last_family;
        // A family that has lost the volume gets no new device. Otherwise:
        //
        // 1. A VM loses its disk.
        // 2. The new guest writes, and disconnects.
        // 3. The old VM is migrated before it notices.
        // 4. Its migration target finds the disk vacant.
        if family.is_some()
            && !is_kin
            && let Some(loser) = self.lost.iter().rfind(|loser| loser.family == family)
        {
            return Verdict::Lost(loser.describe(time_ms));
        }
        if is_dead || !self.is_taken() {
            return self.grant(time_ms, claim);
        }
        let Some(description) = self.guest.as_ref().map(|owner| owner.guest.description.clone()) else {
            return Verdict::Busy(FOLLOWER.to_string());
        };
        if is_kin
            && let Some(follower) = self.record_lost(claim.guest.name, LastClaim::of(claim), &description, time_ms)
        {
            (follower.follows, follower.family) = (true, family);
            coverage::hit(Mark::DeviceFollowsGuest);
            return Verdict::Following;
        }
        coverage::hit(Mark::NewDeviceRefused);
        Verdict::Busy(description)
    }
}

impl Volume {
    /// Returns whether the volume is attached by the export process that serves its current VM, or may be as far as is
    /// known after a metadata recovery. Only that process is evidence that the VM is alive; a client that merely reads
    /// the volume, for example for a backup, is not.
    pub(crate) fn is_guest_held(&self) -> bool {
        let holder = self.holder.as_ref().filter(|holder| !holder.repair_worker);
        self.guests.guest.as_ref().is_some_and(|owner| {
            let is_unknown = owner.last == LastClaim::default();
            holder.map_or(is_unknown && self.unclaimed, |holder| {
                is_unknown || holder.client == owner.last.run
            })
        })
    }

    /// Takes the volume from the VM that uses it and records that VM as having lost it. Also allows a storage node to
    /// attach the volume, which fences the client that was writing for the VM.
    pub(crate) fn evict(&mut self, by: &str, time_ms: u64) {
        self.guests.take_disk(by, time_ms);
        self.history.evicted = Some(self.guests.turn);
        self.revise();
    }
}

impl State {
    pub(in crate::state) fn evict_volume(&mut self, time_ms: u64, command: &EvictVolume) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find_live(&command.volume)?;
        let holder = volume
            .holder
            .as_ref()
            .filter(|it| !it.repair_worker && !volume.is_evicted());
        let is_unused = holder.is_none() && !volume.guests.is_taken();
        if is_unused && self.check_all_denied(id).is_ok() {
            return Ok(Outcome::Volume(id, volume.clone()));
        }
        if command.turn != volume.guests.turn {
            let description = format!(
                "another guest has opened volume `{}` since this request was made: check the volume and try again",
                volume.name
            );
            return Err(Refusal::new(Code::StaleGeneration, description));
        }
        let guest = volume.guests.guest.as_ref().map(|owner| &owner.guest.description);
        let guest = guest.or(holder.map(|it| &it.address)).cloned();
        self.deny_initiators(time_ms, id, None);
        if is_unused {
            return Ok(self.outcome_of(id));
        }
        let (_, volume) = self.find_mut(&command.volume)?;
        volume.evict("`cairn volume evict`", time_ms);
        // Devices must store the new descriptor promptly, or a metadata recovery could give the volume back to the
        // evicted guest.
        volume.revise_urgently();
        let volume = volume.clone();
        self.log_event(Event::new(time_ms, EventDetails::GuestEvicted { guest }).of_volume(id, &volume.name));
        Ok(Outcome::Volume(id, volume))
    }
}
