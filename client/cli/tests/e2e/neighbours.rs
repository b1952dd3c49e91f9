//! A quiet guest beside another volume's long writes on the same device.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::scrape;
use cairn_testkit::wait::{busy_wait_until, wait_until};

use crate::support::cluster::{WHOLE_BOUND, json, says};
use crate::support::{cairn, start_with};

/// Imports `image` as new volumes until a part of one was staged and sliced. Returns the name of the last one.
fn import_until_staged(dev: &Dev, image: &str) -> Option<String> {
    (0..10).map(|number| format!("loud-{number}")).find(|name| {
        run(&mut dev.cairn(&["volume", "import", image, name, "--replicas", "1"])).expect_success();
        wait_until(WHOLE_BOUND / 20, || {
            let metrics = dev.metrics("node-1").unwrap_or_default();
            ["cairn_node_staged_bytes_total", "cairn_node_sliced_operations_total"]
                .iter()
                .all(|metric| scrape::sum(&metrics, metric, "") > 0.0)
        })
    })
}

#[test]
fn large_writes_are_split_while_a_light_guest_is_active_and_survive_crash() {
    let dev = start_with(DevOptions::new(cairn()).args(&["--metas", "1", "--nodes", "1"]));
    let image = dev.path().join("image.raw");
    let content = Vec::from_iter((0..2u32 << 20).flat_map(|number| (number + 1).to_le_bytes()));
    fs::write(&image, &content).unwrap();
    let mut quiet = Connection::open(&dev.socket(), "demo").unwrap();
    let is_done = AtomicBool::new(false);
    let imported = std::thread::scope(|scope| {
        scope.spawn(|| {
            let ended = busy_wait_until(WHOLE_BOUND, || {
                for byte in 1..20 {
                    quiet.write(0, &[byte; 4096]);
                    assert_eq!(quiet.read(0, 4096), [byte; 4096]);
                }
                is_done.load(Ordering::Relaxed)
            });
            assert!(ended, "the imports have not ended");
        });
        let imported = import_until_staged(&dev, image.to_str().unwrap());
        is_done.store(true, Ordering::Relaxed);
        imported
    });
    let loud = imported.expect("nothing was staged and sliced");
    drop(quiet);

    let device = || json(&dev, &["device", "list"])["devices"][0].clone();
    assert!(wait_until(WHOLE_BOUND, || device()["performance"]["flush_us"].is_number()));
    says(
        &dev,
        0,
        &format!("device show {}", device()["uuid"].as_str().unwrap()),
        "µs",
    );

    let dev = dev.kill_all_and_start_again().unwrap();
    let mut guest = Connection::open(&dev.socket(), &loud).unwrap();
    for (offset, expected) in (0..).step_by(1 << 20).zip(content.chunks(1 << 20)) {
        assert!(guest.read(offset, 1 << 20) == expected, "at {offset}");
    }
}
