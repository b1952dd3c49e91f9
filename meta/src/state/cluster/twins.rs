//! The known twins: processes that have claimed the identity of another process while that one was running, as after a
//! host was cloned. `leader/twins/` detects them.
//!
//! The list is replicated, because otherwise (rule W2):
//!
//! 1. A twin is rejected while the original runs.
//! 2. The original and the leader restart.
//! 3. The new leader sees only the twin, and gives it the identity.

use std::collections::BTreeSet;

use cairn_proto::ids::DeviceUuid;

use crate::limits::{TWINS_MAX, TWINS_PER_PRINCIPAL_MAX};
use crate::state::codec::{numbered, record};
use crate::state::{Outcome, Refusal, State};

numbered! {
    /// The kind of identity that a process claims.
    pub enum IdentityKind {
        /// The name of a storage node.
        Node = 1,
        /// The UUID of a device.
        Device = 2,
        /// The name of an export.
        Export = 3,
        /// The name of a mover.
        Mover = 4,
        /// The id of a metadata server.
        Member = 5,
    }
}

record! {
    /// An identity, and a process that claims it, in terms that survive a restart of that process.
    #[derive(PartialOrd, Ord)]
    pub struct Claimant {
        pub kind: IdentityKind,
        /// The claimed name, UUID or id.
        pub subject: String,
        /// Name of the process's principal. Empty for a metadata server.
        pub principal: String,
        /// The address that the process advertises; for a device also its node's name. Empty for exports and movers.
        pub location: String,
        /// Distinguishes processes that claim the same location: see `cairn_api::instance`. In a request 0 means
        /// unknown. In the list of twins it means any process at `location`.
        pub instance_id: u64,
    }
}

record! {
    /// The replicated knowledge about twins.
    #[derive(Default)]
    pub struct Twins {
        /// The known twins, oldest first.
        pub known: Vec<Claimant>,
        /// Devices that an operator has declared moved, and that have not registered since.
        pub confirmed_moves: BTreeSet<DeviceUuid>,
    }
}

record! {
    /// Command that records a twin. The leader has already limited the string lengths.
    pub struct NoteTwin {
        pub twin: Claimant,
    }
}

impl Claimant {
    /// Whether the claim is for this identity.
    pub(crate) fn claims(&self, kind: IdentityKind, subject: &str) -> bool {
        self.kind == kind && self.subject == subject
    }
}

impl State {
    /// Returns the known twins, oldest first.
    pub fn twins(&self) -> &[Claimant] {
        &self.twins.known
    }

    /// Whether device `uuid` may move to another node or address although it lacks commits (rule W3).
    pub(crate) fn may_move_behind(&self, uuid: DeviceUuid) -> bool {
        self.twins.confirmed_moves.contains(&uuid)
    }

    /// Returns the identities whose twins are forgotten when an operator declares device `uuid` moved: the device's
    /// and its node's.
    pub(crate) fn identities_of_device(&self, uuid: DeviceUuid) -> Vec<(IdentityKind, String)> {
        let nodes = self.devices_with(uuid).filter_map(|(_, it)| self.nodes.get(&it.node));
        let names = nodes.map(|node| (IdentityKind::Node, node.name.clone()));
        names.chain([(IdentityKind::Device, uuid.to_string())]).collect()
    }

    pub(in crate::state) fn note_twin(&mut self, NoteTwin { twin }: &NoteTwin) -> Result<Outcome, Refusal> {
        let known = &mut self.twins.known;
        if known.contains(twin) {
            return Ok(Outcome::Done);
        }
        // A principal with many twins evicts its own first.
        let is_own = |it: &Claimant| it.principal == twin.principal;
        if known.iter().filter(|it| is_own(it)).count() >= TWINS_PER_PRINCIPAL_MAX || known.len() >= TWINS_MAX {
            let oldest = known.iter().position(is_own).unwrap_or(0);
            known.remove(oldest);
        }
        known.push(twin.clone());
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn forget_twins(&mut self, kind: IdentityKind, subject: &str) {
        self.twins.known.retain(|it| !it.claims(kind, subject));
    }

    /// Records an operator's statement that device `uuid` has moved, so that the next node to claim it gets it.
    pub(in crate::state) fn confirm_move(&mut self, uuid: DeviceUuid) {
        for (kind, subject) in self.identities_of_device(uuid) {
            self.forget_twins(kind, &subject);
        }
        let mut moves = std::mem::take(&mut self.twins.confirmed_moves);
        moves.insert(uuid);
        moves.retain(|uuid| self.devices_with(*uuid).any(|(_, device)| device.is_in_use()));
        self.twins.confirmed_moves = moves;
    }
}
