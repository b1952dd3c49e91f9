//! Conversions of a disk's identity.

use cairn_proto::identity::DiskIdentity;

use crate::admin;

impl From<DiskIdentity> for admin::DiskIdentity {
    fn from(identity: DiskIdentity) -> admin::DiskIdentity {
        admin::DiskIdentity {
            uuid: identity.uuid.to_string(),
            serial: identity.serial.to_string(),
        }
    }
}

impl admin::DiskIdentity {
    /// Returns the identity, or `None` if a part of it is malformed.
    pub fn parse(&self) -> Option<DiskIdentity> {
        Some(DiskIdentity {
            uuid: self.uuid.parse().ok()?,
            serial: self.serial.parse().ok()?,
        })
    }
}

impl admin::Volume {
    /// Returns the volume's UUID and serial number.
    pub fn identity(&self) -> admin::DiskIdentity {
        admin::DiskIdentity {
            uuid: self.uuid.clone(),
            serial: self.serial.clone(),
        }
    }
}
