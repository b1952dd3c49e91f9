//! The identity of a running process (its key and certificate), and the checks that it applies to peers' certificates.

use std::sync::{Arc, Weak};

use cairn_proto::ids::ClusterId;
use cairn_proto::keys::{Fingerprint, PublicKey, RevokedKeys, Roots};
use rustls::pki_types::{PrivatePkcs8KeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::certificate::format_date;
use crate::limits::REVOKED_KNOWN_MAX;
use crate::root::Component;
use crate::{Certificate, Claims, Credential, Peer, RootProgress, RootStep};

/// The TLS identity of a process (its key and certificate), and the list of revoked keys that it checks peers against.
/// Clones of the value share both, and all threads see each change.
#[derive(Clone, Debug)]
pub struct Identity {
    cluster: ClusterId,
    components: watch::Sender<Vec<Weak<Component>>>,
    key: watch::Sender<Arc<LocalKey>>,
    revoked: watch::Sender<Arc<RevokedKeys>>,
    revoked_known: watch::Sender<bool>,
}

/// One of this process's keys, with its certificate. A connection keeps using the key that it was opened with.
#[derive(Debug)]
pub struct LocalKey {
    /// Fingerprint of the public key.
    pub fingerprint: Fingerprint,
    /// Claims in the key's certificate.
    pub claims: Claims,
    /// Root key that signed the certificate.
    pub issuer: PublicKey,
    /// Progress of this process in the three-step replacement of the cluster's root key, derived from the roots that it
    /// trusts and the issuer of its certificate.
    pub step: RootStep,
    /// Copy of the process's credential, with the cluster key removed.
    credential: Credential,
    pub(crate) certified: Arc<CertifiedKey>,
}

impl LocalKey {
    /// Returns the root keys that the process trusted when it adopted this key or certificate.
    pub fn roots(&self) -> &Roots {
        &self.credential.roots
    }

    /// Returns the public key.
    pub fn public(&self) -> PublicKey {
        self.credential.key.public()
    }

    pub fn certificate(&self) -> &Certificate {
        &self.credential.certificate
    }

    /// Returns the credential `file` at this key's step of a root key replacement, or `None` if it has reached that.
    pub fn refreshed_file(&self, file: &Credential) -> Option<Credential> {
        // A file with the cluster key is issued anew for each replacement, so its name may be newer than this key's.
        let name = self
            .credential
            .cluster_name
            .as_deref()
            .filter(|_| file.cluster_key.is_none());
        file.refreshed(self.roots(), Some(self.certificate()), name)
    }

    fn of(credential: &Credential) -> Arc<LocalKey> {
        let Peer {
            fingerprint,
            claims,
            issuer,
        } = credential.owner().expect("the credential is whole");
        let key = rustls::crypto::ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&credential.pkcs8()[..]));
        let chain = vec![credential.certificate.0.clone().into()];
        Arc::new(LocalKey {
            fingerprint,
            claims,
            issuer,
            step: RootStep::of(&credential.roots, issuer),
            credential: Credential {
                cluster_key: None,
                old_cluster_key: None,
                ..credential.clone()
            },
            certified: Arc::new(CertifiedKey::new(chain, key.expect("any seed is a key"))),
        })
    }
}

impl Identity {
    /// Creates the identity of the owner of `credential`, with an empty list of revoked keys.
    ///
    /// # Panics
    /// [`Credential::owner`] fails. It does not fail for a credential that was loaded or issued.
    pub fn new(credential: &Credential) -> Identity {
        Identity {
            cluster: credential.cluster,
            components: watch::Sender::default(),
            key: watch::Sender::new(LocalKey::of(credential)),
            revoked: watch::Sender::default(),
            revoked_known: watch::Sender::default(),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Formats the process's cluster for messages: its name, if the credential has it, and its id.
    pub fn describe_cluster(&self) -> String {
        self.key.borrow().credential.describe_cluster()
    }

    /// Returns the root keys that the process currently trusts.
    pub fn roots(&self) -> Roots {
        self.key.borrow().roots().clone()
    }

    /// Adopts the trusted `roots`, the `certificate` and the `cluster_name` sent by the metadata service, if they bring
    /// this process to a later step in the replacement of the cluster's root key. Otherwise does nothing.
    pub fn refresh(&self, roots: &Roots, certificate: Option<&Certificate>, cluster_name: Option<&str>) {
        self.key.send_if_modified(|key| {
            let Some(next) = key.credential.refreshed(roots, certificate, cluster_name) else {
                return false;
            };
            *key = LocalKey::of(&next);
            true
        });
    }

    /// Replaces the key and roots with those of `credential`, which a metadata server has issued to itself.
    ///
    /// # Panics
    /// As [`new`](Self::new).
    pub fn replace(&self, credential: &Credential) {
        self.key.send_replace(LocalKey::of(credential));
    }

    /// Registers a component of this process, such as a thread, that must complete each step of a root key replacement
    /// before the process counts as having reached it. Dropping the result unregisters the component.
    pub fn progress(&self) -> RootProgress {
        self.add_component(RootProgress::new(false))
    }

    /// Registers the component that rewrites the credential file during a replacement of the cluster's root key. As
    /// with [`progress`](Self::progress), the process has reached a step only when this component has.
    pub fn file_progress(&self) -> RootProgress {
        self.add_component(RootProgress::new(true))
    }

    fn add_component(&self, progress: RootProgress) -> RootProgress {
        self.components.send_modify(|parts| {
            parts.retain(|part| part.strong_count() > 0);
            parts.push(Arc::downgrade(&progress.0));
        });
        progress
    }

    /// Returns the step of the root key replacement that all registered components of the process have reached.
    pub fn step_reached(&self) -> RootStep {
        let own = self.key().step;
        let parts = self.components.borrow();
        let is_reached = |step: &RootStep| {
            parts
                .iter()
                .filter_map(Weak::upgrade)
                .all(|part| part.step().reaches(*step))
        };
        [own, own.first()].into_iter().find(is_reached).unwrap_or_default()
    }

    /// Whether this process rewrites its credential file during a replacement of the cluster's root key. If so, the
    /// progress returned by [`step_reached`](Self::step_reached) covers the file too.
    pub fn has_file_component(&self) -> bool {
        self.components
            .borrow()
            .iter()
            .filter_map(Weak::upgrade)
            .any(|part| part.is_file)
    }

    /// Returns the process's current TLS key and certificate, to use for new connections.
    pub fn key(&self) -> Arc<LocalKey> {
        self.key.borrow().clone()
    }

    /// Returns a receiver that is notified of each key [rotation](Self::rotate) and each step of a root key
    /// replacement.
    pub fn watch_key(&self) -> watch::Receiver<Arc<LocalKey>> {
        self.key.subscribe()
    }

    /// Switches to the key of `credential`. Returns whether the key changed.
    ///
    /// # Errors
    /// The credential belongs to another cluster, root or principal, or is revoked or expired. The identity is then
    /// unchanged.
    pub fn rotate(&self, credential: &Credential) -> Result<bool, String> {
        let old = self.key();
        let new = LocalKey::of(credential);
        let differs = new.fingerprint != old.fingerprint;
        let is_signed = !differs || old.roots().0.contains(&new.issuer);
        if credential.cluster != self.cluster || !is_signed || new.claims.name != old.claims.name {
            return Err(format!(
                "the new credential is for `{}` in cluster {}, but this process runs as `{}` in cluster {}: restart \
                 the process to use it",
                new.claims.name,
                credential.describe_cluster(),
                old.claims.name,
                self.describe_cluster()
            ));
        }
        if differs {
            // Restoring an outdated credential file must not cut running guests off from their disks.
            self.recheck(&credential.owner()?).map_err(|why| why.to_string())?;
            // Keep the current roots: only the metadata service decides which roots are trusted.
            self.key.send_replace(LocalKey::of(&Credential {
                roots: self.roots(),
                ..credential.clone()
            }));
        }
        Ok(differs)
    }

    /// The keys that are known to be revoked.
    pub fn revoked(&self) -> Arc<RevokedKeys> {
        self.revoked.borrow().clone()
    }

    /// Returns a receiver that is notified when more keys are revoked.
    pub fn watch_revoked(&self) -> watch::Receiver<Arc<RevokedKeys>> {
        self.revoked.subscribe()
    }

    /// Adds `keys` to the list of revoked keys. Keys are never removed from the list.
    pub fn revoke(&self, keys: impl IntoIterator<Item = Fingerprint>) {
        self.revoked.send_if_modified(|revoked| {
            let before = revoked.len();
            for key in keys {
                if revoked.len() < REVOKED_KNOWN_MAX && !revoked.contains(&key) {
                    Arc::make_mut(revoked).insert(key);
                }
            }
            revoked.len() > before
        });
    }

    /// Records that this process has received the complete list of revoked keys from the metadata service.
    pub fn set_revoked_known(&self) {
        self.revoked_known.send_replace(true);
    }

    /// Whether the complete list of revoked keys has been received at least once. Until then [`check`](Self::check) may
    /// accept a revoked key.
    pub fn is_revoked_known(&self) -> bool {
        *self.revoked_known.borrow()
    }

    /// Waits until the complete list of revoked keys has been received: see
    /// [`is_revoked_known`](Self::is_revoked_known).
    pub async fn wait_revoked_known(&self) {
        // The wait fails only if the sender is dropped, and `self` owns the sender.
        let _ = self.revoked_known.subscribe().wait_for(|known| *known).await;
    }

    /// Verifies a peer's DER certificate: a trusted root signed it, it has not expired, and its key is not revoked. The
    /// caller checks the roles. The certificate must come from a completed handshake, which proves that the peer has
    /// the private key.
    ///
    /// # Errors
    /// The reason for rejecting the peer. Its message is safe to send to the peer.
    pub fn check(&self, certificate: Option<&[u8]>) -> Result<Peer, TrustError> {
        let peer = self.check_with_sessions(certificate)?;
        match peer.claims.is_session {
            true => Err(TrustError::UnknownKey(peer.claims.name, peer.fingerprint)),
            false => Ok(peer),
        }
    }

    /// Like [`check`](Self::check), but also accepts the certificate of a session in a console. The caller must check
    /// that the session is still open.
    ///
    /// # Errors
    /// The reason for rejecting the peer. Its message is safe to send to the peer.
    pub fn check_with_sessions(&self, certificate: Option<&[u8]>) -> Result<Peer, TrustError> {
        let peer = Peer::of(
            certificate.ok_or(TrustError::NoCertificate)?,
            self.cluster,
            &self.roots(),
        )?;
        self.recheck(&peer)?;
        Ok(peer)
    }

    /// Revalidates a peer that [`check`](Self::check) accepted earlier.
    ///
    /// # Errors
    /// The root key that signed the peer's certificate is no longer trusted, the peer's key was revoked, or its
    /// certificate has expired.
    pub fn recheck(&self, peer: &Peer) -> Result<(), TrustError> {
        if !self.key.borrow().roots().0.contains(&peer.issuer) {
            return Err(TrustError::NotSigned);
        }
        if self.revoked.borrow().contains(&peer.fingerprint) {
            return Err(TrustError::UnknownKey(peer.claims.name.clone(), peer.fingerprint));
        }
        match peer.claims.expires_unix_s {
            Some(end) if UnixTime::now().as_secs() >= end => Err(TrustError::Expired(peer.claims.name.clone(), end)),
            _ => Ok(()),
        }
    }
}

/// Reason for rejecting a peer's certificate.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TrustError {
    /// The peer presented no certificate.
    #[error(
        "no credential was provided: pass --credential FILE; an operator can create one with `cairn access create`"
    )]
    NoCertificate,
    /// The certificate was not signed by this cluster's root key.
    #[error("the certificate is not signed by this cluster's CA: request a new credential")]
    NotSigned,
    /// The certificate names another cluster.
    #[error(
        "cluster mismatch: a credential for cluster {theirs} was presented to cluster {ours}; check the address, or \
         use another credential"
    )]
    ForeignCluster {
        /// The cluster of this process.
        ours: ClusterId,
        /// The cluster of the peer.
        theirs: ClusterId,
    },
    /// The peer's key is revoked, or was never registered. Holds the name in its certificate and the key's fingerprint.
    #[error("credential `{0}` (key {1}) is unknown to this cluster: request a new credential")]
    UnknownKey(String, Fingerprint),
    /// The certificate has expired. Holds the principal's name and the expiry time in Unix seconds.
    #[error("credential `{0}` expired on {day}: renew it with `cairn access rotate {0}`", day = format_date(*.1))]
    Expired(String, u64),
    /// The server has a valid certificate of this cluster, but is not the server that the client meant to reach.
    #[error("the server identified itself as `{0}` (key {1}), which is not the expected server")]
    WrongServer(String, Fingerprint),
}

#[cfg(test)]
mod tests {
    use cairn_proto::keys::ClusterKey;

    use super::*;
    use crate::{Authority, Role};

    #[test]
    fn root_replacement_updates_the_cluster_name_in_a_credential() {
        let [old, new] = [1, 2].map(|number| Authority::new(ClusterId([1; 16]), &ClusterKey([number; 32])));
        let mut file = old.issue(&Claims::new("a", &[Role::Node]), &[]);
        file.cluster_name = Some("berlin".into());
        let identity = Identity::new(&file);
        identity.refresh(
            &Roots(vec![old.root().public(), new.root().public()]),
            None,
            Some("paris"),
        );
        let refreshed = identity.key().refreshed_file(&file).unwrap();
        assert_eq!(refreshed.cluster_name.as_deref(), Some("paris"));
    }

    #[test]
    fn refusal_of_a_foreign_credential_names_both_clusters() {
        let [own, other] = [(1, "berlin"), (2, "paris")].map(|(number, name)| {
            let key = ClusterKey([number; 32]);
            let issued = Authority::new(ClusterId([number; 16]), &key).issue(&Claims::new("a", &[Role::Meta]), &[]);
            Credential {
                cluster_name: Some(name.into()),
                cluster_key: Some(key),
                ..issued
            }
        });
        let identity = Identity::new(&own.self_issued(Role::Node).unwrap());
        let refusal = identity.rotate(&other).unwrap_err();
        assert!(
            refusal.contains("berlin (0101") && refusal.contains("paris (0202"),
            "{refusal}"
        );
    }

    #[test]
    fn key_rotation_refuses_revoked_keys_and_keys_of_other_principals() {
        let authority = Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]));
        let [old, new, other] = ["a", "a", "b"].map(|name| authority.issue(&Claims::new(name, &[Role::Node]), &[]));
        let identity = Identity::new(&old);
        assert_eq!([identity.rotate(&new), identity.rotate(&new)], [Ok(true), Ok(false)]);
        identity.revoke([old.key.public().fingerprint()]);
        assert!(identity.rotate(&old).is_err() && identity.rotate(&other).is_err());
        assert_eq!(identity.key().fingerprint, new.key.public().fingerprint());
    }
}
