//! The identity by which guests and remote hosts recognise a disk (rules SN1 to SN7).

use std::fmt;
use std::str::FromStr;

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{DiskUuid, Layer};
use crate::keys::sha256;

/// Maximum length of a serial number, in virtio-blk as in NVMe.
pub const SERIAL_BYTES_MAX: usize = 20;

/// The punctuation that udev copies unchanged into the name of a link.
const SERIAL_PUNCTUATION: &str = "#+-.:=@_";

/// What a guest knows a disk by. Unlike a volume's id, it passes to the volume's replacement, in any cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskIdentity {
    /// The source of the NVMe identifiers. No user can choose it (rule SN6).
    pub uuid: DiskUuid,
    /// The serial number. It follows from `uuid`, unless it was set or kept.
    pub serial: Serial,
}

impl DiskIdentity {
    /// Derives an identity from `seed`, which must be globally unique.
    pub fn derive(seed: &[u8]) -> DiskIdentity {
        let hash = sha256(seed);
        let mut bytes: [u8; 16] = std::array::from_fn(|at| hash[at]);
        // The version 8 and the variant of RFC 9562.
        bytes[6] = 0x80 | (bytes[6] & 0x0f);
        bytes[8] = 0x80 | (bytes[8] & 0x3f);
        DiskIdentity {
            uuid: DiskUuid(bytes),
            serial: Serial::derive(&bytes),
        }
    }
}

/// A disk's serial number: 1 to 20 ASCII letters, digits or characters of `#+-.:=@_`.
///
/// udev replaces other characters with `_`, so two serial numbers would share a link in `/dev/disk/by-id` despite rule
/// SN5. Some versions make a directory of a slash, and a second link in `/dev` of the text after a space.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Serial([u8; SERIAL_BYTES_MAX]);

/// Error: a text is not a valid [`Serial`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a serial number must have 1 to {SERIAL_BYTES_MAX} ASCII letters, digits or characters of `{SERIAL_PUNCTUATION}`"
)]
pub struct ParseSerialError;

impl Serial {
    /// Returns `cairn-` and 14 hexadecimal digits of a hash of `seed`.
    pub fn derive(seed: &[u8]) -> Serial {
        let hash = sha256(seed);
        let number = u64::from_be_bytes(std::array::from_fn(|at| hash[at])) >> 8;
        format!("cairn-{number:014x}").parse().expect("it has 20 characters")
    }

    /// Returns the serial number of this disk's snapshot `layer`, which a guest may have beside the disk.
    #[must_use]
    pub fn of_snapshot(self, layer: Layer) -> Serial {
        Serial::derive(format!("{self}@{layer}").as_bytes())
    }

    /// Returns the text, without padding.
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("it is ASCII").trim_end_matches('\0')
    }

    /// Appends the text, padded with zeroes to [`SERIAL_BYTES_MAX`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.0);
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// The input is too short, or is not a valid serial number.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Serial, DecodeError> {
        let bytes: [u8; SERIAL_BYTES_MAX] = reader.array()?;
        let parsed = String::from_utf8_lossy(&bytes).trim_end_matches('\0').parse();
        parsed.map_err(|ParseSerialError| DecodeError::Invalid("serial number"))
    }
}

impl FromStr for Serial {
    type Err = ParseSerialError;

    fn from_str(text: &str) -> Result<Serial, ParseSerialError> {
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || SERIAL_PUNCTUATION.contains(it);
        if !text.chars().all(is_allowed) || !(1..=SERIAL_BYTES_MAX).contains(&text.len()) {
            return Err(ParseSerialError);
        }
        let mut bytes = [0; SERIAL_BYTES_MAX];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Serial(bytes))
    }
}

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Serial({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_accepts_only_short_printable_text() {
        for text in ["a", "WD-WX_11", "#+-.:=@_", "12345678901234567890"] {
            let mut bytes = Vec::new();
            text.parse::<Serial>().unwrap().encode(&mut bytes);
            assert_eq!(Serial::decode(&mut Reader::new(&bytes)).unwrap().as_str(), text);
        }
        for text in ["", " a", "a ", "a\0b", "a\nb", "ü", "123456789012345678901"] {
            assert_eq!(text.parse::<Serial>(), Err(ParseSerialError), "{text:?}");
        }
        for byte in [0, 0xff] {
            assert!(Serial::decode(&mut Reader::new(&[byte; SERIAL_BYTES_MAX])).is_err());
        }
    }

    #[test]
    fn serial_refuses_characters_that_udev_changes() {
        for character in r#" /\!"$%&'()*,;<>?[]^`{|}~"#.chars() {
            let text = format!("a{character}b");
            assert_eq!(text.parse::<Serial>(), Err(ParseSerialError), "{text}");
        }
    }

    /// Metadata servers of different versions must derive the same identity.
    #[test]
    fn derived_disk_uuid_and_serial_are_stable_across_versions() {
        let uuid = DiskIdentity::derive(b"").uuid;
        assert_eq!(uuid.to_string(), "e3b0c442-98fc-8c14-9afb-f4c8996fb924");
        assert_eq!(Serial::derive(b"").as_str(), "cairn-e3b0c44298fc1c");
    }
}
