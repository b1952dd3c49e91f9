//! Problems of the file systems of the metadata servers.

use cairn_api::internal::DiskSpace;

use super::{Case, Cured};
use crate::leader::testing::{OWN_ID, Rig};
use crate::state::tests::GIB;

/// A large file system with a small share, but a large amount, of free space.
const ROOMY: DiskSpace = DiskSpace {
    size_bytes: 1000 * GIB,
    free_bytes: 5 * GIB,
    inodes: 1_000_000,
    free_inodes: 50_000,
    reserve_bytes: 48 << 20,
    snapshot_bytes: 1 << 20,
};

fn report(rig: &mut Rig, id: u64, space: DiskSpace) {
    rig.call(|leader, _| leader.record_disk_space(id, Some(space)));
}

fn roomy() -> Rig {
    let mut rig = Rig::new(3);
    report(&mut rig, OWN_ID, ROOMY);
    let without_inodes = DiskSpace {
        inodes: 0,
        free_inodes: 0,
        ..ROOMY
    };
    report(&mut rig, 3, without_inodes);
    rig
}

pub(super) fn a_server_is_low_on_space_until_some_is_freed(case: Case) -> Cured {
    let low = DiskSpace {
        free_bytes: 3 * GIB,
        ..ROOMY
    };
    case.given(roomy())
        .caused_by("3", |rig| report(rig, 3, low))
        .mentions("3 GiB of 1000 GiB free")
        .cured_by(|rig| report(rig, 3, ROOMY))
}

pub(super) fn a_file_system_without_free_inodes_is_full_until_files_are_deleted(case: Case) -> Cured {
    let full = DiskSpace {
        free_inodes: 0,
        ..ROOMY
    };
    case.given(roomy())
        .caused_by(&OWN_ID.to_string(), |rig| report(rig, OWN_ID, full))
        .mentions("0 of 1000000 inodes free")
        .mentions("reserve of 48 MiB")
        .cured_by(|rig| report(rig, OWN_ID, ROOMY))
}
