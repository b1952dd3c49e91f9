//! Conversions between the types of `cairn_proto` and their protobuf messages.

mod guests;
mod identity;
mod qos;
mod tasks;
mod waits;

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::*;
use cairn_proto::limits::{MEMBERS_MAX, STALE_MAX};
use cairn_proto::marks::{DigestRange, Mark};
use cairn_proto::replication::{GroupConfig, GroupPhase, Move, Provenance};
use cairn_proto::signed::ConfigProof;
use cairn_proto::views::StampedTable;
use cairn_proto::volume_report::VolumeReport;

use crate::{admin, internal};

/// Error: a device UUID in a protobuf message is not 16 bytes long. Holds the actual length.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid device UUID: {0} bytes long, expected 16")]
pub struct UuidLengthError(pub usize);

impl From<DeviceId> for internal::DeviceId {
    fn from(id: DeviceId) -> internal::DeviceId {
        internal::DeviceId {
            uuid: id.uuid.0.to_vec(),
            incarnation: id.incarnation.0,
        }
    }
}

impl TryFrom<&internal::DeviceId> for DeviceId {
    type Error = UuidLengthError;

    fn try_from(id: &internal::DeviceId) -> Result<DeviceId, UuidLengthError> {
        let uuid = id.uuid[..].try_into().map_err(|_| UuidLengthError(id.uuid.len()))?;
        Ok(DeviceId {
            uuid: DeviceUuid(uuid),
            incarnation: Incarnation(id.incarnation),
        })
    }
}

impl internal::GroupConfig {
    /// Converts the configuration of group `index` to its protobuf message.
    pub fn new(index: GroupIndex, config: &GroupConfig) -> internal::GroupConfig {
        let list = |devices: &[DeviceId]| devices.iter().copied().map(internal::DeviceId::from).collect();
        let mut proof = Vec::new();
        if let Some(signed) = &config.proof {
            signed.encode(&mut proof);
        }
        internal::GroupConfig {
            index: index.0.into(),
            proof,
            epoch: config.epoch.0,
            in_sync: list(&config.in_sync),
            joining: list(&config.joining),
            stale: list(&config.stale),
            rescue: list(&config.rescue),
            rebuilding: Vec::new(),
            moving_from: config.moving.map(|moving| moving.from.into()),
            moving_to: config.moving.map(|moving| moving.to.into()),
            incarnation: config.origin.incarnation.0,
            found_epoch: config.origin.found.0,
            loss_accepted: config.origin.loss_accepted,
            must_compare_all: config.origin.must_compare_all,
        }
    }

    /// Converts this protobuf message to a group configuration.
    ///
    /// # Errors
    /// A device list is too long, a UUID is not 16 bytes long, or the proof is malformed.
    pub fn to_config(&self) -> Result<GroupConfig, DecodeError> {
        let device = |id: &internal::DeviceId| DeviceId::try_from(id).map_err(|_| DecodeError::Invalid("device"));
        let list = |ids: &[internal::DeviceId], limit| match ids.len() <= limit {
            true => ids.iter().map(device).collect(),
            false => Err(DecodeError::Invalid("devices")),
        };
        Ok(GroupConfig {
            epoch: Epoch(self.epoch),
            proof: match &self.proof[..] {
                [] => None,
                bytes => Some(ConfigProof::decode(&mut Reader::new(bytes))?),
            },
            in_sync: list(&self.in_sync, MEMBERS_MAX)?,
            joining: list(&self.joining, MEMBERS_MAX)?,
            stale: list(&self.stale, STALE_MAX)?,
            rescue: list(&self.rescue, MEMBERS_MAX)?,
            moving: match (&self.moving_from, &self.moving_to) {
                (Some(from), Some(to)) => Some(Move {
                    from: device(from)?,
                    to: device(to)?,
                }),
                _ => None,
            },
            origin: Provenance {
                incarnation: ClusterIncarnation(self.incarnation),
                found: Epoch(self.found_epoch),
                loss_accepted: self.loss_accepted,
                must_compare_all: self.must_compare_all,
            },
        })
    }
}

impl internal::Mark {
    /// Converts a `Mark` to its protobuf message. A `Mark` is the metadata service's query, or the response of
    /// `device`, about which snapshots a replica holds completely and has made immutable.
    pub fn new(device: DeviceId, mark: &Mark) -> internal::Mark {
        internal::Mark {
            device: Some(device.into()),
            volume_id: mark.group.volume.0,
            index: mark.group.index.0.into(),
            above: mark.range.map_or(0, |walk| walk.above.to_bits()),
            cut: mark.range.map_or(0, |walk| walk.cut.to_bits()),
            frozen: mark.frozen.to_bits(),
            digest: mark.digest.map(Vec::from).unwrap_or_default(),
            obsolete: mark.is_obsolete,
        }
    }

    /// Converts this protobuf message to a device id and a `Mark` (a query or response about which snapshots a replica
    /// holds completely). `None` if the device or group is missing or invalid.
    pub fn to_mark(&self) -> Option<(DeviceId, Mark)> {
        let [above, cut, frozen] = [self.above, self.cut, self.frozen].map(Version::from_bits);
        let group = GroupId {
            volume: VolumeId(self.volume_id),
            index: GroupIndex(self.index.try_into().ok()?),
        };
        let mark = Mark {
            group,
            range: (self.cut > 0).then_some(DigestRange { above, cut }),
            frozen,
            digest: self.digest[..].try_into().ok(),
            is_obsolete: self.obsolete,
        };
        Some((self.device.as_ref()?.try_into().ok()?, mark))
    }
}

impl From<&VolumeReport> for internal::FoundVolume {
    fn from(found: &VolumeReport) -> internal::FoundVolume {
        let mut table = Vec::new();
        if let Some(stamped) = &found.table {
            stamped.encode(&mut table);
        }
        internal::FoundVolume {
            table,
            volume_id: found.volume.0,
            sealed: found.sealed.get(),
            descriptor: found.descriptor.as_ref().map(Descriptor::to_bytes).unwrap_or_default(),
            groups: found
                .groups
                .iter()
                .map(|(index, config)| internal::GroupConfig::new(*index, config))
                .collect(),
        }
    }
}

impl TryFrom<&internal::FoundVolume> for VolumeReport {
    type Error = DecodeError;

    fn try_from(found: &internal::FoundVolume) -> Result<VolumeReport, DecodeError> {
        let group = |group: &internal::GroupConfig| {
            let index = u8::try_from(group.index).map_err(|_| DecodeError::Invalid("group"))?;
            Ok((GroupIndex(index), group.to_config()?))
        };
        // Limit the count, because each group costs a signature verification.
        if found.groups.len() > usize::from(cairn_proto::limits::GROUPS_PER_VOLUME_MAX) {
            return Err(DecodeError::Invalid("groups"));
        }
        Ok(VolumeReport {
            volume: VolumeId(found.volume_id),
            sealed: Generation::new(found.sealed).ok_or(DecodeError::Invalid("generation"))?,
            descriptor: match &found.descriptor[..] {
                [] => None,
                bytes => Some(Descriptor::decode(&mut Reader::new(bytes))?),
            },
            table: match &found.table[..] {
                [] => None,
                bytes => Some(StampedTable::decode(&mut Reader::new(bytes))?),
            },
            groups: found.groups.iter().map(group).collect::<Result<_, _>>()?,
        })
    }
}

impl From<GroupPhase> for admin::GroupPhase {
    fn from(phase: GroupPhase) -> admin::GroupPhase {
        match phase {
            GroupPhase::Sealing => admin::GroupPhase::Sealing,
            GroupPhase::Waiting => admin::GroupPhase::Waiting,
            GroupPhase::Reconciling => admin::GroupPhase::Reconciling,
            GroupPhase::Serving => admin::GroupPhase::Serving,
            GroupPhase::Fenced => admin::GroupPhase::Fenced,
        }
    }
}

impl admin::GroupPhase {
    /// Converts this protobuf enum to a `GroupPhase`, the state of a replica group as seen by the client that writes to
    /// it. `None` if the value is unspecified.
    pub fn to_phase(self) -> Option<GroupPhase> {
        match self {
            admin::GroupPhase::Unspecified => None,
            admin::GroupPhase::Sealing => Some(GroupPhase::Sealing),
            admin::GroupPhase::Waiting => Some(GroupPhase::Waiting),
            admin::GroupPhase::Reconciling => Some(GroupPhase::Reconciling),
            admin::GroupPhase::Serving => Some(GroupPhase::Serving),
            admin::GroupPhase::Fenced => Some(GroupPhase::Fenced),
        }
    }
}

impl admin::VolumeSelector {
    /// Builds a selector for the volume that currently has this name. Always returns `Some`, to fit request fields.
    pub fn name(name: &str) -> Option<Self> {
        let by = Some(admin::volume_selector::By::Name(name.to_string()));
        Some(Self { by })
    }

    /// Builds a selector for the volume with this id. Always returns `Some`, to fit request fields.
    pub fn id(id: u64) -> Option<Self> {
        let by = Some(admin::volume_selector::By::Id(id));
        Some(Self { by })
    }
}

impl From<Option<admin::VolumeSelector>> for admin::GetVolumeRequest {
    fn from(volume: Option<admin::VolumeSelector>) -> Self {
        Self { volume, details: false }
    }
}

impl admin::ClusterStatus {
    /// Returns true if this status came from the leader. Only the leader knows the health of nodes and volumes.
    pub fn is_from_leader(&self) -> bool {
        self.leader_id == Some(self.answered_by)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_and_phase_round_trip() {
        let id = DeviceId {
            uuid: DeviceUuid([7; 16]),
            incarnation: Incarnation(3),
        };
        let mut wire = internal::DeviceId::from(id);
        assert_eq!(DeviceId::try_from(&wire), Ok(id));
        wire.uuid.pop();
        assert_eq!(DeviceId::try_from(&wire), Err(UuidLengthError(15)));
        for phase in [GroupPhase::Sealing, GroupPhase::Waiting, GroupPhase::Serving] {
            assert_eq!(admin::GroupPhase::from(phase).to_phase(), Some(phase));
        }
    }
}
