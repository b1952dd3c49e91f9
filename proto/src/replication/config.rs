//! What meta says about a volume and its groups, as a coordinator needs it.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::*;
use crate::layout::Layout;
use crate::limits::{MEMBERS_MAX, STALE_MAX};
use crate::quorum::Quorums;
use crate::signed::ConfigProof;

/// The configuration of one group, as committed by meta.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupConfig {
    /// Counts the changes of the configuration.
    pub epoch: Epoch,
    /// `I`: the members that hold everything acknowledged.
    pub in_sync: Vec<DeviceId>,
    /// `J`: the members that are being filled.
    pub joining: Vec<DeviceId>,
    /// Members that were ejected and keep their data until they are rebuilt or dropped.
    pub stale: Vec<DeviceId>,
    /// The last `I` that had at least the write quorum of members; its data is kept (rule 20).
    pub rescue: Vec<DeviceId>,
    /// The copy that is to move to another device (rule 35).
    pub moving: Option<Move>,
    /// Which metadata it comes from.
    pub origin: Origin,
    /// The root's signature. Only those who may seal get it.
    pub proof: Option<Box<ConfigProof>>,
}

/// Which metadata a configuration comes from (rule M5).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// The incarnation of the cluster that committed it.
    pub incarnation: ClusterIncarnation,
    /// The epoch that the group's first recovery found; 0 if there was none.
    pub found: Epoch,
    /// An operator has accepted that writes may be missing.
    pub loss_accepted: bool,
}

impl Origin {
    /// Whether the group has been through a recovery.
    pub fn is_recovered(&self) -> bool {
        self.found.0 != 0
    }

    /// Appends its fields, little-endian.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.incarnation.0);
        out.put_u64(self.found.0);
        out.put_u8(self.loss_accepted.into());
    }

    /// Reads what [`encode`](Self::encode) wrote.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Origin, DecodeError> {
        let (incarnation, found) = (ClusterIncarnation(reader.u64()?), Epoch(reader.u64()?));
        Ok(Origin {
            incarnation,
            found,
            loss_accepted: reader.bool("loss accepted")?,
        })
    }
}

/// A member of `I` hands its copy over to another device (rule 35). The new device is filled first; then one change
/// admits it and ejects the old one. So the group always has all its replicas, and never two in one failure domain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The member of `I` that has the copy now.
    pub from: DeviceId,
    /// The device that gets the copy: joining, or stale until it joins.
    pub to: DeviceId,
}

impl GroupConfig {
    /// Bytes of the wire form at the most.
    pub const BYTES_MAX: usize = 8 + 17 + 5 * 4 + (3 * MEMBERS_MAX + STALE_MAX + 2) * 24 + 1 + ConfigProof::BYTES;

    /// Of two configurations of one group, the one with the higher value is newer.
    pub fn age(&self) -> (ClusterIncarnation, Epoch) {
        (self.origin.incarnation, self.epoch)
    }

    /// Appends its wire form, little-endian: epoch, origin, and five lists of devices, each after its count `u32`.
    /// Then a `u8` says whether a proof follows.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.epoch.0);
        self.origin.encode(out);
        let moving = self.moving.map_or(Vec::new(), |moving| vec![moving.from, moving.to]);
        for list in [&self.in_sync, &self.joining, &self.stale, &self.rescue, &moving] {
            out.put_u32(list.len() as u32);
            for device in list {
                out.put_bytes(&device.uuid.0);
                out.put_u64(device.incarnation.0);
            }
        }
        out.put_u8(self.proof.is_some().into());
        if let Some(proof) = &self.proof {
            proof.encode(out);
        }
    }

    /// Reads its wire form. The lists are bounded; [`problem`](Self::problem) judges their meaning.
    pub fn decode(reader: &mut Reader<'_>) -> Result<GroupConfig, DecodeError> {
        let (epoch, origin) = (Epoch(reader.u64()?), Origin::decode(reader)?);
        let mut list = |limit| -> Result<Vec<DeviceId>, DecodeError> {
            let count = reader.count("devices", limit)?;
            let device = |_| {
                Ok(DeviceId {
                    uuid: DeviceUuid(reader.array()?),
                    incarnation: Incarnation(reader.u64()?),
                })
            };
            (0..count).map(device).collect()
        };
        Ok(GroupConfig {
            epoch,
            origin,
            in_sync: list(MEMBERS_MAX)?,
            joining: list(MEMBERS_MAX)?,
            stale: list(STALE_MAX)?,
            rescue: list(MEMBERS_MAX)?,
            moving: match list(2)?[..] {
                [] => None,
                [from, to] => Some(Move { from, to }),
                _ => return Err(DecodeError::Invalid("move")),
            },
            proof: reader
                .bool("signed")?
                .then(|| ConfigProof::decode(reader))
                .transpose()?,
        })
    }

    /// All devices that it names, except the rescue set; members first.
    pub fn named(&self) -> impl Iterator<Item = DeviceId> {
        let named = self.in_sync.iter().chain(&self.joining).chain(&self.stale);
        named.copied()
    }

    /// Whether it names a device.
    pub fn names(&self, device: DeviceId) -> bool {
        self.named().any(|named| named == device)
    }

    /// Why this can't be the configuration of a group that is served; `None` if it can.
    pub fn problem(&self) -> Option<&'static str> {
        if self.in_sync.is_empty() {
            return Some("its in-sync set is empty");
        }
        if self.in_sync.len() + self.joining.len() > MEMBERS_MAX {
            return Some("it has more members than the protocol allows");
        }
        // A device that was formatted anew counts as another device, which may replace the old one.
        let mut members: Vec<_> = self.in_sync.iter().chain(&self.joining).collect();
        members.sort_unstable();
        members.dedup();
        if members.len() != self.in_sync.len() + self.joining.len() {
            return Some("a device is a member twice");
        }
        None
    }
}

/// What the coordinator must know of its volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeSettings {
    /// Which volume.
    pub id: VolumeId,
    /// Which chunk is in which group.
    pub layout: Layout,
    /// `R`: copies that each group should have.
    pub replicas: u8,
    /// How many copies its groups need for what.
    pub quorums: Quorums,
}

/// The right to write a volume, as meta granted it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The number of the attachment.
    pub generation: Generation,
    /// Proves the grant to devices.
    pub capability: crate::capability::Capability,
}
