//! Rules TR1 and TR2: volumes that a platform has deleted block none of its requests.

use std::time::Duration;

use cairn_meta::limits::{ROOM_INTERVAL_MS, SCHEDULE_PAUSE_MS};
use cairn_testkit::dev::Dev;
use cairn_testkit::wait::wait_until;
use tonic::Code::ResourceExhausted;

use super::requests::*;
use super::{Plugin, small_cluster};
use crate::recover::{ask, disk, wait_for};
use crate::support::cluster::{ends, says};

fn names_in_trash(dev: &Dev) -> Vec<String> {
    let list = ask(dev, "trash list");
    let volumes = list["volumes"].as_array().unwrap().iter();
    volumes.map(|it| it["name"].as_str().unwrap().into()).collect()
}

#[test]
fn deleted_claims_are_purged_from_trash_to_free_quota_for_new_ones() {
    let dev = small_cluster();
    ends(&dev, 0, "tenant create alpha --provisioned 16M");
    let csi = Plugin::controller(&dev, "csi", &["--tenant", "alpha"], &[]);
    let [_, first, second, third] = ["manual", "first", "second", "third"].map(|name| csi.made(&create(name)));
    ends(&dev, 0, "volume delete alpha/manual --yes");
    for id in [first, second, third] {
        csi.twice(&delete(&id));
    }
    let too_large = create("large").but(|it| it.capacity_range = range(16 * MIB, 0));
    csi.refuses(&too_large, ResourceExhausted, "storage administrator");
    assert_eq!(names_in_trash(&dev).len(), 4);

    let new = csi.made(&create("new"));
    assert_eq!(names_in_trash(&dev), ["alpha/manual", "alpha/second", "alpha/third"]);
    says(&dev, 0, "events", "needed its resources");
    csi.twice(&expand(&new, 8 * MIB));
    assert_eq!(names_in_trash(&dev), ["alpha/manual", "alpha/third"]);
    csi.refuses(&expand(&new, 16 * MIB), ResourceExhausted, "quota");
    assert_eq!(names_in_trash(&dev), ["alpha/manual", "alpha/third"]);
}

/// The purge of the first clone removes the hidden snapshot that the second would have shared.
#[test]
fn deleted_clones_are_purged_to_free_volume_and_snapshot_quota() {
    let dev = small_cluster();
    ends(&dev, 0, "tenant create alpha --volumes 2 --snapshots 1");
    let csi = Plugin::controller(&dev, "csi", &["--tenant", "alpha"], &[]);
    let source = csi.made(&create("source"));
    for name in ["first", "second"] {
        csi.twice(&delete(&csi.made(&clone(name, &source))));
    }
    csi.taken("s", &source);
    assert!(names_in_trash(&dev).is_empty());
}

#[test]
fn deleted_claims_are_purged_to_stay_within_the_overcommit_limit() {
    let dev = small_cluster();
    ends(&dev, 0, "setting set on-overcommit refuse");
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    // Two responses may differ, because each report of a device updates the pool's capacity.
    let capacity = csi.send(&cairn_csi::v1::GetCapacityRequest::default()).unwrap();
    let size = capacity.maximum_volume_size.unwrap() / 3 * 2;
    let large = |name| create(name).but(|it| it.capacity_range = range(size, 0));
    let first = csi.made(&large("first"));
    csi.refuses(&large("second"), ResourceExhausted, "overcommit");
    csi.twice(&delete(&first));
    csi.made(&large("second"));
}

#[test]
fn volume_can_be_cloned_more_often_than_its_snapshot_limit() {
    let dev = small_cluster();
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    let source = csi.made(&create("source"));
    let mut guest = disk(&dev, "source");
    for round in 0..=u8::MAX {
        guest.write(0, &[round; 4096]);
        let made = csi.send(&clone(&format!("clone-{round}"), &source));
        let made = made.unwrap_or_else(|status| panic!("round {round}: {status}"));
        csi.send(&delete(&made.volume.unwrap().volume_id)).unwrap();
    }
    csi.taken("s", &source);
    let trash = names_in_trash(&dev);
    assert_eq!((trash.len(), trash[0].as_str()), (239, "clone-17"));
}

#[test]
fn scheduled_snapshot_evicts_deleted_clone() {
    let dev = small_cluster();
    ends(&dev, 0, "tenant create alpha --snapshots 1");
    let csi = Plugin::controller(&dev, "csi", &["--tenant", "alpha"], &[]);
    let source = csi.made(&create("source"));
    csi.twice(&delete(&csi.made(&clone("clone", &source))));
    ends(&dev, 0, "schedule set often --volume alpha/source --every 1m --keep 1");
    // The first attempt fails and causes the purge. The second follows after a pause.
    let is_taken = || ask(&dev, "snapshot list alpha/source")["snapshots"][0]["schedule"] == "often";
    assert!(wait_until(Duration::from_millis(3 * SCHEDULE_PAUSE_MS), is_taken));
}

#[test]
fn deleted_claims_of_tenant_over_quota_are_purged_if_purge_when_full_is_on() {
    let dev = small_cluster();
    ends(&dev, 0, "tenant create alpha --used 2M");
    let csi = Plugin::controller(&dev, "csi", &["--tenant", "alpha"], &[]);
    let await_full = |is_full: bool| {
        let has_state = || ask(&dev, "tenant show alpha")["full"] == is_full;
        assert!(
            wait_until(Duration::from_millis(3 * ROOM_INTERVAL_MS), has_state),
            "{is_full}"
        );
    };
    let [empty, filled] = ["empty", "filled"].map(|name| csi.made(&create(name)));
    disk(&dev, "alpha/filled").write(0, &vec![1; 3 << 20]);
    await_full(true);
    wait_for(&dev, "volume show alpha/filled", |it| it["attachment"].is_null());
    for id in [empty, filled] {
        csi.twice(&delete(&id));
    }
    ends(&dev, 0, "setting set purge-when-full on");
    await_full(false);
    assert_eq!(names_in_trash(&dev), ["alpha/empty"]);
}
