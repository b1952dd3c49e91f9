//! Volume descriptors: meta's signed record of a volume. Devices store it so that lost metadata can be recovered.
//!
//! Wire encoding, little-endian: volume `u64`, incarnation `u64`, revision `u32`, length of the body `u32`, the body.
//! The root's signature follows, over `cairn-descriptor-1`, the cluster's id and the preceding fields.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, ClusterIncarnation, Revision, VolumeId};
use crate::keys::{Roots, SecretKey, Signature};
use crate::limits::DESCRIPTOR_BYTES_MAX;

/// Maximum length in bytes of a descriptor's body.
pub const BODY_BYTES_MAX: usize = DESCRIPTOR_BYTES_MAX - 24 - 64;

/// Signed record of a volume's name, size, key and settings, which devices store so that lost metadata can be
/// recovered. Only the metadata service interprets the body. The signature prevents clients from forging it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Descriptor {
    volume: VolumeId,
    incarnation: ClusterIncarnation,
    revision: Revision,
    body: Vec<u8>,
    signature: Signature,
}

impl Descriptor {
    /// Creates a descriptor signed with the cluster's root key.
    ///
    /// # Panics
    /// The encoding would be longer than [`DESCRIPTOR_BYTES_MAX`].
    pub fn sign(
        root: &SecretKey,
        cluster: ClusterId,
        volume: VolumeId,
        (incarnation, revision): (ClusterIncarnation, Revision),
        body: &[u8],
    ) -> Descriptor {
        assert!(body.len() <= BODY_BYTES_MAX, "a descriptor of {} bytes", body.len());
        let mut descriptor = Descriptor {
            volume,
            incarnation,
            revision,
            body: body.to_vec(),
            signature: Signature([0; 64]),
        };
        descriptor.signature = root.sign(&descriptor.signed_bytes(cluster));
        descriptor
    }

    pub fn volume(&self) -> VolumeId {
        self.volume
    }

    /// Returns the key that orders two descriptors (signed metadata records) of the same volume: a higher value is
    /// newer.
    pub fn order_key(&self) -> (ClusterIncarnation, Revision) {
        (self.incarnation, self.revision)
    }

    /// Returns the revision, which increases with each change of the volume's record.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the volume's record as encoded by the metadata service. It is opaque to clients and devices.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns true if a root key of this cluster signed the descriptor.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId) -> bool {
        roots.have_signed(&self.signed_bytes(cluster), &self.signature)
    }

    /// Appends the descriptor's wire encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_unsigned(out);
        out.put_bytes(&self.signature.0);
    }

    /// Returns the descriptor's wire encoding.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes a descriptor. Does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Descriptor, DecodeError> {
        let volume = VolumeId(reader.u64()?);
        let incarnation = ClusterIncarnation(reader.u64()?);
        let revision = Revision(reader.u32()?);
        let length = reader.count("descriptor", BODY_BYTES_MAX)?;
        Ok(Descriptor {
            volume,
            incarnation,
            revision,
            body: reader.bytes(length)?.to_vec(),
            signature: Signature(reader.array()?),
        })
    }

    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let mut bytes = [&b"cairn-descriptor-1"[..], &cluster.0].concat();
        self.encode_unsigned(&mut bytes);
        bytes
    }

    fn encode_unsigned(&self, out: &mut Vec<u8>) {
        out.put_u64(self.volume.0);
        out.put_u64(self.incarnation.0);
        out.put_u32(self.revision.0);
        out.put_u32(self.body.len() as u32);
        out.put_bytes(&self.body);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modified_descriptor_fails_verification() {
        let root = SecretKey::from_seed(&[1; 32]);
        let cluster = ClusterId([2; 16]);
        let is_valid = |bytes: &[u8]| {
            Descriptor::decode(&mut Reader::new(bytes)).is_ok_and(|read| read.is_valid(&root.public().into(), cluster))
        };
        let mut bytes = Descriptor::sign(&root, cluster, VolumeId(3), Default::default(), b"vm1").to_bytes();
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert!(!is_valid(&bytes), "byte {at}");
            bytes[at] ^= 1;
        }
        assert!(is_valid(&bytes));
    }
}
