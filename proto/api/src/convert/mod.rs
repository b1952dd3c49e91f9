//! Wire forms of what both planes name.

mod guests;
mod tasks;

use std::fmt;

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::found::FoundVolume;
use cairn_proto::ids::*;
use cairn_proto::limits::{MEMBERS_MAX, STALE_MAX};
use cairn_proto::replication::{GroupConfig, GroupPhase, Move, Origin};
use cairn_proto::views::StampedTable;

use crate::v1;

/// A device's UUID has so many bytes, not 16.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UuidLength(pub usize);

impl fmt::Display for UuidLength {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a device's UUID has {} bytes, not 16", self.0)
    }
}

impl std::error::Error for UuidLength {}

impl From<DeviceId> for v1::DeviceId {
    fn from(id: DeviceId) -> v1::DeviceId {
        v1::DeviceId {
            uuid: id.uuid.0.to_vec(),
            incarnation: id.incarnation.0,
        }
    }
}

impl TryFrom<&v1::DeviceId> for DeviceId {
    type Error = UuidLength;

    fn try_from(id: &v1::DeviceId) -> Result<DeviceId, UuidLength> {
        let uuid = id.uuid[..].try_into().map_err(|_| UuidLength(id.uuid.len()))?;
        Ok(DeviceId {
            uuid: DeviceUuid(uuid),
            incarnation: Incarnation(id.incarnation),
        })
    }
}

impl v1::GroupConfig {
    /// The wire form of a group's configuration.
    pub fn new(index: GroupIndex, config: &GroupConfig) -> v1::GroupConfig {
        let list = |devices: &[DeviceId]| devices.iter().copied().map(v1::DeviceId::from).collect();
        v1::GroupConfig {
            index: index.0.into(),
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
        }
    }

    /// The configuration.
    ///
    /// # Errors
    /// A list is too long, or a UUID has not 16 bytes.
    pub fn read(&self) -> Result<GroupConfig, DecodeError> {
        let device = |id: &v1::DeviceId| DeviceId::try_from(id).map_err(|_| DecodeError::Invalid("device"));
        let list = |ids: &[v1::DeviceId], limit| match ids.len() <= limit {
            true => ids.iter().map(device).collect(),
            false => Err(DecodeError::Invalid("devices")),
        };
        Ok(GroupConfig {
            epoch: Epoch(self.epoch),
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
            origin: Origin {
                incarnation: ClusterIncarnation(self.incarnation),
                found: Epoch(self.found_epoch),
                loss_accepted: self.loss_accepted,
            },
        })
    }
}

impl From<&FoundVolume> for v1::FoundVolume {
    fn from(found: &FoundVolume) -> v1::FoundVolume {
        let mut table = Vec::new();
        if let Some(stamped) = &found.table {
            stamped.encode(&mut table);
        }
        v1::FoundVolume {
            table,
            volume_id: found.volume.0,
            sealed: found.sealed.get(),
            descriptor: found.descriptor.as_ref().map(Descriptor::to_bytes).unwrap_or_default(),
            groups: found
                .groups
                .iter()
                .map(|(index, config)| v1::GroupConfig::new(*index, config))
                .collect(),
        }
    }
}

impl TryFrom<&v1::FoundVolume> for FoundVolume {
    type Error = DecodeError;

    fn try_from(found: &v1::FoundVolume) -> Result<FoundVolume, DecodeError> {
        let group = |group: &v1::GroupConfig| {
            let index = u8::try_from(group.index).map_err(|_| DecodeError::Invalid("group"))?;
            Ok((GroupIndex(index), group.read()?))
        };
        Ok(FoundVolume {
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

impl From<GroupPhase> for v1::GroupPhase {
    fn from(phase: GroupPhase) -> v1::GroupPhase {
        match phase {
            GroupPhase::Sealing => v1::GroupPhase::Sealing,
            GroupPhase::Waiting => v1::GroupPhase::Waiting,
            GroupPhase::Reconciling => v1::GroupPhase::Reconciling,
            GroupPhase::Serving => v1::GroupPhase::Serving,
            GroupPhase::Fenced => v1::GroupPhase::Fenced,
        }
    }
}

impl v1::GroupPhase {
    /// The phase; `None` if it was not said.
    pub fn known(self) -> Option<GroupPhase> {
        match self {
            v1::GroupPhase::Unspecified => None,
            v1::GroupPhase::Sealing => Some(GroupPhase::Sealing),
            v1::GroupPhase::Waiting => Some(GroupPhase::Waiting),
            v1::GroupPhase::Reconciling => Some(GroupPhase::Reconciling),
            v1::GroupPhase::Serving => Some(GroupPhase::Serving),
            v1::GroupPhase::Fenced => Some(GroupPhase::Fenced),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_and_a_phase_come_back_as_they_went() {
        let id = DeviceId {
            uuid: DeviceUuid([7; 16]),
            incarnation: Incarnation(3),
        };
        let mut wire = v1::DeviceId::from(id);
        assert_eq!(DeviceId::try_from(&wire), Ok(id));
        wire.uuid.pop();
        assert_eq!(DeviceId::try_from(&wire), Err(UuidLength(15)));
        for phase in [GroupPhase::Sealing, GroupPhase::Waiting, GroupPhase::Serving] {
            assert_eq!(v1::GroupPhase::from(phase).known(), Some(phase));
        }
    }
}
