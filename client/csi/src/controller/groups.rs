//! CSI group snapshots: snapshots of several volumes taken at the same instant.

use std::collections::BTreeSet;

use cairn_api::admin;
use tonic::Status;

use super::snapshots::SnapshotSpec;
use super::{Controller, if_found, names, parameters};
use crate::errors::missing;
use crate::ids::{GroupHandle, SnapshotHandle, VolumeHandle};
use crate::limits::GROUP_VOLUMES_MAX;
use crate::locks::Call;
use crate::v1::*;

/// Key of the snapshot label that marks a snapshot as a member of a CSI group snapshot (snapshots of several volumes
/// taken at the same instant), even if it is the only member. The value is the id of the request that created the group
/// snapshot.
const GROUP_LABEL: &str = "csi/group";

impl Controller {
    pub(super) async fn group_capabilities(
        &self,
        _: Call,
        _: GroupControllerGetCapabilitiesRequest,
    ) -> Result<GroupControllerGetCapabilitiesResponse, Status> {
        use group_controller_service_capability::{Rpc, Type, rpc};
        let r#type = Some(Type::Rpc(Rpc {
            r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into(),
        }));
        Ok(GroupControllerGetCapabilitiesResponse {
            capabilities: vec![GroupControllerServiceCapability { r#type }],
        })
    }

    pub(super) async fn take_group(
        &self,
        call: Call,
        request: CreateVolumeGroupSnapshotRequest,
    ) -> Result<CreateVolumeGroupSnapshotResponse, Status> {
        names::check(&request.name)?;
        let ids = &request.source_volume_ids;
        let mut labels = parameters::of_snapshot(&request.parameters)?;
        if ids.is_empty() {
            return Err(missing("source_volume_ids"));
        }
        if ids.len() > GROUP_VOLUMES_MAX {
            return Err(Status::failed_precondition(format!(
                "a group snapshot can include at most {GROUP_VOLUMES_MAX} volumes"
            )));
        }
        let volumes: Result<BTreeSet<_>, _> = ids
            .iter()
            .map(|id| VolumeHandle::parse("source_volume_ids", id))
            .collect();
        let request_id = self.request_id("group", &request.name);
        labels.insert(GROUP_LABEL.into(), request_id.clone());
        let wanted = SnapshotSpec {
            name: request.name,
            request_id,
            volumes: volumes?,
            labels,
        };
        let group_snapshot = self.describe_group(&self.find_or_take(call, wanted).await?);
        Ok(CreateVolumeGroupSnapshotResponse { group_snapshot })
    }

    pub(super) async fn remove_group(
        &self,
        call: Call,
        request: DeleteVolumeGroupSnapshotRequest,
    ) -> Result<DeleteVolumeGroupSnapshotResponse, Status> {
        if let Some(handle) = if_found(GroupHandle::parse(&request.group_snapshot_id))? {
            let deleted = self.change(call, handle, |this, _| async move {
                let members = this.members(handle, &request.snapshot_ids).await?;
                this.remove(&members).await
            });
            if_found(deleted.await)?;
        }
        Ok(DeleteVolumeGroupSnapshotResponse {})
    }

    pub(super) async fn show_group(
        &self,
        _: Call,
        request: GetVolumeGroupSnapshotRequest,
    ) -> Result<GetVolumeGroupSnapshotResponse, Status> {
        let handle = GroupHandle::parse(&request.group_snapshot_id)?;
        let listed = &request.snapshot_ids;
        let members = self.members(handle, listed).await?;
        if members.len() < listed.len() {
            return Err(mismatch(handle));
        }
        Ok(GetVolumeGroupSnapshotResponse {
            group_snapshot: self.describe_group(&members),
        })
    }

    /// Returns the existing member snapshots of the CSI group snapshot `group`. Fails unless `listed`, the snapshot ids
    /// in the request, contains all members and no other existing snapshot. Ids of deleted snapshots are allowed, so
    /// that the group snapshot can still be deleted after an operator has deleted some of its members.
    async fn members(&self, group: GroupHandle, listed: &[String]) -> Result<Vec<admin::Snapshot>, Status> {
        self.check_cluster(group.cluster)?;
        let mut members = self.taken_by(&group.request.to_string()).await?;
        members.retain(|it| self.group_of(it) == Some(group));
        if members.is_empty() {
            return Err(Status::not_found(format!("group snapshot `{group}` not found")));
        }
        if listed.is_empty() {
            return Err(missing("snapshot_ids"));
        }
        let others: Result<BTreeSet<_>, _> = listed.iter().map(|id| SnapshotHandle::parse(id)).collect();
        let mut others = others.map_err(|_| mismatch(group))?;
        if others.len() > GROUP_VOLUMES_MAX || !members.iter().all(|it| others.remove(&self.snapshot_handle(it))) {
            return Err(mismatch(group));
        }
        for other in others {
            if if_found(self.snapshot(other).await)?.is_some() {
                return Err(mismatch(group));
            }
        }
        Ok(members)
    }

    pub(super) fn group_of(&self, snapshot: &admin::Snapshot) -> Option<GroupHandle> {
        Some(GroupHandle {
            cluster: self.cluster,
            request: snapshot.labels.get(GROUP_LABEL)?.parse().ok()?,
            taken_unix_ms: snapshot.taken_unix_ms,
        })
    }

    fn describe_group(&self, members: &[admin::Snapshot]) -> Option<VolumeGroupSnapshot> {
        let snapshots = Vec::from_iter(members.iter().map(|it| self.describe_snapshot(it)));
        Some(VolumeGroupSnapshot {
            group_snapshot_id: snapshots.first()?.group_snapshot_id.clone(),
            creation_time: snapshots.first()?.creation_time,
            ready_to_use: snapshots.iter().all(|it| it.ready_to_use),
            snapshots,
        })
    }
}

fn mismatch(group: GroupHandle) -> Status {
    Status::invalid_argument(format!(
        "`snapshot_ids` does not match the members of group snapshot `{group}`"
    ))
}
