//! Stories of snapshots and clones.

use std::time::Duration;

use super::stories::{attached, range};
use super::world::snapshots::ORIGIN_VALUE;
use super::world::{Faults, World};
use super::{ReplicationLimits, sweep, usual};
use crate::block::Content;
use crate::ids::{ChunkIndex, GroupIndex, Layer, Version};
use crate::message::{Message, Views};
use crate::replication::{Operation, Pace};
use crate::tasks::{Reply, Step};
use crate::units::ByteSize;

const HOLD: Duration = Duration::from_millis(20);

fn write(world: &mut World, block: u32) {
    assert!(world.submit(world.holders.len() - 1, range(block, 1), true));
    while world.deliver_any() {}
}

fn read(world: &mut World, block: u32) {
    let h = world.holders.len() - 1;
    let range = range(block, 1);
    world.submit_unseen(h, range, Operation::Read { range });
    world.run_until("read", |world| world.is_idle(h));
}

fn snapshot(world: &mut World) -> Layer {
    world.close_head(None);
    world.run_until("ready", |world| world.reply().is_some());
    let snapshot = world.commit().unwrap();
    world.task(Step::Refresh);
    snapshot
}

fn wait(world: &mut World, millis: u64) {
    let until = world.now + Duration::from_millis(millis);
    world.run_until("time has passed", |world| world.now >= until);
}

fn attach(world: &mut World) -> usize {
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    h
}

fn values(world: &World, view: Layer, block: u32) -> [Option<u64>; 3] {
    [0, 1, 2].map(|d| world.devices[d].value(view, range(block, 1)))
}

#[test]
fn snapshots_are_immutable_under_faults() {
    let faults = Faults {
        disconnects: true,
        crashes: true,
        takeovers: true,
        snapshots: true,
        ..Faults::default()
    };
    sweep(0..8, Faults { meta: true, ..faults }, &["snapshot read", "fenced"]);
    sweep(0..8, Faults { full: true, ..faults }, &["snapshot read", "no space"]);
    sweep(0..8, Faults { damage: true, ..faults }, &["snapshot read"]);
}

#[test]
fn member_with_a_write_in_doubt_is_not_marked_synced_for_a_snapshot_until_repaired() {
    let mut world = attached(usual());
    (0..2).for_each(|_| write(&mut world, 0));
    world.pace(0, Pace::Paused);
    world.close_head(None);
    // The holder counts device 0 as complete, and its table never arrives there.
    let is_mark = |message: &Message| matches!(message, Message::Views(it) if !it.synced_through.is_empty());
    let _lost = world.catch(0, [0], is_mark);
    world.crash(0);
    world.devices[0].corrupt_last_write();
    assert!(!world.devices[0].doubts.is_empty());
    world.run_until("ready", |world| world.reply().is_some());
    world.commit().unwrap();
    world.task(Step::Refresh);
    world.restart(0);
    world.connect(0, 0);
    let is_frozen = |world: &World| world.devices[0].whole.get(&GroupIndex(0)) > Some(&Version::ZERO);
    wait(&mut world, 200);
    assert!(!is_frozen(&world));
    world.pace(0, Pace::Unlimited);
    world.run_until("frozen", is_frozen);
    let [own, other, _] = values(&world, Layer(0), 0);
    assert_eq!(own, other);
}

#[test]
fn volume_without_snapshots_sends_no_view_table() {
    let mut world = attached(usual());
    write(&mut world, 0);
    assert!(world.release(0) && world.is_told());
    assert_eq!(world.arrived.get("Views"), None);
}

fn the_cut_parts_open_writes_from_later_ones(limits: ReplicationLimits) {
    let mut world = attached(limits);
    world.submit(0, range(0, 1), true);
    world.close_head(None);
    assert_eq!(world.reply(), None, "a write below the cut is open");
    while world.deliver_any() {}
    write(&mut world, 0);
    let snapshot = world.commit().unwrap();
    world.task(Step::Refresh);
    world.run_until("told", World::is_told);
    assert_eq!(values(&world, snapshot, 0), [Some(2); 3]);
    assert_eq!(values(&world, Layer(1), 0), [Some(3); 3]);
}

fn a_member_that_lacks_an_inherited_block_is_neither_read_nor_whole(limits: ReplicationLimits) {
    let mut world = attached(limits);
    world.pace(0, Pace::Paused);
    world.disconnect(0, 0);
    write(&mut world, 0);
    snapshot(&mut world);
    world.connect(0, 0);
    wait(&mut world, 200);
    read(&mut world, 0);
    for range in [range(0, 1), range(1, 1)] {
        world.submit_unseen(0, range, Operation::Blank { range });
        world.run_until("answered", |world| world.is_idle(0));
    }
    assert_eq!((world.results["not blank"], world.results["blank"]), (1, 1));
    world.read_snapshots();
    world.history.check().unwrap();
    assert!(!world.is_told());
    world.pace(0, Pace::Unlimited);
    world.run_until("told", World::is_told);
}

fn acknowledgements_wait_until_all_volumes_have_closed(limits: ReplicationLimits) {
    let mut world = attached(limits);
    for is_in_time in [false, true] {
        world.close_head(Some(HOLD));
        write(&mut world, 0);
        assert_eq!((world.reply(), world.is_idle(0)), (Some(Reply::Closed), false));
        world.pass(if is_in_time { HOLD / 2 } else { HOLD });
        assert_eq!(world.is_idle(0), !is_in_time);
        world.task(Step::Resume);
        assert!(world.is_idle(0));
        assert_eq!(world.commit().is_some(), is_in_time);
    }
}

fn clone_of_a_small_origin(limits: ReplicationLimits, flattens: bool) -> World {
    let mut world = World::new(1, Faults::default(), limits);
    (world.meta.lineage.origin_size, world.meta.lineage.flattens) = (Some(ByteSize(20 * 4096)), flattens);
    attach(&mut world);
    world.pace(0, Pace::Paused);
    world.run_until("served", |world| world.is_complete(0));
    world
}

fn the_origin_ends_when_each_member_has_all_of_it_in_a_checkpoint(limits: ReplicationLimits) {
    let mut world = clone_of_a_small_origin(limits, true);
    [1, 5, 7, 9, 11].into_iter().for_each(|block| write(&mut world, block));
    snapshot(&mut world);
    write(&mut world, 2);
    world.devices[2].full = true;
    world.pace(0, Pace::Unlimited);
    wait(&mut world, 1000);
    assert!(world.meta.lineage.origin_size.is_some(), "one member has no room");
    (world.devices[2].full, world.devices[1].is_lazy) = (false, true);
    wait(&mut world, 2000);
    assert!(
        world.meta.lineage.origin_size.is_some(),
        "one member makes no checkpoint"
    );
    world.devices[1].is_lazy = false;
    world.run_until("flat", |world| world.meta.lineage.origin_size.is_none());
    assert!(world.devices.iter().all(|device| device.blocks.len() == 21));
    for (view, block, value) in [(1, 0, ORIGIN_VALUE), (1, 1, 2), (0, 2, ORIGIN_VALUE), (1, 2, 7)] {
        assert_eq!(values(&world, Layer(view), block), [Some(value); 3]);
    }
}

fn origin_ends_only_when_meta_has_stored_the_commits_of_all_members(limits: ReplicationLimits) {
    let mut world = clone_of_a_small_origin(limits, true);
    world.meta.unheard = Some(1);
    world.pace(0, Pace::Unlimited);
    wait(&mut world, 10_000);
    assert!(world.devices.iter().all(|device| device.blocks.len() == 20));
    assert!(world.meta.lineage.origin_size.is_some());
    world.meta.unheard = None;
    world.run_until("flat", |world| world.meta.lineage.origin_size.is_none());
}

#[test]
fn flatten_copies_the_blocks_after_an_unreadable_one_and_keeps_the_origin_until_that_is_readable() {
    let mut world = clone_of_a_small_origin(usual(), true);
    // A written block ends the read that fails.
    write(&mut world, 2);
    world.meta.damaged_origin_block = Some(1);
    world.pace(0, Pace::Unlimited);
    wait(&mut world, 10_000);
    assert!(world.devices.iter().all(|device| device.blocks.len() == 19));
    assert!(world.meta.lineage.origin_size.is_some());
    let coordinator = &world.holders[0].coordinator;
    assert!((18 * 4096..20 * 4096).contains(&coordinator.flattened_bytes()));
    assert!(coordinator.failed_flatten_passes() > 1);

    world.meta.damaged_origin_block = None;
    world.run_until("flat", |world| world.meta.lineage.origin_size.is_none());
    assert_eq!(values(&world, Layer(0), 1), [Some(ORIGIN_VALUE); 3]);
}

fn dead_spans_close_only_when_meta_has_stored_the_commits_of_all_members(limits: ReplicationLimits) {
    let mut world = with_dead_span(limits);
    world.meta.unheard = Some(1);
    attach(&mut world);
    wait(&mut world, 10_000);
    assert_eq!(world.meta.lineage.views.table.dead_spans(), 1);
    world.meta.unheard = None;
    world.run_until("closed", |world| world.meta.lineage.views.table.dead_spans() == 0);
}

#[test]
fn snapshot_scenarios_pass_and_detect_their_planted_bugs() {
    use crate::planted::{BUILT_IN, Planted};
    let stories: [(fn(ReplicationLimits), Planted); 7] = [
        (the_cut_parts_open_writes_from_later_ones, Planted::EarlyProposal),
        (the_cut_parts_open_writes_from_later_ones, Planted::LateTable),
        (
            a_member_that_lacks_an_inherited_block_is_neither_read_nor_whole,
            Planted::HoldersOfOneLayer,
        ),
        (
            acknowledgements_wait_until_all_volumes_have_closed,
            Planted::AckBeforeAllClosed,
        ),
        (
            the_origin_ends_when_each_member_has_all_of_it_in_a_checkpoint,
            Planted::OriginEndedEarly,
        ),
        (
            origin_ends_only_when_meta_has_stored_the_commits_of_all_members,
            Planted::AmendedBeforeCommitsStored,
        ),
        (
            dead_spans_close_only_when_meta_has_stored_the_commits_of_all_members,
            Planted::AmendedBeforeCommitsStored,
        ),
    ];
    for (story, planted) in stories {
        story(usual());
        let is_found = std::panic::catch_unwind(|| story(ReplicationLimits { planted, ..usual() })).is_err();
        assert_eq!(is_found, BUILT_IN, "{planted}");
    }
}

#[test]
fn prepared_snapshot_is_committed_or_aborted_only_by_meta() {
    for is_committed in [false, true] {
        let mut world = attached(usual());
        world.close_head(None);
        world.meta.down = true;
        wait(&mut world, 30_000);
        assert_eq!(world.devices[0].table.head(), Layer(1));
        if is_committed {
            world.commit().unwrap();
        }
        world.meta.down = false;
        world.run_until("told", World::is_told);
        assert_eq!(world.devices[0].table.head(), Layer(is_committed.into()));
        assert_eq!(world.commit(), None);
    }
}

#[test]
fn snapshot_attempt_without_quorum_is_aborted_and_writes_resume() {
    let mut world = attached(usual());
    (1..3).for_each(|d| world.disconnect(0, d));
    write(&mut world, 0);
    world.close_head(None);
    write(&mut world, 1);
    world.run_until("given up", |world| world.reply().is_some());
    assert_eq!(
        world.reply(),
        Some(Reply::Aborted {
            group: Some(GroupIndex(0))
        })
    );
    world.heal();
    assert_eq!(values(&world, Layer(0), 1), [Some(3); 3]);
}

#[test]
fn snapshot_attempt_of_dead_holder_ends_even_if_meta_forgot_it() {
    for last_number in [Layer(1), Layer(0)] {
        let mut world = attached(usual());
        world.close_head(None);
        write(&mut world, 0);
        world.abandon(0);
        world.meta.lineage.views.last_number = last_number;
        attach(&mut world);
        read(&mut world, 0);
        world.history.check().unwrap();
        world.task(Step::Close { hold: None });
        assert_eq!(
            world.reply(),
            Some(Reply::Aborted { group: None }),
            "the number is used"
        );
    }
}

#[test]
fn views_missing_without_a_deletion_force_reattach() {
    let mut world = attached(usual());
    let views = &mut world.meta.lineage.views;
    views.table = views.table.snapshot(Layer(1), Version::OF_ORIGIN).unwrap();
    world.task(Step::Refresh);
    write(&mut world, 0);
    assert!(world.renewals > 0 && !world.is_idle(0));
}

#[test]
fn refused_write_is_rolled_back_below_the_cut_to_origin_content() {
    let mut world = clone_of_a_small_origin(usual(), false);
    (1..3).for_each(|d| world.devices[d].full = true);
    world.submit(0, range(2, 30), true);
    let snapshot = snapshot(&mut world);
    world.run_until("told", World::is_told);
    assert_eq!(world.results["no space"], 1);
    for (block, value) in [(2, ORIGIN_VALUE), (3, ORIGIN_VALUE), (4, 0), (31, 0)] {
        assert_eq!(values(&world, snapshot, block), [Some(value); 3]);
    }
}

#[test]
fn a_block_that_is_lost_in_a_snapshot_is_lost_in_the_head_unless_it_was_overwritten() {
    let mut world = attached(usual());
    world.may_be_lost = true;
    (0..2).for_each(|block| write(&mut world, block));
    let snapshot = snapshot(&mut world);
    write(&mut world, 1);
    // The watermark now hides the good version of block 1 from a comparison.
    write(&mut world, 2);
    (0..6).for_each(|i| world.rot(i / 2, i as u32 % 2));
    world.abandon(0);
    let h = attach(&mut world);
    world.run_until("served", |world| world.is_complete(h));
    // While a device joins, no member is asked for a lost block.
    world.pace(h, Pace::Paused);
    world.crash(2);
    write(&mut world, 3);
    world.run_until("ejected", |world| world.meta.configs[0].in_sync.len() == 2);
    world.restart(2);
    world.connect(h, 2);
    world.run_until("joining", |world| !world.meta.configs[0].joining.is_empty());
    (0..2).for_each(|block| read(&mut world, block));
    wait(&mut world, 100);
    world.delete(snapshot);
    world.task(Step::Refresh);
    (0..2).for_each(|block| read(&mut world, block));
    assert_eq!((world.results["damaged"], world.results["read"]), (2, 2));
    world.history.check().unwrap();
}

#[test]
fn delayed_zero_sync_mark_does_not_reset_the_mark_of_a_resynced_replica() {
    let mut world = attached(usual());
    snapshot(&mut world);
    world.run_until("told", World::is_told);
    world.disconnect(0, 0);
    write(&mut world, 0);
    world.run_until("ejected", |world| world.meta.configs[0].in_sync.len() == 2);
    world.connect(0, 0);
    let has_zero = |views: &Views| views.synced_through.iter().any(|(_, mark)| *mark == Version::ZERO);
    let [late] = world.catch(
        0,
        [0],
        |message| matches!(message, Message::Views(views) if has_zero(views)),
    );
    world.disconnect(0, 0);
    world.connect(0, 0);
    let is_back = |world: &World| world.meta.configs.iter().all(|config| config.in_sync.len() == 3);
    world.run_until("filled and told", |world| is_back(world) && world.is_complete(0));
    wait(&mut world, 5000);
    assert!(world.is_told());
    let marks = world.devices[0].whole.clone();
    assert!(marks.values().all(|mark| *mark > Version::ZERO));
    let _unheard = world.devices[0].handle(world.now, &late);
    assert_eq!(world.devices[0].whole, marks);
}

#[test]
fn device_without_sync_marks_gets_one_after_newest_snapshot_is_deleted() {
    let mut world = attached(usual());
    let kept = snapshot(&mut world);
    world.run_until("told", World::is_told);
    write(&mut world, 0);
    let newest = snapshot(&mut world);
    world.run_until("told", World::is_told);
    // The device has all blocks, but none of the marks sent so far has reached it.
    world.devices[0].whole.clear();
    world.delete(newest);
    world.task(Step::Refresh);
    world.run_until("told", World::is_told);
    let cut = world.meta.lineage.views.table.view(kept).unwrap().cut;
    assert_eq!(world.devices[0].whole.get(&GroupIndex(0)), Some(&cut));
}

/// Returns a detached volume that was rolled back, and whose snapshots are all deleted.
fn with_dead_span(limits: ReplicationLimits) -> World {
    let mut world = attached(limits);
    let kept = snapshot(&mut world);
    write(&mut world, 0);
    assert!(world.release(0));
    let views = &mut world.meta.lineage.views;
    views.last_number = Layer(2);
    views.table = views
        .table
        .roll_back(kept, Layer(2), Version::end_of(world.meta.generation))
        .unwrap();
    [kept, Layer(1)].into_iter().for_each(|snapshot| world.delete(snapshot));
    world
}

#[test]
fn dead_spans_stay_open_while_a_block_is_lost() {
    let mut world = with_dead_span(usual());
    world.may_be_lost = true;
    world.devices[1].is_lazy = true;
    let h = attach(&mut world);
    assert!(world.submit(h, range(1, 1), true));
    wait(&mut world, 1000);
    for device in &mut world.devices {
        let held = device.blocks.get_mut(&(ChunkIndex(0), Layer(2), 1)).unwrap();
        held.state.content = Content::Damaged;
    }
    world.read(h, range(1, 1));
    wait(&mut world, 5000);
    world.devices[1].is_lazy = false;
    wait(&mut world, 10_000);
    assert_eq!(world.meta.lineage.views.table.dead_spans(), 1);
}

#[test]
fn dead_spans_stay_open_while_the_only_member_may_need_an_ejected_device() {
    for is_listed in [true, false] {
        let mut world = with_dead_span(usual());
        (world.copies, world.meta.quorums.write_quorum) = (1, 1);
        for config in &mut world.meta.configs {
            config.stale = Vec::from_iter(is_listed.then_some(config.in_sync[1]));
            config.in_sync.truncate(1);
            config.epoch.0 += 1;
        }
        world.crash(1);
        attach(&mut world);
        wait(&mut world, 10_000);
        assert_eq!(world.meta.lineage.views.table.dead_spans(), usize::from(is_listed));
    }
}

#[test]
fn deleted_view_stays_in_the_table_until_all_members_have_removed_its_pages() {
    let mut world = with_dead_span(usual());
    world.devices[1].is_lazy = true;
    attach(&mut world);
    wait(&mut world, 5000);
    assert_eq!(
        (world.meta.lineage.views.table.dead_spans(), world.is_told()),
        (1, false)
    );
    world.devices[1].is_lazy = false;
    world.run_until("closed", |world| {
        world.devices[1].table.dead_spans() == 0 && world.is_told()
    });
}

#[test]
fn late_response_does_not_confirm_a_later_abandoned_write() {
    let mut world = attached(usual());
    write(&mut world, 2);
    world.pace(0, Pace::Paused);
    world.frozen = Some(0);
    for start in 0..2 {
        world.submit(0, range(start, 2), true);
        while world.deliver_any() {}
    }
    // The damage concerns only the second write. Then the first one is answered, and the second one is lost.
    world.rot(0, 2);
    world.tell_damage(0, 0);
    world.frozen = None;
    assert!(world.deliver_to(0, 0));
    while world.deliver_back(0, 0) {}
    world.disconnect(0, 0);
    world.pace(0, Pace::Unlimited);
    world.heal();
    assert_eq!(values(&world, Layer(0), 1), [Some(4); 3]);
}

#[test]
fn repeatedly_refused_writes_do_not_consume_the_reserve_of_full_members() {
    let mut world = attached(usual());
    (0..8).for_each(|block| write(&mut world, block));
    snapshot(&mut world);
    (1..3).for_each(|d| world.devices[d].full = true);
    (0..8).for_each(|block| write(&mut world, block));
    assert_eq!((world.results["no space"], world.devices[1].blocks.len()), (8, 9));
    world.devices[1].full = false;
    write(&mut world, 7);
    assert_eq!(world.results["written"], 9);
}

/// The holder can't know whether a rollback would overwrite compressed blocks, and so take space.
#[test]
fn only_first_write_refused_for_space_needs_a_rollback_even_without_snapshot() {
    let mut world = attached(usual());
    (1..3).for_each(|d| world.devices[d].full = true);
    (0..8).for_each(|block| write(&mut world, block));
    assert_eq!((world.results["no space"], world.devices[0].blocks.len()), (8, 1));
}

#[test]
fn listing_of_unknown_view_is_rejected() {
    let mut world = attached(usual());
    write(&mut world, 0);
    let (key, held) = world.devices[0].blocks.pop_first().unwrap();
    world.devices[0].blocks.insert((key.0, Layer(99), key.2), held);
    world.abandon(0);
    attach(&mut world);
    world.run_until("refused", |world| {
        world
            .notices
            .iter()
            .any(|notice| notice.to_string().contains("unknown snapshots"))
    });
}
