//! Validates incoming Raft messages. The Raft library trusts its peers and their logs, and panics when a message
//! contradicts the local log. Without these checks, one bad message sent to every member would crash all metadata
//! servers.

use raft::eraftpb::{Message, MessageType};
use raft::{Raft, StateRole, Storage};

/// The parts of this member's Raft state that incoming messages are validated against.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LocalRaftState {
    /// The current Raft term.
    term: u64,
    /// Index and term of the last entry known to be committed.
    committed: (u64, u64),
    /// Index of the last entry in the local log.
    last: u64,
    /// Whether this member is the leader. Acknowledgements are validated only then: a former leader may have lost
    /// entries that it sent before a restart, and it ignores the responses anyway.
    is_leader: bool,
}

impl LocalRaftState {
    pub(super) fn of<S: Storage>(raft: &Raft<S>) -> LocalRaftState {
        let committed = raft.raft_log.committed;
        LocalRaftState {
            term: raft.term,
            committed: (committed, raft.raft_log.term(committed).unwrap_or(0)),
            last: raft.raft_log.last_index(),
            is_leader: raft.state == StateRole::Leader,
        }
    }

    /// Returns a description of how `message` contradicts the local state, or `None` if it is consistent or Raft would
    /// ignore it.
    ///
    /// A leader has every committed entry, and a follower acknowledges only entries that the leader has sent. So no
    /// correct member sends a message that fails these checks.
    pub(super) fn find_contradiction(&self, message: &Message) -> Option<&'static str> {
        // Only a forwarded read request has term 0. Raft treats other messages with term 0 as local, and validates them
        // less.
        if (message.term == 0) != (message.get_msg_type() == MessageType::MsgReadIndex) {
            return Some("its term is invalid");
        }
        if message.term < self.term && message.term != 0 {
            // Raft ignores the contents of a message from an older term.
            return None;
        }
        match message.get_msg_type() {
            MessageType::MsgAppend => self.entries_contradiction(message),
            MessageType::MsgHeartbeat => {
                (message.commit > self.last).then_some("it commits entries that this server does not have")
            }
            MessageType::MsgSnapshot => self.snapshot_contradiction(message),
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                (self.is_leader && message.term == self.term && message.index.max(message.reject_hint) > self.last)
                    .then_some("it acknowledges entries that were never sent")
            }
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
                (message.entries.len() != 1).then_some("it is a read-index message without a request number")
            }
            _ => None,
        }
    }

    fn entries_contradiction(&self, message: &Message) -> Option<&'static str> {
        let terms = || message.entries.iter().map(|entry| entry.term);
        let first = message.entries.first().map(|entry| entry.index);
        if first.is_some_and(|first| Some(first) != message.index.checked_add(1)) {
            return Some("its entries do not start at the stated index");
        }
        if !std::iter::once(message.log_term).chain(terms()).is_sorted() || terms().any(|term| term > message.term) {
            return Some("the terms of its entries are out of order");
        }
        // Raft responds to an append that starts before the commit index without inspecting it.
        let begins_later = message.index >= self.committed.0;
        (begins_later && self.contradicts_committed(message.index, message.log_term))
            .then_some("it conflicts with committed entries")
    }

    fn snapshot_contradiction(&self, message: &Message) -> Option<&'static str> {
        let metadata = message.get_snapshot().get_metadata();
        let mut voters = metadata.get_conf_state().voters.clone();
        voters.sort_unstable();
        if metadata.index == 0 || voters.is_empty() || voters.windows(2).any(|pair| pair[0] == pair[1]) {
            return Some("its snapshot has an invalid index or member list");
        }
        let begins_later = metadata.index >= self.committed.0;
        (metadata.term > message.term || begins_later && self.contradicts_committed(metadata.index, metadata.term))
            .then_some("its snapshot conflicts with committed entries")
    }

    /// Returns whether it is impossible for the entry at `index`, which is at or after the commit index, to have the
    /// term `term`.
    fn contradicts_committed(&self, index: u64, term: u64) -> bool {
        let (committed, committed_term) = self.committed;
        term < committed_term || index == committed && term != committed_term
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    const OWN: LocalRaftState = LocalRaftState {
        term: 7,
        committed: (20, 5),
        last: 23,
        is_leader: true,
    };

    fn append(place: (u64, u64), entries: &[(u64, u64)]) -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        (message.term, message.index, message.log_term) = (7, place.0, place.1);
        for (index, term) in entries {
            let mut entry = Entry::default();
            (entry.index, entry.term) = (*index, *term);
            message.mut_entries().push(entry);
        }
        message
    }

    #[test]
    fn append_that_contradicts_committed_log_is_detected() {
        for fine in [
            append((20, 5), &[(21, 5), (22, 7)]),
            append((23, 6), &[]),
            append((30, 7), &[(31, 7)]),
            // Before the last committed entry: answered, and not looked at.
            append((3, 1), &[(4, 1)]),
        ] {
            assert_eq!(OWN.find_contradiction(&fine), None, "{fine:?}");
        }
        for wrong in [
            // Rewrites a committed entry.
            append((20, 5), &[(20, 6)]),
            append((20, 6), &[(21, 7)]),
            append((22, 4), &[(23, 7)]),
            append((20, 5), &[(21, 8)]),
            append((20, 5), &[(21, 7), (22, 6)]),
            append((u64::MAX, 7), &[(1, 7)]),
        ] {
            assert!(OWN.find_contradiction(&wrong).is_some(), "{wrong:?}");
        }
        let mut old = append((20, 5), &[(20, 6)]);
        old.term = 6;
        assert_eq!(OWN.find_contradiction(&old), None, "Raft ignores an old term");
    }

    #[test]
    fn members_can_acknowledge_only_existing_entries() {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppendResponse);
        (message.term, message.index) = (7, 23);
        assert_eq!(OWN.find_contradiction(&message), None);
        message.reject_hint = u64::MAX;
        assert!(OWN.find_contradiction(&message).is_some());
        (message.index, message.reject_hint) = (24, 0);
        assert_eq!(
            LocalRaftState {
                is_leader: false,
                ..OWN
            }
            .find_contradiction(&message),
            None
        );
        assert!(OWN.find_contradiction(&message).is_some());
    }
}
