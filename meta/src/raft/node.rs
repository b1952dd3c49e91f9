//! One member of the Raft group, without clock, socket or thread.

mod snapshots;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use cairn_api::Code;
use cairn_proto::codec::{Put, Reader};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};
use raft::{RawNode, ReadState, Ready, StateRole};
use snapshots::Snapshots;

use super::api::*;
use super::inbound::Own;
use super::message::{decode_message, encode_message};
use super::storage::Mirror;
use crate::limits::*;
use crate::log::LogStore;
use crate::state::command::{COMMAND_FORMAT, Command, CommandError, Logged};
use crate::state::model::State;
use crate::state::snapshot::check_level;
use crate::state::{Outcome, Refusal};

/// One member of the Raft group.
///
/// Feed it with [`step`](Self::step), [`tick`](Self::tick), [`propose`](Self::propose) and
/// [`read_index`](Self::read_index); then, as long as [`drive`](Self::drive) says so, take its actions with
/// [`poll_action`](Self::poll_action) and call `drive` again. What was fed together shares one flush. The log store is
/// called synchronously, within `drive` or at the next feeding.
pub struct MetaNode<L> {
    config: NodeConfig,
    raw: RawNode<Mirror>,
    log: L,
    state: State,
    applied: u64,
    audit: Option<Vec<Applied>>,
    actions: VecDeque<MetaAction>,
    /// What Raft wants made durable; its first messages are on their way already.
    unpersisted: Option<Ready>,
    /// Why it has stopped, until that was said.
    failure: Option<NodeError>,
    failed: bool,
    proposals: BTreeMap<Ticket, u64>,
    reads: Reads,
    ticks: u64,
    next_tick: Option<Time>,
    snapshots: Snapshots,
    leader: (u64, u64),
    removed: bool,
}

#[derive(Default)]
struct Reads {
    /// Asked for since the last drive.
    waiting: Vec<Ticket>,
    /// Asked the others: by number of the round.
    rounds: BTreeMap<u64, (u64, Vec<Ticket>)>,
    /// Confirmed; to be answered when this index is applied.
    confirmed: Vec<(u64, Vec<Ticket>)>,
    last_round: u64,
    count: usize,
}

impl<L> fmt::Debug for MetaNode<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("MetaNode");
        out.field("id", &self.config.id)
            .field("leader", &self.leader)
            .field("applied", &self.applied);
        out.finish_non_exhaustive()
    }
}

impl<L: LogStore> MetaNode<L> {
    /// Starts from what the log holds. An empty log is one of a member that waits to be added.
    ///
    /// # Errors
    /// The log or the state in it can't be used.
    pub fn new(config: NodeConfig, mut log: L) -> Result<MetaNode<L>, NodeError> {
        let mut stored = log.load()?;
        let snapshot = &stored.snapshot;
        // A snapshot is durable at once, the commit index that came before it only with the next flush: a crash between
        // the two leaves the snapshot ahead. What it covers is committed, or it would not have been applied.
        stored.hard_state.commit = stored.hard_state.commit.max(snapshot.get_metadata().index);
        let state = if snapshot.is_empty() {
            State::default()
        } else {
            log.load_state()?
        };
        check_level(config.level, state.feature_level())?;
        let applied = snapshot.get_metadata().index;
        let conf_state = snapshot.get_metadata().get_conf_state().clone();
        let removed = !snapshot.is_empty() && !conf_state.voters.contains(&config.id);
        let mirror = Mirror::new(stored, conf_state);
        let is_alone = mirror.conf_state.voters == [config.id];
        let mut raw = RawNode::new(&config.raft(applied), mirror, &logger())?;
        if is_alone {
            // There is nobody to wait for.
            raw.campaign()?;
        }
        Ok(MetaNode {
            audit: config.audit.then(|| vec![Applied::Snapshot { index: applied }]),
            snapshots: Snapshots::after(log.snapshot_bytes(), &state),
            config,
            raw,
            log,
            state,
            applied,
            actions: VecDeque::new(),
            unpersisted: None,
            failure: None,
            failed: false,
            proposals: BTreeMap::new(),
            reads: Reads::default(),
            ticks: 0,
            next_tick: None,
            leader: (0, 0),
            removed,
        })
    }

    /// Takes a message of another member. One that is damaged or nonsense changes nothing.
    ///
    /// # Errors
    /// It was not taken.
    pub fn step(&mut self, bytes: &[u8]) -> Result<(), StepError> {
        self.step_message(decode_message(bytes).map_err(StepError::Damaged)?, &mut None)
    }

    /// Takes `state` if the message has a snapshot that this member needs.
    fn step_message(&mut self, message: Message, state: &mut Option<State>) -> Result<(), StepError> {
        let (from, to) = (message.from, message.to);
        if to != self.config.id || from == to || from == 0 {
            return Err(StepError::Misdirected { from, to });
        }
        self.finish_ready();
        self.check_message(&message)?;
        self.prepare_install(&message, state)?;
        if !self.failed {
            // What Raft refuses here (a proposal, an unknown peer) needs no answer.
            let _ = self.raw.step(message);
        }
        Ok(())
    }

    fn check_message(&self, message: &Message) -> Result<(), StepError> {
        let last = self.raw.raft.raft_log.last_index();
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit > last
            && message.term >= self.raw.raft.term
        {
            // Raft would panic: it takes its own log for granted.
            return Err(StepError::LostEntries {
                expected: message.commit,
                last,
            });
        }
        if let Some(words) = Own::of(&self.raw.raft).contradiction(message) {
            return Err(StepError::Contradiction(words));
        }
        Ok(())
    }

    /// Time has passed. Ticks that are due are made, but no more than a few after the process was held up: the others
    /// may just as well have been quiet because nobody here listened.
    pub fn tick(&mut self, now: Time) {
        self.finish_ready();
        let due = *self.next_tick.get_or_insert(now + self.config.tick);
        if now < due || self.failed {
            return;
        }
        let late = (now - due).as_nanos() / self.config.tick.as_nanos().max(1);
        for _ in 0..=u64::try_from(late).unwrap_or(u64::MAX).min(CATCH_UP_TICKS - 1) {
            self.raw.tick();
            self.ticks += 1;
        }
        self.next_tick = Some(now + self.config.tick);
        self.retry_snapshots();
        self.give_up();
        if let Err(error) = self.compact() {
            self.fail(error);
        }
    }

    /// When [`tick`](Self::tick) is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.next_tick
    }

    /// Proposes a command of the leader; `time_ms` is Unix time. It ends with an [`Answer`] in any case.
    pub fn propose(&mut self, ticket: Ticket, time_ms: u64, command: Command) {
        self.propose_logged(
            ticket,
            Logged {
                time_ms,
                by: None,
                command,
            },
        );
    }

    /// As [`propose`](Self::propose), for a command that may have a caller.
    pub fn propose_logged(&mut self, ticket: Ticket, logged: Logged) {
        self.finish_ready();
        if let Err(answer) = self.try_propose(ticket, &logged) {
            self.actions.push_back(MetaAction::Answer(ticket, answer));
        }
    }

    /// Checks that the cluster has the command's feature level.
    ///
    /// # Errors
    /// `feature-level`.
    pub fn check_may_propose(&self, command: &Command) -> Result<(), Refusal> {
        if self.config.planted.is(Planted::EarlyCommand) {
            return Ok(());
        }
        self.state.check_may_propose(command)
    }

    fn try_propose(&mut self, ticket: Ticket, logged: &Logged) -> Result<(), Answer> {
        self.check_leader().map_err(Answer::Refused)?;
        let busy = || Answer::Refused(Refusal::new(Code::Busy, "the metadata server is overloaded: try again"));
        if self.proposals.len() >= PROPOSALS_MAX {
            return Err(busy());
        }
        self.check_may_propose(&logged.command).map_err(Answer::Refused)?;
        let conf_change = self.conf_change(&logged.command)?;
        if conf_change.as_ref().is_some_and(|change| self.is_own_removal(change)) {
            // A leader does not remove itself. Otherwise: 1. One of two members leads, and commits its own removal. 2.
            // It ends, and its last message is lost. 3. The other member still needs two votes. A follower can be
            // removed at any time.
            self.hand_over();
            return Err(Answer::Refused(Refusal::new(
                Code::MemberChangePending,
                "this metadata server leads, and another one is to lead before it is removed: try again in a moment",
            )));
        }
        let bytes = logged.encode().map_err(|error| {
            Answer::Refused(Refusal::new(
                Code::InvalidArgument,
                format!("this can't be written to the log: {error}"),
            ))
        })?;
        let mut context = Vec::new();
        context.put_u64(self.config.run);
        context.put_u64(ticket.0);
        let proposed = match conf_change {
            None => self.raw.propose(context, bytes),
            Some(change) => {
                context.put_bytes(&bytes);
                self.raw.propose_conf_change(context, change)
            }
        };
        proposed.map_err(|_| busy())?;
        self.proposals.insert(ticket, self.ticks + ANSWER_TICKS);
        Ok(())
    }

    fn is_own_removal(&self, change: &ConfChange) -> bool {
        change.get_change_type() == ConfChangeType::RemoveNode && change.node_id == self.config.id
    }

    /// A change of the members, as Raft knows it, if the command is one.
    fn conf_change(&self, command: &Command) -> Result<Option<ConfChange>, Answer> {
        let refused = |refusal| Answer::Refused(refusal);
        let (id, kind, is_done) = match command {
            Command::AddMember(add) => {
                self.state.check_add_member(add).map_err(refused)?;
                (
                    add.id,
                    ConfChangeType::AddNode,
                    self.state.members().contains_key(&add.id),
                )
            }
            Command::RemoveMember(remove) => {
                self.state.check_remove_member(remove).map_err(refused)?;
                (
                    remove.id,
                    ConfChangeType::RemoveNode,
                    !self.state.members().contains_key(&remove.id),
                )
            }
            _ => return Ok(None),
        };
        if is_done {
            return Err(Answer::Applied(Box::new(Ok(Outcome::Done))));
        }
        if self.raw.raft.has_pending_conf() {
            return Err(refused(Refusal::new(
                Code::MemberChangePending,
                "another change of the metadata servers is not finished yet: try again in a moment",
            )));
        }
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = id;
        Ok(Some(change))
    }

    /// Asks for a linearizable read: after [`Answer::Readable`] the state holds everything that was committed when this
    /// was called. It ends with an [`Answer`] in any case.
    pub fn read_index(&mut self, ticket: Ticket) {
        self.finish_ready();
        let refusal = match self.check_leader() {
            Ok(()) if self.reads.count < READS_MAX => {
                self.reads.count += 1;
                self.reads.waiting.push(ticket);
                return;
            }
            Ok(()) => Refusal::new(Code::Busy, "the metadata server is overloaded: try again"),
            Err(refusal) => refusal,
        };
        self.actions
            .push_back(MetaAction::Answer(ticket, Answer::Refused(refusal)));
    }

    fn check_leader(&self) -> Result<(), Refusal> {
        if self.failed {
            return Err(Refusal::new(
                Code::Internal,
                "this metadata server has stopped: see its log",
            ));
        }
        if self.raw.raft.state != StateRole::Leader {
            return Err(not_leader());
        }
        if !self.raw.raft.commit_to_current_term() {
            return Err(Refusal::new(
                Code::NotReady,
                "a new leader is just taking over: try again",
            ));
        }
        Ok(())
    }

    /// Asks the member that is furthest to lead in place of this one, if this one leads: before it stops.
    pub fn hand_over(&mut self) {
        self.finish_ready();
        if self.failed || self.raw.raft.state != StateRole::Leader {
            return;
        }
        let others = self
            .raw
            .raft
            .prs()
            .iter()
            .filter(|(id, progress)| **id != self.config.id && progress.recent_active);
        let next = others.map(|(id, progress)| (progress.matched, *id)).max();
        if let Some((_, id)) = next {
            self.raw.transfer_leader(id);
        }
    }

    /// In its first second the member with the lowest id asks for votes without waiting, so a cluster that starts has a
    /// leader at once. These are pre-votes: members that hear a leader ignore them.
    pub fn campaign_early(&mut self) {
        self.finish_ready();
        let raft = &self.raw.raft;
        let is_first = self.state.members().keys().next() == Some(&self.config.id);
        let is_waiting = raft.leader_id == 0 && raft.state != StateRole::Candidate;
        if is_first && is_waiting && !self.failed && self.ticks < crate::limits::ELECTION_TICKS as u64 {
            // If Raft refuses, the usual timeout follows.
            let _ = self.raw.campaign();
        }
    }

    /// The transport could not reach another member.
    pub fn report_unreachable(&mut self, id: u64) {
        self.finish_ready();
        if !self.failed {
            self.raw.report_unreachable(id);
        }
    }

    /// Goes one step on. While it says true, take the actions and call it again.
    ///
    /// # Errors
    /// The node has stopped for good; every request has been answered.
    pub fn drive(&mut self) -> Result<bool, NodeError> {
        let had_work = self.unpersisted.is_some();
        self.finish_ready();
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        if self.failed {
            return Ok(!self.actions.is_empty());
        }
        if had_work {
            return Ok(true);
        }
        self.ask_for_reads();
        if !self.raw.has_ready() {
            return Ok(!self.actions.is_empty());
        }
        let mut ready = self.raw.ready();
        self.note_leader();
        // A leader's messages need not wait for its own log: it counts itself only when that is durable.
        self.send(ready.take_messages());
        self.unpersisted = Some(ready);
        Ok(true)
    }

    /// The next thing to do, in order.
    pub fn poll_action(&mut self) -> Option<MetaAction> {
        self.actions.pop_front()
    }

    /// What was applied since the last call. Empty without [`NodeConfig::audit`].
    pub fn take_applied(&mut self) -> Vec<Applied> {
        self.audit.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The state as of what is applied here: linearizable only after [`Answer::Readable`].
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether this member leads, as far as it knows, and its state is complete: everything committed in earlier terms
    /// is applied.
    pub fn leads(&self) -> bool {
        self.check_leader().is_ok() && self.raw.raft.apply_to_current_term()
    }

    /// Whether this member was removed from the group: it has nothing left to do.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// The log store, to look at.
    pub fn log(&self) -> &L {
        &self.log
    }

    /// The log store, to inject faults.
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.log
    }

    /// Ends the node; the log store stays, with what was not flushed.
    pub fn into_log(self) -> L {
        self.log
    }

    /// How it is.
    pub fn status(&self) -> MetaStatus {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let mut peers: Vec<PeerProgress> = raft
            .prs()
            .iter()
            .filter(|_| leads)
            .map(|(id, progress)| PeerProgress {
                id: *id,
                matched: progress.matched,
                active: progress.recent_active || *id == self.config.id,
            })
            .collect();
        peers.sort_unstable_by_key(|peer| peer.id);
        let mirror = self.raw.store();
        MetaStatus {
            id: self.config.id,
            leader: raft.leader_id,
            term: raft.term,
            commit: raft.raft_log.committed,
            applied: self.applied,
            log: (mirror.stored.entries.len() as u64, mirror.bytes()),
            peers,
        }
    }

    /// Writes what Raft wants to have durable. Raft must not be given anything else before.
    fn finish_ready(&mut self) {
        if let Some(ready) = self.unpersisted.take()
            && let Err(error) = self.persist(ready)
        {
            self.fail(error);
        }
    }

    fn fail(&mut self, error: NodeError) {
        self.failure = Some(error);
        self.failed = true;
        self.end_all(&Refusal::new(
            Code::Internal,
            "this metadata server has stopped: see its log",
        ));
    }

    fn persist(&mut self, mut ready: Ready) -> Result<(), NodeError> {
        if !ready.snapshot().is_empty() {
            self.install(ready.snapshot().clone(), &ready)?;
        }
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();
        if !entries.is_empty() || hard_state.is_some() {
            self.log.write(&entries, hard_state.as_ref())?;
            let mirror = self.raw.mut_store();
            mirror.append(&entries);
            if let Some(hard_state) = hard_state {
                mirror.stored.hard_state = hard_state;
            }
        }
        if ready.must_sync() {
            // One flush for all that was fed since the last one.
            self.log.flush()?;
        }
        self.send(ready.take_persisted_messages());
        self.apply(ready.take_committed_entries())?;
        self.confirm_reads(ready.take_read_states());
        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            let mirror = self.raw.mut_store();
            mirror.stored.hard_state.commit = commit;
            let hard_state = mirror.stored.hard_state.clone();
            // A hint that saves waiting at the next start; it becomes durable with the next flush.
            self.log.write(&[], Some(&hard_state))?;
        }
        self.send(light.take_messages());
        self.apply(light.take_committed_entries())?;
        self.raw.advance_apply();
        self.answer_reads();
        self.note_leader();
        self.compact()
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), NodeError> {
        for entry in entries {
            if entry.index <= self.applied {
                continue;
            }
            self.applied = entry.index;
            let mut context = Reader::new(&entry.context);
            let origin = context.u64().and_then(|run| Ok((run, context.u64()?)));
            let bytes = match entry.get_entry_type() {
                EntryType::EntryNormal => &entry.data[..],
                _ => context.bytes(context.remaining()).unwrap_or_default(),
            };
            if bytes.is_empty() {
                // A new leader's first entry.
                continue;
            }
            let logged = Logged::decode(bytes).map_err(|error| NodeError::Command(entry.index, error))?;
            if logged.command.level() > self.config.level {
                // A simulated older program fails as the real one does.
                let (format, tag) = (COMMAND_FORMAT, logged.command.tag().0);
                return Err(NodeError::Command(entry.index, CommandError::Unknown { format, tag }));
            }
            let last_event = self.state.last_event();
            let result = self.state.apply(&logged);
            // An old program stops here, before it can write a snapshot of a level that it does not know.
            check_level(self.config.level, self.state.feature_level())?;
            if result.is_ok() {
                self.change_members(&logged.command)?;
            }
            if let Some(audit) = &mut self.audit {
                let events = self.state.events_after(last_event);
                audit.push(Applied::Command {
                    index: entry.index,
                    logged: Box::new(logged),
                    refused: result.as_ref().err().map(|refusal| refusal.code),
                    events: events.map(|(_, event)| event.message.clone()).collect(),
                });
            }
            let ticket = origin
                .ok()
                .filter(|(run, _)| *run == self.config.run)
                .map(|(_, ticket)| Ticket(ticket));
            if let Some(ticket) = ticket.filter(|ticket| self.proposals.remove(ticket).is_some()) {
                self.actions
                    .push_back(MetaAction::Answer(ticket, Answer::Applied(Box::new(result))));
            }
        }
        Ok(())
    }

    fn change_members(&mut self, command: &Command) -> Result<(), NodeError> {
        let mut change = ConfChange::default();
        match command {
            Command::AddMember(add) => {
                change.set_change_type(ConfChangeType::AddNode);
                change.node_id = add.id;
            }
            Command::RemoveMember(remove) => {
                change.set_change_type(ConfChangeType::RemoveNode);
                change.node_id = remove.id;
                self.removed |= remove.id == self.config.id;
            }
            _ => return Ok(()),
        }
        let conf_state = self.raw.apply_conf_change(&change)?;
        self.raw.mut_store().conf_state = conf_state;
        // The commit index must be durable. 1. One of two members is removed, and ends. 2. The other one crashes, and
        // forgets that this was committed. 3. It needs two votes for ever.
        Ok(self.log.flush()?)
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.snapshots.offered(message.to, self.ticks);
            }
            if let Some(bytes) = encode_message(&message) {
                self.actions.push_back(MetaAction::Send {
                    to: message.to,
                    message: bytes,
                });
            }
        }
    }

    /// Requests that have waited too long end.
    fn give_up(&mut self) {
        let ticks = self.ticks;
        let refusal = Refusal::new(
            Code::Timeout,
            "a majority of the metadata servers did not answer in time: are enough of them running?",
        );
        let late: Vec<Ticket> = self
            .proposals
            .iter()
            .filter(|(_, due)| **due <= ticks)
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in late {
            self.proposals.remove(&ticket);
            self.actions
                .push_back(MetaAction::Answer(ticket, Answer::Unknown(refusal.clone())));
        }
        while let Some(round) = self.reads.rounds.first_entry().filter(|round| round.get().0 <= ticks) {
            let (_, tickets) = round.remove();
            self.reads.count -= tickets.len();
            for ticket in tickets {
                self.actions
                    .push_back(MetaAction::Answer(ticket, Answer::Refused(refusal.clone())));
            }
        }
    }

    fn ask_for_reads(&mut self) {
        if self.reads.waiting.is_empty() {
            return;
        }
        let tickets = std::mem::take(&mut self.reads.waiting);
        self.reads.last_round += 1;
        let round = self.reads.last_round;
        self.reads.rounds.insert(round, (self.ticks + ANSWER_TICKS, tickets));
        let mut context = Vec::new();
        context.put_u64(self.config.run);
        context.put_u64(round);
        self.raw.read_index(context);
    }

    fn confirm_reads(&mut self, states: Vec<ReadState>) {
        for state in states {
            let mut context = Reader::new(&state.request_ctx);
            let Ok(round) = context.u64().and_then(|_| context.u64()) else {
                continue;
            };
            if let Some((_, tickets)) = self.reads.rounds.remove(&round) {
                self.reads.confirmed.push((state.index, tickets));
            }
        }
    }

    fn answer_reads(&mut self) {
        let applied = self.applied;
        let (now, later) = std::mem::take(&mut self.reads.confirmed)
            .into_iter()
            .partition(|(index, _)| *index <= applied);
        self.reads.confirmed = later;
        let now: Vec<(u64, Vec<Ticket>)> = now;
        for ticket in now.into_iter().flat_map(|(_, tickets)| tickets) {
            self.reads.count -= 1;
            self.actions.push_back(MetaAction::Answer(ticket, Answer::Readable));
        }
    }

    fn note_leader(&mut self) {
        let now = (self.raw.raft.leader_id, self.raw.raft.term);
        if now == self.leader {
            return;
        }
        let led = self.leader.0 == self.config.id;
        self.leader = now;
        self.actions.push_back(MetaAction::Leader { id: now.0, term: now.1 });
        if led {
            self.end_all(&not_leader());
        }
    }

    fn end_all(&mut self, refusal: &Refusal) {
        let lost = Refusal::new(
            Code::Timeout,
            "the leader changed while this was being done: look what came of it",
        );
        for (ticket, _) in std::mem::take(&mut self.proposals) {
            self.actions
                .push_back(MetaAction::Answer(ticket, Answer::Unknown(lost.clone())));
        }
        let reads = std::mem::take(&mut self.reads);
        self.reads.last_round = reads.last_round;
        let rounds = reads.rounds.into_values().chain(reads.confirmed);
        for ticket in reads.waiting.into_iter().chain(rounds.flat_map(|(_, tickets)| tickets)) {
            self.actions
                .push_back(MetaAction::Answer(ticket, Answer::Refused(refusal.clone())));
        }
    }
}

fn not_leader() -> Refusal {
    Refusal::new(Code::NotLeader, "this metadata server does not lead: ask the leader")
}

/// Raft's own log goes to `tracing`: what it calls information is noise to an operator.
fn logger() -> slog::Logger {
    struct ToTracing;

    impl slog::Drain for ToTracing {
        type Ok = ();
        type Err = slog::Never;

        fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
            match record.level() {
                slog::Level::Critical | slog::Level::Error => tracing::error!(target: "raft", "{}", record.msg()),
                slog::Level::Warning => tracing::warn!(target: "raft", "{}", record.msg()),
                _ => tracing::debug!(target: "raft", "{}", record.msg()),
            }
            Ok(())
        }
    }

    slog::Logger::root(ToTracing, slog::o!())
}
