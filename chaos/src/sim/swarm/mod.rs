//! Decides what a seed tests: one [`Scenario`], and any number of [`Feature`]s beside it (swarm testing).
//!
//! The scenario and each feature are drawn from random streams of their own, so a new feature changes only the seeds
//! that draw it. [`EXCLUSIONS`] lists everything that never meets in one seed.

mod exclusions;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairn_testkit::rng::Rng;
use clap::builder::PossibleValue;

pub use self::exclusions::{EXCLUSIONS, Exclusion, Part, Reason};

macro_rules! table {
    ($(#[$about:meta])* $type:ident { $($(#[$doc:meta])* $variant:ident = ($name:literal, $permille:literal),)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum $type {
            $($(#[$doc])* $variant,)*
        }

        impl $type {
            /// All values, in the order of the table.
            pub const ALL: &'static [$type] = &[$($type::$variant,)*];

            /// Returns the name on the command line.
            pub fn name(self) -> &'static str {
                match self {
                    $($type::$variant => $name,)*
                }
            }

            /// Returns how many of a thousand seeds draw this value, before exclusions are applied.
            fn permille(self) -> u32 {
                match self {
                    $($type::$variant => $permille,)*
                }
            }
        }

        impl clap::ValueEnum for $type {
            fn value_variants<'a>() -> &'a [Self] {
                Self::ALL
            }

            fn to_possible_value(&self) -> Option<PossibleValue> {
                Some(PossibleValue::new(self.name()))
            }
        }
    };
}

table! {
    /// The mix of faults, or the script, that a seed runs. Each seed has exactly one.
    Scenario {
        /// A random subset of all faults that destroy no data.
        Mixed = ("mixed", 250),
        /// No fault is injected. In half of these seeds the network is unreliable.
        Calm = ("calm", 50),
        /// Holders are replaced while they are frozen or cut off.
        Zombies = ("zombies", 90),
        /// Successive holders reach different members of a group.
        SplitHolders = ("split-holders", 200),
        /// Successive holders reach different members, and their requests arrive late, on closed connections.
        Strays = ("strays", 60),
        /// Only one node is ever at fault, so no I/O may wait for long.
        SingleFault = ("single-fault", 80),
        /// One device corrupts the data of guests often.
        Corruption = ("corruption", 70),
        /// Devices are lost permanently, each after the previous loss has been repaired.
        DeviceLoss = ("device-loss", 50),
        /// Devices are lost permanently at any moment, above all while another member is being ejected.
        RacingLoss = ("racing-loss", 50),
        /// A holder is killed around the time when it has a member ejected, and the next holder reaches a member that
        /// had missed writes.
        MissedRepair = ("missed-repair", 5),
        /// A write of the old holder is still in flight on one disk while a new holder takes over.
        HeldWrite = ("held-write", 3),
        /// A read that is served before the replicas are compared asks several members, and only one that has missed
        /// writes responds in time.
        LateWitness = ("late-witness", 7),
        /// A device that substitutes for a missing member is lost too, and the missing member returns.
        LostStandIn = ("lost-stand-in", 5),
        /// One node fails while the holder's lists of the blocks that the other two members lack (dirty maps) have
        /// overflowed.
        Overflows = ("overflows", 5),
        /// The volume's index is far larger than the devices' memory, and the frames and disk reads that each fault
        /// causes are counted.
        Size = ("size", 15),
        /// Guests saturate one device, and one of them ignores its limit.
        Saturated = ("saturated", 8),
        /// Tests snapshot and backup schedules, the trash and the expiry of snapshots, while some wall clocks are
        /// wrong.
        Schedules = ("schedules", 12),
        /// Tests the start times of schedules and calendar-based retention, across a change of daylight saving time.
        Calendar = ("calendar", 15),
        /// Backups of several volumes as one set.
        Sets = ("sets", 7),
        /// Remote hosts use a volume over several connections, while the operator grants and revokes their access.
        Initiators = ("initiators", 18),
    }
}

table! {
    /// An optional behaviour that a seed can have in addition to its scenario. If two drawn features exclude each
    /// other, the one that is listed first is kept.
    Feature {
        /// All metadata is lost and recovered, up to three times.
        Recovery = ("recovery", 150),
        /// Nodes compress data, and guests write data of varying compressibility.
        Compression = ("compression", 333),
        /// Nodes use a simple reference store in place of the production store. A failure that also occurs with it is a
        /// bug of the protocol, not of the store.
        ModelStore = ("model-store", 200),
        /// One disk corrupts the blocks of guests, beside all other faults.
        CorruptData = ("corrupt-data", 250),
        /// One disk corrupts the store's own blocks too: log, index, checkpoints and superblocks.
        CorruptStore = ("corrupt-store", 150),
        /// One disk returns to an earlier state.
        RevertedDisk = ("reverted-disk", 150),
        /// The power of many hosts fails while a node lags, and another node returns late.
        Outages = ("outages", 400),
        /// Nodes scrub their devices every few seconds.
        Scrub = ("scrub", 200),
        /// Guests use vhost-user, and are migrated often (D6).
        Vhost = ("vhost", 150),
        /// Most guests are block devices (D7, D8).
        BlockDevices = ("block-devices", 400),
        /// Guests have names, and reconnect when their clients restart.
        NamedGuests = ("named-guests", 400),
        /// An operator drains nodes and adds one.
        Operations = ("operations", 250),
        /// Devices are full at times.
        FullDevices = ("full-devices", 250),
        /// Volumes grow often, and get new groups.
        VolumeGrowth = ("volume-growth", 200),
        /// Users work with snapshots, clones and rollbacks.
        Snapshots = ("snapshots", 550),
        /// Users lock snapshots.
        Locks = ("locks", 150),
        /// A hostile holder and a hostile node send messages with valid credentials.
        Hostile = ("hostile", 100),
        /// Devices of unequal size are added, weighted and drained, and must end balanced.
        Space = ("space", 200),
        /// Guests also read sequentially, and clients read ahead of them.
        Scans = ("scans", 200),
        /// Volumes have rate limits, guaranteed rates and weights.
        Limits = ("limits", 50),
        /// A node's host is cloned, so that a second process (the twin) tries to register the same device.
        Twins = ("twins", 300),
        /// Disks grow, often just before a power cut.
        DiskGrowth = ("disk-growth", 300),
        /// The operator changes the number of replicas of volumes.
        ReplicaChanges = ("replica-changes", 400),
        /// The cluster is upgraded to the test-only feature level under load.
        Upgrade = ("upgrade", 300),
        /// Volumes are created while only a write quorum of nodes responds.
        MissingReplica = ("missing-replica", 100),
        /// The seed ends with a one-way partition of minutes.
        LastingPartition = ("lasting-partition", 750),
        /// Sessions have bulk lanes, so reads, lists, writes, copies of data or holes, and responses change places.
        BulkLane = ("bulk-lane", 400),
    }
}

impl Scenario {
    /// Returns the overrides for this scenario with exactly `features`, and those that they require.
    pub fn with(self, features: &[Feature]) -> Overrides {
        Overrides::only(&[self], features)
    }
}

impl Feature {
    /// Returns this feature, and the one that it requires.
    fn with_required(self) -> impl Iterator<Item = Feature> {
        let required = match self {
            Feature::Vhost | Feature::BlockDevices => Some(Feature::NamedGuests),
            Feature::Locks | Feature::Hostile => Some(Feature::Snapshots),
            _ => None,
        };
        std::iter::once(self).chain(required)
    }

    /// Returns the exclusion, if any, that forbids combining `other` with this feature or with the feature that it
    /// requires.
    fn exclusion(self, other: Part) -> Option<&'static Exclusion> {
        self.with_required()
            .find_map(|feature| Exclusion::between(Part::Feature(feature), other))
    }
}

/// Forces or forbids scenarios and features. A seed's other random choices stay the same, unless an exclusion forbids
/// them.
#[derive(Clone, PartialEq, Eq, Default, Debug, clap::Args)]
pub struct Overrides {
    /// Each seed runs one of these scenarios
    #[arg(long = "scenario", value_name = "NAME", value_enum, value_delimiter = ',')]
    pub scenarios: Vec<Scenario>,
    /// Each seed has these features
    #[arg(long, value_name = "FEATURE", value_enum, value_delimiter = ',')]
    pub with: Vec<Feature>,
    /// No seed has these features
    #[arg(long, value_name = "FEATURE", value_enum, value_delimiter = ',')]
    pub without: Vec<Feature>,
    /// All volumes are created with this many replicas
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=5))]
    pub replicas: Option<u8>,
}

impl Overrides {
    /// Forces `features`, and leaves all else to the seed.
    pub fn forcing(features: &[Feature]) -> Overrides {
        Overrides {
            with: features.to_vec(),
            ..Overrides::default()
        }
    }

    /// Allows only `scenarios`, and forces exactly `features` and those that they require.
    pub fn only(scenarios: &[Scenario], features: &[Feature]) -> Overrides {
        let mut overrides = Overrides::forcing(features);
        let forced = overrides.forced();
        overrides.scenarios = scenarios.to_vec();
        overrides.without = Feature::ALL.iter().copied().filter(|it| !forced.contains(it)).collect();
        overrides
    }

    /// Checks that some seed can satisfy these overrides.
    ///
    /// # Errors
    /// A message that names the contradiction.
    pub fn validate(&self) -> Result<(), String> {
        let forced = self.forced();
        if let Some(feature) = self.without.iter().find(|it| forced.contains(it)) {
            return Err(format!("{} is both required and forbidden", feature.name()));
        }
        let check = |other: Part| {
            let found = forced.iter().find_map(|it| Some((it.name(), it.exclusion(other)?)));
            found.map_or(Ok(()), |(name, exclusion)| {
                Err(format!("{name} and {other} exclude each other. {}", exclusion.reason))
            })
        };
        forced.iter().try_for_each(|it| check(Part::Feature(*it)))?;
        if self.possible_scenarios().is_empty() {
            self.scenarios.iter().try_for_each(|it| check(Part::Scenario(*it)))?;
            return Err("no scenario allows all of these features".to_string());
        }
        Ok(())
    }

    /// Draws the scenario and the features of `seed`.
    ///
    /// # Panics
    /// If no scenario is possible: see [`validate`](Self::validate).
    pub fn draw(&self, seed: u64) -> Draw {
        let rng = &mut Rng::stream(seed, "scenario");
        let mut pick = |scenarios: &[Scenario]| {
            let weights = Vec::from_iter(scenarios.iter().map(|it| it.permille()));
            scenarios[rng.weighted(&weights)]
        };
        // The seed keeps its own scenario if the overrides allow it.
        let (own, possible) = (pick(Scenario::ALL), self.possible_scenarios());
        let mut draw = Draw {
            scenario: if possible.contains(&own) { own } else { pick(&possible) },
            features: self.forced(),
        };
        for &feature in Feature::ALL {
            let is_drawn = Rng::stream(seed, &format!("with-{}", feature.name())).permille(feature.permille());
            if is_drawn {
                self.try_add(&mut draw, feature);
            }
        }
        draw
    }

    /// Adds `feature` to `draw`, unless it is forbidden or excluded. Returns whether it was added.
    fn try_add(&self, draw: &mut Draw, feature: Feature) -> bool {
        let is_allowed = feature.with_required().all(|it| !self.without.contains(&it))
            && draw.parts().all(|part| feature.exclusion(part).is_none());
        if is_allowed {
            draw.features.extend(feature.with_required());
        }
        is_allowed
    }

    fn forced(&self) -> BTreeSet<Feature> {
        self.with.iter().flat_map(|it| it.with_required()).collect()
    }

    fn possible_scenarios(&self) -> Vec<Scenario> {
        let is_possible = |scenario: &Scenario| {
            let part = Part::Scenario(*scenario);
            (self.scenarios.is_empty() || self.scenarios.contains(scenario))
                && self.with.iter().all(|it| it.exclusion(part).is_none())
        };
        Scenario::ALL.iter().copied().filter(is_possible).collect()
    }

    /// Returns all pairs of a scenario and a feature, or of two features, that a seed with these overrides can combine.
    fn permitted_pairs(&self) -> BTreeSet<(Part, Part)> {
        let mut pairs = BTreeSet::new();
        for scenario in self.possible_scenarios() {
            for (&one, &other) in Feature::ALL
                .iter()
                .flat_map(|a| Feature::ALL.iter().map(move |b| (a, b)))
            {
                let features = self.forced();
                let mut draw = Draw { scenario, features };
                if one <= other && self.try_add(&mut draw, one) && self.try_add(&mut draw, other) {
                    pairs.extend(draw.pairs());
                }
            }
        }
        pairs
    }
}

/// Writes the overrides as arguments of `chaos sim`, each with a leading space.
impl fmt::Display for Overrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lists = [
            ("scenario", Vec::from_iter(self.scenarios.iter().map(|it| it.name()))),
            ("with", Vec::from_iter(self.with.iter().map(|it| it.name()))),
            ("without", Vec::from_iter(self.without.iter().map(|it| it.name()))),
        ];
        for (flag, names) in lists.iter().filter(|(_, names)| !names.is_empty()) {
            write!(f, " --{flag} {}", names.join(","))?;
        }
        self.replicas
            .map_or(Ok(()), |replicas| write!(f, " --replicas {replicas}"))
    }
}

/// The scenario and the features of one seed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Draw {
    /// The seed's scenario.
    pub scenario: Scenario,
    /// The seed's features. No feature excludes another feature or the scenario.
    pub features: BTreeSet<Feature>,
}

impl Draw {
    /// Whether the seed has `feature`.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether the scenario or a feature excludes `other`.
    pub fn excludes(&self, other: Part) -> bool {
        self.parts().any(|part| Exclusion::between(part, other).is_some())
    }

    fn parts(&self) -> impl Iterator<Item = Part> + '_ {
        let features = self.features.iter().map(|it| Part::Feature(*it));
        std::iter::once(Part::Scenario(self.scenario)).chain(features)
    }

    fn pairs(&self) -> impl Iterator<Item = (Part, Part)> + '_ {
        self.parts()
            .enumerate()
            .flat_map(move |(index, one)| self.parts().skip(index + 1).map(move |other| (one, other)))
    }
}

impl fmt::Display for Draw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let features = Vec::from_iter(self.features.iter().map(|it| it.name()));
        write!(f, "{} with [{}]", self.scenario.name(), features.join(", "))
    }
}

/// Counts the scenarios and features that a batch of seeds has run, and records which pairs of them have occurred in
/// the same seed.
#[derive(Clone, Debug, Default)]
pub struct Census {
    /// Seeds by scenario.
    pub scenarios: BTreeMap<&'static str, u64>,
    /// Seeds by feature.
    pub features: BTreeMap<&'static str, u64>,
    met: BTreeSet<(Part, Part)>,
}

impl Census {
    /// Counts one seed.
    pub fn add(&mut self, draw: &Draw) {
        *self.scenarios.entry(draw.scenario.name()).or_default() += 1;
        for feature in &draw.features {
            *self.features.entry(feature.name()).or_default() += 1;
        }
        self.met.extend(draw.pairs());
    }

    /// Returns seeds that, without overrides, together cover all permitted pairs of scenarios and features that no
    /// counted seed has combined.
    pub fn seeds_for_unmet_pairs(&self) -> Vec<u64> {
        let ordinary = Overrides::default();
        let mut unmet = &ordinary.permitted_pairs() - &self.met;
        let mut seeds = Vec::new();
        for seed in 1.. {
            let before = unmet.len();
            if before == 0 {
                break;
            }
            ordinary.draw(seed).pairs().for_each(|pair| _ = unmet.remove(&pair));
            seeds.extend((unmet.len() < before).then_some(seed));
        }
        seeds
    }

    /// Returns the pairs that `overrides` permit and that no seed has had, each as `one+other`.
    pub fn unmet_pairs(&self, overrides: &Overrides) -> Vec<String> {
        let permitted = overrides.permitted_pairs();
        let unmet = permitted.difference(&self.met);
        unmet.map(|(one, other)| format!("{one}+{other}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(seeds: u64) -> Census {
        let mut census = Census::default();
        (1..=seeds).for_each(|seed| census.add(&Overrides::default().draw(seed)));
        census
    }

    #[test]
    fn shares_of_scenarios_add_up_to_all_seeds() {
        assert_eq!(Scenario::ALL.iter().map(|it| it.permille()).sum::<u32>(), 1000);
    }

    #[test]
    fn first_500_seeds_cover_every_scenario_and_feature() {
        let census = census(500);
        assert_eq!(census.scenarios.len(), Scenario::ALL.len(), "{:?}", census.scenarios);
        assert_eq!(census.features.len(), Feature::ALL.len(), "{:?}", census.features);
    }

    #[test]
    fn seeds_cover_exactly_the_permitted_pairs_of_scenarios_and_features() {
        assert!(!census(10).unmet_pairs(&Overrides::default()).is_empty());
        assert_eq!(census(100_000).met, Overrides::default().permitted_pairs());
    }

    #[test]
    fn forcing_a_feature_leaves_unrelated_draws_unchanged() {
        for seed in 1..200 {
            let mut free = Overrides::default().draw(seed);
            let forced = Overrides {
                scenarios: vec![free.scenario],
                ..Overrides::forcing(&[Feature::Scans])
            };
            if forced.validate().is_ok() {
                free.features.insert(Feature::Scans);
                assert_eq!(forced.draw(seed), free);
            }
        }
    }

    #[test]
    fn contradictory_overrides_are_rejected_with_the_reason() {
        let error = Overrides::forcing(&[Feature::Compression, Feature::ModelStore]).validate();
        assert!(error.unwrap_err().contains("exclude each other. The model of a store"));
        assert!(Scenario::Size.with(&[Feature::Scans]).validate().is_err());
        assert_eq!(Scenario::Mixed.with(&[Feature::Vhost]).validate(), Ok(()));
    }
}
