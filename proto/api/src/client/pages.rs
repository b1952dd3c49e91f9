//! Helpers that fetch every page of a paginated list RPC. Each returns the last page's response, holding the items of
//! all pages.

use super::{ClientError, MetaClient};
use crate::admin::*;

/// Defines a method that repeats a list RPC, continuing after the last item received, until no items remain.
macro_rules! all_pages {
    ($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty),*) -> $response:ty = $call:ident.$items:ident, |$last:ident| $request:expr) => {
        $(#[$doc])*
        pub async fn $name(&self, $($arg: $type),*) -> Result<$response, ClientError> {
            let mut items = Vec::new();
            loop {
                let $last = items.last();
                let mut page = self.$call($request).await?;
                let is_last = !page.more || page.$items.is_empty();
                items.append(&mut page.$items);
                if is_last {
                    page.$items = items;
                    return Ok(page);
                }
            }
        }
    };
}

impl MetaClient {
    all_pages! {
        /// Lists all volumes that are not in the trash.
        all_volumes() -> ListVolumesResponse = list_volumes.volumes, |last| ListVolumesRequest {
            after: last.map_or(String::new(), |it: &Volume| it.name.clone()),
            ..Default::default()
        }
    }

    all_pages! {
        /// Lists all volumes that have snapshot or backup schedules of their own.
        all_scheduled_volumes() -> ListVolumesResponse = list_volumes.volumes, |last| ListVolumesRequest {
            after: last.map_or(String::new(), |it: &Volume| it.name.clone()),
            scheduled: true,
            ..Default::default()
        }
    }

    all_pages! {
        /// Lists all volumes whose guests are blocked or have received I/O errors.
        all_affected_volumes() -> ListAffectedVolumesResponse = list_affected_volumes.volumes,
        |last| ListAffectedVolumesRequest {
            after: last.map_or(0, |it: &AffectedVolume| it.volume_id),
        }
    }

    all_pages! {
        /// Lists all mirrors.
        all_mirrors() -> ListMirrorsResponse = list_mirrors.mirrors, |last| ListMirrorsRequest {
            after: last.map_or(String::new(), |it: &Mirror| it.name.clone()),
        }
    }

    all_pages! {
        /// Lists all hosts.
        all_hosts() -> ListHostsResponse = list_hosts.hosts, |last| ListHostsRequest {
            after: last.map_or(String::new(), |it: &Host| it.name.clone()),
        }
    }

    all_pages! {
        /// Lists all volumes in the trash.
        all_trash() -> ListTrashResponse = list_trash.volumes, |last| ListTrashRequest {
            after: last.map_or(0, |it: &Volume| it.id),
        }
    }

    all_pages! {
        /// Lists all snapshots and bookmarks (markers kept of deleted snapshots, for changed-block lists) of `volume`,
        /// or of all volumes if it is `None`.
        all_snapshots(volume: Option<VolumeSelector>) -> ListSnapshotsResponse = list_snapshots.snapshots,
        |last| ListSnapshotsRequest {
            volume: volume.clone(),
            after: last.map(|it: &Snapshot| SnapshotKey { volume_id: it.volume_id, layer: it.layer }),
                ..Default::default()
        }
    }

    all_pages! {
        /// Lists all background jobs, such as backups and restores, newest first; only unfinished ones if `open` is
        /// set.
        all_jobs(open: bool) -> ListJobsResponse = list_jobs.jobs, |last| ListJobsRequest {
            before: last.map_or(0, |it: &Job| it.id),
            open,
            ..Default::default()
        }
    }

    all_pages! {
        /// Lists all storage nodes, ordered by id.
        all_nodes() -> ListNodesResponse = list_nodes.nodes, |last| ListNodesRequest {
            after: last.map_or(0, |it: &Node| it.id),
            limit: 0,
        }
    }

    all_pages! {
        /// Lists all exports (processes that serve volumes to VMs), ordered by name.
        all_exports() -> ListExportsResponse = list_exports.exports, |last| ListExportsRequest {
            after: last.map_or(String::new(), |it: &Export| it.name.clone()),
        }
    }
    all_pages! {
        /// Lists all devices, ordered by UUID.
        all_devices() -> ListDevicesResponse = list_devices.devices, |last| ListDevicesRequest {
            after: last.map_or(String::new(), |it: &Device| it.uuid.clone()),
            limit: 0,
        }
    }

    all_pages! {
        /// Lists all principals (hosts, people and tools known to the cluster).
        all_principals() -> ListPrincipalsResponse = list_principals.principals, |last| ListPrincipalsRequest {
            after: last.map_or(String::new(), |it: &Principal| it.name.clone()),
            limit: 0,
        }
    }
}
