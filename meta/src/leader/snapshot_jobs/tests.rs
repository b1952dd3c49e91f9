//! The snapshot scheduler beside healing, with holders that the test plays.

use cairn_proto::guests::Guest;
use cairn_proto::ids::{GroupIndex, GuestName, NodeId, Version};
use cairn_proto::planted::{BUILT_IN, Planted};
use cairn_proto::tasks::Reply;

use super::*;
use crate::leader::heal::{HealSettings, decide};
use crate::limits::{
    FREEZE_RESPONSE_MS, HOLD_BACK_MS, HOLDER_SILENCE_MS, UNEQUAL_REPLICAS_PAUSE_MS, URGENT_TASKS_PER_NODE_MAX,
};
use crate::state::command::{Attach, CreateVolume, FlattenVolume, VolumeSettings};
use crate::state::guests::CurrentGuest;
use crate::state::history::tests::{V, W, clone};
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device};

struct Story {
    fixture: Fixture,
    snapshot_jobs: SnapshotJobs,
    view: Observations,
    now: Time,
    wish: Option<JobRequest>,
    progress: Option<Progress>,
    /// The last task of each volume that asks for something.
    tasks: BTreeMap<VolumeId, Task>,
    /// Nodes 1 to this one send heartbeats.
    alive: u8,
}

impl Story {
    /// Volumes `v` and `w`, which guests hold. Somebody wants a snapshot of these ones.
    fn new(volumes: &[VolumeId]) -> Story {
        let mut fixture = Fixture::with_volume();
        fixture.apply(create("w", GIB)).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        fixture.apply(attach("w", 2, false)).unwrap();
        let names = volumes.iter().map(|id| (*id, "s".to_string())).collect();
        let wish = (!volumes.is_empty()).then(|| JobRequest::Snapshots {
            names,
            details: SnapshotOptions::default(),
        });
        let mut story = Story {
            fixture,
            snapshot_jobs: SnapshotJobs::default(),
            view: Observations::default(),
            now: Time::ZERO,
            wish,
            progress: None,
            tasks: BTreeMap::new(),
            alive: 3,
        };
        story.pass(1);
        story
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            self.now += Duration::from_millis(100);
            if let Some(wish) = self.wish.take() {
                self.progress = Some(self.snapshot_jobs.submit(&self.fixture.0, self.now, None, wish.clone()));
                self.wish = matches!(self.progress, Some(Progress::Waiting(_))).then_some(wish);
            }
            for action in self.snapshot_jobs.step(&self.fixture.0, &mut self.view, self.now) {
                match action {
                    Action::Propose { proposal, command, .. } => {
                        self.snapshot_jobs.applied(proposal, self.fixture.apply(command))
                    }
                    Action::SendTask { task, .. } if task.step != Step::Refresh => {
                        drop(self.tasks.insert(task.volume, task))
                    }
                    _ => {}
                }
            }
            for number in 1..=self.alive {
                self.view.handle_heartbeat(NodeId(number.into()), self.now);
                self.view.record_device(device(number), self.now);
            }
            decide(&self.fixture.0, &mut self.view, self.now, &HealSettings::default());
        }
    }

    fn answer(&mut self, volumes: &[VolumeId], reply: Reply) {
        for task in volumes.iter().map(|id| &self.tasks[id]) {
            self.snapshot_jobs.handle_response(TaskResponse {
                volume: task.volume,
                generation: task.generation,
                number: task.views.last_number,
                reply,
            });
        }
        self.pass(1);
    }

    fn ready(&mut self, id: VolumeId) {
        self.answer(
            &[id],
            Reply::Ready {
                cut: Version::end_of(self.tasks[&id].generation),
                size_bytes: GIB,
            },
        );
    }

    fn worker_attaches(&mut self) {
        assert!(self.view.tasks.contains_key(&V), "no repair worker was called");
        let displace = self.view.displaceable(V, &self.fixture.0, self.now);
        self.fixture
            .apply(Attach {
                repair_worker: true,
                displace,
                ..attach("v", 9, false)
            })
            .unwrap();
        self.pass(1);
    }

    /// Lets a second pass, and plays the repair workers. Each attaches its volume and releases it a second later,
    /// unless it takes part in a snapshot attempt.
    fn run_workers(&mut self) {
        for id in Vec::from_iter(self.view.tasks.keys().copied()) {
            let volume = self.fixture.0.volumes()[&id].clone();
            if volume.is_held_for_guest() {
                let command = Attach {
                    repair_worker: true,
                    displace: self.view.displaceable(id, &self.fixture.0, self.now),
                    ..attach(&volume.name, 9, false)
                };
                self.fixture.apply(command).unwrap();
            } else if let Some(task) = self.tasks.get(&id).filter(|task| task.generation == volume.generation) {
                self.snapshot_jobs.handle_response(TaskResponse {
                    volume: id,
                    generation: task.generation,
                    number: task.views.last_number,
                    reply: Reply::Ready {
                        cut: Version::end_of(task.generation),
                        size_bytes: GIB,
                    },
                });
            } else if volume.holder.is_some() {
                self.fixture.release(id, true);
            }
        }
        self.pass(1);
    }

    fn is_refused(&self, code: Code) -> bool {
        matches!(&self.progress, Some(Progress::Refused(refusal)) if refusal.code == code)
    }
}

/// A story with `--freeze`.
impl Story {
    fn freezing() -> Story {
        let mut story = Story::new(&[]);
        let guest = Guest {
            name: GuestName([1; 16]),
            process: Some(7),
            ..Guest::default()
        };
        let last = Default::default();
        story.fixture.0.volumes.get_mut(&V).unwrap().guests.guest = Some(CurrentGuest { guest, last });
        let details = SnapshotOptions {
            freeze: true,
            ..SnapshotOptions::default()
        };
        story.wish = Some(JobRequest::Snapshots {
            names: vec![(V, "s".to_string())],
            details,
        });
        story.pass(1);
        assert!(story.tasks.is_empty(), "no cut before the freeze");
        assert_eq!(
            story
                .snapshot_jobs
                .freeze_orders("stranger", ExportId::default())
                .count(),
            0
        );
        story
    }

    fn host_says(&mut self, news: FreezeResponse) {
        let principal = &self.fixture.0.volumes()[&V].holder.as_ref().unwrap().principal;
        for order in self.snapshot_jobs.freeze_orders(principal, ExportId::default()) {
            order.handle_response(news.clone());
        }
        self.pass(1);
    }

    fn was_frozen(&self) -> Option<bool> {
        let (_, snapshot) = self.fixture.0.volumes()[&V].history.named("s")?;
        assert_eq!(snapshot.is_frozen, snapshot.freeze_failure.is_none());
        Some(snapshot.is_frozen)
    }
}

#[test]
fn snapshot_is_marked_frozen_only_if_the_host_confirms_the_thaw_after_it_is_taken() {
    let too_late = FreezeResponse::Failed("10 s have passed".to_string());
    for (last, is_frozen) in [
        (FreezeResponse::Thawed, true),
        (too_late, false),
        (FreezeResponse::Frozen, false),
    ] {
        let mut story = Story::freezing();
        story.host_says(FreezeResponse::Frozen);
        story.host_says(FreezeResponse::Thawed);
        story.ready(V);
        assert_eq!(story.was_frozen(), None);
        story.host_says(last);
        story.pass(FREEZE_RESPONSE_MS / 1000);
        assert_eq!(story.was_frozen(), Some(is_frozen));
    }
}

#[test]
fn snapshot_retried_after_the_guest_thaws_is_not_marked_frozen() {
    let mut story = Story::freezing();
    story.host_says(FreezeResponse::Frozen);
    story.ready(V);
    story.answer(&[V], Reply::Aborted { group: None });
    story.host_says(FreezeResponse::Thawed);
    story.ready(V);
    assert_eq!(story.was_frozen(), Some(false));
}

#[test]
fn repair_worker_takes_over_the_snapshot_of_a_dead_holder_and_old_responses_are_ignored() {
    let mut story = Story::new(&[V]);
    story.pass(HOLDER_SILENCE_MS / 1000 - 2);
    assert!(story.view.tasks.is_empty());
    story.pass(2);
    let first = story.tasks.clone();
    story.worker_attaches();
    assert!(story.tasks[&V].views.last_number > first[&V].views.last_number);
    story.tasks = first;
    story.ready(V);
    assert!(
        story.fixture.snapshot_names().is_empty(),
        "the old holder's answer counts no more"
    );
    story.ready(V);
    assert_eq!(story.progress, Some(Progress::Done));
}

#[test]
fn group_snapshot_completes_when_it_needs_more_repair_workers_than_a_node_allows() {
    let mut story = Story::new(&[]);
    story.fixture.release(V, true);
    story.fixture.release(W, true);
    let mut names = Vec::new();
    for number in 0..=URGENT_TASKS_PER_NODE_MAX {
        let name = format!("x{number}");
        let on_node_1 = CreateVolume {
            unresponsive: vec![device(2), device(3)],
            settings: VolumeSettings {
                replicas: 1,
                write_quorum: 1,
                allow_single_replica: true,
                ..Default::default()
            },
            ..create(&name, GIB)
        };
        story.fixture.apply(on_node_1).unwrap();
        story.fixture.apply(attach(&name, 1, false)).unwrap();
        names.push((story.fixture.0.find(&by_name(&name)).unwrap().0, "s".to_string()));
    }
    story.pass(HOLDER_SILENCE_MS / 1000 + 1);
    story.wish = Some(JobRequest::Snapshots {
        names,
        details: SnapshotOptions::default(),
    });
    story.pass(1);
    assert_eq!(story.view.tasks_of(NodeId(1)).len(), URGENT_TASKS_PER_NODE_MAX);
    (0..10).for_each(|_| story.run_workers());
    assert_eq!(story.progress, Some(Progress::Done));
}

#[test]
fn group_snapshot_restarts_when_detached_volume_is_rolled_back() {
    let mut story = Story::new(&[]);
    story.fixture.release(V, true);
    let earlier = story.fixture.take(V, "earlier");
    story.wish = Some(JobRequest::Snapshots {
        names: vec![(V, "s".to_string()), (W, "s".to_string())],
        details: SnapshotOptions::default(),
    });
    story.pass(1);
    let first_number = story.tasks[&W].views.last_number;
    story.fixture.apply(story.fixture.rollback(earlier, false)).unwrap();
    story.ready(W);
    assert!(
        story.fixture.history().named("s").is_none(),
        "the cut of `w` may be older than the rollback of `v`"
    );
    assert!(story.tasks[&W].views.last_number > first_number);
    story.ready(W);
    assert_eq!(story.progress, Some(Progress::Done));
}

#[test]
fn group_snapshot_holds_io_until_all_volumes_are_cut_and_restarts_on_a_detach() {
    let only_one_has_closed = |planted| {
        let mut story = Story::new(&[V, W]);
        story.view.planted = planted;
        story.answer(&[V], Reply::Prepared);
        assert_eq!(story.tasks[&V].step, Step::Prepare);
        story.answer(&[W], Reply::Prepared);
        story.answer(&[V], Reply::Closed);
        story
    };
    let holds_back = |story: &Story| matches!(story.tasks[&V].step, Step::Close { hold: Some(_) });
    if BUILT_IN {
        assert!(
            !holds_back(&only_one_has_closed(Planted::GoOnEarly)),
            "the bug is caught"
        );
    }
    let mut story = only_one_has_closed(Planted::Nothing);
    assert!(holds_back(&story));
    story.answer(&[W], Reply::Closed);
    assert!(story.tasks.values().all(|task| task.step == Step::Resume));
    story.ready(V);
    story.fixture.release(W, true);
    story.pass(1);
    assert_eq!(
        (story.tasks[&V].step, story.fixture.snapshot_names()),
        (Step::Close { hold: None }, vec![])
    );
    story.ready(V);
    assert_eq!(story.progress, Some(Progress::Done));
}

#[test]
fn snapshot_request_fails_on_slow_holders_blocked_group_or_departed_caller() {
    let mut story = Story::new(&[V, W]);
    for _ in HOLD_BACK_MS {
        assert!(story.wish.is_some());
        story.answer(&[V, W], Reply::Prepared);
        story.answer(&[W], Reply::HoldExpired);
    }
    assert!(story.is_refused(Code::NotAtOneInstant));

    let mut story = Story::new(&[V]);
    story.answer(
        &[V],
        Reply::Aborted {
            group: Some(GroupIndex(0)),
        },
    );
    assert!(story.is_refused(Code::GroupWaits));

    let mut story = Story::new(&[V]);
    story.wish = None;
    story.pass(JOB_REQUEST_TTL_MS / 1000);
    assert!(story.snapshot_jobs.jobs.is_empty());
    assert!(story.fixture.history().last_number > story.tasks[&V].views.last_number);
}

#[test]
fn a_forced_rollback_waits_until_a_repair_worker_has_fenced_the_guest() {
    let mut story = Story::new(&[]);
    let snapshot = story.fixture.take(V, "s");
    for force in [false, true] {
        story.wish = Some(JobRequest::RollBack(story.fixture.rollback(snapshot, force)));
        story.pass(3);
        assert_eq!(
            (story.is_refused(Code::VolumeAttached), story.view.tasks.is_empty()),
            (!force, !force)
        );
    }
    story.worker_attaches();
    assert_eq!(
        (story.tasks[&V].step, &story.fixture.history().rollback),
        (Step::Settle, &None)
    );
    story.fixture.release(V, true);
    story.pass(1);
    assert_eq!(story.progress, Some(Progress::Done));
}

#[test]
fn forced_rollback_reissues_the_repair_task_if_a_guest_displaced_the_worker() {
    let mut story = Story::new(&[]);
    let snapshot = story.fixture.take(V, "s");
    story.fixture.release(V, false);
    story.pass(UNEQUAL_REPLICAS_PAUSE_MS / 1000 + 1);
    story.worker_attaches();
    // No healing round runs between the guest's attachment and its eviction.
    story.fixture.apply(attach("v", 1, false)).unwrap();
    story.wish = Some(JobRequest::RollBack(story.fixture.rollback(snapshot, true)));
    story.pass(1);
    assert_eq!(
        story.view.tasks[&V].generation_seen,
        story.fixture.0.volumes()[&V].generation,
        "a node runs each task only once"
    );
    story.worker_attaches();
    story.fixture.release(V, true);
    story.pass(1);
    assert_eq!(story.progress, Some(Progress::Done));
}

#[test]
fn table_update_waits_for_absent_member_unless_there_is_a_reader() {
    let mut story = Story::new(&[]);
    story.fixture.release(V, true);
    story.alive = 2;
    story.pass(6);
    story.fixture.take(V, "s");
    story.pass(1);
    assert!(story.view.tasks.is_empty());
    story.view.record_reader(&story.fixture.0, V, story.now);
    story.pass(1);
    story.worker_attaches();
    story.fixture.release(V, true);
    story.fixture.release(W, true);
    story.fixture.take(W, "s");
    story.alive = 3;
    story.pass(1);
    assert!(story.view.tasks.keys().eq(&[W]));
}

/// Creates `count` clones of a new snapshot of `v`, whose guest has left, and asks for them to be flattened.
fn flatten_clones(story: &mut Story, count: usize, kek: Option<&str>) -> Vec<VolumeId> {
    story.fixture.release(V, true);
    let snapshot = story.fixture.take(V, "s");
    let flatten = |number| {
        let name = format!("clone-{number}");
        let mut command = clone(V, snapshot, &name);
        command.volume.settings.kek = kek.map(str::to_string);
        story.fixture.apply(command).unwrap();
        story.fixture.apply(FlattenVolume { volume: by_name(&name) }).unwrap();
        story.fixture.0.find(&by_name(&name)).unwrap().0
    };
    (0..count).map(flatten).collect()
}

fn obstacle(story: &Story, id: VolumeId) -> &'static str {
    story
        .view
        .flatten_obstacle(&story.fixture.0, id, story.now)
        .unwrap_or_default()
}

#[test]
fn flatten_needs_a_write_quorum_but_not_all_replicas() {
    for are_replicas_equal in [true, false] {
        let mut story = Story::new(&[]);
        story.alive = 1;
        story.pass(6);
        let id = flatten_clones(&mut story, 1, None)[0];
        story.fixture.apply(attach("clone-0", 3, false)).unwrap();
        story.fixture.release(id, are_replicas_equal);
        story.pass(10);
        assert!(!story.view.tasks.contains_key(&id));
        assert!(obstacle(&story, id).contains("replicas to come online"));
        story.alive = 2;
        story.pass(1);
        assert!(story.view.tasks.contains_key(&id), "{are_replicas_equal}");
        assert_eq!(obstacle(&story, id), "");
    }
}

#[test]
fn clone_whose_guest_died_with_a_node_is_flattened_once_the_guest_counts_as_dead() {
    let mut story = Story::new(&[]);
    let id = flatten_clones(&mut story, 1, None)[0];
    story.fixture.apply(attach("clone-0", 3, false)).unwrap();
    story.alive = 2;
    story.pass(HOLDER_SILENCE_MS / 1000 - 5);
    assert!(!story.view.tasks.contains_key(&id));
    assert!(obstacle(&story, id).contains("not responding"));
    story.pass(10);
    assert!(story.view.tasks.contains_key(&id));
}

#[test]
fn encrypted_clone_gets_no_repair_worker_for_its_flatten() {
    let mut story = Story::new(&[]);
    let id = flatten_clones(&mut story, 1, Some("k"))[0];
    story.pass(10);
    assert!(!story.view.tasks.contains_key(&id));
    assert!(obstacle(&story, id).contains("no keys"));
}

#[test]
fn flattens_and_repairs_do_not_take_the_slots_of_each_other() {
    let mut story = Story::new(&[]);
    let unequal = Vec::from_iter((3..12).map(VolumeId));
    for id in &unequal {
        story.fixture.apply(create(&id.to_string(), GIB)).unwrap();
        story.fixture.apply(attach(&id.to_string(), 1, false)).unwrap();
        story.fixture.release(*id, false);
    }
    story.pass(6);
    let clones = flatten_clones(&mut story, 4, None);
    // This clone ranks as a repair too.
    story.fixture.apply(attach("clone-0", 3, false)).unwrap();
    story.fixture.release(clones[0], false);
    story.view.record_reader(&story.fixture.0, V, story.now);
    story.pass(6);
    let assigned = |ids: &[VolumeId]| ids.iter().filter(|id| story.view.tasks.contains_key(id)).count();
    assert_eq!([assigned(&unequal), assigned(&clones), assigned(&[V])], [6, 3, 1]);
    assert!(obstacle(&story, clones[3]).contains("one clone at a time"));
}

#[test]
fn a_reader_does_not_wait_behind_repairs() {
    let mut story = Story::new(&[]);
    for id in (3..12).map(VolumeId) {
        story.fixture.apply(create(&id.to_string(), GIB)).unwrap();
        story.fixture.apply(attach(&id.to_string(), 1, false)).unwrap();
        story.fixture.release(id, false);
    }
    story.pass(6);
    story.fixture.release(V, true);
    story.fixture.take(V, "s");
    story.pass(1);
    assert!(!story.view.tasks.contains_key(&V));
    story.view.record_reader(&story.fixture.0, V, story.now);
    story.pass(1);
    story.worker_attaches();
}
