//! The root's signatures of configurations and tables (rules T1 and T2).
//!
//! Meta signs when it hands them out, so its state has no signatures. A device verifies what is new to it, and never
//! what it has stored. So a new root leaves the devices as they are.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, GroupId, Layer};
use crate::keys::{Roots, SecretKey, Signature};
use crate::layout::Layout;
use crate::message::Holder;
use crate::replication::GroupConfig;
use crate::tasks::VolumeViews;
use crate::views::ViewTable;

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

/// Whether a volume reads from an origin. A clone goes through these in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
pub enum OriginUse {
    /// It is a clone. A device assumes this until it is shown otherwise.
    #[default]
    Reads = 0,
    /// Its holder copies the origin's blocks into the oldest view.
    Flattens = 1,
    /// It has no origin.
    None = 2,
}

/// What one holder may do with a committed table, and the root's signature over both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableProof {
    /// No attempt has a higher number.
    pub last_number: Layer,
    /// Lower generations were granted before the last recovery of the metadata.
    pub generation_floor: u32,
    /// Whether the holder may bring blocks of an origin.
    pub origin: OriginUse,
    /// Zeroes until [`VolumeViews::sign`].
    pub signature: Signature,
}

impl Default for TableProof {
    fn default() -> TableProof {
        TableProof {
            last_number: Layer(0),
            generation_floor: 0,
            origin: OriginUse::Reads,
            signature: Signature([0; 64]),
        }
    }
}

impl TableProof {
    /// Bytes of the wire form.
    pub const BYTES: usize = 4 + 4 + 1 + 64;

    /// Whether a root of this cluster signed the table for this holder, who may have added one attempt.
    pub fn allows(&self, roots: &Roots, cluster: ClusterId, holder: Holder, table: &ViewTable) -> bool {
        let committed = table.give_up();
        let is_own = table.uncommitted().is_none_or(|closed| {
            table.head() <= self.last_number
                && closed.cut.generation() == holder.generation
                && committed.close_head(table.head(), closed.cut).as_ref() == Ok(table)
        });
        is_own && roots.have_signed(&self.signed_bytes(cluster, holder, &committed), &self.signature)
    }

    /// Its fields in order, little-endian.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32(self.last_number.0);
        out.put_u32(self.generation_floor);
        out.put_u8(self.origin as u8);
        out.put_bytes(&self.signature.0);
        out
    }

    /// Reads its wire form, and does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Box<TableProof>, DecodeError> {
        Ok(Box::new(TableProof {
            last_number: Layer(reader.u32()?),
            generation_floor: reader.u32()?,
            origin: match reader.u8()? {
                0 => OriginUse::Reads,
                1 => OriginUse::Flattens,
                2 => OriginUse::None,
                _ => return Err(DecodeError::Invalid("origin")),
            },
            signature: Signature(reader.array()?),
        }))
    }

    fn signed_bytes(&self, cluster: ClusterId, holder: Holder, table: &ViewTable) -> Vec<u8> {
        let mut bytes = [&b"cairn-table-1"[..], &cluster.0].concat();
        bytes.put_u64(holder.volume.0);
        bytes.put_u32(holder.generation.get());
        table.encode(&mut bytes);
        bytes.extend(self.to_bytes());
        without_signature(bytes)
    }
}

impl VolumeViews {
    /// Signs the table with the cluster's root, for one attachment. So no later holder can show it again.
    #[must_use]
    pub fn sign(mut self, root: &SecretKey, cluster: ClusterId, holder: Holder) -> VolumeViews {
        self.proof.signature = root.sign(&self.proof.signed_bytes(cluster, holder, &self.table));
        self
    }
}

/// A wire form ends with its signature.
fn without_signature(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.len() - size_of::<Signature>());
    bytes
}
