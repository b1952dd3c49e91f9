//! The data structures of the Identify command. The comments give the specification's names of the fields.

use cairn_proto::identity::DiskIdentity;
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};

use super::DISCOVERY_NQN;
use super::command::{ALL_NAMESPACES, COMMAND_BYTES, Command, Fields, NAMESPACE, Status};
use super::controller::Subsystem;
use super::limits::{CAPSULE_DATA_BYTES_MAX, DISCARD_BYTES_RECOMMENDED, QUEUE_DEPTH_MAX};

/// NVMe 1.4.
pub(super) const VERSION: u32 = 0x0001_0400;
/// Hosts build device names from the model, so it must never change.
const MODEL: &str = "Cairn";
/// The same on all paths, also during an upgrade.
pub(super) const FIRMWARE: &str = "1       ";
const IDENTIFY_BYTES: usize = 4096;

/// The bit for changes of the namespace, in the supported and the enabled asynchronous events.
pub(super) const NAMESPACE_EVENTS: u32 = 1 << 8;
/// The bit for changes of the ANA state, likewise.
pub(super) const ANA_EVENTS: u32 = 1 << 11;

const CNS_NAMESPACE: u8 = 0;
const CNS_CONTROLLER: u8 = 1;
const CNS_ACTIVE_NAMESPACES: u8 = 2;
const CNS_DESCRIPTORS: u8 = 3;
const CNS_COMMAND_SET_NAMESPACE: u8 = 5;
const CNS_COMMAND_SET_CONTROLLER: u8 = 6;

/// Returns the structure that `command` selects, as the controller with the id `controller` reports it.
pub(super) fn identify(command: &Command, subsystem: &Subsystem, controller: u16) -> Result<Vec<u8>, Status> {
    command.check_buffer(IDENTIFY_BYTES)?;
    let mut page = vec![0; IDENTIFY_BYTES];
    let structure = command.dword(10) as u8;
    if structure == CNS_CONTROLLER {
        describe_controller(&mut page, subsystem, controller);
        return Ok(page);
    }
    let Subsystem::Volume { id, size_bytes } = *subsystem else {
        return Err(Status::INVALID_FIELD);
    };
    let is_nvm_command_set = command.dword(11) >> 24 == 0;
    match (structure, command.namespace()) {
        (CNS_NAMESPACE, NAMESPACE) => describe_namespace(&mut page, id, size_bytes),
        (CNS_DESCRIPTORS, NAMESPACE) => {
            // The UUID, the NGUID and the command set, each after its type and length.
            page.put(
                0,
                [
                    &[3, 16, 0, 0][..],
                    &id.uuid.0,
                    &[2, 16, 0, 0],
                    &id.uuid.0,
                    &[4, 1, 0, 0, 0],
                ]
                .concat(),
            );
        }
        (CNS_ACTIVE_NAMESPACES, 0) => page.put(0, NAMESPACE.to_le_bytes()),
        (CNS_ACTIVE_NAMESPACES, after) if after < ALL_NAMESPACES - 1 => {}
        (CNS_COMMAND_SET_NAMESPACE, NAMESPACE) if is_nvm_command_set => {}
        (CNS_COMMAND_SET_CONTROLLER, _) if is_nvm_command_set => {
            let sectors = DISCARD_BYTES_RECOMMENDED / SECTOR_BYTES as u64;
            page[3] = u8::MAX; // DMRL
            page.put(4, (sectors as u32).to_le_bytes()); // DMRSL
            page.put(8, sectors.to_le_bytes()); // DMSL
        }
        (CNS_NAMESPACE | CNS_DESCRIPTORS | CNS_ACTIVE_NAMESPACES, _) => return Err(Status::INVALID_NAMESPACE),
        _ => return Err(Status::INVALID_FIELD),
    }
    Ok(page)
}

fn describe_controller(page: &mut [u8], subsystem: &Subsystem, controller: u16) {
    page.put(4, format!("{:20}{MODEL:40}{FIRMWARE}", "")); // SN, MN, FR
    page[77] = (subsystem.transfer_bytes_max() / 4096).ilog2() as u8; // MDTS
    page.put(78, controller.to_le_bytes()); // CNTLID
    page.put(80, VERSION.to_le_bytes()); // VER
    page[259] = 0; // AERL: one request at a time, on which rule NV5 relies
    page[261] = 0b100; // LPA: offsets into logs
    page[320] = 10; // KAS: one second
    page.put(514, QUEUE_DEPTH_MAX.to_le_bytes()); // MAXCMD
    page.put(536, (1u32 | 1 << 20 | 1 << 21).to_le_bytes()); // SGLS: data in the capsule, or by the transport
    let Subsystem::Volume { id, .. } = subsystem else {
        page[111] = 2; // CNTRLTYPE: discovery
        return page.put(768, DISCOVERY_NQN); // SUBNQN
    };
    page.put(4, id.serial.as_str()); // SN
    page[76] = 0b1011; // CMIC: several ports, several controllers, ANA (rule NV6)
    page.put(92, (NAMESPACE_EVENTS | ANA_EVENTS).to_le_bytes()); // OAES
    page[96] = 1; // CTRATT: host ids of 128 bits
    page[111] = 1; // CNTRLTYPE: I/O
    page[258] = 3; // ACL
    page[260] = 0b11; // FRMW: one read-only slot
    page[261] |= 0b11; // LPA: health of the namespace, effects of commands
    page[342] = 10; // ANATT, in seconds
    page[343] = 0b101_0011; // ANACAP: optimized, non-optimized, change; a namespace keeps its group
    page[344] = 1; // ANAGRPMAX
    page[348] = 1; // NANAGRPID
    page.put(512, [0x66, 0x44]); // SQES, CQES
    page[516] = 1; // NN
    page[520] = 0b1101; // ONCS: Compare, Dataset Management, Write Zeroes
    page[522] = 1; // FUSES: Compare and Write
    page[525] = 0b110; // VWC: no volatile cache; Flush accepts all namespaces
    page[540] = 1; // MNAN
    page.put(768, id.uuid.subsystem_nqn()); // SUBNQN
    page.put(
        1792,
        ((COMMAND_BYTES + CAPSULE_DATA_BYTES_MAX) as u32 / 16).to_le_bytes(),
    ); // IOCCSZ
    page[1796] = 1; // IORCSZ
    page[1803] = 1; // MSDBD
}

fn describe_namespace(page: &mut [u8], id: DiskIdentity, size_bytes: u64) {
    // NSZE, NCAP, NUSE
    for offset in [0, 8, 16] {
        page.put(offset, (size_bytes / SECTOR_BYTES as u64).to_le_bytes());
    }
    page[24] = 0b1_0010; // NSFEAT: the atomic and the preferred sizes are valid
    page[30] = 1; // NMIC: shared between controllers
    page[33] = 0b1001; // DLFEAT: deallocated sectors read as zeroes; Write Zeroes can deallocate
    // NAWUN, NAWUPF, NACWU, NABSN, NABSPF, NPWG, NPWA, NPDG, NPDA, NOWS: one block is atomic and efficient.
    for offset in [34, 36, 38, 40, 44, 64, 66, 68, 70, 72] {
        page[offset] = (BLOCK_BYTES / SECTOR_BYTES - 1) as u8;
    }
    page.put(92, NAMESPACE.to_le_bytes()); // ANAGRPID
    page.put(104, id.uuid.0); // NGUID
    page[130] = SECTOR_BYTES.ilog2() as u8; // LBADS of the only format
}
