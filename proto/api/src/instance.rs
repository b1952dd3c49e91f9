//! Instance ids, by which the metadata leader distinguishes a process that has restarted from its twin on a cloned
//! host. A clone copies every file, so the ids come from the running kernel. They are never 0.

use std::fs;
use std::net::SocketAddr;

use cairn_proto::checksum::element_hash;

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn hash(text: &str) -> u64 {
    element_hash(text.bytes().map(u64::from))
}

/// Returns an id that all processes on this machine share until it reboots.
pub fn of_machine() -> u64 {
    hash(&boot_id())
}

/// Returns an id for the process that has bound `address` in this network namespace of this machine. Only one process
/// can do that at a time, so a process with the same id is its successor.
pub fn of_listener(address: SocketAddr) -> u64 {
    let namespace = fs::read_link("/proc/self/ns/net").unwrap_or_default();
    hash(&format!("{} {} {address}", boot_id(), namespace.display()))
}
