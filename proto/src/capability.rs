//! Capabilities: signed tokens by which meta grants one key access to one volume. A device verifies them without
//! contacting meta and without holding a secret.
//!
//! | offset | size | field, little-endian |
//! |---:|---:|---|
//! | 0 | 8 | volume |
//! | 8 | 4 | generation; with right 4 the layer |
//! | 12 | 2 | rights: 1 probe, 2 write, 18 write and trusted, 4 read a snapshot, 12 the same while it is public |
//! | 14 | 2 | weight |
//! | 16 | 4 | chunks |
//! | 20 | 4 | floor |
//! | 24 | 32 | fingerprint |
//! | 56 | 8 | incarnation |
//! | 64 | 64 | the root's signature over `cairn-capability-1`, the cluster's id, and bytes 0 to 63 |

use std::ops::Deref;

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, ClusterIncarnation, Generation, Layer, VolumeId};
pub use crate::keys::ClusterKey;
use crate::keys::{Fingerprint, Roots, SecretKey, Signature};
use crate::limits::{CHUNK_BYTES, VOLUME_BYTES_MAX};
use crate::qos::Share;

/// Encoded size of a capability in bytes.
pub const CAPABILITY_BYTES: usize = 128;

/// Operations that a capability permits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rights {
    /// Read-only access that does not fence the client which has the volume attached for writing. Allows only the
    /// requests `Read`, `Confirm`, and `Seal` with that client's fencing token.
    Read,
    /// Full access, for the client that has the volume attached: read, write and coordinate replication.
    Write,
    /// Access to read and list the blocks of the snapshot with this number. The grant carries no fencing token: its
    /// generation is [`Generation::NONE`].
    Snapshot(Layer),
}

/// The contents of a capability, without the signature. A capability is a token by which the metadata service
/// authorizes a client to access one volume on the storage devices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    pub volume: VolumeId,
    /// Fencing token of the volume's writer for which the capability was issued. Each attach of the volume gets a
    /// higher one.
    pub generation: Generation,
    /// Operations permitted to the owner of `key`.
    pub rights: Rights,
    /// If set, access to the snapshot is valid only while the snapshot is public, that is, shared with all tenants
    /// (rule N2).
    pub while_public: bool,
    /// If set, the writer may open the volumes of all tenants. A device then believes it about its whole disk, and not
    /// only about this volume (rule FD3).
    pub is_trusted: bool,
    /// Size of the volume in chunks. A device rejects writes beyond it.
    pub chunks: u32,
    /// The volume's guaranteed minimum IOPS on each device, and its relative share of a busy device.
    pub share: Share,
    /// Fingerprint of the only key that may use the capability.
    pub key: Fingerprint,
    /// Cluster incarnation (a number that increases with each disaster recovery of the metadata) in which the
    /// capability was signed.
    pub incarnation: ClusterIncarnation,
}

impl Grant {
    /// Creates a grant for a volume of the maximum size, with no guaranteed IOPS, in cluster incarnation 0.
    pub fn of_any_size(volume: VolumeId, generation: Generation, rights: Rights, key: Fingerprint) -> Grant {
        Grant {
            volume,
            generation,
            rights,
            while_public: false,
            is_trusted: false,
            chunks: (VOLUME_BYTES_MAX / CHUNK_BYTES) as u32,
            share: Share::default(),
            key,
            incarnation: ClusterIncarnation(0),
        }
    }

    /// Signs the grant with the cluster's root key.
    pub fn sign(mut self, root: &SecretKey, cluster: ClusterId) -> Capability {
        if let Rights::Snapshot(_) = self.rights {
            self.generation = Generation::NONE;
        }
        Capability {
            signature: root.sign(&self.signed_bytes(cluster)),
            grant: self,
        }
    }

    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let mut bytes = [&b"cairn-capability-1"[..], &cluster.0].concat();
        self.encode(&mut bytes);
        bytes
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.volume.0);
        let (number, right) = match self.rights {
            Rights::Read => (self.generation.get(), 1),
            Rights::Write => (self.generation.get(), if self.is_trusted { 18 } else { 2 }),
            Rights::Snapshot(layer) => (layer.0, if self.while_public { 12 } else { 4 }),
        };
        out.put_u32(number);
        out.put_u16(right);
        out.put_u16(self.share.weight);
        out.put_u32(self.chunks);
        out.put_u32(self.share.floor_iops);
        out.put_bytes(&self.key.0);
        out.put_u64(self.incarnation.0);
    }
}

/// An access token for a volume: a [`Grant`] signed by the cluster's root key. It is no secret, because only the owner
/// of the key that it names can use it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capability {
    grant: Grant,
    signature: Signature,
}

impl Deref for Capability {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.grant
    }
}

impl Capability {
    /// Returns true if a root key of this cluster signed the capability. The caller must still check that the peer owns
    /// the key it names.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId) -> bool {
        roots.have_signed(&self.grant.signed_bytes(cluster), &self.signature)
    }

    /// Appends the capability's wire encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.grant.encode(out);
        out.put_bytes(&self.signature.0);
    }

    /// Decodes a capability. Does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Capability, DecodeError> {
        let volume = VolumeId(reader.u64()?);
        let number = reader.u32()?;
        let right = reader.u16()?;
        let (generation, rights) = match right {
            1 => (number, Rights::Read),
            2 | 18 => (number, Rights::Write),
            4 | 12 => (0, Rights::Snapshot(Layer(number))),
            _ => return Err(DecodeError::Invalid("rights")),
        };
        let weight = reader.u16()?;
        let grant = Grant {
            volume,
            generation: Generation::new(generation).ok_or(DecodeError::Invalid("generation"))?,
            rights,
            while_public: right == 12,
            is_trusted: right == 18,
            chunks: reader.u32()?,
            share: Share {
                floor_iops: reader.u32()?,
                weight,
            },
            key: Fingerprint(reader.array()?),
            incarnation: ClusterIncarnation(reader.u64()?),
        };
        let signature = Signature(reader.array()?);
        Ok(Capability { grant, signature })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_encoding_is_stable_and_every_byte_is_signed() {
        let root = ClusterKey([1; 32]).root();
        let cluster = ClusterId([2; 16]);
        let roots = Roots::from(root.public());
        let grant = Grant {
            volume: VolumeId(3),
            generation: Generation::new(7).unwrap(),
            rights: Rights::Write,
            while_public: false,
            is_trusted: false,
            chunks: 4,
            share: Share {
                floor_iops: 5,
                weight: 8,
            },
            key: Fingerprint([9; 32]),
            incarnation: ClusterIncarnation(6),
        };
        let granted = grant.sign(&root, cluster);
        let mut bytes = Vec::new();
        granted.encode(&mut bytes);
        let numbers = [3u32, 0, 7, 0x8_0002, 4, 5].map(u32::to_le_bytes).concat();
        let claims = [&numbers[..], &[9; 32], &6u64.to_le_bytes()].concat();
        let signature = root.sign(&[&b"cairn-capability-1"[..], &[2; 16], &claims].concat());
        assert_eq!(bytes, [&claims[..], &signature.0].concat());
        assert_eq!(Capability::decode(&mut Reader::new(&bytes)), Ok(granted));
        assert!(granted.is_valid(&roots, cluster));
        assert!(!granted.is_valid(&ClusterKey([9; 32]).root().public().into(), cluster));
        assert!(!granted.is_valid(&roots, ClusterId([9; 16])));
        let mut promoted = bytes.clone();
        promoted[12] = 18;
        let promoted = Capability::decode(&mut Reader::new(&promoted)).unwrap();
        assert!(promoted.is_trusted && !promoted.is_valid(&roots, cluster));
        for at in 0..CAPABILITY_BYTES {
            let mut changed = bytes.clone();
            changed[at] ^= 3;
            let read = Capability::decode(&mut Reader::new(&changed));
            assert!(!read.is_ok_and(|read| read.is_valid(&roots, cluster)), "byte {at}");
        }
    }
}
