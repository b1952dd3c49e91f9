//! The list of revoked keys, as signed pages. Devices store it so that it survives a loss of the metadata (rule M9).
//!
//! A page consists of key fingerprints, followed by the root's signature over `cairn-revoked-1`, the cluster's id and
//! the fingerprints. It carries no page number or timestamp: a revocation is permanent, so every page stays valid.

use bytes::Bytes;

use crate::ids::{ClusterId, ClusterIncarnation, Revision};
use crate::keys::{Fingerprint, REVOKED_KEYS_MAX, Roots, SecretKey, Signature};

/// Maximum number of keys on one page, the separately signed unit of the key revocation list.
pub const PAGE_KEYS_MAX: usize = 120;
/// Maximum size in bytes of one page of the key revocation list, including its signature.
pub const PAGE_BYTES_MAX: usize = 32 * PAGE_KEYS_MAX + 64;
/// Maximum number of pages in the complete revocation list.
pub const PAGES_MAX: u8 = REVOKED_KEYS_MAX.div_ceil(PAGE_KEYS_MAX) as u8;
/// Maximum number of pages in one message.
pub const PAGES_PER_CALL_MAX: usize = 32;

const _: () = assert!(PAGES_MAX as usize * PAGE_KEYS_MAX >= REVOKED_KEYS_MAX);

/// The complete list of revoked keys, as a node passes it to a device for storage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevokedPages {
    /// Cluster incarnation (a number that increases with each metadata recovery) in which the list of revoked keys was
    /// issued.
    pub incarnation: ClusterIncarnation,
    /// Increases with each revoked key, so that metadata servers running on an old copy of their state can't remove
    /// keys from a device's list.
    pub revision: Revision,
    /// The fingerprints of the revoked keys, split into pages that are each signed by the root key.
    pub pages: Vec<Bytes>,
}

/// Encodes and signs a page with `keys`, of which there must be at most [`PAGE_KEYS_MAX`].
pub fn sign(keys: &[Fingerprint], root: &SecretKey, cluster: ClusterId) -> Vec<u8> {
    let mut page = Vec::from_iter(keys.iter().flat_map(|key| key.0));
    page.extend(root.sign(&signed_bytes(&page, cluster)).0);
    page
}

/// Returns the revoked keys on `page`; empty unless a root key of this cluster signed it.
pub fn keys_on(page: &[u8], roots: &Roots, cluster: ClusterId) -> Vec<Fingerprint> {
    match page.split_last_chunk() {
        Some((keys, signature)) if roots.have_signed(&signed_bytes(keys, cluster), &Signature(*signature)) => {
            keys.chunks(32).filter_map(Fingerprint::from_slice).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the number of keys on `page`, without verifying its signature.
pub fn key_count(page: &[u8]) -> usize {
    page.len().saturating_sub(64) / 32
}

fn signed_bytes(keys: &[u8], cluster: ClusterId) -> Vec<u8> {
    [&b"cairn-revoked-1"[..], &cluster.0, keys].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tampered_or_truncated_revocation_list_revokes_no_key() {
        let root = SecretKey::from_seed(&[1; 32]);
        let cluster = ClusterId([2; 16]);
        let keys = [3, 4].map(|byte| Fingerprint([byte; 32]));
        let roots = Roots::from(root.public());
        let page = sign(&keys, &root, cluster);
        assert_eq!(keys_on(&page, &roots, cluster), keys);
        assert_eq!(keys_on(&page, &roots, ClusterId([3; 16])), []);
        for at in 0..page.len() {
            let mut changed = page.clone();
            changed[at] ^= 1;
            assert_eq!(keys_on(&changed, &roots, cluster), []);
            assert_eq!(keys_on(&page[at + 1..], &roots, cluster), []);
        }
    }
}
