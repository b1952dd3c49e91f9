//! Notices that this member's disk has lost log entries or a vote, and keeps the member from doing harm until it has
//! them back (rules RL1 to RL7 in `meta/DESIGN.md`).
//!
//! Raft assumes that a member never forgets what it has acknowledged. A member that has forgotten goes through these
//! steps. Each is recorded in its [`Mark`], so a restart skips none.
//!
//! 1. *Lost.* Its mark or a peer shows that it had got further. It ignores Raft's messages, and queries the others.
//! 2. *Refilling.* Their reports give a term and a log position beyond which it can't have promised anything. It
//!    follows a leader again, but does not campaign, and votes only for a log that reaches that position.
//! 3. *Intact.* Its own log has reached that position.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::planted::Planted;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::MetaNode;
use crate::limits::*;
use crate::log::mark::{Mark, Position, Reached, Standing};
use crate::log::{LogError, LogStore};
use crate::raft::envelope::{Body, Envelope, Query, Report};
use crate::raft::{MetaAction, NodeError};

#[derive(Default)]
pub(super) struct LossTracker {
    /// The current mark. Its progress table may be ahead of the one in the log store.
    mark: Mark,
    /// Tick at which this member became lost.
    lost_at: u64,
    /// The latest report of each member since then.
    reports: BTreeMap<u64, Report>,
    /// The other members whose latest message said that they have lost state, with the tick of that message.
    lost_peers: BTreeMap<u64, u64>,
    /// See [`MetaStatus::losses_seen`](crate::raft::MetaStatus::losses_seen).
    pub(super) seen: BTreeMap<u64, u64>,
}

impl<L: LogStore> MetaNode<L> {
    /// Whether this member has lost state, and has not caught up yet.
    pub fn is_lost(&self) -> bool {
        self.loss.mark.standing != Standing::Intact
    }

    /// Checks that the member can take part in its group, now or after it has caught up.
    ///
    /// # Errors
    /// It has lost state, and knows no other member that could restore it.
    pub fn check_recoverable(&self) -> Result<(), NodeError> {
        match self.is_lost() && self.known_peers().is_empty() {
            true => Err(NodeError::LostAlone),
            false => Ok(()),
        }
    }

    /// Returns the members that are known to be lost, in ascending order.
    pub(super) fn lost_members(&self) -> Vec<u64> {
        let mut ids = Vec::from_iter(self.loss.lost_peers.keys().copied());
        ids.extend(self.is_lost().then_some(self.config.id));
        ids.sort_unstable();
        ids
    }

    /// Compares the loaded log with the stored mark (rule RL1). Called once, before the member sends anything.
    pub(super) fn check_mark(&mut self) -> Result<(), NodeError> {
        let mark = self.log.mark().clone();
        let mirror = self.raw.store();
        let (hard_state, last) = (&mirror.stored.hard_state, mirror.last_position());
        let has_lost_vote = (hard_state.term, hard_state.vote != 0) < (mark.term, mark.vote != 0);
        let evidence = match mark.standing {
            Standing::Lost => Some("that was found before this start".to_string()),
            _ if self.config.planted.is(Planted::LogMarkIgnored) => None,
            _ if has_lost_vote => Some(format!("its vote of term {} is missing", mark.term)),
            _ if last < mark.last => Some(format!(
                "its log ends at entry {} of term {}, but had reached entry {} of term {}",
                last.index, last.term, mark.last.index, mark.last.term
            )),
            _ => None,
        };
        self.loss.mark = mark;
        self.forget_former_members();
        evidence.map_or(Ok(()), |evidence| self.become_lost(&evidence))
    }

    /// Brings the stored mark up to date. All entries and the vote must be durable (rule RL2).
    pub(super) fn advance_mark(&mut self) -> Result<(), LogError> {
        self.record_own_progress();
        self.forget_former_members();
        let (mirror, mark) = (self.raw.store(), &mut self.loss.mark);
        (mark.term, mark.vote) = (mirror.stored.hard_state.term, mirror.stored.hard_state.vote);
        mark.last = mirror.last_position();
        if matches!(mark.standing, Standing::Refilling(floor) if mark.last >= floor) {
            mark.standing = Standing::Intact;
            tracing::warn!("this metadata server has regained the state that it had lost, and votes again");
        }
        if mark == self.log.mark() {
            return Ok(());
        }
        self.log.write_mark(mark)
    }

    /// Durably lowers the mark to `kept`, before a leader's entries or snapshot replace the log after it (rule RL2).
    pub(super) fn lower_mark(&mut self, kept: Position) -> Result<(), LogError> {
        if kept >= self.loss.mark.last || self.config.planted.is(Planted::LogMarkNotLowered) {
            return Ok(());
        }
        self.loss.mark.last = kept;
        self.log.write_mark(&self.loss.mark)?;
        self.log.sync_mark()
    }

    fn set_standing(&mut self, standing: Standing) -> Result<(), LogError> {
        self.loss.mark.standing = standing;
        self.advance_mark()?;
        self.log.sync_mark()
    }

    fn record_own_progress(&mut self) {
        let hard_state = &self.raw.store().stored.hard_state;
        let reached = Reached {
            term: hard_state.term,
            commit: hard_state.commit,
        };
        let mark = &mut self.loss.mark;
        mark.progress.raise(self.config.id, reached);
        mark.incarnation = mark.incarnation.max(self.state.incarnation());
    }

    fn forget_former_members(&mut self) {
        self.loss.mark.progress.0.retain(|id, _| !self.state.was_member(*id));
    }

    /// Returns the other members that this one has heard of. Its own list of voters may be old, or empty.
    fn known_peers(&self) -> BTreeSet<u64> {
        let reported = self.loss.reports.values().flat_map(|report| &report.voters);
        let voters = self.raw.store().conf_state.voters.iter();
        let all = voters.chain(self.loss.mark.progress.0.keys()).chain(reported);
        all.copied().filter(|id| *id != self.config.id).collect()
    }

    /// Queues `body` for member `to`. The log and vote in the mirror must be durable.
    pub(super) fn send_body(&mut self, to: u64, body: Body) {
        self.record_own_progress();
        let envelope = Envelope {
            to,
            from: self.config.id,
            incarnation: self.loss.mark.incarnation,
            is_lost: self.is_lost(),
            progress: self.loss.mark.progress.clone(),
            body,
        };
        if let Some(message) = envelope.encode() {
            self.actions.push_back(MetaAction::Send { to, message });
        }
    }

    /// Returns the last entry that the recipient of `message` has acknowledged to this leader in the message's term.
    pub(super) fn matched_by(&self, message: &Message) -> Position {
        let raft = &self.raw.raft;
        let is_leader = raft.state == StateRole::Leader && message.term == raft.term;
        let progress = raft.prs().get(message.to).filter(|_| is_leader);
        progress.map_or(Position::default(), |progress| Position {
            term: raft.raft_log.term(progress.matched).unwrap_or(0),
            index: progress.matched,
        })
    }

    /// Whether `envelope` is about the log of another incarnation of the cluster. The transport can't tell that if the
    /// sender or this member has lost its snapshot. Member ids recur after a recovery, so the evidence would be false.
    pub(super) fn is_of_other_incarnation(&self, envelope: &Envelope) -> bool {
        let both = [self.loss.mark.incarnation, envelope.incarnation];
        both[0] != both[1] && !both.contains(&Default::default())
    }

    /// Handles all of `envelope` that concerns lost state. Returns its Raft message, if Raft may see that.
    pub(super) fn open_envelope(&mut self, envelope: Envelope) -> Result<Option<Message>, NodeError> {
        let from = envelope.from;
        self.record_progress(&envelope);
        if self.loss.mark.standing != Standing::Lost
            && let Some(evidence) = self.find_loss(&envelope)
        {
            self.become_lost(&evidence)?;
            if self.raw.store().conf_state.voters == [self.config.id] {
                // A copy from before the other members were added has led a group of its own, so its log has diverged.
                return Err(NodeError::LostAlone);
            }
        }
        match envelope.body {
            Body::Query(query) => self.handle_query(from, query),
            Body::Report(report) => self.handle_report(from, report)?,
            Body::Raft { matched, message } => return Ok(self.may_step(matched, &message).then_some(*message)),
        }
        Ok(None)
    }

    fn record_progress(&mut self, envelope: &Envelope) {
        let voters = &self.raw.store().conf_state.voters;
        for (id, reached) in &envelope.progress.0 {
            if *id == self.config.id || voters.contains(id) {
                self.loss.mark.progress.raise(*id, *reached);
            }
        }
        if !envelope.is_lost || !voters.contains(&envelope.from) {
            self.loss.lost_peers.remove(&envelope.from);
        } else if self.loss.lost_peers.insert(envelope.from, self.ticks).is_none() {
            self.loss.seen.insert(envelope.from, self.applied);
        }
        // The lost member may be the next leader itself.
        if self.is_lost() {
            self.loss.seen.entry(self.config.id).or_insert(self.applied);
        }
    }

    /// Describes how `envelope` proves a loss that this member does not know of yet (rule RL3).
    fn find_loss(&self, envelope: &Envelope) -> Option<String> {
        if self.config.planted.is(Planted::PeerEvidenceIgnored) {
            return None;
        }
        let raft = &self.raw.raft;
        let floor = match self.loss.mark.standing {
            Standing::Refilling(floor) => floor,
            _ => Position::default(),
        };
        let last = raft.raft_log.last_index();
        let (from, known) = (envelope.from, envelope.progress.of(self.config.id));
        if known.term > raft.term || known.commit > last.max(floor.index) {
            return Some(format!(
                "it has term {} and entries up to {last}, but server {from} knows that it had term {} and entry {}",
                raft.term, known.term, known.commit
            ));
        }
        match &envelope.body {
            Body::Raft { matched, message } if *matched > floor && self.lacks(*matched, message) => Some(format!(
                "it lacks entry {}, which it had acknowledged to server {from}",
                matched.index
            )),
            _ => None,
        }
    }

    /// Whether the sender of `message` may be the leader, and counts on an entry `matched` that this member lacks.
    fn lacks(&self, matched: Position, message: &Message) -> bool {
        let log = &self.raw.raft.raft_log;
        let has_entry = match matched.term {
            _ if matched.index <= log.committed => true,
            0 => matched.index <= log.last_index(),
            term => log.match_term(matched.index, term),
        };
        // A later leader may have replaced the entry.
        !has_entry && message.term >= self.raw.raft.term
    }

    fn become_lost(&mut self, evidence: &str) -> Result<(), NodeError> {
        tracing::error!(
            "this metadata server has lost part of its Raft log or its vote: {evidence}. Its disk is faulty, or its \
             directory was restored from a copy. It does not vote until it has caught up with the other servers"
        );
        let raft = &mut self.raw.raft;
        raft.become_follower(raft.term, 0);
        // A vote that was granted since the last flush has not been sent yet.
        raft.msgs.clear();
        self.loss.lost_at = self.ticks;
        self.loss.reports.clear();
        self.set_standing(Standing::Lost)?;
        self.query_all();
        Ok(())
    }

    /// Whether Raft may process `message` (rules RL4 and RL6).
    fn may_step(&mut self, matched: Position, message: &Message) -> bool {
        let floor = match self.loss.mark.standing {
            Standing::Intact => return true,
            Standing::Lost if self.config.planted.is(Planted::LostMemberVotes) => return true,
            Standing::Refilling(floor) if !self.lacks(matched, message) => floor,
            // The query also makes a leader forget what this member had acknowledged.
            Standing::Lost | Standing::Refilling(_) => {
                self.query(message.from);
                return false;
            }
        };
        match message.get_msg_type() {
            _ if self.config.planted.is(Planted::RefillingMemberVotes) => true,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                (message.log_term, message.index) >= (floor.term, floor.index)
            }
            MessageType::MsgTimeoutNow => false,
            _ => true,
        }
    }

    /// Runs one tick of Raft. A member that has lost state notices that its leader is silent, but never campaigns.
    pub(super) fn tick_raft(&mut self) {
        self.ticks += 1;
        if !self.is_lost() {
            self.raw.tick();
            return;
        }
        let raft = &mut self.raw.raft;
        raft.election_elapsed += 1;
        if raft.election_elapsed >= ELECTION_TICKS {
            raft.become_follower(raft.term, 0);
        }
        let waited = self.ticks - self.loss.lost_at;
        if self.loss.mark.standing == Standing::Lost && waited.is_multiple_of(QUERY_TICKS) {
            self.query_all();
        }
        if waited.is_multiple_of(LOST_WARNING_TICKS) {
            tracing::error!(
                "this metadata server has lost part of its Raft log or its vote, and waits to catch up: start all \
                 other metadata servers. If a majority has lost its data, run `cairn meta recover`"
            );
        }
    }

    /// Forgets that a member was lost once it has fallen silent: it then counts as down.
    pub(super) fn expire_lost_peers(&mut self) {
        let ticks = self.ticks;
        self.loss.lost_peers.retain(|_, seen| ticks - *seen < LOST_PEER_TICKS);
    }

    fn query_all(&mut self) {
        self.known_peers().into_iter().for_each(|id| self.query(id));
    }

    fn query(&mut self, id: u64) {
        let (run, tick) = (self.config.run, self.ticks);
        self.send_body(id, Body::Query(Query { run, tick }));
    }

    fn handle_query(&mut self, from: u64, query: Query) {
        let last = self.raw.store().last_position();
        let last = match self.loss.mark.standing {
            Standing::Intact => last,
            Standing::Refilling(floor) => floor,
            Standing::Lost => return,
        };
        let raft = &mut self.raw.raft;
        let is_leader = raft.state == StateRole::Leader;
        let next_index = raft.raft_log.last_index() + 1;
        if let Some(progress) = raft.mut_prs().get_mut(from)
            && is_leader
            && progress.matched > 0
            && !self.config.planted.is(Planted::LostProgressKept)
        {
            // Rule RL7. Raft never sends entries again that a follower has acknowledged.
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next_index;
        }
        let report = Report {
            query,
            term: raft.term,
            last,
            is_leader,
            applied: self.applied,
            voters: self.raw.store().conf_state.voters.clone(),
        };
        self.send_body(from, Body::Report(report));
    }

    fn handle_report(&mut self, from: u64, report: Report) -> Result<(), NodeError> {
        let is_recent = report.query.run == self.config.run && report.query.tick >= self.loss.lost_at;
        let has_room = self.loss.reports.len() < PLACES_MAX || self.loss.reports.contains_key(&from);
        if self.loss.mark.standing != Standing::Lost || !is_recent || !has_room {
            return Ok(());
        }
        self.loss.reports.insert(from, report);
        let reports = self.loss.reports.values();
        let term = reports.clone().map(|report| report.term).max().unwrap_or(0);
        let floor = reports.map(|report| report.last).max().unwrap_or_default();
        let known = self.loss.mark.progress.of(self.config.id);
        // If no report has an entry that this member knew to be committed, the others have lost state too.
        if !self.has_enough_reports(term) || floor.index < known.commit {
            return Ok(());
        }
        self.skip_to_term(term.max(known.term))?;
        Ok(self.set_standing(Standing::Refilling(floor))?)
    }

    /// Whether the reports cover every vote and acknowledgement that this member may have forgotten (rule RL5).
    /// `term` is the highest reported term.
    fn has_enough_reports(&self, term: u64) -> bool {
        let reports = &self.loss.reports;
        let newest = reports.values().max_by_key(|report| report.applied);
        let voters = match newest.filter(|report| report.applied > self.applied) {
            Some(report) => &report.voters,
            None => &self.raw.store().conf_state.voters,
        };
        let others = || voters.iter().filter(|id| **id != self.config.id);
        if others().all(|id| reports.contains_key(id)) || self.config.planted.is(Planted::OneReportSuffices) {
            return !voters.is_empty();
        }
        // A silent member may be a candidate that has this member's vote, so its election must have timed out.
        let late = others().filter_map(|id| reports.get(id));
        let mut late = late.filter(|report| report.query.tick >= self.loss.lost_at + ELECTION_OVER_TICKS);
        let quorum = voters.len() / 2 + 1;
        late.clone().count() + quorum > voters.len() && late.any(|report| report.is_leader && report.term == term)
    }

    /// Durably moves to `term`, unless this member is beyond it, and gives up the vote of its current term: the member
    /// may have cast it already (rule RL5).
    fn skip_to_term(&mut self, term: u64) -> Result<(), LogError> {
        let raft = &mut self.raw.raft;
        raft.become_follower(term.max(raft.term), 0);
        if raft.vote == 0 && !self.config.planted.is(Planted::LostVoteCastAgain) {
            raft.vote = raft.id;
        }
        let (term, vote) = (raft.term, raft.vote);
        let hard_state = &mut self.raw.mut_store().stored.hard_state;
        (hard_state.term, hard_state.vote) = (term, vote);
        self.log.write(&[], Some(hard_state))?;
        self.log.flush()
    }
}
