//! Recoveries that find descriptors above the level at which they began (rule U4).

use cairn_api::Code;
use cairn_proto::level::Level;

use super::tests::{finish, recovered, told};
use super::{AdoptVolume, DiscardFound, NoteFound};
use crate::state::State;
use crate::state::command::{NoteTestLevel, RaiseFeatureLevel, RegisterNode};
use crate::state::history::tests::V;
use crate::state::tests::{Fixture, attach, device, node, registration};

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

/// Returns finished recoveries, without and with a backup, in which nodes of `levels` have reported a new descriptor.
fn recoveries(levels: [Level; 3]) -> [Fixture; 2] {
    let mut old = Fixture::with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    let backup = old.0.clone();
    old.0.feature_level = NEW;
    old.apply(NoteTestLevel { time_ms: 7 }).unwrap();
    [State::default(), backup].map(|from| {
        let mut new = recovered(&from, 10);
        for (number, level) in (1..).zip(levels) {
            register(&mut new, number, level);
            let found = NoteFound {
                level: OLD,
                device: device(number),
                incarnation: new.0.incarnation,
                volumes: vec![told(&old, V)],
                last: true,
            };
            new.apply(found).unwrap();
        }
        assert_eq!(State::decode(&new.0.encode()).as_ref(), Ok(&new.0));
        new.apply(finish(&[], &[])).unwrap();
        assert_eq!(State::decode(&new.0.encode()).unwrap().volumes, new.0.volumes);
        new
    })
}

#[test]
fn descriptor_of_the_next_level_is_read_when_the_recovery_ends() {
    for new in recoveries([NEW; 3]) {
        assert_eq!(
            (new.0.feature_level, new.0.volumes[&V].test_level_noted_ms),
            (NEW, Some(7))
        );
    }
}

#[test]
fn volume_of_the_next_level_waits_for_the_last_old_node() {
    for mut new in recoveries([NEW, NEW, OLD]) {
        assert_eq!(new.refused(ADOPT), Code::FeatureLevel);
        assert_eq!(new.refused(DiscardFound { volume: V }), Code::FeatureLevel);
        register(&mut new, 3, NEW);
        new.apply(RaiseFeatureLevel { level: NEW }).unwrap();
        new.apply(ADOPT).unwrap();
        assert_eq!(new.0.volumes[&V].test_level_noted_ms, Some(7));
    }
}

#[test]
fn forged_descriptor_does_not_raise_the_level_of_old_programs() {
    for mut new in recoveries([OLD; 3]) {
        assert_eq!((new.0.feature_level, new.0.level_to_regain()), (OLD, None));
        assert_eq!(new.refused(ADOPT), Code::FeatureLevel);
        new.apply(DiscardFound { volume: V }).unwrap();
    }
}
