//! Verifies the group configurations and view tables (a volume's list of head and snapshots) that clients send. A
//! device obeys only those that the cluster's root key has signed (rules T1 and T2).

use cairn_proto::ids::{ChunkIndex, Generation, GroupId};
use cairn_proto::layout::Layout;
use cairn_proto::message::{Failed, Holder, Join, ReplicaRole, Seal, Views};
use cairn_proto::planted::Planted;
use cairn_proto::replication::GroupConfig;
use cairn_proto::views::View;

use super::access::unauthorized;
use super::reply::failed;
use super::session::Proof;
use super::views::table_mismatch;
use super::{DeviceHost, ReplicaStore, Request};
use crate::store::{NoteSubject, StoreError};

impl<S: ReplicaStore> DeviceHost<S> {
    /// Checks that the first `Seal` request (a writer's attachment) for a volume on this device carries a signed group
    /// configuration that includes the device. This ensures that the device stores nothing for a volume that was not
    /// placed on it.
    pub(super) fn check_is_member(&self, holder: Holder, seal: &Seal) -> Result<(), Failed> {
        match seal.named_in.as_deref() {
            _ if self.rules.seen(holder.volume) != Generation::NONE => Ok(()),
            Some((index, config)) if config.has_device(self.config.device) => {
                self.verify_config(holder.group(*index), config)
            }
            _ => Err(not_a_member()),
        }
    }

    /// Validates a `Join` request that would create a replica on this device or change its role: the group
    /// configuration must be signed, and must list this device in the requested role.
    pub(super) fn check_join(&self, join: &Join) -> Result<(), Failed> {
        let members = match join.role {
            ReplicaRole::InSync => &join.config.in_sync,
            ReplicaRole::Joining => &join.config.joining,
        };
        if !members.contains(&self.config.device) {
            return Err(not_a_member());
        }
        self.verify_config(join.holder.group(join.group), &join.config)?;
        // Without the view table, the device would mistake snapshot blocks for blocks of the head.
        let needs_table = join.config.proof.as_ref().is_some_and(|proof| proof.has_table);
        if needs_table && self.store.table(join.holder.volume).is_none() {
            return Err(table_mismatch(
                "the device does not have the volume's snapshot list: the client must send it first",
            ));
        }
        Ok(())
    }

    fn verify_config(&self, group: GroupId, config: &GroupConfig) -> Result<(), Failed> {
        let own = &self.config;
        if config.is_valid(&own.roots, own.cluster, group) || own.planted.is(Planted::UnsignedConfigTaken) {
            return Ok(());
        }
        Err(unauthorized(format!(
            "the replica configuration of group {group} is not signed by this cluster: reattach the volume"
        )))
    }

    /// Checks that the volume's 64 MiB chunk `chunk` is stored by the replication group `group`. Uses the mapping that
    /// is cached for the connection in `proof`, or else the one stored with the replica.
    pub(super) fn check_chunk(&self, proof: &Proof, group: GroupId, chunk: ChunkIndex) -> Result<(), Failed> {
        match proof.layout.or_else(|| self.stored_layout(group)) {
            Some(layout) if layout.group_of(chunk) != group.index => Err(unauthorized(format!(
                "chunk {} does not belong to group {group}: send the write to the chunk's own group",
                chunk.0
            ))),
            // Reject now: otherwise a join could create the replica while this unchecked request is still queued.
            None if self.store.membership(group).is_none() => Err(failed(StoreError::NoReplica)),
            _ => Ok(()),
        }
    }

    /// Verifies the signature and revision of the snapshot table that a volume's writer has sent. No signature is
    /// needed if the device already has that table from this writer, with or without a snapshot that is not yet
    /// committed.
    pub(super) fn verify_table(&mut self, request: &Request, views: &Views) -> Result<(), Failed> {
        let Views {
            holder, table, proof, ..
        } = views;
        let held = self
            .store
            .table(holder.volume)
            .filter(|held| held.stamp.generation == holder.generation);
        let is_known = held
            .as_ref()
            .is_some_and(|held| held.table == *table || held.table.abort_attempt() == *table);
        if is_known
            && self
                .proof_mut(request)
                .is_some_and(|shown| shown.origin >= proof.origin)
        {
            return Ok(());
        }
        let own = &self.config;
        let is_current = held.is_none_or(|held| held.table.revision() <= table.revision())
            || own.planted.is(Planted::OlderTableTaken);
        let is_signed =
            proof.allows(&own.roots, own.cluster, *holder, table) || own.planted.is(Planted::UnsignedTableTaken);
        match self.proof_mut(request) {
            Some(shown) if is_current && is_signed => shown.origin = shown.origin.max(proof.origin),
            _ if is_known => {}
            _ => {
                return Err(unauthorized(format!(
                    "the snapshot list sent for volume {} is not the latest one signed by the metadata servers: \
                     reattach the volume",
                    holder.volume
                )));
            }
        }
        Ok(())
    }

    /// Rejects a volume's new snapshot table if it contradicts the writes stored here, which would make a replica lose
    /// its snapshots. The metadata service signs whatever snapshot boundary the writer reports, so without this check:
    ///
    /// 1. A writer makes write `v`, takes a snapshot, and claims that the snapshot ends before `v`.
    /// 2. Every replica's index contradicts that table, so their stores discard the replicas.
    ///
    /// Such a table is legitimate only after a recovery of the metadata, which may bring back a deleted snapshot.
    pub(super) fn check_fit(&self, views: &Views) -> Result<(), Failed> {
        let Views {
            holder, table, proof, ..
        } = views;
        let Some(held) = self.store.table(holder.volume).filter(|held| held.table != *table) else {
            return Ok(());
        };
        let stays = |view: &&View| table.committed_cut(view.layer) == Some(view.cut);
        let Some(oldest) = held.table.committed().iter().find(stays) else {
            return Ok(());
        };
        let mut harmed = self.store.misfits(holder.volume, table);
        harmed.retain(|group| self.store.synced_through(*group) >= oldest.cut);
        if held.stamp.generation.get() < proof.generation_floor.min(holder.generation.get()) {
            let by_recovery = self.store.misfits(holder.volume, &table.abort_attempt());
            harmed.retain(|group| !by_recovery.contains(group));
        }
        harmed.first().map_or(Ok(()), |group| {
            Err(unauthorized(format!(
                "a new snapshot is inconsistent: group {group} has writes in it that are newer than the snapshot's \
                 point in time; delete that snapshot"
            )))
        })
    }

    pub(super) fn stored_config(&self, group: GroupId) -> Option<GroupConfig> {
        self.store.note(NoteSubject::Group(group))?.read(GroupConfig::decode)
    }

    pub(super) fn stored_layout(&self, group: GroupId) -> Option<Layout> {
        Some(self.stored_config(group)?.proof?.layout)
    }

    pub(super) fn proof_mut(&mut self, request: &Request) -> Option<&mut Proof> {
        self.connections.get_mut(&request.conn)?.proof_mut(request.holder)
    }
}

fn not_a_member() -> Failed {
    unauthorized(
        "the group's configuration does not list this device in that role: get the current replica set from the \
         metadata servers",
    )
}
