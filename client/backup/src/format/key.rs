//! The `cairn-store` marker object, the store's master key, and the key objects that hold it wrapped under
//! key-encryption keys (KEKs).

use cairn_proto::codec::{Put, Reader};
use cairn_proto::limits::KEK_NAME_BYTES_MAX;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use zeroize::Zeroizing;

use super::seal::ObjectKey;
use super::{FormatResult, Record, ensure};
use crate::limits::{FIRST_FORMAT, FORMAT};
use crate::{Error, ErrorKind, Kek, Result, Uuid};

/// Name of the marker object that identifies a location as a backup store.
pub(crate) const MARKER: &str = "cairn-store";
/// Name prefix of the objects that hold the wrapped store key.
pub(crate) const KEYS: &str = "keys/";
/// Name prefix of the second copy of each key object. The store's id follows, so that it survives the marker.
pub(crate) const SPARE_KEYS: &str = "spare-keys/";

pub(crate) fn spare_folder(id: Uuid) -> String {
    format!("{SPARE_KEYS}{id}/")
}

/// Returns the id of the store to which `object` belongs, if it has the name of a spare key object.
pub(crate) fn spare_of(object: &str) -> Option<Uuid> {
    let (id, file) = object.strip_prefix(SPARE_KEYS)?.split_once('/')?;
    kek_of(file).and(id.parse().ok())
}

/// Returns whether `object` has the name of a key object, or of its spare copy.
pub(crate) fn is_key_object(object: &str) -> bool {
    object.strip_prefix(KEYS).and_then(kek_of).is_some() || spare_of(object).is_some()
}

pub(crate) fn encode_marker(id: Uuid) -> String {
    format!(
        "{}\n",
        serde_json::json!({ "format": FIRST_FORMAT, "id": id.to_string() })
    )
}

pub(crate) fn decode_marker(bytes: &[u8]) -> Result<Uuid> {
    let json: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
    match (json["format"].as_u64(), json["id"].as_str().map(str::parse)) {
        (Some(format), _) if format > u64::from(FORMAT) => Err(Error::newer_format("the backup store", format)),
        (Some(format), Some(Ok(_))) if format < u64::from(FIRST_FORMAT) => Err(Error::earlier_build(format as u32)),
        (Some(_), Some(Ok(id))) => Ok(id),
        _ => Err(Error::new(
            ErrorKind::StoreMissing,
            format!("the backup store's marker object {MARKER} is damaged"),
        )
        .hint("If the bucket has versioning enabled, restore with `--as-of`.")),
    }
}

/// Extracts the name of the key-encryption key from a key object's file name. Returns `None` if it is malformed.
pub(crate) fn kek_of(file: &str) -> Option<&str> {
    let (kek, random) = file.rsplit_once('-')?;
    let is_name = (1..=KEK_NAME_BYTES_MAX).contains(&kek.len())
        && !kek.starts_with(['.', '-'])
        && kek
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    (is_name && is_random(random)).then_some(kek)
}

/// Returns whether `text` has the form of an object name's random part: 32 hexadecimal digits.
pub(crate) fn is_random(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The secret from which all keys of a store are derived.
pub(crate) struct StoreKey {
    secret: Zeroizing<[u8; 32]>,
    hash_key: Zeroizing<[u8; 32]>,
}

impl StoreKey {
    pub(crate) fn new(secret: [u8; 32]) -> StoreKey {
        StoreKey {
            hash_key: derive(&secret, "cairn-hash-1"),
            secret: secret.into(),
        }
    }

    pub(crate) fn object_key(&self, name: &str) -> ObjectKey {
        ObjectKey(Box::new(cipher(&derive(
            &self.secret,
            &format!("cairn-object-1:{name}"),
        ))))
    }

    /// Returns the check value of this key, which is the id of a store that is created with it (BI1).
    pub(crate) fn check_value(&self) -> Uuid {
        let value = derive(&self.secret, "cairn-check-1");
        Uuid(*value.first_chunk().expect("SHA-256 gives 32 bytes"))
    }

    /// Returns the file name for the key object `bytes`, which is wrapped under `kek`. The name authenticates the
    /// object to a holder of this key who lacks that key-encryption key (BI2).
    pub(crate) fn file_name(&self, kek: &str, bytes: &[u8]) -> String {
        let key = hmac::Key::new(
            hmac::HMAC_SHA256,
            &*derive(&self.secret, &format!("cairn-key-name-1:{kek}")),
        );
        let tag = hmac::sign(&key, bytes);
        let tag = u128::from_be_bytes(*tag.as_ref().first_chunk().expect("SHA-256 gives 32 bytes"));
        format!("{kek}-{tag:032x}")
    }

    pub(crate) fn hash(&self, block: &[u8]) -> u64 {
        let hash = blake3::keyed_hash(&self.hash_key, block);
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

/// The backup store's master key, encrypted under a key-encryption key (KEK).
pub(crate) struct WrappedKey {
    nonce: [u8; NONCE_LEN],
    sealed: [u8; 48],
    pub(crate) ticket: String,
}

impl WrappedKey {
    pub(crate) fn new(key: &StoreKey, store: Uuid, kek: &Kek, ticket: String, nonce: [u8; NONCE_LEN]) -> WrappedKey {
        let mut sealed = [0; 48];
        sealed[..32].copy_from_slice(&*key.secret);
        let unique = Nonce::assume_unique_for_key(nonce);
        let bound = additional_data(store, &ticket);
        let tag = cipher(&kek.0).seal_in_place_separate_tag(unique, bound, &mut sealed[..32]);
        sealed[32..].copy_from_slice(tag.expect("GCM takes 32 bytes").as_ref());
        WrappedKey { nonce, sealed, ticket }
    }

    pub(crate) fn open(&self, store: Uuid, kek: &Kek) -> Option<StoreKey> {
        let mut sealed = Zeroizing::new(self.sealed);
        let nonce = Nonce::assume_unique_for_key(self.nonce);
        let secret = cipher(&kek.0)
            .open_in_place(nonce, additional_data(store, &self.ticket), &mut *sealed)
            .ok()?;
        secret.first_chunk().copied().map(StoreKey::new)
    }
}

impl Record for WrappedKey {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(FIRST_FORMAT);
        out.put_bytes(&self.nonce);
        out.put_bytes(&self.sealed);
        self.ticket.put(out);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        ensure(input.u32()? == FIRST_FORMAT, "format")?;
        Ok(WrappedKey {
            nonce: input.array()?,
            sealed: input.array()?,
            ticket: Record::take(input)?,
        })
    }
}

fn additional_data(store: Uuid, ticket: &str) -> Aad<Vec<u8>> {
    Aad::from([&b"cairn-store-key-1"[..], &store.0, ticket.as_bytes()].concat())
}

fn derive(secret: &[u8; 32], purpose: &str) -> Zeroizing<[u8; 32]> {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose.as_bytes());
    Zeroizing::new(tag.as_ref().try_into().expect("SHA-256 gives 32 bytes"))
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("AES-256 takes 32 bytes"))
}
