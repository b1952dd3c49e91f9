//! The list of revoked keys in signed pages, which devices keep for the day when the metadata is lost (rule M9).
//!
//! A page is its fingerprints, then the root's signature over `cairn-revoked-1`, the cluster's id and these. It names
//! no place and no time: a revocation is final, so every page stays true.

use bytes::Bytes;

use crate::ids::{ClusterId, ClusterIncarnation, Revision};
use crate::keys::{Fingerprint, REVOKED_KEYS_MAX, Roots, SecretKey, Signature};

/// Keys on one page at the most.
pub const PAGE_KEYS_MAX: usize = 120;
/// Bytes of one page at the most.
pub const PAGE_BYTES_MAX: usize = 32 * PAGE_KEYS_MAX + 64;
/// Pages of the whole list at the most.
pub const PAGES_MAX: u8 = REVOKED_KEYS_MAX.div_ceil(PAGE_KEYS_MAX) as u8;
/// Pages in one message at the most.
pub const PAGES_PER_CALL_MAX: usize = 32;

const _: () = assert!(PAGES_MAX as usize * PAGE_KEYS_MAX >= REVOKED_KEYS_MAX);

/// The whole list, as a node hands it to a device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevokedPages {
    /// Whose list it is.
    pub incarnation: ClusterIncarnation,
    /// Rises with each key. So servers that run on an old copy of their directories take no key from a device.
    pub revision: Revision,
    /// The signed pages.
    pub pages: Vec<Bytes>,
}

/// The page with these keys, of which there are at most [`PAGE_KEYS_MAX`].
pub fn sign(keys: &[Fingerprint], root: &SecretKey, cluster: ClusterId) -> Vec<u8> {
    let mut page = Vec::from_iter(keys.iter().flat_map(|key| key.0));
    page.extend(root.sign(&signed_bytes(&page, cluster)).0);
    page
}

/// The keys on a page; none unless a root of this cluster signed it.
pub fn keys_on(page: &[u8], roots: &Roots, cluster: ClusterId) -> Vec<Fingerprint> {
    match page.split_last_chunk() {
        Some((keys, signature)) if roots.have_signed(&signed_bytes(keys, cluster), &Signature(*signature)) => {
            keys.chunks(32).filter_map(Fingerprint::from_slice).collect()
        }
        _ => Vec::new(),
    }
}

/// How many keys a page has.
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
    fn a_changed_or_cut_page_revokes_nobody() {
        let (root, cluster) = (SecretKey::from_seed(&[1; 32]), ClusterId([2; 16]));
        let (keys, roots) = ([3, 4].map(|byte| Fingerprint([byte; 32])), Roots::from(root.public()));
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
