//! The root's signatures of configurations and tables (rules T1 and T2).
//!
//! Meta signs when it hands them out, so its state has no signatures. A device verifies what is new to it, and never
//! what it has stored. So a new root leaves the devices as they are.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, GroupId};
use crate::keys::{Roots, SecretKey, Signature};
use crate::layout::Layout;
use crate::replication::GroupConfig;

/// What a device must know of a group's volume, and the root's signature over that and the configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigProof {
    /// Which chunk is in which group.
    pub layout: Layout,
    /// Whether the volume has had snapshots. Then no device joins without a table.
    pub has_table: bool,
    signature: Signature,
}

impl ConfigProof {
    /// Bytes of the wire form.
    pub const BYTES: usize = 4 + 8 + 1 + 64;

    /// Appends stripes `u32`, bytes of a group `u64`, `has_table` `u8`, and the signature.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.layout.stripes().into());
        out.put_u64(self.layout.group_bytes());
        out.put_u8(self.has_table.into());
        out.put_bytes(&self.signature.0);
    }

    /// Reads its wire form, and does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Box<ConfigProof>, DecodeError> {
        Ok(Box::new(ConfigProof {
            layout: Layout::new(reader.u32()?, reader.u64()?).ok_or(DecodeError::Invalid("layout"))?,
            has_table: reader.bool("has table")?,
            signature: Signature(reader.array()?),
        }))
    }
}

impl GroupConfig {
    /// Signs it with the cluster's root, as the configuration of this group.
    #[must_use]
    pub fn sign(
        mut self,
        root: &SecretKey,
        cluster: ClusterId,
        group: GroupId,
        layout: Layout,
        has_table: bool,
    ) -> GroupConfig {
        let proof = |signature| {
            Some(Box::new(ConfigProof {
                layout,
                has_table,
                signature,
            }))
        };
        self.proof = proof(Signature([0; 64]));
        self.proof = proof(root.sign(&self.signed_bytes(cluster, group)));
        self
    }

    /// Whether a root of this cluster signed it for this group.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId, group: GroupId) -> bool {
        self.proof
            .as_ref()
            .is_some_and(|proof| roots.have_signed(&self.signed_bytes(cluster, group), &proof.signature))
    }

    /// The same without its proof.
    #[must_use]
    pub fn unsigned(&self) -> GroupConfig {
        GroupConfig {
            proof: None,
            ..self.clone()
        }
    }

    fn signed_bytes(&self, cluster: ClusterId, group: GroupId) -> Vec<u8> {
        let mut bytes = [&b"cairn-configuration-1"[..], &cluster.0].concat();
        bytes.put_u64(group.volume.0);
        bytes.put_u8(group.index.0);
        self.encode(&mut bytes);
        without_signature(bytes)
    }
}

/// A wire form ends with its signature.
fn without_signature(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.len() - size_of::<Signature>());
    bytes
}
