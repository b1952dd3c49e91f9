//! Rolling upgrades: the cluster's feature level (the version of formats and commands that all processes must support),
//! and the program versions that its processes run (rules U1 to U4).
//!
//! Nothing here depends on this program's own level, because old and new members must apply each command identically.

use std::collections::BTreeMap;
use std::fmt;

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{ClientId, NodeId, VolumeId};
use cairn_proto::level::Level;

use super::restarts::{Reservation, Server};
use crate::state::codec::record;
use crate::state::command::{ClusterCommand, Command, GuestCommand, NodeCommand};
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

record! {
    /// A metadata server's report about its process and software version.
    #[derive(Default)]
    pub struct Program {
        /// Name of the host that the server runs on.
        pub host: String,
        /// Software version, as printed by `--version`.
        pub version: String,
        /// Highest feature level (cluster-wide version of formats and commands) that the program supports.
        pub level: Level,
        /// Random id of the server's current process, generated at each start. A new id shows that the server has
        /// restarted.
        pub run: u64,
    }
}

record! {
    /// State of a rolling upgrade: the metadata servers' versions, the timer for finishing the upgrade, and the servers
    /// that have permission to restart. The versions of storage nodes and clients are in their own records.
    #[derive(Default)]
    pub struct Upgrade {
        /// The program that each metadata server last reported, by Raft member id.
        pub members: BTreeMap<u64, Program>,
        /// Unix time in milliseconds since which all processes have supported the next feature level (cluster-wide
        /// format version); `None` if some do not. Starts the timer that finishes the upgrade.
        pub ready_ms: Option<u64>,
        /// Active restart reservations: the servers that may restart now.
        pub reserved: BTreeMap<Server, Reservation>,
    }
}

record! {
    /// Command that records the host and software version of a metadata server each time its process starts.
    pub struct NoteProgram {
        /// Raft member id of the server.
        pub member: u64,
        /// The host, version and feature level that the server has reported.
        pub program: Program,
    }
}

record! {
    /// Command that starts or stops the timer after which an upgrade finishes automatically.
    pub struct NoteReady {
        /// Whether all processes support the next feature level (cluster-wide format version), so that the upgrade can
        /// be finished.
        pub is_ready: bool,
    }
}

record! {
    /// Command that finishes an upgrade by raising the cluster's feature level.
    pub struct RaiseFeatureLevel {
        /// The feature level to raise the cluster to. The command does nothing if the cluster has already reached it.
        pub level: Level,
    }
}

record! {
    /// Command of [`Level::TEST_ONLY`], which sets that level's fields of the state and of each volume. A leader that
    /// supports the level proposes it once, so that each test of an upgrade writes a new command and new fields.
    pub struct NoteTestLevel {
        /// Unix time in milliseconds to record.
        pub time_ms: u64,
    }
}

/// Identifies a process of the cluster in upgrade reports and messages.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProcessRef<'a> {
    Meta(u64),
    Node(NodeId, &'a str),
    Export(&'a str),
    Mover(&'a str, u64),
    Client(ClientId),
}

impl fmt::Display for ProcessRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProcessRef::Meta(id) => write!(f, "meta/{id}"),
            ProcessRef::Node(_, name) => write!(f, "node/{name}"),
            ProcessRef::Export(name) => write!(f, "export/{name}"),
            ProcessRef::Mover(host, run) => write!(f, "mover/{host}/{run:x}"),
            ProcessRef::Client(id) => write!(f, "client/{id}"),
        }
    }
}

/// The software version and feature level that a process last reported.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessVersion<'a> {
    pub(crate) process: ProcessRef<'a>,
    pub(crate) host: &'a str,
    /// Software version of the process; empty if unknown.
    pub(crate) version: &'a str,
    pub(crate) level: Level,
}

impl ProcessVersion<'_> {
    /// Fails with `feature-level` if this process does not support `level`, and so blocks the upgrade.
    pub(crate) fn check_has(&self, level: Level) -> Result<(), Refusal> {
        let way_out = match self.process {
            _ if self.level >= level => return Ok(()),
            ProcessRef::Meta(id) => format!("run `cairn meta remove {id}` if it is permanently offline"),
            ProcessRef::Node(_, name) => format!("run `cairn node remove {name}` if it is permanently offline"),
            ProcessRef::Export(name) => format!("run `cairn export remove {name}` if it is permanently offline"),
            ProcessRef::Mover(..) => "stop it".to_string(),
            ProcessRef::Client(_) => format!("wait until `{}` has detached its volumes", self.host),
        };
        let message = format!(
            "{} does not support feature level {level}: upgrade it, or {way_out}",
            self.process
        );
        Err(Refusal::new(Code::FeatureLevel, message))
    }
}

impl Command {
    /// If this command lets a process join the cluster (a node, export, client or metadata server) and states the
    /// highest feature level that the process supports, returns that level.
    fn joining_level(&self) -> Option<Level> {
        let reported = |level: Level| Some(level).filter(|level| *level != Level::default());
        match self {
            Command::Node(NodeCommand::RegisterNode(it)) => Some(Level(it.feature_level)),
            Command::Cluster(ClusterCommand::RegisterExport(it)) => reported(it.export.level),
            Command::Guest(GuestCommand::Attach(it)) => reported(it.process.level),
            Command::Cluster(ClusterCommand::AddMember(it)) => reported(it.level),
            _ => None,
        }
    }
}

impl State {
    /// Iterates over the software versions of all metadata servers, storage nodes and exports (processes that serve
    /// volumes to VMs), running or not. Nodes whose credential was revoked cannot return, and are omitted.
    pub(crate) fn servers(&self) -> impl Iterator<Item = ProcessVersion<'_>> {
        let members = self.members().keys().map(|id| {
            let reported = self.upgrade.members.get(id);
            ProcessVersion {
                process: ProcessRef::Meta(*id),
                host: reported.map_or("", |it| &it.host),
                version: reported.map_or("", |it| &it.version),
                level: reported.map_or(self.feature_level, |it| it.level),
            }
        });
        let may_run = |principal: &String| principal.is_empty() || self.principals.contains_key(principal);
        let nodes = self.nodes.iter().filter(move |(_, it)| may_run(&it.principal));
        let nodes = nodes.map(|(id, it)| ProcessVersion {
            process: ProcessRef::Node(*id, &it.name),
            host: &it.domain.host,
            version: &it.version,
            level: Level(it.feature_level),
        });
        let exports = self.exports.iter().map(|(name, it)| ProcessVersion {
            process: ProcessRef::Export(name),
            host: &it.host,
            version: &it.version,
            level: it.level,
        });
        members.chain(nodes).chain(exports)
    }

    /// Iterates over the clients that have volumes attached, each with the highest feature level (format version) that
    /// it supports. Omits storage nodes that attach a volume to repair it, because the levels of nodes are listed
    /// separately.
    pub(crate) fn attached_clients(&self) -> impl Iterator<Item = ProcessVersion<'_>> {
        self.watchlist().clients.values().filter_map(|held| {
            let holder = self.volumes[held.volumes.first()?].holder.as_ref()?;
            Some(ProcessVersion {
                process: ProcessRef::Client(holder.client),
                host: &holder.address,
                version: "",
                level: holder.process.level,
            })
        })
    }

    /// Checks that a program at feature level `level` is compatible with the cluster's level.
    pub fn check_program(&self, level: Level) -> Result<(), Refusal> {
        let checked = level.check(self.feature_level, "the cluster");
        checked.map_err(|error| Refusal::new(Code::FeatureLevel, error.to_string()))
    }

    /// Refuses a command above the cluster's feature level, which an older member could not decode (rule U1).
    pub(crate) fn check_may_propose(&self, command: &Command) -> Result<(), Refusal> {
        let level = command.level();
        if level <= self.feature_level.max(Level::FIRST) {
            return Ok(());
        }
        let message =
            format!("this operation requires feature level {level}: upgrade all hosts, and run `cairn upgrade finish`");
        Err(Refusal::new(Code::FeatureLevel, message))
    }

    /// Refuses a command that would admit a program that is incompatible with the cluster's feature level (rule U3).
    pub(in crate::state) fn check_joining_level(&self, command: &Command) -> Result<(), Refusal> {
        command
            .joining_level()
            .map_or(Ok(()), |level| self.check_program(level))
    }

    /// Stops the timer of an upgrade if the successful `command` has admitted a program of the old level.
    pub(in crate::state) fn follow_joining_level(&mut self, command: &Command) {
        if command.joining_level() == Some(self.feature_level) {
            self.upgrade.ready_ms = None;
        }
    }

    /// Checks that all processes recorded in the state support the next feature level (rule U2).
    ///
    /// # Errors
    /// `feature-level`, naming a process that does not. Also fails during a metadata recovery, when not all processes
    /// are known.
    pub fn check_ready(&self) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let servers = self
            .servers()
            .filter(|it| !matches!(it.process, ProcessRef::Node(id, _) if self.has_outdated_level(id)));
        let mut all = servers.chain(self.attached_clients());
        all.try_for_each(|it| it.check_has(self.feature_level.next()))
    }

    /// Returns the command that records the `program` reported by `member`, or `None` if it is already recorded.
    pub fn program_update(&self, member: u64, program: &Program) -> Option<NoteProgram> {
        let is_news = self.members().contains_key(&member) && self.upgrade.members.get(&member) != Some(program);
        is_news.then(|| NoteProgram {
            member,
            program: program.clone(),
        })
    }

    /// Returns the level that the cluster had reached before its metadata was lost, if it is below that now (rule U4).
    pub(crate) fn level_to_regain(&self) -> Option<Level> {
        Some(self.recovery.device_level).filter(|level| *level > self.feature_level)
    }

    /// Returns the Unix time in milliseconds at which the upgrade finishes automatically, if one is scheduled.
    pub(crate) fn finish_ms(&self) -> Option<u64> {
        // The delay leaves time for a downgrade, which the devices no longer permit.
        if self.level_to_regain().is_some() {
            return self.upgrade.ready_ms;
        }
        let after_ms = Some(self.settings.finish_upgrade_after_ms).filter(|ms| *ms > 0);
        Some(self.upgrade.ready_ms?.saturating_add(after_ms?))
    }

    /// Returns the command that the leader should propose next to advance an upgrade, if any. `is_ready` says whether
    /// all processes known to the leader support the next feature level.
    pub fn due_upgrade(&self, is_ready: bool, now_ms: u64) -> Option<Command> {
        if is_ready != self.upgrade.ready_ms.is_some() {
            return Some(NoteReady { is_ready }.into());
        }
        // A host that is restarting now may be downgrading to the old version.
        let is_due = self.finish_ms()? <= now_ms && self.upgrade.reserved.is_empty();
        let level = self.feature_level.next();
        is_due.then(|| RaiseFeatureLevel { level }.into())
    }

    /// Returns the command of the test-only level, if a leader with the level `program` has yet to propose it.
    pub(crate) fn due_test_level(&self, program: Level, time_ms: u64) -> Option<NoteTestLevel> {
        (program == Level::TEST_ONLY && self.test_level_noted_ms.is_none()).then_some(NoteTestLevel { time_ms })
    }

    pub(in crate::state) fn note_test_level(&mut self, command: &NoteTestLevel) -> Result<Outcome, Refusal> {
        self.test_level_noted_ms = Some(command.time_ms);
        self.volumes.change_range(.., |_, volume| {
            volume.test_level_noted_ms = Some(command.time_ms);
            volume.revise();
        });
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn note_program(&mut self, time_ms: u64, command: &NoteProgram) -> Result<Outcome, Refusal> {
        let Some(NoteProgram { member, program }) = self.program_update(command.member, &command.program) else {
            return Ok(Outcome::Done);
        };
        self.upgrade.ready_ms.take_if(|_| program.level <= self.feature_level);
        self.note_restart(time_ms, Server::Meta(member));
        if let Some(old) = self.upgrade.members.insert(member, program) {
            self.note_version(
                time_ms,
                ProcessRef::Meta(member),
                &old.version,
                &command.program.version,
            );
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn note_version(&mut self, time_ms: u64, who: ProcessRef<'_>, old: &str, new: &str) {
        if old != new && !old.is_empty() {
            let details = EventDetails::VersionChanged {
                process: who.to_string(),
                old: old.to_string(),
                new: new.to_string(),
            };
            self.log_event(Event::new(time_ms, details));
        }
    }

    pub(in crate::state) fn note_ready(&mut self, time_ms: u64, command: &NoteReady) -> Result<Outcome, Refusal> {
        if command.is_ready {
            self.check_ready()?;
        }
        self.upgrade.ready_ms = command.is_ready.then(|| self.upgrade.ready_ms.unwrap_or(time_ms));
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn raise_feature_level(
        &mut self,
        time_ms: u64,
        command: &RaiseFeatureLevel,
    ) -> Result<Outcome, Refusal> {
        if command.level > self.feature_level {
            let deferred = self.enter_level(time_ms, command.level)?;
            self.adopt_complete(time_ms, deferred);
        }
        Ok(Outcome::Done)
    }

    /// Raises the cluster to `level`, subject to rule U2. Returns the recovered volumes that have waited for it.
    pub(in crate::state) fn enter_level(&mut self, time_ms: u64, level: Level) -> Result<Vec<VolumeId>, Refusal> {
        self.check_program(level)?;
        self.check_ready()
            .inspect_err(|_| coverage::hit(Mark::LevelNotRaised))?;
        self.await_restart(self.upgrade.reserved.keys().next().copied())?;
        (self.feature_level, self.upgrade.ready_ms) = (level, None);
        self.log_event(Event::new(time_ms, EventDetails::UpgradeFinished { level }));
        Ok(self.read_deferred_descriptors(time_ms))
    }
}
