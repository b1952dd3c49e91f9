//! Membership of the metadata Raft group: adding and removing servers, and recording their addresses and directory ids.

use std::collections::BTreeMap;

use cairn_api::Code;

use crate::limits::META_MEMBERS_MAX;
use crate::state::cluster::restarts::Server;
use crate::state::codec::parts::tables;
use crate::state::command::{AddMember, NoteMemberLoss, RemoveMember, UpdateMember};
use crate::state::events::{Event, EventDetails};
use crate::state::model::{Member, State};
use crate::state::nodes::devices::is_address;
use crate::state::{Outcome, Refusal};

tables! {
    /// The metadata servers. A metadata recovery replaces all of this.
    pub(crate) struct Members {
        /// The members of the Raft group, by id.
        current: BTreeMap<u64, Member>,
        /// Ids of the metadata servers that were removed.
        former: Vec<u64>,
        /// For each server that has lost part of its log or its vote: the log index up to which that has been logged.
        losses: BTreeMap<u64, u64>,
    }
}

impl Members {
    /// Creates the membership of a new Raft group.
    pub(in crate::state) fn new(current: BTreeMap<u64, Member>) -> Members {
        Members {
            current,
            former: Vec::new(),
            losses: BTreeMap::new(),
        }
    }
}

impl State {
    /// Returns the metadata servers, by Raft member id.
    pub fn members(&self) -> &BTreeMap<u64, Member> {
        &self.members.current
    }

    /// Returns the ids of the metadata servers that were removed.
    pub(crate) fn former_members(&self) -> &[u64] {
        &self.members.former
    }

    /// Returns whether `id` belongs to a metadata server that has been removed.
    pub fn was_member(&self, id: u64) -> bool {
        self.members.former.contains(&id)
    }

    /// Checks that the metadata server in `command` may be added. [`Self::apply`] repeats this check.
    ///
    /// # Errors
    /// `invalid-member`: the address is malformed, the id is 0 or has already been used, or the group is at its maximum
    /// size.
    pub fn check_add_member(&self, command: &AddMember) -> Result<(), Refusal> {
        let refuse = |why: String| Err(Refusal::new(Code::InvalidMember, why));
        if !is_address(&command.address) {
            return refuse(format!(
                "`{}` is not a valid address: use host:port",
                command.address.escape_debug()
            ));
        }
        let id = command.id;
        let highest = self
            .members
            .current
            .keys()
            .chain(&self.members.former)
            .max()
            .unwrap_or(&0);
        if let Some(known) = self.members.current.get(&id) {
            // An identical request is a retry after a lost response.
            if known.address == command.address && known.directory == command.directory {
                return Ok(());
            }
            return refuse(format!(
                "metadata server {id} is already registered at {} with a different data directory or address: join \
                 with an id above {highest}; if server {id} has lost its Raft log, first run `cairn meta remove {id}`",
                known.address
            ));
        }
        if id == 0 || self.was_member(id) {
            return refuse(format!(
                "metadata server id {id} was used before and cannot be reused: choose an id above {highest}"
            ));
        }
        if self.members.current.len() >= META_MEMBERS_MAX {
            return refuse(format!(
                "the cluster has reached the limit of {META_MEMBERS_MAX} metadata servers"
            ));
        }
        Ok(())
    }

    pub(in crate::state) fn add_member(&mut self, time_ms: u64, command: &AddMember) -> Result<Outcome, Refusal> {
        self.check_add_member(command)?;
        let member = Member {
            address: command.address.clone(),
            directory: command.directory,
        };
        let id = command.id;
        if self.members.current.insert(id, member).is_none() {
            let address = command.address.clone();
            self.log_event(Event::new(time_ms, EventDetails::MemberAdded { id, address }));
        }
        Ok(Outcome::Done)
    }

    /// Checks that the metadata server in `command` may be removed. [`Self::apply`] repeats this check.
    ///
    /// # Errors
    /// `invalid-member`: the server never existed, or is the only member.
    pub fn check_remove_member(&self, command: &RemoveMember) -> Result<(), Refusal> {
        let id = command.id;
        if !self.members.current.contains_key(&id) && !self.was_member(id) {
            return Err(Refusal::new(
                Code::InvalidMember,
                format!("metadata server {id} not found: it was never a member of this cluster"),
            ));
        }
        if self.members.current.len() == 1 && self.members.current.contains_key(&id) {
            return Err(Refusal::new(
                Code::InvalidMember,
                format!("cannot remove metadata server {id}, because it is the only one: add another server first"),
            ));
        }
        Ok(())
    }

    pub(in crate::state) fn remove_member(&mut self, time_ms: u64, command: &RemoveMember) -> Result<Outcome, Refusal> {
        self.check_remove_member(command)?;
        if let Some(member) = self.members.current.remove(&command.id) {
            self.members.former.push(command.id);
            self.members.losses.remove(&command.id);
            self.upgrade.members.remove(&command.id);
            self.hosts.forget_member(command.id);
            self.upgrade.reserved.remove(&Server::Meta(command.id));
            let details = EventDetails::MemberRemoved {
                id: command.id,
                address: member.address,
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Done)
    }

    /// Returns the command that records a metadata server's address and data directory id, or `None` if nothing has
    /// changed or [`Self::apply`] would refuse it. A refused update would stay outstanding, so the leader would propose
    /// it forever instead of other commands.
    pub fn member_update(&self, id: u64, address: &str, directory: u64) -> Option<UpdateMember> {
        let member = self.members.current.get(&id)?;
        let address = if is_address(address) { address } else { &member.address };
        let is_itself = member.directory == 0 || member.directory == directory;
        let is_news = member.directory != directory || member.address != address;
        (is_itself && is_news).then(|| UpdateMember {
            id,
            address: address.to_string(),
            directory,
        })
    }

    /// Whether no event reports the loss on server `id` that another server has seen when it had applied the log up to
    /// `seen_at`. Each server sees a loss, and may become the leader later.
    pub(crate) fn is_member_loss_new(&self, id: u64, seen_at: u64) -> bool {
        let is_member = self.cluster.is_some() && self.members.current.contains_key(&id);
        is_member && self.members.losses.get(&id).is_none_or(|logged| *logged < seen_at)
    }

    pub(in crate::state) fn note_member_loss(
        &mut self,
        time_ms: u64,
        command: &NoteMemberLoss,
    ) -> Result<Outcome, Refusal> {
        let &NoteMemberLoss { id, index } = command;
        if self.is_member_loss_new(id, index) {
            self.members.losses.insert(id, index);
            let address = self.members.current[&id].address.clone();
            self.log_event(Event::new(time_ms, EventDetails::MemberLostWrites { id, address }));
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn update_member(&mut self, command: &UpdateMember) -> Result<Outcome, Refusal> {
        let Some(member) = self.members.current.get_mut(&command.id) else {
            return Err(Refusal::new(
                Code::InvalidMember,
                format!("metadata server {} not found", command.id),
            ));
        };
        if member.directory != 0 && member.directory != command.directory {
            return Err(Refusal::new(
                Code::InvalidMember,
                format!(
                    "metadata server {} has lost its data directory: remove the server, and add a new one with a \
                     different id",
                    command.id
                ),
            ));
        }
        if is_address(&command.address) {
            member.address = command.address.clone();
        }
        member.directory = command.directory;
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn invalid_or_no_op_member_change_is_not_proposed() {
        let member = Member {
            address: "a:1".into(),
            directory: 0,
        };
        let mut state = State::new(BTreeMap::from([(1, member)]));
        for (address, directory) in [("no address", 7), ("b:1", 7), ("no address", 7), ("b:1", 7)] {
            if let Some(update) = state.member_update(1, address, directory) {
                state.update_member(&update).unwrap();
            }
            assert_eq!(state.member_update(1, address, directory), None);
        }
        let known = &state.members.current[&1];
        assert_eq!((known.address.as_str(), known.directory), ("b:1", 7));
        assert_eq!(state.member_update(1, "c:1", 8), None, "it has lost its directory");
        assert_eq!(state.member_update(2, "c:1", 7), None, "nobody knows it");
    }
}
