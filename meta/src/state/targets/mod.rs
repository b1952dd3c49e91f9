//! The volumes that remote hosts use (rules NV1, NV2 and NV4). A remote host is an *initiator*, a volume with
//! initiators is a *target*, and an export that accepts initiators has a *portal*. Invariants:
//!
//! 1. A target has at least one initiator, and no guest other than the export that serves its initiators.
//! 2. A denied initiator stays listed until it can't write any more.
//! 3. The paths of a target are portals with different numbers.

mod allow;
mod claims;
mod denials;
mod networks;
mod portals;

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{ClusterIncarnation, GuestName, VolumeId};
use ipnet::IpNet;

pub use self::allow::AllowInitiator;
pub use self::claims::Route;
pub use self::denials::{AdvanceDenials, Denial, DenyInitiator};
pub use self::networks::parse_network;
pub use self::portals::{Portal, RegisterPortal};
use super::codec::parts::tables;
use super::codec::record;
use super::collections::map::Map;
use super::notifications::Secret;
use super::{Refusal, State};

record! {
    /// The initiators of one volume, and the exports through which they reach it.
    #[derive(Default)]
    pub struct Target {
        /// The allowed initiators, and those whose denial is pending. No two allowed ones have the same NQN.
        pub initiators: Vec<Initiator>,
        /// The names of the exports that may serve the initiators.
        pub paths: Vec<String>,
        /// The name of the export that was last granted the volume; empty if there is none.
        pub served_by: String,
        /// The Unix time in milliseconds at which the serving process of that export got the volume.
        pub served_since_ms: u64,
    }
}

record! {
    /// A remote host on the list of a volume.
    #[derive(Default)]
    pub struct Initiator {
        /// The name by which the host identifies itself.
        pub nqn: String,
        /// The name under which exports claim the volume for the host. Never reused.
        pub name: GuestName,
        /// The secret that the host must prove. A backup of the metadata has an empty one in its place.
        pub secret: Option<Secret>,
        /// The networks from which the host may connect; empty for any.
        pub networks: Vec<IpNet>,
        /// Hosts with the same family may use a volume together even if it is not shared. Empty for none.
        pub family: String,
        /// Whether an export may ever have been granted the volume for this host.
        pub was_granted: bool,
        /// Whether the entry predates a metadata recovery. The host may have been denied since, so it can't connect
        /// until it is allowed again. A denied entry is unconfirmed only if its denial predates the recovery too.
        pub is_unconfirmed: bool,
        /// The pending denial of the host, if any.
        pub denial: Option<Denial>,
    }
}

impl Initiator {
    /// Creates an allowed initiator without a secret, networks or a family.
    pub fn new(nqn: &str, name: GuestName) -> Initiator {
        Initiator {
            nqn: nqn.to_string(),
            name,
            ..Initiator::default()
        }
    }
}

impl Target {
    /// Iterates over the initiators that are not denied.
    pub fn allowed(&self) -> impl Iterator<Item = &Initiator> {
        self.initiators.iter().filter(|it| it.denial.is_none())
    }

    /// Iterates over the initiators whose denial is pending.
    pub fn denied(&self) -> impl Iterator<Item = &Initiator> {
        self.initiators.iter().filter(|it| it.denial.is_some())
    }

    /// Returns the allowed or denied initiator `name`.
    pub fn initiator(&self, name: GuestName) -> Option<&Initiator> {
        self.initiators.iter().find(|it| it.name == name)
    }

    /// Returns the message for anything that is refused because `volume` has these initiators.
    fn describe_use(&self, volume: &str) -> String {
        match self.allowed().next() {
            Some(_) => format!(
                "volume `{volume}` is in use by {}: run `cairn volume deny {volume} --all` first",
                describe_initiators(self.allowed())
            ),
            None => format!(
                "volume `{volume}` is in use by {}, whose denial is not complete: wait for it with `cairn volume deny \
                 {volume} --all`",
                describe_initiators(self.denied())
            ),
        }
    }
}

/// Names the first of `initiators` for a message, and counts the others.
pub(crate) fn describe_initiators<'a>(initiators: impl IntoIterator<Item = &'a Initiator>) -> String {
    let nqns = BTreeSet::from_iter(initiators.into_iter().map(|it| &it.nqn));
    match (nqns.first(), nqns.len()) {
        (None, _) => "no host".to_string(),
        (Some(only), 1) => format!("host `{only}`"),
        (Some(first), count) => format!("host `{first}` and {} more", count - 1),
    }
}

/// Returns the name of the initiator whose admission is the event `event`. A recovery may reuse the ids of events, but
/// it changes the incarnation.
fn initiator_name(incarnation: ClusterIncarnation, event: u64) -> GuestName {
    GuestName((u128::from(incarnation.0) << 64 | u128::from(event)).to_be_bytes())
}

tables! {
    /// The volumes that remote hosts use, and the exports through which they connect.
    pub(crate) struct TargetState {
        /// The remote hosts of each volume that has any.
        by_volume: Map<VolumeId, Target>,
        /// The exports that accept remote hosts, by name.
        portals: Map<String, Portal>,
    }
}

impl TargetState {
    /// Returns the remote hosts of each volume that has any.
    pub(super) fn by_volume(&self) -> &Map<VolumeId, Target> {
        &self.by_volume
    }

    /// Removes the initiators and paths of a volume that no longer exists.
    pub(super) fn forget_volume(&mut self, id: VolumeId) {
        self.by_volume.remove(&id);
    }

    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let TargetState {
            // From the backup, or lost. Either way no host connects until it is allowed again.
            by_volume: _,
            // Derived: the exports register again.
            portals: _,
        } = self;
    }
}

impl State {
    /// Returns the remote hosts of each volume that has any.
    pub(crate) fn targets(&self) -> &Map<VolumeId, Target> {
        self.targets.by_volume()
    }

    /// Returns the exports that accept remote hosts, by name.
    pub(crate) fn portals(&self) -> &Map<String, Portal> {
        &self.targets.portals
    }

    /// Returns the initiators and paths of volume `id`, or `None` if it has no initiators.
    pub fn target(&self, id: VolumeId) -> Option<&Target> {
        self.targets.by_volume.get(&id)
    }

    /// Returns whether `name` is a *stray* of volume `id`: an initiator whose entry a metadata recovery has lost.
    pub(crate) fn is_stray(&self, id: VolumeId, name: GuestName) -> bool {
        self.recovery.has_begun
            && !name.0.starts_with(&self.incarnation.0.to_be_bytes())
            && self.target(id).is_none_or(|target| target.initiator(name).is_none())
    }

    /// Returns false if the state alone shows that no stray can write to volume `id`. Only a recovery sets the floor of
    /// the generation, so a volume without one was created later.
    pub(crate) fn may_have_strays(&self, id: VolumeId) -> bool {
        let volume = &self.volumes[&id];
        self.recovery.has_begun && volume.generation_floor > 0 && !volume.is_at_rest()
    }

    /// Fails if volume `id` has initiators, even if all are denied.
    pub(super) fn check_no_initiators(&self, id: VolumeId) -> Result<(), Refusal> {
        match self.target(id) {
            Some(target) => Err(Refusal::new(
                Code::VolumeAttached,
                target.describe_use(&self.volumes[&id].name),
            )),
            None => Ok(()),
        }
    }

    /// Fails if volume `id` has an initiator that is not denied. For operations that need not wait for an eviction.
    pub(super) fn check_all_denied(&self, id: VolumeId) -> Result<(), Refusal> {
        match self.target(id).and_then(|target| target.allowed().next()) {
            Some(_) => self.check_no_initiators(id),
            None => Ok(()),
        }
    }

    /// Empties the secrets of all initiators, for a backup or a recovery of the metadata.
    pub(super) fn erase_initiator_secrets(&mut self) {
        self.targets.by_volume.change_range(.., |_, target| {
            for secret in target.initiators.iter_mut().filter_map(|it| it.secret.as_mut()) {
                *secret = Secret::default();
            }
        });
    }

    /// Marks all initiators as outdated at the start of a metadata recovery.
    pub(super) fn unconfirm_initiators(&mut self) {
        self.erase_initiator_secrets();
        self.targets.by_volume.change_range(.., |_, target| {
            for initiator in &mut target.initiators {
                initiator.is_unconfirmed = true;
                initiator.was_granted = true;
            }
        });
    }

    pub(super) fn check_targets(&self) -> Result<(), String> {
        if let Some(name) = self
            .targets
            .portals
            .keys()
            .find(|name| !self.exports.contains_key(*name))
        {
            return Err(format!("portal `{name}` belongs to no export"));
        }
        for (id, target) in &self.targets.by_volume {
            let has_volume = match self.volumes.get(id) {
                Some(volume) => volume.guests.named().is_none(),
                None => self.discovered().contains_key(id),
            };
            if !has_volume || target.initiators.is_empty() {
                return Err(format!("target {id} has no volume, no initiator, or another guest"));
            }
            let portals = target.paths.iter().filter_map(|name| self.targets.portals.get(name));
            if BTreeSet::from_iter(portals.map(|it| it.number)).len() != target.paths.len() {
                return Err(format!(
                    "the paths of target {id} are not portals with different numbers"
                ));
            }
        }
        Ok(())
    }
}
