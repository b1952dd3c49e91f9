//! Mirrors in the state machine. The model in `chaos` covers the interleavings of two sides.

mod empty;
mod skipped;

use cairn_api::limits::MIRROR_POINTS_MAX;
use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{GroupId, GroupIndex};
use cairn_proto::level::Level;
use cairn_trust::Role;

use super::*;
use crate::limits::{MIRROR_CHURN_EVENTS_MAX, MIRROR_CHURN_PACE_MS, MIRROR_TICKET_MS, UNDONE_KEPT_MS};
use crate::state::access::tests::{caller, principal};
use crate::state::backups::tests::done;
use crate::state::command::{Attach, Command, CreateSnapshots, DeleteVolume, GrowVolume, NoteFound, VolumeRef};
use crate::state::history::SnapshotKind;
use crate::state::history::tests::{V, W, delete};
use crate::state::identity::IdentitySource;
use crate::state::identity::tests::passes_only_without;
use crate::state::protection::tests::lock;
use crate::state::recovery::tests::{finish, restart, told};
use crate::state::replicas::waits::{EndWaits, WaitEnd, WaitEnding, WaitKind, WaitSubject};
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device, node, registration};
use crate::state::volumes::labels::tests::update;
use crate::state::volumes::trash::tests::trash;

pub(crate) const NAME: &str = "m";
pub(crate) const PEER: &str = "b";

pub(crate) fn create_primary(volumes: &[VolumeId]) -> CreateMirror {
    CreateMirror {
        name: NAME.into(),
        peer: PEER.into(),
        volumes: volumes.to_vec(),
        ..Default::default()
    }
}

pub(crate) fn create_follower(name: &str) -> CreateMirror {
    CreateMirror {
        name: name.into(),
        source: Some(MirrorSource::default()),
        ..create_primary(&[])
    }
}

/// Returns a primary with the volumes `v` and `w`.
fn primary() -> Fixture {
    let mut site = Fixture::with_volume();
    site.apply(create("w", GIB)).unwrap();
    site.apply(create_primary(&[V, W])).unwrap();
    site
}

/// Returns a follower whose volumes `v` and `w` have the complete point 1.
fn follower() -> Fixture {
    let mut site = Fixture::new(3);
    site.apply(create_follower(NAME)).unwrap();
    site.copy_point(1, &["v", "w"]);
    site
}

impl Fixture {
    pub(crate) fn mirror(&self) -> &Mirror {
        &self.0.mirrors.by_name[NAME]
    }

    pub(crate) fn round(&self) -> RoundRef {
        RoundRef {
            mirror: self.mirror().to_ref(),
            generation: self.mirror().generation,
        }
    }

    pub(crate) fn promotion(&self, force: bool) -> PromoteMirror {
        let DemoteMirror { mirror, request, epoch } = self.demotion();
        PromoteMirror {
            mirror,
            request,
            epoch,
            force,
        }
    }

    pub(crate) fn demotion(&self) -> DemoteMirror {
        let request = RequestId(u128::from(self.0.last_event()).to_le_bytes());
        DemoteMirror {
            mirror: self.mirror().to_ref(),
            request,
            epoch: self.mirror().epoch,
        }
    }

    pub(crate) fn offer(&self, ticket: u64) -> MakeOffer {
        MakeOffer {
            mirror: self.mirror().to_ref(),
            ticket,
            epoch: self.mirror().offer_epoch(),
        }
    }

    /// Claims the mirror for client `number`, and returns the command that begins the point with that id.
    pub(crate) fn claim_round(&mut self, number: u8, names: &[&str]) -> BeginPoint {
        self.apply(ClaimMirror {
            round: self.round(),
            client: ClientId([number; 16]),
        })
        .unwrap();
        let volumes = names.iter().map(|name| {
            let known = self.0.find(&by_name(name)).ok().and_then(|(_, it)| it.mirror.as_ref());
            let source = SourceVolume {
                identity: DiskIdentity::derive(name.as_bytes()),
                name: name.to_string(),
                size_bytes: GIB,
                is_encrypted: false,
                is_shared: false,
            };
            (known.map_or(name.as_bytes()[0].into(), |it| it.key), source)
        });
        BeginPoint {
            round: self.round(),
            point: number.into(),
            age_ms: 0,
            volumes: volumes.collect(),
            skipped: SkippedVolumes::new(),
            unresponsive: Vec::new(),
            policy: None,
        }
    }

    fn begin_copy(&mut self, number: u8, names: &[&str]) {
        let begin = self.claim_round(number, names);
        self.apply(begin).unwrap();
        for name in names {
            self.apply(attach(name, number, false)).unwrap();
        }
    }

    pub(crate) fn copy_point(&mut self, number: u8, names: &[&str]) {
        self.begin_copy(number, names);
        names.iter().for_each(|name| self.release(self.0.names[*name], true));
        self.apply(CommitPoint {
            round: self.round(),
            point: number.into(),
        })
        .unwrap();
    }

    /// Has a repair worker bring all volumes to rest.
    fn settle_all(&mut self) {
        for (id, volume) in &self.0.volumes.clone() {
            let displace = Some(volume.generation);
            self.apply(Attach {
                volume: VolumeRef::Id(*id),
                repair_worker: true,
                displace,
                ..attach("", 99, false)
            })
            .unwrap();
            self.release(*id, true);
        }
    }

    pub(crate) fn point_snapshots(&mut self, point: u64) -> CreateSnapshots {
        let (names, details) = self.0.point_request(NAME, point).unwrap();
        CreateSnapshots {
            snapshots: names
                .iter()
                .flat_map(|(id, name)| self.ready(*id, name).snapshots)
                .collect(),
            details,
        }
    }

    fn take_point(&mut self, point: u64) -> Result<Outcome, Refusal> {
        self.apply(PreparePoint {
            mirror: self.mirror().to_ref(),
        })?;
        let snapshots = self.point_snapshots(point);
        self.apply(snapshots)
    }

    fn is_rolled_back(&self, id: VolumeId) -> bool {
        self.0.volumes[&id].history.rollback.is_some()
    }
}

#[test]
fn follower_has_the_primarys_identity_and_a_failover_test_clone_only_its_serial() {
    let bugs = [Planted::FollowerKeepsIdentity, Planted::DrillKeepsUuid];
    passes_only_without(&bugs, |planted| {
        let mut site = follower();
        site.0.plant(planted);
        let original = DiskIdentity::derive(b"v");
        assert_eq!(site.identity("v"), original);
        assert_eq!(
            site.refused(update("v", |it| it.serial = "x".parse().ok())),
            Code::IsFollower
        );
        site.apply(TestMirror {
            mirror: site.mirror().to_ref(),
            request: RequestId([1; 16]),
            suffix: "-drill".into(),
            unresponsive: Vec::new(),
        })
        .unwrap();
        let drill = site.identity("v-drill");
        assert!(drill.serial == original.serial && drill.uuid != original.uuid);

        let changed = DiskIdentity::derive(b"changed");
        let mut begin = site.claim_round(2, &["v", "w"]);
        begin.volumes.get_mut(&u64::from(b'v')).unwrap().identity = changed;
        site.apply(begin).unwrap();
        assert_eq!(site.identity("v"), changed);
    });
}

#[test]
fn follower_and_restored_copy_share_a_uuid_until_promotion_or_mirror_deletion() {
    for (owner, other) in [("v", "restored"), ("restored", "v")] {
        let mut site = follower();
        let original = site.identity("v");
        let mut restored = create("restored", GIB);
        restored.identity = IdentitySource::Inherited(original);
        site.apply(restored).unwrap();
        assert_eq!([site.identity("v"), site.identity("restored")], [original; 2]);
        let mirror = site.mirror().to_ref();
        match owner {
            "v" => site.apply(site.promotion(true)).unwrap(),
            _ => site.apply(DeleteMirror { mirror }).unwrap(),
        };
        assert_eq!(site.identity(owner), original);
        assert_ne!(site.identity(other).uuid, original.uuid);
    }
}

#[test]
fn reclaiming_a_backup_series_after_demotion_returns_the_identity_lost_at_promotion() {
    let mut site = follower();
    let original = site.identity("v");
    let mut restored = create("restored", GIB);
    restored.identity = IdentitySource::Inherited(original);
    site.apply(restored).unwrap();
    let id = site.0.names["restored"];
    let job = site.back_up(&[id]);
    site.apply(done(job)).unwrap();
    site.apply(site.promotion(true)).unwrap();
    site.settle_all();
    site.apply(site.demotion()).unwrap();
    assert_ne!(site.identity("restored").uuid, original.uuid);
    site.queue_take_back(id);
    assert_eq!([site.identity("v"), site.identity("restored")], [original; 2]);
}

#[test]
fn follower_keeps_its_identity_until_the_copy_of_its_replacement_is_complete() {
    for (is_complete, owner) in [(false, "v"), (true, "x")] {
        let mut site = follower();
        let original = site.identity("v");
        let names = ["v", "w", "x"];
        let mut begin = site.claim_round(2, &names);
        begin.volumes.get_mut(&u64::from(b'v')).unwrap().identity = DiskIdentity::derive(b"renewed");
        begin.volumes.get_mut(&u64::from(b'x')).unwrap().identity = original;
        site.apply(begin).unwrap();
        for name in names {
            site.apply(attach(name, 2, false)).unwrap();
        }
        if is_complete {
            names.iter().for_each(|name| site.release(site.0.names[*name], true));
            site.apply(CommitPoint {
                round: site.round(),
                point: 2,
            })
            .unwrap();
        } else {
            site.apply(site.0.due_fence(NAME).unwrap()).unwrap();
            site.settle_all();
        }
        site.apply(site.promotion(true)).unwrap();
        assert_eq!(site.identity(owner), original);
    }
}

#[test]
fn follower_volume_refuses_changes_except_from_the_current_sync_round() {
    let mut site = follower();
    let point = Layer(0);
    let grow = GrowVolume {
        volume: by_name("v"),
        size_bytes: 2 * GIB,
        force: true,
        unresponsive: Vec::new(),
    };
    let commands: [Command; 5] = [
        attach("v", 1, true).into(),
        site.ready(V, "s").into(),
        site.rollback(point, true).into(),
        trash("v", true).into(),
        grow.into(),
    ];
    for command in commands {
        assert_eq!(site.refused(command), Code::IsFollower);
    }
    assert_eq!(site.refused(delete(point)), Code::SnapshotInUse);
    assert_eq!(site.refused(lock(V, point, 1)), Code::SnapshotInUse);

    site.apply(principal("host", 1, &[Role::Hypervisor])).unwrap();
    site.begin_copy(2, &["v", "w"]);
    assert_eq!(
        site.send(&caller("host", 1), attach("v", 2, true)),
        Err(Code::IsFollower)
    );
    let old = site.round();
    site.begin_copy(3, &["v", "w"]);
    assert_eq!(site.refused(attach("v", 2, true)), Code::IsFollower);
    assert_eq!(
        site.refused(ClaimMirror {
            round: old,
            client: ClientId([2; 16])
        }),
        Code::StaleGeneration
    );
    assert_eq!(State::decode(&site.0.encode()).as_ref(), Ok(&site.0));
}

#[test]
fn sync_rounds_log_no_events_and_keep_the_snapshot_of_a_failover_test_hidden() {
    let mut site = follower();
    let DemoteMirror { mirror, request, .. } = site.demotion();
    site.apply(TestMirror {
        mirror,
        request,
        suffix: "-drill".into(),
        unresponsive: Vec::new(),
    })
    .unwrap();
    let last_event = site.0.last_event();
    site.copy_point(2, &["v", "w"]);
    site.copy_point(3, &["v", "w"]);
    assert_eq!(site.0.last_event(), last_event);
    assert_eq!(
        site.snapshot_names(),
        [
            "mirror-0000000000000001",
            "mirror-0000000000000002",
            "mirror-0000000000000003"
        ]
    );
    assert_eq!(site.history().snapshots[&Layer(0)].kind, SnapshotKind::Hidden);
    site.apply(attach("w-drill", 7, false)).unwrap();
}

#[test]
fn a_peer_can_neither_reach_other_volumes_nor_exceed_the_limits() {
    let mut site = follower();
    site.apply(create("own", GIB)).unwrap();
    let valid = site.claim_round(2, &["x"]);
    let mut refused = |change: fn(&mut SourceVolume)| {
        let mut begin = valid.clone();
        begin.volumes.values_mut().for_each(change);
        site.refused(begin)
    };
    assert_eq!(refused(|it| it.name = "own".into()), Code::NameTaken);
    assert_eq!(refused(|it| it.name = "tenant/x".into()), Code::PeerInvalid);
    assert_eq!(refused(|it| it.size_bytes = u64::MAX), Code::PeerInvalid);
    assert_eq!(refused(|it| it.size_bytes = 99 * GIB), Code::QuotaExceeded);
    assert_eq!(refused(|it| it.is_encrypted = true), Code::InvalidArgument);
    assert_eq!(site.refused(BeginPoint { point: 1, ..valid }), Code::PeerInvalid);
    assert_eq!(
        site.0.mirror_state(NAME, "other", 0).unwrap_err().code,
        Code::MirrorNotFound
    );

    site.apply(ReleasePoints {
        mirror: site.mirror().to_ref(),
        points: vec![1],
        committed: 0,
        skipped: Default::default(),
    })
    .unwrap();
    site.begin_copy(3, &["x"]);
    site.begin_copy(4, &["y"]);
    assert_eq!(
        Vec::from_iter(site.0.volumes.values().map(|it| &it.name)),
        ["v", "w", "own", "y"]
    );
    assert_eq!(site.mirror().points.len(), 1);
}

#[test]
fn promotion_or_mirror_deletion_rolls_back_an_unfinished_sync_round() {
    for is_deletion in [false, true] {
        let mut site = follower();
        site.copy_point(2, &["v"]);
        assert!(site.0.volumes[&W].is_retired());
        site.begin_copy(3, &["v", "x"]);
        let command: Command = match is_deletion {
            true => DeleteMirror {
                mirror: site.mirror().to_ref(),
            }
            .into(),
            false => site.promotion(true).into(),
        };
        assert_eq!(site.refused(command.clone()), Code::Busy);
        site.apply(site.0.due_fence(NAME).unwrap()).unwrap();
        site.settle_all();
        site.apply(command).unwrap();
        assert!(site.is_rolled_back(V) && !site.is_rolled_back(W));
        assert_eq!(Vec::from_iter(site.0.names.keys()), ["v", "w"]);
        assert_eq!(site.0.volumes[&W].mirror, None);
        assert_eq!(site.refused(attach("v", 3, true)), Code::IsFollower);
        site.apply(attach("v", 7, false)).unwrap();
    }
}

#[test]
fn volume_renames_reach_the_follower_only_when_the_sync_round_commits() {
    let mut site = follower();
    let mut copy_as = |point: u8, names: &[(u8, &str)]| {
        let before = site.0.names["v"];
        let mut begin = site.claim_round(point, &["v"]);
        let (_, source) = begin.volumes.pop_first().unwrap();
        for (key, name) in names {
            begin.volumes.insert(
                u64::from(*key),
                SourceVolume {
                    name: name.to_string(),
                    ..source.clone()
                },
            );
        }
        site.apply(begin).unwrap();
        assert_eq!(site.0.names["v"], before);
        site.settle_all();
        site.apply(CommitPoint {
            round: site.round(),
            point: point.into(),
        })
        .unwrap();
        Vec::from_iter(site.0.volumes.values().map(|it| it.name.clone()))
    };
    assert_eq!(copy_as(2, &[(b'v', "w"), (b'w', "v")]), ["w", "v"]);
    assert_eq!(copy_as(3, &[(b'v', "w"), (b'x', "v")]), ["w", "v-00000077", "v"]);
}

#[test]
fn force_deleting_a_follower_volume_blocks_neither_sync_nor_promotion() {
    for has_peer in [false, true] {
        let mut site = follower();
        site.begin_copy(2, &["v", "w"]);
        let deletion = |force| DeleteVolume {
            volume: by_name("w"),
            force,
        };
        assert_eq!(site.refused(deletion(false)), Code::IsFollower);
        site.apply(deletion(true)).unwrap();
        assert_eq!(site.refused(attach("v", 2, true)), Code::IsFollower);
        if has_peer {
            site.copy_point(3, &["v", "w"]);
        }
        site.settle_all();
        site.apply(site.promotion(true)).unwrap();
        assert_eq!(site.0.names.contains_key("w"), has_peer);
    }
}

#[test]
fn a_clock_that_was_set_back_neither_stops_rounds_nor_repeats_them() {
    let mut site = follower();
    let mirror = site.0.mirrors.by_name.get_mut(NAME).unwrap();
    mirror.replicated = Some((1, UNDONE_KEPT_MS));
    mirror.sync = Some((mirror.generation, UNDONE_KEPT_MS));
    assert!(mirror.lag_ms(0) > mirror.settings.every_ms);
    site.copy_point(2, &["v", "w"]);
    assert_eq!(site.mirror().sync, None);
}

#[test]
fn changed_kek_applies_to_follower_volumes_that_have_no_key_yet() {
    let mut site = follower();
    for (point, kek) in [(2, "mistyped"), (3, "correct")] {
        let edits = Box::new(MirrorEdits {
            kek: Some(kek.into()),
            ..Default::default()
        });
        site.apply(UpdateMirror {
            mirror: site.mirror().to_ref(),
            edits,
            ..Default::default()
        })
        .unwrap();
        let begin = site.claim_round(point, &["v", "x"]);
        site.apply(begin).unwrap();
        assert_eq!(site.0.volumes[&site.0.names["x"]].key.as_ref().unwrap().kek, kek);
        assert_eq!(site.0.volumes[&V].key, None);
    }
}

#[test]
fn primary_includes_labelled_volumes_and_limits_its_mirror_snapshots() {
    let mut site = primary();
    let edits = Box::new(MirrorEdits {
        label: Some("vm=shop".into()),
        ..Default::default()
    });
    site.apply(UpdateMirror {
        mirror: site.mirror().to_ref(),
        edits,
        ..Default::default()
    })
    .unwrap();
    site.apply(create("x", GIB)).unwrap();
    site.apply(update("x", |it| {
        it.settings.labels = [("vm".into(), Some("shop".into()))].into()
    }))
    .unwrap();
    let outdated = site.point_snapshots(99);
    site.apply(attach("v", 1, false)).unwrap();
    for point in 1..MIRROR_POINTS_MAX as u64 {
        site.take_point(point).unwrap();
    }
    assert_eq!(site.mirror().points[0].layers.len(), 3);
    assert_eq!(site.refused(outdated), Code::Busy);
    assert_eq!(site.take_point(98).unwrap_err().code, Code::TooMany);

    site.apply(trash("w", false)).unwrap();
    assert!(site.0.volumes[&W].history.snapshots.is_empty());
    assert_eq!(site.0.due_bookmarks(site.mirror()), None);
    site.0
        .devices
        .change_range(.., |_, it| it.used_bytes = it.capacity_bytes);
    site.apply(site.0.due_bookmarks(site.mirror()).unwrap()).unwrap();
    assert!(
        site.history()
            .snapshots
            .values()
            .all(|it| it.kind == SnapshotKind::Bookmark)
    );
    site.apply(DeleteMirror {
        mirror: site.mirror().to_ref(),
    })
    .unwrap();
    assert!(site.history().snapshots.is_empty());
}

#[test]
fn round_on_full_devices_may_discard_but_not_grow_and_a_switchover_is_refused() {
    let mut site = follower();
    let fill = |site: &mut Fixture, percent: u64, unresponsive| {
        let full = site.0.devices.get_mut(&device(1)).unwrap();
        (full.used_bytes, full.unresponsive) = (full.capacity_bytes / 100 * percent, unresponsive);
    };
    let stopped = |site: &Fixture| {
        let mut policies = crate::leader::retention::Retention::default().policies;
        policies.step(&site.0);
        policies.of(cairn_proto::ids::NodeId(2)).unwrap().full.len()
    };
    let must_free = |site: &Fixture| site.0.mirror_state(NAME, PEER, 0).unwrap().must_free_space;
    fill(&mut site, 96, false);
    assert_eq!(stopped(&site), 0, "a promoted guest must not find its volume stopped");
    site.begin_copy(2, &["v", "w"]);
    let save = SaveCursor {
        round: site.round(),
        point: 2,
        cursor: (1, 1),
    };
    site.apply(save).unwrap();
    for (percent, is_down, expected) in [
        (91, false, (0, false)),
        (92, false, (2, false)),
        (94, false, (2, true)),
        (94, true, (0, false)),
    ] {
        fill(&mut site, percent, is_down);
        assert_eq!((stopped(&site), must_free(&site)), expected, "{percent}");
    }
    let source = MirrorSource {
        volumes: site.claim_round(3, &["v", "w"]).volumes,
        ..MirrorSource::default()
    };
    for (percent, refusal) in [(88, None), (89, Some(Code::NoSpace))] {
        fill(&mut site, percent, false);
        let checked = site.0.check_can_follow(0, site.mirror(), &source, &[]);
        assert_eq!(checked.err().map(|it| it.code), refusal);
    }
}

#[test]
fn round_learns_the_last_point_of_a_member_that_the_mirrors_points_lack() {
    let mut site = follower();
    site.copy_point(2, &["v"]);
    let state = site.0.mirror_state(NAME, PEER, 0).unwrap();
    let retired = state.members.values().find(|it| it.name == "w").unwrap();
    assert!(retired.snapshots.is_empty() && retired.last_point.is_some());
}

#[test]
fn demoted_primary_keeps_a_snapshot_that_expires_only_if_the_peer_has_copied_it() {
    let kept_after = |step_down: fn(&mut Fixture)| {
        let mut site = primary();
        step_down(&mut site);
        site.copy_point(1, &["v", "w"]);
        site.copy_point(2, &["v", "w"]);
        let kept = site.history().snapshots[&Layer(0)].clone();
        site.apply(delete(Layer(0))).unwrap();
        (kept.name, kept.expires_ms)
    };
    let split = ("split-19700101T000000Z".to_string(), None);
    assert_eq!(kept_after(|site| drop(site.apply(site.demotion()).unwrap())), split);
    assert_eq!(kept_after(|site| drop(site.apply(site.offer(5)).unwrap())), split);
    let (_, expires_ms) = kept_after(|site| {
        site.apply(site.offer(5)).unwrap();
        site.apply(TakeOffer {
            mirror: site.mirror().to_ref(),
            ticket: 5,
            point: site.mirror().points[0].id,
        })
        .unwrap();
    });
    assert_eq!(expires_ms, Some(5 + UNDONE_KEPT_MS));
}

#[test]
fn switchover_offer_needs_detached_volumes_and_cannot_be_used_once_withdrawn() {
    let mut site = primary();
    site.apply(attach("w", 1, false)).unwrap();
    assert_eq!(site.refused(site.offer(5)), Code::VolumeAttached);
    assert_eq!(site.refused(site.demotion()), Code::VolumeAttached);
    site.release(W, true);
    let delayed = site.offer(4);
    site.apply(site.offer(5)).unwrap();
    let take = TakeOffer {
        mirror: site.mirror().to_ref(),
        ticket: 5,
        point: site.mirror().points[0].id,
    };
    site.apply(site.promotion(false)).unwrap();
    assert_eq!(site.mirror().role, MirrorRole::Primary);
    assert_eq!(site.refused(take), Code::SwitchoverRefused);
    assert_eq!(site.refused(site.offer(5)), Code::SwitchoverRefused);
    assert_eq!(site.refused(delayed), Code::StaleGeneration);
}

#[test]
fn switchover_request_stops_expiring_once_the_primarys_offer_is_copied() {
    let mut site = follower();
    site.apply(site.promotion(false)).unwrap();
    let ticket = site.mirror().ticket.unwrap().id;
    assert_eq!(site.0.due_ticket_expiry(NAME, MIRROR_TICKET_MS / 2), None);
    assert!(site.0.due_ticket_expiry(NAME, 2 * MIRROR_TICKET_MS).is_some());
    site.copy_point(2, &["v", "w"]);
    assert_eq!(site.0.due_ticket_expiry(NAME, 2 * MIRROR_TICKET_MS), None);
    assert_eq!(
        site.refused(FinishSwitchover {
            round: site.round(),
            ticket,
            point: 1
        }),
        Code::SwitchoverRefused
    );
    site.apply(FinishSwitchover {
        round: site.round(),
        ticket,
        point: 2,
    })
    .unwrap();
    assert!(!site.0.volumes[&V].is_follower() && !site.is_rolled_back(V));
}

/// Recovers from `backup`, with devices that know `v` and `w` as they are in `told_by`, and then raises the level.
fn recovered(backup: &State, told_by: [&Fixture; 2], accept_loss: &[VolumeId]) -> Fixture {
    let mut site = Fixture(backup.clone().recover(restart(10)).unwrap());
    for number in 1..=3 {
        let register = node(&format!("n{number}"), [""; 3], vec![registration(device(number))]);
        site.apply(register).unwrap();
        let volumes = vec![told(told_by[0], V), told(told_by[1], W)];
        site.apply(NoteFound {
            level: Level::FIRST,
            device: device(number),
            incarnation: site.0.incarnation,
            volumes,
            last: true,
        })
        .unwrap();
    }
    site.apply(finish(&[], accept_loss)).unwrap();
    assert_eq!(State::decode(&site.0.encode()).as_ref(), Ok(&site.0));
    assert_eq!(site.mirror().role, MirrorRole::Recovered);
    site.settle_all();
    site
}

#[test]
fn recovered_follower_refuses_guests_and_is_promoted_only_to_a_complete_snapshot_set() {
    let early = follower();
    let mut old = follower();
    old.copy_point(2, &["v", "w"]);
    let mut later = Fixture(old.0.clone());
    later.copy_point(3, &["v", "w"]);
    old.begin_copy(3, &["v", "w"]);
    for backup in [&early.0, &State::default()] {
        let mut site = recovered(backup, [&old, &old], &[]);
        assert_eq!(site.refused(attach("v", 3, true)), Code::IsFollower);
        assert_eq!(site.refused(site.promotion(false)), Code::SwitchoverRefused);
        site.apply(site.promotion(true)).unwrap();
        assert_eq!(
            site.history().rollback.as_ref().unwrap().snapshot,
            old.0.volumes[&V].last_point().unwrap().layer
        );

        for mut site in [
            recovered(backup, [&later, &early], &[]),
            recovered(backup, [&old, &old], &[W]),
        ] {
            assert_eq!(site.refused(site.promotion(true)), Code::SwitchoverRefused);
            site.apply(site.demotion()).unwrap();
            assert_eq!(site.mirror().points, []);
            site.copy_point(4, &["v", "w"]);
            site.apply(site.promotion(true)).unwrap();
        }
    }
}

#[test]
fn follower_recovered_from_an_outdated_descriptor_survives_mirror_deletion() {
    let mut old = follower();
    let earlier = old.0.volumes[&V].mirror.clone();
    old.copy_point(2, &["v", "w"]);
    old.0.member_mut(V).mirror = earlier;
    let mut site = recovered(&State::default(), [&old, &old], &[]);
    site.apply(DeleteMirror {
        mirror: site.mirror().to_ref(),
    })
    .unwrap();
    assert_eq!(Vec::from_iter(site.0.names.keys()), ["v", "w"]);
}

#[test]
fn recovered_primary_accepts_guests_even_if_the_backup_shows_it_as_follower() {
    let mut old = follower();
    let early = old.0.clone();
    old.apply(old.promotion(true)).unwrap();
    for backup in [&early, &State::default()] {
        let mut site = recovered(backup, [&old, &old], &[]);
        site.apply(attach("v", 7, false)).unwrap();
        assert_eq!(site.take_point(2).unwrap_err().code, Code::NotPrimary);
        site.apply(site.promotion(true)).unwrap();
        assert!(site.0.volumes[&V].is_held_for_guest() && !site.is_rolled_back(V));
    }
}

#[test]
fn recovered_follower_uses_the_previous_snapshot_unless_all_volumes_have_the_latest() {
    let before = follower();
    let mut after = follower();
    after.copy_point(2, &["v", "w"]);
    for (told_by, point) in [
        ([&after, &before], &before),
        ([&before, &after], &before),
        ([&after, &after], &after),
    ] {
        let mut site = recovered(&State::default(), told_by, &[]);
        site.apply(site.promotion(true)).unwrap();
        for id in [V, W] {
            let rollback = site.0.volumes[&id].history.rollback.as_ref().unwrap();
            assert_eq!(rollback.snapshot, point.0.volumes[&id].last_point().unwrap().layer);
        }
    }
}

#[test]
fn previous_mirror_snapshot_is_kept_until_devices_of_all_volumes_know_the_latest() {
    let mut site = follower();
    site.copy_point(2, &["v", "w"]);
    for (client, delivered, kept) in [(3, V, 2), (4, W, 1)] {
        site.0.member_mut(delivered).history.table_applied = true;
        site.claim_round(client, &[]);
        assert_eq!(site.snapshot_names().len(), kept);
    }
}

#[test]
fn peer_that_keeps_replacing_mirrored_volumes_is_throttled_until_a_manual_sync() {
    let mut site = follower();
    let mut replace = |point: u8| {
        let begin = site.claim_round(point, &["v", "w", ["x", "y"][usize::from(point % 2)]]);
        site.apply(begin).err()
    };
    assert_eq!((2..u8::MAX).find_map(&mut replace).unwrap().code, Code::TooMany);
    assert!(site.0.last_event().abs_diff(MIRROR_CHURN_EVENTS_MAX) < 32);
    assert_eq!(site.mirror().check_churn(4 * MIRROR_CHURN_PACE_MS), Ok(()));
    site.apply(SyncMirror {
        mirror: site.mirror().to_ref(),
    })
    .unwrap();
    site.copy_point(u8::MAX, &["v", "w"]);
}

#[test]
fn follower_starts_its_copy_over_after_writes_of_a_round_were_discarded() {
    let mut site = follower();
    site.begin_copy(2, &["v", "w"]);
    let (round, volume) = (site.round(), site.0.names["v"]);
    site.apply(SaveCursor {
        round: round.clone(),
        point: 2,
        cursor: (u64::from(b'v'), 100),
    })
    .unwrap();
    let end = WaitEnd {
        group: GroupId {
            volume,
            index: GroupIndex(0),
        },
        generation: site.0.volumes[&volume].generation,
        number: 1,
        subject: WaitSubject {
            kind: WaitKind::UndecidedWrites,
            awaited: vec![device(1)],
            lost_commits: Vec::new(),
        },
        writes: Vec::new(),
        blocks: 0,
        ending: WaitEnding::TimedOut,
    };
    site.apply(EndWaits {
        waits: vec![end],
        newer_replicas: Vec::new(),
    })
    .unwrap();
    assert!(site.0.volumes[&volume].holder.is_some(), "the round learns of the end");
    assert_eq!(site.refused(CommitPoint { round, point: 2 }), Code::StaleGeneration);

    let begin = site.claim_round(3, &["v", "w"]);
    site.apply(BeginPoint { point: 2, ..begin }).unwrap();
    let incoming = site.mirror().incoming.as_ref().unwrap();
    assert_eq!((incoming.id, incoming.cursor), (2, (0, 0)));
}

#[test]
fn volume_that_a_round_holds_is_refused_with_a_hint_at_the_round() {
    let mut site = follower();
    let begin = site.claim_round(2, &["v", "w"]);
    site.apply(begin).unwrap();
    site.apply(attach("v", 2, false)).unwrap();
    let refusal = site.apply(update("v", |it| it.name = Some("x".into()))).unwrap_err();
    assert!(refusal.message.contains("wait for the end of that round"), "{refusal}");
}
