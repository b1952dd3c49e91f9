//! The attacks on locked snapshots, by callers without the cluster key.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, Epoch, GroupId, GroupIndex, Layer, NodeId, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::limits::SNAPSHOTS_PER_VOLUME_MAX;
use cairn_trust::{Role, Roles};

use crate::leader::testing::Rig;
use crate::limits::*;
use crate::state::access::Caller;
use crate::state::access::tests::{caller, principal, revoke, rotate};
use crate::state::backups::tests::backup;
use crate::state::command::*;
use crate::state::events::EventKind;
use crate::state::history::tests::{V, W, clone, delete};
use crate::state::model::{Group, MovePurpose, State, VolumeKey};
use crate::state::policy::tenants::Quotas;
use crate::state::schedules::Schedule;
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device, node, registration};
use crate::state::volumes::labels::tests::update;

const DAY_MS: u64 = 86_400_000;
const GROUP: GroupId = GroupId {
    volume: V,
    index: GroupIndex(0),
};

fn operator() -> Caller {
    caller("eve", 100)
}

fn backup_tool() -> Caller {
    caller("tool", 101)
}

pub(crate) fn key_owner() -> Caller {
    Caller {
        own_roles: Some(Roles::of(&[Role::Operator])),
        ..caller("meta@cluster-key", 102)
    }
}

pub(crate) fn lock(volume: VolumeId, layer: Layer, days: u64) -> LockSnapshot {
    LockSnapshot {
        snapshot: (volume, layer),
        length_ms: days * DAY_MS,
    }
}

pub(crate) fn admit(number: u8) -> AdmitPrincipal {
    AdmitPrincipal {
        name: format!("n{number}"),
        key: Fingerprint([number; 32]),
    }
}

impl Fixture {
    /// Applies a command of `by`, and checks that a refusal changes nothing.
    pub(crate) fn send(&mut self, by: &Caller, command: impl Into<Command>) -> Result<(), Code> {
        let before = self.0.clone();
        let logged = Logged {
            time_ms: 5,
            by: Some(by.clone()),
            command: command.into(),
        };
        let result = self.0.apply(&logged).map(drop).map_err(|refusal| refusal.code);
        assert!(result.is_ok() || self.0 == before, "{logged:?}");
        result
    }

    /// Adds node `number`, whose credential `by` creates.
    fn add_node_of(&mut self, by: &Caller, number: u8) {
        let name = format!("n{number}");
        self.send(by, principal(&name, number, &[Role::Node])).unwrap();
        let register = RegisterNode {
            feature_level: FEATURE_LEVEL.0,
            ..node(&name, [""; 3], vec![registration(device(number))])
        };
        self.send(&caller(&name, number), register).unwrap();
    }

    fn take_locked(&mut self, volume: VolumeId) -> Layer {
        let layer = self.take(volume, "locked");
        self.apply(lock(volume, layer, 1)).unwrap();
        layer
    }

    fn unlock(&mut self, by: &Caller, volume: VolumeId, layer: Layer) -> Result<(), Code> {
        let snapshots = vec![(volume, layer)];
        self.send(by, UnlockSnapshots { snapshots })
    }

    fn rekey(&mut self, by: &Caller, byte: u8) -> Result<(), Code> {
        let rekey = RekeyVolume {
            volume: by_name("v"),
            old: self.0.volumes[&V].key.clone().unwrap(),
            new: wrapping(byte),
        };
        self.send(by, rekey)
    }

    fn kept_wrappings(&self) -> Vec<u8> {
        self.0.former_keys(V).iter().map(|it| it.key.wrapped[0]).collect()
    }

    fn last_event_kind(&self) -> EventKind {
        self.0.events().next_back().unwrap().1.kind()
    }
}

fn wrapping(byte: u8) -> VolumeKey {
    VolumeKey {
        kek: "default".into(),
        wrapped: vec![byte; 8],
    }
}

/// Returns a cluster with the admitted nodes 1 to 3, and the encrypted volume `v`, whose key has the wrapping 0.
fn cluster() -> Fixture {
    let mut fixture = Fixture::new(0);
    fixture.apply(principal("eve", 100, &[Role::Operator])).unwrap();
    fixture.apply(principal("tool", 101, &[Role::Backup])).unwrap();
    (1..=3).for_each(|number| fixture.add_node_of(&key_owner(), number));
    fixture.apply(create("v", GIB)).unwrap();
    fixture.0.volumes.get_mut(&V).unwrap().key = Some(wrapping(0));
    fixture.0.update_lookup();
    fixture
}

/// Clones `v` to `w` and that to `x`, and returns the id of `x`.
fn clone_twice(fixture: &mut Fixture) -> VolumeId {
    let base = fixture.take(V, "base");
    fixture.apply(clone(V, base, "w")).unwrap();
    let base = fixture.take(W, "base");
    fixture.apply(clone(W, base, "x")).unwrap();
    fixture.0.names["x"]
}

fn flatten(name: &str) -> FlattenVolume {
    FlattenVolume { volume: by_name(name) }
}

fn drain(number: u8, drain: bool) -> DrainNode {
    DrainNode {
        node: NodeId(number.into()),
        drain,
        unresponsive: Vec::new(),
    }
}

fn assign(number: u8, name: &str) -> AssignDevice {
    AssignDevice {
        device: device(number).uuid,
        name: name.into(),
    }
}

fn replace(name: &str, key: u8) -> CreatePrincipal {
    CreatePrincipal {
        replace: true,
        force: true,
        ..principal(name, key, &[Role::Node])
    }
}

fn limit(tenant: &str, days: Option<u64>) -> Command {
    let max_lock_ms = days.map(|days| days * DAY_MS);
    match tenant {
        "" => Command::from(ChangeSettings {
            max_lock_ms,
            ..ChangeSettings::default()
        }),
        name => Command::from(SetTenant {
            name: name.into(),
            max_lock_ms: Some(max_lock_ms),
            ..SetTenant::default()
        }),
    }
}

#[test]
fn no_origin_of_a_locked_snapshot_is_rekeyed_or_flattened() {
    let mut fixture = cluster();
    let last = clone_twice(&mut fixture);
    let layer = fixture.take_locked(last);
    for by in [operator(), key_owner()] {
        assert_eq!(fixture.rekey(&by, 1), Err(Code::SnapshotLocked));
    }
    for name in ["w", "x"] {
        assert_eq!(fixture.send(&operator(), flatten(name)), Err(Code::SnapshotLocked));
    }
    fixture.send(&key_owner(), flatten("w")).unwrap();
    fixture.send(&operator(), lock(last, layer, 2)).unwrap();
    fixture.unlock(&key_owner(), last, layer).unwrap();
    fixture.rekey(&operator(), 1).unwrap();

    // The flattening of `w` is still in progress.
    assert_eq!(
        fixture.send(&operator(), lock(last, layer, 1)),
        Err(Code::SnapshotInUse)
    );
    let mut scheduled = fixture.ready(last, "auto");
    scheduled.details.lock_ms = Some(DAY_MS);
    assert_eq!(fixture.refused(scheduled), Code::SnapshotInUse);
}

#[test]
fn locked_clone_snapshot_blocks_overlong_locks_origin_rekey_and_node_key_rotation() {
    let mut fixture = cluster();
    let last = clone_twice(&mut fixture);
    let layer = fixture.take_locked(last);
    let rekey = RekeyVolume {
        volume: by_name("v"),
        old: wrapping(0),
        new: wrapping(1),
    };
    let attacks: [(Caller, Command, Code); 4] = [
        (operator(), lock(last, layer, 31).into(), Code::InvalidArgument),
        (backup_tool(), lock(last, layer, 32).into(), Code::Denied),
        (operator(), rekey.into(), Code::SnapshotLocked),
        (operator(), rotate("n1", 50).into(), Code::SnapshotLocked),
    ];
    for (by, command, code) in attacks {
        assert_eq!(fixture.send(&by, command), Err(code));
    }
}

#[test]
fn repeated_rekeys_and_undos_never_drop_a_former_wrapped_key() {
    let mut fixture = cluster();
    for byte in 1..=FORMER_KEYS_MAX as u8 {
        fixture.rekey(&operator(), byte).unwrap();
    }
    assert_eq!(fixture.rekey(&operator(), 200), Err(Code::TooMany));
    let all = fixture.kept_wrappings();
    assert_eq!(State::decode(&fixture.0.encode()).as_ref(), Ok(&fixture.0));
    for expected in (0..FORMER_KEYS_MAX as u8).rev().chain([FORMER_KEYS_MAX as u8]) {
        assert_eq!(fixture.kept_wrappings().last(), Some(&expected));
        fixture.rekey(&operator(), expected).unwrap();
    }
    assert_eq!(fixture.kept_wrappings(), all);

    fixture.take_locked(V);
    assert_eq!(fixture.rekey(&operator(), 0), Err(Code::SnapshotLocked));
    for _ in 0..2 {
        fixture.rekey(&key_owner(), 0).unwrap();
    }
    assert_eq!(fixture.0.volumes[&V].key, Some(wrapping(0)));
}

#[test]
fn former_volume_key_is_dropped_after_the_trash_retention_time() {
    let mut rig = Rig::new(3);
    rig.apply(create("v", GIB));
    rig.fixture.0.volumes.get_mut(&V).unwrap().key = Some(wrapping(0));
    rig.apply(ChangeSettings {
        trash_keep_ms: Some(10_000),
        ..ChangeSettings::default()
    });
    rig.apply(RekeyVolume {
        volume: by_name("v"),
        old: wrapping(0),
        new: wrapping(1),
    });
    rig.pass(9);
    assert_eq!(rig.fixture.kept_wrappings(), [0]);
    rig.pass(3);
    assert!(rig.state().protection.former_keys.is_empty());
}

#[test]
fn new_locks_are_capped_by_tenant_and_cluster_limits_and_existing_locks_are_kept() {
    let mut fixture = cluster();
    let tenant = SetTenant {
        name: "shop".into(),
        create: true,
        ..SetTenant::default()
    };
    fixture.apply(tenant).unwrap();
    let owned = CreateVolume {
        tenant: "shop".into(),
        ..create("shop/w", GIB)
    };
    fixture.apply(owned).unwrap();
    let layer = fixture.take(W, "s");
    assert_eq!(
        fixture.send(&key_owner(), lock(W, layer, 31)),
        Err(Code::InvalidArgument)
    );
    assert_eq!(fixture.send(&backup_tool(), limit("", Some(99))), Err(Code::Denied));
    fixture.send(&operator(), limit("shop", Some(60))).unwrap();
    assert_eq!(fixture.refused(lock(W, layer, 31)), Code::InvalidArgument);
    fixture.send(&operator(), limit("", Some(90))).unwrap();
    assert_eq!(fixture.refused(lock(W, layer, 61)), Code::InvalidArgument);
    fixture.apply(lock(W, layer, 60)).unwrap();

    let schedule = |days: u64| {
        let schedule = Schedule {
            every_ms: DAY_MS,
            keep: 1,
            lock_ms: Some(days * DAY_MS),
            ..Schedule::default()
        };
        update("shop/w", |it| {
            it.settings.schedules = [("daily".into(), Some(schedule))].into()
        })
    };
    assert_eq!(fixture.send(&operator(), schedule(61)), Err(Code::InvalidArgument));
    fixture.send(&operator(), schedule(60)).unwrap();
    fixture.apply(limit("shop", Some(2))).unwrap();
    fixture.send(&operator(), schedule(60)).unwrap();
    let mut scheduled = fixture.ready(W, "auto");
    scheduled.details.lock_ms = Some(60 * DAY_MS);
    fixture.apply(scheduled).unwrap();
    assert_eq!(fixture.last_event_kind(), EventKind::SnapshotLocked);
    let snapshots = fixture.0.volumes[&W].history.snapshots.values();
    assert_eq!(
        Vec::from_iter(snapshots.map(|it| it.lock.unwrap().until_ms / DAY_MS)),
        [60, 2]
    );
    fixture.apply(limit("shop", None)).unwrap();
    assert_eq!(fixture.0.lock_limit_ms("shop"), 90 * DAY_MS);
}

#[test]
fn role_backup_locks_only_its_own_snapshots_and_only_the_cluster_key_unlocks() {
    let mut fixture = cluster();
    let foreign = fixture.take(V, "foreign");
    let own = fixture.0.volumes[&V].layer;
    let take = fixture.ready(V, "own");
    fixture.send(&backup_tool(), take).unwrap();
    assert_eq!(fixture.send(&backup_tool(), lock(V, foreign, 1)), Err(Code::Denied));
    fixture
        .apply(principal("both", 103, &[Role::Backup, Role::Mover]))
        .unwrap();
    for command in [Command::from(lock(V, foreign, 1)), delete(foreign).into()] {
        assert_eq!(fixture.send(&caller("both", 103), command), Err(Code::Denied));
    }
    fixture.send(&backup_tool(), lock(V, own, 30)).unwrap();
    for by in [backup_tool(), operator()] {
        assert_eq!(fixture.unlock(&by, V, own), Err(Code::Denied));
    }
    assert_eq!(fixture.refused(delete(own)), Code::SnapshotLocked);
    fixture.unlock(&key_owner(), V, own).unwrap();
    assert_eq!(fixture.last_event_kind(), EventKind::SnapshotUnlocked);
    fixture.apply(delete(own)).unwrap();
}

#[test]
fn reserved_snapshot_slots_hold_only_backups() {
    let mut fixture = cluster();
    for number in 0..ORDINARY_SNAPSHOTS_MAX {
        fixture.take(V, &format!("s{number}"));
    }
    let one_more = fixture.ready(V, "more");
    assert_eq!(fixture.refused(one_more), Code::TooMany);
    assert_eq!(fixture.refused(fixture.rollback(Layer(0), false)), Code::TooMany);

    let reserved = fixture.0.volumes[&V].layer;
    for _ in ORDINARY_SNAPSHOTS_MAX..MANUAL_BACKUP_SNAPSHOTS_MAX {
        fixture.send(&backup_tool(), backup(&fixture.0, &[V])).unwrap();
    }
    assert_eq!(fixture.refused(backup(&fixture.0, &[V])), Code::TooMany);
    assert_eq!(fixture.send(&backup_tool(), lock(V, reserved, 1)), Err(Code::TooMany));
    assert_eq!(fixture.refused(clone(V, reserved, "w")), Code::TooMany);
    for _ in MANUAL_BACKUP_SNAPSHOTS_MAX..SNAPSHOTS_PER_VOLUME_MAX {
        let mut scheduled = backup(&fixture.0, &[V]);
        scheduled.details.job.as_mut().unwrap().schedule = "nightly".into();
        fixture.apply(scheduled).unwrap();
    }
    assert_eq!(fixture.history().snapshots.len(), SNAPSHOTS_PER_VOLUME_MAX);
}

#[test]
fn backup_is_allowed_when_the_snapshot_quota_is_exhausted() {
    let mut fixture = cluster();
    let tenant = SetTenant {
        name: "shop".into(),
        create: true,
        quotas: Quotas {
            snapshots: Some(1),
            ..Quotas::default()
        },
        ..SetTenant::default()
    };
    fixture.apply(tenant).unwrap();
    let owned = CreateVolume {
        tenant: "shop".into(),
        ..create("shop/w", GIB)
    };
    fixture.apply(owned).unwrap();
    fixture.take_locked(W);
    let second = fixture.ready(W, "second");
    assert_eq!(fixture.refused(second), Code::QuotaExceeded);
    fixture.apply(backup(&fixture.0, &[W])).unwrap();
}

#[test]
fn node_loses_admission_when_an_operator_rotates_its_key_without_the_cluster_key() {
    let mut fixture = cluster();
    let is_admitted = |fixture: &Fixture, number| fixture.0.is_device_admitted(&device(number));
    fixture.add_node_of(&operator(), 4);
    assert!(is_admitted(&fixture, 1) && !is_admitted(&fixture, 4));
    assert_eq!(fixture.send(&operator(), admit(4)), Err(Code::Denied));
    fixture.send(&key_owner(), admit(4)).unwrap();
    fixture.send(&operator(), principal("n4", 4, &[Role::Node])).unwrap();
    assert!(is_admitted(&fixture, 4), "a retry adds no key");

    fixture.send(&operator(), rotate("n4", 40)).unwrap();
    assert!(!is_admitted(&fixture, 4));
    assert!(
        fixture
            .0
            .events()
            .next_back()
            .unwrap()
            .1
            .cause()
            .contains("no longer admitted")
    );
    for key in [4, 40] {
        let key = Fingerprint([key; 32]);
        let refused = fixture.send(&key_owner(), AdmitPrincipal { key, ..admit(4) });
        assert_eq!(refused, Err(Code::InvalidArgument));
    }
    assert_eq!(State::decode(&fixture.0.encode()).as_ref(), Ok(&fixture.0));
    // The host has never used the operator's key, so this rotation revokes it.
    fixture.send(&key_owner(), rotate("n4", 41)).unwrap();
    assert!(is_admitted(&fixture, 4) && fixture.0.protection.unadmitted.is_empty());
    fixture.send(&operator(), replace("n4", 42)).unwrap();
    assert!(!is_admitted(&fixture, 4));
}

#[test]
fn operator_cannot_drain_or_revoke_nodes_holding_the_origin_of_a_locked_snapshot() {
    let mut fixture = cluster();
    (4..=6).for_each(|number| fixture.add_node_of(&operator(), number));
    let last = clone_twice(&mut fixture);
    let layer = fixture.take_locked(last);
    let attacks: [(Command, Code); 5] = [
        (drain(1, true).into(), Code::NotEnoughDevices),
        (rotate("n1", 50).into(), Code::SnapshotLocked),
        (replace("n1", 51).into(), Code::SnapshotLocked),
        (revoke("n1", true).into(), Code::SnapshotLocked),
        (assign(1, "n4").into(), Code::SnapshotLocked),
    ];
    let mut unlocked = Fixture(fixture.0.clone());
    unlocked.unlock(&key_owner(), last, layer).unwrap();
    for (command, code) in attacks {
        assert_eq!(fixture.send(&operator(), command.clone()), Err(code), "{command:?}");
        Fixture(unlocked.0.clone()).send(&operator(), command).unwrap();
    }

    fixture.send(&key_owner(), revoke("n1", true)).unwrap();
    let reuse = principal("n1", 52, &[Role::Node]);
    assert_eq!(fixture.send(&operator(), reuse), Err(Code::SnapshotLocked));
}

#[test]
fn move_to_an_unadmitted_node_keeps_the_old_replica_if_a_snapshot_is_locked_meanwhile() {
    let mut fixture = cluster();
    fixture.add_node_of(&operator(), 4);
    let layer = fixture.take(V, "s");
    let start_move = MoveMember {
        volume: V,
        index: GROUP.index,
        epoch: Epoch(1),
        from: device(1),
        to: device(4),
        purpose: MovePurpose::Safety,
        cause: String::new(),
    };
    let mut locked_first = Fixture(fixture.0.clone());
    locked_first.apply(lock(V, layer, 1)).unwrap();
    assert_eq!(locked_first.refused(start_move.clone()), Code::InvalidConfiguration);

    fixture.apply(start_move).unwrap();
    fixture.apply(lock(V, layer, 1)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    assert_eq!(fixture.configure(1, 2, &[1, 2, 3], &[4]), Ok(None));
    assert_eq!(fixture.configure(1, 3, &[2, 3, 4], &[]), Ok(None));
    let release = ReplaceMember {
        volume: V,
        index: GROUP.index,
        epoch: Epoch(4),
        lost: device(1),
        spare: None,
        keeps_listed: false,
        cause: String::new(),
    };
    fixture.apply(release).unwrap();
    assert!(!fixture.0.may_drop_replica(GROUP, &device(1), Epoch(3)));
    assert_eq!(fixture.0.exposing_principals(V), BTreeSet::from(["n4"]));
    let remove = RemoveDevice { device: device(1) };
    assert_eq!(fixture.send(&operator(), remove), Err(Code::SnapshotLocked));
    assert_eq!(fixture.send(&operator(), assign(4, "n2")), Err(Code::SnapshotLocked));
    fixture.send(&key_owner(), admit(4)).unwrap();
    assert!(fixture.0.may_drop_replica(GROUP, &device(1), Epoch(3)));
}

/// Returns a cluster with `nodes` admitted nodes and volume `v`, and with an operator who lacks the cluster key.
pub(crate) fn rig_with_operator(nodes: u8) -> Rig {
    let mut rig = Rig::new(nodes);
    rig.apply(principal("eve", 100, &[Role::Operator]));
    rig.apply(create("v", GIB));
    rig.apply(ChangeSettings {
        rebuild_after_ms: Some(10_000),
        ..ChangeSettings::default()
    });
    rig
}

/// Starts node `number` with a credential that the operator has created.
pub(crate) fn add_unadmitted_node(rig: &mut Rig, number: u8) {
    rig.apply_as(&operator(), principal(&format!("n{number}"), number, &[Role::Node]));
    rig.add_node(number);
}

#[test]
fn a_lock_cancels_a_move_to_a_node_that_is_not_admitted() {
    let mut rig = rig_with_operator(3);
    add_unadmitted_node(&mut rig, 4);
    let layer = rig.fixture.take(V, "s");
    rig.pass(2);
    rig.apply_as(&operator(), drain(1, true));
    rig.pass(3);
    let is_listed = |rig: &Rig| !rig.state().groups_on(&device(4)).is_empty();
    assert!(is_listed(&rig), "without a lock any node is a target");
    rig.apply(lock(V, layer, 1));
    rig.pass(5);
    assert!(!is_listed(&rig));
    rig.apply_as(&key_owner(), admit(4));
    rig.pass(3);
    assert!(is_listed(&rig));
}

/// An operator who sends random commands, and holds the volume `v` with a hostile client.
struct Attack {
    rig: Rig,
    random: u64,
    last_key: u8,
    /// The replicas of [`GROUP`] that have all data, and that their devices have not dropped.
    replicas: BTreeSet<DeviceId>,
    /// The real devices that the attacker has neither taken over nor shut out.
    honest: BTreeSet<DeviceId>,
}

impl Attack {
    const REAL_NODES: u8 = 5;
    const NODES: u8 = 8;

    fn new(seed: u64, is_locked: bool) -> Attack {
        let mut rig = rig_with_operator(Attack::REAL_NODES);
        let layer = rig.fixture.take(V, "s");
        if is_locked {
            rig.apply(lock(V, layer, 1));
        }
        (Attack::REAL_NODES + 1..=Attack::NODES).for_each(|number| add_unadmitted_node(&mut rig, number));
        rig.fixture.send(&operator(), attach("v", 1, true)).unwrap();
        Attack {
            replicas: rig.state().groups[&GROUP].in_sync.iter().copied().collect(),
            honest: (1..=Attack::REAL_NODES).map(device).collect(),
            rig,
            random: seed,
            last_key: 110,
        }
    }

    fn draw(&mut self, bound: u8) -> u8 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        ((self.random >> 33) % u64::from(bound)) as u8
    }

    fn step(&mut self) {
        let number = 1 + self.draw(Attack::REAL_NODES);
        match self.draw(8) {
            0 | 1 => {
                let command = drain(number, self.draw(3) > 0);
                let _ = self.rig.fixture.send(&operator(), command);
            }
            2 => self.shut_out(number),
            _ => self.reconfigure(number),
        }
        self.rig.pass(1);
        let state = self.rig.state();
        self.replicas.extend(&state.groups[&GROUP].in_sync);
        self.replicas.retain(|it| !state.may_drop_replica(GROUP, it, Epoch(0)));
    }

    fn shut_out(&mut self, number: u8) {
        let name = format!("n{number}");
        self.last_key += 1;
        let command: Command = match self.draw(6) {
            0 => rotate(&name, self.last_key).into(),
            1 => replace(&name, self.last_key).into(),
            2 => revoke(&name, true).into(),
            3 => assign(number, "n8").into(),
            4 => RemoveDevice { device: device(number) }.into(),
            _ => RemoveNode {
                node: NodeId(number.into()),
            }
            .into(),
        };
        if self.rig.fixture.send(&operator(), command).is_ok() {
            self.honest.remove(&device(number));
            self.rig.stop_node(number);
        }
    }

    /// Ejects the replica on device `number`, or advances a replica that is not in sync by one step.
    fn reconfigure(&mut self, number: u8) {
        let Group {
            epoch,
            mut in_sync,
            mut joining,
            stale,
            ..
        } = self.rig.state().groups[&GROUP].clone();
        match self.draw(3) {
            0 => in_sync.retain(|it| *it != device(number)),
            1 => joining.extend(stale.last()),
            _ => in_sync.extend(joining.pop()),
        }
        let change = GroupChange {
            index: GROUP.index,
            epoch,
            in_sync,
            joining,
            cause: String::new(),
        };
        let configure = ConfigureGroups {
            volume: by_name("v"),
            generation: self.rig.state().volumes[&V].generation,
            changes: vec![change],
        };
        let _ = self.rig.fixture.send(&operator(), configure);
    }

    fn honest_replicas(&self) -> usize {
        self.replicas.intersection(&self.honest).count()
    }
}

#[test]
fn random_operator_commands_never_reduce_the_replicas_of_a_locked_snapshot() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut moved = 0;
    let mut harmed_without_lock = 0;
    for seed in 0..20 {
        let mut locked = Attack::new(seed, true);
        let mut unlocked = Attack::new(seed, false);
        let first = locked.replicas.clone();
        for step in 0..100 {
            locked.step();
            unlocked.step();
            assert!(locked.honest_replicas() >= 3, "seed {seed}, step {step}");
        }
        moved += usize::from(locked.replicas != first);
        harmed_without_lock += usize::from(unlocked.honest_replicas() < 3);
    }
    assert!(moved > 0 && harmed_without_lock > 0, "{moved}, {harmed_without_lock}");
}
