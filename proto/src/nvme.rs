//! The names under which remote hosts know a volume over NVMe (rule NV1), and the limits that meta and exports share.

use crate::ids::DiskUuid;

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

impl DiskUuid {
    /// Returns the NGUID as 32 hexadecimal digits.
    pub fn nguid(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0))
    }

    /// Returns the NQN of the subsystem that has this namespace.
    pub fn subsystem_nqn(self) -> String {
        format!("{UUID_NQN_PREFIX}{self}")
    }

    /// Returns the disk that the subsystem `nqn` stands for, or `None` if it is any other name.
    pub fn of_subsystem(nqn: &str) -> Option<DiskUuid> {
        let uuid: DiskUuid = nqn.strip_prefix(UUID_NQN_PREFIX)?.parse().ok()?;
        (uuid.subsystem_nqn() == nqn).then_some(uuid)
    }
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
    fn subsystem_name_maps_back_to_its_disk() {
        let uuid = DiskUuid([0xff; 16]);
        let nqn = uuid.subsystem_nqn();
        assert_eq!(
            nqn,
            "nqn.2014-08.org.nvmexpress:uuid:ffffffff-ffff-ffff-ffff-ffffffffffff"
        );
        assert_eq!(DiskUuid::of_subsystem(&nqn), Some(uuid));
        assert_eq!(DiskUuid::of_subsystem(&nqn.replace('f', "F")), None);
        assert_eq!(DiskUuid::of_subsystem(&format!("{UUID_NQN_PREFIX}ü")), None);
    }

    #[test]
    fn a_host_name_is_short_and_printable() {
        assert!(is_valid_nqn("nqn.2014-08.com.example:nvme:esx-1"));
        for name in ["", "nqn.", "iqn.2014", "nqn.a b", "nqn.a\n", &"nqn.".repeat(56)] {
            assert!(!is_valid_nqn(name), "{name}");
        }
    }
}
