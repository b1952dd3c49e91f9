//! Decides when a Raft member takes a snapshot and compacts its log, and installs snapshots from the leader.
//!
//! - A log entry is removed only when a durable snapshot covers it.
//! - A snapshot that Raft would install is passed to Raft only once its state has been fetched and decoded.

use std::collections::BTreeMap;

use cairn_proto::level::Level;
use raft::eraftpb::{Message, MessageType, Snapshot};
use raft::{ProgressState, Ready, SnapshotStatus, Storage as _};

use super::MetaNode;
use crate::limits::*;
use crate::log::LogStore;
use crate::log::mark::Position;
use crate::raft::envelope::{Body, Envelope};
use crate::raft::{AppliedChange, NodeError, StepError};
use crate::state::State;
use crate::state::codec::snapshot::check_level;

#[derive(Default)]
pub(super) struct SnapshotTracker {
    /// Size in bytes of the latest Raft snapshot.
    bytes: u64,
    /// Feature level (cluster-wide format version) of the most recently started Raft snapshot, or the cluster's initial
    /// level if there is none. A new snapshot is taken as soon as the cluster's level exceeds it.
    level: Level,
    /// While a snapshot is being written: the index up to which the log may be compacted once that snapshot is durable.
    writing: Option<u64>,
    /// Index up to which the log may be compacted now.
    droppable: u64,
    /// Tick at which a snapshot was last offered to each follower, by member id.
    sent: BTreeMap<u64, u64>,
    /// Raft tick until which a follower is assumed to be loading a snapshot. Until then the leader takes snapshots less
    /// often, so that it does not compact away the log entries that the follower needs next.
    loading_until: u64,
    /// Log index and decoded state of the snapshot that Raft is about to install.
    incoming: Option<(u64, State)>,
}

impl SnapshotTracker {
    pub(super) fn after(bytes: u64, state: &State) -> SnapshotTracker {
        SnapshotTracker {
            bytes,
            level: state.feature_level(),
            ..SnapshotTracker::default()
        }
    }

    pub(super) fn record_offer(&mut self, to: u64, tick: u64) {
        self.sent.insert(to, tick);
        self.loading_until = tick + 2 * SNAPSHOT_RETRY_TICKS;
    }
}

impl<L: LogStore> MetaNode<L> {
    /// Processes again a snapshot `offer` that was rejected with [`StepError::WithoutState`], now with the snapshot and
    /// state fetched from its sender. The fetched snapshot may be newer than the offered one.
    ///
    /// # Errors
    /// The message was rejected; the `StepError` gives the reason.
    pub fn step_snapshot(&mut self, offer: &[u8], snapshot: Snapshot, state: State) -> Result<(), StepError> {
        let mut envelope = Envelope::decode(offer).map_err(StepError::Damaged)?;
        let mut state = Some(state);
        if let Body::Raft { message, .. } = &mut envelope.body {
            message.set_snapshot(snapshot);
        }
        let result = self.step_envelope(envelope, &mut state);
        if let Some(unused) = state {
            self.log.release(unused);
        }
        result
    }

    /// If Raft will install the snapshot in `message`, keeps the snapshot's decoded metadata state until `install`
    /// needs it. The conditions mirror those of `Raft::restore`.
    pub(super) fn prepare_install(&mut self, message: &Message, state: &mut Option<State>) -> Result<(), StepError> {
        let raft = &self.raw.raft;
        let snapshot = message.get_snapshot();
        let metadata = snapshot.get_metadata();
        if message.get_msg_type() != MessageType::MsgSnapshot
            || message.term < raft.term
            || metadata.index < raft.raft_log.committed
            || raft.raft_log.match_term(metadata.index, metadata.term)
        {
            return Ok(());
        }
        if !metadata.get_conf_state().voters.contains(&self.config.id) {
            return Err(StepError::Contradiction(
                "its snapshot does not list this server as a member",
            ));
        }
        let state = match state.take() {
            Some(state) => state,
            None if snapshot.data.is_empty() => return Err(StepError::WithoutState),
            None => State::decode(&snapshot.data).map_err(StepError::Snapshot)?,
        };
        self.snapshots.incoming = Some((metadata.index, state));
        Ok(())
    }

    pub(super) fn install(&mut self, snapshot: Snapshot, ready: &Ready) -> Result<(), NodeError> {
        let index = snapshot.get_metadata().index;
        let (prepared, state) = self.snapshots.incoming.take().expect("the snapshot was prepared");
        assert_eq!(prepared, index, "the state of another snapshot");
        check_level(self.config.level, state.feature_level())?;
        let mut hard_state = ready
            .hs()
            .cloned()
            .unwrap_or_else(|| self.raw.store().stored.hard_state.clone());
        hard_state.commit = hard_state.commit.max(index);
        let term = snapshot.get_metadata().term;
        self.lower_mark(Position { term, index })?;
        self.log.install_snapshot(&snapshot, &hard_state)?;
        let mirror = self.raw.mut_store();
        mirror.install(snapshot);
        mirror.stored.hard_state = hard_state;
        self.snapshots = SnapshotTracker::after(self.log.snapshot_bytes(), &state);
        self.log.release(std::mem::replace(&mut self.state, state));
        self.applied = index;
        if let Some(audit) = &mut self.audit {
            audit.push(AppliedChange::Snapshot { index });
        }
        Ok(())
    }

    /// Performs one bounded step of log compaction: starts a snapshot if one is due, polls it, and removes a batch of
    /// covered entries.
    pub(super) fn compact(&mut self) -> Result<(), NodeError> {
        if self.snapshots.writing.is_none() {
            self.begin_snapshot_if_due()?;
        }
        if let Some(snapshot) = self.log.poll_snapshot()? {
            self.raw.mut_store().stored.snapshot = snapshot;
            self.snapshots.droppable = self.snapshots.writing.take().expect("the snapshot was begun");
            self.snapshots.bytes = self.log.snapshot_bytes();
        }
        let dropped = self.raw.store().stored.truncated.0;
        let index = self.snapshots.droppable.min(dropped + COMPACTION_ENTRIES_MAX);
        if index > dropped {
            let term = self.raw.store().term(index)?;
            self.log.compact(index, term)?;
            self.raw.mut_store().compact(index, term);
        }
        Ok(())
    }

    fn begin_snapshot_if_due(&mut self) -> Result<(), NodeError> {
        let mirror = self.raw.store();
        let last = mirror.stored.snapshot.get_metadata();
        let scale = 1 + self.snapshots.bytes / SNAPSHOT_SCALE_BYTES;
        // Take snapshots less often while a follower is loading one. Otherwise:
        //
        // 1. A follower spends a minute loading a snapshot.
        // 2. The leader takes the next one and removes the entries between the two.
        // 3. The follower needs another snapshot, and so on forever.
        let interval = match self.ticks < self.snapshots.loading_until {
            true => scale * SNAPSHOT_DELAY_FACTOR,
            false => scale,
        };
        let since = self.applied - last.index;
        let is_long = since >= self.config.snapshot_entries.saturating_mul(interval);
        let is_large =
            mirror.bytes() > SNAPSHOT_BYTES * interval && mirror.stored.truncated.0 >= self.snapshots.droppable;
        let has_new_member = mirror
            .conf_state
            .voters
            .iter()
            .any(|id| !last.get_conf_state().voters.contains(id));
        let has_other_members = has_new_member || mirror.conf_state.voters.len() != last.get_conf_state().voters.len();
        if self.snapshots.level < Level::FIRST {
            self.snapshots.level = self.state.feature_level();
        }
        // Snapshot as soon as the feature level rises: the old program must refuse this directory, and the next release
        // cannot read the old snapshot.
        let is_raised = self.state.feature_level() > self.snapshots.level;
        if since == 0 || !(is_long || is_large || has_other_members || is_raised) {
            return Ok(());
        }
        self.snapshots.level = self.state.feature_level();
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (self.applied, mirror.term(self.applied)?);
        metadata.set_conf_state(mirror.conf_state.clone());
        let mut kept = self.config.retained_entries * scale;
        if is_large {
            kept = kept.min(since / 4);
        }
        self.snapshots.writing = Some(self.applied.saturating_sub(kept));
        Ok(self.log.begin_snapshot(snapshot, &self.state)?)
    }

    /// Offers a snapshot again to followers that have not responded in time. Raft sends such a follower nothing else
    /// until it responds, so a lost offer or response would stall it.
    pub(super) fn retry_snapshots(&mut self) {
        let ticks = self.ticks;
        let due = self
            .snapshots
            .sent
            .iter()
            .filter(|(_, sent)| ticks - **sent >= SNAPSHOT_RETRY_TICKS);
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        for id in due {
            self.snapshots.sent.remove(&id);
            let progress = self.raw.raft.prs().get(id);
            if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                self.raw.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
    }
}
