//! Manages the client's keys for connections to devices: notifies the core of key rotations, and acts on revoked keys.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use cairn_proto::ids::DeviceId;
use cairn_proto::keys::{Fingerprint, RevokedKeys};
use cairn_trust::tls::{ServerIdentity, client_config};
use cairn_trust::{Identity, LocalKey, Peer, RootProgress, RootStep};
use cairn_wire::limits::RECORDS_PER_KEY;
use cairn_wire::local::LOCAL_TLS_VARIABLE;
use cairn_wire::tls::{Encryption, Tls};

use super::thread::Driver;
use crate::core::api::Event;
use crate::core::limits::OWN_KEYS_MAX;

/// The process's keys and revocation list, as last processed by this driver thread.
pub(super) struct Keyring {
    pub(super) identity: Identity,
    /// The client's own keys, newest first. The core may use an older one during a rotation.
    own: VecDeque<Arc<LocalKey>>,
    revoked: Arc<RevokedKeys>,
    /// The step of a rotation of the cluster's root key that this thread has started to apply. `finished` is the last
    /// step that it has applied completely.
    begun: RootStep,
    finished: RootStep,
    progress: RootProgress,
    /// Whether the client's newest key is revoked or has expired.
    is_refused: bool,
    /// Whether devices on this machine are also reached over TLS, instead of their Unix sockets.
    pub(super) is_tls_only: bool,
    /// Devices at whose address a peer with the wrong key has answered, and for which that has already been logged
    /// since their last successful handshake. Avoids repeated warnings.
    pub(super) impersonated: BTreeSet<DeviceId>,
}

impl Keyring {
    pub(super) fn new(identity: Identity) -> Keyring {
        Keyring {
            own: [identity.key()].into(),
            begun: RootStep::default(),
            finished: RootStep::default(),
            progress: identity.progress(),
            identity,
            revoked: Arc::default(),
            is_refused: false,
            is_tls_only: std::env::var_os(LOCAL_TLS_VARIABLE).is_some_and(|value| value == "1"),
            impersonated: BTreeSet::new(),
        }
    }

    /// Creates a TLS client session that accepts a device with one of `keys`. The client authenticates with `own_key`,
    /// or else with its newest key.
    pub(super) fn client_session(&self, own_key: Fingerprint, keys: &[Fingerprint]) -> Encryption {
        let own = self.own.iter().find(|key| key.fingerprint == own_key);
        let config = client_config(
            &self.identity,
            own.unwrap_or(&self.own[0]),
            ServerIdentity::Keys(keys.to_vec()),
        );
        Encryption::Tls(Box::new(Tls::client(config).renewing_keys_after(RECORDS_PER_KEY)))
    }

    pub(super) fn newest(&self) -> Fingerprint {
        self.own[0].fingerprint
    }

    /// Returns whether all of a device's `keys` are revoked.
    pub(super) fn are_revoked(&self, keys: &[Fingerprint]) -> bool {
        keys.iter().all(|key| self.revoked.contains(key))
    }
}

impl Driver {
    /// Checks for changes of the process's key, the root key and the revocation list, and acts on them.
    pub(super) fn follow_identity(&mut self) {
        let keyring = &mut self.keyring;
        let revoked = keyring.identity.revoked();
        let key = keyring.identity.key();
        if std::mem::replace(&mut keyring.begun, key.step) != key.step {
            keyring.finished = key.step.first();
            keyring.progress.set(keyring.finished);
            let mut roots = key.roots().0.iter().chain(&keyring.own[0].roots().0);
            if let Some(old) = roots.find(|root| **root != key.issuer && key.issuer == key.roots().newest()) {
                self.core.handle(self.now, Event::RootRetires(*old));
            }
        }
        if keyring.finished != key.step && !self.core.needs_old_root() {
            keyring.finished = key.step;
            keyring.progress.set(key.step);
        }
        if key.fingerprint == keyring.own[0].fingerprint {
            keyring.own[0] = key.clone();
        } else {
            keyring.own.truncate(OWN_KEYS_MAX - 1);
            keyring.own.push_front(key.clone());
            self.core.handle(self.now, Event::Rotated(key.fingerprint));
        }
        let own = Peer {
            fingerprint: key.fingerprint,
            claims: key.claims.clone(),
            // Use the newest root, so that a root change between two checks is not mistaken for a refusal.
            issuer: keyring.identity.roots().newest(),
        };
        let refusal = keyring.identity.recheck(&own).err();
        let was_refused = std::mem::replace(&mut keyring.is_refused, refusal.is_some());
        if let Some(why) = refusal.filter(|_| !was_refused) {
            tracing::error!("all volume I/O in this process will fail: {why}");
            self.core.handle(self.now, Event::Revoked(why.to_string()));
        }
        if !Arc::ptr_eq(&revoked, &keyring.revoked) {
            keyring.revoked = revoked;
            self.leave_revoked_devices();
        }
    }
}
