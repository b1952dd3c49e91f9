//! The state machine by itself.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code as ErrorCode;
use cairn_proto::guests::{Claim, ClaimTerms};
use cairn_proto::ids::*;
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::limits::VOLUME_BYTES_MAX;

use super::codec::snapshot::StateError;
use super::command::*;
use super::model::*;
use super::*;
use crate::limits::*;

pub(crate) const GIB: u64 = 1 << 30;

pub(crate) use super::samples::{create_volume as create, device, node, registration};

/// Returns `claim` for volume `v`, with terms that do not protect a living guest (D10).
pub(crate) fn forced_claim(claim: Claim) -> ArbitrateClaim {
    let terms = ClaimTerms {
        is_forced: true,
        ..ClaimTerms::default()
    };
    ArbitrateClaim::new(by_name("v"), claim, terms)
}

pub(crate) fn by_name(name: &str) -> VolumeRef {
    VolumeRef::Name(name.into())
}

pub(crate) fn attach(name: &str, client: u8, force: bool) -> Attach {
    Attach {
        volume: by_name(name),
        client: ClientId([client; 16]),
        address: "here".into(),
        force,
        repair_worker: false,
        displace: None,
        after: None,
        turn: None,
        device: None,
        process: Default::default(),
    }
}

pub(crate) struct Fixture(pub(crate) State);

impl Fixture {
    /// A cluster with this many nodes of one device each.
    pub(crate) fn new(nodes: u8) -> Fixture {
        let member = Member {
            address: "meta:1".into(),
            directory: 0,
        };
        Fixture(super::samples::with_nodes(BTreeMap::from([(1, member)]), nodes))
    }

    pub(crate) fn apply(&mut self, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        let before = self.0.clone();
        let result = self.0.apply(&Logged {
            by: None,
            time_ms: 5,
            command: command.into(),
        });
        assert_eq!(self.0.check_invariants(), Ok(()));
        if result.is_err() {
            assert_eq!(self.0, before, "what is refused changes nothing");
        }
        result
    }

    pub(crate) fn refused(&mut self, command: impl Into<Command>) -> ErrorCode {
        self.apply(command).unwrap_err().code
    }

    fn registered(&mut self, command: RegisterNode) -> Vec<DeviceOutcome> {
        match self.apply(command).unwrap() {
            Outcome::Registered { devices, .. } => devices,
            other => panic!("{other:?}"),
        }
    }

    fn group(&self, name: &str) -> Group {
        let id = self.0.find(&by_name(name)).unwrap().0;
        self.0.groups_of(id).next().unwrap().1.clone()
    }

    pub(crate) fn configure(
        &mut self,
        generation: u32,
        epoch: u64,
        in_sync: &[u8],
        joining: &[u8],
    ) -> Result<Option<ErrorCode>, Refusal> {
        let devices = |numbers: &[u8]| numbers.iter().map(|number| device(*number)).collect();
        let change = GroupChange {
            index: GroupIndex(0),
            epoch: Epoch(epoch),
            in_sync: devices(in_sync),
            joining: devices(joining),
            cause: String::new(),
        };
        let generation = Generation::new(generation).unwrap();
        let changes = vec![change];
        match self.apply(ConfigureGroups {
            volume: by_name("v"),
            generation,
            changes,
        })? {
            Outcome::Configured(outcomes) => Ok(outcomes[0].2.as_ref().map(|refusal| refusal.code)),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn commands_are_refused_before_cluster_has_its_id() {
    let mut fixture = Fixture(State::new(BTreeMap::new()));
    assert_eq!(fixture.refused(create("v", GIB)), ErrorCode::NotReady);
    fixture
        .apply(InitCluster {
            incarnation: Default::default(),
            cluster: ClusterId([1; 16]),
            feature_level: FEATURE_LEVEL.0,
        })
        .unwrap();
    fixture
        .apply(InitCluster {
            incarnation: Default::default(),
            cluster: ClusterId([2; 16]),
            feature_level: FEATURE_LEVEL.0,
        })
        .unwrap();
    assert_eq!(fixture.0.cluster(), Some(ClusterId([1; 16])), "the first one counts");
}

#[test]
fn the_state_does_not_grow_with_the_size_of_volumes() {
    let bytes = |size| {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("v", size)).unwrap();
        // What has happened is told in words, which are not of one length.
        fixture.0.events.clear();
        fixture.0.encode().len()
    };
    assert_eq!(
        bytes(VOLUME_BYTES_MAX / 2),
        bytes(VOLUME_BYTES_MAX),
        "twice the size, not a byte more"
    );
    let growth = bytes(VOLUME_BYTES_MAX) - bytes(4096);
    assert!(growth <= 127 * 128, "127 groups more, and nothing else: {growth} bytes");
}

#[test]
fn volumes_are_created_grown_and_deleted_and_ids_are_never_reused() {
    let mut fixture = Fixture::new(3);
    for size in [0, 4095, VOLUME_BYTES_MAX + 4096] {
        assert_eq!(fixture.refused(create("v", size)), ErrorCode::InvalidSize, "{size}");
    }
    for name in ["", ".v", "-", "a b", "a/b", "ä", &"x".repeat(129)] {
        assert_eq!(fixture.refused(create(name, GIB)), ErrorCode::InvalidName, "{name}");
    }
    for (replicas, write_quorum) in [(0, 0), (6, 4), (3, 1), (3, 4), (2, 1)] {
        let command = CreateVolume {
            settings: VolumeSettings {
                replicas,
                write_quorum,
                ..Default::default()
            },
            ..create("v", GIB)
        };
        assert_eq!(fixture.refused(command), ErrorCode::InvalidArgument);
    }
    let Outcome::Volume(first, volume) = fixture.apply(create("v", GIB)).unwrap() else {
        panic!()
    };
    assert_eq!(
        (first, volume.generation, volume.layer),
        (VolumeId(1), Generation::NONE, Layer(0))
    );
    assert_eq!(fixture.refused(create("v", GIB)), ErrorCode::NameTaken);
    let shrink = GrowVolume {
        force: true,
        volume: by_name("v"),
        size_bytes: GIB / 2,
        unresponsive: Vec::new(),
    };
    assert_eq!(fixture.refused(shrink), ErrorCode::InvalidSize);
    fixture
        .apply(GrowVolume {
            force: true,
            volume: by_name("v"),
            size_bytes: 2 * GIB,
            unresponsive: Vec::new(),
        })
        .unwrap();

    fixture.apply(attach("v", 1, false)).unwrap();
    let delete = |force| DeleteVolume {
        volume: by_name("v"),
        force,
    };
    assert_eq!(fixture.refused(delete(false)), ErrorCode::VolumeAttached);
    assert!(!fixture.0.is_deleted(first));
    fixture.apply(delete(true)).unwrap();
    assert_eq!(fixture.refused(delete(true)), ErrorCode::VolumeNotFound);
    assert!(
        fixture.0.is_deleted(first) && !fixture.0.is_deleted(VolumeId(2)),
        "what was never there is not deleted"
    );
    assert!(fixture.0.groups().is_empty());
    let Outcome::Volume(second, _) = fixture.apply(create("v", GIB)).unwrap() else {
        panic!()
    };
    assert_eq!(second, VolumeId(2));
}

#[test]
fn each_attach_raises_the_generation_and_a_stale_detach_is_ignored() {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    let granted = |outcome| match outcome {
        Outcome::Attached { volume, groups, .. } => {
            assert_eq!(groups.len(), 1);
            volume.generation.get()
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(granted(fixture.apply(attach("v", 1, false)).unwrap()), 1);
    assert_eq!(
        granted(fixture.apply(attach("v", 1, false)).unwrap()),
        2,
        "each start takes a new one"
    );
    assert_eq!(fixture.refused(attach("v", 2, false)), ErrorCode::VolumeAttached);
    assert_eq!(granted(fixture.apply(attach("v", 2, true)).unwrap()), 3);
    let detach = |generation| Detach {
        table_revision: None,
        revision: Default::default(),
        volume: by_name("v"),
        generation: Generation::new(generation).unwrap(),
        replicas_equal: true,
        next_write: None,
    };
    fixture.apply(detach(2)).unwrap();
    assert!(
        fixture.0.find(&by_name("v")).unwrap().1.holder.is_some(),
        "an old grant gives nothing back"
    );
    assert_eq!(fixture.refused(detach(4)), ErrorCode::InvalidArgument);
    fixture.apply(detach(3)).unwrap();
    fixture.apply(detach(3)).unwrap();
    assert_eq!(
        granted(fixture.apply(attach("v", 1, false)).unwrap()),
        4,
        "not even after a release"
    );
}

#[test]
fn a_configuration_changes_by_compare_and_set_on_generation_and_epoch() {
    let mut fixture = Fixture::new(4);
    fixture.apply(create("v", GIB)).unwrap();
    let original = fixture.group("v");
    assert_eq!(original.in_sync.len(), 3);
    assert_eq!(
        fixture.configure(0, 1, &[1, 2], &[]).unwrap_err().code,
        ErrorCode::StaleGeneration
    );
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture.apply(attach("v", 2, true)).unwrap();
    // Rule 18: the older holder comes too late.
    assert_eq!(
        fixture.configure(1, 1, &[1, 2], &[]).unwrap_err().code,
        ErrorCode::StaleGeneration
    );
    assert_eq!(fixture.configure(2, 1, &[2, 1], &[4]), Ok(None));
    assert_eq!(fixture.configure(2, 1, &[2, 1], &[4]), Ok(None), "sent again");
    assert_eq!(fixture.configure(2, 1, &[1, 3], &[]), Ok(Some(ErrorCode::StaleEpoch)));
    let group = fixture.group("v");
    assert_eq!((group.epoch, group.in_sync), (Epoch(2), vec![device(1), device(2)]));
    assert_eq!((group.joining, group.stale), (vec![device(4)], vec![device(3)]));
    assert_eq!(fixture.configure(2, 2, &[1, 2, 4], &[3]), Ok(None));
    assert!(fixture.group("v").stale.is_empty());
}

#[test]
fn retried_change_is_refused_after_newer_holder_changed_config() {
    let mut fixture = Fixture::new(4);
    fixture.apply(create("v", GIB)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture.apply(attach("v", 2, true)).unwrap();
    assert_eq!(fixture.configure(2, 1, &[1, 2], &[]), Ok(None));
    // The older holder wanted the very same, by epoch and sets, and must not take it for its own.
    assert_eq!(
        fixture.configure(1, 1, &[1, 2], &[]).unwrap_err().code,
        ErrorCode::StaleGeneration
    );
    fixture
        .apply(DeleteVolume {
            volume: by_name("v"),
            force: true,
        })
        .unwrap();
    // Devices drop their replicas now: whoever joins one again by a late message is admitted nowhere.
    assert_eq!(
        fixture.configure(2, 2, &[1, 2], &[3]).unwrap_err().code,
        ErrorCode::VolumeNotFound
    );
    assert_eq!(fixture.refused(attach("v", 1, true)), ErrorCode::VolumeNotFound);
}

#[test]
fn a_configuration_that_breaks_a_rule_is_refused() {
    let mut fixture = Fixture::new(4);
    fixture.apply(create("v", GIB)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    let invalid = Ok(Some(ErrorCode::InvalidConfiguration));
    assert_eq!(fixture.configure(1, 1, &[], &[]), invalid, "nobody in sync");
    assert_eq!(fixture.configure(1, 1, &[1, 2, 4], &[]), invalid, "4 has not joined");
    assert_eq!(fixture.configure(1, 1, &[1, 1, 2], &[]), invalid, "twice");
    assert_eq!(fixture.configure(1, 1, &[1, 2], &[2]), invalid, "in both sets");
    assert_eq!(
        fixture.configure(1, 1, &[1], &[]),
        invalid,
        "rule 20: fewer than the write quorum"
    );
    assert_eq!(
        fixture.configure(1, 1, &[1, 2, 3], &[77]),
        Ok(Some(ErrorCode::DeviceNotFound))
    );
    assert_eq!(fixture.group("v").epoch, Epoch(1));
    let change = GroupChange {
        index: GroupIndex(1),
        epoch: Epoch(1),
        in_sync: vec![device(1)],
        joining: vec![],
        cause: String::new(),
    };
    for changes in [vec![], vec![change.clone()], vec![change.clone(), change]] {
        let generation = Generation::new(1).unwrap();
        let command = ConfigureGroups {
            volume: by_name("v"),
            generation,
            changes,
        };
        assert_eq!(fixture.refused(command), ErrorCode::InvalidArgument);
    }
}

#[test]
fn rescue_set_records_the_last_quorum_while_the_group_is_below_quorum() {
    let mut fixture = Fixture::new(4);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                allow_single_replica: true,
                ..Default::default()
            },
            ..create("v", GIB)
        })
        .unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    assert_eq!(fixture.configure(1, 1, &[1, 2], &[]), Ok(None));
    assert!(fixture.group("v").rescue.is_empty());
    assert_eq!(fixture.configure(1, 2, &[1], &[4]), Ok(None));
    assert_eq!(fixture.group("v").rescue, [device(1), device(2)]);
    assert_eq!(fixture.configure(1, 3, &[1], &[]), Ok(None));
    assert_eq!(fixture.group("v").rescue, [device(1), device(2)]);
    assert_eq!(fixture.configure(1, 4, &[1], &[3]), Ok(None));
    assert_eq!(fixture.configure(1, 5, &[1, 3], &[]), Ok(None));
    assert!(fixture.group("v").rescue.is_empty());
}

#[test]
fn reformatted_device_is_a_different_member() {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    let anew = DeviceId {
        incarnation: Incarnation(2),
        ..device(1)
    };
    assert_eq!(
        fixture.registered(node("n1", [""; 3], vec![registration(anew)]))[0].refusal,
        None
    );
    assert_eq!(fixture.0.devices()[&device(1)].state, DeviceState::Replaced);
    assert!(
        fixture.group("v").in_sync.contains(&device(1)),
        "the configuration is not changed behind the holder's back"
    );
    let old = fixture.registered(node("n1", [""; 3], vec![registration(device(1))]));
    assert_eq!(old[0].refusal.as_ref().unwrap().code, ErrorCode::DeviceSuperseded);
    fixture.apply(attach("v", 1, false)).unwrap();
    assert_eq!(
        fixture.configure(1, 1, &[2, 3], &[1]),
        Ok(Some(ErrorCode::InvalidConfiguration))
    );
}

#[test]
fn registration_refuses_duplicate_foreign_or_invalid_devices_and_outdated_nodes() {
    let mut fixture = Fixture::new(2);
    let copy = fixture.registered(node("other", [""; 3], vec![registration(device(1))]));
    let refusal = copy[0].refusal.clone().unwrap();
    assert_eq!(refusal.code, ErrorCode::DeviceElsewhere);
    assert!(
        refusal.message.contains("`n1`") && refusal.message.contains("can't be served twice"),
        "{refusal}"
    );
    let moved = DeviceRegistration {
        displace: true,
        ..registration(device(1))
    };
    assert_eq!(fixture.registered(node("other", [""; 3], vec![moved]))[0].refusal, None);
    let twice = vec![registration(device(5)), registration(device(5))];
    assert_eq!(fixture.refused(node("n5", [""; 3], twice)), ErrorCode::InvalidArgument);
    let foreign = DeviceRegistration {
        cluster: Some(ClusterId([3; 16])),
        ..registration(device(6))
    };
    let outcome = fixture.registered(node("n6", [""; 3], vec![foreign]));
    assert_eq!(outcome[0].refusal.as_ref().unwrap().code, ErrorCode::ForeignDevice);
    let bad = DeviceRegistration {
        addresses: vec!["nowhere".into()],
        ..registration(device(7))
    };
    assert!(fixture.registered(node("n7", [""; 3], vec![bad]))[0].refusal.is_some());
    let behind = RegisterNode {
        feature_level: 0,
        ..node("n8", [""; 3], vec![])
    };
    assert_eq!(fixture.refused(behind), ErrorCode::FeatureLevel);
}

#[test]
fn device_registering_below_its_last_reported_commit_is_marked_as_having_lost_writes() {
    let mut fixture = Fixture::new(3);
    let report = DeviceReport {
        id: device(1),
        capacity_bytes: 10,
        used_bytes: 3,
        commit_seq: CommitSeq(50),
        failed: false,
        error: String::new(),
    };
    fixture.apply(ReportDevices { devices: vec![report] }).unwrap();
    let at = |seq| DeviceRegistration {
        commit_seq: CommitSeq(seq),
        ..registration(device(1))
    };
    let started = |run, seq| RegisterNode {
        run: [run; 16],
        ..node("n1", [""; 3], vec![at(seq)])
    };
    assert!(
        fixture.registered(started(1, 0))[0].lost_writes,
        "the same process may have reopened the device"
    );
    assert!(!fixture.0.devices()[&device(1)].lost_writes);
    assert!(!fixture.registered(started(2, 50))[0].lost_writes);
    let before = fixture.0.devices().clone();
    assert!(fixture.registered(started(1, 0))[0].lost_writes);
    assert_eq!(*fixture.0.devices(), before, "run 1 has ended, and confirms nothing");
    for _lost_answer in 0..2 {
        assert!(fixture.registered(started(3, 49))[0].lost_writes);
    }
    let mut behind_heartbeat = started(3, 50);
    behind_heartbeat.devices[0].known_commit = CommitSeq(51);
    assert!(fixture.registered(behind_heartbeat)[0].lost_writes);
    let mut confirmed = started(3, 49);
    confirmed.devices[0].confirms_lost_writes = true;
    assert!(fixture.registered(confirmed)[0].lost_writes);
    assert!(
        !fixture.registered(started(4, 49))[0].lost_writes,
        "the loss counts once"
    );
    assert!(
        fixture.registered(started(5, 48))[0].lost_writes,
        "another loss is noticed"
    );
    assert!(fixture.0.devices()[&device(1)].lost_writes);
    assert_eq!(
        fixture.refused(create("v", GIB)),
        ErrorCode::NotEnoughDevices,
        "nothing new is placed there"
    );
}

#[test]
fn not_enough_devices_error_gives_needed_available_and_unreachable_counts() {
    let mut fixture = Fixture::new(3);
    let unresponsive = vec![device(2), device(3)];
    let refusal = fixture
        .apply(CreateVolume {
            unresponsive,
            ..create("v", GIB)
        })
        .unwrap_err();
    assert_eq!(refusal.code, ErrorCode::NotEnoughDevices);
    for words in ["needs 2", "has 1", "2 more are unreachable"] {
        assert!(refusal.message.contains(words), "{refusal}");
    }
    // Three devices of one host are one place.
    let mut fixture = Fixture::new(0);
    let devices = (1..=3).map(|number| registration(device(number))).collect();
    fixture.apply(node("n", [""; 3], devices)).unwrap();
    assert_eq!(fixture.refused(create("v", GIB)), ErrorCode::NotEnoughDevices);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                spread: Spread::Device,
                ..Default::default()
            },
            ..create("v", GIB)
        })
        .unwrap();
}

#[test]
fn replicas_are_placed_in_most_distant_failure_domains() {
    let mut fixture = Fixture::new(0);
    for number in 1..=6u8 {
        // Two racks of three hosts each, in one room.
        let rack = format!("r{}", number % 2);
        let host = format!("h{number}");
        fixture
            .apply(node(&host, ["room", &rack, &host], vec![registration(device(number))]))
            .unwrap();
    }
    fixture.apply(create("v", 512 * GIB)).unwrap();
    for group in fixture.0.groups().values() {
        let racks: BTreeSet<u8> = group.in_sync.iter().map(|device| device.uuid.0[0] % 2).collect();
        assert_eq!(racks.len(), 2, "not all replicas in one rack: {group:?}");
    }
    let racks = CreateVolume {
        settings: VolumeSettings {
            spread: Spread::Rack,
            ..Default::default()
        },
        ..create("w", GIB)
    };
    assert_eq!(fixture.refused(racks), ErrorCode::NotEnoughDevices);
}

#[test]
fn placement_bounds_copysets_per_device_and_balances_replica_counts() {
    let mut fixture = Fixture::new(30);
    for number in 0..40 {
        fixture.apply(create(&format!("v{number}"), 128 * GIB)).unwrap();
    }
    let mut load: BTreeMap<DeviceId, u32> = BTreeMap::new();
    let mut sets: BTreeMap<DeviceId, BTreeSet<Vec<DeviceId>>> = BTreeMap::new();
    for group in fixture.0.groups().values() {
        for device in &group.in_sync {
            *load.entry(*device).or_default() += 1;
            sets.entry(*device).or_default().insert(group.in_sync.clone());
        }
    }
    let least = load.values().min().unwrap();
    let most = load.values().max().unwrap();
    assert_eq!(load.len(), 30);
    assert!(most - least <= 2, "320 groups on 30 devices: {least} to {most} each");
    assert!(sets.values().all(|sets| sets.len() <= COPYSETS_PER_DEVICE));
}

#[test]
fn state_limits_are_enforced() {
    let mut fixture = Fixture::new(3);
    let addresses = vec!["a:1".to_string(); ADDRESSES_MAX + 1];
    let many = DeviceRegistration {
        addresses,
        ..registration(device(9))
    };
    assert!(fixture.registered(node("n9", [""; 3], vec![many]))[0].refusal.is_some());
    let long = Attach {
        address: "x".repeat(TEXT_BYTES_MAX + 1),
        ..attach("v", 1, false)
    };
    fixture.apply(create("v", GIB)).unwrap();
    assert_eq!(fixture.refused(long), ErrorCode::InvalidArgument);
    let mut oversized = node("n1", [""; 3], vec![]);
    oversized.version = "x".repeat(COMMAND_BYTES_MAX);
    let logged = Logged {
        by: None,
        time_ms: 0,
        command: oversized.into(),
    };
    assert!(matches!(logged.encode(), Err(CommandError::TooLarge(_))));
}

#[test]
fn command_decoding_refuses_other_formats_unknown_tags_and_trailing_bytes() {
    let bytes = Logged {
        by: None,
        time_ms: 1,
        command: RemoveMember { id: 2 }.into(),
    }
    .encode()
    .unwrap();
    let mut unknown = bytes.clone();
    unknown[14..16].copy_from_slice(&999u16.to_le_bytes());
    assert!(matches!(Logged::decode(&unknown), Err(CommandError::Damaged(_))));
    unknown[0] = 1;
    assert_eq!(Logged::decode(&unknown), Err(CommandError::Format(1)));
    let mut later = bytes.clone();
    later[1] = 99;
    let error = Logged::decode(&later).unwrap_err();
    assert!(error.to_string().contains("upgrade this server"), "{error}");
    let mut longer = bytes;
    longer.push(0);
    assert!(matches!(Logged::decode(&longer), Err(CommandError::Damaged(_))));
}

#[test]
fn repair_worker_yields_to_all_clients_and_preempts_no_live_holder() {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    let repair = |client, displace| Attach {
        repair_worker: true,
        displace: Generation::new(displace).filter(|_| displace > 0),
        ..attach("v", client, true)
    };
    let holder = |fixture: &Fixture| fixture.0.volumes()[&VolumeId(1)].holder.clone().unwrap();
    fixture.apply(repair(8, 0)).unwrap();
    assert!(holder(&fixture).repair_worker);
    assert_eq!(
        fixture.refused(repair(9, 0)),
        ErrorCode::VolumeAttached,
        "another one is at work"
    );
    fixture.apply(repair(8, 0)).unwrap();
    fixture.apply(repair(9, 2)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    assert!(!holder(&fixture).repair_worker, "a guest needs no force");
    assert_eq!(fixture.refused(repair(8, 0)), ErrorCode::VolumeAttached);
    assert_eq!(
        fixture.refused(repair(8, 3)),
        ErrorCode::VolumeAttached,
        "the holder held for dead was another one"
    );
    assert_eq!(
        fixture.refused(repair(1, 0)),
        ErrorCode::VolumeAttached,
        "by the guest's own id"
    );
    fixture.apply(repair(8, 4)).unwrap();
    assert_eq!(holder(&fixture).generation, Generation::new(5).unwrap());
    let delete = DeleteVolume {
        volume: by_name("v"),
        force: false,
    };
    fixture.apply(delete).unwrap();
    assert!(fixture.0.is_deleted(VolumeId(1)), "an operator needs no force either");
}

#[test]
fn stale_attach_request_does_not_preempt_newer_holder() {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    let after = |client, generation| Attach {
        after: Generation::new(generation),
        ..attach("v", client, true)
    };
    // Client 1 asks twice, because no answer comes; both are still on their way.
    let late = [after(1, 0), after(1, 0)];
    fixture.apply(late[0].clone()).unwrap();
    assert_eq!(fixture.refused(late[1].clone()), ErrorCode::StaleGeneration);
    // It dies, and client 2 takes over, with force, from what it has seen.
    let ghost = after(1, 1);
    fixture.apply(after(2, 1)).unwrap();
    let before = fixture.0.encode();
    assert_eq!(fixture.refused(ghost), ErrorCode::StaleGeneration);
    assert_eq!(fixture.0.encode(), before, "the living holder has noticed nothing");
}

#[test]
fn command_encoding_is_stable() {
    // One byte more or less here means that older members can't read the log any more: use `#[since]`.
    let attach = Attach {
        volume: VolumeRef::Id(VolumeId(0x0102)),
        client: ClientId([0xcc; 16]),
        address: "ab".into(),
        force: true,
        repair_worker: true,
        displace: Generation::new(5),
        after: Generation::new(4),
        turn: None,
        device: None,
        process: super::model::Process {
            name: "p".into(),
            is_command: true,
            level: Default::default(),
        },
    };
    let bytes = Logged {
        by: None,
        time_ms: 3,
        command: attach.into(),
    }
    .encode()
    .unwrap();
    let mut expected = vec![
        2, 3, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 1, 2, 1, 0, 0, 0, 0, 0, 0,
    ];
    expected.extend([0xcc; 16]);
    expected.extend([2, 0, 0, 0, b'a', b'b', 1, 1, 1, 5, 0, 0, 0, 1, 4, 0, 0, 0, 0, 0]);
    expected.extend([1, 0, 0, 0, b'p', 1, 0, 0, 0, 0]);
    assert_eq!(bytes, expected);
}

#[test]
fn damaged_snapshot_is_distinguished_from_foreign_one() {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    let bytes = fixture.0.encode();
    assert_eq!(State::decode(&bytes).as_ref(), Ok(&fixture.0));
    for place in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[place] ^= 0x10;
        assert!(State::decode(&damaged).is_err(), "byte {place}");
        assert!(State::decode(&bytes[..place]).is_err());
    }
    assert_eq!(State::decode(b"something else"), Err(StateError::NotAState));
    let mut later = bytes;
    later[8] = 9;
    assert_eq!(State::decode(&later), Err(StateError::Format(9)));
}
