//! The log pages. Each function returns a page without its trailing zeroes.

use std::net::SocketAddr;

use cairn_proto::ids::DiskUuid;

use super::command::{Fields, NAMESPACE, admin, nvm};
use super::identify::FIRMWARE;
use super::limits::QUEUE_DEPTH_MAX;

pub(super) const ERRORS: u8 = 0x01;
pub(super) const HEALTH: u8 = 0x02;
pub(super) const FIRMWARE_SLOTS: u8 = 0x03;
pub(super) const CHANGED_NAMESPACES: u8 = 0x04;
pub(super) const EFFECTS: u8 = 0x05;
pub(super) const ANA: u8 = 0x0c;
pub(super) const DISCOVERY: u8 = 0x70;

/// Size of the discovery log's header, and of each of its entries.
const DISCOVERY_RECORD_BYTES: usize = 1024;

/// One path of a volume, as the discovery log lists it.
#[derive(Clone, Copy, Debug)]
pub struct DiscoveryEntry {
    /// The volume.
    pub namespace: DiskUuid,
    /// The address of the path's export.
    pub address: SocketAddr,
    /// The number of that export.
    pub port_id: u16,
}

/// A controller's counters for its health log.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) reads: u64,
    pub(super) writes: u64,
}

pub(super) fn health(usage: &Usage) -> Vec<u8> {
    const DATA_UNIT_BYTES: u64 = 512_000;
    let mut page = vec![0; 96];
    // Monitoring tools take an available spare of 0 % for a worn-out drive.
    page[3] = 100;
    page.put(32, usage.read_bytes.div_ceil(DATA_UNIT_BYTES).to_le_bytes());
    page.put(48, usage.written_bytes.div_ceil(DATA_UNIT_BYTES).to_le_bytes());
    page.put(64, usage.reads.to_le_bytes());
    page.put(80, usage.writes.to_le_bytes());
    page
}

pub(super) fn firmware_slots() -> Vec<u8> {
    [&1u64.to_le_bytes(), FIRMWARE.as_bytes()].concat()
}

pub(super) fn effects() -> Vec<u8> {
    use admin::{ABORT, ASYNC_EVENT, GET_FEATURES, GET_LOG_PAGE, IDENTIFY, KEEP_ALIVE, SET_FEATURES};
    const SUPPORTED: u8 = 1;
    const CHANGES_DATA: u8 = 2;
    let mut page = vec![0; 2048];
    for opcode in [
        GET_LOG_PAGE,
        IDENTIFY,
        ABORT,
        SET_FEATURES,
        GET_FEATURES,
        ASYNC_EVENT,
        KEEP_ALIVE,
    ] {
        page[4 * usize::from(opcode)] = SUPPORTED;
    }
    for opcode in [nvm::FLUSH, nvm::READ, nvm::COMPARE] {
        page[1024 + 4 * usize::from(opcode)] = SUPPORTED;
    }
    for opcode in [nvm::WRITE, nvm::WRITE_ZEROES, nvm::DATASET_MANAGEMENT] {
        page[1024 + 4 * usize::from(opcode)] = SUPPORTED | CHANGES_DATA;
    }
    page
}

/// Returns the log of Asymmetric Namespace Access. `changes` counts the notices about it.
pub(super) fn ana(is_optimized: bool, changes: u64, lists_namespaces: bool) -> Vec<u8> {
    let mut page = vec![0; 52];
    page.put(0, changes.to_le_bytes());
    page[8] = 1; // The number of groups
    page.put(16, NAMESPACE.to_le_bytes());
    page.put(24, (changes + 1).to_le_bytes());
    page[32] = if is_optimized { 1 } else { 2 };
    if lists_namespaces {
        page[20] = 1;
        page.put(48, NAMESPACE.to_le_bytes());
    }
    page
}

/// Returns the discovery log from `offset` on, at least `length` bytes unless it ends earlier. The whole log may have
/// megabytes, so only the needed records are built.
pub(super) fn discovery(entries: &[DiscoveryEntry], offset: usize, length: usize) -> Vec<u8> {
    let skipped = offset % DISCOVERY_RECORD_BYTES;
    let records = (offset / DISCOVERY_RECORD_BYTES..=entries.len()).take(length / DISCOVERY_RECORD_BYTES + 2);
    let record = |index: usize| match index.checked_sub(1) {
        Some(index) => discovery_record(&entries[index]),
        None => {
            let mut header = [0; DISCOVERY_RECORD_BYTES];
            // GENCTR must differ when the content does, also between two controllers.
            let digest = |sum, it: &DiscoveryEntry| crc32c::crc32c_append(sum ^ u32::from(it.port_id), &it.namespace.0);
            header.put(0, entries.iter().fold(1, digest).to_le_bytes());
            header.put(8, (entries.len() as u64).to_le_bytes());
            header
        }
    };
    let mut bytes = Vec::from_iter(records.map(record)).into_flattened();
    bytes.drain(..skipped.min(bytes.len()));
    bytes
}

fn discovery_record(entry: &DiscoveryEntry) -> [u8; DISCOVERY_RECORD_BYTES] {
    let mut record = [0; DISCOVERY_RECORD_BYTES];
    record[0] = 3; // TRTYPE: TCP
    record[1] = if entry.address.is_ipv4() { 1 } else { 2 }; // ADRFAM
    record[2] = 2; // SUBTYPE: an NVM subsystem
    record.put(4, entry.port_id.to_le_bytes());
    record.put(6, u16::MAX.to_le_bytes()); // CNTLID: any
    record.put(8, QUEUE_DEPTH_MAX.to_le_bytes()); // ASQSZ
    record.put(32, entry.address.port().to_string());
    record.put(256, entry.namespace.subsystem_nqn());
    record.put(512, entry.address.ip().to_string());
    record
}
