//! Runs the simulator with deliberately planted bugs. Each bug must be detected by some seed; otherwise the checkers
//! prove nothing.

use std::time::Duration;

use cairn_proto::planted::Planted;

use super::calendar::Calendar;
use super::nemesis::FaultKind;
use super::options::{Ending, Focus, Options, Scenario, VolumeOptions};
use super::partitions::Partition;
use super::run;
use super::trace::Keep;

/// Result of searching for a seed that exposes one planted bug.
#[derive(Clone, Debug)]
pub struct Found {
    /// The seed that has shown it; `None` if none has.
    pub seed: Option<u64>,
    /// How many seeds were run with the bug.
    pub tried: u64,
    /// What was broken.
    pub promise: &'static str,
    /// CPU time.
    pub cpu: Duration,
}

/// Whether a seed can bring a bug out at all: some need a fault that most seeds don't have.
fn is_about(planted: Planted, options: &Options) -> bool {
    match planted {
        Planted::LostTooEarly => options.rot,
        Planted::CompressUnverified => options.compression.is_some_and(|it| it.codec_fault_permille > 0),
        Planted::QuorumOfOpen | Planted::RaisedQuorumIgnored => options.changes_replicas,
        Planted::RepeatedHourRunsTwice => Calendar::new(options.seed).repeats_start(),
        Planted::RetentionByOwnClock => Calendar::new(options.seed).keeps_by_age(),
        _ if OF_TWINS.contains(&planted) => options.twins,
        Planted::IdlePathUnwatched => Partition::of(options) == Some(Partition::OneNode),
        Planted::UnreachableKept => Partition::of(options) == Some(Partition::OneNode) && options.nodes > 3,
        Planted::UnreachableSpareChosen => Partition::of(options) == Some(Partition::NoSpare) && options.nodes == 4,
        Planted::PathChecksIgnored | Planted::WorkerCutOff => Partition::of(options) == Some(Partition::NodeCutOff),
        // A client that is cut off ejects nothing, so only a member that can't be ejected may be replaced.
        Planted::CutOffMoves => {
            Partition::of(options) == Some(Partition::ClientCutOff)
                && options.volumes.iter().any(VolumeOptions::needs_all_replicas)
        }
        Planted::ErrorNotCommitted | Planted::SpaceErrorUnreported => {
            options.faults.weights[FaultKind::Full as usize] > 0
        }
        Planted::WaitReportedOnce => options.has_faults() && !options.single_fault && !options.loss,
        // A group must stay degraded to the end.
        Planted::DegradedNotReported => options.loss && options.nodes == 3,
        // A new group must have other members than the old ones.
        Planted::NewGroupUnannounced => {
            options.nodes >= 5 && options.has_faults() && !options.loss && !options.single_fault && !options.rot
        }
        Planted::NameOfRun | Planted::ReleaseIsGoodbye => options.names && options.clients > 1,

        // Production's store makes a seal durable after the writes that came before it, whatever its host waits for.
        Planted::WritesOvertakeSeal => options.model_store,
        // A fetch must be under way when the volume is taken over, from somebody who is filling a member.
        Planted::FetchIgnoresGeneration => options.faults.weights[FaultKind::Split as usize] > 0,
        // A holder must find members that differ.
        Planted::NoWriteBack => options.faults.weights[FaultKind::Split as usize] > 0,
        Planted::SettledUnseen | Planted::LeftUnsettled | Planted::LeftUntold => options.ending != Ending::Held,
        Planted::BalanceCloser => options.sizes.is_some_and(|sizes| sizes.racks > 0),
        Planted::FullFailsGuest => options.faults.weights[FaultKind::Full as usize] > 0 && options.names,
        Planted::RoomIgnored => options.faults.weights[FaultKind::Full as usize] > 0,
        Planted::LeftClose => options.racks > 0 && options.faults.weights[FaultKind::Swapped as usize] > 0,
        Planted::LeftOnDrained => options.faults.weights[FaultKind::Drain as usize] > 0,
        Planted::AheadUnconfirmed => options.faults.weights[FaultKind::TakeOver as usize] > 0 && options.clients > 1,
        Planted::LeftLost => options.loss && options.volumes.iter().any(VolumeOptions::needs_all_replicas),
        Planted::ChangeBeforeRemove | Planted::LateWriteBuffered | Planted::MergeFreesInherited => {
            options.tiny_limits && !options.model_store
        }
        _ if focus_of(planted).is_some() => {
            options.has_faults() && !options.single_fault && !options.loss && !options.model_store
        }
        _ => true,
    }
}

/// Bugs that no seed is known to show yet, so that they are only tried by name: see DESIGN.md, "Planted bugs".
const HIDDEN: &[Planted] = &[
    Planted::JoinerToldStable,
    Planted::ChecksumUnverified,
    Planted::SkipDataChecksum,
    Planted::FetchIgnoresGeneration,
    Planted::DoubtForgotten,
    Planted::LostCommitsUnmarked,
    Planted::LostCommitsTrusted,
    Planted::DoubtIgnored,
    Planted::UnacknowledgedDamageKept,
    Planted::DamagedReadFailsEarly,
    Planted::NewerReplicaOverwritten,
    Planted::ProbeIgnoresDoubt,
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
    Planted::OnlyCopySwapped,
    Planted::LossForgotten,
    Planted::OpenWriteNotCompared,
    Planted::OldWatermarkTrusted,
    Planted::ConfirmedUncopied,
    Planted::ConfirmedUndescribed,
    Planted::RecoveryLowersQuorum,
    Planted::LowerUnverified,
    Planted::LowerDespiteLock,
    Planted::ProbeKeepsQuorum,
    Planted::ImportNotRecovered,
    Planted::LossesNotReported,
];

/// Bugs that show only where all metadata is lost.
const OF_RECOVERY: &[Planted] = &[
    Planted::IdsNotRaised,
    Planted::GenerationsNotRaised,
    Planted::OldConfigTaken,
    Planted::OldCapabilityTaken,
    Planted::AnswerWithoutConfig,
    Planted::WriteBeforeDescribe,
    Planted::NewGroupUnannounced,
];

/// Bugs that show only where a host is cloned.
const OF_TWINS: &[Planted] = &[Planted::LastClaimWins, Planted::TwinForgotten, Planted::StaleCopyMoves];

/// Bugs that show only where guests are block devices.
const OF_DEVICES: &[Planted] = &[
    Planted::DeviceTakesAtOnce,
    Planted::ReleaseIsDeath,
    Planted::FamilyIgnored,
    Planted::FollowerTakesEarly,
    Planted::GuestTakesAtOnce,
    Planted::NoNewsIsDeath,
];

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
        | P::EarlyProposal
        | P::HoldersOfOneLayer
        | P::ReusedNumber => Some(Focus::Merges),
        P::AckBeforeAllClosed | P::GoOnEarly | P::ReadWithoutCut | P::NewGroupBelowCut => Some(Focus::Instants),
        P::CloneDiscardsAsAbsence | P::OriginEndedEarly => Some(Focus::Clones),
        P::LeftUntold => Some(Focus::Rollbacks),
        _ => None,
    }
}

/// A seed that has shown the bug, where not every few seeds do: it is tried first.
fn known_seed(planted: Planted) -> Option<u64> {
    match planted {
        Planted::RetentionByOwnClock => Some(23),
        Planted::RepeatedHourRunsTwice => Some(47),
        Planted::RetentionDaysInUtc => Some(11),
        Planted::ReuseTooEarly => Some(15),
        Planted::ForgetTombstones => Some(3),
        Planted::GenerationIgnored => Some(79),
        Planted::SealNotDurable => Some(9),
        Planted::GrantIgnored => Some(30),
        Planted::FetchAckedEarly => Some(35),
        Planted::NewGroupBelowCut => Some(11),
        Planted::SkipReconcile => Some(5),
        Planted::IgnoreFenced => Some(6),
        Planted::ResyncByHighest => Some(22),
        Planted::JoinerCounted => Some(143),
        Planted::ProposeBeforeRepair => Some(9),
        Planted::StaleReadAfterTakeOver => Some(21),
        Planted::AnswerUnverified => Some(47),
        Planted::LostTooEarly => Some(327),
        Planted::BlankAfterWrite => Some(2),
        Planted::StableTooEarly => Some(5),
        Planted::LateRepairIgnored => Some(835),
        Planted::NoWriteBack => Some(18),
        Planted::SettledUnseen => Some(113),
        Planted::NameOfRun => Some(66),
        Planted::ReleaseIsGoodbye => Some(77),
        Planted::HandoverIgnored => Some(54),
        Planted::AheadUnconfirmed => Some(695),
        Planted::LeftUnsettled => Some(9),
        Planted::ReleaseIsDeath => Some(6),
        Planted::NoNewsIsDeath => Some(33),
        Planted::LeftClose => Some(224),
        Planted::LeftOnDrained => Some(25),
        Planted::BalanceCloser => Some(11),
        Planted::LeftUnbalanced => Some(10),
        Planted::UnwrittenIgnored => Some(11),
        Planted::FullFailsGuest => Some(376),
        Planted::LeftLost => Some(27),
        Planted::DigestUnchecked => Some(56),
        Planted::StaleCopyMoves => Some(6),
        Planted::ErrorNotCommitted => Some(4),
        Planted::SpaceErrorUnreported => Some(4),
        Planted::WaitReportedOnce => Some(34),
        Planted::RepairSkipsDescendants => Some(21),
        Planted::ChangeBeforeRemove => Some(28),
        Planted::LateWriteBuffered => Some(141),
        Planted::OlderTableTaken => Some(19),
        Planted::CopyAcrossMerge => Some(1),
        Planted::HoldersOfOneLayer => Some(54),
        Planted::AckBeforeAllClosed => Some(16),
        Planted::CloneDiscardsAsAbsence => Some(8),
        Planted::ReusedNumber => Some(105),
        Planted::LeftUntold => Some(40),
        Planted::AdmittedUnconfirmed => Some(17),
        Planted::RepairWithoutTask => Some(7),
        Planted::OldConfigTaken => Some(8),
        Planted::OldCapabilityTaken => Some(6),
        Planted::NewGroupUnannounced => Some(150),
        Planted::GenerationsNotRaised => Some(18),
        Planted::SetTakenApart => Some(1),
        Planted::CompleteSetExpires => Some(2),
        Planted::IncompleteSetsCount => Some(11),
        Planted::IdsNotRaised => Some(9),
        Planted::DenialUndrained => Some(20),
        Planted::PathAlwaysMoves => Some(5),
        Planted::PathUnchallenged => Some(14),
        Planted::CompareUnlocked => Some(2),
        _ => None,
    }
}

/// A seed with a bug. Volumes have three replicas, where most bugs show best, unless the bug is about others.
pub fn options_of(planted: Planted, seed: u64) -> Options {
    let mut options = match planted {
        Planted::LateRepairIgnored | Planted::LateWriteBuffered => Options::with_strays(seed),
        Planted::ProposeBeforeRepair => Options::with_plot(seed, Scenario::MissedRepair),
        Planted::EarlyReadOfOne => Options::with_plot(seed, Scenario::LateWitness),
        Planted::WritesOvertakeSeal => Options::with_plot(seed, Scenario::HeldWrite),
        Planted::ReturnedIgnored => Options::with_plot(seed, Scenario::LostStandIn),
        Planted::BlockedReadWaits => Options::with_overflows(seed),
        Planted::NoEarlyIo | Planted::WholeRejoin | Planted::Impatient => Options::at_size(seed),
        Planted::LimitIgnored | Planted::FloorIgnored | Planted::WeightIgnored => Options::saturated(seed),
        Planted::ExpiryByOwnClock
        | Planted::MoverLeaseKept
        | Planted::WrongClockRemembered
        | Planted::ReclaimsAnyTrash => Options::with_schedules(seed),
        Planted::RetentionByOwnClock
        | Planted::DaylightSavingIgnored
        | Planted::RepeatedHourRunsTwice
        | Planted::RetentionDaysInUtc
        | Planted::NewestGoodExpires => Options::with_calendar(seed),
        Planted::SetTakenApart | Planted::CompleteSetExpires | Planted::IncompleteSetsCount => Options::with_sets(seed),
        Planted::DenialUndrained | Planted::PathAlwaysMoves | Planted::PathUnchallenged | Planted::CompareUnlocked => {
            Options::with_initiators(seed)
        }
        _ => Options::of_seed(seed),
    };
    options.planted = planted;
    options.twins = OF_TWINS.contains(&planted) && options.suits_twins();
    options.upgrade = planted == Planted::EarlyCommand;
    options.hostile = matches!(
        planted,
        Planted::UnsignedConfigTaken
            | Planted::UnsignedTableTaken
            | Planted::FrozenViewChanged
            | Planted::ConfirmedByOne
            | Planted::AdmittedUnconfirmed
            | Planted::RepairWithoutTask
    );
    options.names &= matches!(
        planted,
        Planted::NameOfRun | Planted::ReleaseIsGoodbye | Planted::FullFailsGuest
    );
    if let focus @ Some(_) = focus_of(planted) {
        options.use_snapshots(focus);
    }
    if matches!(planted, Planted::NewGroupBelowCut | Planted::NewGroupUnannounced) {
        options.gain_groups();
        options.faults.weights[FaultKind::Grow as usize] *= 10;
    }
    if matches!(
        planted,
        Planted::BalanceCloser | Planted::BalanceOvershoots | Planted::LeftUnbalanced | Planted::UnwrittenIgnored
    ) {
        options.use_space();
    }
    if matches!(
        planted,
        Planted::ErrorNotCommitted | Planted::SpaceErrorUnreported | Planted::FullFailsGuest | Planted::RoomIgnored
    ) {
        options.faults.weights[FaultKind::Full as usize] *= 10;
    }
    if matches!(
        planted,
        Planted::CompressUnverified | Planted::CompressStale | Planted::ContainerFreedEarly
    ) {
        options.use_compression();
    }
    if planted == Planted::HandoverIgnored {
        options.use_vhost();
    }
    if OF_DEVICES.contains(&planted) {
        options.use_devices();
    }
    if matches!(planted, Planted::AheadAfterWrite | Planted::AheadUnconfirmed) {
        options.use_scans();
    }
    if planted == Planted::DigestUnchecked {
        // An attachment must outlast two heartbeats, with a change of leader between them.
        options.faulty *= 5;
        options
            .volumes
            .iter_mut()
            .for_each(|volume| volume.think = Duration::from_secs(1));
    }
    if planted == Planted::AheadUnconfirmed {
        // A take-over and a write must fit between two reads of a scan.
        options.faulty *= 5;
        for volume in &mut options.volumes {
            (volume.think, volume.depth, volume.scan_permille) = (Duration::from_secs(3), 1, 600);
            (volume.regions, volume.blocks_max, volume.mix) = (vec![(0, 24)], 24, [0, 1, 0, 0, 0, 0, 0]);
        }
    }
    if matches!(planted, Planted::QuorumOfOpen | Planted::RaisedQuorumIgnored) {
        options.change_replicas();
        options.probe_permille = 200;
        options.set_copies(1);
    } else if OF_RECOVERY.contains(&planted) {
        options.lose_metadata();
    } else if matches!(planted, Planted::FullFailsGuest | Planted::RoomIgnored) {
        // One full device is then enough to refuse a write.
        options.set_copies(2);
    } else if planted == Planted::CutOffMoves {
        options.set_copies(2);
        options
            .volumes
            .iter_mut()
            .for_each(|it| it.allow_single_replica = false);
    } else if planted != Planted::LeftLost {
        options.set_copies(3);
    }
    options
}

/// Runs at most `seeds_max` seeds with a bug, until one fails. It takes those from `first` on that can bring the bug
/// out. Without `first` it takes the one that is known, then those from 1 on.
pub fn hunt_one(planted: Planted, first: Option<u64>, seeds_max: u64) -> Found {
    let mut cpu = Duration::ZERO;
    let others = (first.unwrap_or(1)..).filter(|seed| is_about(planted, &options_of(planted, *seed)));
    let seeds = known_seed(planted)
        .filter(|_| first.is_none())
        .into_iter()
        .chain(others);
    for (tried, seed) in (1..=seeds_max).zip(seeds) {
        let (report, _) = run::run(options_of(planted, seed), Keep::Hash);
        cpu += Duration::from_micros(report.stats.cpu_us);
        if let Some(broken) = report.broken {
            let sound = Options {
                planted: Planted::Nothing,
                ..options_of(planted, seed)
            };
            let is_cause = run::run(sound, Keep::Hash).0.broken.is_none();
            return Found {
                seed: is_cause.then_some(seed),
                tried,
                promise: if is_cause {
                    broken.promise
                } else {
                    "a seed fails without the bug too"
                },
                cpu,
            };
        }
    }
    Found {
        seed: None,
        tried: seeds_max,
        promise: "",
        cpu,
    }
}

/// The simulator has no backups or mirrors. Their own models find their bugs. So it never moves a disk identity either,
/// whose bugs the unit tests of meta find. They also find those of a damaged Raft log.
fn simulated() -> impl Iterator<Item = &'static Planted> {
    Planted::ALL
        .iter()
        .filter(|planted| !["backup", "mirror", "identity", "raft"].contains(&planted.component()))
}

/// Hunts all bugs that seeds can show, or the one of this name; `print` gets a table, line by line. Whether all were
/// found.
pub fn hunt(name: Option<&str>, first: Option<u64>, seeds_max: u64, mut print: impl FnMut(String)) -> bool {
    let chosen: Vec<Planted> = simulated()
        .filter(|planted| match name {
            Some(name) => planted.name() == name,
            None => !HIDDEN.contains(planted),
        })
        .copied()
        .collect();
    if chosen.is_empty() {
        let names: Vec<&str> = simulated().map(|planted| planted.name()).collect();
        print(format!(
            "there is no planted bug of this name: choose one of {}",
            names.join(", ")
        ));
        return false;
    }
    print(format!(
        "{:<26} {:<12} {:>8} {:>6} {:>8}  {}",
        "BUG", "COMPONENT", "SEED", "TRIED", "CPU", "BROKEN PROMISE"
    ));
    let mut all = true;
    for planted in chosen {
        let found = hunt_one(planted, first, seeds_max);
        all &= found.seed.is_some();
        let seed = found.seed.map_or("none".to_string(), |seed| seed.to_string());
        print(format!(
            "{:<26} {:<12} {:>8} {:>6} {:>6.1} s  {}",
            planted.name(),
            planted.component(),
            seed,
            found.tried,
            found.cpu.as_secs_f64(),
            found.promise
        ));
    }
    all
}
