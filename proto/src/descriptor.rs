//! Descriptors: meta's record of a volume, which devices keep for the day when the metadata is lost.
//!
//! The wire form, little-endian: volume `u64`, incarnation `u64`, revision `u32`, length of the body `u32`, the body.
//! Then comes the root's signature over `cairn-descriptor-1`, the cluster's id and these.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, ClusterIncarnation, Revision, VolumeId};
use crate::keys::{Roots, SecretKey, Signature};
use crate::limits::DESCRIPTOR_BYTES_MAX;

const BODY_BYTES_MAX: usize = DESCRIPTOR_BYTES_MAX - 24 - 64;

/// Name, size, key and settings of a volume. Only meta reads them. The signature keeps clients from forging them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Descriptor {
    volume: VolumeId,
    incarnation: ClusterIncarnation,
    revision: Revision,
    body: Vec<u8>,
    signature: Signature,
}

impl Descriptor {
    /// Signs a descriptor with the cluster's root.
    ///
    /// # Panics
    /// The wire form would be longer than [`DESCRIPTOR_BYTES_MAX`].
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

    /// The volume.
    pub fn volume(&self) -> VolumeId {
        self.volume
    }

    /// Of two descriptors of one volume, the one with the higher value is newer.
    pub fn age(&self) -> (ClusterIncarnation, Revision) {
        (self.incarnation, self.revision)
    }

    /// Counts the changes of the record.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Meta's record.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Whether a root of this cluster signed it.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId) -> bool {
        roots.have_signed(&self.signed_bytes(cluster), &self.signature)
    }

    /// Appends its wire form.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_claims(out);
        out.put_bytes(&self.signature.0);
    }

    /// Its wire form.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Reads its wire form, and does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Descriptor, DecodeError> {
        let (volume, incarnation) = (VolumeId(reader.u64()?), ClusterIncarnation(reader.u64()?));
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
        self.encode_claims(&mut bytes);
        bytes
    }

    fn encode_claims(&self, out: &mut Vec<u8>) {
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
    fn a_changed_descriptor_is_not_valid() {
        let (root, cluster) = (SecretKey::from_seed(&[1; 32]), ClusterId([2; 16]));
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
