//! The CSI Controller and GroupController services. They are stateless: every call queries the metadata servers (rule
//! C1).

mod capacity;
mod create;
mod groups;
mod names;
mod parameters;
mod snapshots;
mod volumes;

use std::ops::Deref;
use std::sync::Arc;

use cairn_api::admin::VolumeSelector;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_proto::ids::{ClusterId, VolumeId};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Request, Response, Status};

use crate::errors::{RpcResult, for_platform_user, from_meta_error};
use crate::ids::VolumeHandle;
use crate::limits::{PAGE_MAX, REQUESTS_MAX};
use crate::locks::{Call, VolumeGuard, VolumeLocks};
use crate::v1::*;

/// Implements the CSI Controller and GroupController services. Clones of this value share the metadata connections and
/// the per-volume locks.
#[derive(Clone)]
pub(crate) struct Controller {
    meta: MetaClient,
    /// Separate metadata client for requests that create snapshots, which may wait for a minute. A connection carries a
    /// limited number of concurrent requests, so on the main client these requests could block CSI calls for other
    /// volumes (rule C10).
    slow_meta: MetaClient,
    cluster: ClusterId,
    locks: VolumeLocks,
    requests: Arc<Semaphore>,
}

/// The metadata client together with a permit for one in-flight request.
struct MetaPermit<'a> {
    meta: &'a MetaClient,
    _permit: SemaphorePermit<'a>,
}

impl Deref for MetaPermit<'_> {
    type Target = MetaClient;

    fn deref(&self) -> &MetaClient {
        self.meta
    }
}

/// Implements a gRPC service for `Controller`, forwarding each listed call to the handler method named after its `=`.
macro_rules! service {
    ($service:path { $($method:ident($request:ident) -> $response:ident = $handler:ident;)* }) => {
        #[tonic::async_trait]
        impl $service for Controller {
            $(async fn $method(&self, request: Request<$request>) -> RpcResult<$response> {
                let (call, request) = Call::of(stringify!($request).trim_end_matches("Request"), request);
                self.$handler(call, request).await.map(Response::new).map_err(for_platform_user)
            })*
        }
    };
}

service! {
    controller_server::Controller {
        controller_get_capabilities(ControllerGetCapabilitiesRequest) -> ControllerGetCapabilitiesResponse = capabilities;
        create_volume(CreateVolumeRequest) -> CreateVolumeResponse = create;
        delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse = delete;
        controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse = expand;
        controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse = show;
        list_volumes(ListVolumesRequest) -> ListVolumesResponse = list;
        validate_volume_capabilities(ValidateVolumeCapabilitiesRequest)
            -> ValidateVolumeCapabilitiesResponse = validate;
        get_capacity(GetCapacityRequest) -> GetCapacityResponse = capacity;
        create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse = take_snapshot;
        delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse = remove_snapshot;
        list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse = show_snapshots;
    }
}

service! {
    group_controller_server::GroupController {
        group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest)
            -> GroupControllerGetCapabilitiesResponse = group_capabilities;
        create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest)
            -> CreateVolumeGroupSnapshotResponse = take_group;
        delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest)
            -> DeleteVolumeGroupSnapshotResponse = remove_group;
        get_volume_group_snapshot(GetVolumeGroupSnapshotRequest) -> GetVolumeGroupSnapshotResponse = show_group;
    }
}

impl Controller {
    pub(crate) fn new(meta: MetaClient) -> Controller {
        Controller {
            slow_meta: MetaClient::new(meta.endpoints(), meta.identity().clone()),
            cluster: meta.identity().cluster(),
            locks: VolumeLocks::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            meta,
        }
    }

    async fn capabilities(
        &self,
        _: Call,
        _: ControllerGetCapabilitiesRequest,
    ) -> Result<ControllerGetCapabilitiesResponse, Status> {
        use controller_service_capability::{Rpc, Type, rpc};
        let all = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::CloneVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::GetVolume,
            rpc::Type::ListVolumes,
            rpc::Type::GetCapacity,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let all = all.map(|it| ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: it.into() })),
        });
        Ok(ControllerGetCapabilitiesResponse {
            capabilities: all.into(),
        })
    }

    /// Runs the mutating operation `work` while holding the lock (`VolumeGuard`) for `key`, so that calls for one
    /// volume are serialised.
    async fn change<T, F>(
        &self,
        call: Call,
        key: impl ToString,
        work: impl FnOnce(Controller, VolumeGuard) -> F,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let response = self.locks.run(call, key, |turn| {
            self.waits_for_meta(&turn);
            work(self.clone(), turn)
        });
        response.await.map(Response::into_inner)
    }

    /// Acquires the lock of the volume `source`, which the current CSI call is about to clone or snapshot. `own` is the
    /// lock that the call already holds on the name of the new volume or snapshot.
    async fn lock_source(&self, call: Call, own: &VolumeGuard, source: VolumeHandle) -> Result<VolumeGuard, Status> {
        own.waits_for(format!("another call on volume `{source}`"));
        let turn = self.locks.acquire(call, &source.to_string()).await?;
        [own, &turn].into_iter().for_each(|it| self.waits_for_meta(it));
        Ok(turn)
    }

    /// Waits for one of the `REQUESTS_MAX` permits for metadata requests, so that requests queue here before their
    /// timeout starts. This prevents a retry storm: 1. Hundreds of requests queue on the connection. 2. The last ones
    /// time out there and are sent again. 3. The slower the leader is, the more work it gets.
    async fn acquire_permit(&self) -> MetaPermit<'_> {
        let _permit = self.requests.acquire().await.expect("nobody closes the semaphore");
        MetaPermit {
            meta: &self.meta,
            _permit,
        }
    }

    fn waits_for_meta(&self, turn: &VolumeGuard) {
        turn.waits_for(format!("the metadata servers ({})", self.meta.endpoints().join(", ")));
    }

    fn handle(&self, number: u64) -> VolumeHandle {
        VolumeHandle {
            cluster: self.cluster,
            volume: VolumeId(number),
        }
    }

    /// Returns `NOT_FOUND` if `cluster` is not the plugin's cluster, because another cluster uses the same volume
    /// numbers for different volumes.
    fn check_cluster(&self, cluster: ClusterId) -> Result<(), Status> {
        if cluster == self.cluster {
            return Ok(());
        }
        let own = self.meta.identity().describe_cluster();
        Err(Status::not_found(format!(
            "the id belongs to cluster {cluster}, but the CSI plugin's credential is for cluster {own}"
        )))
    }

    fn select(&self, handle: VolumeHandle) -> Result<Option<VolumeSelector>, Status> {
        self.check_cluster(handle.cluster)?;
        Ok(VolumeSelector::id(handle.volume.0))
    }

    /// Returns the tenant that will own new volumes: `named` (the storage class's `tenant` parameter) or, if that is
    /// empty and the plugin's credential is restricted to exactly one tenant, that tenant. An empty result means no
    /// tenant.
    fn tenant(&self, named: &str) -> String {
        match &self.meta.identity().key().claims.tenants[..] {
            [only] if named.is_empty() => only.clone(),
            _ => named.to_string(),
        }
    }
}

/// Converts a `NOT_FOUND` error into `Ok(None)`.
fn if_found<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Converts the result of a mutating metadata request. Returns `Ok(None)` if the outcome is uncertain (no response, or
/// the name is already taken), so that the caller checks the state again: the change may already have been applied, by
/// this request or by one from a killed plugin instance.
fn if_certain<T>(result: Result<T, ClientError>) -> Result<Option<T>, Status> {
    match result {
        Err(error) if error.outcome_unknown || error.code == Code::NameTaken => Ok(None),
        result => result.map(Some).map_err(from_meta_error),
    }
}

fn uncertain_outcome() -> Status {
    Status::unavailable("the metadata servers have not confirmed the change: see `cairn status`, and try again")
}

fn page_size(max_entries: i32) -> Result<usize, Status> {
    match usize::try_from(max_entries) {
        Ok(0) => Ok(PAGE_MAX),
        Ok(count) => Ok(count.min(PAGE_MAX)),
        Err(_) => Err(Status::invalid_argument("`max_entries` must not be negative")),
    }
}

fn bad_token() -> Status {
    Status::aborted("`starting_token` is not valid: restart the listing from the beginning")
}
