//! Volume settings, group configurations and the attachment grant that a coordinator receives from meta.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::*;
use crate::layout::Layout;
use crate::limits::{MEMBERS_MAX, STALE_MAX};
use crate::quorum::Quorums;
use crate::signed::ConfigProof;

/// The membership configuration of one replica group, as committed by the metadata service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupConfig {
    /// Version number of the configuration, increased by each change.
    pub epoch: Epoch,
    /// The in-sync set `I`: the members that together hold every acknowledged write.
    pub in_sync: Vec<DeviceId>,
    /// The devices that receive new writes but are still being backfilled with the group's existing data. Called `J` in
    /// the protocol rules.
    pub joining: Vec<DeviceId>,
    /// Members that were ejected and keep their data until they are rebuilt or dropped.
    pub stale: Vec<DeviceId>,
    /// The last in-sync set that had at least a write quorum of members, recorded while the current set is smaller. Its
    /// devices keep their data, as a fallback in case the remaining replica is lost (rule 20).
    pub rescue: Vec<DeviceId>,
    /// The replica move in progress, if any (rule 35).
    pub moving: Option<Move>,
    /// Origin of this configuration with respect to disaster recovery of the metadata: after which recovery it was
    /// committed, and whether a recovery accepted data loss.
    pub origin: Provenance,
    /// Signature of the configuration by the cluster's root key. The metadata service provides it only to clients that
    /// must prove to a device that it is a member of the group.
    pub proof: Option<Box<ConfigProof>>,
}

/// Record of how disaster recoveries have affected a replica group's configuration (rules M5 and FD21).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Provenance {
    /// Incarnation of the cluster's metadata in which the configuration was committed. The incarnation increases with
    /// each disaster recovery of the metadata.
    pub incarnation: ClusterIncarnation,
    /// Configuration epoch that the group's first metadata recovery found on the devices; 0 if there was no recovery.
    /// It is [`NOT_FOUND`](Self::NOT_FOUND) if the group was added after a recovery.
    pub found: Epoch,
    /// True if an operator has accepted that writes may have been lost in a recovery.
    pub loss_accepted: bool,
    /// True if the in-sync members have survived an accepted loss, and no holder is known to have compared them since.
    /// An acknowledged write may then be on only one of them (rule FD21).
    pub must_compare_all: bool,
}

impl Provenance {
    /// The value of `found` for a group that was added to its volume after a metadata recovery. The recovery may have
    /// missed an earlier group with the same index, whose replicas are on late devices.
    pub const NOT_FOUND: Epoch = Epoch(u64::MAX);

    /// Returns true if the recovery did not see the configuration with `epoch`, which is from before the recovery.
    pub fn has_missed(&self, epoch: Epoch) -> bool {
        self.found == Self::NOT_FOUND || epoch > self.found
    }

    /// Returns true if the group's volume has been through a metadata recovery.
    pub fn is_recovered(&self) -> bool {
        self.found.0 != 0
    }

    /// Returns how many of the group's `in_sync` members together have every acknowledged write: `S(I)`.
    pub fn seal_quorum(&self, quorums: Quorums, in_sync: usize) -> usize {
        match self.must_compare_all {
            true => in_sync.max(1),
            false => quorums.seal(in_sync),
        }
    }

    /// Appends the wire encoding, little-endian. The last byte has `loss_accepted` in bit 0, and `must_compare_all` in
    /// bit 1.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.incarnation.0);
        out.put_u64(self.found.0);
        out.put_u8(u8::from(self.loss_accepted) | u8::from(self.must_compare_all) << 1);
    }

    /// Decodes the output of [`encode`](Self::encode).
    pub fn decode(reader: &mut Reader<'_>) -> Result<Provenance, DecodeError> {
        let incarnation = ClusterIncarnation(reader.u64()?);
        let found = Epoch(reader.u64()?);
        let flags @ 0..=0b11 = reader.u8()? else {
            return Err(DecodeError::Invalid("provenance"));
        };
        Ok(Provenance {
            incarnation,
            found,
            loss_accepted: flags & 0b01 != 0,
            must_compare_all: flags & 0b10 != 0,
        })
    }
}

/// A move of a replica from an in-sync member to another device (rule 35). The new device is filled first; then a
/// single change admits it and ejects the old one. The group thus always has all its replicas, and never two in one
/// failure domain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The in-sync member that currently has the replica.
    pub from: DeviceId,
    /// The destination device. It is in the joining set, or in the stale set until it joins.
    pub to: DeviceId,
}

impl GroupConfig {
    /// Maximum encoded size in bytes.
    pub const BYTES_MAX: usize = 8 + 17 + 5 * 4 + (3 * MEMBERS_MAX + STALE_MAX + 2) * 24 + 1 + ConfigProof::BYTES;

    /// Returns how many in-sync members a new holder must seal and compare: `S(I)`.
    pub fn seal_quorum(&self, quorums: Quorums) -> usize {
        self.origin.seal_quorum(quorums, self.in_sync.len())
    }

    /// Returns the ordering key for configurations of the same group: a higher value is newer.
    pub fn order_key(&self) -> (ClusterIncarnation, Epoch) {
        (self.origin.incarnation, self.epoch)
    }

    /// Appends the wire encoding, little-endian: epoch, origin, and five device lists, each prefixed with its count
    /// `u32`. A final `u8` says whether a proof follows.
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

    /// Decodes a configuration. Checks only the list lengths; [`validation_error`](Self::validation_error) validates
    /// their content.
    pub fn decode(reader: &mut Reader<'_>) -> Result<GroupConfig, DecodeError> {
        let epoch = Epoch(reader.u64()?);
        let origin = Provenance::decode(reader)?;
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

    /// Iterates over the in-sync, joining and stale (ejected) devices, in this order. Excludes devices listed only in
    /// `rescue`.
    pub fn devices(&self) -> impl Iterator<Item = DeviceId> {
        let named = self.in_sync.iter().chain(&self.joining).chain(&self.stale);
        named.copied()
    }

    /// Returns true if `device` is in the in-sync, joining or stale set.
    pub fn has_device(&self, device: DeviceId) -> bool {
        self.devices().any(|named| named == device)
    }

    /// Validates the configuration. Returns the reason why a group can't be served with it, or `None` if it is valid.
    pub fn validation_error(&self) -> Option<&'static str> {
        if self.in_sync.is_empty() {
            return Some("a group has no in-sync replica");
        }
        if self.in_sync.len() + self.joining.len() > MEMBERS_MAX {
            return Some("a group has more replicas than the protocol allows");
        }
        // Compare full ids: a reformatted device counts as a different device, which may replace its former self.
        let mut members: Vec<_> = self.in_sync.iter().chain(&self.joining).collect();
        members.sort_unstable();
        members.dedup();
        if members.len() != self.in_sync.len() + self.joining.len() {
            return Some("a group lists the same device twice");
        }
        None
    }
}

/// The settings of a volume that the client's replication state machine needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeSettings {
    pub id: VolumeId,
    /// Mapping from the volume's 64 MiB chunks to its replica groups.
    pub layout: Layout,
    /// `R`: the target number of replicas per group.
    pub replicas: u8,
    /// Quorum sizes for the volume's groups.
    pub quorums: Quorums,
}

/// The exclusive right to write a volume, as granted to a client by the metadata service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// Fencing token of this grant. It is higher than that of every earlier grant of the volume, so that devices can
    /// reject earlier writers.
    pub generation: Generation,
    /// Signed token that proves the grant to devices.
    pub capability: crate::capability::Capability,
}
