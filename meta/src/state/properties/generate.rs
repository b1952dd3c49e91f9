//! Generates random values of commands and of their fields.
//!
//! The macros that declare a persistent type also implement [`Generate`] for it, so a command with a field that can't
//! be generated does not compile. A field takes its value from the [`Pools`] if they have one for its type and name.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::doubt::Doubt;
use cairn_proto::guests::ClaimKind;
use cairn_proto::identity::Serial;
use cairn_proto::ids::*;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::views::{StampedTable, ViewTable};
use cairn_proto::volume_report::VolumeReport;
use cairn_testkit::rng::Rng;
use ipnet::IpNet;

use super::pools::Pools;
use crate::state::events::{EventCause, EventDetails};
use crate::state::notifications::Secret;
use crate::state::samples::{Sample, SchemaFacts};

/// A type of which the property tests can generate random values.
pub(crate) trait Generate: Clone + 'static {
    /// Returns a random value for `field`, which has the form `Record.field`.
    fn generate(source: &mut Source<'_>, field: &str) -> Self;
}

/// The caller of a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Leader,
    /// The owner of the cluster key, with all roles.
    Owner,
    /// A principal with its registered roles.
    Principal,
}

/// The source of the values of one command.
pub(crate) struct Source<'a> {
    pub(crate) rng: &'a mut Rng,
    pub(super) sender: Sender,
    /// The pools in use. Of two that match a field equally well, the later one counts.
    pub(super) pools: [&'a Pools; 2],
    /// Returns pools about other objects of the state, for the further items of a list.
    pub(super) other_pools: &'a dyn Fn(&mut Rng) -> Pools,
    /// Whether some fields ignore the pools, and get extreme values.
    pub(super) is_hostile: bool,
}

impl Source<'_> {
    /// Returns a value for `field`, preferably from the pools.
    pub(crate) fn draw<T: Generate>(&mut self, field: &str) -> T {
        let matches = self.pools.into_iter().flat_map(|pools| pools.matching::<T>(field));
        match matches.max_by_key(|(suffix, _)| suffix.len()) {
            Some((_, values)) if !self.misbehaves() => self.rng.pick(values).clone(),
            _ => T::generate(self, field),
        }
    }

    fn misbehaves(&mut self) -> bool {
        self.is_hostile && self.rng.chance(1, 5)
    }

    fn ordinary_or_extreme<T: Clone>(&mut self, ordinary: &[T], extreme: &[T]) -> T {
        let values = if self.misbehaves() { extreme } else { ordinary };
        self.rng.pick(values).clone()
    }

    fn list<T: Generate, List: FromIterator<T>>(&mut self, field: &str) -> List {
        let count = self.rng.weighted(&[2, 7, 1]);
        let items = (0..count).map(|index| {
            let other = (index > 0).then(|| (self.other_pools)(self.rng));
            let mut source = Source {
                rng: &mut *self.rng,
                sender: self.sender,
                pools: [self.pools[0], other.as_ref().unwrap_or(self.pools[1])],
                other_pools: self.other_pools,
                is_hostile: self.is_hostile,
            };
            source.draw(field)
        });
        items.collect()
    }
}

/// Implements [`Generate`] for a struct, a newtype or an enum, by drawing each of its fields.
macro_rules! derive_generate {
    (@impl $name:ident, |$source:ident, $field:pat_param| $value:expr) => {
        impl $crate::state::properties::Generate for $name {
            fn generate($source: &mut $crate::state::properties::Source<'_>, $field: &str) -> Self {
                $value
            }
        }
    };
    (@draw $source:ident, $name:ident, $field:ident) => {
        $source.draw(concat!(stringify!($name), ".", stringify!($field)))
    };
    (newtype $name:ident) => {
        $crate::state::properties::derive_generate! { @impl $name, |source, field| $name(source.draw(field)) }
    };
    (struct $name:ident { $($field:ident)* }) => {
        $crate::state::properties::derive_generate! { @impl $name, |source, _| $name {
            $($field: $crate::state::properties::derive_generate!(@draw source, $name, $field),)*
        } }
    };
    (enum $name:ident { $($variant:ident $(($item:ident))? $({ $($field:ident)* })?,)* }) => {
        $crate::state::properties::derive_generate! { @impl $name, |source, _| {
            let variants: &[fn(&mut $crate::state::properties::Source<'_>) -> $name] = &[$(|_source| $name::$variant
                $(($crate::state::properties::derive_generate!(@draw _source, $variant, $item)))?
                $({ $($field: $crate::state::properties::derive_generate!(@draw _source, $variant, $field),)* })?,
            )*];
            source.rng.pick(variants)(source)
        } }
    };
}
pub(crate) use derive_generate;

derive_generate! { struct DeviceId { uuid incarnation } }
derive_generate! { struct GroupId { volume index } }
derive_generate! { struct VolumeReport { volume sealed descriptor groups table } }

macro_rules! generators {
    ($([$($generics:tt)*] $type:ty => |$source:pat_param, $field:pat_param| $value:expr;)*) => {
        $(impl<$($generics)*> Generate for $type {
            fn generate($source: &mut Source<'_>, $field: &str) -> Self {
                $value
            }
        })*
    };
}

generators! {
    [] u8 => |source, _| source.ordinary_or_extreme(&[0, 1, 2, 3], &[5, u8::MAX]);
    [] u16 => |source, _| source.ordinary_or_extreme(&[0, 1, 2, 3], &[u16::MAX]);
    [] u32 => |source, _| source.ordinary_or_extreme(&[0, 1, 2, 3], &[u32::MAX]);
    [] u64 => |source, _| source.ordinary_or_extreme(&[0, 1, 2, 3], &[1 << 63, u64::MAX]);
    [] bool => |source, _| source.rng.chance(1, 2);
    [] String => |source, _| match source.misbehaves() {
        true => source.rng.pick(&["", "t/a", "a\n", "€"]).repeat(*source.rng.pick(&[1, 500])),
        false => source.rng.pick(&["a", "b"]).to_string(),
    };
    [] Secret => |source, field| Secret::new(source.draw(field));
    [] Generation => |source, field| Generation::new(source.draw(field)).unwrap_or(Generation::MAX);
    [] Version => |source, field| Version::from_bits(source.draw(field));
    [] ClaimKind => |source, _| *source.rng.pick(&ClaimKind::ALL);
    [const N: usize] [u8; N] => |source, _| [source.rng.within(1, 3) as u8; N];
    [A: Generate, B: Generate] (A, B) => |source, field| (source.draw(field), source.draw(field));
    [T: Generate] Box<T> => |source, field| Box::new(source.draw(field));
    [T: Generate] Option<T> => |source, field| source.rng.chance(1, 3).then(|| source.draw(field));
    [T: Generate] Vec<T> => |source, field| source.list::<T, _>(field);
    [T: Generate + Ord] BTreeSet<T> => |source, field| source.list::<T, _>(field);
    [K: Generate + Ord, V: Generate] BTreeMap<K, V> => |source, field| source.list::<(K, V), _>(field);
}

/// Implements [`Generate`] with the samples of the golden files, for types whose value matters little to `apply`.
macro_rules! from_samples {
    ($($type:ty)*) => {
        generators! { $([] $type => |source, _| {
            Sample::sample(source.rng.within(1, 3) as u8, &mut SchemaFacts::at(Level::FIRST))
        };)* }
    };
}

from_samples! { ChecksumAlgorithm Descriptor Doubt EventCause EventDetails GroupConfig IpNet Layout Provenance }
from_samples! { Serial StampedTable ViewTable }
