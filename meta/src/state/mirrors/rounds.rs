//! The steps of a follower's round: claim, begin, cursor and commit.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_api::limits::MIRROR_VOLUMES_MAX;
use cairn_proto::ids::{ClientId, DeviceId, VolumeId};
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use cairn_proto::planted::Planted;
use cairn_proto::units::ByteSize;

use super::{
    IncomingPoint, Mirror, MirrorRef, MirrorRole, PeerPolicy, Point, RoundClaim, SkippedVolumes, SourceVolume,
};
use crate::limits::{FENCED_ROUNDS_MAX, MIRROR_MEMBERS_MAX};
use crate::state::codec::record;
use crate::state::command::{CreateVolume, DeleteVolume, VolumeRef, VolumeSettings};
use crate::state::events::EventDetails;
use crate::state::identity::IdentitySource;
use crate::state::model::{State, Volume};
use crate::state::volumes::check_size;
use crate::state::volumes::labels::check_count;
use crate::state::{Outcome, Refusal, invalid, is_name};

record! {
    /// Selects a follower's round.
    pub struct RoundRef {
        pub mirror: MirrorRef,
        /// The mirror's generation as the round knows it. Any other one refuses the step (MR6).
        pub generation: u64,
    }
}

record! {
    /// Command that requests a round whose point is taken after this command.
    #[derive(Default)]
    pub struct SyncMirror {
        pub mirror: MirrorRef,
    }
}

record! {
    /// Command that starts a round, and fences all earlier ones.
    pub struct ClaimMirror {
        /// The round that this one replaces.
        pub round: RoundRef,
        /// The client with which the new round attaches volumes.
        pub client: ClientId,
    }
}

record! {
    /// Command that creates and grows the volumes for a point of the peer, and lets the round write to them.
    pub struct BeginPoint {
        pub round: RoundRef,
        pub point: u64,
        /// The time in milliseconds since the peer took the point.
        pub age_ms: u64,
        /// The members in the point, by key.
        pub volumes: BTreeMap<u64, SourceVolume>,
        /// The volumes that the peer has left out of the point.
        pub skipped: SkippedVolumes,
        /// How the peer protects them. `None` if the point is not the peer's newest.
        pub policy: Option<Box<PeerPolicy>>,
        /// The devices that the proposer considers dead.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that records how far the incoming point is durable.
    pub struct SaveCursor {
        pub round: RoundRef,
        pub point: u64,
        /// See [`IncomingPoint::cursor`].
        pub cursor: (u64, u64),
    }
}

record! {
    /// Command that takes the snapshots of the incoming point, and drops the older points (MR3, MR5, MR17).
    pub struct CommitPoint {
        pub round: RoundRef,
        pub point: u64,
    }
}

impl IncomingPoint {
    /// Makes the running round fail at its next step, and the next round begin a new point.
    pub(super) fn start_over(&mut self) {
        self.id = 0;
        self.cursor = (0, 0);
    }
}

impl Mirror {
    pub(super) fn stale_round(&self) -> Refusal {
        let message = format!(
            "another round or an operator has ended this round of mirror `{}`",
            self.name
        );
        Refusal::new(Code::StaleGeneration, message)
    }

    pub(super) fn incoming_mut(&mut self, point: u64) -> Result<&mut IncomingPoint, Refusal> {
        let stale = self.stale_round();
        self.incoming.as_mut().filter(|it| it.id == point).ok_or(stale)
    }

    fn set_writing(&mut self, is_writing: bool) -> Result<(), Refusal> {
        let stale = self.stale_round();
        self.claim.as_mut().ok_or(stale)?.is_writing = is_writing;
        Ok(())
    }
}

impl Volume {
    /// Ends the use of a follower's volume by a round. The round is not recorded as a lost guest, because rounds would
    /// push the real guests out of that list.
    pub(super) fn revoke_round(&mut self) {
        self.holder_revoked |= self.holder.take_if(|holder| !holder.repair_worker).is_some();
        self.guests.next_turn();
        if self.guests.guest.take().is_some() {
            self.revise();
        }
    }
}

impl State {
    pub(super) fn check_round(&self, mirror: &Mirror, round: &RoundRef) -> Result<(), Refusal> {
        let is_current = mirror.generation == round.generation || self.planted.is(Planted::MirrorUnfenced);
        match is_current && mirror.role == MirrorRole::Follower {
            true => Ok(()),
            false => Err(mirror.stale_round()),
        }
    }

    /// Ends the current round (MR6). The devices reject its writes once another client has attached the volumes, and
    /// they are not at rest before then.
    pub(super) fn fence_round(&mut self, mirror: &mut Mirror) {
        mirror.generation += 1;
        let Some(claim) = mirror.claim.take().filter(|it| it.is_writing) else {
            return;
        };
        for id in mirror.members.values() {
            self.member_mut(*id).revoke_round();
        }
        let number = self.mirrors.fenced_rounds.values().max().map_or(0, |last| last + 1);
        self.mirrors.fenced_rounds.insert(claim.client, number);
        if self.mirrors.fenced_rounds.len() > FENCED_ROUNDS_MAX {
            let oldest = self.mirrors.fenced_rounds.iter().min_by_key(|(_, number)| **number);
            let client = oldest.expect("the list is full").0.clone();
            self.mirrors.fenced_rounds.remove(&client);
        }
    }

    /// Makes the copy of a point start over if it includes volume `id`, which may have lost writes before the cursor.
    ///
    /// The running round fails at its next step. It is not fenced, because it may be the holder that has yet to learn
    /// of the end of a wait (rule FD8).
    pub(in crate::state) fn abandon_incoming_point(&mut self, id: VolumeId) {
        if let Some(member) = self.volumes.get(&id).and_then(|it| it.mirror.as_ref())
            && let Some(mirror) = self.mirrors.by_name.get_mut(&member.mirror.name)
            && let Some(incoming) = mirror.incoming.as_mut().filter(|it| it.sizes.contains_key(&member.key))
        {
            incoming.start_over();
        }
    }

    pub(in crate::state) fn sync_mirror(&mut self, time_ms: u64, command: &SyncMirror) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |_, mirror| {
            if mirror.role != MirrorRole::Follower {
                return Err(invalid(format!(
                    "only the follower of mirror `{}` runs rounds: run this there",
                    mirror.name
                )));
            }
            mirror.sync = Some((mirror.generation, time_ms));
            mirror.churn = Default::default();
            Ok(())
        })
    }

    pub(in crate::state) fn claim_mirror(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &ClaimMirror,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            let client = (command.client, by.to_string());
            if mirror.claim.as_ref().is_none_or(|it| it.client != client) {
                state.check_round(mirror, &command.round)?;
                state.fence_round(mirror);
                state.release_fallback(mirror);
                mirror.claim = Some(RoundClaim {
                    client,
                    is_writing: false,
                });
            }
            Ok(())
        })
    }

    pub(in crate::state) fn begin_point(&mut self, time_ms: u64, command: &BeginPoint) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            state.check_round(mirror, &command.round)?;
            let has_begun = mirror.claim.as_ref().is_some_and(|it| it.is_writing);
            mirror.set_writing(true)?;
            let is_known =
                mirror.points.iter().any(|it| it.id == command.point) && !state.planted.is(Planted::MirrorAnyOffer);
            let is_empty_offer = command.volumes.is_empty() && mirror.ticket.is_some();
            if command.point == 0 || is_empty_offer || is_known {
                return Err(peer_invalid("point"));
            }
            mirror.check_churn(time_ms)?;
            if let Some(policy) = command.policy.as_deref() {
                policy.check()?;
                mirror.incoming_policy = Some(policy.clone());
            }
            let last_event = state.last_event();
            let skipped = state.provide_point(time_ms, mirror, command, has_begun)?;
            mirror.churn.add(time_ms, state.last_event() - last_event);
            state.keep_unreplicated(mirror);
            mirror.epoch += u64::from(mirror.offer.take().is_some());
            mirror.ticket.iter_mut().for_each(|ticket| ticket.has_offer = true);
            let copied = || command.volumes.iter().filter(|(key, _)| !skipped.contains_key(key));
            let new = IncomingPoint {
                id: command.point,
                taken_ms: time_ms.saturating_sub(command.age_ms),
                generation: mirror.generation,
                sizes: copied().map(|(key, it)| (*key, it.size_bytes)).collect(),
                names: copied().map(|(key, it)| (*key, mirror.local_name(it))).collect(),
                cursor: (0, 0),
                skipped,
            };
            // The primary may have removed members from the point since it was begun.
            let is_same = |old: &IncomingPoint| {
                old.id == new.id && new.sizes.iter().all(|(key, size)| old.sizes.get(key) == Some(size))
            };
            mirror.incoming = Some(match mirror.incoming.take() {
                Some(old) if is_same(&old) => IncomingPoint {
                    sizes: new.sizes,
                    names: new.names,
                    skipped: new.skipped,
                    ..old
                },
                Some(old) if state.planted.is(Planted::MirrorCursorKept) => IncomingPoint {
                    cursor: old.cursor,
                    ..new
                },
                _ => new,
            });
            Ok(())
        })
    }

    /// Gives a follower a member of sufficient size for each of the peer's `volumes`, within the limits of MR13.
    pub(super) fn provide_volumes(
        &mut self,
        time_ms: u64,
        mirror: &mut Mirror,
        volumes: &BTreeMap<u64, SourceVolume>,
        unresponsive: &[DeviceId],
    ) -> Result<(), Refusal> {
        self.remove_abandoned_members(time_ms, mirror, volumes)?;
        self.check_size_limit(mirror, volumes)?;
        for key in volumes.keys() {
            self.provide_volume(time_ms, mirror, *key, volumes, unresponsive)?;
        }
        Ok(())
    }

    /// Validates the peer's `volumes`, and deletes the other members that have never had a point.
    pub(super) fn remove_abandoned_members(
        &mut self,
        time_ms: u64,
        mirror: &mut Mirror,
        volumes: &BTreeMap<u64, SourceVolume>,
    ) -> Result<(), Refusal> {
        let is_valid =
            |it: &SourceVolume| is_name(&it.name, VOLUME_NAME_BYTES_MAX) && check_size(it.size_bytes).is_ok();
        if volumes.len() > MIRROR_VOLUMES_MAX || volumes.contains_key(&0) || !volumes.values().all(is_valid) {
            return Err(peer_invalid("list of volumes"));
        }
        // These members hold only a part of an abandoned point. In the trash they would escape the limits.
        for (key, id) in mirror.members.clone() {
            if !volumes.contains_key(&key) && self.volumes[&id].history.snapshots.is_empty() {
                self.unlink_member(time_ms, mirror, id);
                self.delete_volume(
                    time_ms,
                    &DeleteVolume {
                        volume: VolumeRef::Id(id),
                        force: true,
                    },
                )?;
            }
        }
        Ok(())
    }

    /// Creates or grows the member for the one of the peer's `volumes` that has `key`, and checks that a round can
    /// write to it.
    pub(super) fn provide_volume(
        &mut self,
        time_ms: u64,
        mirror: &mut Mirror,
        key: u64,
        volumes: &BTreeMap<u64, SourceVolume>,
        unresponsive: &[DeviceId],
    ) -> Result<(), Refusal> {
        let source = &volumes[&key];
        self.check_size_limit(mirror, &BTreeMap::from([(key, source.clone())]))?;
        // Quotas must count the volumes that this command has created.
        self.update_lookup();
        match mirror.members.get(&key).copied() {
            Some(id) if source.size_bytes > self.volumes[&id].size_bytes => {
                let growth = self.plan_growth(id, source.size_bytes, false, unresponsive)?;
                self.grow(time_ms, id, growth);
            }
            Some(_) => {}
            None => {
                check_count(
                    mirror.members.len() + 1,
                    MIRROR_MEMBERS_MAX,
                    "current and retired volumes per mirror",
                )?;
                let create = self.follower_volume(mirror, key, source, unresponsive)?;
                self.create_volume(time_ms, &create)?;
                self.join_mirror(time_ms, mirror, key, self.names[&create.name]);
            }
        }
        if !self.awaits_replacement(mirror, key, volumes) {
            self.follow_primary_identity(time_ms, mirror.members[&key], source.identity);
        }
        self.check_write_quorum(mirror.members[&key], unresponsive)
    }

    /// Returns whether the UUID of member `key` has passed to another of the peer's `volumes`, of which this side has
    /// no complete copy yet. A promotion would still give the guest this member, so it keeps its identity (rule SN2).
    fn awaits_replacement(&self, mirror: &Mirror, key: u64, volumes: &BTreeMap<u64, SourceVolume>) -> bool {
        let uuid = self.volumes[&mirror.members[&key]].identity.uuid;
        let last_point = |key: &u64| self.volumes[mirror.members.get(key)?].last_point();
        volumes
            .iter()
            .any(|(other, it)| *other != key && it.identity.uuid == uuid && last_point(other).is_none())
    }

    fn check_size_limit(&self, mirror: &Mirror, volumes: &BTreeMap<u64, SourceVolume>) -> Result<(), Refusal> {
        let extent = |key: &u64| mirror.members.get(key).map_or(0, |id| self.volumes[id].extent_bytes());
        let growth: u64 = volumes
            .iter()
            .map(|(key, it)| it.size_bytes.saturating_sub(extent(key)))
            .sum();
        let total = self.mirror_bytes(mirror).saturating_add(growth);
        if growth == 0 || total <= mirror.settings.max_size_bytes {
            return Ok(());
        }
        let message = format!(
            "the volumes of mirror `{}` would total {}, and its limit is {}: raise --max-size (see `cairn mirror \
             set`), or remove retired volumes",
            mirror.name,
            ByteSize(total),
            ByteSize(mirror.settings.max_size_bytes)
        );
        Err(Refusal::new(Code::QuotaExceeded, message))
    }

    fn follower_volume(
        &self,
        mirror: &Mirror,
        key: u64,
        source: &SourceVolume,
        unresponsive: &[DeviceId],
    ) -> Result<CreateVolume, Refusal> {
        let settings = &mirror.settings;
        let name = self.new_member_name(mirror, key, source)?;
        // A former primary was never given a KEK, so it uses that of another member.
        let inherited = self
            .mirror_members(mirror)
            .find_map(|(_, it)| Some(it.key.as_ref()?.kek.clone()));
        let kek = Some(settings.kek.clone())
            .filter(|name| !name.is_empty())
            .or(inherited.filter(|_| source.is_encrypted));
        if source.is_encrypted && kek.is_none() {
            return Err(invalid(format!(
                "the peer's volume `{}` is encrypted: give the follower a key with --kek (see `cairn mirror set`)",
                source.name
            )));
        }
        let profile = Some(settings.profile.clone())
            .filter(|name| !name.is_empty())
            .map(|name| self.profile(&name))
            .transpose()?;
        // The other settings are for this cluster's operator to choose, not for the peer.
        let own = VolumeSettings {
            kek,
            shared: source.is_shared,
            ..VolumeSettings::default()
        };
        Ok(CreateVolume {
            name,
            identity: IdentitySource::Inherited(source.identity),
            tenant: mirror.tenant.clone(),
            size_bytes: source.size_bytes,
            layout: None,
            settings: match profile {
                Some(profile) => own.with_profile(&settings.profile, profile),
                None => own,
            },
            force: false,
            unresponsive: unresponsive.to_vec(),
        })
    }

    pub(in crate::state) fn save_cursor(&mut self, time_ms: u64, command: &SaveCursor) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            state.check_round(mirror, &command.round)?;
            let incoming = mirror.incoming_mut(command.point)?;
            incoming.cursor = incoming.cursor.max(command.cursor);
            Ok(())
        })
    }

    pub(in crate::state) fn commit_point(&mut self, time_ms: u64, command: &CommitPoint) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            state.check_round(mirror, &command.round)?;
            if mirror.points.last().is_some_and(|it| it.id == command.point) {
                return Ok(());
            }
            let incoming = mirror.incoming_mut(command.point)?.clone();
            mirror.set_writing(false)?;
            let last_event = state.last_event();
            let copied = BTreeMap::from_iter(incoming.sizes.keys().map(|key| (*key, mirror.members[key])));
            let kept = state.point_to_keep(mirror, &incoming.skipped);
            for key in mirror.members.keys() {
                state.finish_copy(time_ms, mirror, *key, &incoming);
            }
            let mut point = Point {
                id: incoming.id,
                taken_ms: incoming.taken_ms,
                ..Point::default()
            };
            state.take_last_point(&mut point, &copied, false)?;
            // The round may also have attached a member before it skipped it.
            for (key, id) in &mirror.members {
                if copied.contains_key(key) || incoming.skipped.contains_key(key) {
                    state.member_mut(*id).revoke_round();
                }
            }
            if !state.planted.is(Planted::MirrorNamesKept) {
                state.reassign_names(time_ms, mirror, &incoming.names)?;
            }
            mirror.churn.add(time_ms, state.last_event() - last_event);
            state.commit_policy(mirror);
            mirror.sync.take_if(|(generation, since_ms)| {
                let was_clock_set_back = time_ms < *since_ms;
                incoming.generation > *generation && (incoming.taken_ms >= *since_ms || was_clock_set_back)
            });
            mirror.replicated = Some((point.id, point.taken_ms));
            mirror.points = kept.into_iter().chain([point]).collect();
            if !state.planted.is(Planted::MirrorSkipUnmarked) {
                mirror.skipped = incoming.skipped;
            }
            mirror.incoming = None;
            Ok(())
        })
    }

    /// Gives member `key` its size in the `incoming` point (MR4), or retires it if the point lacks it (MR11, MR18).
    fn finish_copy(&mut self, time_ms: u64, mirror: &Mirror, key: u64, incoming: &IncomingPoint) {
        let id = mirror.members[&key];
        let size_bytes = incoming.sizes.get(&key).copied();
        if size_bytes.is_none() && self.planted.is(Planted::MirrorRetiredDropped) {
            self.member_mut(id).membership_mut().last = None;
        }
        let volume = self.member_mut(id);
        let was_retired = std::mem::replace(&mut volume.membership_mut().is_retired, size_bytes.is_none());
        match size_bytes {
            Some(size_bytes) if size_bytes < volume.size_bytes => {
                volume.history.largest_bytes = volume.extent_bytes();
                // A clone can't be smaller than its origin.
                volume.size_bytes = size_bytes.max(volume.history.origin.map_or(0, |it| it.size_bytes));
                self.reindex_volume(id);
            }
            None if !was_retired => {
                volume.membership_mut().fallback = None;
                volume.revise_urgently();
            }
            _ => {}
        }
        let was_mirrored = !was_retired || mirror.skipped.contains_key(&key);
        if was_mirrored && size_bytes.is_none() && !incoming.skipped.contains_key(&key) {
            let mirror = mirror.name.clone();
            self.log_volume_event(id, time_ms, EventDetails::MirrorRetired { mirror });
        }
    }
}

pub(crate) fn peer_invalid(part: &str) -> Refusal {
    Refusal::new(
        Code::PeerInvalid,
        format!("the peer has sent an invalid {part}: check its version and its logs"),
    )
}
