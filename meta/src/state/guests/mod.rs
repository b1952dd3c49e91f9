//! Ensures that only one guest (one start of a VM or tool) uses a volume at a time. Tracks the current guest and the
//! guests that have lost the volume. See `proto/RULES.md`, D1 to D12.

mod arbitration;
mod devices;
mod late;
#[cfg(test)]
mod tests;

use cairn_api::Code;
use cairn_proto::codec::DecodeError;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Ruling, Verdict};
use cairn_proto::ids::{
    ClaimNumber, ClientId, ClusterIncarnation, ExportId, Family, Generation, GuestName, GuestTurn, RingPosition,
    VolumeId,
};
use cairn_proto::limits::{GUEST_MESSAGE_BYTES_MAX, LOST_GUESTS_MAX};

pub use self::arbitration::{ArbitrateClaim, Liveness};
pub use self::devices::EvictVolume;
use self::devices::FOLLOWER;
use super::Refusal;
use super::codec::{self, Decoder, Encoder, fields, record};
use super::command::{Attach, VolumeRef};
use super::events::{Event, EventCause, EventDetails};
use super::model::{State, Volume};

record! {
    /// Per-volume record of which VM may use the volume, and of the VMs from which it was taken away and that must not
    /// write to it again.
    #[derive(Default)]
    pub struct Guests {
        /// Whether the volume is shared: all VMs that one export process serves may write to it. Individual VMs are not
        /// tracked while this is set.
        pub shared: bool,
        /// Sequence number of the volume's ownership, which increases each time the volume is granted to a VM. Used to
        /// reject requests made for an earlier owner.
        pub turn: GuestTurn,
        /// The guest that currently uses the volume, or that may reconnect to it.
        pub guest: Option<CurrentGuest>,
        /// The last [`LOST_GUESTS_MAX`] VMs that are known to the volume but do not own it: VMs from which it was taken
        /// away, VMs that only read it, and targets of a live migration of its owner. Oldest first.
        pub lost: Vec<LostGuest>,
        /// Position at which the last VM's vhost-user request queues stopped. The target of a live migration gets the
        /// volume only if its queues start at this position (D6). Cleared when the volume is next granted to a VM.
        pub handover: Option<RingPosition>,
        /// Id of the last VM that owned the volume, in a form that stays the same across live migrations. Kept after
        /// that VM has disconnected, to recognise its migration target (D8).
        pub last_family: Option<Family>,
        /// Whether a storage node has taken the volume over for repair because the VM that owned it was considered
        /// dead. If so, a new block device may take the volume without waiting out the timeout for a dead VM a second
        /// time (rule D7).
        pub is_displaced: bool,
    }
}

record! {
    /// Identifies the most recently decided request to use the volume on behalf of a VM, by the requesting process and
    /// its request number. All zeroes after a metadata recovery.
    #[derive(Copy, Default)]
    pub struct LastClaim {
        /// Client id of the export process that requested the volume for the VM. The id changes when that process
        /// restarts.
        pub run: ClientId,
        /// Sequence number of the request to use the volume, among all such requests that the same export process has
        /// made for its VMs.
        pub number: ClaimNumber,
    }
}

record! {
    /// The guest that currently has the right to use a volume.
    pub struct CurrentGuest {
        /// Identity and description of the guest.
        pub guest: Guest,
        /// Identifies the request by which this VM was last granted the volume.
        pub last: LastClaim,
    }
}

record! {
    /// Record of a VM that must not simply write to a volume, because the volume was taken away from it or because it
    /// may only read for now.
    pub struct LostGuest {
        /// Unique name of the guest.
        pub name: GuestName,
        /// Identifies the most recent request to use the volume that was made for this VM, and thereby the export
        /// process that last served the VM.
        pub last: LastClaim,
        /// Whether this VM only reads the volume while another VM owns it. Such a reader may take over the volume with
        /// its first write if nothing was written since its first read. Only the export process that served those
        /// reads, recorded in `last`, can know that (D5).
        pub is_side_reader: bool,
        /// The volume's ownership sequence number when this VM began to read it, if the VM's export process was serving
        /// no other VM on the volume at that time. While the number is unchanged, no VM can have written, so any export
        /// process may serve this reader, even after a restart.
        pub quiet_turn: Option<GuestTurn>,
        /// Whether this guest is the target of a live migration of the volume's last guest. It may read, and takes over
        /// the volume with its first write. Any export process may serve it (D8).
        pub follows: bool,
        /// Id that this VM keeps across its live migrations, if it has one.
        pub family: Option<Family>,
        /// Human-readable description of who took or had the volume instead of this guest.
        pub to: String,
        /// Time at which the guest lost the volume, as the proposer's Unix time in milliseconds; 0 if unknown.
        pub time_ms: u64,
    }
}

impl LastClaim {
    pub(super) fn of(claim: &Claim) -> LastClaim {
        LastClaim {
            run: claim.run,
            number: claim.number,
        }
    }

    /// Returns whether `disconnect`, a notice that a VM has disconnected, ends the use of the volume that this request
    /// was granted (D2). A notice older than this request does not, because the VM has reconnected since.
    fn is_ended_by(self, disconnect: &Claim) -> bool {
        let is_later = self.run == disconnect.run && self.number < disconnect.number;
        is_later || disconnect.kind == ClaimKind::Exited || self == LastClaim::default()
    }
}

impl CurrentGuest {
    /// Returns whether the export that has sent `claim` serves this guest, or did so before its restart.
    pub(super) fn is_at_export_of(&self, claim: &Claim) -> bool {
        self.last.run == claim.run
            || (self.guest.export != ExportId::default() && self.guest.export == claim.guest.export)
    }
}

impl LostGuest {
    /// Returns whether this guest reads alongside the owner, and the sender of `claim` has served all its reads (D5).
    fn is_reader_of(&self, claim: &Claim) -> bool {
        self.is_side_reader && self.last.run == claim.run && self.last.number >= claim.known_since
    }

    fn describe(&self, time_ms: u64) -> String {
        let when = match self.time_ms {
            0 => "before the metadata was recovered".to_string(),
            then => format!("{} s ago", time_ms.saturating_sub(then) / 1000),
        };
        format!("the volume was taken over by {} {when}", self.to)
    }
}

impl Guests {
    /// Rebuilds the record of a volume's users after a metadata recovery, which knows only the names of the VM that
    /// owns the volume and of the VMs from which it was taken. The caller must then set the ownership sequence number,
    /// `turn`.
    pub fn of_names(shared: bool, name: Option<GuestName>, lost: &[GuestName]) -> Guests {
        let last = LastClaim::default();
        let guest = name.map(|name| Guest {
            name,
            description: "a guest from before the recovery".to_string(),
            ..Guest::default()
        });
        let mut guests = Guests {
            shared,
            guest: guest.map(|guest| CurrentGuest { guest, last }),
            ..Guests::default()
        };
        for name in lost {
            guests.record_lost(*name, last, "another guest", 0);
        }
        guests
    }

    /// Returns the name of the guest that uses the volume or may reconnect to it, if it has a name.
    pub fn name(&self) -> Option<GuestName> {
        self.named().map(|guest| guest.name)
    }

    /// Returns the VM that currently owns the volume, or `None` if there is none or it has no name.
    pub fn named(&self) -> Option<&Guest> {
        let guest = self.guest.as_ref().map(|owner| &owner.guest);
        guest.filter(|guest| guest.name != GuestName::NONE)
    }

    /// Returns the names of the guests that have lost the volume or may only read it (the `lost` list), oldest first.
    pub fn lost_names(&self) -> Vec<GuestName> {
        self.lost.iter().map(|loser| loser.name).collect()
    }

    pub(super) fn ruling(&self, verdict: Verdict, held: Option<Generation>) -> Ruling {
        Ruling {
            verdict,
            turn: self.turn,
            held,
            is_shared: self.shared,
            is_vacant: self.guest.is_none(),
        }
    }

    fn decide(&mut self, time_ms: u64, claim: &Claim, holds: bool, is_dead: bool) -> Verdict {
        let name = claim.guest.name;
        let last = LastClaim::of(claim);
        if claim.kind.is_leaving() {
            self.handle_disconnect(claim);
            return Verdict::NotGranted;
        }
        if self.guest.as_ref().is_some_and(|owner| owner.last == last) {
            // This is a retry: the first response was lost.
            return Verdict::Granted;
        }
        if claim.kind == ClaimKind::Query || claim.turn != self.turn || (claim.holds && !holds) {
            return Verdict::NotGranted;
        }
        if self.shared {
            self.next_turn();
            return Verdict::Granted;
        }
        if matches!(claim.kind, ClaimKind::Plug | ClaimKind::Resume | ClaimKind::Follow) {
            return self.decide_device_claim(time_ms, claim, is_dead);
        }
        if let Some(loser) = self.lost.iter_mut().find(|loser| loser.name == name) {
            let is_same_run = loser.last.run == claim.run;
            if is_same_run && loser.last.number > claim.number {
                return Verdict::NotGranted;
            }
            loser.is_side_reader = loser.is_reader_of(claim);
            loser.last = last;
            if !loser.is_side_reader && loser.quiet_turn != Some(self.turn) {
                coverage::hit(Mark::LostGuestRejected);
                return Verdict::Lost(loser.describe(time_ms));
            }
        }

        if self.is_migrated(claim) {
            if claim.rings != self.handover {
                coverage::hit(Mark::MigrationWithoutHandover);
                return self.refuse_migrated(time_ms, claim);
            }
        } else if self.reads_alongside(claim) {
            self.note_reader(time_ms, claim);
            return Verdict::ReadAlongside;
        }
        self.grant(time_ms, claim)
    }

    /// Returns whether `claim` only reads while another guest of the same export keeps the volume (D5).
    fn reads_alongside(&self, claim: &Claim) -> bool {
        let is_neighbour = |first: &Guest| first.name != claim.guest.name && first.export == claim.guest.export;
        claim.kind == ClaimKind::ReadAlongside
            || (claim.kind == ClaimKind::Read && self.named().is_some_and(is_neighbour))
    }

    fn grant(&mut self, time_ms: u64, claim: &Claim) -> Verdict {
        let guest = claim.guest.clone();
        let last = LastClaim::of(claim);
        self.lost.retain(|loser| loser.name != guest.name);
        match self.name() == Some(guest.name) {
            true => self.next_turn(),
            false => self.take_disk(&guest.description, time_ms),
        }
        self.last_family = guest.family;
        self.guest = Some(CurrentGuest { guest, last });
        Verdict::Granted
    }

    /// Handles an export's notice that a guest has disconnected (D2), or has stopped its I/O to hand the volume over to
    /// the target of a live migration (D6).
    pub(super) fn handle_disconnect(&mut self, claim: &Claim) {
        let name = claim.guest.name;
        let is_leaving = |owner: &CurrentGuest| owner.guest.name == name && owner.last.is_ended_by(claim);
        if self.guest.as_ref().is_some_and(is_leaving) {
            // A notice of process exit carries no ring position, and must not erase an earlier handover.
            self.handover = claim.rings.or(self.handover);
            self.is_displaced = false;
        }
        if claim.kind != ClaimKind::Handover {
            let left = self.guest.take_if(|owner| is_leaving(owner));
            coverage::hit_if(left.is_some(), Mark::DisconnectClearsName);
            self.lost
                .retain(|loser| loser.name != name || !loser.last.is_ended_by(claim));
        }
    }

    /// Returns whether the request `claim` is for an unknown VM whose virtio queues are already in use. Such a VM
    /// continues from another VM's memory, as after a live migration or the restore of a saved VM (D6).
    fn is_migrated(&self, claim: &Claim) -> bool {
        let owner = self.guest.iter().map(|owner| owner.guest.name);
        let mut known = owner.chain(self.lost.iter().map(|loser| loser.name));
        claim.rings.is_some() && !known.any(|name| name == claim.guest.name)
    }

    /// Refuses the volume to a migrated VM whose migration source has not handed it over at the matching position in
    /// its virtio queues (D6). Unless the VM may still wait for the handover, it is recorded as having lost the volume;
    /// otherwise it would take the volume when it reboots.
    fn refuse_migrated(&mut self, time_ms: u64, claim: &Claim) -> Verdict {
        if claim.may_wait {
            return Verdict::NotGranted;
        }
        let owner = self
            .named()
            .map_or("another guest", |owner| &owner.description)
            .to_string();
        self.record_lost(claim.guest.name, LastClaim::of(claim), &owner, time_ms);
        Verdict::Lost(
            "this guest was migrated or restored, but the source guest has not handed the volume over".to_string(),
        )
    }

    /// Records a guest that only reads while another guest has the volume (D5). The reader is added to `lost`, the list
    /// of guests that may not simply write, unless it is already listed.
    fn note_reader(&mut self, time_ms: u64, claim: &Claim) {
        let name = claim.guest.name;
        if self.lost.iter().any(|loser| loser.name == name) {
            return;
        }
        let first = self
            .named()
            .map_or("another guest", |first| &first.description)
            .to_string();
        let quiet_turn = (claim.kind == ClaimKind::Read).then_some(self.turn);
        if let Some(reader) = self.record_lost(name, LastClaim::of(claim), &first, time_ms) {
            (reader.is_side_reader, reader.quiet_turn) = (true, quiet_turn);
        }
    }

    /// Takes the volume from the VM that owns it, records that VM in the `lost` list so that it is refused from now on
    /// (D1), and increments the ownership sequence number, `turn`. Any live-migration targets of that VM lose the
    /// volume too (D8).
    pub(super) fn take_disk(&mut self, by: &str, time_ms: u64) {
        if let Some(owner) = self.guest.take()
            && let Some(loser) = self.record_lost(owner.guest.name, owner.last, by, time_ms)
        {
            loser.family = owner.guest.family;
        }
        for follower in self.lost.iter_mut().filter(|loser| loser.follows) {
            (follower.follows, follower.to, follower.time_ms) = (false, by.to_string(), time_ms);
        }
        self.last_family = None;
        self.next_turn();
    }

    pub(super) fn next_turn(&mut self) {
        self.turn = GuestTurn(self.turn.0.wrapping_add(1));
        (self.handover, self.is_displaced) = (None, false);
    }

    fn record_lost(&mut self, name: GuestName, last: LastClaim, to: &str, time_ms: u64) -> Option<&mut LostGuest> {
        if name == GuestName::NONE {
            return None;
        }
        self.guest.take_if(|owner| owner.guest.name == name);
        self.lost.retain(|loser| loser.name != name);
        if self.lost.len() >= LOST_GUESTS_MAX {
            // A flood of readers must not push out a guest that once had the volume.
            let reader = self.lost.iter().position(|loser| loser.is_side_reader);
            let are_many = self.lost.iter().filter(|loser| loser.is_side_reader).count() >= LOST_GUESTS_MAX / 2;
            self.lost.remove(reader.filter(|_| are_many).unwrap_or(0));
        }
        self.lost.push(LostGuest {
            name,
            last,
            is_side_reader: false,
            quiet_turn: None,
            follows: false,
            family: None,
            to: to.to_string(),
            time_ms,
        });
        self.lost.last_mut()
    }
}

impl Volume {
    /// Fails if a client holds the volume or a guest may reconnect to it. `advice` is appended to the error message.
    pub(super) fn check_unused(&self, advice: &str) -> Result<(), Refusal> {
        self.check_no_holder(None, advice)?;
        self.check_no_guest(advice)
    }

    /// Fails if any guest has the volume, even an anonymous one. A holder counts too, unless it is evicted or
    /// `ignores_holder` is set.
    pub(super) fn check_vacant(&self, ignores_holder: bool) -> Result<(), Refusal> {
        let advice = format!(", or evict it with `cairn volume evict {}`", self.name);
        match self.guests.is_taken() {
            true => Err(self.in_use(self.guests.describe_owner(), &advice)),
            false if ignores_holder || self.is_evicted() => Ok(()),
            false => self.check_no_holder(None, &advice),
        }
    }

    /// Returns the generation of the attachment, if `client` of the principal `by` is the holder.
    pub(super) fn generation_held_by(&self, client: ClientId, by: &str) -> Option<Generation> {
        let holder = self.holder.as_ref()?;
        (holder.client == client && holder.principal == by).then_some(holder.generation)
    }

    /// Fails if a VM that uses the volume, or the target of its live migration, may reconnect to the volume.
    fn check_no_guest(&self, advice: &str) -> Result<(), Refusal> {
        match self.guests.named() {
            Some(guest) => Err(self.in_use(
                &format!("{}, which has not disconnected cleanly", guest.description),
                advice,
            )),
            None if self.guests.has_follower() => Err(self.in_use(FOLLOWER, advice)),
            None => Ok(()),
        }
    }

    /// Fails if a client other than `own` has the volume attached. A storage node that attached the volume only to
    /// repair it does not count, because it yields to any client.
    fn check_no_holder(&self, own: Option<ClientId>, advice: &str) -> Result<(), Refusal> {
        match &self.holder {
            Some(holder) if !holder.repair_worker && Some(holder.client) != own => {
                // Prefer the guest's description: an export serves many guests, so its address does not identify the
                // one to stop.
                let by = self.guests.named().map_or(&holder.address, |guest| &guest.description);
                if self.is_follower() {
                    let text = format!(
                        "volume `{}` is in use by {by}, which is copying a point of its mirror: wait for the end of \
                         that round",
                        self.name
                    );
                    return Err(Refusal::new(Code::VolumeAttached, text));
                }
                if self.history.import.is_none_or(|it| it.client != holder.client) {
                    return Err(self.in_use(by, advice));
                }
                // There is no guest to stop, and a restore would only attach the volume again after an eviction.
                let text = format!(
                    "volume `{}` is in use by {by}, which is writing an import or a restore into it: wait for that, or \
                     stop the command, or cancel the job that `cairn backup jobs` lists",
                    self.name
                );
                Err(Refusal::new(Code::VolumeAttached, text))
            }
            _ => Ok(()),
        }
    }

    fn in_use(&self, by: &str, advice: &str) -> Refusal {
        let text = format!("volume `{}` is in use by {by}: stop the guest first{advice}", self.name);
        Refusal::new(Code::VolumeAttached, text)
    }

    /// Returns the message for a guest that is refused because `owner` keeps the volume.
    fn describe_busy(&self, owner: &str) -> String {
        let advice = format!(", or evict it with `cairn volume evict {}`", self.name);
        self.in_use(owner, &advice).message
    }

    /// Fails with `lost-disk` if another VM has been granted the volume since the caller's VM was. A command without a
    /// turn passes. `incarnation` is that of the cluster.
    pub(super) fn check_turn(&self, command: &Attach, incarnation: ClusterIncarnation) -> Result<(), Refusal> {
        // The name of a block device never returns once it has lost the disk, so no other guest can have written.
        let has_outlasted_recovery = self.guests.turn == GuestTurn::after_recovery(incarnation)
            && self
                .guests
                .named()
                .is_some_and(|owner| Some(owner.name) == command.device);
        if command.turn.is_none_or(|turn| turn == self.guests.turn) || has_outlasted_recovery {
            return Ok(());
        }
        let text = format!(
            "volume `{}` was granted to another guest in the meantime: open the volume again",
            self.name
        );
        Err(Refusal::new(Code::LostDisk, text))
    }
}

impl State {
    /// Checks that `claim` is valid, and that it can be decided now.
    fn check_claim(&self, selector: &VolumeRef, claim: &Claim) -> Result<(), Refusal> {
        if claim.guest.description.len() > GUEST_MESSAGE_BYTES_MAX {
            let text = format!("the description of a guest must be at most {GUEST_MESSAGE_BYTES_MAX} bytes long");
            return Err(Refusal::new(Code::InvalidArgument, text));
        }
        if !claim.kind.is_leaving() {
            self.find_live(selector)?.1.check_no_import(Some(claim.run))?;
        }
        let (id, volume) = self.find(selector)?;
        // Deciding now would report to this export that it holds nothing, which would end its guest's I/O.
        if claim.holds && volume.unclaimed && !claim.kind.is_leaving() {
            let text = format!(
                "the client of volume `{}` has not reconnected since the metadata recovery: try again later",
                volume.name
            );
            return Err(Refusal::new(Code::Recovering, text));
        }
        if claim.kind == ClaimKind::TakeIfUnused {
            self.check_no_initiators(id)?;
            volume.check_no_holder(Some(claim.run), "")?;
            volume.check_no_guest("")?;
        }
        Ok(())
    }

    /// Validates `claim`, has `decide` update the volume's record of guests, and logs a takeover. `decide` gets the
    /// generation of the claiming export's attachment, if it has one.
    fn rule_on_claim(
        &mut self,
        time_ms: u64,
        by: &str,
        selector: &VolumeRef,
        claim: &Claim,
        decide: impl FnOnce(&mut Guests, Option<Generation>) -> Ruling,
    ) -> Result<Ruling, Refusal> {
        self.check_claim(selector, claim)?;
        let id = self.find(selector)?.0;
        self.note_early_disconnect(id, claim);
        let (id, volume) = self.find_mut(selector)?;
        let is_within_export = volume.guests.shared && !volume.guests.is_contested_by(claim);
        let former = volume.guests.guest.clone().filter(|_| !is_within_export);
        let names = volume.guests.for_descriptor();
        let is_handed_over =
            claim.kind == ClaimKind::Follow || (claim.rings.is_some() && claim.rings == volume.guests.handover);
        // D7: a repair worker is about to fence an evicted guest's attachment, so no other guest may be served through
        // it. Reporting it as lost makes the export drop its guests, and attach the volume again for the next one.
        let held = volume
            .generation_held_by(claim.run, by)
            .filter(|_| !volume.is_evicted());
        let mut ruling = decide(&mut volume.guests, held);
        if volume.history.evicted.is_some() && claim.kind.is_leaving() && !volume.guests.is_taken() {
            // The next guest has left without attaching the volume, so the old attachment must still be fenced.
            volume.history.evicted = Some(volume.guests.turn);
        }
        if let Verdict::Busy(text) = &mut ruling.verdict {
            *text = volume.describe_busy(text);
        }
        if volume.guests.for_descriptor() != names {
            volume.revise();
        }
        let is_other = |former: &CurrentGuest| {
            former.guest.name != claim.guest.name
                || (claim.guest.name == GuestName::NONE && former.last.run != claim.run)
        };
        let is_taken = ruling.verdict == Verdict::Granted && !is_handed_over;
        if let Some(former) = former.filter(|former| is_taken && is_other(former)) {
            let details = EventDetails::GuestTookOver {
                guest: claim.guest.description.clone(),
                previous: former.guest.description,
            };
            let event = Event::new(time_ms, details).of_volume(id, &volume.name);
            self.log_event(event.with_cause(EventCause::UncleanDisconnect));
        }
        Ok(ruling)
    }

    /// Checks that volume `id` may get the setting `shared`. Returns whether that changes the setting or, with `force`,
    /// evicts a guest that may still reconnect.
    pub(super) fn check_sharing(&self, id: VolumeId, shared: bool, force: bool) -> Result<bool, Refusal> {
        let volume = &self.volumes[&id];
        if shared == volume.guests.shared && !(force && volume.check_no_guest("").is_err()) {
            return Ok(false);
        }
        if !force || volume.is_held_for_guest() {
            self.check_no_initiators(id)?;
        }
        // `force` does not override this check, because a holder would keep running with the old setting.
        volume.check_no_holder(None, "")?;
        if !force {
            volume.check_no_guest(", or evict it with --force")?;
        }
        Ok(true)
    }

    /// Makes the change that [`check_sharing`](Self::check_sharing) has allowed.
    pub(super) fn set_sharing(&mut self, time_ms: u64, id: VolumeId, shared: bool) {
        let evicted_guest = self.volumes[&id].guests.named().map(|guest| guest.description.clone());
        self.deny_initiators(time_ms, id, None);
        let volume = self.volumes.get_mut(&id).expect("the caller has found it");
        volume.guests.take_disk("`cairn volume set --force`", time_ms);
        volume.guests.shared = shared;
        volume.revise_urgently();
        self.log_volume_event(id, time_ms, EventDetails::VolumeSharingSet { shared, evicted_guest });
    }
}

fields! {
    Guest { name export process family description }
    Claim { run number guest kind turn holds known_since rings may_wait }
    ClaimTerms { is_forced is_incoming is_tcp is_connecting }
}

impl codec::Codec for ClaimKind {
    fn encode(&self, out: &mut Encoder) {
        out.push(*self as u8);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        ClaimKind::from_number(reader.u8()?.into()).ok_or(DecodeError::Invalid("want"))
    }
}
