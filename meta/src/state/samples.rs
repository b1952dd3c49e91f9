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
use cairn_proto::guests::ClaimKind;
use cairn_proto::ids::*;
use cairn_proto::keys::ClusterKey;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::views::{StampedTable, ViewTable};
use cairn_proto::volume_report::VolumeReport;

use super::backups::BackupState;
use super::command::{Command, CreateVolume, DeviceRegistration, InitCluster, Logged, RegisterNode, VolumeRef};
use super::index::Groups;
use super::map::Map;
use super::model::{FailureDomain, Member, Spread, State, Volume};
use super::recovery::Recovery;
use super::restarts::Server;

/// Lines of text that describe the parts of the format which sample bytes do not reveal: the field order of each
/// record, and the number of each enum variant. Compared with golden files to detect format changes.
pub type SchemaFacts = BTreeSet<String>;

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

/// Returns a sample state at feature level `level` that contains every kind of record, for the golden files that detect
/// format changes. The sample violates the state's invariants, so it can be encoded but not decoded.
pub fn state(level: Level, facts: &mut SchemaFacts) -> State {
    let mut state = State {
        feature_level: level,
        groups: Groups::unindexed(Sample::sample(1, facts)),
        ..State::default()
    };
    let mut seed = 0;
    macro_rules! fill {
        ($($field:ident)*) => { $(seed += 1; state.$field = Sample::sample(seed, facts);)* };
    }
    fill! { cluster incarnation recovery last_volume last_node deletions releases former_members principals revoked }
    fill! { root refreshed volumes devices nodes exports settings usage_days tenants backups lock_clock_ms members }
    fill! { last_event }
    seed += 1;
    state.events = super::events::samples(seed, facts);
    fill! { upgrade versions }
    fill! { notifications }
    fill! { guest_errors displaced_guests }
    fill! { tcp_takeovers }
    fill! { upkeep }
    fill! { profile_on_full }
    fill! { twins }
    fill! { passwords sign_in_codes sessions }
    fill! { load_archive }
    fill! { backup_quotas }
    fill! { sets }
    fill! { protection }
    fill! { job_checkpoints overwrites }
    fill! { store_usage }
    fill! { hosts }
    fill! { replica_changes }
    fill! { compression }
    fill! { targets portals }
    fill! { mirrors fenced_rounds }
    if level >= super::mirrors::MIRRORS_LEVEL {
        state
            .volumes
            .change_range(.., |_, volume| volume.mirror = Sample::sample(seed, facts));
    }
    fill! { instant_jobs backup_origins }
    state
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
        feature_level: 1,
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
    }
}

pub(crate) fn node(name: &str, domain: [&str; 3], devices: Vec<DeviceRegistration>) -> RegisterNode {
    let [room, rack, host] = domain.map(str::to_string);
    RegisterNode {
        name: name.into(),
        run: [1; 16],
        domain: FailureDomain { room, rack, host },
        version: "1".into(),
        feature_level: 1,
        devices,
    }
}

/// Returns the command that creates a volume with three replicas, for tests.
pub fn create_volume(name: &str, size_bytes: u64) -> CreateVolume {
    CreateVolume {
        name: name.into(),
        size_bytes,
        layout: None,
        replicas: 3,
        write_quorum: 2,
        allow_single_replica: false,
        on_full: Default::default(),
        compression: Default::default(),
        kek: None,
        tenant: String::new(),
        spread: Spread::Host,
        profile: String::new(),
        force: true,
        shared: false,
        unresponsive: vec![],
        labels: Default::default(),
    }
}

/// Returns `state` without its events, for comparing the states of metadata servers that run different program
/// versions. They must agree on everything except the message texts of events.
pub fn without_events(state: State) -> State {
    State {
        events: Map::default(),
        ..state
    }
}

/// A type that can build a deterministic sample value from a seed, for the golden files that detect format changes.
pub(crate) trait Sample: Sized {
    fn sample(seed: u8, facts: &mut SchemaFacts) -> Self;
}

/// Adds the name and number of each variant of the enum `name` to `facts`, and returns the variant with the lowest
/// number as its sample.
pub(crate) fn variant<T: Copy + Debug>(name: &str, facts: &mut SchemaFacts, all: &[(u8, T)]) -> T {
    facts.extend(all.iter().map(|(number, it)| format!("{name}::{it:?} = {number}")));
    all.iter().min_by_key(|it| it.0).expect("an enum has variants").1
}

macro_rules! sample_fields {
    ($name:ident { $($field:ident)* } $($derived:ident)*) => {
        impl $crate::state::samples::Sample for $name {
            fn sample(seed: u8, facts: &mut $crate::state::samples::SchemaFacts) -> Self {
                facts.insert(concat!(stringify!($name), ":", $(" ", stringify!($field),)*).to_string());
                let mut seed = seed;
                $name { $($field: {
                    seed = seed % 100 + 1;
                    $crate::state::samples::Sample::sample(seed, facts)
                },)* $($derived: Default::default(),)* }
            }
        }
    };
}
pub(crate) use sample_fields;

sample_fields! { DeviceId { uuid incarnation } }
sample_fields! { GroupId { volume index } }
sample_fields! { Provenance { incarnation found loss_accepted } }
sample_fields! { VolumeReport { volume sealed descriptor groups table } }
sample_fields! { BackupState { stores series last_job open ended } }
sample_fields! { Recovery {
    has_begun is_active has_new_root former_roots unconfirmed source_ms generation_step unknown discovered last_grants reported lost
    newer returned
} }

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
    [] Generation => |seed, _| Generation::new(seed.into()).expect("a small number");
    [] Version => |seed, _| Version::from_bits(seed.into());
    [] Layout => |_, _| Layout::fixed(3);
    [] ChecksumAlgorithm => |_, _| ChecksumAlgorithm::Crc32;
    // The golden samples of the protocol messages cover these types in full.
    [] ViewTable => |_, _| ViewTable::first().clone();
    [] StampedTable => |_, _| StampedTable::default();
    [] GroupConfig => |_, _| GroupConfig::default();
    [] Descriptor => |_, _| {
        Descriptor::sign(&ClusterKey([1; 32]).root(), ClusterId([2; 16]), VolumeId(3), Default::default(), b"body")
    };
    [] VolumeRef => |seed, facts| match seed % 2 {
        0 => VolumeRef::Id(Sample::sample(seed, facts)),
        _ => VolumeRef::Name(Sample::sample(seed, facts)),
    };
    [] Server => |seed, _| [Server::Meta(1), Server::Node(NodeId(2))][usize::from(seed % 2)];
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
