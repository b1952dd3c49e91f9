//! Dropped replicas, and floors under tombstones.

use cairn_proto::block::{BlockState, Content};
use cairn_proto::checksum::range_checksums;
use cairn_proto::disk::DiskOp;
use cairn_proto::ids::{ChunkIndex, Epoch, GroupId, GroupIndex, Layer};
use cairn_proto::message::WritePurpose;

use super::rig::*;
use crate::store::api::{StoreError, StoreReply, StoreRequest, WriteContent};
use crate::store::index::leaf::LeafState;
use crate::store::{StoreLimits, StoreState};
use crate::testing::Fault;

fn is_durable(reply: &StoreReply) -> bool {
    matches!(reply, StoreReply::Durable { .. })
}

fn write_to(group: GroupId, chunk: u32, start: u32, blocks: u32, seq: u64) -> StoreRequest {
    let range = range(chunk, start, blocks);
    let bytes = contents(range, version(seq));
    StoreRequest::Write {
        group,
        layer: Layer(0),
        range,
        version: version(seq),
        content: WriteContent::Data {
            checksums: range_checksums(group.volume, range, &bytes),
            bytes,
        },
        purpose: WritePurpose::Guest,
    }
}

fn states(reply: StoreReply) -> Vec<BlockState> {
    match reply {
        StoreReply::Read { blocks, .. } => blocks,
        other => panic!("{other:?}"),
    }
}

const OTHER: GroupId = GroupId {
    volume: GROUP.volume,
    index: GroupIndex(2),
};

/// Two replicas with blocks on many pages, most of which are not in memory.
fn two_replicas(blocks: u64) -> Rig {
    let mut rig = Rig::new(blocks, StoreLimits::tiny(), 1);
    rig.create();
    rig.call(StoreRequest::CreateReplica {
        group: OTHER,
        role: 1,
        epoch: Epoch(1),
        config: Default::default(),
    });
    for page in 0..24 {
        for group in [GROUP, OTHER] {
            let reply = rig.call(write_to(group, page % 2 + page / 6 * 2, page * 256, 3, 1));
            assert!(is_durable(&reply), "{reply:?}");
        }
    }
    assert_eq!(rig.store.space().data, 2 * 72);
    rig
}

#[test]
fn dropped_replica_disappears_immediately_and_space_is_reclaimed_in_background() {
    let mut rig = two_replicas(2048);
    let loads = rig.store.counters().index_loads;
    let drop = rig.submit(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    while !rig.replies.contains_key(&drop) {
        assert!(rig.step());
    }
    assert_eq!(rig.store.counters().index_loads, loads, "nothing was loaded for it");
    assert_eq!(rig.store.replica_of(GROUP), None);
    assert_eq!(rig.store.reclaiming().collect::<Vec<_>>(), [GROUP]);
    let read = rig.submit(read_request(0, 0, 1));
    let reply = rig.replies.remove(&read).unwrap();
    assert!(matches!(reply, StoreReply::Failed(StoreError::NoReplica)));
    assert!(rig.store.space().data > 72, "most of it is there yet");
    rig.settle();
    assert_eq!(rig.store.reclaiming().count(), 0);
    assert_eq!(rig.store.space().data, 72);
    rig.store.check_invariants();
}

#[test]
fn new_replica_waits_for_old_space_to_be_freed_and_inherits_no_data() {
    let mut rig = two_replicas(2048);
    rig.submit(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    let create = StoreRequest::CreateReplica {
        group: GROUP,
        role: 2,
        epoch: Epoch(1),
        config: Default::default(),
    };
    let early = rig.submit(create.clone());
    while !rig.replies.contains_key(&early) {
        assert!(rig.step());
    }
    assert!(matches!(
        rig.replies[&early],
        StoreReply::Failed(StoreError::Reclaiming)
    ));
    assert!(rig.store.space().data > 72, "who asks is not kept waiting for it");
    rig.settle();
    assert!(is_durable(&rig.call(create)));
    rig.call(write_to(OTHER, 9, 0, 1, 1));
    assert_eq!(rig.store.space().data, 73);
    assert_eq!(rig.store.usage(GROUP)[0].new, 0);
    let states = states(rig.call(read_request(0, 0, 256)));
    assert!(states.iter().all(|state| *state == BlockState::ABSENT));
    rig.store.check_invariants();
}

#[test]
fn dropped_replica_space_is_reclaimed_after_any_power_cut() {
    let steps = {
        let mut rig = two_replicas(1024);
        rig.submit(StoreRequest::DropReplica {
            group: GROUP,
            epoch: Epoch(1),
        });
        (0..).take_while(|_| rig.step()).count()
    };
    assert!(steps > 30, "{steps} operations");
    let before = two_replicas(1024);
    for cut in 0..steps {
        let mut rig = Rig::opening(before.device.clone(), StoreLimits::tiny(), cut as u64);
        rig.settle();
        let drop = rig.submit(StoreRequest::DropReplica {
            group: GROUP,
            epoch: Epoch(1),
        });
        for _ in 0..cut {
            rig.step();
        }
        let durable = rig.replies.contains_key(&drop);
        let mut rig = rig.reopen(true);
        rig.settle();
        assert_eq!(rig.store.state(), StoreState::Open, "cut {cut}");
        if rig.store.replica_of(GROUP).is_none() {
            assert_eq!(rig.store.space().data, 72, "cut {cut}");
            assert_eq!(rig.store.reclaiming().count(), 0, "cut {cut}");
        } else {
            assert!(!durable, "cut {cut}: it was acknowledged");
            assert_eq!(rig.store.space().data, 144, "cut {cut}");
        }
        rig.store.check_invariants();
        assert_eq!(rig.store.replica_of(OTHER).unwrap().blocks_used, 72, "cut {cut}");
    }
}

#[test]
fn a_page_that_can_not_be_read_does_not_stop_a_drop() {
    let mut rig = two_replicas(2048);
    rig.submit(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    let home_of_a_page = |op: &DiskOp| matches!(op, DiskOp::Read { at, .. } if at.0 % 3 == 0);
    while rig.step_with(|op| home_of_a_page(op).then(Fault::default)) {}
    // A leaf that can't be read may be readable later; a new replica is refused until then, and whoever asks has it
    // tried.
    let create = StoreRequest::CreateReplica {
        group: GROUP,
        role: 1,
        epoch: Epoch(1),
        config: Default::default(),
    };
    assert!((0..2).any(|_| is_durable(&rig.call(create.clone()))));
    assert!(rig.store.replica_of(GROUP).is_some());
    assert_eq!(rig.store.reclaiming().count(), 0);
    let states = states(rig.call(read_request(0, 0, 256)));
    assert!(states.iter().all(|state| *state == BlockState::ABSENT));
}

#[test]
fn unreadable_index_leaf_does_not_block_dropping_another_replica() {
    let mut rig = two_replicas(2048).reopen(true);
    rig.settle();
    let index = &rig.store.engine().expect("it is open").cx.index;
    let bad = index.leaves().iter().find_map(|(from, leaf)| match leaf.state {
        LeafState::OnDisk(home) if index.leaf_end(*from)?.group == GROUP => Some(home.place),
        _ => None,
    });
    let bad = bad.expect("the first replica has a leaf for itself");
    let is_bad =
        |op: &DiskOp| matches!(op, DiskOp::Read { at, blocks, .. } if (at.0..at.0 + u64::from(*blocks)).contains(&bad));
    let drop = |group| StoreRequest::DropReplica { group, epoch: Epoch(1) };
    let create = |group| StoreRequest::CreateReplica {
        group,
        role: 1,
        epoch: Epoch(2),
        config: Default::default(),
    };
    rig.submit(drop(GROUP));
    rig.submit(drop(OTHER));
    let steps = (0..10_000).take_while(|_| rig.step_with(|op| is_bad(op).then(Fault::default)));
    assert!(steps.count() < 10_000, "the bad leaf is read over and over");
    assert!(is_durable(&rig.call(create(OTHER))));
    assert_eq!(rig.store.reclaiming().collect::<Vec<_>>(), [GROUP]);
    let is_unreadable = |reply: &StoreReply| matches!(reply, StoreReply::Failed(StoreError::Unreadable(_)));
    let refused = rig.submit(create(GROUP));
    while rig.step_with(|op| is_bad(op).then(Fault::default)) {}
    assert!(is_unreadable(&rig.replies[&refused]));
    // The device can read it again: who asks is told what was found last, and has it tried.
    assert!(is_unreadable(&rig.call(create(GROUP))));
    assert!(is_durable(&rig.call(create(GROUP))));
    assert_eq!(rig.store.reclaiming().count(), 0);
    assert_eq!(rig.store.space().data, 0);
    rig.store.check_invariants();
}

#[test]
fn version_floor_raises_tombstones_and_frees_their_pages() {
    let mut rig = Rig::new(1024, StoreLimits::tiny(), 1);
    rig.create();
    rig.write(0, 0, 4, 5);
    for block in 0..100 {
        rig.call(hole_request(
            0,
            300 + block * 2,
            1,
            10 + u64::from(block),
            WriteContent::Discard,
        ));
    }
    let raise = |seq| StoreRequest::RaiseFloor {
        group: GROUP,
        layer: Layer(0),
        chunk: ChunkIndex(0),
        version: version(seq),
    };
    assert!(is_durable(&rig.call(raise(200))));
    let superseded = rig.store.counters().superseded;
    assert!(is_durable(&rig.call(raise(150))), "nothing is lower");
    assert_eq!(rig.store.counters().superseded, superseded + 1);
    for reopened in [false, true] {
        if reopened {
            rig = rig.reopen(true);
            rig.settle();
        }
        let blocks = states(rig.read(0, 0, 256));
        assert!(matches!(blocks[3].content, Content::Data(_)));
        assert_eq!(blocks[3].version, version(5));
        let raised = BlockState {
            content: Content::Absent,
            version: version(200),
        };
        assert_eq!(blocks[4], raised);
        assert!(states(rig.read(0, 256, 256)).iter().all(|state| *state == raised));
        assert!(states(rig.read(0, 16000, 256)).iter().all(|state| *state == raised));
        rig.store.check_invariants();
        // One page is left, that with data.
        assert_eq!(rig.store.counters().index_pages_resident, 1);
    }
    rig.write(0, 310, 1, 199);
    assert_eq!(
        states(rig.read(0, 310, 1))[0].version,
        version(200),
        "it comes too late"
    );
}
