//! `MetaNode`: one member of the metadata Raft group, as a state machine without its own clock, sockets or threads.

mod loss;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use cairn_api::Code;
use cairn_proto::codec::{Put, Reader};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;
use loss::LossTracker;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};
use raft::{RawNode, ReadState, Ready, StateRole};
use snapshots::SnapshotTracker;

use super::api::*;
use super::envelope::{Body, Envelope};
use super::inbound::LocalRaftState;
use super::storage::LogMirror;
use crate::limits::*;
use crate::log::LogStore;
use crate::state::codec::snapshot::check_level;
use crate::state::command::{ClusterCommand, Command, CommandError, Logged};
use crate::state::model::State;
use crate::state::{Outcome, Refusal};

/// One member of the metadata Raft group, without its own clock, sockets or threads.
///
/// The node owns the `raft::RawNode`, the log store `L`, the replicated `State`, and the proposals and reads in flight.
///
/// Inputs:
///
/// - [`step`](Self::step): a Raft message from another member;
/// - [`tick`](Self::tick): the current time, due at `poll_timeout`;
/// - [`propose`](Self::propose): a command to replicate;
/// - [`read_index`](Self::read_index): a request for a linearizable read.
///
/// Outputs are `MetaAction`s: send a message, complete a request, or report a leader change. Each request carries a
/// `Ticket` and gets exactly one `RequestOutcome`.
///
/// The owner first feeds any number of inputs. It then calls [`drive`](Self::drive) for as long as that returns true,
/// and drains [`poll_action`](Self::poll_action) after each call. Inputs that were fed together share one log flush.
/// The log store is called synchronously, within `drive` or when the next input is fed.
///
/// A proposal goes through these steps on the leader:
///
/// 1. `propose` encodes the command and hands it to Raft, tagged with the run id and the ticket.
/// 2. The first `drive` queues the append messages, so that the followers write in parallel with the leader.
/// 3. The next `drive` writes the entry to the local log and flushes it.
/// 4. `step` receives the followers' acknowledgements, and the entry commits once a majority has it.
/// 5. `drive` applies the command to the `State` and queues `RequestOutcome::Applied` for the ticket.
///
/// If leadership is lost or the request times out first, the result is `RequestOutcome::Unknown`. After a log store
/// error the node fails all requests in flight and stops permanently.
pub struct MetaNode<L> {
    config: NodeConfig,
    raw: RawNode<LogMirror>,
    log: L,
    state: State,
    applied: u64,
    audit: Option<Vec<AppliedChange>>,
    actions: VecDeque<MetaAction>,
    /// The Raft `Ready` that still has to be persisted. The messages that need not wait for durability are already
    /// queued.
    unpersisted: Option<Ready>,
    /// The fatal error that stopped the node, held until `drive` returns it.
    failure: Option<NodeError>,
    failed: bool,
    proposals: BTreeMap<Ticket, u64>,
    reads: PendingReads,
    ticks: u64,
    next_tick: Option<Time>,
    snapshots: SnapshotTracker,
    loss: LossTracker,
    leader: (u64, u64),
    removed: bool,
}

#[derive(Default)]
struct PendingReads {
    /// Linearizable reads requested since the last `drive`, not yet passed to Raft.
    waiting: Vec<Ticket>,
    /// `ReadIndex` rounds awaiting confirmation by a majority: round number to (deadline in ticks, reads).
    rounds: BTreeMap<u64, (u64, Vec<Ticket>)>,
    /// Reads confirmed by a majority, each batch with the log index that must be applied before it completes.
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
    /// Starts a member from the contents of `log`. With an empty log, the member waits to be added to the group.
    ///
    /// # Errors
    /// The log, or the state stored in it, is unusable.
    pub fn new(config: NodeConfig, mut log: L) -> Result<MetaNode<L>, NodeError> {
        let mut stored = log.load()?;
        let snapshot = &stored.snapshot;
        // A snapshot is durable immediately, but the preceding commit index only with the next flush, so a crash can
        // leave the snapshot ahead. Everything that it covers was applied, and is therefore committed.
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
        let mirror = LogMirror::new(stored, conf_state);
        let is_alone = mirror.conf_state.voters == [config.id];
        let raw = RawNode::new(&config.raft(applied), mirror, &logger())?;
        let mut node = MetaNode {
            audit: config.audit.then(|| vec![AppliedChange::Snapshot { index: applied }]),
            snapshots: SnapshotTracker::after(log.snapshot_bytes(), &state),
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
            reads: PendingReads::default(),
            ticks: 0,
            next_tick: None,
            loss: LossTracker::default(),
            leader: (0, 0),
            removed,
        };
        node.check_mark()?;
        if is_alone && !node.is_lost() {
            // The only voter need not wait for an election timeout.
            node.raw.campaign()?;
        }
        Ok(node)
    }

    /// Processes an encoded [`Envelope`] from another member. A malformed or inconsistent message does not reach Raft.
    ///
    /// # Errors
    /// The message was rejected; the `StepError` gives the reason.
    pub fn step(&mut self, bytes: &[u8]) -> Result<(), StepError> {
        self.step_envelope(Envelope::decode(bytes).map_err(StepError::Damaged)?, &mut None)
    }

    /// Validates a decoded message and passes it to Raft. Consumes `state` if the message carries a snapshot that this
    /// member needs.
    fn step_envelope(&mut self, envelope: Envelope, state: &mut Option<State>) -> Result<(), StepError> {
        let from = envelope.from;
        let to = envelope.to;
        if to != self.config.id || from == to || from == 0 {
            return Err(StepError::Misdirected { from, to });
        }
        self.finish_ready();
        if self.failed {
            return Ok(());
        }
        if self.is_of_other_incarnation(&envelope) {
            return Err(StepError::Contradiction(
                "it belongs to another incarnation of the cluster",
            ));
        }
        let opened = self.open_envelope(envelope).map_err(|error| self.fail(error));
        let Ok(Some(message)) = opened else { return Ok(()) };
        if let Some(reason) = LocalRaftState::of(&self.raw.raft).find_contradiction(&message) {
            return Err(StepError::Contradiction(reason));
        }
        self.prepare_install(&message, state)?;
        // Messages that Raft rejects here (a proposal, an unknown peer) need no response.
        let _ = self.raw.step(message);
        Ok(())
    }

    /// Advances the clock to `now` and runs the Raft ticks that are due. After a process stall only a few missed ticks
    /// are run, because the peers may have seemed unresponsive only because this process was not listening.
    pub fn tick(&mut self, now: Time) {
        self.finish_ready();
        let due = *self.next_tick.get_or_insert(now + self.config.tick);
        if now < due || self.failed {
            return;
        }
        let late = (now - due).as_nanos() / self.config.tick.as_nanos().max(1);
        for _ in 0..=u64::try_from(late).unwrap_or(u64::MAX).min(CATCH_UP_TICKS - 1) {
            self.tick_raft();
        }
        self.next_tick = Some(now + self.config.tick);
        self.retry_snapshots();
        self.expire_requests();
        self.expire_lost_peers();
        let advanced = self.advance_mark().map_err(NodeError::Log);
        if let Err(error) = advanced.and_then(|()| self.compact()) {
            self.fail(error);
        }
    }

    /// Returns the time at which [`tick`](Self::tick) must be called next, or `None` before the first tick.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.next_tick
    }

    /// Proposes a command that the leader itself issues, without a caller. `time_ms` is Unix time in milliseconds.
    /// Always completes with a [`RequestOutcome`].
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

    /// Like [`propose`](Self::propose), but takes a `Logged` command, which may name its caller.
    pub fn propose_logged(&mut self, ticket: Ticket, logged: Logged) {
        self.finish_ready();
        if let Err(outcome) = self.try_propose(ticket, &logged) {
            self.actions.push_back(MetaAction::Completed(ticket, outcome));
        }
    }

    /// Checks that the cluster's feature level, the format version that all its servers support, is high enough for
    /// `command`. This ensures that every metadata server can decode the command.
    ///
    /// # Errors
    /// `feature-level` if the level is too low.
    fn check_may_propose(&self, command: &Command) -> Result<(), Refusal> {
        if self.config.planted.is(Planted::EarlyCommand) {
            return Ok(());
        }
        self.state.check_may_propose(command)
    }

    fn try_propose(&mut self, ticket: Ticket, logged: &Logged) -> Result<(), RequestOutcome> {
        self.check_leader().map_err(RequestOutcome::Refused)?;
        let busy = || RequestOutcome::Refused(Refusal::new(Code::Busy, "the metadata server is overloaded: try again"));
        if self.proposals.len() >= PROPOSALS_MAX {
            return Err(busy());
        }
        self.check_may_propose(&logged.command)
            .map_err(RequestOutcome::Refused)?;
        let conf_change = self.conf_change(&logged.command)?;
        if conf_change.as_ref().is_some_and(|change| self.is_own_removal(change)) {
            // A leader never removes itself; only a follower can be removed at any time. Otherwise:
            //
            // 1. The leader of a two-member group commits its own removal.
            // 2. It exits, and its last message is lost.
            // 3. The remaining member still needs two votes.
            self.transfer_leadership();
            return Err(RequestOutcome::Refused(Refusal::new(
                Code::MemberChangePending,
                "this metadata server is the leader and must transfer leadership before it is removed: try again in \
                 a moment",
            )));
        }
        let bytes = logged.encode().map_err(|error| {
            RequestOutcome::Refused(Refusal::new(
                Code::InvalidArgument,
                format!("can't write the change to the Raft log: {error}"),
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
        self.proposals.insert(ticket, self.ticks + REQUEST_TIMEOUT_TICKS);
        Ok(())
    }

    fn is_own_removal(&self, change: &ConfChange) -> bool {
        change.get_change_type() == ConfChangeType::RemoveNode && change.node_id == self.config.id
    }

    /// Returns the Raft configuration change for a command that adds or removes a member, and `None` for other
    /// commands. `Err` holds the immediate response if the change is refused or already done.
    fn conf_change(&self, command: &Command) -> Result<Option<ConfChange>, RequestOutcome> {
        let refused = |refusal| RequestOutcome::Refused(refusal);
        let (id, kind, is_done) = match command {
            Command::Cluster(ClusterCommand::AddMember(add)) => {
                self.state.check_add_member(add).map_err(refused)?;
                (
                    add.id,
                    ConfChangeType::AddNode,
                    self.state.members().contains_key(&add.id),
                )
            }
            Command::Cluster(ClusterCommand::RemoveMember(remove)) => {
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
            return Err(RequestOutcome::Applied(Box::new(Ok(Outcome::Done))));
        }
        if self.raw.raft.has_pending_conf() {
            return Err(refused(Refusal::new(
                Code::MemberChangePending,
                "another membership change of the metadata servers is in progress: try again in a moment",
            )));
        }
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = id;
        Ok(Some(change))
    }

    /// Requests a linearizable read. After [`RequestOutcome::Readable`], the state includes everything that was
    /// committed at the time of this call. Always completes with a [`RequestOutcome`].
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
            .push_back(MetaAction::Completed(ticket, RequestOutcome::Refused(refusal)));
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
                "a newly elected leader is still taking over: try again",
            ));
        }
        Ok(())
    }

    /// If this member is the leader, transfers leadership to the most up-to-date active follower. Called before the
    /// member stops.
    pub fn transfer_leadership(&mut self) {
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

    /// Lets the member with the lowest id campaign during its first second without waiting for an election timeout, so
    /// that a starting cluster elects a leader quickly. This uses pre-votes, which members with a live leader ignore.
    pub fn campaign_early(&mut self) {
        self.finish_ready();
        let raft = &self.raw.raft;
        let is_first = self.state.members().keys().next() == Some(&self.config.id);
        let is_waiting = raft.leader_id == 0 && raft.state != StateRole::Candidate && !self.is_lost();
        if is_first && is_waiting && !self.failed && self.ticks < crate::limits::ELECTION_TICKS as u64 {
            // If Raft refuses, the normal election timeout still applies.
            let _ = self.raw.campaign();
        }
    }

    /// Notifies Raft that the transport could not reach member `id`.
    pub fn report_unreachable(&mut self, id: u64) {
        self.finish_ready();
        if !self.failed {
            self.raw.report_unreachable(id);
        }
    }

    /// Performs one step of pending Raft work. While this returns true, the caller must drain `poll_action` and call it
    /// again.
    ///
    /// # Errors
    /// The node has stopped permanently. Every pending request has been given a response.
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
        self.request_read_index();
        if !self.raw.has_ready() {
            return Ok(!self.actions.is_empty());
        }
        let mut ready = self.raw.ready();
        self.note_leader();
        // A leader may send before its own log is flushed, because it counts itself towards the quorum only once the
        // entries are durable.
        self.send(ready.take_messages());
        self.unpersisted = Some(ready);
        Ok(true)
    }

    /// Removes and returns the oldest queued action, if any.
    pub fn poll_action(&mut self) -> Option<MetaAction> {
        self.actions.pop_front()
    }

    /// Returns the audit records of everything applied since the last call. Empty unless [`NodeConfig::audit`] is set.
    pub fn take_applied(&mut self) -> Vec<AppliedChange> {
        self.audit.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the locally applied state. Reading it is linearizable only after [`RequestOutcome::Readable`].
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether this member believes that it is the leader and has applied everything committed in earlier
    /// terms.
    pub fn is_ready_leader(&self) -> bool {
        self.check_leader().is_ok() && self.raw.raft.apply_to_current_term()
    }

    /// Returns whether this member has been removed from the Raft group, and so has no more work to do.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// Returns the log store, for inspection.
    pub fn log(&self) -> &L {
        &self.log
    }

    /// Returns the log store mutably, for its statistics and for fault injection.
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.log
    }

    /// Consumes the node and returns its log store, including any unflushed writes.
    pub fn into_log(self) -> L {
        self.log
    }

    /// Returns the index of the last applied log entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns this member's Raft status: leader, term, log positions and peer progress.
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
            lost: self.lost_members(),
            losses_seen: Vec::from_iter(self.loss.seen.clone()),
        }
    }

    /// Persists and processes the pending Raft `Ready`, if any. Must be called before Raft is given any other input.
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
        self.fail_all_requests(&Refusal::new(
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
        if let Some(first) = entries.first() {
            self.lower_mark(self.raw.store().position(first.index - 1))?;
        }
        if !entries.is_empty() || hard_state.is_some() {
            self.log.write(&entries, hard_state.as_ref())?;
            let mirror = self.raw.mut_store();
            mirror.append(&entries);
            if let Some(hard_state) = hard_state {
                mirror.stored.hard_state = hard_state;
            }
        }
        if ready.must_sync() {
            // One flush covers all inputs fed since the previous flush.
            self.log.flush()?;
            self.advance_mark()?;
            // Without a durable mark, later damage to these entries would look like a torn write (rule RL1).
            self.log.sync_mark()?;
        }
        self.send(ready.take_persisted_messages());
        self.apply(ready.take_committed_entries())?;
        self.confirm_reads(ready.take_read_states());
        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            let mirror = self.raw.mut_store();
            mirror.stored.hard_state.commit = commit;
            let hard_state = mirror.stored.hard_state.clone();
            // The commit index is only a hint that speeds up the next start, so it can wait for the next flush.
            self.log.write(&[], Some(&hard_state))?;
        }
        self.send(light.take_messages());
        self.apply(light.take_committed_entries())?;
        self.raw.advance_apply();
        self.complete_reads();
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
                // A new leader's first entry is empty.
                continue;
            }
            let logged = Logged::decode(bytes).map_err(|error| NodeError::Command(entry.index, error))?;
            let level = logged.command.level();
            if level > self.config.level {
                // Every build can decode the test-only level, but must fail on it as an older program would.
                return Err(NodeError::Command(entry.index, CommandError::TooNew(level)));
            }
            let last_event = self.state.last_event();
            // A planted bug acts only while a command is applied, so that it makes no two states differ.
            self.state.plant(self.config.planted);
            let result = self.state.apply(&logged);
            self.state.plant(Planted::Nothing);
            // An old program stops here, before it can write a snapshot at a feature level that it does not support.
            check_level(self.config.level, self.state.feature_level())?;
            if result.is_ok() {
                self.change_members(&logged.command)?;
            }
            let is_routine = result.is_ok()
                && self.state.last_event() == last_event
                && self.state.is_command_of_round(&logged.command);
            if let Some(audit) = self.audit.as_mut().filter(|_| !is_routine) {
                let events = self.state.events_after(last_event);
                audit.push(AppliedChange::Command {
                    index: entry.index,
                    logged: Box::new(logged),
                    refused: result.as_ref().err().map(|refusal| refusal.code),
                    events: events.map(|(_, event)| event.message()).collect(),
                });
            }
            let ticket = origin
                .ok()
                .filter(|(run, _)| *run == self.config.run)
                .map(|(_, ticket)| Ticket(ticket));
            if let Some(ticket) = ticket.filter(|ticket| self.proposals.remove(ticket).is_some()) {
                self.actions
                    .push_back(MetaAction::Completed(ticket, RequestOutcome::Applied(Box::new(result))));
            }
        }
        Ok(())
    }

    fn change_members(&mut self, command: &Command) -> Result<(), NodeError> {
        let mut change = ConfChange::default();
        match command {
            Command::Cluster(ClusterCommand::AddMember(add)) => {
                change.set_change_type(ConfChangeType::AddNode);
                change.node_id = add.id;
            }
            Command::Cluster(ClusterCommand::RemoveMember(remove)) => {
                change.set_change_type(ConfChangeType::RemoveNode);
                change.node_id = remove.id;
                self.removed |= remove.id == self.config.id;
            }
            _ => return Ok(()),
        }
        let conf_state = self.raw.apply_conf_change(&change)?;
        self.raw.mut_store().conf_state = conf_state;
        // The commit index must be durable. Otherwise:
        //
        // 1. One of two members is removed and exits.
        // 2. The other member crashes and forgets that the removal was committed.
        // 3. It needs two votes forever.
        Ok(self.log.flush()?)
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.snapshots.record_offer(message.to, self.ticks);
            }
            let (to, matched) = (message.to, self.matched_by(&message));
            let message = Box::new(message);
            self.send_body(to, Body::Raft { matched, message });
        }
    }

    /// Fails the proposals and reads whose deadline has passed.
    fn expire_requests(&mut self) {
        let ticks = self.ticks;
        let refusal = Refusal::new(
            Code::Timeout,
            "timed out waiting for a majority of the metadata servers: check that enough of them are running",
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
                .push_back(MetaAction::Completed(ticket, RequestOutcome::Unknown(refusal.clone())));
        }
        while let Some(round) = self.reads.rounds.first_entry().filter(|round| round.get().0 <= ticks) {
            let (_, tickets) = round.remove();
            self.reads.count -= tickets.len();
            for ticket in tickets {
                self.actions
                    .push_back(MetaAction::Completed(ticket, RequestOutcome::Refused(refusal.clone())));
            }
        }
    }

    fn request_read_index(&mut self) {
        if self.reads.waiting.is_empty() {
            return;
        }
        let tickets = std::mem::take(&mut self.reads.waiting);
        self.reads.last_round += 1;
        let round = self.reads.last_round;
        self.reads
            .rounds
            .insert(round, (self.ticks + REQUEST_TIMEOUT_TICKS, tickets));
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

    fn complete_reads(&mut self) {
        let applied = self.applied;
        let (now, later) = std::mem::take(&mut self.reads.confirmed)
            .into_iter()
            .partition(|(index, _)| *index <= applied);
        self.reads.confirmed = later;
        let now: Vec<(u64, Vec<Ticket>)> = now;
        for ticket in now.into_iter().flat_map(|(_, tickets)| tickets) {
            self.reads.count -= 1;
            self.actions
                .push_back(MetaAction::Completed(ticket, RequestOutcome::Readable));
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
            self.fail_all_requests(&not_leader());
        }
    }

    fn fail_all_requests(&mut self, refusal: &Refusal) {
        let lost = Refusal::new(
            Code::Timeout,
            "the leader changed during the request, so its outcome is unknown: check whether the change was applied",
        );
        for (ticket, _) in std::mem::take(&mut self.proposals) {
            self.actions
                .push_back(MetaAction::Completed(ticket, RequestOutcome::Unknown(lost.clone())));
        }
        let reads = std::mem::take(&mut self.reads);
        self.reads.last_round = reads.last_round;
        let rounds = reads.rounds.into_values().chain(reads.confirmed);
        for ticket in reads.waiting.into_iter().chain(rounds.flat_map(|(_, tickets)| tickets)) {
            self.actions
                .push_back(MetaAction::Completed(ticket, RequestOutcome::Refused(refusal.clone())));
        }
    }
}

fn not_leader() -> Refusal {
    Refusal::new(
        Code::NotLeader,
        "this metadata server is not the leader: send the request to the leader",
    )
}

/// Returns a logger that forwards the Raft library's output to `tracing`. Info messages are noise to an operator, so
/// they are logged at debug level.
fn logger() -> slog::Logger {
    struct TracingDrain;

    impl slog::Drain for TracingDrain {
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

    slog::Logger::root(TracingDrain, slog::o!())
}
