//! The rules of recovery, one story each.

use cairn_proto::keys::{Fingerprint, SecretKey};
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::limits::*;
use cairn_proto::views::{StampedTable, TableStamp};
use cairn_proto::volume_report::VolumeReport;
use cairn_trust::{Claims, Role};

use super::*;
use crate::state::access::Caller;
use crate::state::access::tests::{caller, principal};
use crate::state::command::{
    AdvanceLockClock, Attach, DeleteSnapshots, DeleteVolume, Detach, DeviceNote, EndLocks, GrowVolume, NoteDevices,
    RaiseFeatureLevel, RegisterNode, RekeyVolume, RemoveDevice, RestoreVolume, UnlockSnapshots,
};
use crate::state::history::tests::{clone, delete};
use crate::state::model::VolumeKey;
use crate::state::protection::tests::lock;
use crate::state::replicas::late_writes::{CheckResult, NoteWriteChecks};
use crate::state::replicas::waits::{EndWaits, WaitEnd, WaitEnding, WaitKind, WaitSubject};
use crate::state::samples::{Sample, SchemaFacts};
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device, node, registration};
use crate::state::volumes::trash::tests::{retain, trash};

pub(super) const V: VolumeId = VolumeId(1);
const GROUP: GroupId = GroupId {
    volume: V,
    index: GroupIndex(0),
};

/// Volume `v` on devices 1 to 3, attached once. Device 4 is empty.
pub(super) fn cluster() -> Fixture {
    let mut old = Fixture::new(3);
    old.apply(create("v", GIB)).unwrap();
    old.apply(attach("v", 1, false)).unwrap();
    old.apply(node("n4", [""; 3], vec![registration(device(4))])).unwrap();
    old
}

pub(crate) fn restart(second: u64) -> RecoveryParams {
    RecoveryParams {
        cluster: ClusterId([9; 16]),
        incarnation: ClusterIncarnation::at(second, 77),
        members: BTreeMap::new(),
        time_ms: second * 1000,
        source_ms: 0,
        program_level: FEATURE_LEVEL,
        planted: Planted::Nothing,
    }
}

pub(crate) fn recovered(from: &State, second: u64) -> Fixture {
    Fixture(from.clone().recover(restart(second)).unwrap())
}

pub(crate) fn finish(lost: &[u8], accept_loss: &[VolumeId]) -> FinishRecovery {
    FinishRecovery {
        lost: lost.iter().map(|number| device(*number).uuid).collect(),
        accept_loss: accept_loss.to_vec(),
    }
}

pub(crate) fn holding(client: u8, volume: &VolumeReport) -> NoteHolding {
    NoteHolding {
        level: Default::default(),
        client: ClientId([client; 16]),
        address: String::new(),
        repair_worker: false,
        volume: volume.clone(),
    }
}

impl Fixture {
    /// What a member of the volume's groups holds now.
    pub(crate) fn replica(&self, volume: VolumeId) -> VolumeReport {
        VolumeReport {
            volume,
            sealed: self.0.volumes[&volume].generation,
            descriptor: self.0.descriptor(volume, &SecretKey::from_seed(&[1; 32])),
            groups: self
                .0
                .groups_of(volume)
                .map(|(index, group)| (index, group.config()))
                .collect(),
            table: None,
        }
    }

    pub(crate) fn hear(&mut self, devices: &[u8], volumes: &[&VolumeReport]) {
        for number in devices {
            let device = device(*number);
            let volumes = volumes.iter().copied().cloned().collect();
            self.apply(node(&format!("n{number}"), [""; 3], vec![registration(device)]))
                .unwrap();
            self.apply(NoteFound {
                level: Level::FIRST,
                device,
                incarnation: self.0.incarnation,
                volumes,
                last: true,
            })
            .unwrap();
        }
        assert_eq!(State::decode(&self.0.encode()).as_ref(), Ok(&self.0));
    }

    pub(super) fn grow(&mut self, size_bytes: u64) {
        self.apply(GrowVolume {
            force: true,
            volume: by_name("v"),
            size_bytes,
            unresponsive: Vec::new(),
        })
        .unwrap();
    }

    fn sight(&self) -> Coverage {
        self.0.discovered()[&V].coverage(&self.0)
    }
}

#[test]
fn recovery_takes_newest_state_in_any_order_and_raises_all_counters() {
    let mut old = cluster();
    let backup = old.0.clone();
    let early = old.replica(V);
    old.grow(2 * GIB);
    old.apply(attach("v", 2, true)).unwrap();
    old.configure(2, 1, &[1, 2], &[]).unwrap();
    let late = old.replica(V);
    for (from, order) in [(&backup, [1, 2, 3]), (&State::default(), [3, 2, 1])] {
        let mut new = recovered(from, 10);
        new.hear(&[4], &[]);
        for number in order {
            new.hear(&[number], &[if number == 3 { &early } else { &late }]);
        }
        assert_eq!(new.refused(create("w", GIB)), Code::Recovering);
        assert_eq!(new.refused(attach("v", 3, true)), Code::Recovering);
        assert_eq!(new.configure(2, 2, &[1, 2], &[3]).unwrap_err().code, Code::Recovering);
        new.apply(finish(&[], &[])).unwrap();
        new.apply(attach("v", 3, false)).unwrap();
        new.apply(create("w", GIB)).unwrap();
        let volume = &new.0.volumes[&V];
        let group = &new.0.groups[&GROUP];
        assert_eq!(
            (volume.size_bytes, volume.generation.get()),
            (2 * GIB, 2 + GENERATION_STEP + 77)
        );
        assert_eq!((group.epoch, group.in_sync.len()), (Epoch(1002), 2));
        assert!(new.0.names["w"].0 > new.0.incarnation.0);
    }
}

#[test]
fn grown_volume_needs_all_groups_reported_and_a_late_holder_restores_a_lost_resize() {
    let mut old = cluster();
    let small = old.replica(V);
    old.grow(96 * GIB);
    let large = old.replica(V);
    let mut first_group = old.replica(V);
    first_group.groups.retain(|(index, _)| *index == GROUP.index);
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&first_group]);
    assert_eq!(new.sight(), Coverage::Partial);

    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&small]);
    new.apply(finish(&[], &[])).unwrap();
    new.apply(holding(1, &large)).unwrap();
    assert_eq!(
        Vec::from_iter(new.0.groups_of(V).map(|(_, group)| group.epoch)),
        [Epoch(1001); 3]
    );
}

#[test]
fn recovery_is_refused_for_another_cluster_or_with_a_clock_that_is_behind() {
    let old = recovered(&cluster().0, 10).0;
    let refused = |restart| old.clone().recover(restart).unwrap_err().code;
    assert_eq!(refused(restart(9)), Code::InvalidArgument);
    assert_eq!(
        refused(RecoveryParams {
            source_ms: 12_000,
            ..restart(11)
        }),
        Code::InvalidArgument
    );
    assert_eq!(
        refused(RecoveryParams {
            cluster: ClusterId([1; 16]),
            ..restart(11)
        }),
        Code::ForeignCluster
    );
}

#[test]
fn unknown_volume_survives_two_recoveries_and_is_adopted_once_all_members_report() {
    let replica = cluster().replica(V);
    let mut new = Fixture(State::default());
    for second in [10, 20] {
        new = recovered(&new.0, second);
        assert_eq!(new.refused(finish(&[], &[])), Code::NotEnoughDevices);
        new.hear(&[4, 5, 6], &[]);
        new.apply(finish(&[], &[])).unwrap();
        assert!(!new.0.is_deleted(V));
        assert_eq!(new.0.find(&VolumeRef::Id(V)).unwrap_err().code, Code::Recovering);
    }
    new.apply(create("v", GIB)).unwrap();
    let adopt = AdoptVolume {
        volume: V,
        lost: vec![],
        accept_loss: false,
        acknowledge: Losses::NONE,
    };
    new.hear(&[1, 2], &[&replica]);
    assert_eq!(new.refused(adopt.clone()), Code::NotEnoughDevices);
    new.hear(&[3], &[&replica]);
    new.apply(adopt).unwrap();
    new.apply(DeleteVolume {
        volume: by_name("v-1"),
        force: false,
    })
    .unwrap();
    new.hear(&[7], &[&replica]);
    assert!(new.0.is_deleted(V));
}

#[test]
fn recovery_counts_a_device_that_has_lost_writes_only_if_no_member_is_missing() {
    let old = cluster();
    let replica = old.replica(V);
    let mut new = recovered(&old.0, 10);
    new.hear(&[1, 2], &[&replica]);
    assert_eq!(new.sight(), Coverage::Complete);
    new.0.devices.get_mut(&device(2)).unwrap().lost_writes = true;
    assert_eq!(new.sight(), Coverage::Partial);
    new.hear(&[3], &[&replica]);
    assert_eq!(new.sight(), Coverage::Complete);
}

#[test]
fn recovery_ignores_members_without_a_replica() {
    let old = cluster();
    let replica = old.replica(V);
    let mut new = recovered(&old.0, 10);
    new.hear(&[1, 2, 3, 4], &[]);
    new.apply(finish(&[], &[])).unwrap();
    assert_eq!(new.sight(), Coverage::Missing);
    assert_eq!(new.refused(create("v", GIB)), Code::Recovering);
    new.apply(DiscardFound { volume: V }).unwrap();
    assert!(new.0.is_deleted(V));

    let mut new = recovered(&old.0, 10);
    new.hear(&[1, 2], &[&replica]);
    assert_eq!(new.sight(), Coverage::Complete);
    new.hear(
        &[3],
        &[&VolumeReport {
            groups: vec![],
            ..replica
        }],
    );
    assert_eq!(
        new.sight(),
        Coverage::Partial,
        "device 3 has dropped its replica, so the group went on elsewhere"
    );
}

#[test]
fn replica_returning_after_accepted_loss_cannot_rejoin_until_an_operator_discards_it() {
    let replica = cluster().replica(V);
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1], &[&replica]);
    assert_eq!(new.refused(finish(&[2], &[V])), Code::NotEnoughDevices);
    new.apply(finish(&[2, 3], &[V])).unwrap();
    new.apply(attach("v", 2, false)).unwrap();
    let generation = new.0.volumes[&V].generation.get();
    new.hear(&[2], &[&replica]);
    assert_eq!(
        new.configure(generation, 1001, &[1], &[2]),
        Ok(Some(Code::InvalidConfiguration))
    );
    new.apply(DiscardFound { volume: V }).unwrap();
    assert_eq!(new.configure(generation, 1001, &[1], &[2]), Ok(None));
}

#[test]
fn spare_replaces_device_that_keeps_a_newer_replica() {
    let replica = cluster().replica(V);
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1], &[&replica]);
    new.apply(finish(&[2, 3], &[V])).unwrap();
    new.hear(&[2, 3], &[&replica]);
    new.hear(&[4, 5], &[]);
    let mut view = crate::leader::heal::Observations::default();
    let now = cairn_proto::time::Time::ZERO;
    (1..=5).for_each(|number| view.record_device(device(number), now));
    for _ in 0..3 {
        for command in crate::leader::heal::decide(&new.0, &mut view, now, &Default::default()) {
            new.apply(command).unwrap();
        }
    }
    assert_eq!(new.0.groups[&GROUP].rebuilding, [device(4), device(5)]);
}

#[test]
fn late_replica_with_higher_epoch_survives_second_recovery() {
    let mut old = cluster();
    let early = old.replica(V);
    let mut first = recovered(&State::default(), 10);
    old.configure(1, 1, &[1, 2, 3], &[4]).unwrap();
    first.hear(&[1, 2, 3], &[&early]);
    first.apply(finish(&[], &[])).unwrap();
    let may_drop = |new: &Fixture, number| new.0.may_drop_replica(GROUP, &device(number), Epoch(2));
    assert!(!may_drop(&first, 5), "it has not reported");
    let mut second = recovered(&State::default(), 20);
    second.hear(&[1, 2, 3], &[&first.replica(V)]);
    for new in [&mut first, &mut second] {
        new.hear(&[4], &[&old.replica(V)]);
        new.hear(&[5], &[&early]);
    }
    second.apply(finish(&[], &[])).unwrap();
    assert!([first, second].iter().all(|new| !may_drop(new, 4) && may_drop(new, 5)));
}

#[test]
fn live_holder_stays_even_if_it_reports_after_recovery_ends() {
    let mut old = cluster();
    let former = old.replica(V);
    old.apply(attach("v", 2, true)).unwrap();
    let replica = old.replica(V);
    let mut new = recovered(&State::default(), 10);
    old.grow(2 * GIB);
    new.apply(holding(1, &former)).unwrap();
    new.hear(&[1, 2, 3], &[&replica]);
    new.apply(finish(&[], &[])).unwrap();
    assert_eq!(
        new.refused(Attach {
            repair_worker: true,
            ..attach("v", 9, false)
        }),
        Code::Recovering
    );
    assert_eq!(new.refused(holding(1, &former)), Code::StaleGeneration);
    for _ in 0..2 {
        new.apply(holding(2, &old.replica(V))).unwrap();
    }
    assert_eq!(new.0.volumes[&V].size_bytes, 2 * GIB);
    assert_eq!(new.refused(holding(3, &replica)), Code::StaleGeneration);
    assert_eq!(new.configure(2, 1001, &[1, 2], &[]), Ok(None));
}

#[test]
fn holder_survives_recovery_even_if_it_missed_its_last_attach_response() {
    let mut old = cluster();
    let replica = old.replica(V);
    old.apply(attach("v", 1, true)).unwrap();
    let unfinished = recovered(&old.0, 10);
    let mut finished = recovered(&old.0, 10);
    finished.hear(&[1, 2, 3], &[&replica]);
    finished.apply(finish(&[4], &[])).unwrap();
    for (from, is_late) in [&old, &unfinished, &finished]
        .into_iter()
        .flat_map(|it| [(it, false), (it, true)])
    {
        let mut new = recovered(&from.0, 20);
        new.hear(&[1, 2, 3], &[&replica]);
        if is_late {
            new.apply(finish(&[4], &[])).unwrap();
        }
        assert_eq!(new.refused(holding(2, &replica)), Code::StaleGeneration);
        let by_another = new.0.note_holding(0, "another", &holding(1, &replica));
        assert_eq!(by_another.unwrap_err().code, Code::StaleGeneration);
        for _ in 0..2 {
            new.apply(holding(1, &replica)).unwrap();
        }
        if !is_late {
            new.apply(finish(&[4], &[])).unwrap();
        }
        let holder = new.0.volumes[&V].holder.as_ref().unwrap();
        assert_eq!((holder.client, holder.generation.get()), (ClientId([1; 16]), 2));
    }
}

#[test]
fn holder_recorded_in_the_backup_is_refused_if_devices_know_a_later_generation() {
    let mut old = cluster();
    let former = old.replica(V);
    old.apply(attach("v", 1, true)).unwrap();
    let mut new = recovered(&old.0, 10);
    old.apply(attach("v", 2, true)).unwrap();
    new.hear(&[1, 2, 3], &[&old.replica(V)]);
    assert_eq!(new.refused(holding(1, &former)), Code::StaleGeneration);
}

#[test]
fn recovery_gives_a_duplicate_name_to_the_newest_volume_even_if_it_is_unavailable() {
    let mut old = Fixture::new(3);
    old.apply(create("v", GIB)).unwrap();
    let mut new = recovered(&old.0, 10);
    old.apply(DeleteVolume {
        volume: by_name("v"),
        force: false,
    })
    .unwrap();
    old.apply(create("v", GIB)).unwrap();
    old.apply(attach("v", 1, false)).unwrap();
    new.hear(&[1], &[&old.replica(VolumeId(2))]);
    new.hear(&[2, 3], &[]);
    new.apply(finish(&[], &[])).unwrap();
    assert_eq!(new.0.volumes[&V].name, "v-1");
    assert_eq!(new.refused(attach("v", 1, false)), Code::Recovering);
}

#[test]
fn replicas_count_as_unequal_after_a_resize_until_a_holder_applies_it() {
    let mut old = cluster();
    for is_told in [false, true] {
        old.apply(attach("v", 1, false)).unwrap();
        let generation = old.0.volumes[&V].generation;
        let revision = old.0.volumes[&V].revision;
        old.grow(2 * GIB);
        old.apply(Detach {
            table_revision: None,
            volume: by_name("v"),
            generation,
            replicas_equal: true,
            revision,
            next_write: None,
        })
        .unwrap();
        assert_eq!(old.0.volumes[&V].replicas_equal, is_told);
    }
    old.grow(3 * GIB);
    assert!(!old.0.volumes[&V].replicas_equal);
}

/// Takes so many snapshots. Each one is locked for less time than the one before.
fn lock_many(fixture: &mut Fixture, count: u64) {
    for left in (1..=count).rev() {
        let snapshot = (V, fixture.take(V, &format!("s{left}")));
        let length_ms = left * 60_000;
        fixture
            .apply(crate::state::command::LockSnapshot { snapshot, length_ms })
            .unwrap();
    }
}

#[test]
fn recovery_shortens_no_snapshot_lock_and_refuses_to_discard_a_locked_volume() {
    let mut old = cluster();
    let backup = old.0.clone();
    lock_many(&mut old, 20);
    let free = old.take(V, "free");
    let ends = |it: &Fixture| Vec::from_iter(it.history().snapshots.values().map(|it| Some(it.lock?.until_ms)));
    for from in [&State::default(), &backup, &old.0] {
        let mut new = recovered(from, 10);
        new.hear(&[1], &[&told(&old, V)]);
        new.apply(finish(&[2, 3, 4], &[])).unwrap();
        assert_eq!(new.refused(DiscardFound { volume: V }), Code::SnapshotLocked);
        new.apply(AdoptVolume {
            volume: V,
            lost: Vec::new(),
            accept_loss: true,
            acknowledge: Losses::NONE,
        })
        .unwrap();
        assert!(ends(&old).iter().zip(ends(&new)).all(|(old, new)| *old <= new));
        assert_eq!((ends(&new).len(), new.history().snapshots[&free].lock), (21, None));
        new.hear(&[2], &[&told(&old, V)]);
        assert_eq!(new.refused(DiscardFound { volume: V }), Code::SnapshotLocked);
    }
}

/// Returns a cluster at the level of unlocks, whose volume has `count` locked snapshots.
fn with_locks(count: u64) -> Fixture {
    let mut old = cluster();
    lock_many(&mut old, count);
    old
}

/// Reports `volume` from the devices 1 to 4, for a state at any feature level.
fn report_all(new: &mut Fixture, volume: &VolumeReport) {
    let level = new.0.feature_level;
    for number in 1..=4 {
        let register = RegisterNode {
            feature_level: level.0,
            ..node(&format!("n{number}"), [""; 3], vec![registration(device(number))])
        };
        new.apply(register).unwrap();
        let found = NoteFound {
            level: Level::FIRST,
            device: device(number),
            incarnation: new.0.incarnation,
            volumes: Vec::from_iter((number <= 3).then(|| volume.clone())),
            last: true,
        };
        new.apply(found).unwrap();
    }
}

fn locked_layers(fixture: &Fixture) -> Vec<Layer> {
    let snapshots = fixture.history().snapshots.iter();
    Vec::from_iter(snapshots.filter(|(_, it)| it.lock.is_some()).map(|(layer, _)| *layer))
}

#[test]
fn recovery_revives_no_expired_lock() {
    let mut old = with_locks(200);
    let backup = old.0.clone();
    let outdated = told(&old, V);
    let snapshots = Vec::from_iter(locked_layers(&old).into_iter().step_by(3).map(|layer| (V, layer)));
    old.apply(UnlockSnapshots { snapshots }).unwrap();
    // The two shortest locks expire.
    old.apply(AdvanceLockClock { clock_ms: 130_000 }).unwrap();
    let agreed_ms = 130_000;
    old.apply(EndLocks { volume: V, agreed_ms }).unwrap();
    let expected = locked_layers(&old);
    assert_eq!(expected.len(), 132);

    let current = told(&old, V);
    for (from, report) in [(&State::default(), &current), (&backup, &current), (&old.0, &outdated)] {
        let mut new = recovered(from, 10);
        report_all(&mut new, report);
        new.apply(finish(&[], &[])).unwrap();
        assert_eq!(locked_layers(&new), expected);
        new.apply(holding(1, report)).unwrap();
        assert_eq!(locked_layers(&new), expected, "after the report of the holder");
    }
}

#[test]
fn recovery_keeps_the_former_wrapped_key_of_a_volume_rekeyed_after_the_backup() {
    let key = |byte| VolumeKey {
        kek: "k".into(),
        wrapped: vec![byte],
    };
    let mut old = with_locks(0);
    old.0.volumes.get_mut(&V).unwrap().key = Some(key(1));
    let backup = old.0.clone();
    let rekey = RekeyVolume {
        volume: by_name("v"),
        old: key(1),
        new: key(2),
    };
    old.apply(rekey).unwrap();
    let mut new = recovered(&backup, 10);
    report_all(&mut new, &told(&old, V));
    new.apply(finish(&[], &[])).unwrap();
    assert!(new.0.volumes[&V].key == Some(key(2)) && new.0.is_former_key(V, &key(1)));
}

#[test]
fn operator_cannot_accept_loss_of_a_locked_snapshot_or_delete_its_origin_in_recovery() {
    let mut old = with_locks(0);
    old.apply(principal("eve", 100, &[Role::Operator])).unwrap();
    let base = old.take(V, "base");
    old.apply(clone(V, base, "w")).unwrap();
    old.apply(attach("w", 2, false)).unwrap();
    let clone_id = old.0.names["w"];
    let layer = old.take(clone_id, "safe");
    old.apply(lock(clone_id, layer, 1)).unwrap();

    // No device reports the clone, so the recovery leaves it out.
    let mut new = recovered(&old.0, 10);
    report_all(&mut new, &told(&old, V));
    let eve = caller("eve", 100);
    for id in [V, clone_id] {
        assert_eq!(new.send(&eve, finish(&[], &[id])), Err(Code::SnapshotLocked));
    }
    assert_eq!(
        new.send(&eve, RemoveDevice { device: device(1) }),
        Err(Code::SnapshotLocked)
    );
    new.send(&eve, finish(&[], &[])).unwrap();
    assert!(new.0.volumes.contains_key(&V) && new.0.discovered().contains_key(&clone_id));
    let force = true;
    let volume = by_name("v");
    assert_eq!(
        new.send(&eve, DeleteVolume { volume, force }),
        Err(Code::SnapshotLocked)
    );
    assert_eq!(
        new.send(&eve, DeleteSnapshots { force, ..delete(base) }),
        Err(Code::SnapshotLocked)
    );
}

#[test]
fn a_node_that_a_recovery_knows_only_from_its_certificate_is_not_admitted() {
    let readmit = || ReadmitPrincipal::of(Fingerprint([7; 32]), Claims::new("n7", &[Role::Node]));
    let server = Caller {
        own_roles: Some(cairn_trust::Roles::of(&[Role::Meta])),
        ..caller("n7", 7)
    };
    for from in [State::default(), with_locks(0).0] {
        let mut new = recovered(&from, 10);
        new.send(&server, readmit()).unwrap();
        new.0.recovery.is_active = false;
        new.apply(RaiseFeatureLevel { level: FEATURE_LEVEL }).unwrap();
        assert!(!new.0.is_admitted(&new.0.principals["n7"]));
    }
}

#[test]
fn largest_volume_record_is_recovered_from_its_descriptor() {
    let mut old = cluster();
    lock_many(&mut old, 64);
    let volume = old.0.volumes.get_mut(&V).unwrap();
    volume.tenant = "t".repeat(crate::limits::TENANT_BYTES_MAX);
    volume.name = format!("{:n<VOLUME_NAME_BYTES_MAX$}", volume.tenant.clone() + "/");
    volume.profile = "p".repeat(crate::limits::PROFILE_NAME_BYTES_MAX);
    volume.trash = Some(crate::state::volumes::trash::TrashRecord {
        since_ms: 0,
        until_ms: Some(1),
        when_unused: true,
    });
    volume.history.origin = Some(cairn_proto::tasks::CloneOrigin {
        volume: VolumeId(9),
        layer: Layer(0),
        cut: Version::ZERO,
        size_bytes: GIB,
    });
    let lost = Vec::from_iter((1..=LOST_GUESTS_MAX as u8).map(|name| GuestName([name; 16])));
    volume.guests = crate::state::guests::Guests::of_names(false, Some(GuestName([255; 16])), &lost);
    volume.key = Some(VolumeKey {
        kek: "k".repeat(KEK_NAME_BYTES_MAX),
        wrapped: vec![7; WRAPPED_KEY_BYTES_MAX],
    });
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&old.replica(V)]);
    new.apply(finish(&[], &[])).unwrap();
    let old = &old.0.volumes[&V];
    let new = &new.0.volumes[&V];
    assert!(old.guests.for_descriptor() == new.guests.for_descriptor() && old.guests.turn < new.guests.turn);
    assert_eq!((&old.name, &old.tenant, &old.key), (&new.name, &new.tenant, &new.key));

    // A sample has every optional field, also those that exclude each other. Signing panics if they do not fit.
    let mut full = crate::state::model::Volume {
        name: old.name.clone(),
        tenant: old.tenant.clone(),
        profile: old.profile.clone(),
        key: old.key.clone(),
        ..Sample::sample(1, &mut SchemaFacts::at(cairn_proto::level::Level::TEST_ONLY))
    };
    full.guests.lost.clone_from(&old.guests.lost);
    full.history.snapshots.clear();
    let descriptor = full.descriptor(V, &cairn_trust::generate_key(), Default::default(), Default::default());
    let mirror_names = 2 * cairn_api::limits::MIRROR_NAME_BYTES_MAX + cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
    let lock_spans = 16 * crate::state::history::LockSpan::BYTES;
    assert!(descriptor.body().len() + mirror_names + lock_spans <= cairn_proto::descriptor::BODY_BYTES_MAX);
}

#[test]
fn recovery_readmits_only_unrevoked_keys_and_only_until_it_finishes() {
    let mut old = State::default();
    old.trust.revoke([Fingerprint([1; 32])]);
    let mut new = recovered(&old, 10);
    let calls = |key| ReadmitPrincipal::of(Fingerprint([key; 32]), Claims::new(&format!("p{key}"), &[Role::Node]));
    new.apply(calls(1)).unwrap();
    new.apply(calls(2)).unwrap();
    new.hear(&[1], &[]);
    new.apply(finish(&[], &[])).unwrap();
    new.apply(calls(3)).unwrap();
    assert_eq!(Vec::from_iter(new.0.principals.keys()), ["p2"]);
}

/// What a member holds when it was told the table.
pub(crate) fn told(old: &Fixture, id: VolumeId) -> VolumeReport {
    let volume = &old.0.volumes[&id];
    let stamp = TableStamp {
        generation: volume.generation,
        ..TableStamp::default()
    };
    VolumeReport {
        table: Some(StampedTable {
            proof: Default::default(),
            stamp,
            table: volume.history.table.clone(),
        }),
        ..old.replica(id)
    }
}

#[test]
fn snapshots_and_origins_are_recovered_and_no_layer_number_is_reused() {
    let mut old = Fixture::with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    let [deleted, _] = ["a", "b"].map(|name| old.take(V, name));
    let backup = old.0.clone();
    let early = told(&old, V);
    let cloned = old.take(V, "c");
    old.apply(delete(deleted)).unwrap();
    old.apply(clone(V, cloned, "w")).unwrap();
    old.apply(attach("w", 1, false)).unwrap();
    let mut late = told(&old, V);
    let w = told(&old, VolumeId(2));
    let table = &mut late.table.as_mut().unwrap().table;
    *table = table.close_head(Layer(9), Version::end_of(late.sealed)).unwrap();
    for (from, name) in [(&backup, "b"), (&State::default(), "recovered-1")] {
        let mut new = recovered(from, 10);
        new.hear(&[1, 2], &[&late, &w]);
        new.hear(&[3], &[&early]);
        new.apply(finish(&[], &[])).unwrap();
        assert_eq!(new.snapshot_names(), [name, "recovered-2"]);
        assert_eq!(new.0.origins_of(w.volume), old.0.origins_of(w.volume));
        assert!(new.history().last_number.0 > 9 + GENERATION_STEP && new.history().is_table_pending());
        assert_eq!(new.refused(delete(Layer(1))), Code::Recovering);

        new.apply(attach("v", 2, false)).unwrap();
        let forced = DeleteSnapshots {
            force: true,
            ..delete(cloned)
        };
        assert_eq!(new.refused(forced.clone()), Code::HasClones);
        new.apply(DeleteVolume {
            volume: by_name("w"),
            force: false,
        })
        .unwrap();
        assert_eq!(new.refused(delete(cloned)), Code::HasClones);
        new.apply(forced).unwrap();
    }
}

#[test]
fn snapshot_unknown_to_devices_is_recovered_from_a_clone_or_a_late_holder_report() {
    let mut old = Fixture::with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    let mut open = told(&old, V);
    let layer = old.take(V, "a");
    let table = &mut open.table.as_mut().unwrap().table;
    *table = table.close_head(Layer(1), old.history().snapshots[&layer].cut).unwrap();
    old.apply(clone(V, layer, "w")).unwrap();
    for volumes in [&[&open][..], &[&open, &told(&old, VolumeId(2))]] {
        let mut new = recovered(&State::default(), 10);
        new.hear(&[1, 2, 3], volumes);
        new.apply(finish(&[], &[])).unwrap();
        assert_eq!(new.snapshot_names().len(), volumes.len() - 1);
        new.apply(holding(1, &told(&old, V))).unwrap();
        assert_eq!(new.snapshot_names(), ["recovered-0"]);
        assert!(new.history().table.revision() > old.history().table.revision());
    }
}

#[test]
fn origin_is_dropped_only_when_it_cannot_be_recovered() {
    let mut old = Fixture::with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    let early = told(&old, V);
    let layer = old.take(V, "a");
    old.apply(clone(V, layer, "w")).unwrap();
    let w = told(&old, VolumeId(2));
    assert!(!old.0.is_origin_gone(w.volume) && !old.0.is_origin_gone(V));
    let recover = |volumes: &[&VolumeReport]| {
        let mut new = recovered(&State::default(), 10);
        new.hear(&[1, 2, 3], volumes);
        new.apply(finish(&[], &[])).unwrap();
        assert!(new.0.volumes[&w.volume].history.origin.is_some() && new.0.origins_of(w.volume).is_empty());
        new
    };
    assert!(!recover(&[&w]).0.is_origin_gone(w.volume), "its volume may be adopted");
    let mut new = recover(&[&early, &w]);
    assert!(!new.0.is_origin_gone(w.volume), "a late holder may know it");
    new.apply(attach("v", 2, false)).unwrap();
    assert!(new.0.is_origin_gone(w.volume));
}

#[test]
fn layer_numbers_rise_above_those_of_an_earlier_recovery() {
    let original = cluster().replica(V);
    let serve = |second, replica: &VolumeReport| {
        let mut new = recovered(&State::default(), second);
        new.hear(&[1, 2, 3], &[replica]);
        new.apply(finish(&[], &[])).unwrap();
        new
    };
    let first = serve(10, &original);
    let second = serve(20, &first.replica(V));
    assert!(second.history().last_number > first.history().last_number);
    // Only the holder has heard of these two.
    let mut third = serve(30, &original);
    third.apply(holding(1, &second.replica(V))).unwrap();
    assert!(third.history().last_number > second.history().last_number);
}

#[test]
fn volume_restored_from_trash_keeps_its_name_over_a_newer_volume_in_the_backup() {
    let mut old = cluster();
    old.apply(trash("v", true)).unwrap();
    old.apply(create("v", GIB)).unwrap();
    let mut new = recovered(&old.0, 10);
    old.apply(trash("v", true)).unwrap();
    old.apply(RestoreVolume {
        volume: VolumeRef::Id(V),
        name: None,
    })
    .unwrap();
    new.hear(&[1, 2, 3], &[&old.replica(V)]);
    new.hear(&[4], &[]);
    new.apply(finish(&[], &[])).unwrap();
    assert_eq!(new.0.names["v"], V);
}

#[test]
fn trash_is_recovered_from_devices_and_waits_for_operator() {
    let mut old = cluster();
    old.apply(trash("v", true)).unwrap();
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&old.replica(V)]);
    new.apply(finish(&[], &[])).unwrap();
    assert_eq!(
        (new.0.names.len(), new.0.volumes[&V].trash.unwrap().until_ms),
        (0, None)
    );
}

#[test]
fn retained_volume_is_recovered_with_usable_snapshots_and_never_auto_purged() {
    let mut old = Fixture::with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    let layer = old.take(V, "s");
    old.release(V, true);
    old.apply(retain("v")).unwrap();
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&told(&old, V)]);
    new.apply(finish(&[], &[])).unwrap();
    new.apply(clone(V, layer, "v")).unwrap();
    new.apply(DeleteVolume {
        volume: by_name("v"),
        force: false,
    })
    .unwrap();
    let displace = Some(new.0.volumes[&V].generation);
    new.apply(Attach {
        repair_worker: true,
        displace,
        ..attach("v~1", 2, false)
    })
    .unwrap();
    new.apply(delete(layer)).unwrap();
    let stay = new.0.volumes[&V].trash.unwrap();
    assert_eq!((new.0.volumes[&V].is_retained(), stay.until_ms), (false, None));
}

#[test]
fn accepted_loss_does_not_promote_joining_replica_to_in_sync() {
    let mut old = cluster();
    old.configure(1, 1, &[1, 2, 3], &[4]).unwrap();
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 4], &[&old.replica(V)]);
    new.apply(finish(&[2, 3], &[V])).unwrap();
    assert_eq!(new.0.groups[&GROUP].in_sync, [device(1)]);
    assert!(new.0.groups[&GROUP].stale.contains(&device(4)));
}

#[test]
fn accepted_loss_needs_all_survivors_at_the_next_attach_and_in_another_recovery() {
    let mut old = cluster();
    old.configure(1, 1, &[1, 2, 3], &[4]).unwrap();
    old.configure(1, 2, &[1, 2, 3, 4], &[]).unwrap();
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2], &[&old.replica(V)]);
    new.apply(finish(&[3, 4], &[V])).unwrap();
    assert_eq!(new.0.groups[&GROUP].seal_quorum(&new.0.volumes[&V]), 2);

    let mut again = recovered(&State::default(), 20);
    again.hear(&[1], &[&new.replica(V)]);
    assert_eq!(again.sight(), Coverage::Partial);
    again.hear(&[2], &[&new.replica(V)]);
    again.apply(finish(&[3, 4], &[])).unwrap();
    assert_eq!(again.0.groups[&GROUP].seal_quorum(&again.0.volumes[&V]), 2);
}

#[test]
fn accepted_loss_needs_all_survivors_even_if_they_are_as_many_as_the_volume_has_replicas() {
    let mut old = cluster();
    old.apply(node("n5", [""; 3], vec![registration(device(5))])).unwrap();
    old.configure(1, 1, &[1, 2, 3], &[4, 5]).unwrap();
    old.configure(1, 2, &[1, 2, 3, 4, 5], &[]).unwrap();
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&old.replica(V)]);
    new.apply(finish(&[4, 5], &[V])).unwrap();
    assert_eq!(new.0.groups[&GROUP].seal_quorum(&new.0.volumes[&V]), 3);
}

#[test]
fn device_that_is_declared_lost_after_its_report_is_a_survivor_if_up_and_otherwise_keeps_its_replica() {
    for (absent_ms, survivors) in [(0, &[1, 2][..]), (5000, &[1])] {
        let mut old = cluster();
        old.configure(1, 1, &[1, 2, 3], &[4]).unwrap();
        old.configure(1, 2, &[1, 2, 3, 4], &[]).unwrap();
        let mut new = recovered(&State::default(), 10);
        new.hear(&[1, 2], &[&old.replica(V)]);
        let devices = vec![DeviceNote {
            id: device(2),
            unresponsive: false,
            absent_ms,
            cause: String::new(),
        }];
        new.apply(NoteDevices { devices }).unwrap();
        new.apply(finish(&[2, 3, 4], &[V])).unwrap();
        let expected = Vec::from_iter(survivors.iter().copied().map(device));
        assert_eq!(new.0.groups[&GROUP].in_sync, expected);

        // If it was only rebooting, its replica may have writes that the survivor lacks.
        new.hear(&[2], &[&old.replica(V)]);
        assert_eq!(new.0.is_barred_as_newer(GROUP, &device(2)), survivors == [1]);
    }
}

#[test]
fn recovery_of_a_volume_with_snapshots_needs_both_remaining_in_sync_replicas() {
    let mut old = cluster();
    old.configure(1, 1, &[1, 2], &[]).unwrap();
    let plain = told(&old, V);
    old.take(V, "s");
    for (replica, sight) in [(plain, Coverage::Complete), (told(&old, V), Coverage::Partial)] {
        let mut new = recovered(&State::default(), 10);
        new.hear(&[1], &[&replica]);
        assert_eq!(new.sight(), sight);
        new.hear(&[2], &[&replica]);
        assert_eq!(new.sight(), Coverage::Complete);
    }
}

#[test]
fn recovery_keeps_a_replica_that_is_not_yet_checked_for_discarded_writes() {
    let mut old = cluster();
    let early = old.replica(V);
    let end = WaitEnd {
        group: GROUP,
        generation: early.sealed,
        number: 1,
        subject: WaitSubject {
            kind: WaitKind::UndecidedWrites,
            awaited: vec![device(3)],
            lost_commits: Vec::new(),
        },
        writes: Vec::new(),
        blocks: 1,
        ending: WaitEnding::TimedOut,
    };
    let (waits, newer_replicas) = (vec![end], Vec::new());
    old.apply(EndWaits { waits, newer_replicas }).unwrap();
    old.configure(1, 1, &[1, 2], &[]).unwrap();
    let is_kept = |old: &Fixture, is_late: bool| {
        let mut new = recovered(&State::default(), 10);
        new.hear(&[1, 2], &[&old.replica(V)]);
        if is_late {
            new.apply(finish(&[3], &[])).unwrap();
        }
        new.hear(&[3], &[&early]);
        if !is_late {
            new.apply(finish(&[], &[])).unwrap();
        }
        new.0.may_be_newer(GROUP, &device(3))
    };
    assert!(is_kept(&old, false) && is_kept(&old, true));

    let key = (device(3), GROUP);
    let nothing = CheckResult {
        id: old.0.write_checks()[&key].id,
        ..Default::default()
    };
    let results = vec![(key, nothing)];
    old.apply(NoteWriteChecks { results }).unwrap();
    assert!(!is_kept(&old, false) && !is_kept(&old, true));
}
