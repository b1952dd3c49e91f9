//! The client's keys on connections to devices. Tells the core of rotations, and acts on revoked keys.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use cairn_proto::ids::DeviceId;
use cairn_proto::keys::{Fingerprint, RevokedKeys};
use cairn_trust::tls::{Expect, client_config};
use cairn_trust::{Identity, OwnKey, Peer, RootProgress, RootStep};
use cairn_wire::limits::RECORDS_PER_KEY;
use cairn_wire::local::LOCAL_TLS_VARIABLE;
use cairn_wire::tls::{Tls, Wire};

use super::thread::Driver;
use crate::core::api::Event;
use crate::core::limits::OWN_KEYS_MAX;

/// The identity of the process, as far as the driver has acted on it.
pub(super) struct Keyring {
    pub(super) identity: Identity,
    /// The newest is first. The core may use an older one during a rotation.
    own: VecDeque<Arc<OwnKey>>,
    revoked: Arc<RevokedKeys>,
    /// The step to a new root that the core has begun, and the one that it has finished.
    begun: RootStep,
    finished: RootStep,
    progress: RootProgress,
    /// Whether the newest key is revoked, or has expired.
    is_refused: bool,
    /// Whether devices on this machine are reached over TLS too.
    pub(super) is_tls_only: bool,
    /// Devices for which the log has named an unauthenticated peer since their last good handshake.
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

    /// A session with a device that has one of these keys. The client shows `own_key`, or else its newest key.
    pub(super) fn call(&self, own_key: Fingerprint, keys: &[Fingerprint]) -> Wire {
        let own = self.own.iter().find(|key| key.fingerprint == own_key);
        let config = client_config(&self.identity, own.unwrap_or(&self.own[0]), Expect::Keys(keys.to_vec()));
        Wire::Tls(Box::new(Tls::client(config).renewing_keys_after(RECORDS_PER_KEY)))
    }

    pub(super) fn newest(&self) -> Fingerprint {
        self.own[0].fingerprint
    }

    /// Whether none of a device's keys can be trusted.
    pub(super) fn are_revoked(&self, keys: &[Fingerprint]) -> bool {
        keys.iter().all(|key| self.revoked.contains(key))
    }
}

impl Driver {
    /// Acts on a new key or root of the process, and on newly revoked keys.
    pub(super) fn follow_identity(&mut self) {
        let keyring = &mut self.keyring;
        let (revoked, key) = (keyring.identity.revoked(), keyring.identity.key());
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
            // The root may change between two looks. That is no refusal.
            issuer: keyring.identity.roots().newest(),
        };
        let refusal = keyring.identity.recheck(&own).err();
        let was_refused = std::mem::replace(&mut keyring.is_refused, refusal.is_some());
        if let Some(why) = refusal.filter(|_| !was_refused) {
            tracing::error!("all I/O of this process fails: {why}");
            self.core.handle(self.now, Event::Revoked(why.to_string()));
        }
        if !Arc::ptr_eq(&revoked, &keyring.revoked) {
            keyring.revoked = revoked;
            self.leave_revoked_devices();
        }
    }
}
