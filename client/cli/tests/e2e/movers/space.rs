//! Backups, restores and copies on devices that are small or full. `meta/DESIGN.md` has the rules RM1 to RM5.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::wait::wait_until;

use super::in_place::await_unused;
use super::resume::{add_slow_store, await_job, queue};
use super::{MIB, Model};
use crate::support::cluster::{WHOLE_BOUND, ends, json, says};
use crate::support::{cairn, noise, start_with};

/// Starts a cluster whose devices hold about 60 MiB.
fn start() -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:1M"]).device_size("64M");
    start_with(options.args(&["--metas", "1"]))
}

fn await_usage(dev: &Dev, condition: impl Fn(u64) -> bool) {
    let percent = || {
        let status = json(dev, &["status"]);
        Some(status["used_bytes"].as_u64()? * 100 / status["capacity_bytes"].as_u64()?)
    };
    let holds = wait_until(WHOLE_BOUND, || percent().is_some_and(&condition));
    assert!(holds, "{}", ends(dev, 0, "status"));
}

/// Writes `data` at `offset`, and returns the error number.
fn try_write(guest: &mut Connection, offset: usize, data: &[u8]) -> u32 {
    let write = Command::Write { fua: false };
    guest.submit(write, offset as u64, data.len() as u32, data).unwrap();
    guest.poll(WHOLE_BOUND).unwrap().expect("a reply").error
}

#[test]
fn backup_that_fits_only_when_compressed_is_restored_into_the_same_cluster() {
    let dev = &start();
    ends(dev, 0, "volume create vm 64M");
    let mut model = Model::new(&dev.socket(), "vm", 64 * MIB);
    model.bytes = noise(1, 64 * MIB);
    model.bytes.chunks_mut(4096).for_each(|block| block[512..].fill(7));
    let mut guest = model.connect();
    for (number, piece) in model.bytes.chunks(MIB).enumerate() {
        guest.write((number * MIB) as u64, piece);
    }
    drop(guest);
    ends(dev, 0, "backup create vm");
    await_unused(dev, "vm");
    ends(dev, 0, "volume delete vm --now --yes");
    await_usage(dev, |percent| percent == 0);

    ends(dev, 0, "profile create raw --compression off");
    says(
        dev,
        6,
        "backup restore vm@latest vm --profile raw",
        "free space for only",
    );
    ends(dev, 0, "backup restore vm@latest vm");
    model.assert_is("vm");
}

#[test]
fn restore_in_place_that_does_not_fit_is_refused_or_undone_and_leaves_room_for_guests() {
    let dev = &start();
    ends(dev, 0, "volume create vm 32M --compression off");
    let mut model = Model::new(&dev.socket(), "vm", 32 * MIB);
    model.write(0, 32 * MIB);
    ends(dev, 0, "backup create vm");
    // This would fit below 95 %, but not below 89 %.
    model.write(0, 23 * MIB);
    await_usage(dev, |percent| percent < 60);
    ends(dev, 0, "volume create empty 32M");
    says(
        dev,
        6,
        "backup restore vm@latest empty --in-place --yes",
        "free space for only",
    );

    await_unused(dev, "vm");
    says(
        dev,
        6,
        "backup restore vm@latest vm --in-place --yes",
        "no space is left for jobs",
    );
    await_unused(dev, "vm");
    model.assert_is("vm");
    await_usage(dev, |percent| percent < 60);
}

#[test]
fn backup_succeeds_on_full_devices_and_yields_to_a_guest_that_overwrites() {
    let mut dev = start();
    add_slow_store(&mut dev, "slow", "16KiB");
    let dev = &dev;
    // The backup needs several packs, because the store's rate limit does not delay the first.
    ends(dev, 0, "volume create vm 20M --compression off --on-full error");
    let mut model = Model::new(&dev.socket(), "vm", 20 * MIB);
    model.write(0, 20 * MIB);
    ends(dev, 0, "volume create filler 64M --compression off --on-full error");
    let mut filler = Connection::open(&dev.socket(), "filler").unwrap();
    let data = noise(1, MIB / 4);
    let is_full = (0..256).any(|number| try_write(&mut filler, number * data.len(), &data) != 0);
    assert!(is_full);
    drop(filler);
    await_usage(dev, |percent| percent >= 94);

    let mut guest = model.connect();
    guest.read(0, 512);
    let job = queue(dev, "backup create vm --to slow");
    assert_eq!(try_write(&mut guest, 0, &data), 0);
    model.bytes[..data.len()].copy_from_slice(&data);
    await_job(dev, job, |it| it["failure"]["code"] == "no-space");

    ends(dev, 0, "backup create vm --to local");
    await_unused(dev, "filler");
    ends(dev, 0, "volume delete filler --now --yes");
    await_usage(dev, |percent| percent < 40);
    ends(dev, 0, "backup restore vm@latest again --store local");
    model.assert_is("again");
}
