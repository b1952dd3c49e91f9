//! Stories of early I/O (rules 69 to 71), and of timeouts for members that work (rule 73).

use std::time::Duration;

use super::stories::{attached, is_served, range};
use super::usual;
use super::world::World;
use crate::ids::{ChunkIndex, Layer, Version};
use crate::message::Message;
use crate::replication::{GroupPhase, Notice, Operation, ReplicationLimits};
use crate::units::BlockRange;

/// Lets all arrive that is under way, for so many milliseconds.
fn wait(world: &mut World, ms: u64) {
    for _ in 0..ms / 10 {
        while world.deliver_any() {}
        world.pass(Duration::from_millis(10));
    }
}

/// Another holder takes over, and reaches these devices.
fn take_over(world: &mut World, devices: &[usize]) -> usize {
    world.abandon(world.holders.len() - 1);
    let h = world.attach();
    devices.iter().for_each(|d| world.connect(h, *d));
    h
}

fn read(world: &mut World, h: usize, range: BlockRange) {
    world.submit_unseen(h, range, Operation::Read { range });
}

fn complete(world: &mut World, h: usize, range: BlockRange, write: bool) {
    match write {
        true => assert!(world.submit(h, range, true)),
        false => read(world, h, range),
    }
    world.run_until("the operation has ended", |world| world.is_idle(h));
}

/// Messages that arrive at devices from an attach to its first answer, after member 2 has missed so many writes.
fn messages_until_the_first_read(limits: ReplicationLimits, missed: u32) -> u64 {
    let mut world = attached(limits);
    world.meta.down = true;
    world.disconnect(0, 2);
    (0..missed).for_each(|block| complete(&mut world, 0, range(block * 2, 1), true));
    wait(&mut world, 2000);
    let h = take_over(&mut world, &[0, 1, 2]);
    world.arrived.clear();
    complete(&mut world, h, range(missed * 2 - 2, 1), false);
    let messages = world.arrived.values().sum();
    world.run_until("compared", |world| world.is_complete(h));
    assert_eq!(world.devices[2].blocks.len(), missed as usize);
    world.history.check().unwrap();
    messages
}

fn the_first_read_does_not_wait_for_the_past(limits: ReplicationLimits) {
    let messages = messages_until_the_first_read(limits, 500);
    assert!(messages < 80, "{messages} messages");
}

/// Member 2 alone has a write that nobody was told of. No holder can eject anybody.
fn what_an_early_read_has_returned_stays(limits: ReplicationLimits) {
    let mut world = attached(limits);
    complete(&mut world, 0, range(0, 1), true);
    while world.deliver_any() {}
    world.submit(0, range(0, 1), true);
    while world.deliver_to(0, 2) {}
    (0..3).for_each(|d| world.disconnect(0, d));
    world.meta.down = true;
    let old = world.devices[0].value(Layer(0), range(0, 1));
    for devices in [[0, 1], [1, 2], [0, 2]] {
        let h = take_over(&mut world, &devices);
        complete(&mut world, h, range(0, 1), false);
        wait(&mut world, 2000);
        assert!(!is_served(&world, h));
        assert_eq!(world.devices[devices[0]].value(Layer(0), range(0, 1)), old);
    }
    world.history.check().unwrap();
}

/// Members 0 and 1 have a write. The next holder hears member 2 at once, and member 0 late.
fn an_early_read_waits_for_enough_members(limits: ReplicationLimits) {
    let mut world = attached(limits);
    world.meta.down = true;
    world.disconnect(0, 2);
    complete(&mut world, 0, range(0, 1), true);
    let h = take_over(&mut world, &[0, 2]);
    // The comparison gets no further than this.
    world.catch(h, [0], |message| matches!(message, Message::Collect(_)));
    world.frozen = Some(0);
    read(&mut world, h, range(0, 1));
    wait(&mut world, 3000);
    world.frozen = None;
    world.run_until("read", |world| world.is_idle(h));
    world.history.check().unwrap();
}

/// Members 0 and 2 have a write. An early write replaces it on member 0, and never reaches member 1.
fn nobody_is_ejected_while_an_open_write_hides_what_a_member_lacks(limits: ReplicationLimits) {
    let mut world = attached(limits);
    world.disconnect(0, 1);
    complete(&mut world, 0, range(0, 1), true);
    world.crash(2);
    let h = take_over(&mut world, &[0, 1, 2]);
    let is_list = |message: &Message| matches!(message, Message::Collect(list) if list.group.0 == 0);
    let list = loop {
        world.run_until("asked", |world| !world.addressed(h).is_empty());
        let sent = &mut world.holders[h].links[0].to_device;
        if let Some(at) = sent.iter().position(|(_, message)| is_list(message)) {
            break sent.remove(at).unwrap();
        }
        world.deliver_any();
    };
    world.submit(h, range(0, 1), true);
    world.catch(h, [1], |message| matches!(message, Message::Write(_)));
    while world.deliver_any() {}
    world.holders[h].links[0].to_device.push_back(list);
    world.run_until("ejected", |world| world.meta.configs[0].in_sync.len() == 2);
    assert_eq!(world.devices[1].blocks.len(), 1, "member 1 has one of the two writes");
}

/// Member 2 answers the lists of the comparison only after 5 s, and takes writes all the time.
fn a_member_that_works_is_not_skipped(limits: ReplicationLimits) {
    let mut world = attached(limits);
    let h = take_over(&mut world, &[0, 1, 2]);
    let mut lists = Vec::new();
    for step in 0..700 {
        if step % 10 == 0 && world.is_idle(h) {
            world.submit(h, BlockRange::new(ChunkIndex(step % 2), 0, 1).unwrap(), true);
        }
        loop {
            let sent = &mut world.holders[h].links[2].to_device;
            while let Some(at) = sent.iter().position(|sent| matches!(sent.1, Message::Collect(_))) {
                lists.extend(sent.remove(at));
            }
            if !world.deliver_any() {
                break;
            }
        }
        world.pass(Duration::from_millis(10));
    }
    assert!(world.results["written"] > 40, "{:?}", world.results);
    world.holders[h].links[2].to_device.extend(lists);
    world.run_until("compared", |world| world.is_complete(h));
    assert!(world.meta.configs.iter().all(|config| config.epoch.0 == 1));
}

/// A member owes an answer, and the holder's process is stopped for a minute.
fn a_pause_of_the_holder_counts_against_nobody(limits: ReplicationLimits) {
    let mut world = attached(limits);
    world.frozen = Some(2);
    world.submit(0, range(0, 1), true);
    world.run_slowly_until("written", Duration::from_millis(1), |world| world.is_idle(0));
    wait(&mut world, 300);
    world.pass(Duration::from_secs(60));
    wait(&mut world, 100);
    assert!(world.meta.configs.iter().all(|config| config.epoch.0 == 1));
    world.run_until("it is ejected in the end", |world| {
        world.meta.configs[0].in_sync.len() == 2
    });
}

#[test]
fn first_read_after_long_outage_needs_few_messages() {
    the_first_read_does_not_wait_for_the_past(usual());
}

#[test]
fn early_read_result_is_never_rolled_back() {
    what_an_early_read_has_returned_stays(usual());
}

#[test]
fn early_read_returns_acknowledged_writes() {
    an_early_read_waits_for_enough_members(usual());
}

#[test]
fn ejection_waits_for_repair_even_if_an_in_flight_write_hides_a_missed_write() {
    nobody_is_ejected_while_an_open_write_hides_what_a_member_lacks(usual());
}

#[test]
fn member_timeout_depends_on_progress_not_total_duration() {
    a_member_that_works_is_not_skipped(usual());
}

#[test]
fn holder_stall_does_not_count_towards_member_timeout() {
    a_pause_of_the_holder_counts_against_nobody(usual());
}

#[test]
fn read_waits_for_a_slow_member_only_at_the_start_of_a_long_first_comparison() {
    for (compared_ms, is_prompt) in [(0, false), (3000, true)] {
        let mut world = attached(usual());
        complete(&mut world, 0, range(0, 4), true);
        while world.deliver_any() {}
        world.meta.down = true;
        let h = take_over(&mut world, &[0, 1, 2]);
        world.catch(h, [2], |it| matches!(it, Message::Collect(list) if list.group.0 == 0));
        wait(&mut world, compared_ms);
        read(&mut world, h, range(0, 4));
        world.catch(h, [2], |it| matches!(it, Message::Read(_)));
        wait(&mut world, 90);
        assert_eq!(world.status(h)[0].phase, GroupPhase::Reconciling);
        assert_eq!(world.is_idle(h), is_prompt, "after {compared_ms} ms");
        world.run_until("read", |world| world.is_idle(h));
        world.history.check().unwrap();
    }
}

#[test]
fn early_reads_write_back_only_blocks_that_differ() {
    let mut world = attached(usual());
    complete(&mut world, 0, range(0, 4), true);
    while world.deliver_any() {}
    world.disconnect(0, 2);
    complete(&mut world, 0, range(1, 1), true);
    let h = take_over(&mut world, &[0, 1, 2]);
    let is_list = |message: &Message| matches!(message, Message::Collect(list) if list.group.0 == 0);
    world.catch(h, [0], is_list);
    for _ in 0..2 {
        complete(&mut world, h, range(0, 8), false);
        assert_eq!(world.status(h)[0].written_back_blocks, 1);
    }
    let told = world
        .notices
        .iter()
        .filter(|notice| matches!(notice, Notice::WritesBack { .. }));
    assert_eq!(told.count(), 1);
    world.history.check().unwrap();
}

/// Members 0 and 1 have the last write of a block, and member 2 the one before. The next holder's comparison hangs.
fn with_one_lagging(before_the_attach: impl FnOnce(&mut World)) -> (World, usize) {
    let mut world = attached(usual());
    complete(&mut world, 0, range(0, 1), true);
    while world.deliver_any() {}
    world.disconnect(0, 2);
    complete(&mut world, 0, range(0, 1), true);
    world.meta.down = true;
    before_the_attach(&mut world);
    let h = take_over(&mut world, &[0, 1, 2]);
    world.catch(
        h,
        [2],
        |message| matches!(message, Message::Collect(list) if list.group.0 == 0),
    );
    (world, h)
}

#[test]
fn early_write_refused_by_full_members_is_rolled_back_to_their_newest_content() {
    let (mut world, h) = with_one_lagging(|_| {});
    let old = world.devices[1].value(Layer(0), range(0, 1));
    (world.devices[1].full, world.devices[2].full) = (true, true);
    complete(&mut world, h, range(0, 2), true);
    assert_eq!(world.results.get("no space"), Some(&1));
    while world.deliver_any() {}
    assert!(
        world
            .devices
            .iter()
            .all(|device| device.value(Layer(0), range(0, 1)) == old)
    );
}

#[test]
fn recreated_replica_is_ignored_by_early_read() {
    let (mut world, h) = with_one_lagging(|world| {
        world.devices[0].groups.clear();
        world.devices[0].blocks.clear();
        // It is not the holder's fault that the write is on one member only.
        world.acked.clear();
    });
    world.frozen = Some(1);
    read(&mut world, h, range(0, 1));
    wait(&mut world, 3000);
    assert!(!world.is_idle(h), "only member 1 has what was acknowledged");
    world.frozen = None;
    world.run_until("read", |world| world.is_idle(h));
    world.history.check().unwrap();
}

#[cfg(feature = "canary")]
#[test]
fn planted_early_io_bugs_are_detected() {
    use crate::planted::Planted;

    let stories: [(fn(ReplicationLimits), Planted); 6] = [
        (the_first_read_does_not_wait_for_the_past, Planted::NoEarlyIo),
        (what_an_early_read_has_returned_stays, Planted::NoWriteBack),
        (an_early_read_waits_for_enough_members, Planted::EarlyReadOfOne),
        (
            nobody_is_ejected_while_an_open_write_hides_what_a_member_lacks,
            Planted::OpenWriteNotCompared,
        ),
        (a_member_that_works_is_not_skipped, Planted::Impatient),
        (a_pause_of_the_holder_counts_against_nobody, Planted::Impatient),
    ];
    for (story, planted) in stories {
        let is_found = std::panic::catch_unwind(|| story(ReplicationLimits { planted, ..usual() })).is_err();
        assert!(is_found, "{planted:?}");
    }
}

#[test]
fn block_status_reports_data_during_a_long_comparison_but_a_list_of_changes_waits() {
    let mut world = attached(usual());
    world.meta.down = true;
    let h = take_over(&mut world, &[0, 1]);
    let list = |range, is_status| Operation::List {
        range,
        above: Version::ZERO,
        is_status,
    };
    let range = range(0, 4);
    for (operation, is_answered) in [
        (Operation::Status { range }, true),
        (list(range, true), true),
        (list(range, false), false),
    ] {
        world.last_status.clear();
        world.submit_unseen(h, range, operation);
        wait(&mut world, 4000);
        assert_eq!(
            (world.is_idle(h), world.last_status == [(4, true)]),
            (is_answered, is_answered)
        );
    }
}
