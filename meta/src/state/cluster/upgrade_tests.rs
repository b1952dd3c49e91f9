use cairn_api::Code;
use cairn_proto::ids::NodeId;
use cairn_proto::level::{FEATURE_LEVEL, Level};

use super::exports::Export;
use super::restarts::Server;
use super::upgrade::Program;
use crate::limits::FINISH_UPGRADE_AFTER_MS;
use crate::state::State;
use crate::state::command::*;
use crate::state::tests::{Fixture, GIB, attach, create, device, node, registration};

const OLD: u32 = FEATURE_LEVEL.0;
const NEW: u32 = Level::TEST_ONLY.0;
const FINISH: RaiseFeatureLevel = RaiseFeatureLevel { level: Level(NEW) };

fn node_at(number: u8, level: u32) -> Command {
    let first = node(&format!("n{number}"), [""; 3], vec![registration(device(number))]);
    RegisterNode {
        feature_level: level,
        run: [level as u8; 16],
        ..first
    }
    .into()
}

fn member_at(member: u64, level: u32) -> Command {
    let program = Program {
        level: Level(level),
        ..Program::default()
    };
    NoteProgram { member, program }.into()
}

fn joiner(id: u64, level: u32) -> Command {
    AddMember {
        id,
        address: format!("meta:{id}"),
        directory: id,
        level: Level(level),
    }
    .into()
}

/// A process of each kind that can join, with the start of its name.
fn joiners(level: u32) -> [(&'static str, Command); 4] {
    let mut client = attach("v", 1, false);
    client.process.level = Level(level);
    let [principal, host, listen, from, version] = ["h"; 5].map(String::from);
    let export = Export {
        principal,
        host,
        listen,
        from,
        version,
        level: Level(level),
        ids: Vec::new(),
    };
    [
        ("node/n1", node_at(1, level)),
        ("meta/2", joiner(2, level)),
        ("export/h", RegisterExport { export, evict: None }.into()),
        ("client/", client.into()),
    ]
}

/// A cluster at the old level whose processes all have the new one.
fn ready() -> Fixture {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    for command in (1..=3).map(|number| node_at(number, NEW)).chain([member_at(1, NEW)]) {
        assert_eq!(fixture.refused(FINISH), Code::FeatureLevel);
        fixture.apply(command).unwrap();
    }
    fixture.apply(fixture.0.due_upgrade(true, 0).unwrap()).unwrap();
    fixture
}

fn reserve(token: u64, servers: &[Server]) -> ReserveRestart {
    ReserveRestart {
        servers: servers.iter().copied().collect(),
        token,
        duration_ms: 1000,
        ..ReserveRestart::default()
    }
}

fn done(servers: &[Server]) -> CancelRestart {
    CancelRestart {
        servers: servers.iter().copied().collect(),
        is_done: true,
    }
}

const fn storage(id: u64) -> Server {
    Server::Node(NodeId(id))
}

#[test]
fn outdated_process_joining_cancels_the_upgrade_timer_and_blocks_finishing() {
    for (name, command) in joiners(OLD).into_iter().chain([("meta/1", member_at(1, OLD))]) {
        let mut fixture = ready();
        assert!(fixture.0.finish_ms().is_some());
        fixture.apply(command).unwrap();
        assert_eq!(fixture.0.finish_ms(), None, "{name}");
        assert!(fixture.apply(FINISH).unwrap_err().message.starts_with(name), "{name}");
    }
}

#[test]
fn program_too_old_or_skipping_a_level_is_rejected() {
    let mut fixture = ready();
    assert_eq!(
        fixture.refused(RaiseFeatureLevel { level: Level(NEW + 1) }),
        Code::FeatureLevel
    );
    fixture.apply(FINISH).unwrap();
    for (level, words) in [(OLD, "too old"), (NEW + 2, "would skip level")] {
        for (name, command) in joiners(level) {
            assert!(fixture.apply(command).unwrap_err().message.contains(words), "{name}");
        }
    }
    for (_, command) in joiners(NEW + 1) {
        fixture.apply(command).unwrap();
    }
}

#[test]
fn upgrade_auto_finishes_after_delay_unless_host_restarts_or_it_is_disabled() {
    let mut fixture = ready();
    let day = FINISH_UPGRADE_AFTER_MS.0;
    assert_eq!(fixture.0.due_upgrade(true, day), None);
    assert_eq!(fixture.0.due_upgrade(true, day + 5), Some(FINISH.into()));
    assert_eq!(
        fixture.0.due_upgrade(false, day + 5),
        Some(NoteReady { is_ready: false }.into())
    );
    let never = ChangeSettings {
        finish_upgrade_after_ms: Some(0),
        ..ChangeSettings::default()
    };
    for (obstacle, restarts_clock) in [(Command::from(never), true), (reserve(1, &[storage(1)]).into(), false)] {
        fixture = ready();
        fixture.apply(obstacle).unwrap();
        assert_eq!(fixture.0.upgrade.ready_ms.is_none(), restarts_clock);
        fixture.apply(NoteReady { is_ready: true }).unwrap();
        assert_eq!(fixture.0.due_upgrade(true, u64::MAX), None);
    }
}

#[test]
fn upgrade_does_not_finish_while_a_host_may_return() {
    let mut fixture = ready();
    fixture.apply(reserve(1, &[storage(1)])).unwrap();
    assert!(
        fixture
            .apply(FINISH)
            .unwrap_err()
            .message
            .contains("has not restarted yet")
    );
    fixture
        .apply(CancelRestart {
            servers: [storage(1)].into(),
            is_done: false,
        })
        .unwrap();
    fixture.apply(FINISH).unwrap();
}

#[test]
fn state_of_later_level_is_rejected_with_message() {
    let mut state = ready().0;
    assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&state));
    state.feature_level = Level(NEW + 1);
    assert!(
        State::decode(&state.encode())
            .unwrap_err()
            .to_string()
            .contains("too old")
    );
}

#[test]
fn restart_reservations_never_overlap_on_a_host_a_replica_group_or_the_raft_group() {
    // Five replicas could do without two nodes.
    let mut fixture = Fixture::new(5);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                replicas: 5,
                write_quorum: 3,
                ..Default::default()
            },
            ..create("v", GIB)
        })
        .unwrap();
    fixture.apply(joiner(2, OLD)).unwrap();
    let host = |id| [Server::Meta(id), storage(id)];
    fixture.apply(reserve(7, &host(1))).unwrap();
    fixture.apply(reserve(7, &host(1))).unwrap();
    assert!(fixture.0.is_in_maintenance(&device(1)));
    for server in [host(1), host(2)].concat() {
        assert_eq!(fixture.refused(reserve(8, &[server])), Code::WouldStop, "{server:?}");
    }
    fixture.apply(done(&host(1))).unwrap();
    fixture.apply(node_at(1, NEW)).unwrap();
    assert_eq!(fixture.refused(reserve(8, &host(2))), Code::WouldStop);
    fixture.apply(member_at(1, NEW)).unwrap();
    fixture.apply(reserve(8, &host(2))).unwrap();

    fixture
        .apply(CancelRestart {
            servers: host(2).into(),
            is_done: false,
        })
        .unwrap();
    assert!(!fixture.0.is_in_maintenance(&device(2)));
    fixture.apply(reserve(9, &[Server::Meta(1)])).unwrap();
    fixture.apply(done(&[Server::Meta(1)])).unwrap();
    fixture.apply(fixture.0.due_expiry(1005).unwrap()).unwrap();
    fixture.apply(reserve(10, &host(2))).unwrap();
}

#[test]
fn reservation_is_ended_by_its_caller_and_not_by_a_crash_or_the_end_of_a_maintenance() {
    let end_maintenance = SetMaintenance {
        node: NodeId(1),
        duration_ms: 0,
        force: false,
        unresponsive: Vec::new(),
    };
    for (own, other, crash) in [
        (storage(1), storage(2), node_at(1, OLD)),
        (Server::Meta(1), Server::Meta(2), member_at(1, OLD)),
    ] {
        let mut fixture = ready();
        fixture.apply(joiner(2, NEW)).unwrap();
        let mut in_container = Fixture(fixture.0.clone());
        fixture.apply(reserve(7, &[own])).unwrap();
        fixture.apply(crash.clone()).unwrap();
        fixture.apply(end_maintenance.clone()).unwrap();
        let refusal = fixture.apply(reserve(8, &[other])).unwrap_err();
        assert!(refusal.message.contains("--done"), "{refusal}");
        assert_eq!(fixture.0.is_in_maintenance(&device(1)), own == storage(1));
        fixture.apply(done(&[own])).unwrap();
        fixture.apply(reserve(8, &[other])).unwrap();

        let hook = ReserveRestart {
            ends_with_restart: true,
            ..reserve(7, &[own])
        };
        in_container.apply(hook).unwrap();
        in_container.apply(crash).unwrap();
        in_container.apply(reserve(8, &[other])).unwrap();
    }
}

#[test]
fn overdue_reservation_ends_the_maintenance_but_lets_no_other_host_stop() {
    let maintenance = SetMaintenance {
        node: NodeId(2),
        duration_ms: 1000,
        force: false,
        unresponsive: Vec::new(),
    };
    for (own, other, restart) in [
        (storage(1), storage(2), node_at(1, OLD)),
        (Server::Meta(1), Server::Meta(2), member_at(1, OLD)),
    ] {
        let mut fixture = ready();
        fixture.apply(joiner(2, NEW)).unwrap();
        fixture.apply(reserve(7, &[own])).unwrap();
        fixture.apply(fixture.0.due_expiry(1005).unwrap()).unwrap();
        assert!(!fixture.0.is_in_maintenance(&device(1)));
        assert_eq!(fixture.0.due_expiry(u64::MAX), None);
        let refusal = fixture.apply(reserve(8, &[other])).unwrap_err();
        assert!(refusal.message.contains("--cancel"), "{refusal}");
        if own == storage(1) {
            let refusal = fixture.apply(maintenance.clone()).unwrap_err();
            assert!(refusal.message.contains("--cancel"), "{refusal}");
        }

        // The late caller is done before the cluster knows of the new process.
        fixture.apply(done(&[own])).unwrap();
        assert_eq!(fixture.0.due_expiry(1006), None);
        fixture.apply(restart).unwrap();
        fixture.apply(reserve(8, &[other])).unwrap();
    }
}

#[test]
fn host_maintenance_counts_a_reserved_metadata_server_as_stopped() {
    let mut fixture = Fixture::new(0);
    (2..=3).for_each(|id| drop(fixture.apply(joiner(id, OLD)).unwrap()));
    let maintenance = StartHostMaintenance {
        host: "h2".into(),
        processes: crate::state::hosts::HostProcesses {
            members: [(2, 0)].into(),
            ..Default::default()
        },
        duration_ms: 1000,
        force: false,
        unresponsive: [].into(),
        down_members: [].into(),
    };
    Fixture(fixture.0.clone()).apply(maintenance.clone()).unwrap();
    fixture.apply(reserve(7, &[Server::Meta(1)])).unwrap();
    assert_eq!(fixture.refused(maintenance), Code::WouldStop);
}

#[test]
fn restart_that_pauses_a_volume_needs_allow_pause_and_all_other_replicas_up() {
    let mut fixture = Fixture::new(2);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                replicas: 2,
                ..Default::default()
            },
            ..create("v", GIB)
        })
        .unwrap();
    let mut wish = reserve(1, &[storage(1)]);
    assert!(
        fixture
            .apply(wish.clone())
            .unwrap_err()
            .message
            .contains("--allow-pause")
    );
    wish.allow_pause = true;
    let unresponsive = [device(2)].into();
    assert_eq!(
        fixture.refused(ReserveRestart {
            unresponsive,
            ..wish.clone()
        }),
        Code::WouldStop
    );
    fixture.apply(wish).unwrap();
}

#[test]
fn command_of_the_next_feature_level_is_refused_until_the_upgrade_finishes() {
    let mut fixture = ready();
    assert_eq!(fixture.0.due_test_level(FEATURE_LEVEL, 7), None);
    let note = Command::from(fixture.0.due_test_level(Level::TEST_ONLY, 7).unwrap());
    assert!(fixture.0.check_may_propose(&note).is_err());
    fixture.apply(FINISH).unwrap();
    fixture.0.check_may_propose(&note).unwrap();
    fixture.apply(note).unwrap();
    assert_eq!(State::decode(&fixture.0.encode()).unwrap().test_level_noted_ms, Some(7));
}

#[test]
fn version_of_a_member_is_recorded_once() {
    let mut fixture = ready();
    fixture.apply(fixture.0.due_version().unwrap()).unwrap();
    assert_eq!(State::decode(&fixture.0.encode()).unwrap().due_version(), None);
}
