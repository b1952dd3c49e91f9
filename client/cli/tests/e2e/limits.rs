//! Limits and floors of volumes. `cairn-benches limits` measures the rates.

use cairn_testkit::dev::DevOptions;
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::wait::busy_wait_until;

use crate::support::cluster::{WHOLE_BOUND, ends, json, metric, says};
use crate::support::{cairn, start_with};

#[test]
fn iops_limit_applies_to_running_guest_and_reservation_must_fit_device_capacity() {
    let options = DevOptions::new(cairn()).volumes(&["v:64M"]);
    let dev = &start_with(options.args(&["--metas", "1", "--nodes", "1"]));
    let throttled = || metric(dev, "export", "cairn_client_throttled_operations_total");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest.write(0, &[7; 4096]);
    assert_eq!(throttled(), 0.0);

    ends(dev, 0, "profile create slow --replicas 1 --weight 50");
    ends(dev, 0, "volume set v --profile slow");
    says(dev, 0, "volume limit v --iops 1", "1 IOPS, weight 50");
    assert!(busy_wait_until(WHOLE_BOUND, || guest.read(0, 4096) == [7; 4096] && throttled() > 0.0));
    // At this limit the second read would wait for two minutes.
    for _ in 0..2 {
        guest.submit(Command::Read, 0, 32 << 20, &[]).unwrap();
    }
    assert_eq!(guest.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);
    says(dev, 0, "volume limit v --none", "v: weight 50");
    assert_eq!(guest.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);

    let device = || json(dev, &["node", "show", "node-1"])["devices"][0].clone();
    ends(
        dev,
        0,
        &format!("device set {} --iops 1000", device()["uuid"].as_str().unwrap()),
    );
    says(dev, 6, "volume limit v --floor-iops 601", "at most 600");
    says(dev, 2, "volume limit v --burst 10:5s", "requires a sustained limit");
    ends(dev, 0, "profile set slow --floor-iops 400");
    says(dev, 6, "volume create w 1M --profile slow", "at most 200");
    assert_eq!(device()["floor_iops"], 400);
    assert_eq!(json(dev, &["volume", "limit", "v"])["limits"]["floor_iops"], 400);
    guest.write(0, &[8; 4096]);
}
