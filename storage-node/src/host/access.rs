//! Who may use a capability (rules 48 to 52).

use std::collections::VecDeque;
use std::sync::Arc;

use cairn_proto::capability::{Capability, Rights};
use cairn_proto::card::DeviceCard;
use cairn_proto::ids::{Generation, Layer};
use cairn_proto::keys::{RevokedKeys, Roots};
use cairn_proto::message::{Failed, FailureKind};
use cairn_proto::planted::Planted;

use super::limits::VERIFIED_MAX;
use super::{CloseReason, ConnId, DeviceHost, ReplicaStore};

/// What a connection may do with a volume. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Access {
    /// `Read`. A node gets this for the capability of another key.
    Read,
    /// Also `Seal` and `Confirm`.
    Probe,
    /// Everything.
    Write,
}

/// What the host knows of keys and signatures.
#[derive(Default)]
pub(super) struct Keys {
    pub(super) revoked: Arc<RevokedKeys>,
    /// The last ones with a valid signature. Every fetch shows both again, and a signature takes long to verify.
    capabilities: VecDeque<Capability>,
    cards: VecDeque<DeviceCard>,
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// What a capability allows on this connection. Fails if that is less than `needed`.
    pub(super) fn judge(&mut self, conn: ConnId, shown: &Capability, needed: Access) -> Result<Access, Failed> {
        let config = &self.config;
        let remote = self.connections[&conn].remote;
        let other = remote.filter(|remote| remote.key != shown.key && !config.planted.is(Planted::FingerprintIgnored));
        let access = match (other, shown.rights) {
            (_, Rights::Snapshot(_)) => None,
            (None, Rights::Write) => Some(Access::Write),
            (None, Rights::Read) => Some(Access::Probe),
            (Some(other), _) => other.is_node.then_some(Access::Read),
        };
        let Some(access) = access.filter(|access| *access >= needed) else {
            return Err(unauthorized(
                "this grant was made for another client: attach the volume anew",
            ));
        };
        self.check_capability(shown).map(|()| access)
    }

    /// Checks that a capability lets this connection read the snapshot of a layer.
    pub(super) fn judge_reader(&mut self, conn: ConnId, shown: &Capability, layer: Layer) -> Result<(), Failed> {
        let connection = &self.connections[&conn];
        if shown.rights != Rights::Snapshot(layer) || connection.remote.is_some_and(|remote| remote.key != shown.key) {
            return Err(unauthorized(
                "this grant is for another client or another snapshot: open the snapshot anew",
            ));
        }
        if shown.while_public && !self.policy.public.contains(&(shown.volume, layer)) {
            return Err(unauthorized(
                "this device does not know the snapshot as public: open it anew",
            ));
        }
        if connection.snapshots.get(&(shown.volume, layer)) == Some(shown) {
            return Ok(());
        }
        self.check_capability(shown)?;
        let verified = &mut self
            .connections
            .get_mut(&conn)
            .expect("it was looked up before")
            .snapshots;
        if verified.len() >= self.config.limits.volumes_per_connection {
            verified.pop_last();
        }
        verified.insert((shown.volume, layer), *shown);
        Ok(())
    }

    /// Checks that the root signed the capability, and that its key is not revoked.
    pub(super) fn check_capability(&mut self, shown: &Capability) -> Result<(), Failed> {
        if self.keys.revoked.contains(&shown.key) {
            return Err(unauthorized(format!(
                "the key {} is revoked: ask for a new credential",
                shown.key
            )));
        }
        let grants_any = shown.generation != Generation::NONE || matches!(shown.rights, Rights::Snapshot(_));
        let verify = || grants_any && shown.is_valid(&self.config.roots, self.config.cluster);
        if !verify_once(&mut self.keys.capabilities, shown, verify) {
            return Err(unauthorized(format!(
                "the capability for generation {} of volume {} was not granted by this cluster's metadata servers: \
                 attach the volume anew",
                shown.generation, shown.volume
            )));
        }
        Ok(())
    }

    /// Checks that the root signed the card.
    pub(super) fn check_card(&mut self, card: &DeviceCard) -> Result<(), Failed> {
        let verify = || card.is_valid(&self.config.roots, self.config.cluster);
        if !verify_once(&mut self.keys.cards, card, verify) {
            return Err(unauthorized(
                "this cluster did not sign the device card: ask the metadata servers for it",
            ));
        }
        Ok(())
    }

    /// Takes other roots. If one has gone, all connections end: each may rely on something that it has signed.
    pub(super) fn take_roots(&mut self, roots: Roots) {
        let before = std::mem::replace(&mut self.config.roots, roots);
        if before.0.iter().all(|root| self.config.roots.0.contains(root)) {
            return;
        }
        self.keys = Keys {
            revoked: self.keys.revoked.clone(),
            ..Keys::default()
        };
        for conn in self.connections.keys().copied().collect::<Vec<_>>() {
            self.close(conn, CloseReason::RootReplaced);
        }
    }

    /// Takes the list of revoked keys, and closes the connections that rely on one of them.
    pub(super) fn revoke(&mut self, revoked: Arc<RevokedKeys>) {
        let connections = self.connections.iter();
        let hit = connections.filter_map(|(conn, it)| Some((*conn, it.keys().find(|key| revoked.contains(key))?)));
        for (conn, key) in hit.collect::<Vec<_>>() {
            self.close(conn, CloseReason::Revoked(key));
        }
        self.keys.revoked = revoked;
    }
}

fn verify_once<T: Clone + PartialEq>(verified: &mut VecDeque<T>, shown: &T, verify: impl FnOnce() -> bool) -> bool {
    if verified.contains(shown) {
        return true;
    }
    let is_valid = verify();
    if is_valid {
        verified.truncate(VERIFIED_MAX - 1);
        verified.push_front(shown.clone());
    }
    is_valid
}

pub(super) fn unauthorized(words: impl Into<String>) -> Failed {
    Failed::new(FailureKind::Unauthorized, words)
}
