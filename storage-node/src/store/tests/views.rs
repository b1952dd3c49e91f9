//! Snapshots, rollbacks and their space, case by case.

use cairn_proto::block::{BlockState, Content};
use cairn_proto::disk::{DeviceBlock, DiskOp};
use cairn_proto::ids::{ChunkIndex, Epoch, GroupId, GroupIndex, Layer, TableRevision, Version};
use cairn_proto::limits::SNAPSHOTS_PER_VOLUME_MAX;
use cairn_proto::message::{Verifier, WritePurpose};
use cairn_proto::views::{Span, View, ViewTable, Visibility};

use super::model::*;
use super::rig::*;
use crate::store::api::{StoreError, StoreReply, StoreRequest, WriteContent};
use crate::store::index::chunk::{ChunkKey, Page};
use crate::store::limits::{MOVE_PAGES_MAX, REMOVE_READ_TRIES};
use crate::store::{ScrubCursor, StoreState};
use crate::testing::{Fault, Prng};

impl Rig {
    fn views(&self) -> ViewTable {
        self.store.table(GROUP.volume).cloned().unwrap_or_default().table
    }

    #[track_caller]
    pub(crate) fn commit(&mut self, request: StoreRequest) {
        let reply = self.call(request);
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
    }

    /// Opens the head `number`, for write numbers above a thousand times that.
    pub(crate) fn snapshot(&mut self, number: u32) {
        self.commit(views_request(
            self.views()
                .snapshot(Layer(number), version(u64::from(number) * 1000))
                .unwrap(),
        ));
    }

    pub(crate) fn delete(&mut self, view: u32) {
        self.commit(views_request(self.views().delete(Layer(view)).unwrap()));
    }

    /// Writes to chunk 0 of the view to which the write number belongs.
    pub(crate) fn put(&mut self, start: u32, blocks: u32, seq: u64) {
        self.commit(put_request(start, blocks, seq));
    }

    fn read_view(&mut self, view: u32, block: u32, born_only: bool) -> Result<BlockState, StoreError> {
        match self.call(StoreRequest::Read {
            group: GROUP,
            layer: Layer(view),
            range: range(0, block, 1),
            born_only,
            verifier: Verifier::Device,
        }) {
            StoreReply::Read { blocks, .. } => Ok(blocks[0]),
            StoreReply::Failed(error) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn counts(&self) -> Vec<(u64, u64)> {
        self.store
            .usage(GROUP)
            .iter()
            .map(|usage| (usage.new, usage.exclusive))
            .collect()
    }

    /// The store with nothing of its index in memory.
    pub(crate) fn cold(mut self) -> Rig {
        for _ in 0..2 {
            self = self.reopen(true);
            self.settle();
        }
        self
    }

    /// Where the first page of a layer stands. Its leaf is read for that, the page is not.
    fn page_home(&mut self, layer: u32) -> DeviceBlock {
        self.read_view(layer, 16000, false).unwrap();
        let key = ChunkKey::lowest(GROUP, ChunkIndex(0)).in_layer(Layer(layer));
        match self.store.engine().unwrap().cx.index.chunk(key).unwrap().pages.get(&0) {
            Some(Page::OnDisk(home)) => DeviceBlock(home.place),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn call_without(&mut self, bad: DeviceBlock, request: StoreRequest) -> StoreReply {
        let ticket = self.submit(request);
        while self.step_with(|op| matches!(op, DiskOp::Read { at, .. } if *at == bad).then(Fault::default)) {}
        self.replies.remove(&ticket).unwrap()
    }
}

fn put_request(start: u32, blocks: u32, seq: u64) -> StoreRequest {
    let at = range(0, start, blocks);
    write(Layer(seq as u32 / 1000), at, version(seq), data(at, version(seq)))
}

fn empty(blocks: u64) -> Rig {
    let mut rig = Rig::new(blocks, page_by_page(), 1);
    rig.create();
    rig
}

/// Ten blocks in snapshot 0, of which head 1 has overwritten four.
fn with_snapshot() -> Rig {
    let mut rig = empty(1024);
    rig.put(0, 10, 1);
    rig.snapshot(1);
    rig.put(0, 4, 1001);
    rig
}

#[test]
fn a_snapshot_keeps_its_blocks_until_it_is_deleted() {
    let mut rig = with_snapshot();
    assert_eq!(rig.read_view(0, 0, false).unwrap().version, version(1));
    assert_eq!(rig.read_view(1, 9, false).unwrap().version, version(1));
    assert_eq!(rig.read_view(1, 9, true), Ok(BlockState::ABSENT));
    assert_eq!(rig.counts(), [(10, 4), (4, 4)]);
    rig.delete(0);
    assert_eq!(rig.read_view(1, 9, true).unwrap().version, version(1));
    assert_eq!(rig.read_view(0, 0, false), Err(StoreError::UnknownView));
    assert_eq!((rig.counts(), rig.store.space().data), (vec![(10, 10)], 10));
}

#[test]
fn write_with_a_version_outside_its_view_is_refused() {
    let mut rig = with_snapshot();
    assert!(matches!(
        rig.write(0, 0, 1, 1002),
        StoreReply::Failed(StoreError::UnknownView)
    ));
}

#[test]
fn damage_found_via_head_is_reported_and_repaired_in_originating_view() {
    let mut rig = with_snapshot();
    let place = rig.find(&content(9, version(1))).unwrap();
    rig.device.flip_bit(place, 5);
    assert_eq!(rig.read_view(1, 9, false).unwrap().content, Content::Damaged);
    assert_eq!(
        rig.store.damage().collect::<Vec<_>>(),
        [(GROUP, Layer(0), range(0, 9, 1))]
    );
    assert_eq!(rig.store.corrupt_blocks(), 1);
    let reply = rig.call(StoreRequest::Scrub {
        from: ScrubCursor::START,
        blocks_max: 100,
    });
    assert!(
        matches!(&reply, StoreReply::Scrubbed { checked: 14, damaged, .. } if damaged.len() == 1),
        "{reply:?}"
    );
    rig.commit(copy_request(0, 9, 1, 1));
    for view in 0..2 {
        assert!(matches!(
            rig.read_view(view, 9, false).unwrap().content,
            Content::Data(_)
        ));
    }
    assert_eq!((rig.store.damaged_blocks(), rig.store.space().data), (0, 14));
}

#[test]
fn compaction_moves_a_shared_block_unless_too_many_index_pages_reference_it() {
    for (pages, expected) in [(MOVE_PAGES_MAX, 8), (MOVE_PAGES_MAX + 1, 0)] {
        let mut rig = empty(2048);
        (0..8).for_each(|block| rig.put(7 - block, 1, 1));
        for number in 1..pages as u32 {
            rig.snapshot(number);
            rig.put(100, 1, u64::from(number) * 1000 + 1);
        }
        let before = Model::observe(&mut rig).unwrap();
        rig.call(StoreRequest::Compact {
            from: ScrubCursor::START,
        });
        assert_eq!(rig.store.counters().blocks_moved, expected);
        rig.store.check_invariants();
        assert_eq!(Model::observe(&mut rig.cold()).unwrap(), before);
    }
}

#[test]
fn change_list_reads_only_changed_pages_even_after_snapshot_deletion() {
    let mut rig = empty(1024);
    (0..20).for_each(|page| rig.put(page * 256, 2, 1));
    rig.snapshot(1);
    rig.delete(0);
    rig.put(3 * 256, 1, 1001);
    let mut rig = rig.cold();
    let changed = list(&mut rig, Some(Layer(1)), version(1000)).unwrap();
    assert_eq!(
        changed.runs().map(|run| run.range).collect::<Vec<_>>(),
        [range(0, 3 * 256, 1)]
    );
    assert_eq!(rig.store.counters().index_loads, 1);
}

#[test]
fn view_table_with_maximum_snapshots_survives_restart_and_a_read_loads_one_page() {
    let mut rig = empty(2048);
    rig.put(0, 2, 1);
    let last = SNAPSHOTS_PER_VOLUME_MAX as u32;
    let table = (1..=last).fold(rig.views(), |table, n| {
        table.snapshot(Layer(n), version(u64::from(n) * 1000)).unwrap()
    });
    rig.commit(views_request(table.clone()));
    (1..25).for_each(|n| rig.put(0, 1, n * 10_000 + 1));
    let mut rig = rig.cold();
    assert_eq!(rig.views(), table);
    assert_eq!(rig.read_view(last, 1, false).unwrap().version, version(1));
    assert_eq!(rig.store.counters().index_loads, 1);
}

#[test]
fn whole_chunk_discard_masks_snapshot_data_without_a_new_index_page() {
    let mut rig = with_snapshot();
    rig.commit(write(
        Layer(1),
        range(0, 0, 16384),
        version(1002),
        WriteContent::Discard,
    ));
    let mut rig = rig.cold();
    assert_eq!(rig.read_view(1, 9, false).unwrap().content, Content::Absent);
    assert_eq!(rig.store.engine().unwrap().cx.space.index_blocks(), 1);
}

#[test]
fn full_device_can_roll_back_blocks_and_delete_snapshots() {
    let mut rig = empty(800);
    rig.put(0, 256, 1);
    rig.snapshot(1);
    let is_refused = |start: &u32| {
        matches!(
            rig.call(put_request(*start, 8, 1001)),
            StoreReply::Failed(StoreError::NoSpace)
        )
    };
    let start = (0..256)
        .step_by(8)
        .find(is_refused)
        .expect("overwrites of a snapshot take space");
    rig.put(0, 8, 1002);
    let mut flatten = copy_request(1, 0, 16, 1);
    if let StoreRequest::Copy { blocks, .. } = &mut flatten {
        blocks.iter_mut().for_each(|block| block.version = Version::OF_ORIGIN);
    }
    assert!(
        matches!(rig.call(flatten), StoreReply::Failed(StoreError::NoSpace)),
        "it is no repair"
    );
    let mut request = put_request(start, 8, 1003);
    if let StoreRequest::Write { purpose, .. } = &mut request {
        *purpose = WritePurpose::Undo;
    }
    rig.commit(request);
    rig.delete(0);
    assert_eq!(rig.store.space().data, 256);
}

#[test]
fn sync_mark_is_dropped_with_replica_and_checkpoint_runs_on_request() {
    let mut rig = with_snapshot();
    let table = rig.store.table(GROUP.volume).unwrap().clone();
    let commit = rig.store.commit_seq();
    assert!(rig.store.checkpointed() < commit);
    rig.commit(StoreRequest::SetViews {
        volume: GROUP.volume,
        table,
        synced_through: vec![(GROUP.index, version(1000))],
        wants_checkpoint: true,
    });
    assert!(rig.store.checkpointed() >= commit);
    let mut rig = rig.cold();
    assert_eq!(rig.store.synced_through(GROUP), version(1000));
    rig.commit(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    rig.create();
    assert_eq!(
        (rig.store.synced_through(GROUP), rig.store.space().data),
        (Version::ZERO, 0)
    );
}

#[test]
fn unreadable_index_page_fails_io_and_snapshot_deletion_frees_none_of_its_blocks() {
    let mut rig = with_snapshot().cold();
    let bad = rig.page_home(1);
    let read = StoreRequest::Read {
        group: GROUP,
        layer: Layer(1),
        range: range(0, 0, 1),
        born_only: false,
        verifier: Verifier::Device,
    };
    for request in [read, put_request(9, 1, 2), put_request(9, 1, 1002)] {
        assert!(matches!(
            rig.call_without(bad, request),
            StoreReply::Failed(StoreError::Unreadable(_))
        ));
    }
    let deletion = views_request(rig.views().delete(Layer(0)).unwrap());
    rig.call_without(bad, deletion.clone());
    assert!(rig.store.has_dead_pages(GROUP.volume), "it may be readable in a moment");
    (0..REMOVE_READ_TRIES).for_each(|_| drop(rig.call_without(bad, deletion.clone())));
    assert!(!rig.store.has_dead_pages(GROUP.volume));
    assert_eq!(rig.store.space().data, 14, "nothing is freed that the page may have");
    let mut rig = rig.cold();
    assert_eq!(rig.store.space().data, 10);
    assert!(matches!(rig.read_view(1, 9, false).unwrap().content, Content::Data(_)));
}

#[test]
fn replica_that_missed_cleanup_of_a_deleted_snapshot_branch_must_be_recreated() {
    for has_seen_deletion in [false, true] {
        let mut rig = with_snapshot();
        rig.commit(views_request(
            rig.views().roll_back(Layer(0), Layer(2), version(2000)).unwrap(),
        ));
        let deleted = rig.views().delete(Layer(1)).unwrap().delete(Layer(0)).unwrap();
        let mut rig = rig.cold();
        let bad = rig.page_home(1);
        if has_seen_deletion {
            rig.call_without(bad, views_request(deleted.clone()));
        }
        rig.call_without(bad, views_request(deleted.close_spans().unwrap()));
        let mut rig = rig.cold();
        assert!(rig.store.is_index_lost(GROUP));
        assert_eq!(rig.read_view(2, 0, false), Err(StoreError::IndexDamaged));
        rig.commit(StoreRequest::DropReplica {
            group: GROUP,
            epoch: Epoch(1),
        });
        rig.create();
        assert_eq!(
            (rig.read_view(2, 0, false), rig.store.space().data),
            (Ok(BlockState::ABSENT), 0)
        );
    }
}

#[test]
fn outdated_view_table_containing_a_deleted_snapshot_is_refused() {
    let mut rig = with_snapshot();
    let old = rig.views();
    rig.delete(0);
    assert!(matches!(
        rig.call(views_request(old)),
        StoreReply::Failed(StoreError::UnknownView)
    ));
    assert_eq!(rig.read_view(1, 0, false).unwrap().version, version(1001));
}

#[test]
fn short_snapshot_deletion_does_not_wait_for_a_long_one_in_another_group() {
    let mut rig = empty(1024);
    let group = GroupId {
        index: GroupIndex(9),
        ..GROUP
    };
    rig.commit(StoreRequest::CreateReplica {
        group,
        role: 1,
        epoch: Epoch(1),
        config: Default::default(),
    });
    (0..20).for_each(|chunk| drop(rig.write(chunk, 0, 1, 1)));
    rig.snapshot(1);
    rig.submit(views_request(rig.views().delete(Layer(0)).unwrap()));
    while !rig
        .store
        .engine()
        .unwrap()
        .cx
        .index
        .tables()
        .removals()
        .keys()
        .eq([&GROUP])
    {
        assert!(rig.step());
    }
}

/// Any well-formed table over a few layers, with cuts that often are those of another such table.
fn any_table(prng: &mut Prng) -> ViewTable {
    loop {
        let mut views = Vec::<View>::new();
        let mut spans = Vec::new();
        for n in 0..6 {
            if n < 5 && prng.chance(1, 2) {
                continue;
            }
            let cut = version(10 * u64::from(n) + 5 + 3 * u64::from(prng.chance(1, 8)));
            let (last_layer, cut) = if n == 5 {
                (Layer::HEAD, Version::MAX)
            } else {
                (Layer(n), cut)
            };
            let layer = Layer((n + 1).saturating_sub(prng.below(5) as u32));
            let view = prng.chance(5, 6).then_some(layer);
            spans.push(Span {
                last_layer,
                last_version: cut,
                view,
            });
            if view.is_some() && layer <= last_layer {
                let parent = views
                    .get(prng.below(views.len().max(1) as u64) as usize)
                    .map(|parent| parent.layer);
                views.push(View {
                    layer,
                    parent,
                    cut,
                    visibility: Visibility::Visible,
                });
            }
        }
        if let Ok(table) = ViewTable::new(TableRevision(1), views, spans) {
            return table;
        }
    }
}

#[test]
fn no_sequence_of_view_tables_causes_a_double_free() {
    let mut prng = Prng::new(1);
    let mut rig = empty(1024);
    let mut astray = 0;
    for _ in 0..150 {
        let table = any_table(&mut prng);
        rig.commit(views_request(table.clone()));
        if rig.store.is_index_lost(GROUP) {
            astray += 1;
            rig.commit(StoreRequest::DropReplica {
                group: GROUP,
                epoch: Epoch(1),
            });
            assert_eq!(rig.store.space().data, 0);
            rig.create();
        }
        for _ in 0..4 {
            let at = range(0, prng.below(3) as u32, 1);
            let version = version(prng.between(1, 55));
            if let Some(view) = table.view_of_version(version) {
                rig.commit(write(view, at, version, data(at, version)));
            }
        }
        Model::observe(&mut rig).unwrap();
        rig.store.check_invariants();
        assert_eq!(rig.store.state(), StoreState::Open);
    }
    assert!((20..130).contains(&astray), "{astray}");
}

#[test]
fn data_stays_allocated_when_replay_loses_its_page() {
    let mut rig = with_snapshot().cold();
    let bad = rig.page_home(1);
    rig.put(20, 3, 1002);
    let mut rig = rig.reopen(true);
    while rig.step_with(|op| matches!(op, DiskOp::Read { at, .. } if *at == bad).then(Fault::default)) {}
    assert!(rig.store.is_index_lost(GROUP));
    assert_eq!(rig.store.space().data, 17, "the next opening may find the page again");
}
