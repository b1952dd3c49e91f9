//! The `Seal`, `Join`, `Confirm` and `Release` requests, by which a holder fences older holders, makes devices members
//! of groups, checks that it is still the holder, and detaches.

use bytes::Bytes;

use super::views::{get_group_versions, put_group_versions};
use super::{Holder, get_group_index, no_data};
use crate::capability::Capability;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{GroupIndex, Version};
use crate::replication::GroupConfig;

/// Request to record a capability's generation durably and reject all lower ones from then on, which fences older
/// holders (rule 3). The device responds only after every read lease given to an older holder has expired (rule 8).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seal {
    /// Meta's signed proof that the sender holds the generation to be recorded. Boxed, because every `Message` is as
    /// large as its largest variant.
    pub capability: Box<Capability>,
    /// A signed group configuration that lists the receiving device as a member. Required in the first `Seal` that a
    /// device gets for a volume, so that a compromised holder can't use arbitrary devices (rule T1).
    pub named_in: Option<Box<(GroupIndex, GroupConfig)>>,
}

impl Seal {
    /// Creates a request to record the generation of `capability` on a device and fence all lower ones.
    pub fn new(capability: Capability) -> Seal {
        Seal {
            capability: Box::new(capability),
            named_in: None,
        }
    }

    /// Creates a `Seal` (the request that fences older holders) that includes a group configuration listing the device,
    /// for a device that may not know the volume yet.
    pub fn of_member(capability: Capability, group: GroupIndex, config: GroupConfig) -> Seal {
        Seal {
            named_in: Some(Box::new((group, config))),
            ..Seal::new(capability)
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.capability.encode(out);
        out.put_u8(self.named_in.is_some().into());
        if let Some((group, config)) = self.named_in.as_deref() {
            out.put_u32(group.0.into());
            config.encode(out);
        }
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Seal, DecodeError> {
        no_data(&data)?;
        let capability = Capability::decode(reader)?;
        Ok(match reader.bool("named")? {
            true => Seal::of_member(capability, get_group_index(reader)?, GroupConfig::decode(reader)?),
            false => Seal::new(capability),
        })
    }
}

/// Response to `Seal`: the device has durably recorded the holder's generation, and rejects all lower ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sealed {
    /// The volume, and the generation that the device has recorded for it.
    pub holder: Holder,
}

impl Sealed {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Sealed, DecodeError> {
        no_data(&data)?;
        Ok(Sealed {
            holder: Holder::decode(reader)?,
        })
    }
}

/// Role of a replica in its group's configuration, as last assigned by the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum ReplicaRole {
    /// Member of the in-sync set, which counts towards quorums.
    InSync = 1,
    /// Member that is still being filled with the group's data, and does not count towards quorums yet.
    Joining = 2,
}

impl ReplicaRole {
    /// Returns the role with this wire value, or `None` if the value is invalid.
    pub fn from_u8(number: u8) -> Option<ReplicaRole> {
        match number {
            1 => Some(ReplicaRole::InSync),
            2 => Some(ReplicaRole::Joining),
            _ => None,
        }
    }
}

/// Request to become a member of a group. Creates the replica if it does not exist; no other request does (rule 4).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Join {
    pub holder: Holder,
    pub group: GroupIndex,
    /// The device's role in `config`.
    pub role: ReplicaRole,
    /// The group configuration that assigns the role. The device stores it (rule 64).
    pub config: Box<GroupConfig>,
}

impl Join {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        out.put_u8(self.group.0);
        out.put_bytes(&[0; 3]);
        out.put_u8(self.role as u8);
        out.put_bytes(&[0; 7]);
        self.config.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Join, DecodeError> {
        no_data(&data)?;
        let holder = Holder::decode(reader)?;
        let group = get_group_index(reader)?;
        let role = ReplicaRole::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("role"))?;
        reader.zeroes(7)?;
        Ok(Join {
            holder,
            group,
            role,
            config: Box::new(GroupConfig::decode(reader)?),
        })
    }
}

/// Response to `Join`: the device has a replica of the group, under the holder's generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joined {
    pub holder: Holder,
    pub group: GroupIndex,
    /// True if this request created the replica, which is therefore empty.
    pub created: bool,
    /// The group's stable watermark as known to the device: every write up to this version is on all in-sync members.
    /// Zero if unknown.
    pub stable: Version,
}

impl Joined {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        out.put_u8(self.group.0);
        out.put_bytes(&[0; 3]);
        out.put_u8(u8::from(self.created));
        out.put_bytes(&[0; 7]);
        out.put_u64(self.stable.to_bits());
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Joined, DecodeError> {
        no_data(&data)?;
        let holder = Holder::decode(reader)?;
        let group = get_group_index(reader)?;
        let created = reader.bool("created")?;
        reader.zeroes(7)?;
        Ok(Joined {
            holder,
            group,
            created,
            stable: Version::from_bits(reader.u64()?),
        })
    }
}

/// Request to confirm that the device still serves exactly the sender's generation, that is, no newer holder has taken
/// over the volume (rule 17). The response has the same layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Confirm {
    pub holder: Holder,
}

impl Confirm {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Confirm, DecodeError> {
        no_data(&data)?;
        Ok(Confirm {
            holder: Holder::decode(reader)?,
        })
    }
}

/// Request by which a detaching holder gives up its read leases, so that the next holder need not wait for them to
/// expire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    pub holder: Holder,
    /// For each listed group, the final stable watermark: the version up to which all in-sync members have every write
    /// (rule 30). Watermarks normally travel with the next write, and no write follows a release. At most
    /// `GROUPS_PER_VOLUME_MAX` entries.
    pub stable: Vec<(GroupIndex, Version)>,
}

impl Release {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        put_group_versions(out, &self.stable);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Release, DecodeError> {
        no_data(&data)?;
        Ok(Release {
            holder: Holder::decode(reader)?,
            stable: get_group_versions(reader)?,
        })
    }
}
