//! Tracks the former owners of the cluster key, until a rotation of the root has made their copies useless (rule HO5).

use crate::state::State;

impl State {
    fn former_roots(&self) -> u32 {
        self.root().former.len() as u32
    }

    /// Records that `owner`, a host or a credential, has left the cluster with the cluster key.
    pub(in crate::state) fn expose_root(&mut self, owner: &str) {
        // During a rotation the owner may have the new key too, so finishing that rotation is not enough.
        let rotations = 1 + u32::from(self.root().change.is_some());
        self.hosts
            .exposures
            .insert(owner.to_string(), self.former_roots() + rotations);
    }

    /// Records that a rotation has begun with a key that no former owner can have.
    pub(in crate::state) fn note_unexposed_root(&mut self) {
        let needed = self.former_roots() + 1;
        let exposed = self.root_exposures().map(|owner| (owner.clone(), needed));
        self.hosts.exposures = exposed.collect();
    }

    /// Iterates over the removed hosts and revoked credentials whose cluster key is still valid.
    pub(crate) fn root_exposures(&self) -> impl Iterator<Item = &String> {
        let exposures = self.hosts.exposures.iter();
        let valid = exposures.filter(|(_, needed)| **needed > self.former_roots());
        valid.map(|(owner, _)| owner)
    }

    /// Returns whether finishing the rotation in progress makes the cluster key of `owner` invalid.
    pub(crate) fn is_exposure_ending(&self, owner: &str) -> bool {
        self.root().change.is_some() && self.hosts.exposures.get(owner) == Some(&(self.former_roots() + 1))
    }
}
