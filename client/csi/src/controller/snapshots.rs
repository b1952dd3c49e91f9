//! The CSI calls that create, delete and list snapshots.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use cairn_api::{ClientError, Code, admin};
use cairn_ops::snapshots::by_id;
use cairn_proto::ids::Layer;
use tokio::time::Instant;
use tonic::Status;

use super::parameters::{self, StringMap};
use super::{Controller, bad_token, if_certain, if_found, names, page_size, uncertain_outcome};
use crate::errors::from_meta_error;
use crate::ids::{SnapshotHandle, VolumeHandle};
use crate::limits::{ATTEMPTS_MAX, PAGES_SEARCHED_MAX, SNAPSHOT_WAIT};
use crate::locks::{Call, VolumeGuard};
use crate::v1::*;

/// A parsed CSI request to snapshot one or more volumes at the same instant.
pub(super) struct SnapshotSpec {
    pub(super) name: String,
    /// Idempotency key for the metadata servers, derived from `name`.
    pub(super) request_id: String,
    pub(super) volumes: BTreeSet<VolumeHandle>,
    pub(super) labels: StringMap,
}

impl Controller {
    pub(super) async fn take_snapshot(
        &self,
        call: Call,
        request: CreateSnapshotRequest,
    ) -> Result<CreateSnapshotResponse, Status> {
        names::check(&request.name)?;
        let wanted = SnapshotSpec {
            labels: parameters::of_snapshot(&request.parameters)?,
            volumes: [VolumeHandle::parse("source_volume_id", &request.source_volume_id)?].into(),
            request_id: self.request_id("snapshot", &request.name),
            name: request.name,
        };
        let taken = self.find_or_take(call, wanted).await?;
        Ok(CreateSnapshotResponse {
            snapshot: taken.first().map(|it| self.describe_snapshot(it)),
        })
    }

    pub(super) fn request_id(&self, noun: &str, name: &str) -> String {
        names::request_id(&self.meta.identity().key().claims.tenants, noun, name)
    }

    pub(super) async fn find_or_take(&self, call: Call, wanted: SnapshotSpec) -> Result<Vec<admin::Snapshot>, Status> {
        let name = names::clean("", &wanted.name);
        let taken = self.change(call, format!("@{name}"), |this, turn| async move {
            let found = this.taken_by(&wanted.request_id).await?;
            if !found.is_empty()
                && wanted.volumes != BTreeSet::from_iter(found.iter().map(|it| this.handle(it.volume_id)))
            {
                let of = Vec::from_iter(found.into_iter().map(|it| it.volume)).join("`, `");
                return Err(Status::already_exists(format!(
                    "snapshot `{name}` already exists for `{of}`: choose another name"
                )));
            }
            let mut turns = vec![turn.clone()];
            let mut snapshots = Vec::new();
            // Lock the volumes in id order, so that two group snapshots cannot deadlock.
            for handle in wanted.volumes {
                turns.push(this.lock_source(call, &turn, handle).await?);
                this.record(handle).await?;
                snapshots.push(admin::SnapshotSelector {
                    volume: this.select(handle)?,
                    name: name.clone(),
                    layer: None,
                });
            }
            // Send the request even if the snapshots exist: it then waits until their devices have confirmed them.
            let request = admin::CreateSnapshotsRequest {
                snapshots,
                id: wanted.request_id,
                labels: wanted.labels,
                ..Default::default()
            };
            this.take(&turns, request).await.map_err(from_meta_error)
        });
        taken.await
    }

    /// Creates the snapshots in `request` and waits up to `SNAPSHOT_WAIT` for them to complete. `turns` holds the locks
    /// of the volumes involved; the reason for the wait is recorded in each, so that a CSI call that reaches its
    /// deadline can report it.
    pub(super) async fn take(
        &self,
        turns: &[VolumeGuard],
        request: admin::CreateSnapshotsRequest,
    ) -> Result<Vec<admin::Snapshot>, ClientError> {
        self.slow_meta.set_endpoints(self.meta.endpoints());
        let end = Instant::now() + SNAPSHOT_WAIT;
        loop {
            let response = self.slow_meta.create_snapshots(request.clone()).await?;
            let Some(what) = response.waits_for else {
                turns.iter().for_each(|turn| self.waits_for_meta(turn));
                return Ok(response.snapshots);
            };
            turns.iter().for_each(|turn| turn.waits_for(&what));
            if Instant::now() >= end {
                return Err(ClientError {
                    code: Code::Timeout,
                    message: format!("the snapshot is still waiting for {what}: see `cairn status`"),
                    outcome_unknown: true,
                });
            }
        }
    }

    pub(super) async fn taken_by(&self, request_id: &str) -> Result<Vec<admin::Snapshot>, Status> {
        let request = admin::ListSnapshotsRequest {
            request_id: Some(request_id.into()),
            ..Default::default()
        };
        Ok(self
            .acquire_permit()
            .await
            .list_snapshots(request)
            .await
            .map_err(from_meta_error)?
            .snapshots)
    }

    pub(super) async fn remove_snapshot(
        &self,
        call: Call,
        request: DeleteSnapshotRequest,
    ) -> Result<DeleteSnapshotResponse, Status> {
        if let Some(handle) = if_found(SnapshotHandle::parse(&request.snapshot_id))? {
            let deleted = self.change(call, handle.volume, |this, _| async move {
                let snapshot = this.snapshot(handle).await?;
                match this.group_of(&snapshot) {
                    Some(group) => Err(Status::invalid_argument(format!(
                        "the snapshot is part of group snapshot `{group}`: delete the group snapshot instead"
                    ))),
                    None => this.remove(&[snapshot]).await,
                }
            });
            if_found(deleted.await)?;
        }
        Ok(DeleteSnapshotResponse {})
    }

    pub(super) async fn remove(&self, snapshots: &[admin::Snapshot]) -> Result<(), Status> {
        let selectors = Vec::from_iter(snapshots.iter().map(by_id));
        for _ in 0..ATTEMPTS_MAX {
            if if_certain(self.discard(selectors.clone()).await)?.is_some() {
                return Ok(());
            }
        }
        Err(uncertain_outcome())
    }

    /// Makes one attempt to delete `snapshots`. The deletion of a snapshot that still has clones is deferred until they
    /// are gone, because the clones read from it (rule C7).
    pub(super) async fn discard(&self, snapshots: Vec<admin::SnapshotSelector>) -> Result<(), ClientError> {
        let request = admin::DeleteSnapshotsRequest {
            snapshots,
            when_unused: true,
            ..Default::default()
        };
        self.acquire_permit().await.delete_snapshots(request).await.map(drop)
    }

    pub(super) async fn snapshot(&self, handle: SnapshotHandle) -> Result<admin::Snapshot, Status> {
        let mut all = self.snapshots_of(handle.volume).await?.into_iter();
        let found = all.find(|it| it.layer == handle.layer.0);
        found.ok_or_else(|| Status::not_found(format!("snapshot `{handle}` not found: see `cairn snapshot list`")))
    }

    async fn snapshots_of(&self, handle: VolumeHandle) -> Result<Vec<admin::Snapshot>, Status> {
        // The volume of a public snapshot may not be visible to this credential.
        let volume = if_found(self.record(handle).await)?;
        if volume
            .as_ref()
            .is_some_and(|it| it.trashed_unix_ms.is_some() && !it.retained)
        {
            return Ok(Vec::new());
        }
        match self.acquire_permit().await.all_snapshots(self.select(handle)?).await {
            Err(error) if error.code == Code::Recovering && volume.is_none() => Ok(Vec::new()),
            all => Ok(all
                .map_err(from_meta_error)?
                .snapshots
                .into_iter()
                .filter(is_usable)
                .collect()),
        }
    }

    /// Implements CSI `ListSnapshots`. The pagination token is the id of the last snapshot examined, and never expires.
    pub(super) async fn show_snapshots(
        &self,
        _: Call,
        request: ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse, Status> {
        let count = page_size(request.max_entries)?;
        let after = match SnapshotHandle::parse(&request.starting_token) {
            _ if request.starting_token.is_empty() => None,
            Ok(after) if after.volume.cluster == self.cluster => Some(after),
            _ => return Err(bad_token()),
        };
        let (mut found, mut next) = match request.snapshot_id.is_empty() && request.source_volume_id.is_empty() {
            true => self.search(after, count + 1).await?,
            false => (if_found(self.matching(&request).await)?.unwrap_or_default(), None),
        };
        found.retain(|it| Some(self.snapshot_handle(it)) > after);
        if found.len() > count {
            found.truncate(count);
            next = found.last().map(|it| self.snapshot_handle(it));
        }
        let entry = |it| list_snapshots_response::Entry {
            snapshot: Some(self.describe_snapshot(it)),
        };
        Ok(ListSnapshotsResponse {
            entries: found.iter().map(entry).collect(),
            next_token: next.map(|it| it.to_string()).unwrap_or_default(),
        })
    }

    /// Returns the snapshots that match the `snapshot_id` and `source_volume_id` filters of `request`.
    async fn matching(&self, request: &ListSnapshotsRequest) -> Result<Vec<admin::Snapshot>, Status> {
        let volume = || VolumeHandle::parse("source_volume_id", &request.source_volume_id);
        if request.snapshot_id.is_empty() {
            return self.snapshots_of(volume()?).await;
        }
        let handle = SnapshotHandle::parse(&request.snapshot_id)?;
        if !request.source_volume_id.is_empty() && volume()? != handle.volume {
            return Ok(Vec::new());
        }
        Ok(vec![self.snapshot(handle).await?])
    }

    /// Scans all volumes for `count` usable snapshots, starting after `after`. Also returns the position at which to
    /// continue, or `None` if the end was reached.
    async fn search(
        &self,
        mut after: Option<SnapshotHandle>,
        count: usize,
    ) -> Result<(Vec<admin::Snapshot>, Option<SnapshotHandle>), Status> {
        let mut found = Vec::new();
        for round in 0..PAGES_SEARCHED_MAX {
            let request = admin::ListSnapshotsRequest {
                after: after.map(|it| admin::SnapshotKey {
                    volume_id: it.volume.volume.0,
                    layer: it.layer.0,
                }),
                limit: ((count - found.len()) << round) as u32,
                ..Default::default()
            };
            let page = self
                .acquire_permit()
                .await
                .list_snapshots(request)
                .await
                .map_err(from_meta_error)?;
            after = page
                .snapshots
                .last()
                .filter(|_| page.more)
                .map(|it| self.snapshot_handle(it));
            found.extend(page.snapshots.into_iter().filter(is_usable));
            if after.is_none() || found.len() >= count {
                break;
            }
        }
        Ok((found, after))
    }

    pub(super) fn snapshot_handle(&self, snapshot: &admin::Snapshot) -> SnapshotHandle {
        SnapshotHandle {
            volume: self.handle(snapshot.volume_id),
            layer: Layer(snapshot.layer),
        }
    }

    pub(super) fn describe_snapshot(&self, snapshot: &admin::Snapshot) -> Snapshot {
        let handle = self.snapshot_handle(snapshot);
        Snapshot {
            size_bytes: snapshot.size_bytes as i64,
            snapshot_id: handle.to_string(),
            source_volume_id: handle.volume.to_string(),
            creation_time: Some((UNIX_EPOCH + Duration::from_millis(snapshot.taken_unix_ms)).into()),
            ready_to_use: !snapshot.unconfirmed,
            group_snapshot_id: self.group_of(snapshot).map(|it| it.to_string()).unwrap_or_default(),
        }
    }
}

fn is_usable(snapshot: &admin::Snapshot) -> bool {
    !snapshot.bookmark && !snapshot.hidden && snapshot.name != names::CLONE_SNAPSHOT
}
