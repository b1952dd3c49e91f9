//! Scrub and compaction: how fast they go, when they hold back, and how they go on after a restart. Time is virtual.

use std::time::Duration;

use cairn_proto::block::Cursor;
use cairn_proto::ids::{ChunkIndex, Layer, Version};
use cairn_proto::message::WriteData;
use cairn_proto::time::Time;

use super::super::background::{BackgroundScheduler, BackgroundTask};
use super::support::*;
use crate::host::limits::*;
use crate::host::*;
use crate::store::api::{DamageCause, DamagedBlock, ScrubCursor, ScrubState, StoreReply, StoreRequest, Ticket};

const DAY: Duration = Duration::from_secs(24 * 3600);
const RATE: u64 = 16 << 20;

fn background(scrub_rate: u64, compaction_rate: u64) -> BackgroundConfig {
    BackgroundConfig {
        compression_rate: 0,
        scrub_rate,
        scrub_interval: 7 * DAY,
        compaction_rate,
        wall_clock: Some(Duration::from_secs(1_700_000_000)),
    }
}

fn world(background: BackgroundConfig, scrub: ScrubState) -> World {
    let store = HeldStore {
        scrub,
        ..HeldStore::default()
    };
    World::with(HostConfig { background, ..config() }, store)
}

/// A cursor behind so many blocks.
fn cursor(blocks: u64) -> ScrubCursor {
    let at = Cursor {
        chunk: ChunkIndex((blocks / 16384) as u32),
        layer: Layer(0),
        block: (blocks % 16384) as u32,
    };
    ScrubCursor {
        group: holder(1).group(Default::default()),
        at,
    }
}

/// What the store of the device was asked for and has not answered.
fn asked(world: &World, which: impl Fn(&StoreRequest) -> bool) -> Option<(Ticket, StoreRequest)> {
    let mut asked = world.host.store().asked.iter().filter(|(_, request)| which(request));
    asked.next().map(|(ticket, request)| (*ticket, request.clone()))
}

fn scrub(world: &World) -> Option<(Ticket, ScrubCursor)> {
    match asked(world, |request| matches!(request, StoreRequest::Scrub { .. }))? {
        (ticket, StoreRequest::Scrub { from, .. }) => Some((ticket, from)),
        _ => None,
    }
}

fn compact(world: &World) -> Option<(Ticket, ScrubCursor)> {
    match asked(world, |request| matches!(request, StoreRequest::Compact { .. }))? {
        (ticket, StoreRequest::Compact { from }) => Some((ticket, from)),
        _ => None,
    }
}

fn scrubbed(checked: u32, next: Option<ScrubCursor>) -> StoreReply {
    StoreReply::Scrubbed {
        checked,
        damaged: Vec::new(),
        metadata: Vec::new(),
        next,
    }
}

fn moved(moved: u32, next: Option<ScrubCursor>, is_full: bool) -> StoreReply {
    StoreReply::Compacted {
        windows: 1,
        moved,
        extents_before: 0,
        extents_after: 0,
        is_full,
        damaged: Vec::new(),
        next,
    }
}

/// Lets time pass until something is asked for; returns after how many seconds that was, at most `bound`.
fn wait_for<T>(world: &mut World, bound: Duration, what: impl Fn(&World) -> Option<T>) -> Option<(Duration, T)> {
    let start = world.now;
    loop {
        if let Some(found) = what(world) {
            return Some((world.now - start, found));
        }
        let next = world.host.poll_timeout().filter(|at| *at <= start + bound)?;
        world.pass(u64::try_from(next.saturating_since(world.now).as_millis()).unwrap() + 1);
    }
}

/// A pass over so many blocks from where it is; returns the seconds that it took.
fn run_pass(world: &mut World, blocks: u64, mut done: u64) -> f64 {
    let start = world.now;
    loop {
        let (_, (ticket, from)) = wait_for(world, DAY, scrub).expect("the pass goes on");
        assert!(
            from == cursor(done) || (done == 0 && from == ScrubCursor::START),
            "{from:?}"
        );
        done += 256;
        let next = (done < blocks).then(|| cursor(done));
        world.store_answers(ticket, scrubbed(256, next));
        world.store_ends_if(|request| matches!(request, StoreRequest::SaveScrub { .. }));
        if next.is_none() {
            return (world.now - start).as_secs_f64();
        }
    }
}

#[test]
fn scrub_obeys_rate_and_repeats_after_interval() {
    let mut world = world(background(RATE, 0), ScrubState::default());
    let (waited, _) = wait_for(&mut world, DAY, scrub).expect("the first pass begins");
    assert!(waited >= SCRUB_START_DELAY && waited < SCRUB_START_DELAY + Duration::from_secs(1));
    // 1 GiB at 16 MiB a second.
    let took = run_pass(&mut world, 1 << 18, 0);
    assert!((63.0..67.0).contains(&took), "{took} s");
    let state = world.host.status().scrub.state;
    assert_eq!(
        (state.pass, state.finished_pass, state.finished_checked),
        (1, 1, 1 << 18)
    );
    let (waited, _) = wait_for(&mut world, 8 * DAY, scrub).expect("the next pass begins");
    let apart = waited.as_secs_f64() + took;
    assert!((apart - (7 * DAY).as_secs_f64()).abs() < 2.0, "{apart} s");
    assert_eq!(world.host.status().scrub.state.pass, 2);
}

#[test]
fn scrub_paces_itself_to_its_interval_or_reports_overdue() {
    let pass = |highest: u64, data_blocks: u64, interval_s: u64| {
        let config = BackgroundConfig {
            scrub_interval: Duration::from_secs(interval_s),
            ..background(highest, 0)
        };
        let mut background = BackgroundScheduler::new(Time::ZERO, config, Medium::Flash, ScrubState::default());
        let first = background.next_wake().expect("a pass begins");
        let mut done = 0;
        let mut now = first;
        let mut was_overdue = false;
        loop {
            now = now.max(background.next_wake().expect("the pass goes on"));
            was_overdue |= background.status(now).is_overdue;
            let (chore, _) = background.poll(now, true).expect("it is due");
            done += 256 * u64::from(chore == BackgroundTask::Scrub);
            let next = (done < data_blocks).then(|| cursor(done));
            background.handle_reply(now, chore, scrubbed(256, next), data_blocks);
            if next.is_none() {
                assert!(!background.status(now).is_overdue);
                return ((now - first).as_secs(), was_overdue);
            }
        }
    };
    let highest = 16 * RATE;
    let gib = 1 << 18;
    assert_eq!(pass(highest, gib, 1000), (63, false), "it has time");
    let (took, was_overdue) = pass(highest, 64 * gib, 1000);
    assert!((740..=751).contains(&took) && !was_overdue, "{took} s");
    assert_eq!(pass(highest, 64 * gib, 100), (255, true), "at its highest rate");
}

#[test]
fn scrub_progress_is_persisted_periodically_and_at_the_end() {
    let mut world = world(background(RATE, 0), ScrubState::default());
    let mut saves = 0;
    let blocks = 3 * SCRUB_SAVE_BLOCKS;
    let mut done = 0;
    while done < blocks {
        let (_, (ticket, _)) = wait_for(&mut world, DAY, scrub).expect("the pass goes on");
        done += 256;
        let next = (done < blocks).then(|| cursor(done));
        world.store_answers(ticket, scrubbed(256, next));
        if let Some((ticket, request)) = asked(&world, |r| matches!(r, StoreRequest::SaveScrub { .. })) {
            let StoreRequest::SaveScrub { state } = request else {
                unreachable!("it was looked for")
            };
            assert_eq!((state.cursor, state.checked), (next, done));
            saves += 1;
            assert!(scrub(&world).is_none(), "one after the other");
            world.store_answers(ticket, StoreReply::Failed(crate::store::StoreError::NoSpace));
        }
    }
    assert_eq!(saves, 3);
}

#[test]
fn scrub_resumes_after_restart() {
    let state = ScrubState {
        pass: 5,
        cursor: Some(cursor(512)),
        checked: 512,
        damaged: 3,
        finished_pass: 4,
        ..ScrubState::default()
    };
    let mut world = world(background(RATE, 0), state);
    world.pass(1);
    assert_eq!(scrub(&world).map(|(_, from)| from), Some(cursor(512)), "at once");
    assert_eq!(world.host.status().scrub.percent(), Some(51));
    run_pass(&mut world, 1024, 512);
    let state = world.host.status().scrub.state;
    assert_eq!((state.finished_pass, state.finished_checked), (5, 1024));
    assert_eq!(state.finished_damaged, 3);
    assert_eq!(world.host.status().scrub.percent(), None);
}

#[test]
fn scrub_interval_spans_restarts_by_wall_clock_or_counts_from_startup_without_one() {
    let finished = |begun_s| ScrubState {
        pass: 4,
        finished_pass: 4,
        begun_s,
        ..ScrubState::default()
    };
    let begins = |wall_clock: Option<u64>, begun_s| {
        let config = BackgroundConfig {
            wall_clock: wall_clock.map(Duration::from_secs),
            ..background(RATE, 0)
        };
        let mut world = world(config, finished(begun_s));
        let (waited, _) = wait_for(&mut world, 8 * DAY, scrub).expect("it begins");
        waited.as_secs() / (24 * 3600)
    };
    let now = 1_700_000_000;
    let days = 24 * 3600;
    assert_eq!(begins(Some(now), now - 3 * days), 4);
    assert_eq!(begins(Some(now), now - 30 * days), 0, "it is overdue");
    assert_eq!(begins(Some(now), now + 30 * days), 7, "the clock went back");
    assert_eq!(begins(None, now - 3 * days), 7);
    assert_eq!(begins(Some(now), 0), 7);
}

#[test]
fn background_work_without_rates_runs_only_on_request() {
    let mut world = world(background(0, 0), ScrubState::default());
    assert_eq!(world.host.poll_timeout(), None);
    world.event(HostEvent::Scrub);
    world.event(HostEvent::Scrub);
    let took = run_pass(&mut world, 4096, 0);
    assert!(took > 0.9, "{took}");
    assert_eq!(world.host.status().scrub.state.finished_pass, 1);
    assert_eq!(world.host.poll_timeout(), None);
}

/// A pass was asked for, and the device was started again before its end.
#[test]
fn interrupted_manual_scrub_resumes_when_requested_again() {
    let state = ScrubState {
        pass: 5,
        cursor: Some(cursor(512)),
        checked: 512,
        finished_pass: 4,
        ..ScrubState::default()
    };
    let mut world = world(background(0, 0), state);
    assert_eq!(world.host.poll_timeout(), None);
    for (done, pass) in [(512, 5), (0, 6)] {
        assert_eq!(world.host.status().scrub.state.cursor, None, "it stands still");
        world.event(HostEvent::Scrub);
        run_pass(&mut world, 1024, done);
        assert_eq!(world.host.status().scrub.state.finished_pass, pass);
        assert_eq!(world.host.poll_timeout(), None);
    }
}

#[test]
fn guests_take_priority_over_scrub_when_store_is_saturated() {
    let mut config = HostConfig {
        background: background(1 << 40, 0),
        ..config()
    };
    config.limits.store_requests = 1;
    let mut world = World::with(config, HeldStore::default());
    let peer = world.take(1);
    world.event(HostEvent::Scrub);
    // Steps of the scrub that the store works on among so many guest reads: both always wait.
    let mut reads = 0;
    let mut steps = 0;
    let mut done = 0;
    for _ in 0..8 {
        world.send(peer, read(1));
    }
    while reads < 2000 {
        if let Some((ticket, _)) = scrub(&world) {
            steps += 1;
            done += 256;
            world.now += Duration::from_millis(1);
            world.store_answers(ticket, scrubbed(256, Some(cursor(done))));
            world.pass(1);
        } else if asked(&world, |r| matches!(r, StoreRequest::Read { .. })).is_some() {
            reads += 1;
            world.store_ends_only(|r| matches!(r, StoreRequest::Read { .. }));
            world.send(peer, read(1));
        } else {
            world.store_ends();
            world.pass(1);
        }
    }
    // The reads cost 18,000. A sixteenth of that is 4.3 steps.
    assert!((4..=5).contains(&steps), "{steps} steps of the scrub, {reads} reads");
}

#[test]
fn compaction_waits_for_idle_wraps_around_and_obeys_rate() {
    let mut world = world(background(0, 8 << 20), ScrubState::default());
    let peer = world.take(1);
    let (waited, _) = wait_for(&mut world, DAY, compact).expect("it begins");
    assert!(waited >= COMPACT_PAUSE - Duration::from_secs(1), "{waited:?}");
    // 256 MiB at 8 MiB a second.
    let start = world.now;
    for step in 1..=256u64 {
        let (_, (ticket, from)) = wait_for(&mut world, DAY, compact).expect("it goes on");
        assert!(from == cursor((step - 1) * 256) || step == 1, "{from:?}");
        world.store_answers(ticket, moved(256, Some(cursor(step * 256)), false));
    }
    let took = (world.now - start).as_secs_f64();
    assert!((31.0..34.0).contains(&took), "{took} s");
    // Guests ask for much: it holds back until they do not.
    for _ in 0..=COMPACT_GUEST_REQUESTS_MAX {
        world.send(peer, read(1));
        world.store_ends_only(|r| matches!(r, StoreRequest::Read { .. }));
    }
    let (waited, (ticket, _)) = wait_for(&mut world, DAY, compact).expect("it goes on");
    assert!(waited >= Duration::from_secs(1), "{waited:?}");
    world.store_answers(ticket, moved(0, None, false));
    // The round has moved something: another follows at once, and as that moves nothing, a pause, for nothing is
    // written.
    let (waited, (ticket, from)) = wait_for(&mut world, DAY, compact).expect("another round");
    assert!(
        from == ScrubCursor::START && waited < Duration::from_secs(5),
        "{waited:?}"
    );
    world.store_answers(ticket, moved(0, None, false));
    assert!(wait_for(&mut world, DAY, compact).is_none(), "nothing was written");
    world.send(peer, write(1, 77, WriteData::Discard));
    world.store_ends();
    assert!(wait_for(&mut world, DAY, compact).is_some());
}

#[test]
fn region_clearing_matches_guest_write_rate_and_runs_at_full_rate_when_idle() {
    let mut world = world(background(0, 8 << 20), ScrubState::default());
    let peer = world.take(1);
    // Steps of 100 blocks in ten seconds, beside so many requests and written blocks in each tenth of a second.
    let mut steps = |requests: u32, blocks: u64| {
        let mut steps = 0;
        for _ in 0..100 {
            for _ in 0..requests {
                world.send(peer, read(1));
                world.store_ends_only(|r| matches!(r, StoreRequest::Read { .. }));
            }
            *world.host.store.clearing.get_or_insert(0) += blocks;
            for _ in 0..10 {
                world.pass(10);
                if let Some((ticket, _)) = asked(&world, |r| matches!(r, StoreRequest::ClearRegions)) {
                    world.store_answers(ticket, moved(99, Some(ScrubCursor::START), false));
                    steps += 1;
                }
            }
        }
        steps
    };
    let found = [steps(110, 0), steps(110, 50), steps(0, 0)];
    assert!(
        found[0] <= 1 && (42..=52).contains(&found[1]) && (160..=210).contains(&found[2]),
        "{found:?}"
    );
}

#[test]
fn compaction_continues_after_wrapping_around() {
    let mut world = world(background(0, 8 << 20), ScrubState::default());
    let (_, (mut ticket, _)) = wait_for(&mut world, DAY, compact).expect("the first round begins");
    // Nothing was moved yet: room is being made.
    for _ in 0..3 {
        world.store_answers(ticket, moved(0, Some(ScrubCursor::START), false));
        let (waited, next) = wait_for(&mut world, DAY, compact).expect("the round goes on");
        assert!(waited < Duration::from_secs(1), "{waited:?}");
        assert_eq!(next.1, ScrubCursor::START);
        ticket = next.0;
    }
    world.store_answers(ticket, moved(0, None, false));
    assert!(
        wait_for(&mut world, DAY, compact).is_none(),
        "nothing was moved, and nothing is written"
    );
}

#[test]
fn compaction_pauses_without_space_and_stops_on_device_failure() {
    let mut world = world(background(0, 8 << 20), ScrubState::default());
    let (_, (ticket, _)) = wait_for(&mut world, DAY, compact).expect("it begins");
    world.store_answers(ticket, moved(0, Some(cursor(256)), true));
    let peer = world.take(1);
    world.send(peer, write(1, 77, WriteData::Discard));
    world.store_ends();
    let (waited, (_, from)) = wait_for(&mut world, DAY, compact).expect("it tries again");
    assert!(waited >= COMPACT_PAUSE - Duration::from_secs(1), "{waited:?}");
    assert_eq!(from, ScrubCursor::START);
    world.store_fails(crate::store::StoreError::Poisoned(cairn_proto::disk::DiskError {
        errno: 5,
    }));
    assert_eq!(world.host.requests(), 0, "the step has ended");
    assert!(wait_for(&mut world, DAY, compact).is_none());
}

#[test]
fn damage_is_listed_and_counted() {
    let mut world = world(background(RATE, 0), ScrubState::default());
    world.event(HostEvent::Scrub);
    let (ticket, _) = scrub(&world).expect("it begins");
    let damaged = DamagedBlock {
        group: holder(1).group(Default::default()),
        layer: Layer(0),
        chunk: ChunkIndex(1),
        block: 5,
        version: Version::from_bits(9),
        cause: DamageCause::Mismatch,
    };
    let reply = StoreReply::Scrubbed {
        checked: 256,
        damaged: vec![damaged],
        metadata: Vec::new(),
        next: Some(cursor(256)),
    };
    world.store_answers(ticket, reply);
    assert_eq!(world.host.damage().copied().collect::<Vec<_>>(), [damaged]);
    assert_eq!(world.host.status().scrub.state.damaged, 1);
}

#[test]
fn failed_background_step_is_retried_later() {
    let mut world = world(background(RATE, 0), ScrubState::default());
    world.event(HostEvent::Scrub);
    let (ticket, _) = scrub(&world).expect("it begins");
    world.store_answers(ticket, StoreReply::Failed(crate::store::StoreError::Busy));
    let (waited, (_, from)) = wait_for(&mut world, DAY, scrub).expect("it tries again");
    assert!(waited >= RETRY_PAUSE, "{waited:?}");
    assert_eq!(from, ScrubCursor::START);
}

#[test]
fn scrub_step_counts_as_device_load_but_not_as_backlog() {
    let mut world = world(background(RATE, 0), ScrubState::default());
    let (_, (ticket, _)) = wait_for(&mut world, DAY, scrub).expect("the first pass begins");
    world.host.take_load(world.now);
    world.pass(500);
    world.store_answers(ticket, scrubbed(256, Some(cursor(256))));
    let sample = world.host.take_load(world.now);
    assert_eq!(sample.scrub_percent, 100);
    assert_eq!(sample.backlog, 0);
}

/// Requests the verification of the replica in which `cursor` lies.
fn request_verification(world: &mut World, revision: u32) {
    let task = VerificationTask {
        group: cursor(0).group,
        revision: cairn_proto::ids::Revision(revision),
    };
    world.host.handle(world.now, HostEvent::Verify(vec![task]));
    world.pass(1);
}

/// Answers the next scrub request, which must start at `from`.
#[track_caller]
fn answer_step(world: &mut World, from: ScrubCursor, reply: StoreReply) {
    let (_, (ticket, asked)) = wait_for(world, Duration::from_secs(60), scrub).expect("a step follows");
    assert_eq!(asked, from);
    world.store_answers(ticket, reply);
}

/// Returns whether the only verification has damage, and whether it has finished.
fn verdict(world: &World) -> (bool, bool) {
    let progress = world.host.status().verifications[0];
    (progress.damaged, progress.intact)
}

fn with_damage(group: cairn_proto::ids::GroupId, next: Option<ScrubCursor>) -> StoreReply {
    let block = DamagedBlock {
        group,
        layer: Layer(0),
        chunk: ChunkIndex(0),
        block: 300,
        version: Version::ZERO,
        cause: DamageCause::Mismatch,
    };
    StoreReply::Scrubbed {
        checked: 256,
        damaged: vec![block],
        metadata: Vec::new(),
        next,
    }
}

#[test]
fn verification_rereads_damaged_blocks_and_passes_once_they_are_intact() {
    let mut world = world(background(0, 0), ScrubState::default());
    let group = cursor(0).group;
    request_verification(&mut world, 1);
    answer_step(&mut world, cursor(0), scrubbed(256, Some(cursor(256))));
    answer_step(&mut world, cursor(256), with_damage(group, Some(cursor(512))));
    answer_step(&mut world, cursor(512), scrubbed(256, None));
    request_verification(&mut world, 1);
    answer_step(&mut world, cursor(256), with_damage(group, Some(cursor(512))));
    assert_eq!(verdict(&world), (true, false));
    answer_step(&mut world, cursor(256), scrubbed(256, Some(cursor(512))));
    assert_eq!(verdict(&world), (false, true));
    assert!(wait_for(&mut world, DAY, scrub).is_none());
}

#[test]
fn verification_stops_at_the_end_of_its_replica_and_ignores_damage_beyond() {
    let mut world = world(background(0, 0), ScrubState::default());
    let mut beyond = cursor(256);
    beyond.group.index.0 += 1;
    request_verification(&mut world, 1);
    answer_step(&mut world, cursor(0), with_damage(beyond.group, Some(beyond)));
    assert_eq!(verdict(&world), (false, true));
}

#[test]
fn a_lost_index_page_fails_a_verification() {
    use crate::store::api::{DamagedMetadata, MetadataKind};
    let mut world = world(background(0, 0), ScrubState::default());
    let page = DamagedMetadata {
        kind: MetadataKind::IndexPage {
            group: cursor(0).group,
            layer: Layer(0),
            chunk: ChunkIndex(0),
            block: 0,
        },
        place: cairn_proto::disk::DeviceBlock(0),
        cause: DamageCause::Lost,
        is_repaired: false,
    };
    request_verification(&mut world, 1);
    for _ in 0..2 {
        let reply = StoreReply::Scrubbed {
            checked: 0,
            damaged: Vec::new(),
            metadata: vec![page],
            next: None,
        };
        answer_step(&mut world, cursor(0), reply);
    }
    assert_eq!(verdict(&world), (true, false));
    assert_eq!(world.host.damaged_metadata(), [page]);
}

#[test]
fn scrub_step_started_before_a_verification_request_does_not_satisfy_it() {
    let running = ScrubState {
        pass: 1,
        cursor: Some(cursor(0)),
        ..ScrubState::default()
    };
    let mut world = world(background(RATE, 0), running);
    wait_for(&mut world, DAY, scrub).expect("the pass continues");
    request_verification(&mut world, 1);
    answer_step(&mut world, cursor(0), scrubbed(256, None));
    world.store_ends_if(|request| matches!(request, StoreRequest::SaveScrub { .. }));
    assert_eq!(verdict(&world), (false, false), "that was the step of the pass");

    wait_for(&mut world, DAY, scrub).expect("the verification starts");
    request_verification(&mut world, 2);
    answer_step(&mut world, cursor(0), scrubbed(256, None));
    assert_eq!(
        verdict(&world),
        (false, false),
        "that was the step of the first request"
    );
    answer_step(&mut world, cursor(0), scrubbed(256, None));
    assert_eq!(verdict(&world), (false, true));
}
