//! Device cards: signed records of a device's address and the keys it may authenticate with. A device connects to
//! another device only as specified by a valid card.
//!
//! Wire encoding, little-endian: UUID (16 bytes), incarnation `u64`, number of keys `u32`, their fingerprints, length
//! of the address `u32`, the address. The root's signature follows, over `cairn-device-1`, the cluster's id and the
//! preceding fields.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, DeviceId, DeviceUuid, Incarnation};
use crate::keys::{Fingerprint, Roots, SecretKey, Signature};
use crate::limits::{ADDRESS_BYTES_MAX, DEVICE_KEYS_MAX};

/// A device's address and key fingerprints, signed by the metadata service, with which a peer can connect to the device
/// and authenticate it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceCard {
    device: DeviceId,
    keys: Vec<Fingerprint>,
    address: String,
    signature: Signature,
}

impl DeviceCard {
    /// Creates a card (a record of a device's address and keys) signed with the cluster's root key. A card without keys
    /// or without an address can't be used to connect.
    ///
    /// # Panics
    /// There are more than [`DEVICE_KEYS_MAX`] keys, or the address is longer than [`ADDRESS_BYTES_MAX`].
    pub fn sign(
        root: &SecretKey,
        cluster: ClusterId,
        device: DeviceId,
        keys: &[Fingerprint],
        address: &str,
    ) -> DeviceCard {
        let fits = keys.len() <= DEVICE_KEYS_MAX && address.len() <= ADDRESS_BYTES_MAX;
        assert!(fits, "a card for {keys:?} at {address}");
        let mut card = DeviceCard {
            device,
            keys: keys.to_vec(),
            address: address.to_string(),
            signature: Signature([0; 64]),
        };
        card.signature = root.sign(&card.signed_bytes(cluster));
        card
    }

    pub fn device(&self) -> DeviceId {
        self.device
    }

    /// Returns the fingerprints of the keys that the device's node may authenticate with. There are two while the
    /// node's credential is being rotated.
    pub fn keys(&self) -> &[Fingerprint] {
        &self.keys
    }

    /// Returns the device's listen address, as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns true if this record of the device's address and keys was signed by a root key of `cluster`.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId) -> bool {
        roots.have_signed(&self.signed_bytes(cluster), &self.signature)
    }

    /// Appends the wire encoding of this `DeviceCard`, including its signature.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_unsigned(out);
        out.put_bytes(&self.signature.0);
    }

    /// Decodes a `DeviceCard` from its wire encoding. Does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<DeviceCard, DecodeError> {
        let device = DeviceId {
            uuid: DeviceUuid(reader.array()?),
            incarnation: Incarnation(reader.u64()?),
        };
        let keys = (0..reader.count("keys", DEVICE_KEYS_MAX)?).map(|_| reader.array().map(Fingerprint));
        let keys = keys.collect::<Result<_, _>>()?;
        let length = reader.count("address", ADDRESS_BYTES_MAX)?;
        let address = std::str::from_utf8(reader.bytes(length)?).map_err(|_| DecodeError::Invalid("address"))?;
        Ok(DeviceCard {
            device,
            keys,
            address: address.to_string(),
            signature: Signature(reader.array()?),
        })
    }

    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let mut bytes = [&b"cairn-device-1"[..], &cluster.0].concat();
        self.encode_unsigned(&mut bytes);
        bytes
    }

    fn encode_unsigned(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.device.uuid.0);
        out.put_u64(self.device.incarnation.0);
        out.put_u32(self.keys.len() as u32);
        self.keys.iter().for_each(|key| out.put_bytes(&key.0));
        out.put_u32(self.address.len() as u32);
        out.put_bytes(self.address.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn card_layout_is_stable_and_fully_signed() {
        let root = SecretKey::from_seed(&[1; 32]);
        let cluster = ClusterId([2; 16]);
        let roots = Roots::from(root.public());
        let uuid = DeviceUuid([3; 16]);
        let incarnation = Incarnation(4);
        let card = DeviceCard::sign(
            &root,
            cluster,
            DeviceId { uuid, incarnation },
            &[Fingerprint([5; 32])],
            "b:1",
        );
        let mut bytes = Vec::new();
        card.encode(&mut bytes);
        let claims = [
            &[3; 16][..],
            &4u64.to_le_bytes(),
            &[1, 0, 0, 0],
            &[5; 32],
            b"\x03\0\0\0b:1",
        ]
        .concat();
        let signature = root.sign(&[&b"cairn-device-1"[..], &[2; 16], &claims].concat());
        assert_eq!(bytes, [&claims[..], &signature.0].concat());
        assert!(card.is_valid(&roots, cluster) && !card.is_valid(&roots, ClusterId([9; 16])));
        assert_eq!(DeviceCard::decode(&mut Reader::new(&bytes)), Ok(card));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let read = DeviceCard::decode(&mut Reader::new(&changed));
            assert!(!read.is_ok_and(|read| read.is_valid(&roots, cluster)), "byte {at}");
        }
    }
}
