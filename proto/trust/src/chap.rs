//! The secret with which an NVMe host proves its name (DH-HMAC-CHAP, NVMe Base Specification 2.0, section 8.13.5).

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use zeroize::Zeroizing;

/// A host's secret. Its text form is that of `nvme gen-dhchap-key`: `DHHC-1:TRANSFORM:BASE64:`.
#[derive(Clone)]
pub struct ChapSecret {
    /// Id of the hash function that binds the secret to a host's NQN, or 0 if the secret is used as it is.
    transform: u8,
    bytes: Zeroizing<Vec<u8>>,
}

/// The error for a text that is not a [`ChapSecret`]. It never quotes the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid NVMe secret: expected one line like the output of `nvme gen-dhchap-key`, `DHHC-1:00:…:`")]
pub struct InvalidSecret;

/// Returns the HMAC algorithm with the given DH-HMAC-CHAP hash id, if there is one.
pub fn hmac_algorithm(id: u8) -> Option<hmac::Algorithm> {
    match id {
        1 => Some(hmac::HMAC_SHA256),
        2 => Some(hmac::HMAC_SHA384),
        3 => Some(hmac::HMAC_SHA512),
        _ => None,
    }
}

impl ChapSecret {
    /// Generates a secret of 256 random bits.
    pub fn generate() -> ChapSecret {
        ChapSecret {
            transform: 0,
            bytes: Zeroizing::new(crate::random::<32>().to_vec()),
        }
    }

    /// Returns the text form.
    pub fn to_text(&self) -> Zeroizing<String> {
        let checked = Zeroizing::new([&self.bytes[..], &crc32fast::hash(&self.bytes).to_le_bytes()].concat());
        Zeroizing::new(format!("DHHC-1:{:02}:{}:", self.transform, STANDARD.encode(&checked)))
    }

    /// Returns the key with which the host `nqn` signs a challenge under `algorithm`.
    pub fn key(&self, algorithm: hmac::Algorithm, nqn: &str) -> hmac::Key {
        let Some(transform) = hmac_algorithm(self.transform) else {
            return hmac::Key::new(algorithm, &self.bytes);
        };
        let context = [nqn.as_bytes(), b"NVMe-over-Fabrics"].concat();
        let transformed = hmac::sign(&hmac::Key::new(transform, &self.bytes), &context);
        hmac::Key::new(algorithm, transformed.as_ref())
    }

    fn parse(text: &str) -> Option<ChapSecret> {
        let (transform, encoded) = text.strip_prefix("DHHC-1:")?.strip_suffix(':')?.split_once(':')?;
        let transform = ["00", "01", "02", "03"].iter().position(|id| *id == transform)? as u8;
        let checked = Zeroizing::new(STANDARD.decode(encoded).ok()?);
        let (bytes, checksum) = checked.split_last_chunk()?;
        let is_valid = matches!(bytes.len(), 32 | 48 | 64) && crc32fast::hash(bytes) == u32::from_le_bytes(*checksum);
        is_valid.then(|| ChapSecret {
            transform,
            bytes: Zeroizing::new(bytes.to_vec()),
        })
    }
}

impl FromStr for ChapSecret {
    type Err = InvalidSecret;

    fn from_str(text: &str) -> Result<ChapSecret, InvalidSecret> {
        ChapSecret::parse(text.trim()).ok_or(InvalidSecret)
    }
}

impl fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChapSecret").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chap_secret_round_trips_and_typos_are_detected() {
        let text = ChapSecret::generate().to_text();
        assert_eq!(format!("{}\n", *text).parse::<ChapSecret>().unwrap().to_text(), text);
        let other = if &text[12..13] == "A" { "B" } else { "A" };
        let mistyped = format!("{}{other}{}", &text[..12], &text[13..]);
        for wrong in [&mistyped, &text.replace(":00:", ":04:"), &text[..40], "DHHC-1:00::"] {
            assert!(wrong.parse::<ChapSecret>().is_err(), "{wrong}");
        }
    }
}
