//! Recovery of lost metadata. `proto/RULES.md` has the rules M1 to M10, each with the loss that it prevents.
//!
//! [`State::recover`] turns every volume into a [`Found`] one. Devices and holders add what they know (`report.rs`).
//! The operator then has the volumes served again (`finish.rs`). Invariants:
//!
//! 1. A volume id is served, found, unknown, deleted or not drawn yet: always exactly one of these.
//! 2. Only the commands of this module see a found volume. So nothing grants, configures, heals or drops it.
//! 3. While recovery lasts, no volume is served.
//! 4. Reports may come in any order, and twice. The result is the same.

mod describe;
mod finish;
mod found;
mod history;
mod late;
mod principals;
mod report;
#[cfg(test)]
mod tests;
mod unknown;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::*;
use cairn_proto::keys::{Fingerprint, PublicKey};
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::planted::Planted;
pub use describe::BareGuests;
pub use finish::{AdoptVolume, DiscardFound, FinishRecovery};
pub use found::{Found, FoundGroup, Shown, Sight};
pub use history::FoundHistory;
pub use principals::{ConfirmPrincipal, RestoreRevoked};
pub use report::{LastGrant, NoteFound, NoteHolding, ReadmitPrincipal};
use unknown::UnknownIds;

use crate::limits::GENERATION_STEP;
use crate::state::Refusal;
use crate::state::command::Selector;
use crate::state::events::{Event, EventKind};
use crate::state::map::Map;
use crate::state::model::{Member, State};
use crate::state::volumes::not_found;

/// The run of a node that has not registered since the recovery.
pub const NO_RUN: [u8; 16] = [0; 16];
/// The node of a device that only a configuration names.
pub const NO_NODE: NodeId = NodeId(0);

/// The last recovery, and what all recoveries have left open.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    /// Whether the cluster was ever recovered.
    pub has_begun: bool,
    /// Whether the last recovery is not finished.
    pub is_on: bool,
    /// Whether the cluster key was ever lost, so that old signatures prove nothing.
    pub has_new_root: bool,
    /// Replaced roots that may have signed something which the old state did not know. Devices may show that.
    pub former_roots: Vec<PublicKey>,
    /// Keys that were listed again and wait for the owner of the cluster key, with their principals (M9).
    pub unconfirmed: Map<Fingerprint, String>,
    /// See [`Restart::source_ms`].
    pub source_ms: u64,
    /// How far the next grant of each volume lies above its highest known generation (M4).
    pub generation_step: u32,
    /// Ids that earlier incarnations may have drawn (M3).
    pub unknown: UnknownIds,
    /// The volumes that are not served.
    pub found: Map<VolumeId, Found>,
    /// The last grant that the old state knows, for each volume that had a guest (M4).
    pub last_grants: Map<VolumeId, LastGrant>,
    /// The devices that have reported all that they hold.
    pub heard: BTreeSet<DeviceId>,
    /// The devices that the operator has given up.
    pub lost: BTreeSet<DeviceId>,
    /// Devices whose replicas of a served volume may be newer than what is served (M5).
    pub newer: Map<VolumeId, BTreeSet<DeviceId>>,
    /// The principals that were listed again (M9).
    pub returned: BTreeSet<String>,
}

/// What a recovery begins with.
#[derive(Clone, Debug)]
pub struct Restart {
    /// The cluster's id, which stays.
    pub cluster: ClusterId,
    /// The new incarnation.
    pub incarnation: ClusterIncarnation,
    /// The new metadata servers.
    pub members: BTreeMap<u64, Member>,
    /// Unix time in milliseconds.
    pub time_ms: u64,
    /// When the old state was true, as Unix time in milliseconds; 0 if there is none.
    pub source_ms: u64,
    /// A planted bug.
    pub planted: Planted,
}

impl State {
    /// Begins a recovery from this state: an empty one, a backup's, or a survivor's.
    ///
    /// # Errors
    /// The state is of another cluster, or is newer than the clock.
    pub fn recover(mut self, restart: Restart) -> Result<State, Refusal> {
        self.check_restart(&restart)?;
        if self.cluster.replace(restart.cluster).is_none() {
            // The lost cluster may have been amid an upgrade (rule U4).
            self.feature_level = FEATURE_LEVEL.previous();
        }
        self.upgrade = Default::default();
        self.recovery.last_grants = self.last_grants();
        self.abandon_jobs(restart.time_ms, restart.incarnation.0);
        self.unserve_all();
        (self.incarnation, self.members, self.former_members) = (restart.incarnation, restart.members, Vec::new());
        self.nodes.change_range(.., |_, node| node.run = NO_RUN);
        let first = restart.incarnation.0;
        if !restart.planted.is(Planted::IdsNotRaised) {
            self.recovery.unknown.insert(self.last_volume + 1..=first);
            (self.last_volume, self.last_node) = (first, first);
        }
        self.recovery = Recovery {
            has_begun: true,
            is_on: true,
            source_ms: restart.source_ms,
            generation_step: match restart.planted.is(Planted::GenerationsNotRaised) {
                true => 0,
                // The low bits of an incarnation are random.
                false => GENERATION_STEP + first as u32 % GENERATION_STEP,
            },
            heard: BTreeSet::new(),
            lost: BTreeSet::new(),
            ..self.recovery
        };
        let message = format!("the metadata is being recovered, as incarnation {first}");
        self.note(Event::new(restart.time_ms, EventKind::RecoveryBegan, message));
        Ok(self)
    }

    fn check_restart(&self, restart: &Restart) -> Result<(), Refusal> {
        if let Some(other) = self.cluster.filter(|cluster| *cluster != restart.cluster) {
            let words = format!(
                "this metadata is of cluster {other}, not {}: use its credential",
                restart.cluster
            );
            return Err(Refusal::new(Code::ForeignCluster, words));
        }
        let used = self.incarnation.0.max(self.last_volume).max(self.last_node);
        if restart.incarnation.0 <= used || restart.time_ms < restart.source_ms {
            let words = "the clock of this host is behind the old metadata: set the clock, and try again";
            return Err(Refusal::new(Code::InvalidArgument, words));
        }
        Ok(())
    }

    /// A volume whose holder has not reported since an earlier recovery keeps its entry.
    fn last_grants(&self) -> Map<VolumeId, LastGrant> {
        let served = self.volumes.iter().map(|(id, it)| (id, &it.holder, it.unclaimed));
        let found = self.found().iter().map(|(id, it)| (id, &it.holder, true));
        let grants = served.chain(found).filter_map(|(id, holder, is_unclaimed)| {
            let grant = match holder {
                Some(holder) => LastGrant::of(holder),
                None => self.recovery.last_grants.get(id).filter(|_| is_unclaimed).cloned(),
            };
            Some((*id, grant?))
        });
        grants.collect()
    }

    fn unserve_all(&mut self) {
        self.recovery.found.change_range(.., |_, found| {
            (found.holder, found.sealed_on) = (None, BTreeSet::new());
            found.groups.values_mut().for_each(|group| group.copies.clear());
        });
        for (&id, volume) in std::mem::take(&mut self.volumes).iter() {
            let mut volume = volume.clone();
            let mut found = Found {
                generation: volume.generation,
                described_by: self.incarnation,
                revision: volume.revision,
                history: FoundHistory::take(&mut volume),
                record: Some(volume),
                ..Found::default()
            };
            for (index, group) in self.groups_of(id) {
                found.learn_config(index, &group.config());
            }
            self.recovery.found.insert(id, found);
        }
        self.groups = Default::default();
        self.reindex();
    }

    /// The incarnation of the cluster; 0 before it is created.
    pub fn incarnation(&self) -> ClusterIncarnation {
        self.incarnation
    }

    /// Whether a recovery has begun, and is not finished.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_on
    }

    /// The last recovery.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// The volumes that are known, and not served.
    pub fn found(&self) -> &Map<VolumeId, Found> {
        &self.recovery.found
    }

    /// Whether the device has still to report what it holds.
    pub fn wants_found(&self, device: &DeviceId) -> bool {
        self.recovery.has_begun && !self.recovery.heard.contains(device)
    }

    /// Whether a client with this grant may be the holder, and has to report or to wait.
    pub fn awaits_holder(&self, id: VolumeId, generation: Generation) -> bool {
        match self.volumes.get(&id) {
            Some(volume) => volume.unclaimed && generation >= volume.generation,
            None => self.is_undecided(id),
        }
    }

    /// The highest known generation of a volume, served or not.
    pub fn generation_of(&self, id: VolumeId) -> Option<Generation> {
        let served = self.volumes.get(&id).map(|volume| volume.generation);
        served.or_else(|| Some(self.found().get(&id)?.generation))
    }

    /// Whether a volume that is not served may exist all the same (M3).
    pub(super) fn is_undecided(&self, id: VolumeId) -> bool {
        self.is_recovering()
            || self.found().contains_key(&id)
            || self.recovery.unknown.contains(id)
            || id.0 > self.last_volume
    }

    /// Whether the device's copy of a recovered group may be neither dropped nor filled (M5).
    pub(crate) fn may_be_newer(&self, id: GroupId, device: &DeviceId) -> bool {
        let is_recovered = self.groups.get(&id).is_some_and(|group| group.origin.is_recovered());
        let listed = self.recovery.newer.get(&id.volume);
        is_recovered && (self.wants_found(device) || listed.is_some_and(|devices| devices.contains(device)))
    }

    /// Whether the device keeps a newer replica of some volume. It is no spare until the operator has decided.
    pub(crate) fn keeps_newer_copy(&self, device: &DeviceId) -> bool {
        self.recovery.newer.values().any(|devices| devices.contains(device))
    }

    /// # Errors
    /// `recovering` while recovery lasts.
    pub fn check_not_recovering(&self) -> Result<(), Refusal> {
        let words = "the metadata is being recovered: `cairn meta recover status` says what is left to do";
        match self.is_recovering() {
            true => Err(Refusal::new(Code::Recovering, words)),
            false => Ok(()),
        }
    }

    /// The device of each replica that waits for the operator's decision. No drain moves these replicas.
    pub fn kept_copies(&self) -> impl Iterator<Item = &DeviceId> {
        let found = self.found().values().flat_map(|found| found.groups.values());
        found
            .flat_map(|group| group.copies.keys())
            .chain(self.recovery.newer.values().flatten())
    }

    /// Refuses to remove devices that have replicas which the operator has not decided about.
    pub(super) fn check_keeps_nothing(&self, goes: impl Fn(&DeviceId) -> bool) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let words = "it has replicas that the recovery has kept: see `cairn meta recover status`";
        if self.kept_copies().any(goes) {
            Err(Refusal::new(Code::HoldsReplicas, words))
        } else {
            Ok(())
        }
    }

    /// The refusal for a volume that is not served. `volume-not-found` ends a guest's I/O, so it must be certain.
    pub(super) fn not_served(&self, selector: &Selector) -> Refusal {
        let may_exist = match selector {
            Selector::Id(id) => self.is_undecided(*id),
            Selector::Name(name) => self.lookup().found_by_name.of(name).next().is_some(),
        };
        self.check_not_recovering().err().unwrap_or_else(|| match may_exist {
            true => Refusal::new(
                Code::Recovering,
                format!(
                    "volume {selector} may exist, and is not served: see `cairn status` and `cairn meta recover status`"
                ),
            ),
            false => not_found(selector),
        })
    }
}

/// The refusal for the holder's calls until it has reported.
pub(crate) fn holder_unknown() -> Refusal {
    Refusal::new(
        Code::Recovering,
        "the metadata was recovered, and the volume's client has not reported yet: try again",
    )
}
