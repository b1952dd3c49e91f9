//! The metadata leader: everything that it knows and does beside the Raft log. This module does no I/O and reads no
//! clock, so the server and the simulator run the same code.

mod attachments;
pub mod backups;
pub mod clocks;
mod commands;
mod compression;
mod context;
mod credential_use;
pub mod deliveries;
mod devices;
mod disks;
mod duties;
pub mod exports;
pub(crate) mod guest_errors;
mod guests;
pub mod heal;
mod host_maintenance;
mod host_removal;
mod hosts;
mod impairments;
mod job_space;
pub mod keys;
pub mod late_writes;
mod liveness;
pub(crate) mod load;
pub mod members;
pub mod mirrors;
pub mod nodes;
#[cfg(test)]
mod overlap_tests;
mod paths;
mod plugs;
mod problem_log;
pub mod problems;
pub mod readers;
pub mod recovery;
pub mod replica_waits;
mod rest;
pub mod retention;
mod root_steps;
mod slow_changes;
pub mod snapshot_jobs;
mod snapshots;
pub mod stale_state;
pub(crate) mod targets;
#[cfg(test)]
pub(crate) mod testing;
pub mod twins;
mod upgrade;
pub(crate) mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{ClientId, NodeId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use crate::leader::backups::monitor::BackupMonitor;
use crate::leader::heal::Observations;
use crate::leader::members::SeenMember;
use crate::leader::retention::Retention;
use crate::leader::slow_changes::SlowChanges;
use crate::leader::snapshot_jobs::SnapshotJobs;

use crate::state::cluster::upgrade::Program;

pub use self::context::{ClusterView, Context};
pub use self::duties::{Action, ProposalId, Tick};
pub use self::members::MemberInfo;

/// The facts about its own process that a metadata server gives to its [`Leader`].
#[derive(Clone, Debug, Default)]
pub struct LeaderConfig {
    /// Address at which other processes reach this server.
    pub address: String,
    /// Random id of this server's data directory.
    pub directory: u64,
    /// Host name, version and feature level of this process.
    pub program: Program,
    /// Name of the credential that this server runs with; empty if unknown.
    pub credential: String,
    /// Start of this process on the monotonic clock.
    pub started_at: Time,
    /// Start of this process, as Unix time in milliseconds.
    pub started_unix_ms: u64,
    /// The deliberate bug to enable, for checking that tests detect it. Normally `Planted::Nothing`.
    pub planted: Planted,
}

/// The soft state and the duties of the metadata leader.
///
/// The replicated `State` holds what must survive a crash. `Leader` holds what is only true now, and is too
/// short-lived for the Raft log: which nodes and clients are up, their latest reports, the other servers' clocks, and
/// the work in progress. Every metadata server has one, and it is cleared at each election. A new leader therefore
/// gives every process time to report before it considers any dead.
///
/// Inputs, each with a [`Context`] (the state, Raft's status and both clocks):
/// - `handle_*`: a heartbeat, report or request of another process. Most return the response.
/// - [`prepare_command`](Self::prepare_command): completes a caller's command with what only the leader knows, or
///   rejects it, before the owner proposes it.
/// - [`tick`](Self::tick): runs the duties that are due. Call it after every input, after every applied command, and
///   at [`poll_timeout`](Self::poll_timeout).
/// - [`handle_applied`](Self::handle_applied): the outcome of one of the leader's own proposals.
/// - [`handle_leader_change`](Self::handle_leader_change): Raft has a new leader or term.
///
/// Outputs are the [`Action`]s of [`poll_action`](Self::poll_action). Read-only questions go through
/// [`view`](Self::view); [`health`](crate::health) and [`queries`](crate::queries) are built on it.
///
/// Example, a device fails:
/// 1. `handle_heartbeat` receives the node's heartbeat with `failed` set, and stores the report as urgent. From then
///    on, new volumes avoid the device.
/// 2. `tick` finds the urgent report, and queues `Action::Propose` with the command `ReportDevices`.
/// 3. The owner proposes the command to Raft, and passes its outcome to `handle_applied`.
/// 4. A later `tick` runs a healing round, which sees the failed device in the state and proposes `ReplaceMember` for
///    each of its replicas.
/// 5. If no client has attached such a volume, the response to another node's heartbeat tells that node to attach it
///    and fill the new replica.
#[derive(Debug, Default)]
pub struct Leader {
    config: LeaderConfig,
    duties: duties::Duties,
    term: TermState,

    members: BTreeMap<u64, SeenMember>,
    /// Latest known state of each metadata server's file system, including this server's, by member id.
    disk_spaces: BTreeMap<u64, cairn_api::internal::DiskSpace>,
    /// Registration times of the nodes that have registered recently.
    registered: BTreeMap<NodeId, Time>,
    listings: devices::ListingLimiter,
    guests: guests::GuestReports,
    readers: readers::Readers,

    snapshot_jobs: SnapshotJobs,
    hosts: hosts::HostApprovals,
    /// Clients that have a `Watch` stream open to this server, with their principals.
    watchers: BTreeSet<(ClientId, String)>,

    problem_log: problem_log::ProblemLog,
    deliveries: deliveries::Deliveries,
    /// Keeps the current series of `cairn_meta_cluster_info` alive.
    info_gauge: Option<metrics::Gauge>,
    /// Unix time in milliseconds of this server's latest backup of the metadata, or of its start if it has made none.
    metadata_backup_ms: u64,
}

/// The soft state that is valid for one Raft term. Each change of the leader or the term replaces it as a whole, so a
/// new part of [`Leader`] belongs here unless it must outlive an election.
#[derive(Debug, Default)]
struct TermState {
    /// Time of this server's last tick as the leader of this term.
    ticked_at: Option<Time>,
    devices: devices::DeviceReports,
    disks: disks::Disks,
    twins: twins::TwinTracker,
    /// Time of the last liveness report from each export (a process that serves volumes to VMs), by export name.
    exports: BTreeMap<String, Time>,
    targets: targets::Targets,
    impairments: impairments::Impairments,
    fixed_sizes: exports::FixedSizes,
    plugs: plugs::PlugReports,
    waits: waits::Waits,
    errors: guest_errors::ErrorReports,
    write_checks: late_writes::CheckResults,
    load: load::Load,
    /// Liveness information and reports on which healing bases its decisions.
    observations: Observations,
    /// Evidence from devices that the replicated state is an old copy.
    evidence: stale_state::Evidence,
    retention: Retention,
    compression_policies: compression::CompressionPolicies,
    compactions: compression::Compactions,
    backups: BackupMonitor,
    releases: job_space::Releases,
    mirrors: mirrors::MirrorMonitor,
    keys: keys::KeyUse,
    root_steps: root_steps::RootSteps,
    problems: problems::ProblemTracker,
    slow_changes: SlowChanges,
}

impl TermState {
    /// Creates the state of a term that starts at `now`.
    fn new(now: Time, planted: Planted) -> TermState {
        let mut term = TermState {
            retention: Retention::new(now),
            backups: BackupMonitor::new(now, planted),
            ..TermState::default()
        };
        term.observations.planted = planted;
        term.observations.reset(now);
        term
    }
}

impl Leader {
    /// Creates the soft state of a metadata server that has just started.
    pub fn new(config: LeaderConfig) -> Leader {
        let mut leader = Leader {
            metadata_backup_ms: config.started_unix_ms,
            config,
            ..Leader::default()
        };
        leader.term.observations.planted = leader.config.planted;
        leader
    }

    /// Forgets what was reported under the previous leader or term. Returns the old state, because freeing the
    /// reports of a million volumes takes long enough to delay Raft's heartbeats: drop it on another thread.
    pub fn handle_leader_change(&mut self, cx: &Context<'_>) -> impl Send + use<> {
        // Each of these parts carries something into the next term.
        self.snapshot_jobs.reset(cx.state);
        self.problem_log.reset();
        self.deliveries.reset();
        std::mem::replace(&mut self.term, TermState::new(cx.now, self.config.planted))
    }

    /// Forgets all reports like a new leader if this server has not run for a while, and is still the leader. It has heard
    /// from nobody meanwhile, which is no evidence that anybody is down (rule PA8).
    fn start_over_if_paused(&mut self, cx: &Context<'_>) {
        let pause = self
            .term
            .ticked_at
            .map_or(Duration::ZERO, |at| cx.now.saturating_since(at));
        if cx.is_leader && pause >= Duration::from_millis(crate::limits::LEADER_PAUSE_MS) {
            tracing::warn!(
                "this metadata server did not run for {pause:.1?}, so it waits for new reports of all nodes and clients: \
                 check whether its host was suspended or is overloaded"
            );
            drop(self.handle_leader_change(cx));
        }
    }

    /// Records that a caller's command took `latency` from its proposal until it was applied.
    pub fn record_commit_latency(&mut self, latency: Duration, now: Time) {
        self.term.slow_changes.record(latency, now);
    }

    /// Records that this server's newest backup of the metadata is from the Unix time `unix_ms`.
    pub fn record_metadata_backup(&mut self, unix_ms: u64) {
        self.metadata_backup_ms = unix_ms;
    }
}

/// Read-only access to the parts, for `health` and `queries`.
impl Leader {
    /// Returns the liveness information and reports on which healing bases its decisions.
    pub fn observations(&self) -> &Observations {
        &self.term.observations
    }

    pub(crate) fn load(&self) -> &load::Load {
        &self.term.load
    }

    pub(crate) fn impairments(&self) -> &impairments::Impairments {
        &self.term.impairments
    }

    pub(crate) fn waits(&self) -> &waits::Waits {
        &self.term.waits
    }

    pub(crate) fn retention(&self) -> &Retention {
        &self.term.retention
    }

    pub(crate) fn backups(&self) -> &BackupMonitor {
        &self.term.backups
    }

    pub(crate) fn mirrors(&self) -> &mirrors::MirrorMonitor {
        &self.term.mirrors
    }

    pub(crate) fn slow_changes(&self) -> &SlowChanges {
        &self.term.slow_changes
    }

    pub(crate) fn metadata_backup_ms(&self) -> u64 {
        self.metadata_backup_ms
    }

    pub(crate) fn planted(&self) -> Planted {
        self.config.planted
    }
}
