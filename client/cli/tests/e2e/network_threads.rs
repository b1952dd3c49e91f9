//! Network threads serve the connections of an export and of its nodes while a guest's queue is deep, and only then.

use std::collections::BTreeMap;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::wait::busy_wait_until;
use cairn_wire::network_threads::NETWORK_THREADS_VARIABLE;

use crate::recover::{ask, recover, wait_heard};
use crate::support::cluster::{WHOLE_BOUND, metric, wait_healthy};
use crate::support::{cairn, cluster_dir, noise};

const DEPTH: u64 = 64;
const BLOCK_BYTES: u32 = 4096;
const ENOSPC: u32 = 28;
const PARTS: [&str; 4] = ["export", "node-1", "node-2", "node-3"];

/// A guest that rewrites every other one of its first blocks, with a new content in each round.
struct Guest {
    nbd: Connection,
    round: u64,
}

impl Guest {
    fn offset_of(index: u64) -> u64 {
        2 * index * u64::from(BLOCK_BYTES)
    }

    fn content_of(&self, index: u64) -> Vec<u8> {
        (self.round * DEPTH + index)
            .to_le_bytes()
            .repeat(BLOCK_BYTES as usize / 8)
    }

    fn submit_writes(&mut self) {
        self.round += 1;
        for index in 0..DEPTH {
            let (write, data) = (Command::Write { fua: false }, self.content_of(index));
            self.nbd
                .submit(write, Guest::offset_of(index), BLOCK_BYTES, &data)
                .unwrap();
        }
    }

    /// Waits for the submitted writes, and then reads all their blocks back at once.
    fn verify(&mut self) {
        while self.nbd.under_way() > 0 {
            assert_eq!(self.nbd.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);
        }
        let mut indexes = BTreeMap::new();
        for index in 0..DEPTH {
            let handle = self
                .nbd
                .submit(Command::Read, Guest::offset_of(index), BLOCK_BYTES, &[]);
            indexes.insert(handle.unwrap(), index);
        }
        while self.nbd.under_way() > 0 {
            let reply = self.nbd.poll(WHOLE_BOUND).unwrap().unwrap();
            let index = indexes[&reply.handle];
            assert!(
                reply.data == self.content_of(index),
                "block {index} of round {}",
                self.round
            );
        }
    }

    /// Writes and verifies until network threads serve a connection in each of `parts`.
    fn load_until_lent(&mut self, dev: &Dev, parts: &[&str]) {
        let is_lent = || {
            self.submit_writes();
            self.verify();
            parts.iter().all(|part| lent_connections(dev, part) > 0.0)
        };
        assert!(busy_wait_until(WHOLE_BOUND, is_lent), "{parts:?}");
    }
}

fn lent_connections(dev: &Dev, part: &str) -> f64 {
    match part {
        "export" => metric(dev, part, "cairn_client_network_thread_connections"),
        _ => metric(dev, part, "cairn_node_network_thread_connections"),
    }
}

/// Starts a cluster with forced network threads, and connects a guest to its volume `demo`.
fn start(options: DevOptions) -> (Dev, Guest) {
    let mut options = options.local_tls(true);
    options.env.push((NETWORK_THREADS_VARIABLE, "2".to_string()));
    let options = options.args(&["--metas", "1", "--export-threads", "1"]);
    let dev = Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"));
    let nbd = Connection::open(&dev.socket(), "demo").unwrap();
    (dev, Guest { nbd, round: 0 })
}

#[test]
fn deep_queue_survives_a_node_on_network_threads_and_a_shallow_one_leaves_them() {
    let (mut dev, mut guest) = start(DevOptions::new(cairn()).volumes(&["demo:64M"]));
    guest.load_until_lent(&dev, &PARTS);

    guest.submit_writes();
    let line = dev.kill("node-3");
    guest.verify();
    guest.load_until_lent(&dev, &PARTS[..3]);
    dev.restart("node-3", &line);
    wait_healthy(&dev);
    guest.load_until_lent(&dev, &PARTS);
    assert!(metric(&dev, "export", "cairn_client_network_thread_bytes_total") > 0.0);

    let is_returned = || {
        for index in 0..DEPTH {
            assert!(guest.nbd.read(Guest::offset_of(index), BLOCK_BYTES) == guest.content_of(index));
        }
        PARTS.iter().all(|part| lent_connections(&dev, part) == 0.0)
    };
    assert!(busy_wait_until(WHOLE_BOUND, is_returned));
}

#[test]
fn deep_queue_on_network_threads_meets_full_devices_and_still_overwrites() {
    let options = DevOptions::new(cairn()).volumes(&["demo:256M"]).device_size("64M");
    let (dev, mut guest) = start(options);
    ask(&dev, "volume set demo --compression off");
    guest.load_until_lent(&dev, &PARTS);

    // These writes are short, so they don't take the bulk lane.
    let (data, mut offset) = (noise(1, 8 * BLOCK_BYTES as usize), Guest::offset_of(DEPTH));
    let (mut stored, mut refused) = (Vec::new(), 0);
    while refused == 0 {
        let mut offsets = BTreeMap::new();
        for _ in 0..DEPTH {
            let write = Command::Write { fua: false };
            offsets.insert(
                guest.nbd.submit(write, offset, data.len() as u32, &data).unwrap(),
                offset,
            );
            offset += data.len() as u64;
        }
        // A refused write waits for the metadata servers' forecast of space before it fails. A guest that sent nothing
        // in that time would have a shallow queue (rule NW2), so this one goes on overwriting.
        while !offsets.is_empty() {
            if guest.nbd.under_way() == offsets.len() {
                guest.submit_writes();
            }
            let reply = guest.nbd.poll(WHOLE_BOUND).unwrap().unwrap();
            match (offsets.remove(&reply.handle), reply.error) {
                (Some(offset), 0) => stored.push(offset),
                (Some(_), ENOSPC) => refused += 1,
                (None, 0) => {}
                (offset, error) => panic!("error {error} of the write at {offset:?}, where `None` is an overwrite"),
            }
        }
        guest.verify();
    }
    assert!(lent_connections(&dev, "export") > 0.0);
    guest.load_until_lent(&dev, &PARTS);
    for offset in stored {
        assert!(guest.nbd.read(offset, data.len() as u32) == data, "at {offset}");
    }
}

#[test]
fn deep_queue_on_network_threads_continues_through_a_recovery_of_the_metadata() {
    let (mut dev, mut guest) = start(DevOptions::new(cairn()).volumes(&["demo:64M"]));
    guest.load_until_lent(&dev, &PARTS);
    guest.submit_writes();
    recover(&mut dev, "");
    guest.verify();
    wait_heard(&dev, 3);
    guest.load_until_lent(&dev, &PARTS);
    guest.submit_writes();
    ask(&dev, "meta recover finish");
    guest.verify();
    guest.load_until_lent(&dev, &PARTS);
}
