//! Root key signatures of group configurations and view tables, which stop a compromised holder from forging them
//! (rules T1 and T2).
//!
//! Meta signs them when handing them out, so its state contains no signatures. A device verifies only newly received
//! ones, never those it has stored, so rotating the root key requires no change on the devices.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, GroupId, Layer};
use crate::keys::{Roots, SecretKey, Signature};
use crate::layout::Layout;
use crate::message::Holder;
use crate::replication::GroupConfig;
use crate::tasks::VolumeViews;
use crate::views::ViewTable;

/// Proof to a device that a replication group's configuration is authentic: the cluster root key's signature, and the
/// volume properties that it covers along with the configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigProof {
    /// Mapping from the volume's 64 MiB chunks to the replication groups that store them.
    pub layout: Layout,
    /// True if the volume has had snapshots. A device may then join the group only after it has received the volume's
    /// table of snapshots.
    pub has_table: bool,
    signature: Signature,
}

impl ConfigProof {
    /// Encoded size in bytes.
    pub const BYTES: usize = 4 + 8 + 1 + 64;

    /// Appends the wire encoding: stripes `u32`, group size in bytes `u64`, `has_table` `u8`, and the signature.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.layout.stripes().into());
        out.put_u64(self.layout.group_bytes());
        out.put_u8(self.has_table.into());
        out.put_bytes(&self.signature.0);
    }

    /// Decodes a `ConfigProof`, the signed part that accompanies a group configuration. Does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Box<ConfigProof>, DecodeError> {
        Ok(Box::new(ConfigProof {
            layout: Layout::new(reader.u32()?, reader.u64()?).ok_or(DecodeError::Invalid("layout"))?,
            has_table: reader.bool("has table")?,
            signature: Signature(reader.array()?),
        }))
    }
}

impl GroupConfig {
    /// Signs this configuration for `group` with the cluster's root key, and stores the result in `proof`.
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

    /// Returns true if a root key of this cluster signed this configuration for `group`.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId, group: GroupId) -> bool {
        self.proof
            .as_ref()
            .is_some_and(|proof| roots.have_signed(&self.signed_bytes(cluster, group), &proof.signature))
    }

    /// Returns a copy of this configuration without its `proof`, which holds the root key's signature.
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

/// A volume's dependence on an origin snapshot. A clone passes through these states in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
pub enum OriginUse {
    /// The volume is a clone that reads from its origin snapshot. A device assumes this until it sees signed state from
    /// meta that says otherwise.
    #[default]
    Reads = 0,
    /// The clone is being flattened: the attached client copies the origin snapshot's blocks into the clone, to make it
    /// independent.
    Flattens = 1,
    /// The volume has no origin.
    None = 2,
}

/// Proof that a volume's table of snapshots is authentic: the cluster root key's signature over the table and over
/// limits on how the attached client may extend it. Lets devices reject tables forged by a compromised client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableProof {
    /// Highest snapshot number that the metadata service has allocated. The client may not use a higher one when it
    /// adds a snapshot to the table.
    pub last_number: Layer,
    /// Lower bound on the generations (fencing tokens of clients that attach the volume) issued since the last recovery
    /// of the cluster metadata. Lower ones predate that recovery.
    pub generation_floor: u32,
    /// The volume's clone state, which determines whether the attached client may write blocks copied from an origin
    /// snapshot.
    pub origin: OriginUse,
    /// The root's signature; all zeroes until set by [`VolumeViews::sign`].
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
    /// Encoded size in bytes.
    pub const BYTES: usize = 4 + 4 + 1 + 64;

    /// Returns true if a root key of this cluster signed the snapshot table `table` for the client session `holder`.
    /// That client may have added one uncommitted snapshot to the table since it was signed.
    pub fn allows(&self, roots: &Roots, cluster: ClusterId, holder: Holder, table: &ViewTable) -> bool {
        let committed = table.abort_attempt();
        let is_own = table.uncommitted().is_none_or(|closed| {
            table.head() <= self.last_number
                && closed.cut.generation() == holder.generation
                && committed.close_head(table.head(), closed.cut).as_ref() == Ok(table)
        });
        is_own && roots.have_signed(&self.signed_bytes(cluster, holder, &committed), &self.signature)
    }

    /// Returns the wire encoding: the fields in order, little-endian.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32(self.last_number.0);
        out.put_u32(self.generation_floor);
        out.put_u8(self.origin as u8);
        out.put_bytes(&self.signature.0);
        out
    }

    /// Decodes a `TableProof`, the signed part that accompanies a table of snapshots. Does not verify the signature.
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
    /// Signs the volume's table of snapshots with the cluster's root key. The signature is valid only for the client
    /// session `holder`, so a client that attaches the volume later can't replay it.
    #[must_use]
    pub fn sign(mut self, root: &SecretKey, cluster: ClusterId, holder: Holder) -> VolumeViews {
        self.proof.signature = root.sign(&self.proof.signed_bytes(cluster, holder, &self.table));
        self
    }
}

/// Strips the trailing signature from a wire encoding, leaving the bytes that are signed.
fn without_signature(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.len() - size_of::<Signature>());
    bytes
}
