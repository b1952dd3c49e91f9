//! The multipath drivers of all hosts, and the messages in flight on their paths. The model or simulator that uses them
//! decides when each message arrives, and when a host abandons a path.

use std::collections::{BTreeMap, VecDeque};

use cairn_client::fencing::api::{PathNotice, SessionId};
use cairn_client::volume::api::OpId;
use cairn_meta::state::State;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use super::checker::Checker;
use super::{Completion, ExportEvent, ExportMessage, HostMessage, INTRUDER, Io};

/// Maximum number of unfinished commands of one host.
const DEPTH: usize = 4;

/// The kind of command that a host's application issues.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Workload {
    Read,
    Write,
    Increment,
}

impl Workload {
    pub(crate) const ALL: [Workload; 3] = [Workload::Read, Workload::Write, Workload::Increment];
}

/// The state of a path as its host sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PathState {
    Connecting,
    Standby,
    Preferred,
    /// The host has closed the path, but its earlier messages may still arrive.
    Abandoned,
}

#[derive(Debug)]
pub(crate) struct Path {
    pub(crate) host: usize,
    pub(crate) export: usize,
    state: PathState,
    to_export: VecDeque<HostMessage>,
    to_host: VecDeque<ExportMessage>,
}

#[derive(Debug)]
struct Command {
    host: usize,
    io: Io,
    /// The attempt in flight, with its path and its start.
    attempt: Option<(OpId, SessionId, Time)>,
}

/// All hosts of one volume. Each register has at most one unfinished write at a time, as if the hosts held a lock of a
/// cluster file system.
#[derive(Default)]
pub(crate) struct Hosts {
    pub(crate) paths: BTreeMap<SessionId, Path>,
    commands: Vec<Command>,
    pub(crate) checker: Checker,
}

impl Hosts {
    /// Opens a path from `host` to `export`, unless there are `wanted` ones already.
    pub(crate) fn connect(&mut self, host: usize, export: usize, wanted: usize) {
        let is_same = |it: &&Path| it.host == host && it.export == export && it.state != PathState::Abandoned;
        if self.paths.values().filter(is_same).count() < wanted {
            let path = Path {
                host,
                export,
                state: PathState::Connecting,
                to_export: [HostMessage::Connect(host)].into(),
                to_host: VecDeque::new(),
            };
            self.paths.insert(self.checker.add_path(host, export), path);
        }
    }

    /// Closes a path at its host, which retries the path's commands without waiting for the export.
    pub(crate) fn abandon(&mut self, id: SessionId) {
        let Some(path) = self.paths.get_mut(&id).filter(|it| it.state != PathState::Abandoned) else {
            return;
        };
        path.state = PathState::Abandoned;
        path.to_export.push_back(HostMessage::Disconnect);
        for command in &mut self.commands {
            if command.attempt.take_if(|(_, path, _)| *path == id).is_some() {
                self.checker.count("host-failovers");
            }
        }
    }

    pub(crate) fn is_abandoned(&self, id: SessionId) -> bool {
        self.paths.get(&id).is_some_and(|it| it.state == PathState::Abandoned)
    }

    /// Returns the paths with a command that was sent at or before `time`.
    pub(crate) fn paths_waiting_since(&self, time: Time) -> Vec<SessionId> {
        let attempts = self.commands.iter().filter_map(|it| it.attempt);
        attempts
            .filter(|(.., at)| *at <= time)
            .map(|(_, path, _)| path)
            .collect()
    }

    /// Queues a command, unless the host has too many.
    pub(crate) fn issue(&mut self, host: usize, workload: Workload, block: usize) {
        if self.commands.iter().filter(|it| it.host == host).count() >= DEPTH {
            return;
        }
        let is_locked = self
            .commands
            .iter()
            .any(|it| matches!(it.io, Io::Write(other, _) if other == block));
        let io = match workload {
            _ if !self.checker.is_listed(host) => Io::Scratch,
            Workload::Write if !is_locked => self.checker.next_write(block),
            Workload::Read | Workload::Write => Io::Read(block),
            Workload::Increment => self.checker.next_increment(block).unwrap_or(Io::Read(block)),
        };
        self.commands.push(Command {
            host,
            io,
            attempt: None,
        });
    }

    /// Sends the queued commands of `host` on the path that `pick` selects. With `ignores_preference` it may use a
    /// standby path, like a host that has not yet learned which path is preferred.
    pub(crate) fn send(&mut self, now: Time, host: usize, pick: usize, ignores_preference: bool) {
        for command in self
            .commands
            .iter_mut()
            .filter(|it| it.host == host && it.attempt.is_none())
        {
            let is_usable =
                |it: &Path| it.host == host && matches!(it.state, PathState::Standby | PathState::Preferred);
            let mut usable = Vec::from_iter(self.paths.iter_mut().filter(|(_, it)| is_usable(it)));
            if !ignores_preference && usable.iter().any(|(_, it)| it.state == PathState::Preferred) {
                usable.retain(|(_, it)| it.state == PathState::Preferred);
            }
            let Some(index) = pick.checked_rem(usable.len()) else {
                return;
            };
            let (id, path) = usable.swap_remove(index);
            let op = self.checker.add_attempt(now, *id, command.io);
            command.attempt = Some((op, *id, now));
            path.to_export.push_back(HostMessage::Command(op, command.io));
        }
    }

    /// Takes the message that reaches the export of a path next, and returns it with the export's index. The queues of
    /// a controller are separate connections, so `pick` may select any message other than a disconnect.
    pub(crate) fn take_for_export(&mut self, id: SessionId, pick: usize) -> Option<(usize, HostMessage)> {
        let path = self.paths.get_mut(&id)?;
        let is_abandoned = path.state == PathState::Abandoned;
        let choices = path.to_export.len().saturating_sub(is_abandoned.into());
        let message = path.to_export.remove(pick % choices.max(1))?;
        let export = path.export;
        match message {
            HostMessage::Disconnect => drop(self.paths.remove(&id)),
            HostMessage::Command(..) if is_abandoned => self.checker.count("host-late-commands"),
            _ => {}
        }
        Some((export, message))
    }

    /// Lets the host of a path handle its next message. Returns whether there was one.
    pub(crate) fn receive(&mut self, now: Time, id: SessionId) -> bool {
        let Some(path) = self.paths.get_mut(&id).filter(|it| it.state != PathState::Abandoned) else {
            return false;
        };
        let Some(message) = path.to_host.pop_front() else {
            return false;
        };
        match message {
            ExportMessage::Connected(_) if path.host == INTRUDER => {
                let op = self.checker.add_attempt(now, id, Io::Scratch);
                path.to_export.push_back(HostMessage::Command(op, Io::Scratch));
            }
            ExportMessage::Completed(..) if path.host == INTRUDER => self.abandon(id),
            ExportMessage::Connected(_) | ExportMessage::Notice(PathNotice::Preferred(false)) => {
                path.state = PathState::Standby
            }
            ExportMessage::Notice(PathNotice::Preferred(true)) => path.state = PathState::Preferred,
            ExportMessage::Notice(PathNotice::Challenge(challenge)) => {
                path.to_export.push_back(HostMessage::Response(challenge))
            }
            ExportMessage::Completed(op, completion) => self.commands.retain_mut(|command| {
                let has_ended = command.attempt.take_if(|(attempt, ..)| *attempt == op).is_some();
                !has_ended || matches!(completion, Completion::PathError | Completion::Failed(_))
            }),
            ExportMessage::Closed => self.abandon(id),
        }
        true
    }

    /// Checks an event of `export`, and queues its message for the host.
    pub(crate) fn handle_export_event(&mut self, now: Time, export: usize, event: ExportEvent) {
        self.checker.observe_export(now, export, &event);
        let (id, message) = match event {
            ExportEvent::Sent(id, message) => (id, message),
            ExportEvent::Completed(op, completion, _) => {
                (self.checker.path_of(op), ExportMessage::Completed(op, completion))
            }
            ExportEvent::Claimed(..) | ExportEvent::Reported(..) => return,
        };
        if let Some(path) = self.paths.get_mut(&id) {
            path.to_host.push_back(message);
        }
    }

    /// Closes all paths to `export`, because its process has ended.
    pub(crate) fn reset_paths(&mut self, now: Time, export: usize) {
        for id in self.checker.open_paths(export) {
            self.checker
                .observe_export(now, export, &ExportEvent::Sent(id, ExportMessage::Closed));
            self.abandon(id);
            self.paths.remove(&id);
        }
    }

    /// Checks a newly committed metadata state. A host that is no longer on the volume's list stops retrying its
    /// commands, so that other hosts may write the registers that it was writing.
    pub(crate) fn observe_state(&mut self, now: Time, state: &State, id: VolumeId) {
        self.checker.observe_state(now, state, id);
        for command in std::mem::take(&mut self.commands) {
            match command.io == Io::Scratch || self.checker.is_listed(command.host) {
                true => self.commands.push(command),
                false => self.checker.note_given_up(command.io),
            }
        }
    }

    /// Records a rollback of the volume. It denies all hosts, which then don't retry their commands on the restored
    /// content.
    pub(crate) fn roll_back(&mut self) {
        self.commands.retain(|it| it.io == Io::Scratch);
        self.checker.begin_period();
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.commands.is_empty()
    }

    /// Describes the unfinished commands and all paths, for the report of a stall.
    pub(crate) fn describe(&self) -> String {
        format!("{:?} wait on {:?}", self.commands, self.paths)
    }
}
