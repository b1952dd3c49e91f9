//! This cluster's side of each mirror: its role, members and points. `client/backup/mirror/DESIGN.md` has the rules,
//! and the commands here enforce all that concern the metadata. Invariants:
//!
//! 1. A volume has a [`Membership`] exactly if a mirror lists it. It is then not in the trash.
//! 2. Unless the mirror is recovered, all members have its role.
//! 3. A snapshot is marked as a point only while a point or a membership refers to it.
//!
//! Only a primary's points are taken under running guests. All other snapshots and rollbacks need their volumes at
//! rest, so each step is one atomic command, which is `busy` until then.

mod churn;
mod describe;
mod drills;
mod fallback;
mod guards;
mod members;
mod names;
mod points;
mod policy;
mod recovery;
mod replacements;
mod roles;
mod rounds;
mod settings;
mod skipped;
mod switchover;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::{ClientId, Layer, VolumeId};
use cairn_proto::keys::sha256;
use cairn_proto::planted::Planted;

pub use self::churn::ChurnBucket;
pub use self::drills::TestMirror;
pub use self::members::{CreateMirror, DeleteMirror, MirrorSource, RemoveMirrorVolumes, SourceVolume};
pub(crate) use self::points::SPLIT_PREFIX;
pub use self::points::{BookmarkPoints, PreparePoint, ReleasePoints};
pub use self::policy::{MemberPolicy, PeerPolicy};
pub use self::replacements::Vacancies;
pub use self::roles::{DemoteMirror, FenceMirror, PromoteMirror};
pub(crate) use self::rounds::peer_invalid;
pub use self::rounds::{BeginPoint, ClaimMirror, CommitPoint, RoundRef, SaveCursor, SyncMirror};
pub use self::settings::{AdoptInterval, MirrorEdits, MirrorSettings, UpdateMirror};
pub use self::skipped::{SkipMember, SkippedVolume, SkippedVolumes};
pub use self::switchover::{CloseTicket, FinishSwitchover, MakeOffer, TakeOffer};
use super::codec::parts::tables;
use super::codec::{Codec, numbered, record};
use super::collections::map::Map;
use super::events::{Event, EventDetails};
use super::history::RequestId;
use super::model::{State, Volume};
use super::{Outcome, Refusal};
use crate::state::codec::Encoder;

numbered! {
    /// The role of this cluster in a mirror.
    #[derive(Default)]
    pub enum MirrorRole {
        /// The members take guests.
        #[default]
        Primary = 1,
        /// The members receive the peer's points.
        Follower = 2,
        /// The metadata was recovered. Each member keeps the role in its descriptor until an operator decides (MR11).
        Recovered = 3,
    }
}

record! {
    /// This cluster's side of a mirror.
    #[derive(Default)]
    pub struct Mirror {
        /// The name, which is the same in both clusters.
        pub name: String,
        /// A random id, which is the same in both clusters.
        pub id: u64,
        /// The name under which the movers are paired with the other cluster.
        pub peer: String,
        /// The tenant of all members; empty for none.
        pub tenant: String,
        pub role: MirrorRole,
        /// Increases with each change of the role or the offer (MR12).
        pub epoch: u64,
        /// Increases whenever the running round is fenced (MR6).
        pub generation: u64,
        pub settings: MirrorSettings,
        /// The members, by the key that identifies them in both clusters.
        pub members: BTreeMap<u64, VolumeId>,
        /// The points, oldest first.
        pub points: Vec<Point>,
        /// The number of points that this side has taken at the peer's request.
        pub points_taken: u64,
        /// The id and the Unix time in milliseconds of the newest point that both sides are known to have had.
        /// The id is 0 if this side is a primary that had no members then.
        pub replicated: Option<(u64, u64)>,
        /// The volumes that the follower lacks in that point (MR19).
        pub skipped: SkippedVolumes,
        /// The round of the current generation.
        pub claim: Option<RoundClaim>,
        /// The point that a round has begun to copy.
        pub incoming: Option<IncomingPoint>,
        /// The generation and the Unix time in milliseconds at which a round was requested that is not complete yet.
        pub sync: Option<(u64, u64)>,
        /// The open ticket of a switchover to this cluster.
        pub ticket: Option<Ticket>,
        /// The offer of a switchover to the peer.
        pub offer: Option<Offer>,
        /// The ticket of the last offer that was withdrawn.
        pub refused_ticket: Option<u64>,
        /// The last request of an operator that was applied, to recognise its retries.
        pub last_request: Option<RequestId>,
        /// Unix time in milliseconds at which this side was created.
        pub created_ms: u64,
        /// The recent changes that the peer has made to the members.
        pub churn: ChurnBucket,
        /// The names and UUIDs that members of this primary have given up (MR22).
        pub vacancies: Vacancies,
        /// How the peer protected the members when it last was the primary, without their labels (MR21).
        pub peer_policy: PeerPolicy,
        /// The policy that takes effect when the incoming point is committed.
        pub incoming_policy: Option<PeerPolicy>,
    }
}

record! {
    /// Snapshots of a mirror's members at one instant.
    #[derive(Default)]
    pub struct Point {
        pub id: u64,
        /// Unix time in milliseconds at which the primary took the point, by this cluster's clock.
        pub taken_ms: u64,
        /// The snapshot of each member, by key.
        pub layers: BTreeMap<u64, Layer>,
        /// Whether the point has given up its data, and is only a base for lists of changes.
        pub is_bookmark: bool,
        /// The volumes of which this side could take no snapshot, as the primary (MR18).
        pub skipped: SkippedVolumes,
    }
}

record! {
    /// The client of a follower's current round.
    pub struct RoundClaim {
        /// The client's id and principal. Ids are not secret, so both must match.
        pub client: (ClientId, String),
        /// Whether the round has begun a point and not committed it, and so may attach that point's volumes.
        pub is_writing: bool,
    }
}

record! {
    /// A point that a follower is copying.
    pub struct IncomingPoint {
        /// The id of the point. 0 if a member has lost writes, so that the copy must start over.
        pub id: u64,
        /// See [`Point::taken_ms`].
        pub taken_ms: u64,
        /// The generation of the first round that began this point.
        pub generation: u64,
        /// The size in bytes of each member in the point, by key.
        pub sizes: BTreeMap<u64, u64>,
        /// The local name that corresponds to each member's name at the peer, by key (MR16).
        pub names: BTreeMap<u64, String>,
        /// The member key and the block number before which everything is durable.
        pub cursor: (u64, u64),
        /// The volumes that the commit leaves out. They are in neither `sizes` nor `names` (MR18).
        pub skipped: SkippedVolumes,
    }
}

record! {
    /// An operator's request to make this cluster the primary without a loss.
    #[derive(Copy)]
    pub struct Ticket {
        pub id: u64,
        /// Unix time in milliseconds of the request.
        pub opened_ms: u64,
        /// Whether a round has begun to copy the peer's offer, after which the ticket does not expire.
        pub has_offer: bool,
    }
}

record! {
    /// The last point of a former primary, for the peer's ticket.
    #[derive(Copy)]
    pub struct Offer {
        pub ticket: u64,
        pub point: u64,
        /// Whether the peer has taken the offer, so that it can't be withdrawn (MR8).
        pub is_taken: bool,
    }
}

record! {
    /// A volume's part in a mirror. It is in the volume's descriptor, and so survives a loss of the metadata (MR11).
    pub struct Membership {
        pub mirror: MirrorRef,
        /// A copy of [`Mirror::peer`].
        pub peer: String,
        /// Identifies the member in both clusters.
        pub key: u64,
        /// Whether the volume takes no guests, because its contents may be half a round (MR5).
        pub is_follower: bool,
        /// Whether the follower's last point lacks this member. Unless it is skipped, the primary no longer mirrors it.
        pub is_retired: bool,
        /// Whether the follower has this member in [`Mirror::skipped`].
        pub is_skipped: bool,
        /// The name of one volume that the last point lacks, and that is no member here. A descriptor has no room for
        /// all such names.
        pub absent_name: Option<String>,
        /// The state to which a follower's volume returns before it takes guests. `None` before its first point.
        pub last: Option<LastPoint>,
        /// The previous point, which a recovery needs if only some devices know the last one (MR17). A recovery that
        /// chooses it exchanges the two.
        pub fallback: Option<LastPoint>,
    }
}

record! {
    /// The last complete point of one member of a follower.
    #[derive(Copy)]
    pub struct LastPoint {
        /// The id of the point. 0 if the snapshot may differ from it, after a recovery with a loss of data.
        pub id: u64,
        pub layer: Layer,
        /// The size of the snapshot, which the devices' table of snapshots lacks.
        pub size_bytes: u64,
        /// See [`Point::taken_ms`].
        pub taken_ms: u64,
        /// The number of members in the point, by which a recovery notices a missing one.
        pub volumes: u32,
        /// The number of volumes that the point has skipped (MR19).
        pub skipped: u32,
        /// Whether the snapshot may have writes that the peer has never received (MR10).
        pub is_unreplicated: bool,
    }
}

record! {
    /// Selects a mirror. The id keeps a delayed command from reaching a later mirror of the same name.
    #[derive(Default)]
    pub struct MirrorRef {
        pub name: String,
        pub id: u64,
    }
}

impl Mirror {
    /// Returns the selector of this mirror.
    pub fn to_ref(&self) -> MirrorRef {
        MirrorRef {
            name: self.name.clone(),
            id: self.id,
        }
    }

    /// Returns whether the member `volume` is a copy that the primary no longer mirrors. A skipped volume is missing
    /// from the last point too, and a recovered side can't distinguish the two.
    fn has_retired(&self, volume: &Volume) -> bool {
        let member = volume.mirror.as_ref();
        self.role == MirrorRole::Follower
            && member.is_some_and(|it| it.is_retired && !self.skipped.contains_key(&it.key))
    }

    /// Returns the period in milliseconds whose writes a failover at the Unix time `now_ms` would lose.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        // After the clock was set back, a lag of zero would stop the rounds and hide that.
        now_ms.abs_diff(self.replicated.map_or(self.created_ms, |(_, taken_ms)| taken_ms))
    }

    /// Returns the epoch that a request for an offer must name. Each point raises it too, so the first round after a
    /// failed switchover invalidates the delayed requests of that switchover (MR12).
    pub fn offer_epoch(&self) -> u64 {
        self.epoch + self.points_taken
    }

    fn check_primary(&self) -> Result<(), Refusal> {
        if self.role == MirrorRole::Primary {
            return Ok(());
        }
        let message = format!(
            "this cluster is not the primary of mirror `{0}`: see `cairn mirror show {0}`",
            self.name
        );
        Err(Refusal::new(Code::NotPrimary, message))
    }

    fn check_epoch(&self, epoch: u64) -> Result<(), Refusal> {
        if epoch == self.epoch {
            return Ok(());
        }
        let message = format!(
            "mirror `{0}` has changed since this request was made: check `cairn mirror show {0}`, and try again",
            self.name
        );
        Err(Refusal::new(Code::StaleGeneration, message))
    }

    /// Records `request`, and returns whether it was the last one already.
    fn is_retry(&mut self, request: RequestId) -> bool {
        self.last_request.replace(request) == Some(request)
    }
}

impl Volume {
    /// Returns whether the volume follows a mirror, and so takes no guests.
    pub fn is_follower(&self) -> bool {
        self.mirror.as_ref().is_some_and(|it| it.is_follower)
    }

    /// Returns the last complete point of a follower's volume, if its snapshot exists.
    pub fn last_point(&self) -> Option<LastPoint> {
        self.mirror
            .as_ref()?
            .last
            .filter(|last| self.snapshot(last.layer).is_ok())
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.mirror.as_ref().is_some_and(|it| it.is_retired)
    }

    fn membership_mut(&mut self) -> &mut Membership {
        self.mirror.as_mut().expect("invariant 1")
    }
}

/// Builds the error for a mirror that does not exist, or that the caller may not see.
pub(crate) fn mirror_not_found(name: &str) -> Refusal {
    let name = String::from_iter(name.escape_debug().take(64));
    Refusal::new(
        Code::MirrorNotFound,
        format!("mirror `{name}` not found: see `cairn mirror list`"),
    )
}

tables! {
    /// This cluster's side of all mirrors.
    pub(crate) struct MirrorTables {
        /// The mirrors, by name.
        by_name: Map<String, Mirror>,
        /// The clients and principals of the last rounds of mirrors that were fenced while writing, numbered in that
        /// order.
        fenced_rounds: Map<(ClientId, String), u64>,
    }
}

impl MirrorTables {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let MirrorTables {
            // Recovered from descriptors (MR11).
            by_name: _,
            // From the backup, or lost: a recovered mirror accepts no round until it gets a role (MR11).
            fenced_rounds: _,
        } = self;
    }
}

impl State {
    /// Returns all mirrors, by name.
    pub fn mirrors(&self) -> &Map<String, Mirror> {
        &self.mirrors.by_name
    }

    /// Returns the mirror called `name`.
    ///
    /// # Errors
    /// `mirror-not-found`, or `recovering`.
    pub fn mirror(&self, name: &str) -> Result<&Mirror, Refusal> {
        self.check_not_recovering()?;
        self.mirrors.by_name.get(name).ok_or_else(|| mirror_not_found(name))
    }

    /// Returns the selector of the mirror called `name`, with the errors of [`mirror`](Self::mirror).
    pub fn mirror_ref(&self, name: &str) -> Result<MirrorRef, Refusal> {
        self.mirror(name).map(Mirror::to_ref)
    }

    /// Enables a deliberate bug in the state machine, for checking that a model or a test detects it. Not encoded.
    pub fn plant(&mut self, planted: Planted) {
        self.planted = planted;
    }

    pub(crate) fn mirror_of(&self, volume: &Volume) -> Option<&Mirror> {
        self.mirrors.by_name.get(&volume.mirror.as_ref()?.mirror.name)
    }

    /// Iterates over the keys and records of a mirror's members.
    pub(crate) fn mirror_members<'a>(&'a self, mirror: &'a Mirror) -> impl Iterator<Item = (u64, &'a Volume)> {
        mirror.members.iter().map(|(key, id)| (*key, &self.volumes[id]))
    }

    fn member_mut(&mut self, id: VolumeId) -> &mut Volume {
        self.volumes.get_mut(&id).expect("invariant 1")
    }

    /// Runs `change` on copies of the state and of a mirror, and keeps both only if it succeeds.
    fn change_mirror(
        &mut self,
        time_ms: u64,
        selector: &MirrorRef,
        change: impl FnOnce(&mut State, &mut Mirror) -> Result<(), Refusal>,
    ) -> Result<Outcome, Refusal> {
        let mut mirror = self.mirror(&selector.name)?.clone();
        if mirror.id != selector.id {
            return Err(mirror_not_found(&selector.name));
        }
        let mut changed = self.clone();
        change(&mut changed, &mut mirror)?;
        changed.store_mirror(time_ms, mirror);
        *self = changed;
        Ok(Outcome::Done)
    }

    fn store_mirror(&mut self, time_ms: u64, mirror: Mirror) {
        if mirror.role == MirrorRole::Follower {
            self.record_skipped_in_members(&mirror);
        }
        for id in mirror.members.values() {
            self.release_unused_snapshots(time_ms, &mirror, *id);
        }
        self.mirrors.by_name.insert(mirror.name.clone(), mirror);
    }

    /// Derives a non-zero id that neither cluster has used. `salt` distinguishes the ids of one command.
    fn derive_id(&self, time_ms: u64, mirror: &Mirror, salt: u64) -> u64 {
        let mut bytes = Encoder::new(self.feature_level);
        (self.cluster, self.incarnation).encode(&mut bytes);
        (mirror.peer.clone(), mirror.last_request).encode(&mut bytes);
        vec![mirror.id, mirror.generation, self.last_event(), time_ms, salt].encode(&mut bytes);
        sha256(&bytes)[..8]
            .iter()
            .fold(0, |id, byte| id << 8 | u64::from(*byte))
            .max(1)
    }

    fn log_mirror_event(&mut self, time_ms: u64, mirror: &Mirror, details: fn(String) -> EventDetails) {
        let mut event = Event::new(time_ms, details(mirror.name.clone()));
        event.tenant.clone_from(&mirror.tenant);
        self.log_event(event);
    }

    pub(super) fn check_mirrors(&self) -> Result<(), String> {
        for (name, mirror) in &self.mirrors.by_name {
            let is_member = |(key, id): (&u64, &VolumeId)| {
                let volume = self.volumes.get(id).filter(|it| it.trash.is_none());
                volume.and_then(|it| it.mirror.as_ref()).is_some_and(|it| {
                    let wrong_role = if it.is_follower {
                        MirrorRole::Primary
                    } else {
                        MirrorRole::Follower
                    };
                    it.key == *key && it.mirror == mirror.to_ref() && mirror.role != wrong_role
                })
            };
            let incoming = mirror.incoming.iter().flat_map(|it| it.sizes.keys());
            let mut keys = mirror.points.iter().flat_map(|it| it.layers.keys()).chain(incoming);
            if *name != mirror.name
                || !mirror.members.iter().all(is_member)
                || !keys.all(|key| mirror.members.contains_key(key))
            {
                return Err(format!("mirror `{name}` is inconsistent with its members"));
            }
        }
        let listed: usize = self.mirrors.by_name.values().map(|it| it.members.len()).sum();
        match listed == self.volumes.values().filter(|it| it.mirror.is_some()).count() {
            true => Ok(()),
            false => Err("a volume belongs to a mirror that does not list it".to_string()),
        }
    }
}
