//! The identifiers by which a host tells its disks apart, and groups the paths of each (rule SN1).

use cairn_testkit::cluster::Part;
use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::nvme::{Command, ConnectOptions};
use cairn_testkit::wait::wait_for;

use super::Rig;
use super::rig::SIZE;

#[derive(PartialEq, Debug)]
struct Identifiers {
    /// With its padding.
    serial: String,
    nguid: Vec<u8>,
}

/// Reads the identifiers over a new connection, and checks that the Identify structures agree on them.
fn identifiers(rig: &Rig, options: &ConnectOptions, export: u8) -> Identifiers {
    let connected = wait_for(COMMAND_TIMEOUT, || options.connect_admin(rig.address(export)).ok());
    let (mut admin, _) = connected.expect("the export accepts the host");
    let [namespace, controller, descriptors] =
        [(0, 1), (1, 0), (3, 1)].map(|(cns, id)| admin.execute(Command::identify(cns, id)).unwrap().data);
    let nguid = &namespace[104..120];
    assert_ne!(nguid, [0; 16], "ESXi ignores a namespace without an NGUID");
    // The UUID and the NGUID, each after its type and length.
    let expected: [&[u8]; 4] = [&[3, 16, 0, 0], nguid, &[2, 16, 0, 0], nguid];
    assert_eq!(descriptors[..40], expected.concat());
    let subsystem = str::from_utf8(&controller[768..1024]).unwrap();
    assert_eq!(subsystem.trim_end_matches('\0'), options.subsystem);
    Identifiers {
        serial: str::from_utf8(&controller[4..24]).unwrap().to_string(),
        nguid: nguid.to_vec(),
    }
}

/// The volumes have the same size and namespace id, and the first 20 bytes of their names are equal.
pub(super) fn volumes_of_one_host_share_no_identifier(rig: &Rig) {
    let [first, second] = [1, 2].map(|export| {
        let options = rig.create_for_host(&format!("twin-with-a-long-name-{export}"), "");
        identifiers(rig, &options, export)
    });
    assert_ne!(first.serial, second.serial);
    assert_ne!(first.nguid, second.nguid);
}

pub(super) fn identifiers_survive_growth_renaming_and_a_restart(rig: &mut Rig) {
    let options = rig.create_for_host("stable", "--serial short");
    let original = identifiers(rig, &options, 1);
    assert_eq!(original.serial, format!("{:20}", "short"));

    rig.cairn(&format!("volume resize stable {}", 2 * SIZE));
    rig.cairn("volume rename stable renamed --force");
    assert!(rig.cluster.stop(Part::Export(1), COMMAND_TIMEOUT).unwrap().success());
    rig.cluster.start(Part::Export(1)).unwrap();
    for export in [1, 2] {
        assert_eq!(identifiers(rig, &options, export), original, "export {export}");
    }
}
