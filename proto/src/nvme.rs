//! The names under which remote hosts know a volume over NVMe (rule NV1), and the limits that meta and exports share.

use crate::ids::{ClusterId, VolumeId};

/// Maximum length of an NVMe Qualified Name (NQN) in bytes.
pub const NQN_BYTES_MAX: usize = 223;

/// Maximum number of exports through which one volume is reachable.
pub const PATHS_MAX: usize = 4;

/// Maximum number of hosts that are allowed on one volume.
pub const INITIATORS_MAX: usize = 64;

/// Highest number of an export. The number is the upper byte of a controller id, and ids from 0xfff0 on are reserved.
pub const EXPORT_NUMBER_MAX: u8 = 254;

/// Maximum number of controllers of one export. A controller connects one host to one volume.
pub const CONTROLLERS_MAX: usize = 2048;

/// Maximum number of paths in a host's discovery log.
pub const DISCOVERED_PATHS_MAX: usize = 4096;

const UUID_NQN_PREFIX: &str = "nqn.2014-08.org.nvmexpress:uuid:";

/// The positions of the volume id's bytes in a [`NamespaceId`], around the UUID's version and variant.
const VOLUME_ID_POSITIONS: [usize; 8] = [7, 9, 10, 11, 12, 13, 14, 15];

/// The UUID and NGUID of a volume's namespace: a UUID of version 8 (RFC 9562) with 58 bits of the cluster id and the
/// whole volume id. Hosts store it, so the derivation must never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NamespaceId(pub [u8; 16]);

impl NamespaceId {
    /// Derives the id of `volume`, which is the same for all hosts and exports.
    pub fn new(cluster: ClusterId, volume: VolumeId) -> NamespaceId {
        let mut bytes = cluster.0;
        bytes[6] = 0x80 | (bytes[6] & 0x0f);
        bytes[8] = 0x80 | (bytes[8] & 0x3f);
        for (position, byte) in VOLUME_ID_POSITIONS.into_iter().zip(volume.0.to_be_bytes()) {
            bytes[position] = byte;
        }
        NamespaceId(bytes)
    }

    /// Returns the UUID in its usual text form.
    pub fn uuid(self) -> String {
        ClusterId(self.0).to_string()
    }

    /// Returns the NGUID as 32 hexadecimal digits.
    pub fn nguid(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0))
    }

    /// Returns the NQN of the subsystem that has this namespace.
    pub fn subsystem_nqn(self) -> String {
        format!("{UUID_NQN_PREFIX}{}", self.uuid())
    }

    /// Returns the subsystem's serial number, which has 20 characters.
    pub fn serial_number(self) -> String {
        format!("{:02x}{:02x}{:016x}", self.0[0], self.0[1], self.volume().0)
    }

    fn volume(self) -> VolumeId {
        VolumeId(u64::from_be_bytes(VOLUME_ID_POSITIONS.map(|position| self.0[position])))
    }
}

/// Returns the volume of `cluster` that the subsystem `nqn` stands for, or `None` if it is any other name.
pub fn volume_of_subsystem(cluster: ClusterId, nqn: &str) -> Option<VolumeId> {
    let uuid: ClusterId = nqn.strip_prefix(UUID_NQN_PREFIX)?.parse().ok()?;
    let volume = NamespaceId(uuid.0).volume();
    (NamespaceId::new(cluster, volume).subsystem_nqn() == nqn).then_some(volume)
}

/// Returns whether `text` is acceptable as the NQN of a host. The date and domain that the specification demands are
/// not checked, because real hosts deviate from them.
pub fn is_valid_nqn(text: &str) -> bool {
    let is_printable = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
    text.len() <= NQN_BYTES_MAX && text.strip_prefix("nqn.").is_some_and(is_printable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subsystem_name_is_stable_and_leads_back_to_its_volume_only_in_its_cluster() {
        let cluster = ClusterId([0xff; 16]);
        let volume = VolumeId(0x0102_0304_0506_0708);
        let nqn = NamespaceId::new(cluster, volume).subsystem_nqn();
        assert_eq!(
            nqn,
            "nqn.2014-08.org.nvmexpress:uuid:ffffffff-ffff-8f01-bf02-030405060708"
        );
        assert_eq!(volume_of_subsystem(cluster, &nqn), Some(volume));
        assert_eq!(volume_of_subsystem(ClusterId([1; 16]), &nqn), None);
        assert_eq!(volume_of_subsystem(cluster, &format!("{UUID_NQN_PREFIX}ü")), None);
    }

    #[test]
    fn a_host_name_is_short_and_printable() {
        assert!(is_valid_nqn("nqn.2014-08.com.example:nvme:esx-1"));
        for name in ["", "nqn.", "iqn.2014", "nqn.a b", "nqn.a\n", &"nqn.".repeat(56)] {
            assert!(!is_valid_nqn(name), "{name}");
        }
    }
}
