//! Devices that have dropped their replicas while the volume is attached.

use super::*;

impl Bench {
    fn drop_replica(&mut self, number: u8) {
        let node = self.nodes.get_mut(&device(number)).unwrap();
        node.blocks.clear();
        node.dropped = true;
    }
}

#[test]
fn reads_and_writes_of_a_deleted_volume_fail_with_gone() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.unknown = true;
    (1..=3).for_each(|number| bench.drop_replica(number));
    bench.read(2, 0);
    bench.write(3, 4096);
    bench.pass(Duration::from_secs(2));
    for op in [OpId(2), OpId(3)] {
        let reply = &bench.replies[&op];
        assert!(matches!(reply, Err(VolumeError::Gone(_))), "{op:?}: {reply:?}");
    }
    assert!(matches!(
        bench.core.status(V).unwrap().attachment,
        AttachmentPhase::Gone(_)
    ));
}

#[test]
fn volume_deleted_during_guest_pause_and_node_restart_is_not_served_empty() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.unknown = true;
    for number in 1..=3 {
        bench.drop_replica(number);
        bench.lose(device(number));
    }
    bench.pass(Duration::from_secs(10));
    bench.read(2, 0);
    bench.write(3, 4096);
    for op in [OpId(2), OpId(3)] {
        let reply = &bench.replies[&op];
        assert!(matches!(reply, Err(VolumeError::Gone(_))), "{op:?}: {reply:?}");
    }
}

#[test]
fn volume_deleted_between_the_grant_and_the_first_join_is_not_served_empty() {
    let mut bench = Bench::new();
    // An earlier holder has written the volume.
    bench.generation = 1;
    bench.refuse = true;
    bench.read(1, 0);
    assert_eq!(bench.generation, 2);
    bench.unknown = true;
    (1..=3).for_each(|number| bench.drop_replica(number));
    bench.refuse = false;
    bench.pass(Duration::from_secs(10));
    let reply = &bench.replies[&OpId(1)];
    assert!(matches!(reply, Err(VolumeError::Gone(_))), "{reply:?}");
}

#[test]
fn replica_is_recreated_once_meta_confirms_volume_exists() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.meta_down = true;
    bench.drop_replica(3);
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok(), "two replicas are enough");
    bench.pass(Duration::from_secs(10));
    assert!(bench.nodes[&device(3)].dropped, "meta may have deleted the volume");
    bench.read(3, 0);
    assert!(bench.replies[&OpId(3)].is_ok(), "it is served by the others");
    bench.meta_down = false;
    bench.pass(Duration::from_secs(10));
    assert!(!bench.nodes[&device(3)].dropped);
    let groups = bench.core.status(V).unwrap().groups;
    assert!(
        groups
            .iter()
            .flat_map(|group| &group.members)
            .all(|member| member.complete)
    );
}

#[test]
fn held_responses_do_not_wait_for_the_refresh_interval() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    // The second loss follows the refresh for the first one closely.
    for (op, number) in [(2, 3), (3, 2)] {
        bench.drop_replica(number);
        bench.write(op, 0);
        let refreshes = |bench: &Bench| bench.asked.iter().filter(|call| **call == MetaCall::Refresh).count();
        bench.pass(CoreLimits::DEFAULT.refresh_interval / 8);
        assert_eq!(refreshes(&bench) as u64, op - 1);
    }
}

#[test]
fn volume_unknown_to_meta_but_present_on_devices_is_still_served() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.unknown = true;
    bench.lose(device(3));
    bench.pass(Duration::from_secs(10));
    assert!(bench.asked.contains(&MetaCall::Refresh));
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok());
}
