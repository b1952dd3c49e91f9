//! Digests, and work that does not grow with the volumes.

use std::collections::BTreeSet;

use cairn_api::held::HeldSender;
use cairn_proto::message::Holder;
use cairn_proto::planted::{BUILT_IN, Planted};
use proptest::prelude::*;

use super::*;
use crate::leader::heal::condition::HealthEvaluator;
use crate::state::command::ReplicaCommand;

const V: VolumeId = VolumeId(1);
const CLIENT: ClientId = ClientId([1; 16]);

fn holder(volume: u64) -> Holder {
    Holder {
        volume: VolumeId(volume),
        generation: Generation::new(1).unwrap(),
    }
}

impl Story {
    /// A heartbeat of node 1 and its answer. Returns how many attachments it has named.
    fn beat(&mut self, sender: &mut HeldSender) -> usize {
        let changes = sender.changes();
        sender.handle_response(self.view.record_held(NodeId(1), &changes, &self.fixture.0, self.now));
        changes.added.len() + changes.removed.len()
    }

    fn is_dead(&self) -> bool {
        self.view.displaceable(V, &self.fixture.0, self.now).is_some()
    }

    /// The holder reports a healthy volume at its first epoch, with the mark 1.
    fn healthy(&mut self, id: VolumeId) {
        let state = &self.fixture.0;
        let volume = &self.fixture.0.volumes()[&id];
        let group = GroupReport {
            epoch: Epoch(1),
            phase: GroupPhase::Serving,
            compared_percent: 100,
            members: [].into(),
        };
        let report = AttachmentReport {
            generation: volume.generation,
            repair_worker: None,
            groups: [(GroupIndex(0), group)].into(),
            damaged_blocks: 0,
            repaired_blocks: 0,
            serves_initiators: false,
        };
        self.view
            .record_marked_report(id, report, (1, volume.revision), state, self.now);
    }

    fn pass_with_digest(&mut self, digest: u64, seconds: u64) {
        for _ in 0..seconds {
            self.view.handle_digest("", CLIENT, digest, self.now);
            self.pass(1);
        }
    }

    /// So many healthy volumes like `v`, all held by one client.
    fn with_held(count: u64) -> Story {
        let mut story = Story::new();
        story.attach(1, false);
        let group = story.group();
        let state = &mut story.fixture.0;
        for volume in (2..=count).map(VolumeId) {
            let name = format!("v{}", volume.0);
            state.volumes.insert(
                volume,
                Volume {
                    identity: cairn_proto::identity::DiskIdentity::derive(name.as_bytes()),
                    name,
                    ..state.volumes()[&V].clone()
                },
            );
            state.put_group(
                GroupId {
                    volume,
                    index: GroupIndex(0),
                },
                group.clone(),
            );
        }
        state.last_volume = count;
        state.reindex();
        (1..=count).for_each(|id| story.healthy(VolumeId(id)));
        story.pass_with_digest(count, 1);
        story
    }

    fn visits(&mut self, work: impl FnOnce(&mut Story)) -> usize {
        let before = self.view.visits;
        work(self);
        (self.view.visits - before) as usize
    }
}

#[test]
fn lost_heartbeat_responses_after_leader_change_do_not_fence_a_live_holder() {
    let is_fenced = |planted| {
        let mut story = Story::new();
        let mut sender = HeldSender::default();
        story.attach(1, false);
        sender.set([holder(1)]);
        story.beat(&mut sender);
        story.view.planted = planted;
        story.view.reset(story.now);
        (0..200).any(|_| {
            for node in (1..=3).map(NodeId) {
                story
                    .view
                    .record_held(node, &sender.changes(), &story.fixture.0, story.now);
            }
            story.pass(1);
            story.is_dead()
        })
    };
    assert!(!is_fenced(Planted::Nothing));
    assert_eq!(is_fenced(Planted::DigestUnchecked), BUILT_IN);
}

#[test]
fn heartbeats_send_the_attachment_list_once_in_pages_and_then_as_deltas() {
    let mut story = Story::with_held(10);
    let mut sender = HeldSender::default();
    let last = HELD_VOLUMES_MAX as u64 + 10;
    sender.set((1..=last).map(holder));
    assert_eq!([(); 3].map(|()| story.beat(&mut sender)), [HELD_VOLUMES_MAX, 10, 0]);
    story.view.reset(story.now);
    assert_eq!([(); 4].map(|()| story.beat(&mut sender)), [0, HELD_VOLUMES_MAX, 10, 0]);
    story.pass(100);
    story.beat(&mut sender);
    sender.set((2..=last).map(holder));
    assert_eq!([(); 2].map(|()| story.beat(&mut sender)), [1, 0]);
    story.pass(59);
    assert!(!story.is_dead(), "it was in the list less than a minute ago");
    story.pass(1);
    assert!(story.is_dead());
}

proptest! {
    #[test]
    fn leader_misses_no_attachment_despite_lost_late_or_duplicate_heartbeats(steps in prop::collection::vec((0..7, 1..99usize), 0..80)) {
        let state = State::default();
        let mut view = Observations::default();
        let mut sender = HeldSender::default();
        let mut held = BTreeSet::new();
        let mut sent = vec![sender.changes()];
        let mut answers = vec![0];
        let mut now = Time::ZERO;
        for (step, draw) in steps.into_iter().chain([(6, 0); 3]) {
            // No earlier doubt may cover a fault.
            now += Duration::from_millis(HOLDER_SILENCE_MS);
            let mut hear = |changes: &_| view.record_held(NodeId(1), changes, &state, now);
            match step {
                0 => {
                    held = &held ^ &[holder(draw as u64 % 5)].into();
                    sender.set(held.clone());
                }
                1 => sent.push(sender.changes()),
                2 => answers.push(hear(&sent[draw % sent.len()])),
                3 => sender.handle_response(answers[draw % answers.len()]),
                4 => view.reset(now),
                _ => {
                    let answer = hear(&sender.changes());
                    if step == 6 {
                        sender.handle_response(answer);
                    }
                    prop_assert!(held.iter().all(|it| !view.rules_out(NodeId(1), it, now)));
                }
            }
        }
        prop_assert!((0..5).map(holder).all(|it| view.rules_out(NodeId(1), &it, now) != held.contains(&it)));
    }
}

#[test]
fn only_a_matching_attachment_digest_keeps_a_guest_alive() {
    let mut story = Story::with_held(1);
    story.pass_with_digest(1, 200);
    story.pass_with_digest(2, 55);
    assert!(!story.is_dead());
    assert_eq!(story.view.handle_digest("another", CLIENT, 1, story.now), 0);
    story.pass_with_digest(2, 6);
    assert!(story.is_dead() && story.keeper().is_some());
}

#[test]
fn dead_guest_is_detected_with_digest_reports_and_a_short_dead_after_setting() {
    let mut story = Story::with_held(1);
    let dead_after_ms = COMMAND_SILENCE_MS / 2;
    let settings = ChangeSettings {
        dead_after_ms: Some(dead_after_ms),
        ..Default::default()
    };
    story.fixture.apply(settings).unwrap();
    assert_eq!(story.visits(|story| story.pass_with_digest(1, 20)), 0);
    let visits = story.visits(|story| story.pass(dead_after_ms / 1000));
    assert!(story.is_dead());
    assert!(visits > 0, "healing has inspected the volume");
}

#[test]
fn attachment_digest_excludes_volumes_that_are_unhealthy_or_have_changed() {
    let mut story = Story::with_held(2);
    let sum = |story: &mut Story| story.view.handle_digest("", CLIENT, 0, story.now);
    story.report(None, 0);
    assert_eq!(sum(&mut story), 1);
    story.healthy(V);
    story.healthy(V);
    story.pass_with_digest(2, 100);
    assert_eq!(sum(&mut story), 2);
    story.configure(&[1, 2], &[]);
    story.pass(1);
    assert_eq!((sum(&mut story), story.is_dead()), (1, false));
    story.healthy(V);
    assert_eq!(sum(&mut story), 1, "the holder has an old epoch");
}

#[test]
fn node_key_rotation_invalidates_the_attachment_digest() {
    use crate::state::access::tests::{cluster, rotate};
    let mut story = Story::new();
    story.fixture.0 = cluster();
    story.attach(1, false);
    story.pass(1);
    story.healthy(V);
    assert_eq!(story.view.handle_digest("", CLIENT, 1, story.now), 1);
    story.fixture.apply(rotate("n1", 9)).unwrap();
    story.pass(1);
    assert_eq!(story.view.handle_digest("", CLIENT, 1, story.now), 0);
}

#[test]
fn idle_tick_visits_no_volume_and_dead_guest_scan_is_incremental() {
    let mut story = Story::with_held(10_000);
    assert_eq!(story.visits(|story| story.pass_with_digest(10_000, 70)), 0);
    for _ in 0..90 {
        assert!(story.visits(|story| story.pass(1)) <= 2 * SWEEP_MAX);
    }
    assert_eq!(story.view.tasks.len(), 3 * REPAIRS_PER_NODE_MAX);
}

#[test]
fn many_degraded_groups_are_visited_incrementally_worst_first() {
    const COUNT: u64 = 10_000;
    let mut story = Story::with_held(COUNT);
    let state = &mut story.fixture.0;
    for (id, group) in &state.groups().clone() {
        let mut group = Group {
            epoch: Epoch(2),
            ..group.clone()
        };
        group.stale = group.in_sync.split_off(if id.volume.0 == COUNT { 1 } else { 2 });
        state.put_group(*id, group);
    }
    story.dies(3);
    story.pass(59);
    story.settings.rebuild_after /= 2;
    let survey = |story: &Story| {
        HealthEvaluator::new(&story.fixture.0, &story.view, story.now, &story.settings).survey_with(|_, _| ())
    };
    for _ in 0..COUNT.div_ceil(SURVEY_VOLUMES_MAX as u64) {
        assert!(survey(&story).is_partial);
        let step = |story: &mut Story| {
            assert!(
                story
                    .view
                    .advance_survey(&story.fixture.0, story.now, &story.settings, |_, _| ())
                    .is_some()
            )
        };
        assert!(story.visits(step) <= SURVEY_VOLUMES_MAX);
    }
    let found = survey(&story);
    assert_eq!(
        (found.is_partial, found.totals.degraded, found.unhealthy[0].volume.0),
        (false, COUNT, COUNT)
    );
    assert!(story.visits(|story| story.pass(1)) <= 4 * SWEEP_MAX);
    let first = story.proposed.iter().find_map(|command| match command {
        Command::Replica(ReplicaCommand::ReplaceMember(replace)) => Some(replace.volume.0),
        _ => None,
    });
    assert_eq!(first, Some(COUNT));
}
