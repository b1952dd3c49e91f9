//! Builds a sample of each command and each record of the state, for the golden files with which tests detect changes
//! of the persistent format.
//!
//! The macros that declare a record also generate its sample, so none can be forgotten. Every list and option in a
//! sample is non-empty.
//!
//! Also has a small cluster with which tests in other crates start.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::doubt::Doubt;
use cairn_proto::guests::ClaimKind;
use cairn_proto::identity::Serial;
use cairn_proto::ids::*;
use cairn_proto::keys::ClusterKey;
use cairn_proto::layout::Layout;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::units::BlockRange;
use cairn_proto::views::{StampedTable, ViewTable};
use cairn_proto::volume_report::VolumeReport;

use super::collections::map::Map;
use super::command::{Command, CreateVolume, DeviceRegistration, InitCluster, Logged, RegisterNode};
use super::identity::IdentitySource;
use super::model::{FailureDomain, Member, State, Volume};
use crate::state::command::VolumeSettings;

/// Lines of text that describe the parts of the format which sample bytes do not reveal: the field order of each
/// record, and the number of each enum variant. Compared with golden files to detect format changes.
pub struct SchemaFacts {
    level: Level,
    lines: BTreeSet<String>,
}

impl SchemaFacts {
    /// Starts the description of the format of `level`. Samples that are built with it use nothing of a later level.
    pub fn at(level: Level) -> SchemaFacts {
        SchemaFacts {
            level,
            lines: BTreeSet::new(),
        }
    }

    /// Returns the description.
    pub fn into_lines(self) -> BTreeSet<String> {
        self.lines
    }

    /// Returns whether the format has a field or variant. `since` has the argument of its `#[since]`, or is empty.
    pub(crate) fn has(&self, since: &[u32]) -> bool {
        since.iter().all(|since| Level(*since) <= self.level)
    }

    /// Adds a line with `name` and those of its `fields` that the format [`has`](Self::has).
    pub(crate) fn add_layout(&mut self, name: &str, fields: &[(&str, &[u32])]) {
        let fields = Vec::from_iter(
            fields
                .iter()
                .filter(|(_, since)| self.has(since))
                .map(|(field, _)| *field),
        );
        self.lines.insert(match fields.is_empty() {
            true => name.to_string(),
            false => format!("{name}: {}", fields.join(" ")),
        });
    }
}

/// Returns one sample of each command, for the golden files that detect format changes. Adds the field order and
/// variant numbers of their types to `facts`.
pub fn commands(facts: &mut SchemaFacts) -> Vec<Logged> {
    let by: Option<_> = Sample::sample(2, facts);
    let logged = |command| Logged {
        time_ms: 3,
        by: by.clone(),
        command,
    };
    Command::samples(facts).into_iter().map(logged).collect()
}

/// Returns a sample state that contains every kind of record, for the golden files that detect format changes. The
/// sample violates the state's invariants, so it can be encoded but not decoded.
pub fn state(facts: &mut SchemaFacts) -> State {
    State {
        feature_level: facts.level,
        events: super::events::samples(1, facts),
        ..State::sample(1, facts)
    }
}

/// Returns a sample volume descriptor (the signed summary of a volume's record that devices store), for the golden
/// files that detect format changes.
pub fn descriptor(facts: &mut SchemaFacts) -> Descriptor {
    let root = ClusterKey([1; 32]).root();
    Volume::sample(1, facts).descriptor(VolumeId(2), &root, ClusterId([3; 16]), ClusterIncarnation(4))
}

/// Returns an empty state that claims the feature `level`, which may be one that this program does not support.
pub fn empty_at(level: Level) -> State {
    State {
        feature_level: level,
        ..State::default()
    }
}

/// Returns a new cluster with these metadata servers and `nodes` storage nodes of one device each, for tests.
pub fn with_nodes(members: BTreeMap<u64, Member>, nodes: u8) -> State {
    let mut state = State::new(members);
    let init = InitCluster {
        incarnation: Default::default(),
        cluster: ClusterId([9; 16]),
        feature_level: FEATURE_LEVEL.0,
    };
    let registrations =
        (1..=nodes).map(|number| node(&format!("n{number}"), [""; 3], vec![registration(device(number))]).into());
    for command in [init.into()].into_iter().chain(registrations) {
        state
            .apply(&Logged {
                by: None,
                time_ms: 5,
                command,
            })
            .expect("a new cluster accepts its nodes");
    }
    state
}

pub(crate) fn device(number: u8) -> DeviceId {
    DeviceId {
        uuid: DeviceUuid([number; 16]),
        incarnation: Incarnation(1),
    }
}

pub(crate) fn registration(id: DeviceId) -> DeviceRegistration {
    DeviceRegistration {
        id,
        addresses: vec!["10.0.0.1:7000".into()],
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        commit_seq: CommitSeq(0),
        cluster: None,
        displace: false,
        confirms_lost_writes: false,
        is_unverified: false,
        known_commit: Default::default(),
    }
}

pub(crate) fn node(name: &str, domain: [&str; 3], devices: Vec<DeviceRegistration>) -> RegisterNode {
    let [room, rack, host] = domain.map(str::to_string);
    RegisterNode {
        name: name.into(),
        run: [1; 16],
        domain: FailureDomain { room, rack, host },
        version: "1".into(),
        feature_level: FEATURE_LEVEL.0,
        devices,
    }
}

/// Returns the command that creates a volume with three replicas, for tests.
pub fn create_volume(name: &str, size_bytes: u64) -> CreateVolume {
    CreateVolume {
        name: name.into(),
        identity: IdentitySource::Fresh,
        size_bytes,
        layout: None,
        tenant: String::new(),
        force: true,
        settings: VolumeSettings {
            replicas: 3,
            write_quorum: 2,
            ..Default::default()
        },
        unresponsive: vec![],
    }
}

/// Returns `state` without its events, for comparing the states of metadata servers that run different program
/// versions. Some events quote a message, such as that of a refusal, which a version may reword.
pub fn without_events(mut state: State) -> State {
    state.events.clear();
    state
}

/// A type that can build a deterministic sample value from a seed, for the golden files that detect format changes.
pub(crate) trait Sample: Sized {
    fn sample(seed: u8, facts: &mut SchemaFacts) -> Self;
}

/// Adds the name and number of each variant of the enum `name` to `facts`, and returns the variant with the lowest
/// number as its sample.
pub(crate) fn variant<T: Copy + Debug>(name: &str, facts: &mut SchemaFacts, all: &[(u8, T)]) -> T {
    facts
        .lines
        .extend(all.iter().map(|(number, it)| format!("{name}::{it:?} = {number}")));
    all.iter().min_by_key(|it| it.0).expect("an enum has variants").1
}

macro_rules! sample_fields {
    (@value $seed:ident, $facts:ident) => { $crate::state::samples::Sample::sample($seed, $facts) };
    (@value $seed:ident, $facts:ident, $since:expr) => {
        match $facts.has(&[$since]) {
            true => $crate::state::samples::Sample::sample($seed, $facts),
            false => Default::default(),
        }
    };
    ($name:ident { $($(#[since($since:expr)])? $field:ident)* } $($unstored:ident)*) => {
        impl $crate::state::samples::Sample for $name {
            fn sample(seed: u8, facts: &mut $crate::state::samples::SchemaFacts) -> Self {
                facts.add_layout(stringify!($name), &[$((stringify!($field), &[$($since)?]),)*]);
                let mut seed = seed;
                $name { $($field: {
                    // A field of a later level must not change the samples of this one.
                    if facts.has(&[$($since)?]) {
                        seed = seed % 100 + 1;
                    }
                    $crate::state::samples::sample_fields!(@value seed, facts $(, $since)?)
                },)* $($unstored: Default::default(),)* }
            }
        }
    };
}
pub(crate) use sample_fields;

sample_fields! { DeviceId { uuid incarnation } }
sample_fields! { GroupId { volume index } }
sample_fields! { Provenance { incarnation found loss_accepted must_compare_all } }
sample_fields! { VolumeReport { volume sealed descriptor groups table } }

macro_rules! samples {
    ($([$($generics:tt)*] $type:ty => |$seed:pat_param, $facts:pat_param| $value:expr;)*) => {
        $(impl<$($generics)*> Sample for $type {
            fn sample($seed: u8, $facts: &mut SchemaFacts) -> Self {
                $value
            }
        })*
    };
}

samples! {
    [] u8 => |seed, _| seed;
    [] u16 => |seed, _| seed.into();
    [] u32 => |seed, _| seed.into();
    [] u64 => |seed, _| seed.into();
    [] bool => |seed, _| seed % 2 == 1;
    [] String => |seed, _| format!("s{seed}");
    [] Serial => |seed, _| Serial::derive(&[seed]);
    [] Generation => |seed, _| Generation::new(seed.into()).expect("a small number");
    [] Version => |seed, _| Version::from_bits(seed.into());
    [] Doubt => |seed, facts| Doubt {
        range: BlockRange::full_chunk(ChunkIndex(seed.into())),
        version: Version::sample(seed, facts),
    };
    [] Layout => |_, _| Layout::fixed(3);
    [] ChecksumAlgorithm => |_, _| ChecksumAlgorithm::Xxh3;
    // The golden samples of the protocol messages cover these types in full.
    [] ViewTable => |_, _| ViewTable::first().clone();
    [] StampedTable => |_, _| StampedTable::default();
    [] GroupConfig => |_, _| GroupConfig::default();
    [] Descriptor => |_, _| {
        Descriptor::sign(&ClusterKey([1; 32]).root(), ClusterId([2; 16]), VolumeId(3), Default::default(), b"body")
    };
    [] ClaimKind => |_, facts| {
        let all = (0..=u8::MAX).filter_map(|number| Some((number, ClaimKind::from_number(number.into())?)));
        variant("Want", facts, &Vec::from_iter(all))
    };
    [const N: usize] [u8; N] => |seed, _| [seed; N];
    [A: Sample, B: Sample] (A, B) => |seed, facts| (A::sample(seed, facts), B::sample(seed + 1, facts));
    [T: Sample] Box<T> => |seed, facts| Box::new(T::sample(seed, facts));
    [T: Sample] Option<T> => |seed, facts| Some(T::sample(seed, facts));
    [T: Sample] Vec<T> => |seed, facts| vec![T::sample(seed, facts)];
    [T: Sample + Ord] BTreeSet<T> => |seed, facts| [T::sample(seed, facts)].into();
    [K: Sample + Ord, V: Sample] BTreeMap<K, V> => |seed, facts| [<(K, V)>::sample(seed, facts)].into();
    [K: Sample + Ord + Clone, V: Sample + Clone] Map<K, V> => |seed, facts| {
        Map::from_iter([<(K, V)>::sample(seed, facts)])
    };
}
