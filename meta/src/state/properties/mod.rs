//! Property tests: invariants of the state machine that must hold for any sequence of commands.
//!
//! `run.rs` applies every command of the table. `generate.rs` builds the commands from the types of their fields,
//! `pools.rs` supplies valid values, and `stories.rs` leads to the states that some commands need.

mod generate;
mod pools;
mod run;
mod stories;

use cairn_proto::ids::*;
use cairn_proto::level::FEATURE_LEVEL;
use proptest::prelude::*;

pub(crate) use self::generate::{Generate, Source, derive_generate};
use super::command::*;
use super::model::*;
use super::tests::{Fixture, GIB, attach, create, device};
use super::{Outcome, Refusal};

/// Checks that a successful `ReplaceMember` command, which swaps one device of a replica group for another, kept the
/// group's safety properties, whatever its arguments were.
fn check_replacement(
    before: &State,
    after: &State,
    outcome: &Result<Outcome, Refusal>,
    command: &Command,
) -> Result<(), TestCaseError> {
    let (Command::Replica(ReplicaCommand::ReplaceMember(command)), Ok(_)) = (command, outcome) else {
        return Ok(());
    };
    let id = GroupId {
        volume: command.volume,
        index: command.index,
    };
    let was = &before.groups()[&id];
    let is = &after.groups()[&id];
    prop_assert_eq!((&was.in_sync, &was.rescue), (&is.in_sync, &is.rescue));
    prop_assert_eq!(was.epoch.0 + 1, is.epoch.0);
    prop_assert!(!is.joining.contains(&command.lost));
    let stays_listed = was.rescue.contains(&command.lost) || command.keeps_listed;
    prop_assert_eq!(is.stale.contains(&command.lost), stays_listed);
    let others = |device: &&DeviceId| Some(**device) != command.spare;
    let was_named = |device: &DeviceId| was.listed_devices().any(|named| named == device);
    prop_assert!(is.listed_devices().filter(others).all(was_named));
    if let Some(spare) = command.spare {
        prop_assert!(!was_named(&spare) && is.stale.contains(&spare));
        let mut members = is.in_sync.iter().chain(&is.joining);
        prop_assert!(members.all(|member| member.uuid != spare.uuid), "a device twice");
    }
    Ok(())
}

/// Generates a command sequence that creates and attaches a volume, then applies arbitrary membership changes and
/// replacements to one group.
fn any_scenario() -> impl Strategy<Value = Vec<Command>> {
    let first: Vec<Command> = vec![
        CreateVolume {
            settings: VolumeSettings {
                allow_single_replica: true,
                ..Default::default()
            },
            ..create("a", GIB)
        }
        .into(),
        attach("a", 1, false).into(),
    ];
    let numbers = || proptest::collection::vec(1..7u8, 0..4);
    let change = (0..8u64, numbers(), numbers()).prop_map(|(epoch, in_sync, joining)| {
        let devices = |numbers: Vec<u8>| numbers.into_iter().map(device).collect();
        let change = GroupChange {
            index: GroupIndex(0),
            epoch: Epoch(epoch),
            in_sync: devices(in_sync),
            joining: devices(joining),
            cause: String::new(),
        };
        Command::from(ConfigureGroups {
            volume: VolumeRef::Id(VolumeId(1)),
            generation: Generation::new(1).unwrap(),
            changes: vec![change],
        })
    });
    let replace = (0..8u64, 1..7u8, proptest::option::of(1..7u8), any::<bool>());
    let replace = replace.prop_map(|(epoch, lost, spare, keeps_listed)| {
        Command::from(ReplaceMember {
            volume: VolumeId(1),
            index: GroupIndex(0),
            epoch: Epoch(epoch),
            lost: device(lost),
            spare: spare.map(device),
            keeps_listed,
            cause: String::new(),
        })
    });
    let rest = proptest::collection::vec(prop_oneof![change, replace], 0..80);
    rest.prop_map(move |rest| first.iter().cloned().chain(rest).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn garbage_command_is_rejected_without_panic(bytes: Vec<u8>, tag in 0..17u8) {
        let _ = Logged::decode(&bytes);
        let _ = State::decode(&bytes);
        let header = [&[COMMAND_FORMAT][..], &FEATURE_LEVEL.0.to_le_bytes(), &[0; 9], &[tag, 0]];
        let _ = Logged::decode(&[header.concat(), bytes].concat());
    }

    /// Checks that replacing a lost member of a replica group with a spare changes neither the in-sync set nor the
    /// record of the last in-sync set that had a write quorum, whatever membership changes clients make in between.
    #[test]
    fn replacing_lost_member_preserves_in_sync_and_rescue_sets(story in any_scenario()) {
        let mut fixture = Fixture::new(6);
        let mut epoch = Epoch(1);
        for mut command in story {
            // A random epoch would hardly ever match, so substitute the current one in most commands.
            match &mut command {
                Command::Replica(ReplicaCommand::ConfigureGroups(configure)) if configure.changes[0].epoch.0 > 1 => {
                    configure.changes[0].epoch = epoch;
                }
                Command::Replica(ReplicaCommand::ReplaceMember(replace)) if replace.epoch.0 > 1 => replace.epoch = epoch,
                _ => {}
            }
            let before = fixture.0.clone();
            let outcome = fixture.apply(command.clone());
            check_replacement(&before, &fixture.0, &outcome, &command)?;
            epoch = fixture.0.groups().values().next().unwrap().epoch;
        }
    }
}
