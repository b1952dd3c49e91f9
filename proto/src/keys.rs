//! Ed25519 keys (RFC 8032), their fingerprints, and the cluster key. This module generates no random numbers and does
//! no I/O.
//!
//! Certificates, credential files and TLS are in the crate `cairn-trust`.

#[cfg(any(test, feature = "canary"))]
pub mod cache;

use std::collections::BTreeSet;
use std::fmt;

use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use ring::{digest, hkdf};
use zeroize::{Zeroize as _, Zeroizing};

/// Maximum number of revoked keys in a cluster.
pub const REVOKED_KEYS_MAX: usize = 16_384;

/// The DER bytes before the key in an Ed25519 `SubjectPublicKeyInfo` (RFC 8410, section 4).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The cluster's master secret, held by the metadata servers. It gives full control of the cluster.
#[derive(Clone)]
pub struct ClusterKey(pub [u8; 32]);

impl ClusterKey {
    /// Derives the root key, which signs certificates, access tokens and the records of devices' addresses and keys.
    /// The key's seed is HKDF-SHA-256 (RFC 5869) of the cluster key, without salt, with info `cairn-root-1`.
    pub fn root(&self) -> SecretKey {
        let mut seed = Zeroizing::new([0; 32]);
        hkdf::Salt::new(hkdf::HKDF_SHA256, &[])
            .extract(&self.0)
            .expand(&[b"cairn-root-1"], hkdf::HKDF_SHA256)
            .and_then(|output| output.fill(&mut *seed))
            .expect("SHA-256 gives 32 bytes");
        SecretKey::from_seed(&seed)
    }
}

impl Drop for ClusterKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(…)")
    }
}

/// An Ed25519 private key.
#[derive(Clone)]
pub struct SecretKey {
    seed: Zeroizing<[u8; 32]>,
    public: PublicKey,
}

impl SecretKey {
    /// Derives a key from `seed`, which must be random except in tests.
    pub fn from_seed(seed: &[u8; 32]) -> SecretKey {
        let public = key_pair(seed).public_key().as_ref().try_into();
        SecretKey {
            seed: Zeroizing::new(*seed),
            public: PublicKey(public.expect("an Ed25519 key has 32 bytes")),
        }
    }

    /// Returns the secret seed, for storing in a credential file.
    pub fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    /// Returns the matching public key.
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Signs a message. The same key and message always give the same signature.
    pub fn sign(&self, message: &[u8]) -> Signature {
        #[cfg(any(test, feature = "canary"))]
        if let Some(signature) = cache::sign(self, message) {
            return signature;
        }
        sign_with(&key_pair(&self.seed), message)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({})", self.public.fingerprint())
    }
}

/// Computes the SHA-256 of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let hash = digest::digest(&digest::SHA256, bytes);
    hash.as_ref().try_into().expect("SHA-256 gives 32 bytes")
}

fn key_pair(seed: &[u8; 32]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed")
}

fn sign_with(pair: &Ed25519KeyPair, message: &[u8]) -> Signature {
    let signature = pair.sign(message);
    Signature(signature.as_ref().try_into().expect("a signature has 64 bytes"))
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Signature(pub [u8; 64]);

/// An Ed25519 public key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Parses a DER `SubjectPublicKeyInfo`. `None` if it is not an Ed25519 key.
    pub fn from_spki(der: &[u8]) -> Option<PublicKey> {
        der.strip_prefix(&SPKI_PREFIX)?.try_into().ok().map(PublicKey)
    }

    /// Encodes the key as a DER `SubjectPublicKeyInfo`.
    pub fn spki(&self) -> Vec<u8> {
        [&SPKI_PREFIX[..], &self.0].concat()
    }

    /// Returns the SHA-256 fingerprint that identifies this key.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint(sha256(&self.spki()))
    }

    /// Returns true if `signature` is this key's valid signature of `message`.
    pub fn has_signed(&self, message: &[u8], signature: &Signature) -> bool {
        #[cfg(any(test, feature = "canary"))]
        if let Some(is_valid) = cache::verify(self, message, signature) {
            return is_valid;
        }
        self.verify(message, signature)
    }

    fn verify(&self, message: &[u8], signature: &Signature) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, &self.0);
        key.verify(message, &signature.0).is_ok()
    }
}

/// The cluster's trusted root public keys. During a root rotation there are two, the old one first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roots(pub Vec<PublicKey>);

impl Roots {
    /// Returns the newest root key, which remains after a rotation.
    ///
    /// # Panics
    /// The list is empty, which never happens for a complete credential.
    pub fn newest(&self) -> PublicKey {
        *self.0.last().expect("a cluster has a root")
    }

    /// Parses a list of 32-byte public keys. Entries of another length are skipped.
    pub fn from_bytes(keys: &[Vec<u8>]) -> Roots {
        Roots(
            keys.iter()
                .filter_map(|key| key[..].try_into().ok())
                .map(PublicKey)
                .collect(),
        )
    }

    /// Returns the keys as byte strings, for a protobuf field.
    pub fn to_bytes(&self) -> Vec<Vec<u8>> {
        self.0.iter().map(|key| key.0.to_vec()).collect()
    }

    /// Returns true if one of the root keys signed `message`.
    pub fn have_signed(&self, message: &[u8], signature: &Signature) -> bool {
        self.0.iter().any(|root| root.has_signed(message, signature))
    }
}

impl From<PublicKey> for Roots {
    fn from(root: PublicKey) -> Roots {
        Roots(vec![root])
    }
}

/// The SHA-256 of a public key's `SubjectPublicKeyInfo`. Displayed as `ck1-` followed by the first 130 bits in base32.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

const PLACEHOLDER_SUFFIX: &[u8; 16] = b"cairn-has-no-key";

impl Fingerprint {
    /// Returns `None` unless `bytes` is exactly 32 bytes long.
    pub fn from_slice(bytes: &[u8]) -> Option<Fingerprint> {
        bytes.try_into().ok().map(Fingerprint)
    }

    /// Returns a fingerprint that begins like this one, but that no key has. A person who has a password and no
    /// credential file is registered with it.
    pub fn to_placeholder(mut self) -> Fingerprint {
        self.0[16..].copy_from_slice(PLACEHOLDER_SUFFIX);
        self
    }

    /// Returns whether this is a result of [`to_placeholder`](Self::to_placeholder).
    pub fn is_placeholder(&self) -> bool {
        self.0.ends_with(PLACEHOLDER_SUFFIX)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
        f.write_str("ck1-")?;
        (0..130).step_by(5).try_for_each(|bit| {
            let two = u16::from_be_bytes([self.0[bit / 8], self.0[bit / 8 + 1]]);
            write!(f, "{}", char::from(BASE32[usize::from(two >> (11 - bit % 8)) & 31]))
        })
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Fingerprints of the revoked keys, which a process must reject.
pub type RevokedKeys = BTreeSet<Fingerprint>;

#[cfg(test)]
mod tests {
    use super::*;

    /// The value is what OpenSSL computes: HKDF, the public key of that seed as DER, SHA-256, base32.
    #[test]
    fn root_derivation_from_cluster_key_is_stable() {
        let root = ClusterKey([7; 32]).root().public();
        assert_eq!(root.fingerprint().to_string(), "ck1-hmfniipcx3pfeqqnessmwvhvaf");
    }

    #[test]
    fn signature_verifies_only_for_its_key_and_message() {
        let key = SecretKey::from_seed(&[1; 32]);
        let other = SecretKey::from_seed(&[2; 32]);
        let signature = key.sign(b"this");
        assert!(key.public().has_signed(b"this", &signature));
        assert!(!key.public().has_signed(b"that", &signature));
        assert!(!Roots::from(other.public()).have_signed(b"this", &signature));
    }
}
