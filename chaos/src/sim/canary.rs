//! Runs the simulator with deliberately planted bugs. Each bug must be detected by some seed; otherwise the checkers
//! prove nothing.

use std::time::Duration;

use cairn_proto::planted::Planted;

use super::calendar::Calendar;
use super::nemesis::FaultKind;
use super::options::{Ending, Focus, Options};
use super::partitions::Partition;
use super::run;
use super::swarm::{Feature, Overrides, Scenario};
use super::trace::Keep;

mod known_seeds;

use self::known_seeds::KnownSeeds;

/// Seeds that differ by a multiple of this number are *variants*: they have the same cluster, workload and mix of
/// faults, but another order of events. If a known seed no longer exposes its bug after a code change, its variants are
/// more likely to expose it than other seeds are.
const VARIANT_STEP: u64 = 1_000_000;

/// The scenarios in which to search for a planted bug that needs no particular scenario.
const GENERAL: &[Scenario] = &[
    Scenario::Mixed,
    Scenario::Zombies,
    Scenario::SplitHolders,
    Scenario::SingleFault,
    Scenario::Corruption,
    Scenario::DeviceLoss,
    Scenario::RacingLoss,
];

/// Result of searching for a seed that exposes one planted bug.
#[derive(Clone, Debug)]
pub struct Found {
    /// The seed that has exposed the bug, or `None` if none has.
    pub seed: Option<u64>,
    /// Whether that seed passes without the planted bug. If not, the seed has found a real bug.
    pub is_cause: bool,
    /// How many seeds were run with the bug.
    pub tried: u64,
    /// The promise that the seed has broken.
    pub promise: &'static str,
    /// CPU time of the search.
    pub cpu: Duration,
}

/// Whether a seed with these options can show the bug at all.
fn is_about(planted: Planted, options: &Options) -> bool {
    match planted {
        Planted::CompressUnverified => options.compression.is_some_and(|it| it.codec_fault_permille > 0),
        Planted::RepeatedHourRunsTwice => Calendar::new(options.seed).repeats_start(),
        Planted::RetentionByOwnClock => Calendar::new(options.seed).keeps_by_age(),
        Planted::IdlePathUnwatched => Partition::of(options) == Some(Partition::OneNode),
        Planted::UnreachableKept => Partition::of(options) == Some(Partition::OneNode) && options.nodes > 3,
        Planted::UnreachableSpareChosen => Partition::of(options) == Some(Partition::NoSpare) && options.nodes == 4,
        Planted::PathChecksIgnored | Planted::WorkerCutOff => {
            Partition::of(options) == Some(Partition::NodeCutOff) && options.ending != Ending::Held
        }
        Planted::CutOffMoves => Partition::of(options) == Some(Partition::ClientCutOff),
        // With three nodes, a lost one can't be replaced, so a group stays degraded to the end.
        Planted::DegradedNotReported => options.nodes == 3,
        // With five nodes, a group that a growth adds can have other members than the existing groups.
        Planted::NewGroupUnannounced => options.nodes >= 5,
        Planted::NameOfRun | Planted::ReleaseIsGoodbye => options.clients > 1,
        Planted::SettledUnseen | Planted::LeftUnsettled | Planted::LeftUntold => options.ending != Ending::Held,
        Planted::BalanceCloser => options.sizes.is_some_and(|sizes| sizes.racks > 0),
        Planted::LeftClose => options.racks > 0,
        Planted::AheadUnconfirmed => options.faults.weights[FaultKind::TakeOver as usize] > 0 && options.clients > 1,
        Planted::SkipDataChecksum => options.disk.volatile_cache,
        Planted::ChangeBeforeRemove | Planted::LateWriteBuffered | Planted::MergeFreesInherited => options.tiny_limits,
        _ => true,
    }
}

/// Planted bugs that no known seed exposes. They are searched for only if named on the command line: see DESIGN.md,
/// "Planted bugs".
const HIDDEN: &[Planted] = &[
    Planted::FetchIgnoresGeneration,
    Planted::NewGroupUnannounced,
    Planted::LateRepairIgnored,
    Planted::JoinerToldStable,
    Planted::JoinerTakesStable,
    Planted::DropForgotten,
    Planted::JoinRecreates,
    Planted::PassedWriteCounts,
    Planted::RepairsNeverYield,
    Planted::NewerReplicaOverwritten,
    Planted::FallbackIgnoresVersion,
    Planted::ProbeIgnoresDoubt,
    Planted::WatermarkGapIgnored,
    Planted::ForgottenWritesIgnored,
    Planted::AmendedBeforeCommitsStored,
    Planted::HedgesUnlimited,
    Planted::TimeoutByAge,
    Planted::CopiesIgnoreSlowMember,
    Planted::SaturatedMembersRanked,
    Planted::MoveUnchecked,
    Planted::HomeInUse,
    Planted::MapPageLeavesEarly,
    Planted::MapJournalCutShort,
    Planted::GrowthEndLast,
    Planted::GrowthUsedEarly,
    Planted::GrowthLeftUnfinished,
    Planted::GrowthKeepsJournal,
    Planted::DiscardByMap,
    Planted::DiscardUnreserved,
    Planted::FlushNothingElse,
    Planted::RecordBeforeData,
    Planted::RecentKeepsFloor,
    Planted::RecentTrustsReplicas,
    Planted::NodesObeyEmptyServer,
    Planted::GoOnEarly,
    Planted::LeftRefusing,
    Planted::FoundStaysLost,
    Planted::MismatchNotRechecked,
    Planted::OnlyCopySwapped,
    Planted::LossForgotten,
    Planted::UnreachableNotAwaited,
    Planted::FailedNotAwaited,
    Planted::AbandonKeepsHolder,
    Planted::SurvivorNotAwaited,
    Planted::OpenWriteNotCompared,
    Planted::OldWatermarkTrusted,
    Planted::ConfirmedUncopied,
    Planted::ConfirmedUndescribed,
    Planted::RecoveryLowersQuorum,
    Planted::ProbeKeepsQuorum,
    Planted::ImportNotRecovered,
    Planted::LossesNotReported,
    Planted::MissedGroupDropped,
    Planted::MissedWritesIgnored,
];

/// Returns the scenarios in which a bug shows best.
fn scenarios_of(planted: Planted) -> &'static [Scenario] {
    use {Planted as P, Scenario as S};
    match planted {
        P::LateRepairIgnored | P::LateWriteBuffered => &[S::Strays],
        P::ProposeBeforeRepair => &[S::MissedRepair],
        P::EarlyReadOfOne => &[S::LateWitness],
        P::WritesOvertakeSeal => &[S::HeldWrite],
        P::ReturnedIgnored => &[S::LostStandIn],
        P::BlockedReadWaits => &[S::Overflows],
        P::NoEarlyIo | P::WholeRejoin | P::Impatient => &[S::Size],
        P::LimitIgnored | P::FloorIgnored | P::WeightIgnored => &[S::Saturated],
        P::ExpiryByOwnClock | P::MoverLeaseKept | P::WrongClockRemembered | P::ReclaimsAnyTrash => &[S::Schedules],
        P::RetentionByOwnClock
        | P::DaylightSavingIgnored
        | P::RepeatedHourRunsTwice
        | P::RetentionDaysInUtc
        | P::NewestGoodExpires => &[S::Calendar],
        P::SetTakenApart | P::CompleteSetExpires | P::IncompleteSetsCount => &[S::Sets],
        P::DenialUndrained | P::PathAlwaysMoves | P::PathUnchallenged | P::CompareUnlocked => &[S::Initiators],
        P::GenerationIgnored
        | P::GrantIgnored
        | P::ResyncByHighest
        | P::JoinerCounted
        | P::JoinerToldStable
        | P::StaleReadAfterTakeOver
        | P::NoWriteBack
        | P::FetchIgnoresGeneration => &[S::SplitHolders],
        P::LostTooEarly => &[S::Corruption],
        P::BlankAfterWrite | P::DegradedNotReported | P::LeftClose | P::LeftLost => &[S::DeviceLoss, S::RacingLoss],
        P::SkipDataChecksum | P::SettledUnseen | P::ChecksumUnverified => &[S::Mixed],
        P::WaitReportedOnce => &[S::Mixed, S::Zombies, S::SplitHolders],
        _ if focus_of(planted).is_some() => &[S::Mixed, S::Zombies, S::SplitHolders],
        _ => GENERAL,
    }
}

/// Returns the features that a seed needs to expose the bug. The search enables no others, which would only cost time.
fn features_of(planted: Planted) -> &'static [Feature] {
    use {Feature as F, Planted as P};
    match planted {
        P::IdsNotRaised
        | P::GenerationsNotRaised
        | P::OldConfigTaken
        | P::OldCapabilityTaken
        | P::AnswerWithoutConfig
        | P::WriteBeforeDescribe => &[F::Recovery],
        P::NewGroupUnannounced => &[F::Recovery, F::VolumeGrowth],
        P::NewGroupBelowCut => &[F::Snapshots, F::VolumeGrowth],
        P::CompressUnverified | P::CompressStale | P::ContainerFreedEarly => &[F::Compression],
        // Only seeds with compression check that a healthy disk has no damaged block. In other seeds, a repair hides
        // the bug.
        P::ChecksumUnverified => &[F::Compression],
        // Only the model store lets a seal become durable before earlier writes. The production store keeps their
        // order, and so hides the bug.
        P::WritesOvertakeSeal => &[F::ModelStore],
        P::HandoverIgnored => &[F::Vhost],
        P::DoubtForgotten | P::DoubtIgnored | P::UnacknowledgedDamageKept | P::DamagedReadFailsEarly => {
            &[F::Outages, F::CorruptData]
        }
        P::LostCommitsUnmarked | P::LostCommitsTrusted => &[F::Outages, F::RevertedDisk],
        P::LowerUnverified => &[F::ReplicaChanges, F::CorruptData],
        P::LowerDespiteLock => &[F::ReplicaChanges, F::Locks],
        P::SkipDataChecksum => &[F::Outages],
        P::DeviceTakesAtOnce
        | P::ReleaseIsDeath
        | P::FamilyIgnored
        | P::FollowerTakesEarly
        | P::GuestTakesAtOnce
        | P::NoNewsIsDeath => &[F::BlockDevices],
        P::NameOfRun | P::ReleaseIsGoodbye => &[F::NamedGuests],
        P::LeftOnDrained => &[F::Operations],
        P::ErrorNotCommitted | P::SpaceErrorUnreported | P::RoomIgnored => &[F::FullDevices],
        P::FullFailsGuest => &[F::FullDevices, F::NamedGuests],
        P::UnsignedConfigTaken
        | P::UnsignedTableTaken
        | P::FrozenViewChanged
        | P::ConfirmedByOne
        | P::AdmittedUnconfirmed
        | P::RepairWithoutTask => &[F::Hostile],
        P::BalanceCloser | P::BalanceOvershoots | P::LeftUnbalanced | P::UnwrittenIgnored => &[F::Space],
        P::AheadAfterWrite | P::AheadUnconfirmed => &[F::Scans],
        P::LastClaimWins | P::TwinForgotten | P::StaleCopyMoves => &[F::Twins],
        P::QuorumOfOpen | P::RaisedQuorumIgnored => &[F::ReplicaChanges],
        P::EarlyCommand => &[F::Upgrade],
        P::AfterOmitted => &[F::Snapshots, F::BulkLane],
        P::PassedWriteCounts => &[F::Outages, F::CorruptData, F::BulkLane],
        P::IdlePathUnwatched
        | P::UnreachableKept
        | P::UnreachableSpareChosen
        | P::PathChecksIgnored
        | P::WorkerCutOff
        | P::CutOffMoves => &[F::LastingPartition],
        _ if focus_of(planted).is_some() => &[F::Snapshots],
        _ => &[],
    }
}

/// What users must do with snapshots to show a bug; `None` for bugs that need no snapshots.
fn focus_of(planted: Planted) -> Option<Focus> {
    use Planted as P;
    match planted {
        P::RepairSkipsDescendants
        | P::SharedBlockFreed
        | P::ChangeBeforeRemove
        | P::MergeFreesInherited
        | P::OlderTableTaken
        | P::UnsignedTableTaken
        | P::FrozenViewChanged
        | P::ConfirmedByOne
        | P::AdmittedUnconfirmed
        | P::CopyAcrossMerge
        | P::LateTable
        | P::AfterOmitted
        | P::EarlyProposal
        | P::HoldersOfOneLayer
        | P::ReusedNumber => Some(Focus::Merges),
        P::AckBeforeAllClosed | P::GoOnEarly | P::ReadWithoutCut | P::NewGroupBelowCut => Some(Focus::Instants),
        P::CloneDiscardsAsAbsence | P::OriginEndedEarly => Some(Focus::Clones),
        P::LeftUntold => Some(Focus::Rollbacks),
        _ => None,
    }
}

/// Returns the options of `seed` with the bug `planted`, tuned to make the bug likely to show.
pub fn options_of(planted: Planted, seed: u64) -> Options {
    use Planted as P;
    let overrides = Overrides::only(scenarios_of(planted), features_of(planted));
    let mut options = Options::with_focus(seed % VARIANT_STEP, &overrides, focus_of(planted));
    (options.seed, options.planted) = (seed, planted);
    let weights = &mut options.faults.weights;
    weights[FaultKind::Full as usize] *= 10;
    match planted {
        P::NewGroupBelowCut | P::NewGroupUnannounced => weights[FaultKind::Grow as usize] *= 10,
        P::SkipDataChecksum => weights[FaultKind::PowerAll as usize] += 20,
        P::ChecksumUnverified => options.network.flip_ppm = 20_000,
        P::LeftClose => weights[FaultKind::Swapped as usize] *= 10,
        P::DigestUnchecked => {
            // An attachment must outlast two heartbeats, with a change of leader between them.
            options.faulty *= 5;
            for volume in &mut options.volumes {
                volume.think = Duration::from_secs(1);
            }
        }
        P::AheadUnconfirmed => {
            // A take-over and a write must fit between two reads of a scan.
            options.faulty *= 5;
            for volume in &mut options.volumes {
                (volume.think, volume.depth, volume.scan_permille) = (Duration::from_secs(3), 1, 600);
                (volume.regions, volume.blocks_max, volume.mix) = (vec![(0, 24)], 24, [0, 1, 0, 0, 0, 0, 0]);
            }
        }
        _ => {}
    }
    match planted {
        P::QuorumOfOpen | P::RaisedQuorumIgnored => {
            options.probe_permille = 200;
            options.set_copies(1);
        }
        // These bugs need a group that can't go on without any one of its members.
        P::FullFailsGuest | P::RoomIgnored | P::CutOffMoves | P::LeftLost => {
            options.set_copies(2);
            for volume in &mut options.volumes {
                volume.allow_single_replica = false;
            }
        }
        _ if options.recoveries > 0 => {}
        // Most bugs show best with three replicas.
        _ => options.set_copies(3),
    }
    options
}

/// Returns the seeds to try for a bug that the seed `known` has exposed before: first `known`, and then alternately its
/// variants (see `VARIANT_STEP`) and the seeds that follow it.
fn seeds_near(known: u64) -> impl Iterator<Item = u64> {
    let base = known % VARIANT_STEP;
    let others = (1..).flat_map(move |step| [known + step * VARIANT_STEP, base + step]);
    std::iter::once(known).chain(others)
}

/// Returns the options of `count` seeds from `first` on, as `chaos sim` runs them, but with the bug `planted`. Omits
/// the seeds that lack the last feature in `features_of`, because they can't expose the bug.
fn ordinary_seeds(planted: Planted, first: u64, count: u64) -> impl Iterator<Item = Options> {
    let all = (first..first + count).map(move |seed| Options {
        planted,
        ..Options::new(seed, &Overrides::default())
    });
    all.filter(move |options| features_of(planted).last().is_none_or(|it| options.draw.has(*it)))
}

/// Returns the options of `seeds`, tuned for the bug `planted`. Omits the seeds that can't expose it.
fn aimed_seeds(planted: Planted, seeds: impl Iterator<Item = u64>) -> impl Iterator<Item = Options> {
    let all = seeds.map(move |seed| options_of(planted, seed));
    all.filter(move |options| is_about(planted, options))
}

/// Runs up to `seeds_max` of `seeds`, each with its planted bug, until one fails. Then runs that seed without the bug,
/// to confirm that the bug was the cause.
fn hunt_one(seeds: impl Iterator<Item = Options>, seeds_max: u64) -> Found {
    let mut cpu = Duration::ZERO;
    let mut tried = 0;
    for options in seeds.take(seeds_max as usize) {
        tried += 1;
        let seed = options.seed;
        let (report, _) = run::run(options.clone(), Keep::Hash);
        cpu += Duration::from_micros(report.stats.cpu_us);
        if let Some(broken) = report.broken {
            let sound = Options {
                planted: Planted::Nothing,
                ..options
            };
            let (without_bug, _) = run::run(sound, Keep::Hash);
            return Found {
                seed: Some(seed),
                is_cause: without_bug.broken.is_none(),
                tried,
                promise: without_bug.broken.unwrap_or(broken).promise,
                cpu,
            };
        }
    }
    Found {
        seed: None,
        is_cause: false,
        tried,
        promise: "",
        cpu,
    }
}

/// Iterates over the planted bugs that the simulator can find. It does not simulate backup data, mirrors, moves of a
/// disk identity or a damaged Raft log. The models of backups and mirrors, and the unit tests of the metadata service,
/// find those bugs. The random operator of `chaos live` finds those in operations on many volumes or two clusters.
fn simulated() -> impl Iterator<Item = &'static Planted> {
    Planted::ALL
        .iter()
        .filter(|planted| !["backup", "mirror", "identity", "raft", "operations"].contains(&planted.component()))
}

/// The bugs to look for, and the seeds with which to do so.
#[derive(Clone, Debug, clap::Args)]
pub struct Hunt {
    /// Only these bugs
    #[arg(long, value_delimiter = ',')]
    name: Vec<String>,
    /// Begin with this seed, and not with one that is known to show the bug
    #[arg(long)]
    seed: Option<u64>,
    /// Seeds to try for each at the most
    #[arg(long, default_value_t = 1500)]
    seeds: u64,
    /// Use the seeds of `chaos sim`, and not seeds that are made for each bug
    #[arg(long, conflicts_with = "update")]
    ordinary: bool,
    /// Records the seeds that show the bugs in chaos/src/sim/canary/seeds.txt. Run it in the repository's root
    #[arg(long)]
    update: bool,
}

/// Looks for each bug of `hunt`, and returns whether all were found. `print` gets a table, line by line.
pub fn hunt(hunt: &Hunt, mut print: impl FnMut(String)) -> bool {
    let is_chosen = |planted: &Planted| match hunt.name.is_empty() {
        true => !HIDDEN.contains(planted),
        false => hunt.name.iter().any(|name| name == planted.name()),
    };
    let chosen = Vec::from_iter(simulated().copied().filter(is_chosen));
    if chosen.len() < hunt.name.len() {
        let names: Vec<&str> = simulated().map(|planted| planted.name()).collect();
        print(format!(
            "there is no planted bug of this name: choose one of {}",
            names.join(", ")
        ));
        return false;
    }
    print(format!(
        "{:<26} {:<12} {:>10} {:>6} {:>8}  {}",
        "BUG", "COMPONENT", "SEED", "TRIED", "CPU", "BROKEN PROMISE"
    ));
    let mut all = true;
    let mut known = KnownSeeds::load();
    for planted in chosen {
        let first = hunt.seed.unwrap_or(1);
        let found = match known.get(planted).filter(|_| hunt.seed.is_none()) {
            _ if hunt.ordinary => hunt_one(ordinary_seeds(planted, first, hunt.seeds), hunt.seeds),
            Some(seed) => hunt_one(aimed_seeds(planted, seeds_near(seed)), hunt.seeds),
            None => hunt_one(aimed_seeds(planted, first..), hunt.seeds),
        };
        all &= found.is_cause;
        if let Some(seed) = found.seed.filter(|_| hunt.update && found.is_cause)
            && let Err(error) = known.update(planted, seed)
        {
            print(error);
            return false;
        }
        let is_real = found.seed.is_some() && !found.is_cause;
        let seed = found.seed.map_or("none".to_string(), |seed| seed.to_string());
        print(format!(
            "{:<26} {:<12} {:>10} {:>6} {:>6.1} s  {}{}",
            planted.name(),
            planted.component(),
            seed,
            found.tried,
            found.cpu.as_secs_f64(),
            found.promise,
            if is_real { " (WITHOUT THE BUG TOO)" } else { "" }
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_planted_bug_has_seeds_whose_options_can_trigger_it() {
        for &planted in simulated() {
            let overrides = Overrides::only(scenarios_of(planted), features_of(planted));
            assert_eq!(overrides.validate(), Ok(()), "{planted}");
            assert!(
                (1..500).any(|seed| is_about(planted, &options_of(planted, seed))),
                "{planted}"
            );
        }
    }

    #[test]
    fn search_alternates_between_variants_and_new_seeds() {
        let seeds = Vec::from_iter(seeds_near(2_000_007).take(5));
        assert_eq!(seeds, [2_000_007, 3_000_007, 8, 4_000_007, 9]);
    }
}
