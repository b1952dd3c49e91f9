//! The CSI Node service. This file validates requests, and `volume` does the work. The service is stateless (C1).

mod family;
mod file_system;
mod format;
mod mounts;
mod superblock;
mod volume;

use std::fmt::Display;
use std::path::{Path, PathBuf};

use cairn_export::block::Driver;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status};

use self::volume::Volume;
use crate::capability::Capability;
use crate::errors::{RpcResult, for_platform_user, required};
use crate::ids::VolumeHandle;
use crate::locks::{Call, VolumeGuard, VolumeLocks};
use crate::v1::node_service_capability::{Rpc, Type, rpc};
use crate::v1::*;

/// The CSI Node service, which mounts volumes on one host. It obtains block devices over a local socket from the host's
/// export daemon, which does the cluster I/O, so it needs no cluster credential itself.
pub struct Node {
    name: String,
    export_dir: PathBuf,
    driver: Driver,
    locks: VolumeLocks,
}

impl Node {
    /// Creates the Node service. `name` is the host's name in Kubernetes or Nomad, `export_dir` is the directory with
    /// the control socket of the host's export process (which provides the block devices), and `driver` is the kernel
    /// block driver to use.
    pub fn new(name: String, export_dir: PathBuf, driver: Driver) -> Node {
        Node {
            name,
            export_dir,
            driver,
            locks: VolumeLocks::default(),
        }
    }

    fn volume(&self, id: VolumeHandle, turn: VolumeGuard) -> Volume {
        Volume {
            id,
            guard: turn,
            export_dir: self.export_dir.clone(),
            driver: self.driver,
            runtime: Handle::current(),
        }
    }

    async fn with_lock<T: Send + 'static>(
        &self,
        call: Call,
        id: VolumeHandle,
        work: impl FnOnce(Volume) -> Result<T, Status> + Send + 'static,
    ) -> RpcResult<T> {
        self.locks
            .run(call, id, |turn| on_thread(self.volume(id, turn), work))
            .await
            .map_err(for_platform_user)
    }
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> RpcResult<NodeGetCapabilitiesResponse> {
        use rpc::Type::{ExpandVolume, GetVolumeStats, SingleNodeMultiWriter, StageUnstageVolume};
        let all = [
            StageUnstageVolume,
            GetVolumeStats,
            ExpandVolume,
            rpc::Type::VolumeCondition,
            SingleNodeMultiWriter,
        ];
        let capabilities = Vec::from(all.map(|it| NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: it.into() })),
        }));
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> RpcResult<NodeGetInfoResponse> {
        Ok(Response::new(NodeGetInfoResponse {
            node_id: self.name.clone(),
            max_volumes_per_node: 0,
        }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> RpcResult<NodeStageVolumeResponse> {
        let (call, request) = Call::of("NodeStageVolume", request);
        required("volume_id", &request.volume_id)?;
        let staging = absolute("staging_target_path", &request.staging_target_path)?;
        let capability = capability(request.volume_capability.as_ref())?;
        let id = VolumeHandle::parse("volume_id", &request.volume_id)?;
        let work = move |volume: Volume| volume.stage(&staging, &capability).map(|()| NodeStageVolumeResponse {});
        self.with_lock(call, id, work).await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> RpcResult<NodeUnstageVolumeResponse> {
        let (call, request) = Call::of("NodeUnstageVolume", request);
        let staging = absolute("staging_target_path", &request.staging_target_path)?;
        let Ok(id) = VolumeHandle::parse("volume_id", required("volume_id", &request.volume_id)?) else {
            return Ok(Response::new(NodeUnstageVolumeResponse {}));
        };
        let work = move |volume: Volume| volume.unstage(&staging).map(|()| NodeUnstageVolumeResponse {});
        self.with_lock(call, id, work).await
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> RpcResult<NodePublishVolumeResponse> {
        let (call, request) = Call::of("NodePublishVolume", request);
        required("volume_id", &request.volume_id)?;
        let target = absolute("target_path", &request.target_path)?;
        let capability = capability(request.volume_capability.as_ref())?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition(
                "`staging_target_path` is missing from the request: stage the volume first",
            ));
        }
        let staging = absolute("staging_target_path", &request.staging_target_path)?;
        let id = VolumeHandle::parse("volume_id", &request.volume_id)?;
        let work = move |volume: Volume| {
            volume.publish(
                &staging,
                &target,
                &capability,
                request.readonly,
                &request.volume_context,
            )?;
            Ok(NodePublishVolumeResponse {})
        };
        self.with_lock(call, id, work).await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> RpcResult<NodeUnpublishVolumeResponse> {
        let (call, request) = Call::of("NodeUnpublishVolume", request);
        let target = absolute("target_path", &request.target_path)?;
        let Ok(id) = VolumeHandle::parse("volume_id", required("volume_id", &request.volume_id)?) else {
            return Ok(Response::new(NodeUnpublishVolumeResponse {}));
        };
        let work = move |volume: Volume| volume.unpublish(&target).map(|()| NodeUnpublishVolumeResponse {});
        self.with_lock(call, id, work).await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> RpcResult<NodeGetVolumeStatsResponse> {
        let (call, request) = Call::of("NodeGetVolumeStats", request);
        let path = PathBuf::from(required("volume_path", &request.volume_path)?);
        let id = VolumeHandle::parse("volume_id", &request.volume_id)?;
        // Use a separate lock from the volume's other calls: the volume condition matters most while one of them hangs.
        let turn = self.locks.acquire(call, &format!("{id}, statistics")).await?;
        on_thread(self.volume(id, turn), move |volume| {
            volume.statistics(&path).map(Response::new)
        })
        .await
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> RpcResult<NodeExpandVolumeResponse> {
        let (call, request) = Call::of("NodeExpandVolume", request);
        let path = PathBuf::from(required("volume_path", &request.volume_path)?);
        if let Some(given) = &request.volume_capability {
            Capability::parse(Some(given)).map_err(|it| it.status(Code::InvalidArgument))?;
        }
        let range = request.capacity_range.unwrap_or_default();
        if range.required_bytes < 0 || range.limit_bytes < 0 {
            return Err(Status::invalid_argument("`capacity_range` must not be negative"));
        }
        let id = VolumeHandle::parse("volume_id", &request.volume_id)?;
        self.with_lock(call, id, move |volume| volume.expand(&path, range))
            .await
    }
}

/// Runs the blocking `work` on a new thread. A system call on a stalled disk blocks its thread, so with a thread pool
/// such calls would delay other volumes (C10).
async fn on_thread<T: Send + 'static>(
    volume: Volume,
    work: impl FnOnce(Volume) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("volume".into());
    thread
        .spawn(move || drop(sender.send(work(volume))))
        .map_err(internal_error("start a thread"))?;
    result.await.map_err(internal_error("finish the call"))?
}

fn capability(given: Option<&VolumeCapability>) -> Result<Capability, Status> {
    Capability::parse(given).map_err(|it| it.status(Code::FailedPrecondition))
}

fn absolute(field: &str, text: &str) -> Result<PathBuf, Status> {
    let path = Path::new(required(field, text)?);
    if !path.is_absolute() || path.file_name().is_none() {
        return Err(Status::invalid_argument(format!(
            "`{field}` must be an absolute path that ends with a name"
        )));
    }
    Ok(path.into())
}

/// Returns a closure for `map_err` that turns an error into an `INTERNAL` status with the message "can't `what`".
fn internal_error<E: Display>(what: impl Display) -> impl FnOnce(E) -> Status {
    move |error| Status::internal(format!("can't {what}: {error}"))
}
