//! Authorization: verifies capabilities, and decides what a connection may do with one (rules 48 to 52).

use std::collections::VecDeque;
use std::sync::Arc;

use cairn_proto::capability::{Capability, Rights};
use cairn_proto::card::DeviceCard;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{Generation, Layer};
use cairn_proto::keys::{RevokedKeys, Roots};
use cairn_proto::message::{Failed, FailureKind};
use cairn_proto::planted::Planted;

use super::limits::VERIFIED_MAX;
use super::{CloseReason, ConnId, DeviceHost, ReplicaStore};

/// Access level of a connection to a volume. Each level includes the preceding ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Access {
    /// Allows only `Read` requests. Given to another storage node that presents a client's capability (signed access
    /// token) in order to copy blocks on that client's behalf.
    Read,
    /// Allows reading the volume without taking it over from its writer. Given to a client with a read-only access
    /// token, which may send `Read` requests and the `Seal` and `Confirm` requests that accompany them.
    Probe,
    /// Allows all requests.
    Write,
}

/// The revoked keys, and caches of the objects whose signatures were already verified: access tokens for volumes, and
/// records of other devices' addresses and keys.
#[derive(Default)]
pub(super) struct TrustCache {
    pub(super) revoked: Arc<RevokedKeys>,
    /// Capabilities (signed access tokens) whose signatures were verified recently. They are cached because every
    /// device-to-device copy request presents one again, and verifying a signature is slow.
    capabilities: VecDeque<Capability>,
    cards: VecDeque<DeviceCard>,
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Verifies the signed access token `shown`, and returns the access to a volume that it gives the connection
    /// `conn`. Fails if that is less than `needed`.
    pub(super) fn verify_access(&mut self, conn: ConnId, shown: &Capability, needed: Access) -> Result<Access, Failed> {
        let config = &self.config;
        let remote = self.connections[&conn].remote;
        let other = remote.filter(|remote| remote.key != shown.key && !config.planted.is(Planted::FingerprintIgnored));
        let access = match (other, shown.rights) {
            (_, Rights::Snapshot(_)) => None,
            (None, Rights::Write) => Some(Access::Write),
            (None, Rights::Read) => Some(Access::Probe),
            (Some(other), _) => other.is_node.then_some(Access::Read),
        };
        coverage::hit_if(access == Some(Access::Read), Mark::NodeMayOnlyRead);
        let Some(access) = access.filter(|access| *access >= needed) else {
            return Err(unauthorized(
                "the access token was issued to another client: reattach the volume",
            ));
        };
        self.check_capability(shown).map(|()| access)
    }

    /// Checks that the signed access token `shown` allows the connection `conn` to read the snapshot with id `layer`.
    pub(super) fn verify_read_access(&mut self, conn: ConnId, shown: &Capability, layer: Layer) -> Result<(), Failed> {
        let connection = &self.connections[&conn];
        if shown.rights != Rights::Snapshot(layer) || connection.remote.is_some_and(|remote| remote.key != shown.key) {
            return Err(unauthorized(
                "the access token was issued for another client or another snapshot: reopen the snapshot",
            ));
        }
        if shown.while_public && !self.policy.public.contains(&(shown.volume, layer)) {
            return Err(unauthorized(
                "the access token is for a public snapshot, but this device does not list the snapshot as public: \
                 reopen it",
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

    /// Checks that the cluster's root key signed the capability, and that the key it was issued to is not revoked.
    pub(super) fn check_capability(&mut self, shown: &Capability) -> Result<(), Failed> {
        if self.keys.revoked.contains(&shown.key) {
            return Err(unauthorized(format!(
                "credential key {} was revoked: request a new credential",
                shown.key
            )));
        }
        let grants_any = shown.generation != Generation::NONE || matches!(shown.rights, Rights::Snapshot(_));
        let verify = || grants_any && shown.is_valid(&self.config.roots, self.config.cluster);
        if !verify_once(&mut self.keys.capabilities, shown, verify) {
            return Err(unauthorized(format!(
                "the access token for generation {} of volume {} was not issued by this cluster's metadata servers: \
                 reattach the volume",
                shown.generation, shown.volume
            )));
        }
        Ok(())
    }

    /// Checks that the cluster's root key signed `card`, the record of another device's address and keys.
    pub(super) fn check_card(&mut self, card: &DeviceCard) -> Result<(), Failed> {
        let verify = || card.is_valid(&self.config.roots, self.config.cluster);
        if !verify_once(&mut self.keys.cards, card, verify) {
            return Err(unauthorized(
                "the peer device's address record is not signed by this cluster: get it from the metadata servers",
            ));
        }
        Ok(())
    }

    /// Replaces the trusted root keys. If a root was removed, all connections are closed, because any of them may rely
    /// on one of its signatures.
    pub(super) fn set_roots(&mut self, roots: Roots) {
        let before = std::mem::replace(&mut self.config.roots, roots);
        if before.0.iter().all(|root| self.config.roots.0.contains(root)) {
            return;
        }
        self.keys = TrustCache {
            revoked: self.keys.revoked.clone(),
            ..TrustCache::default()
        };
        for conn in self.connections.keys().copied().collect::<Vec<_>>() {
            self.close(conn, CloseReason::RootReplaced);
        }
    }

    /// Replaces the list of revoked keys, and closes the connections that rely on a revoked key.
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

pub(super) fn unauthorized(message: impl Into<String>) -> Failed {
    Failed::new(FailureKind::Unauthorized, message)
}
