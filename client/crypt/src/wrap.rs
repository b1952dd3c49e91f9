//! Key wrapping: encrypts a volume's key under a key-encryption key (KEK) with AES-256-GCM. DESIGN.md describes the
//! format.

use std::fmt::{self, Write as _};

use cairn_proto::ids::{ClusterId, VolumeId};
use cairn_proto::limits::WRAPPED_KEY_BYTES_MAX;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use crate::VolumeKey;

const FORMAT: u8 = 1;
const LABEL: &[u8] = b"cairn-volume-key-1";
/// Size in bytes of the encrypted volume key plus its authentication tag.
const SEALED_BYTES: usize = VolumeKey::BYTES + 16;
/// Maximum size in bytes of a ticket: opaque text stored with a wrapped volume key, which an external key management
/// command needs in order to recover the key-encryption key.
pub const TICKET_BYTES_MAX: usize = WRAPPED_KEY_BYTES_MAX - 1 - NONCE_LEN - SEALED_BYTES;

/// A key-encryption key: 32 random bytes.
#[derive(Clone)]
pub struct Kek(pub Zeroizing<[u8; 32]>);

impl Kek {
    /// Parses a key from 64 hexadecimal digits, ignoring surrounding white space. Returns `None` for any other input.
    pub fn from_hex(text: &[u8]) -> Option<Kek> {
        let digits: &[u8; 64] = text.trim_ascii().try_into().ok()?;
        let mut kek = Kek(Zeroizing::new([0; 32]));
        let digit = |c: u8| char::from(c).to_digit(16);
        for (byte, pair) in kek.0.iter_mut().zip(digits.as_chunks::<2>().0.iter()) {
            *byte = (digit(pair[0])? * 16 + digit(pair[1])?) as u8;
        }
        Some(kek)
    }

    /// Formats the key as it is stored in a key file: 64 hexadecimal digits and a newline.
    pub fn to_hex(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(65));
        for byte in self.0.iter() {
            write!(text, "{byte:02x}").expect("a string takes any text");
        }
        text.push('\n');
        text
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*self.0).expect("AES-256 takes 32 bytes"))
    }
}

impl fmt::Debug for Kek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Kek(secret)")
    }
}

/// Identity of the volume that a wrapped key is bound to. Unwrapping fails for any other volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyOwner {
    /// Id of the cluster that contains the volume.
    pub cluster: ClusterId,
    /// Id of the volume within its cluster.
    pub volume: VolumeId,
}

impl KeyOwner {
    fn additional_data(&self, ticket: &str) -> Aad<Vec<u8>> {
        Aad::from([LABEL, &self.cluster.0, &self.volume.0.to_le_bytes(), ticket.as_bytes()].concat())
    }
}

/// A volume's key, encrypted under a key-encryption key (KEK). This value does not have to be kept secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WrappedKey {
    nonce: [u8; NONCE_LEN],
    sealed: [u8; SEALED_BYTES],
    ticket: String,
}

impl WrappedKey {
    /// Encrypts `key` under `kek` and binds it to the volume `owner`. `ticket` is the text from which an external key
    /// command derives `kek`, or empty. `nonce` must be random.
    ///
    /// # Panics
    /// The ticket is longer than [`TICKET_BYTES_MAX`].
    pub fn new(key: &VolumeKey, owner: KeyOwner, kek: &Kek, ticket: String, nonce: [u8; NONCE_LEN]) -> WrappedKey {
        assert!(ticket.len() <= TICKET_BYTES_MAX, "a ticket of {} bytes", ticket.len());
        let mut sealed = [0; SEALED_BYTES];
        let (body, end) = sealed.split_at_mut(VolumeKey::BYTES);
        body.copy_from_slice(key.bytes());
        let unique = Nonce::assume_unique_for_key(nonce);
        let tag = kek
            .cipher()
            .seal_in_place_separate_tag(unique, owner.additional_data(&ticket), body);
        end.copy_from_slice(tag.expect("GCM takes 64 bytes").as_ref());
        WrappedKey { nonce, sealed, ticket }
    }

    /// Returns the text from which the external key command derives the KEK. Empty if no key command was used.
    pub fn ticket(&self) -> &str {
        &self.ticket
    }

    /// Decrypts the volume key. Returns `None` if `kek` or `owner` is wrong, or if the wrapped key was tampered with.
    pub fn open(&self, owner: KeyOwner, kek: &Kek) -> Option<VolumeKey> {
        let mut sealed = Zeroizing::new(self.sealed);
        let nonce = Nonce::assume_unique_for_key(self.nonce);
        let data = owner.additional_data(&self.ticket);
        let bytes = kek.cipher().open_in_place(nonce, data, &mut *sealed).ok()?;
        bytes.first_chunk().map(VolumeKey::new)
    }

    /// Serializes the wrapped key into the bytes that the metadata servers store.
    pub fn encode(&self) -> Vec<u8> {
        [&[FORMAT][..], &self.nonce, &self.sealed, self.ticket.as_bytes()].concat()
    }

    /// Parses bytes written by [`encode`](Self::encode). Returns `None` if they are malformed.
    pub fn decode(bytes: &[u8]) -> Option<WrappedKey> {
        let (&nonce, rest) = bytes.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let (&sealed, ticket) = rest.split_first_chunk()?;
        let ticket = str::from_utf8(ticket)
            .ok()
            .filter(|ticket| ticket.len() <= TICKET_BYTES_MAX)?
            .to_string();
        Some(WrappedKey { nonce, sealed, ticket })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(cluster: u8, volume: u64) -> KeyOwner {
        KeyOwner {
            cluster: ClusterId([cluster; 16]),
            volume: VolumeId(volume),
        }
    }

    #[test]
    fn wrapped_key_opens_only_unmodified_with_its_kek_and_volume() {
        let key = VolumeKey::new(&std::array::from_fn(|at| at as u8));
        let kek = Kek([1; 32].into());
        let bytes = WrappedKey::new(&key, owner(2, 3), &kek, "ticket".into(), [4; 12]).encode();
        let open = |bytes: &[u8], owner, kek| WrappedKey::decode(bytes)?.open(owner, kek);
        assert_eq!(open(&bytes, owner(2, 3), &kek).unwrap().bytes(), key.bytes());
        let other = Kek([9; 32].into());
        for (owner, kek) in [(owner(9, 3), &kek), (owner(2, 9), &kek), (owner(2, 3), &other)] {
            assert_eq!(open(&bytes, owner, kek), None);
        }
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(open(&changed, owner(2, 3), &kek), None, "byte {at}");
            assert_eq!(open(&bytes[..at], owner(2, 3), &kek), None, "{at} bytes");
        }
    }

    #[test]
    fn a_kek_is_64_hexadecimal_digits() {
        let text = "0f".repeat(31) + "a1\n";
        assert_eq!(*Kek::from_hex(text.as_bytes()).unwrap().to_hex(), text);
        for wrong in [&text[1..], &text.replace('a', "g"), &text.replace('\n', "00")] {
            assert!(Kek::from_hex(wrong.as_bytes()).is_none(), "{wrong}");
        }
    }
}
