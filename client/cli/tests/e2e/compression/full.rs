//! A guest overwrites compressed data with random bytes until the devices are full.

use std::time::Duration;

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::wait::{busy_wait_until, wait_until};

use super::{MIB, half, number, start};
use crate::balance::grow;
use crate::recover::{ask, disk, wait_for};
use crate::support::cluster::{WHOLE_BOUND, ends};
use crate::support::noise;
use crate::support::runbook::Runbook;

const ENOSPC: u32 = 28;
/// More than a device of 64 MiB holds without compression.
const DATA_MIB: usize = 72;
/// The data is spread over several groups, so that a new node can take a part of it.
const GROUPS: usize = 12;

/// A guest that overwrites its data MiB by MiB, and knows what each must hold.
struct Overwriter<'a> {
    dev: &'a Dev,
    disk: Connection,
    expected: Vec<Vec<u8>>,
    /// The first MiB that has not been overwritten.
    next: usize,
    /// Whether the volume has `--on-full wait`.
    waits: bool,
}

fn offset(mib: usize) -> u64 {
    ((mib % GROUPS * 64 + mib / GROUPS) * MIB) as u64
}

impl Overwriter<'_> {
    /// Sends the next write, unless it is in flight. Returns its error number if it completes soon.
    fn step(&mut self) -> Option<u32> {
        let data = noise(1000 + self.next as u64, MIB);
        if self.disk.under_way() == 0 {
            self.disk
                .submit(Command::Write { fua: false }, offset(self.next), MIB as u32, &data)
                .unwrap();
        }
        let error = self.disk.poll(Duration::from_millis(500)).unwrap()?.error;
        assert!(error == 0 || (error == ENOSPC && !self.waits), "error {error}");
        if error == 0 {
            self.expected[self.next] = data;
            self.next += 1;
        }
        Some(error)
    }

    #[track_caller]
    fn write_until_full(&mut self) {
        let is_stopped = busy_wait_until(WHOLE_BOUND, || match self.step() {
            Some(error) => error == ENOSPC,
            None => self.waits && ask(self.dev, "status")["waits"][0]["reason"] == "space",
        });
        assert!(is_stopped, "{}", ends(self.dev, 0, "status"));
        let _ = Runbook::of(self.dev).sees("pool-full");
    }

    #[track_caller]
    fn write_up_to(&mut self, mib: usize) {
        let has_arrived = busy_wait_until(WHOLE_BOUND, || self.step() == Some(0) && self.next == mib);
        assert!(has_arrived, "at MiB {}: {}", self.next, ends(self.dev, 0, "status"));
    }

    #[track_caller]
    fn verify(&mut self) {
        for (mib, expected) in self.expected.iter().enumerate() {
            assert!(
                self.disk.read(offset(mib), MIB as u32) == *expected,
                "MiB {mib} differs"
            );
        }
    }

    /// Discards the first MiBs, and waits until that has let the stopped write succeed.
    fn discard(&mut self, count: usize) {
        let is_writing = self.disk.under_way() > 0;
        for mib in 0..count {
            self.disk.submit(Command::Trim, offset(mib), MIB as u32, &[]).unwrap();
            self.expected[mib].fill(0);
        }
        for _ in 0..count + usize::from(is_writing) {
            assert_eq!(self.disk.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);
        }
        self.write_up_to(self.next + 1);
        assert!(wait_until(WHOLE_BOUND, || ask(self.dev, "status")["waits"][0].is_null()));
    }
}

fn overwrite_until_full(on_full: &str) {
    let dev = &start("1", "3", "64M");
    ask(
        dev,
        &format!("volume create v {}M --group-size 64M --on-full {on_full}", GROUPS * 64),
    );
    let mut guest = Overwriter {
        dev,
        disk: disk(dev, "v"),
        expected: Vec::from_iter((0..DATA_MIB).map(|mib| half(mib as u64, 1))),
        next: 0,
        waits: on_full == "wait",
    };
    // These writes succeed only because the devices compress when they run out of space.
    for (mib, data) in guest.expected.iter().enumerate() {
        guest.disk.write(offset(mib), data);
    }
    wait_for(dev, "status", |it| it["groups_degraded"] == 0);
    ask(dev, "volume compact v");
    let warning = Runbook::of(dev).sees("no-overwrite-room");
    assert!(number(dev, "status", "/pools/0/uncompressed_used_bytes") > number(dev, "status", "/capacity_bytes"));

    guest.write_until_full();
    println!("full after {} of {DATA_MIB} MiB", guest.next);
    if !guest.waits {
        guest.verify();
    }
    guest.discard(6);
    guest.verify();
    guest.write_until_full();
    warning.follow(|| grow(dev, 4, "256M"));
    guest.write_up_to(DATA_MIB);
    guest.verify();
}

#[test]
fn overwrites_fail_until_a_discard_or_a_new_node_makes_room() {
    overwrite_until_full("error");
}

#[test]
fn overwrites_wait_until_a_discard_or_a_new_node_makes_room() {
    overwrite_until_full("wait");
}
