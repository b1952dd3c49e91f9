//! A store reports the volumes with lost blocks for exactly as long as it has their markers (rule 74).

use bytes::Bytes;
use cairn_proto::block::{ApplyMode, BlockState, Content};
use cairn_proto::disk::DiskOp;
use cairn_proto::ids::{Epoch, Layer};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::planted::{BUILT_IN, Planted};

use super::rig::*;
use crate::store::StoreLimits;
use crate::store::api::{StoreReply, StoreRequest, WriteContent};
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::limits::DAMAGED_KNOWN_MAX;
use crate::testing::Fault;

/// Device sizes in blocks. The small device has no room for the list of recent changes in its checkpoints.
const SMALL: u64 = 1024;
const LARGE: u64 = 8192;

/// Returns a store in which blocks 255 and 256, which are on different index pages, are lost in version 5.
fn with_markers(blocks: u64, planted: Planted) -> Rig {
    let mut rig = Rig::new(
        blocks,
        StoreLimits {
            planted,
            ..page_by_page()
        },
        1,
    );
    rig.create();
    rig.put(250, 10, 1);
    assert!(!reports_loss(&mut rig));
    mark_lost(&mut rig, 0, 255);
    rig
}

/// Marks two blocks from `start` on as lost in version 5.
fn mark_lost(rig: &mut Rig, chunk: u32, start: u32) {
    let marker = BlockState {
        content: Content::Damaged,
        version: version(5),
    };
    rig.commit(StoreRequest::Copy {
        group: GROUP,
        layer: Layer(0),
        range: range(chunk, start, 2),
        blocks: vec![marker; 2],
        bytes: Bytes::new(),
        apply: ApplyMode::IfNewer,
    });
}

fn reports_loss(rig: &mut Rig) -> bool {
    rig.settle();
    rig.store
        .volumes_with_lost_blocks()
        .any(|volume| volume == GROUP.volume)
}

#[test]
fn lost_block_is_reported_without_a_read_and_after_restarts() {
    for blocks in [SMALL, LARGE] {
        let mut rig = with_markers(blocks, Planted::Nothing);
        assert!(reports_loss(&mut rig));
        rig = rig.reopen(true);
        assert!(reports_loss(&mut rig), "from the log");
        assert!(reports_loss(&mut rig.cold()), "from a checkpoint");
        assert_eq!(
            reports_loss(&mut with_markers(blocks, Planted::LossForgotten).cold()),
            !BUILT_IN
        );
    }
}

#[test]
fn scrub_does_not_count_loss_markers_as_corruption_of_the_disk() {
    let mut rig = with_markers(LARGE, Planted::Nothing).cold();
    let mut cursor = Some(ScrubCursor::START);
    while let Some(from) = cursor {
        let StoreReply::Scrubbed { next, .. } = rig.call(StoreRequest::Scrub { from, blocks_max: 100 }) else {
            panic!("the scrub has failed")
        };
        cursor = next;
    }
    assert_eq!((rig.store.damaged_blocks(), rig.store.corrupt_blocks()), (2, 0));
}

#[test]
fn loss_is_no_longer_reported_once_the_last_loss_marker_is_removed() {
    let requests = [
        copy_request(0, 256, 1, 5),
        write_request(0, 256, 1, 7),
        hole_request(0, 256, 1, 7, WriteContent::Discard),
        hole_request(0, 0, BLOCKS_PER_CHUNK, 7, WriteContent::Discard),
        StoreRequest::DropReplica {
            group: GROUP,
            epoch: Epoch(1),
        },
    ];
    for (case, request) in requests.into_iter().enumerate() {
        let mut rig = with_markers(LARGE, Planted::Nothing).cold();
        rig.put(255, 1, 6);
        rig.put(257, 1, 6);
        assert!(reports_loss(&mut rig));
        rig.call(request);
        assert!(!reports_loss(&mut rig), "case {case}");
        assert!(!reports_loss(&mut rig.cold()), "case {case}, after a restart");
    }
}

#[test]
fn loss_marker_in_a_snapshot_is_reported_until_no_view_contains_it() {
    let mut rig = with_markers(LARGE, Planted::Nothing);
    rig.snapshot(1);
    rig.snapshot(2);
    rig.put(255, 2, 2001);
    rig.delete(0);
    assert!(reports_loss(&mut rig), "snapshot 1 has inherited the markers");
    rig = rig.cold();
    assert!(reports_loss(&mut rig));
    rig.delete(1);
    assert!(!reports_loss(&mut rig));
}

#[test]
fn an_unreadable_index_page_counts_as_having_markers_until_a_retry_succeeds() {
    // The writes leave the index pages on the device's list of former damage.
    let mut rig = with_markers(LARGE, Planted::Nothing);
    rig.put(255, 2, 6);
    rig = rig.cold();
    let cx = &mut rig.engine().cx;
    cx.index.evict_to_limit(usize::MAX, 0, None, &mut cx.io.counters);
    cx.index.recover_loss_markers();
    rig.store.handle_timeout(rig.now);
    rig.take_actions();
    while rig.step_with(|op| matches!(op, DiskOp::Read { .. }).then(Fault::default)) {}
    assert!(reports_loss(&mut rig));
    assert!(!reports_loss_when_idle(&mut rig));
}

/// Runs the store's timers until it has none left, and returns whether it then reports a loss.
fn reports_loss_when_idle(rig: &mut Rig) -> bool {
    for _ in 0..4 * DAMAGED_KNOWN_MAX {
        rig.settle();
        let Some(at) = rig.store.poll_timeout() else {
            return reports_loss(rig);
        };
        rig.now = rig.now.max(at);
        rig.store.handle_timeout(rig.now);
        rig.take_actions();
    }
    panic!("the store does not become idle")
}

#[test]
fn markers_beyond_the_bounded_lists_are_reported_until_the_last_is_repaired() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    for (blocks, chunks) in [(SMALL, 125), (4 * LARGE, DAMAGED_KNOWN_MAX as u32 + 5)] {
        let mut rig = Rig::new(blocks, page_by_page(), 1);
        rig.create();
        (0..chunks).for_each(|chunk| mark_lost(&mut rig, chunk, 0));
        rig = rig.cold();
        for chunk in 0..chunks - 1 {
            rig.commit(copy_request(chunk, 0, 2, 5));
        }
        assert!(reports_loss(&mut rig), "{chunks} chunks, before the scan");
        assert!(reports_loss_when_idle(&mut rig), "{chunks} chunks, after the scan");
        rig = rig.cold();
        assert!(reports_loss_when_idle(&mut rig), "{chunks} chunks, after a restart");
        rig.commit(copy_request(chunks - 1, 0, 2, 5));
        assert!(!reports_loss_when_idle(&mut rig), "{chunks} chunks, repaired");
        assert!(!reports_loss_when_idle(&mut rig.cold()));
    }
}

#[test]
fn checkpoint_flags_a_replica_with_unlisted_markers() {
    let mut rig = Rig::new(SMALL, page_by_page(), 1);
    rig.create();
    (0..125).for_each(|chunk| mark_lost(&mut rig, chunk, 0));
    let markers = &rig.engine().cx.index.loss_markers;
    assert_eq!(markers.checkpoint_flags(None), [GROUP].into());
}
