//! A device obeys only what the root has signed (rules T1 and T2).

use cairn_proto::ids::{ChunkIndex, Generation, GroupId};
use cairn_proto::layout::Layout;
use cairn_proto::message::{Failed, Holder, Join, ReplicaRole, Seal};
use cairn_proto::planted::Planted;
use cairn_proto::replication::GroupConfig;

use super::access::unauthorized;
use super::reply::failed;
use super::session::Proof;
use super::views::other_table;
use super::{DeviceHost, ReplicaStore, Request};
use crate::store::{StoreError, Subject};

impl<S: ReplicaStore> DeviceHost<S> {
    /// A device keeps nothing of a volume that no configuration has placed on it.
    pub(super) fn check_named(&self, holder: Holder, seal: &Seal) -> Result<(), Failed> {
        match seal.named_in.as_deref() {
            _ if self.rules.seen(holder.volume) != Generation::NONE => Ok(()),
            Some((index, config)) if config.names(self.config.device) => {
                self.verify_config(holder.group(*index), config)
            }
            _ => Err(not_named()),
        }
    }

    /// Checks a join that would change the replica.
    pub(super) fn check_join(&self, join: &Join) -> Result<(), Failed> {
        let members = match join.role {
            ReplicaRole::InSync => &join.config.in_sync,
            ReplicaRole::Joining => &join.config.joining,
        };
        if !members.contains(&self.config.device) {
            return Err(not_named());
        }
        self.verify_config(join.holder.group(join.group), &join.config)?;
        // Without a table, the device would take the blocks of snapshots for those of the head.
        let needs_table = join.config.proof.as_ref().is_some_and(|proof| proof.has_table);
        if needs_table && self.store.table(join.holder.volume).is_none() {
            return Err(other_table("the volume has a table: send it first"));
        }
        Ok(())
    }

    fn verify_config(&self, group: GroupId, config: &GroupConfig) -> Result<(), Failed> {
        let own = &self.config;
        if config.is_valid(&own.roots, own.cluster, group) || own.planted.is(Planted::UnsignedConfigTaken) {
            return Ok(());
        }
        Err(unauthorized(format!(
            "this cluster did not sign that configuration of group {group}: attach the volume anew"
        )))
    }

    /// Checks that a chunk belongs to the group. A connection that has joined knows the layout.
    pub(super) fn check_chunk(&self, proof: &Proof, group: GroupId, chunk: ChunkIndex) -> Result<(), Failed> {
        match proof.layout.or_else(|| self.stored_layout(group)) {
            Some(layout) if layout.group_of(chunk) != group.index => Err(unauthorized(format!(
                "chunk {} is not in group {group}: write it to its own group",
                chunk.0
            ))),
            // A join could overtake the request in its queue.
            None if self.store.membership(group).is_none() => Err(failed(StoreError::NoReplica)),
            _ => Ok(()),
        }
    }

    pub(super) fn stored_config(&self, group: GroupId) -> Option<GroupConfig> {
        self.store.note(Subject::Group(group))?.read(GroupConfig::decode)
    }

    pub(super) fn stored_layout(&self, group: GroupId) -> Option<Layout> {
        Some(self.stored_config(group)?.proof?.layout)
    }

    pub(super) fn proof_mut(&mut self, request: &Request) -> Option<&mut Proof> {
        self.connections.get_mut(&request.conn)?.proof_mut(request.holder)
    }
}

fn not_named() -> Failed {
    unauthorized("the configuration does not name this device so: ask the metadata servers for the members")
}
