//! A cache of Ed25519 results for the simulator, in which all processes run on one thread and verify the same records.
//!
//! The cache is unbounded and does not erase its secrets, so it is compiled only into builds with planted bugs, which
//! refuse to serve. Each result is keyed by all of its inputs, and was computed by the real algorithm.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ring::signature::Ed25519KeyPair;

use super::{PublicKey, SecretKey, Signature, key_pair, sign_with};

/// Results for one key, by message.
type ByMessage<T> = BTreeMap<Vec<u8>, T>;

#[derive(Default)]
struct Cache {
    /// Key pairs and their signatures, by seed.
    signers: BTreeMap<[u8; 32], (Ed25519KeyPair, ByMessage<Signature>)>,
    /// Results of verifications, by signature and public key.
    verdicts: BTreeMap<([u8; 64], [u8; 32]), ByMessage<bool>>,
}

thread_local! {
    static CACHE: RefCell<Option<Cache>> = const { RefCell::new(None) };
}

/// Enables the cache on the current thread until it is dropped.
#[must_use]
pub struct SignatureCache(());

impl SignatureCache {
    /// Starts with an empty cache.
    pub fn enable() -> SignatureCache {
        CACHE.set(Some(Cache::default()));
        SignatureCache(())
    }
}

impl Drop for SignatureCache {
    fn drop(&mut self) {
        CACHE.set(None);
    }
}

/// Signs a message. Returns `None` if the cache is not enabled.
pub(super) fn sign(key: &SecretKey, message: &[u8]) -> Option<Signature> {
    CACHE.with_borrow_mut(|cache| {
        let signer = cache.as_mut()?.signers.entry(*key.seed);
        let (pair, signatures) = signer.or_insert_with(|| (key_pair(&key.seed), ByMessage::new()));
        Some(
            *signatures
                .entry(message.to_vec())
                .or_insert_with(|| sign_with(pair, message)),
        )
    })
}

/// Verifies a signature. Returns `None` if the cache is not enabled.
pub(super) fn verify(key: &PublicKey, message: &[u8], signature: &Signature) -> Option<bool> {
    CACHE.with_borrow_mut(|cache| {
        let verdicts = cache.as_mut()?.verdicts.entry((signature.0, key.0)).or_default();
        Some(
            *verdicts
                .entry(message.to_vec())
                .or_insert_with(|| key.verify(message, signature)),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_cache_does_not_change_signing_or_verification_results() {
        let keys = [1, 2].map(|byte| SecretKey::from_seed(&[byte; 32]));
        let cases = || keys.iter().flat_map(|key| [(key, b"this"), (key, b"that")]);
        let results = || {
            let mut results = Vec::new();
            for signature in cases().map(|(key, message)| key.sign(message)) {
                results.extend(cases().map(|(key, message)| (signature, key.public().has_signed(message, &signature))));
            }
            results
        };
        let expected = results();
        let cache = SignatureCache::enable();
        assert_eq!(results(), expected);
        assert_eq!(results(), expected);
        drop(cache);
        assert_eq!(sign(&keys[0], b"this"), None);
    }
}
