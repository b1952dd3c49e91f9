//! The feature level of the cluster, and the programs that its processes run (rules U1 to U4).
//!
//! Nothing here looks at the level of this program: an old and a new member must apply each command alike.

use std::collections::BTreeMap;
use std::fmt;

use cairn_api::Code;
use cairn_proto::ids::{ClientId, NodeId};
use cairn_proto::level::Level;

use super::codec::record;
use super::command::Command;
use super::events::{Event, EventKind};
use super::restarts::{Reservation, Server};
use super::{Outcome, Refusal, State};

record! {
    /// What a metadata server tells of its process.
    #[derive(Default)]
    pub struct Program {
        /// The name of its host.
        pub host: String,
        /// As `--version` prints it.
        pub version: String,
        /// The highest level that it reads.
        pub level: Level,
        /// Drawn anew at each start.
        pub run: u64,
    }
}

record! {
    /// What upgrades need beyond the records of nodes, exports and holders.
    #[derive(Default)]
    pub struct Upgrade {
        /// The last report of each metadata server.
        pub members: BTreeMap<u64, Program>,
        /// Since when all processes have the next level, as Unix time in milliseconds.
        pub ready_ms: Option<u64>,
        /// The servers that may restart now.
        pub reserved: BTreeMap<Server, Reservation>,
    }
}

record! {
    /// Notes a new run of a metadata server.
    pub struct NoteProgram {
        /// Which one.
        pub member: u64,
        /// What it has told.
        pub program: Program,
    }
}

record! {
    /// Starts or stops the time after which an upgrade finishes by itself.
    pub struct NoteReady {
        /// Whether all processes have the next level.
        pub is_ready: bool,
    }
}

record! {
    /// Finishes an upgrade.
    pub struct RaiseFeatureLevel {
        /// The next level. One that the cluster has reached changes nothing.
        pub level: Level,
    }
}

/// Which process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Who<'a> {
    Meta(u64),
    Node(NodeId, &'a str),
    Export(&'a str),
    Mover(&'a str, u64),
    Client(ClientId),
}

impl fmt::Display for Who<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Who::Meta(id) => write!(f, "meta/{id}"),
            Who::Node(_, name) => write!(f, "node/{name}"),
            Who::Export(name) => write!(f, "export/{name}"),
            Who::Mover(host, run) => write!(f, "mover/{host}/{run:x}"),
            Who::Client(id) => write!(f, "client/{id}"),
        }
    }
}

/// The last report of a process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reported<'a> {
    pub(crate) who: Who<'a>,
    pub(crate) host: &'a str,
    /// Empty if it is not known.
    pub(crate) version: &'a str,
    pub(crate) level: Level,
}

impl Reported<'_> {
    /// Refuses if this process keeps the cluster from the level.
    pub(crate) fn check_has(&self, level: Level) -> Result<(), Refusal> {
        let way_out = match self.who {
            _ if self.level >= level => return Ok(()),
            Who::Meta(id) => format!("run `cairn meta remove {id}` if it is gone for good"),
            Who::Node(_, name) => format!("run `cairn node remove {name}` if it is gone for good"),
            Who::Export(name) => format!("run `cairn export remove {name}` if it is gone for good"),
            Who::Mover(..) => "stop it".to_string(),
            Who::Client(_) => format!("wait until `{}` has released its volumes", self.host),
        };
        let words = format!("{} lacks feature level {level}: upgrade it, or {way_out}", self.who);
        Err(Refusal::new(Code::FeatureLevel, words))
    }
}

impl Command {
    /// The level of the process that this command lets into the cluster, if it tells one.
    fn joining_level(&self) -> Option<Level> {
        let told = |level: Level| Some(level).filter(|level| *level >= Level::FIRST);
        match self {
            Command::RegisterNode(it) => Some(Level(it.feature_level)),
            Command::RegisterExport(it) => told(it.export.level),
            Command::Attach(it) => told(it.process.level),
            Command::AddMember(it) => told(it.level),
            _ => None,
        }
    }
}

impl State {
    /// The metadata servers, nodes and exports, running or not. A revoked node can't come back, and is left out.
    pub(crate) fn servers(&self) -> impl Iterator<Item = Reported<'_>> {
        let members = self.members.keys().map(|id| {
            let told = self.upgrade.members.get(id);
            Reported {
                who: Who::Meta(*id),
                host: told.map_or("", |it| &it.host),
                version: told.map_or("", |it| &it.version),
                level: told.map_or(self.feature_level, |it| it.level),
            }
        });
        let may_run = |principal: &String| principal.is_empty() || self.principals.contains_key(principal);
        let nodes = self.nodes.iter().filter(move |(_, it)| may_run(&it.principal));
        let nodes = nodes.map(|(id, it)| Reported {
            who: Who::Node(*id, &it.name),
            host: &it.domain.host,
            version: &it.version,
            level: Level(it.feature_level),
        });
        let exports = self.exports.iter().map(|(name, it)| Reported {
            who: Who::Export(name),
            host: &it.host,
            version: &it.version,
            level: it.level,
        });
        members.chain(nodes).chain(exports)
    }

    /// The clients that hold volumes. A repair worker counts as its node.
    pub(crate) fn attached_clients(&self) -> impl Iterator<Item = Reported<'_>> {
        self.watchlist().clients.values().filter_map(|held| {
            let holder = self.volumes[held.volumes.first()?].holder.as_ref()?;
            Some(Reported {
                who: Who::Client(holder.client),
                host: &holder.address,
                version: "",
                level: holder.process.level,
            })
        })
    }

    /// Checks that a program of this level fits the cluster.
    pub(crate) fn check_program(&self, level: Level) -> Result<(), Refusal> {
        let checked = level.check(self.feature_level, "the cluster");
        checked.map_err(|error| Refusal::new(Code::FeatureLevel, error.to_string()))
    }

    /// Refuses a command that an older member could not read (rule U1).
    pub(crate) fn check_may_propose(&self, command: &Command) -> Result<(), Refusal> {
        let level = command.level();
        if level <= self.feature_level.max(Level::FIRST) {
            return Ok(());
        }
        let words = format!("this needs feature level {level}: upgrade all hosts, and run `cairn upgrade finish`");
        Err(Refusal::new(Code::FeatureLevel, words))
    }

    /// Applies a command, unless it lets in a program that does not fit (rule U3).
    pub(super) fn admit(&mut self, time_ms: u64, by: &str, command: &Command) -> Result<Outcome, Refusal> {
        let joining = command.joining_level();
        joining.map_or(Ok(()), |level| self.check_program(level))?;
        let outcome = self.dispatch(time_ms, by, command)?;
        if joining == Some(self.feature_level) {
            self.upgrade.ready_ms = None;
        }
        Ok(outcome)
    }

    /// Checks that all processes in the state have the next level (rule U2).
    ///
    /// # Errors
    /// `feature-level` names one that has not. A recovery does not know all processes.
    pub fn check_ready(&self) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let mut all = self.servers().chain(self.attached_clients());
        all.try_for_each(|it| it.check_has(self.feature_level.next()))
    }

    /// The command that records what a member has told, if that is new.
    pub fn news_of_program(&self, member: u64, program: &Program) -> Option<NoteProgram> {
        let is_news = self.members.contains_key(&member) && self.upgrade.members.get(&member) != Some(program);
        is_news.then(|| NoteProgram {
            member,
            program: program.clone(),
        })
    }

    /// When the upgrade finishes by itself, as Unix time in milliseconds.
    pub(crate) fn finish_ms(&self) -> Option<u64> {
        let after_ms = Some(self.settings.finish_upgrade_after_ms).filter(|ms| *ms > 0);
        Some(self.upgrade.ready_ms?.saturating_add(after_ms?))
    }

    /// The leader's next step towards the next level. `is_ready`: all processes that it knows have that level.
    pub fn due_upgrade(&self, is_ready: bool, now_ms: u64) -> Option<Command> {
        if is_ready != self.upgrade.ready_ms.is_some() {
            return Some(NoteReady { is_ready }.into());
        }
        // A host that restarts now may be on its way back to the old version.
        let is_due = self.finish_ms()? <= now_ms && self.upgrade.reserved.is_empty();
        let level = self.feature_level.next();
        is_due.then(|| RaiseFeatureLevel { level }.into())
    }

    pub(super) fn note_program(&mut self, time_ms: u64, command: &NoteProgram) -> Result<Outcome, Refusal> {
        let Some(NoteProgram { member, program }) = self.news_of_program(command.member, &command.program) else {
            return Ok(Outcome::Done);
        };
        self.upgrade.ready_ms.take_if(|_| program.level <= self.feature_level);
        self.upgrade.reserved.remove(&Server::Meta(member));
        if let Some(old) = self.upgrade.members.insert(member, program) {
            self.note_version(time_ms, Who::Meta(member), &old.version, &command.program.version);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn note_version(&mut self, time_ms: u64, who: Who<'_>, old: &str, new: &str) {
        if old != new && !old.is_empty() {
            let message = format!("{who} has gone from version {old} to {new}");
            self.note(Event::new(time_ms, EventKind::VersionChanged, message));
        }
    }

    pub(super) fn note_ready(&mut self, time_ms: u64, command: &NoteReady) -> Result<Outcome, Refusal> {
        if command.is_ready {
            self.check_ready()?;
        }
        self.upgrade.ready_ms = command.is_ready.then(|| self.upgrade.ready_ms.unwrap_or(time_ms));
        Ok(Outcome::Done)
    }

    pub(super) fn raise_feature_level(
        &mut self,
        time_ms: u64,
        command: &RaiseFeatureLevel,
    ) -> Result<Outcome, Refusal> {
        let (level, next) = (command.level, self.feature_level.next());
        if level < next {
            return Ok(Outcome::Done);
        }
        self.check_program(level)?;
        self.check_ready()?;
        self.await_restart(self.upgrade.reserved.keys().next().copied())?;
        (self.feature_level, self.upgrade.ready_ms) = (level, None);
        let message = format!("the cluster is at feature level {level} now: older versions can't run any more");
        self.note(Event::new(time_ms, EventKind::UpgradeFinished, message));
        Ok(Outcome::Done)
    }
}
