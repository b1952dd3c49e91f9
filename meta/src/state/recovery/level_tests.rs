//! Recoveries that find descriptors above the level at which they began (rule U4).

use cairn_api::Code;
use cairn_proto::level::Level;

use super::tests::{finish, holding, recovered, restart, told};
use super::{AdoptVolume, DiscardFound, NoteFound, NoteHolding, RecoveryParams};
use crate::state::command::{NoteTestLevel, RaiseFeatureLevel, RegisterNode};
use crate::state::history::tests::V;
use crate::state::tests::{Fixture, attach, device, node, registration};
use crate::state::{Outcome, State};

const OLD: Level = Level::FIRST;
const NEW: Level = Level::TEST_ONLY;
const ADOPT: AdoptVolume = AdoptVolume {
    volume: V,
    lost: Vec::new(),
    accept_loss: false,
    acknowledge: super::Losses::NONE,
};

fn register(fixture: &mut Fixture, number: u8, level: Level) {
    let command = RegisterNode {
        feature_level: level.0,
        ..node(&format!("n{number}"), [""; 3], vec![registration(device(number))])
    };
    fixture.apply(command).unwrap();
}

/// Returns a cluster with an attached volume, before and after its upgrade.
fn upgrade() -> (Fixture, Fixture) {
    let mut cluster = Fixture::with_volume();
    cluster.apply(attach("v", 1, false)).unwrap();
    let before = Fixture(cluster.0.clone());
    cluster.0.feature_level = NEW;
    cluster.apply(NoteTestLevel { time_ms: 7 }).unwrap();
    (before, cluster)
}

/// Begins a recovery, in which nodes of `levels` report the volume of `old`.
fn reported(from: &State, old: &Fixture, levels: &[Level]) -> Fixture {
    let mut new = recovered(from, 10);
    for (number, level) in (1..).zip(levels) {
        register(&mut new, number, *level);
        let found = NoteFound {
            level: OLD,
            device: device(number),
            incarnation: new.0.incarnation,
            volumes: vec![told(old, V)],
            last: true,
        };
        new.apply(found).unwrap();
    }
    new
}

/// Returns finished recoveries, without and with a backup, in which nodes of `levels` have reported a new descriptor.
fn recoveries(levels: [Level; 3]) -> [Fixture; 2] {
    let (before, after) = upgrade();
    [State::default(), before.0].map(|from| {
        let mut new = reported(&from, &after, &levels);
        assert_eq!(State::decode(&new.0.encode()).as_ref(), Ok(&new.0));
        new.apply(finish(&[], &[])).unwrap();
        assert_eq!(State::decode(&new.0.encode()).unwrap().volumes, new.0.volumes);
        new
    })
}

#[test]
fn recovery_reads_descriptors_of_the_next_feature_level_if_all_nodes_support_it() {
    for new in recoveries([NEW; 3]) {
        assert_eq!(
            (new.0.feature_level, new.0.volumes[&V].test_level_noted_ms),
            (NEW, Some(7))
        );
    }
}

#[test]
fn volume_of_the_next_feature_level_is_recovered_only_after_all_nodes_upgrade() {
    for mut new in recoveries([NEW, NEW, OLD]) {
        assert!(new.0.awaits_level(V));
        assert_eq!(new.refused(ADOPT), Code::FeatureLevel);
        assert!(new.apply(ADOPT).unwrap_err().message.contains("node/n3"));
        assert_eq!(new.refused(DiscardFound { volume: V }), Code::FeatureLevel);
        register(&mut new, 3, NEW);
        new.apply(RaiseFeatureLevel { level: NEW }).unwrap();
        assert_eq!(new.0.volumes[&V].test_level_noted_ms, Some(7));
    }
}

#[test]
fn forged_descriptor_does_not_raise_the_feature_level_of_outdated_nodes() {
    for mut new in recoveries([OLD; 3]) {
        assert!(!new.0.awaits_level(V));
        assert_eq!((new.0.feature_level, new.0.level_to_regain()), (OLD, None));
        assert_eq!(new.refused(ADOPT), Code::FeatureLevel);
        new.apply(DiscardFound { volume: V }).unwrap();
    }
}

#[test]
fn lost_node_listed_in_an_old_backup_does_not_block_the_recovered_feature_level() {
    let (before, after) = upgrade();
    let mut new = reported(&before.0, &after, &[NEW; 2]);
    new.apply(finish(&[3], &[])).unwrap();
    assert!(new.0.feature_level == NEW && new.0.volumes.contains_key(&V));
    let with_old_program = RegisterNode {
        feature_level: OLD.0,
        ..node("n3", [""; 3], vec![registration(device(3))])
    };
    assert_eq!(new.refused(with_old_program), Code::FeatureLevel);
    register(&mut new, 3, NEW);

    // Nothing proves that this upgrade was finished, so the node may still have the old program.
    let mut new = reported(&before.0, &before, &[NEW; 2]);
    new.apply(finish(&[3], &[])).unwrap();
    assert_eq!(new.refused(RaiseFeatureLevel { level: NEW }), Code::FeatureLevel);
}

/// Applies a late holder's `report`, which the holder must be told to repeat.
#[track_caller]
fn assert_deferred(fixture: &mut Fixture, report: NoteHolding) {
    let outcome = fixture.apply(report);
    assert!(
        matches!(&outcome, Ok(Outcome::HolderDeferred(reason)) if reason.code == Code::Recovering),
        "{outcome:?}"
    );
    assert!(fixture.0.feature_level == OLD && fixture.0.volumes[&V].unclaimed);
}

#[test]
fn deferred_report_of_an_upgraded_holder_records_the_feature_level_to_regain() {
    let (before, after) = upgrade();
    let mut new = reported(&before.0, &before, &[NEW, NEW, OLD]);
    new.apply(finish(&[], &[])).unwrap();
    // An old program can't have received this descriptor, so its report proves nothing.
    for (level, proven) in [(OLD, None), (NEW, Some(NEW))] {
        let report = NoteHolding {
            level,
            ..holding(1, &told(&after, V))
        };
        assert_deferred(&mut new, report);
        assert_eq!(new.0.level_to_regain(), proven);
    }
}

#[test]
fn holder_report_after_recovery_raises_the_feature_level_once_all_nodes_support_it() {
    let (before, after) = upgrade();
    let mut new = reported(&before.0, &before, &[NEW, NEW, OLD]);
    new.apply(finish(&[], &[])).unwrap();
    let late = |level| NoteHolding {
        level,
        ..holding(1, &told(&after, V))
    };
    assert_deferred(&mut new, late(NEW));
    register(&mut new, 3, NEW);
    assert_deferred(&mut new, late(OLD));
    new.apply(late(NEW)).unwrap();
    assert!(new.0.feature_level == NEW && new.0.volumes[&V].holder.is_some());
}

#[test]
fn recovery_without_a_backup_starts_one_feature_level_below_the_running_release() {
    let params = RecoveryParams {
        program_level: NEW.next(),
        ..restart(10)
    };
    assert_eq!(State::default().recover(params).unwrap().feature_level, NEW);
}
