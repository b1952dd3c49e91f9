//! The leader's record of the other metadata servers, from their Raft messages: whether they are up, their
//! addresses, clocks and versions.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::DiskSpace;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;
use cairn_trust::RootStep;

use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{MEMBER_SILENCE_MS, READY_ENTRIES};
use crate::state::Refusal;
use crate::state::cluster::upgrade::Program;
use crate::state::command::{Command, NoteMemberLoss};
use crate::state::model::State;
use crate::state::nodes::devices::is_address;

/// The sender's address, clock and version, which accompany each Raft message.
#[derive(Clone, Debug, Default)]
pub struct MemberInfo {
    /// Address at which other processes reach the server.
    pub address: String,
    /// Random id of the server's data directory. A new id means that the server has lost its log.
    pub directory: u64,
    /// The server's wall clock, as Unix time in milliseconds.
    pub unix_ms: u64,
    /// Host name, version and feature level of the server's process.
    pub program: Program,
    /// The step of a root key rotation that the server has reached.
    pub root_step: RootStep,
    /// Distinguishes a restart of the server from a twin: see `cairn_api::instance`. 0 if unknown.
    pub instance_id: u64,
    /// Name of the credential that the server runs with; empty if unknown.
    pub credential: String,
}

/// Information from the latest Raft message of another metadata server.
#[derive(Clone, Debug)]
pub(crate) struct SeenMember {
    pub(crate) address: String,
    pub(crate) directory: u64,
    pub(crate) last_seen: Time,
    /// The server's wall clock at the time `last_seen`, as Unix time in milliseconds.
    pub(crate) unix_ms: u64,
    pub(crate) program: Program,
    pub(crate) instance_id: u64,
    pub(crate) credential: String,
}

impl Leader {
    /// Records that metadata server `from` has sent a Raft message. Followers record this too, since they need the
    /// other servers' clocks.
    pub fn handle_member_message(&mut self, from: u64, info: MemberInfo, now: Time) {
        let MemberInfo {
            address,
            directory,
            unix_ms,
            program,
            root_step,
            instance_id,
            credential,
        } = info;
        if self.config.planted.is(Planted::WrongClockRemembered)
            && let Some(seen) = self.members.get_mut(&from)
        {
            seen.unix_ms += now.saturating_since(seen.last_seen).as_millis() as u64;
            seen.last_seen = now;
            return;
        }
        self.record_root_step(from, root_step);
        self.members.insert(
            from,
            SeenMember {
                address,
                directory,
                last_seen: now,
                unix_ms,
                program,
                instance_id,
                credential,
            },
        );
    }

    /// Records the state of the file system of metadata server `id`, which may be this server. `None` means unknown.
    pub fn record_disk_space(&mut self, id: u64, space: Option<DiskSpace>) {
        match space {
            Some(space) => self.disk_spaces.insert(id, space),
            None => self.disk_spaces.remove(&id),
        };
    }

    pub(crate) fn disk_space(&self, id: u64) -> Option<&DiskSpace> {
        self.disk_spaces.get(&id)
    }

    /// Returns the version of Cairn that metadata server `id` last reported.
    pub(crate) fn member_version(&self, id: u64) -> Option<&str> {
        Some(&self.members.get(&id)?.program.version)
    }

    /// Returns the addresses of all metadata servers. The address that a live member advertises takes precedence over
    /// the replicated state.
    ///
    /// *Why:* 1. All servers get new addresses. 2. The new leader responds to a node before it has corrected the
    /// state. 3. The node writes the old addresses back into its credential file, and commands on its host reach no
    /// server.
    pub(crate) fn addresses(&self, state: &State, own_id: u64, now: Time) -> Vec<String> {
        let advertised = |id: u64| match id == own_id {
            true => Some(&self.config.address),
            false => self
                .members
                .get(&id)
                .filter(|_| self.is_member_alive(id, now))
                .map(|seen| &seen.address),
        };
        let members = state.members().iter();
        members
            .map(|(id, member)| {
                advertised(*id)
                    .filter(|address| is_address(address))
                    .unwrap_or(&member.address)
                    .clone()
            })
            .collect()
    }

    pub(crate) fn is_member_alive(&self, id: u64, now: Time) -> bool {
        let last_seen = self.members.get(&id).map(|seen| seen.last_seen);
        last_seen.is_some_and(|last_seen| now.saturating_since(last_seen) < Duration::from_millis(MEMBER_SILENCE_MS))
    }

    /// Whether this server has been the leader long enough to have received a message from every running metadata
    /// server.
    pub(crate) fn knows_members(&self, now: Time) -> bool {
        now.saturating_since(self.term.observations.leader_since) >= Duration::from_millis(MEMBER_SILENCE_MS)
    }

    /// Returns a command that records a server's new address or data directory, if the replicated state is out of date.
    pub(super) fn due_member_update(&self, cx: &Context<'_>) -> Option<Command> {
        cx.state.members().keys().find_map(|id| {
            let (address, directory) = match *id == cx.status.id {
                true => (&self.config.address, self.config.directory),
                false => self.members.get(id).map(|seen| (&seen.address, seen.directory))?,
            };
            cx.state.member_update(*id, address, directory).map(Command::from)
        })
    }
}

/// Returns a command that logs a server's loss of log entries or of its vote, if no leader has done so yet.
pub(super) fn due_member_loss(cx: &Context<'_>) -> Option<Command> {
    let mut losses = cx.status.losses_seen.iter();
    let &(id, seen_at) = losses.find(|(id, seen_at)| cx.state.is_member_loss_new(*id, *seen_at))?;
    let index = cx.status.applied.max(seen_at);
    Some(NoteMemberLoss { id, index }.into())
}

/// Rejects the removal of Raft member `id` if the remaining members could not commit without it. A majority of them
/// must be responsive and have nearly all of the log. Dead members therefore have to be removed first.
pub fn check_remaining_quorum(cluster: &ClusterView<'_>, id: u64) -> Result<(), Refusal> {
    check_quorum_without(cluster, &[id].into())
}

/// Like [`check_remaining_quorum`], for the removal of all members in `leaving`. Members in maintenance may stop at any
/// moment, so they do not count.
pub(super) fn check_quorum_without(cluster: &ClusterView<'_>, leaving: &BTreeSet<u64>) -> Result<(), Refusal> {
    let members = cluster.state.members();
    let left = Vec::from_iter(members.keys().copied().filter(|id| !leaving.contains(id)));
    if left.len() == members.len() || left.is_empty() {
        // `State::apply` handles these cases.
        return Ok(());
    }
    let is_ready = |other: u64| {
        let peer = cluster.status.peers.iter().find(|peer| peer.id == other);
        let has_log = peer.is_some_and(|peer| peer.matched + READY_ENTRIES >= cluster.status.applied);
        let is_up = other == cluster.status.id || (has_log && cluster.leader.is_member_alive(other, cluster.now));
        is_up && !cluster.status.lost.contains(&other) && !cluster.state.may_member_stop(other)
    };
    let (ready, missing): (Vec<u64>, Vec<u64>) = left.iter().copied().partition(|other| is_ready(*other));
    let needed = left.len() / 2 + 1;
    if ready.len() >= needed {
        return Ok(());
    }
    if !cluster.leader.knows_members(cluster.now) {
        // The error below could make an operator remove a healthy server that has not yet responded to the new leader.
        return Err(Refusal::new(
            Code::NotReady,
            "a newly elected leader is still checking which metadata servers are up: try again",
        ));
    }
    let id = Vec::from_iter(leaving.iter().map(ToString::to_string)).join(", ");
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    Err(Refusal::new(
        Code::MemberNeeded,
        format!(
            "removing metadata server {id} would break quorum: only {} of the remaining {} servers are up, and \
             {needed} are needed. First restart or remove the servers that are down ({}), or end their \
             maintenance or reserved restart",
            ready.len(),
            left.len(),
            missing.join(", ")
        ),
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use cairn_proto::time::Time;

    use super::*;
    use crate::leader::LeaderConfig;
    use crate::limits::MEMBER_SILENCE_MS;
    use crate::raft::{MetaStatus, PeerProgress};
    use crate::state::events::EventDetails;
    use crate::state::model::{Member, State};

    #[test]
    fn each_loss_of_a_member_is_logged_once_even_if_it_heals_at_once() {
        let mut rig = crate::leader::testing::Rig::new(1);
        for count in 1..=2 {
            rig.set_lost_members(&[3]);
            rig.set_lost_members(&[]);
            rig.pass(3);
            let events = rig.state().events().map(|(_, event)| &event.details);
            let losses = events.filter(|it| matches!(it, EventDetails::MemberLostWrites { id: 3, .. }));
            assert_eq!(losses.count(), count);
        }
    }

    #[test]
    fn announced_member_addresses_override_those_in_the_replicated_state() {
        let member = |id| {
            (
                id,
                Member {
                    address: format!("old:{id}"),
                    directory: id,
                },
            )
        };
        let state = State::new([1, 2, 3].map(member).into());
        let mut leader = Leader::new(LeaderConfig {
            address: "new:1".into(),
            ..LeaderConfig::default()
        });
        leader.handle_member_message(
            2,
            MemberInfo {
                address: "new:2".into(),
                ..MemberInfo::default()
            },
            Time::ZERO,
        );
        assert_eq!(leader.addresses(&state, 1, Time::ZERO), ["new:1", "new:2", "old:3"]);
    }

    /// Server 1 led, and has handed over to be removed. Server 2 has not heard of server 3 yet.
    #[test]
    fn a_new_leader_does_not_advise_removing_a_server_it_has_not_seen() {
        let member = |id| {
            (
                id,
                Member {
                    address: format!("m{id}:1"),
                    directory: id,
                },
            )
        };
        let state = State::new(BTreeMap::from([member(1), member(2), member(3)]));
        let peer = |id, matched| PeerProgress {
            id,
            matched,
            active: true,
        };
        let mut leader = Leader::default();
        let begun = Time::ZERO + Duration::from_secs(100);
        leader.term.observations.reset(begun);
        let check = |leader: &mut Leader, matched, after_ms| {
            let cx = Context {
                state: &state,
                unix_ms: 0,
                status: MetaStatus {
                    id: 2,
                    leader: 2,
                    term: 2,
                    commit: 5000,
                    applied: 5000,
                    log: (0, 0),
                    peers: vec![peer(1, 5000), peer(2, 5000), peer(3, matched)],
                    ..MetaStatus::default()
                },
                is_leader: true,
                now: begun + Duration::from_millis(after_ms),
            };
            check_remaining_quorum(&leader.view(&cx), 1).map_err(|refusal| refusal.code)
        };
        assert_eq!(check(&mut leader, 0, 10), Err(Code::NotReady));
        assert_eq!(check(&mut leader, 0, MEMBER_SILENCE_MS), Err(Code::MemberNeeded));
        let seen = SeenMember {
            instance_id: 0,
            credential: String::new(),
            unix_ms: 0,
            program: Default::default(),
            address: "m3:1".into(),
            directory: 3,
            last_seen: begun,
        };
        leader.members.insert(3, seen);
        assert_eq!(check(&mut leader, 5000, 20), Ok(()));
    }
}
