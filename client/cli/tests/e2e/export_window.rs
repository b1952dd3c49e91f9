//! The window that the loud volumes of an export share beside a quiet one. `cairn-benches model` measures the rates.

use cairn_client::volume::limits::QUIET_HOLD;
use cairn_testkit::nbd::Connection;
use cairn_testkit::wait::{busy_wait_until, wait_until};

use crate::support::cluster::{WHOLE_BOUND, metric};
use crate::support::start;

const REQUEST_BYTES: u32 = 4 << 20;

#[test]
fn heavy_volume_is_throttled_only_while_a_light_volume_is_active_on_another_thread() {
    let dev = &start(&["loud:8M", "quiet:8M"]);
    let waits = || metric(dev, "export", "cairn_client_window_waits_total");
    let mut loud = Connection::open(&dev.socket(), "loud").unwrap();
    let mut quiet = Connection::open(&dev.socket(), "quiet").unwrap();
    let pattern = |round: u32| Vec::from_iter((0..REQUEST_BYTES).map(|at| (at / 509 + round) as u8));

    // `cairn dev` has just read each volume to see that it is ready, so `quiet` still counts as active.
    std::thread::sleep(QUIET_HOLD);
    let first = pattern(0);
    for _ in 0..2 {
        loud.write(0, &[1; 4096]);
        loud.write(512, &first);
    }
    let operations = || metric(dev, "export", "cairn_client_thread_operations_total");
    assert!(wait_until(WHOLE_BOUND, || operations() >= 4.0));
    assert_eq!(waits(), 0.0, "a lone volume has waited");

    quiet.write(0, &[2; 4096]);
    let mut round = 0;
    let has_waited = busy_wait_until(WHOLE_BOUND, || {
        round += 1;
        let data = pattern(round);
        assert_eq!(quiet.read(0, 4096), [2; 4096]);
        loud.write(512, &data);
        assert_eq!(quiet.read(0, 4096), [2; 4096]);
        assert!(loud.read(512, REQUEST_BYTES) == data, "round {round} has other data");
        waits() > 0.0
    });
    assert!(has_waited);
}
