//! When a device is full, and what a guest feels then.

use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, json};
use crate::support::{cairn, start_with};

const MIB: u32 = 1 << 20;
const ENOSPC: u32 = 28;

/// Writes until the first error. Returns how many MiB were written.
fn fill(guest: &mut Connection) -> u64 {
    let data = vec![1; MIB as usize];
    let mut results = (0..).map(|mib| (mib, guest.try_write(mib << 20, &data).unwrap()));
    let (written, error) = results.find(|(_, result)| result.is_err()).unwrap();
    assert_eq!(error, Err(ENOSPC));
    written
}

#[test]
fn a_device_refuses_new_data_at_95_percent_of_what_it_reports() {
    for mib in [512, 2048] {
        let options = DevOptions::new(cairn())
            .volumes(&["v:2G"])
            .device_size(&format!("{mib}M"));
        let dev = start_with(options.args(&["--metas", "1", "--nodes", "1"]));
        let mut guest = Connection::open(&dev.socket(), "v").unwrap();
        let written = fill(&mut guest);
        assert!(written * 100 >= mib * 92, "{written} of {mib} MiB");
        let level = || {
            let device = &json(&dev, &["node", "show", "node-1"])["devices"][0];
            device["used_bytes"].as_f64().unwrap() / device["capacity_bytes"].as_f64().unwrap()
        };
        assert!(
            wait_until(WHOLE_BOUND, || (0.948..0.955).contains(&level())),
            "{}",
            level()
        );
        assert!(written * 100 <= mib * 95, "{written} of {mib} MiB");
        println!("{written} of {mib} MiB, level {}", level());
        guest.write(0, &vec![2; 32 * MIB as usize]);
        guest.trim(0, 8 * MIB);
        guest.write(written << 20, &vec![2; 4 * MIB as usize]);
    }
}

/// Writes 8 MiB until that waits, and `status` says so. An export hears of a new setting within seconds.
fn write_until_it_waits(dev: &Dev, guest: &mut Connection, mib: u64) {
    let wait = || json(dev, &["status"])["waits"][0].clone();
    assert!(wait_until(WHOLE_BOUND, || wait().is_null()));
    let data = vec![3; 8 * MIB as usize];
    assert!(wait_until(WHOLE_BOUND, || {
        if guest.under_way() == 0 {
            guest
                .submit(Command::Write { fua: false }, mib << 20, 8 * MIB, &data)
                .unwrap();
        }
        let reply = guest.poll(Duration::from_millis(500)).unwrap();
        reply.inspect(|reply| assert_eq!(reply.error, ENOSPC)).is_none() && wait()["reason"] == "space"
    }));
}

#[test]
fn a_write_waits_for_space_while_its_volume_says_so() {
    let options = DevOptions::new(cairn()).volumes(&["v:128M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", "1"]));
    assert_eq!(
        json(&dev, &["volume", "create", "w", "1M", "--on-full", "wait"])["on_full"],
        "wait"
    );
    let set = |what| assert_eq!(json(&dev, &["volume", "set", "v", "--on-full", what])["on_full"], what);
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    fill(&mut guest);
    set("wait");
    assert!(
        run(&mut dev.cairn(&["volume", "show", "v"]))
            .out
            .contains("writes block")
    );
    write_until_it_waits(&dev, &mut guest, 64);
    guest.submit(Command::Trim, 0, 10 * MIB, &[]).unwrap();
    assert_eq!(
        [(); 2].map(|()| guest.poll(WHOLE_BOUND).unwrap().unwrap().error),
        [0, 0]
    );
    assert!(guest.read(64 << 20, 8 * MIB).iter().all(|byte| *byte == 3));

    // The write of a guest that has died does not keep the next one from making room.
    write_until_it_waits(&dev, &mut guest, 80);
    drop(guest);
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest.trim(10 << 20, MIB);

    write_until_it_waits(&dev, &mut guest, 96);
    set("error");
    assert_eq!(guest.poll(WHOLE_BOUND).unwrap().unwrap().error, ENOSPC);
}
