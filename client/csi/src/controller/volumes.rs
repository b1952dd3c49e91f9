//! The CSI calls on existing volumes: delete, expand, get, list and validate.

use cairn_api::names::former_name;
use cairn_api::{Code, ProblemCode, admin};
use tokio::time::Instant;
use tonic::Status;

use super::create::min_size_of;
use super::parameters::{self, Sizes};
use super::{Controller, bad_token, if_found, page_size};
use crate::capability::{Capability, CapabilityError};
use crate::errors::{from_meta_error, missing, required};
use crate::ids::VolumeHandle;
use crate::limits::{RELEASE_POLL, RELEASE_WAIT};
use crate::locks::Call;
use crate::v1::*;

impl Controller {
    /// Fetches the metadata record of a volume, even if the volume is in the trash.
    ///
    /// For an id that they have never issued, the metadata servers return `Recovering` instead of "not found", because
    /// the volume could exist in metadata that was lost (rule M3). CSI requires `NOT_FOUND`, so the plugin returns that
    /// itself, unless the cluster status suggests that metadata was really lost.
    pub(super) async fn record(&self, handle: VolumeHandle) -> Result<admin::Volume, Status> {
        let request = admin::GetVolumeRequest::from(self.select(handle)?);
        let meta = self.acquire_permit().await;
        let doubt = match meta.get_volume(request.clone()).await {
            Err(error) if error.code == Code::Recovering => error,
            result => return result.map_err(from_meta_error),
        };
        if may_lack_volumes(&meta.status().await.map_err(from_meta_error)?) {
            return Err(from_meta_error(doubt));
        }
        // Query again, because a recovery may have finished between the two responses.
        meta.get_volume(request).await.map_err(|error| match error.code {
            Code::Recovering => Status::not_found(format!("volume `{handle}` not found: see `cairn volume list`")),
            _ => from_meta_error(error),
        })
    }

    pub(super) async fn volume(&self, handle: VolumeHandle) -> Result<admin::Volume, Status> {
        let volume = Some(self.record(handle).await?).filter(|it| it.trashed_unix_ms.is_none());
        volume.ok_or_else(|| Status::not_found(format!("volume `{handle}` was deleted: see `cairn trash list`")))
    }

    pub(super) async fn delete(
        &self,
        call: Call,
        request: DeleteVolumeRequest,
    ) -> Result<DeleteVolumeResponse, Status> {
        if let Some(handle) = if_found(VolumeHandle::parse("volume_id", &request.volume_id))? {
            let deleted = self.change(call, handle, |this, turn| async move {
                this.record(handle).await?;
                let request = admin::TrashVolumeRequest {
                    volume: this.select(handle)?,
                    force: false,
                    when_unused: true,
                };
                let end = Instant::now() + RELEASE_WAIT;
                loop {
                    match this.acquire_permit().await.trash_volume(request.clone()).await {
                        Err(error) if error.code == Code::VolumeAttached && Instant::now() < end => {
                            turn.waits_for(format!("the volume's client to disconnect: {error}"));
                        }
                        result => return result.map_err(from_meta_error),
                    }
                    tokio::time::sleep(RELEASE_POLL).await;
                }
            });
            if_found(deleted.await)?;
        }
        Ok(DeleteVolumeResponse {})
    }

    pub(super) async fn expand(
        &self,
        call: Call,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        required("volume_id", &request.volume_id)?;
        let range = request.capacity_range.filter(|it| *it != CapacityRange::default());
        let sizes = Sizes::parse(range.ok_or_else(|| missing("capacity_range"))?)?;
        let capability = request.volume_capability.map(|it| Capability::parse(Some(&it)));
        let capability = capability
            .transpose()
            .map_err(|it| it.status(tonic::Code::InvalidArgument))?;
        let handle = VolumeHandle::parse("volume_id", &request.volume_id)?;
        let grown = self.change(call, handle, |this, _| async move {
            let volume = this.volume(handle).await?;
            if volume.size_bytes >= sizes.required {
                return Ok(volume);
            }
            let request = admin::ResizeVolumeRequest {
                volume: this.select(handle)?,
                size_bytes: sizes.choose(0, 0),
                force: false,
            };
            this.acquire_permit()
                .await
                .resize_volume(request)
                .await
                .map_err(from_meta_error)
        });
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: grown.await?.size_bytes as i64,
            // A raw block device grows without a call to the node.
            node_expansion_required: capability.is_none_or(|it| it.mount.is_some()),
        })
    }

    pub(super) async fn show(
        &self,
        _: Call,
        request: ControllerGetVolumeRequest,
    ) -> Result<ControllerGetVolumeResponse, Status> {
        let volume = self
            .volume(VolumeHandle::parse("volume_id", &request.volume_id)?)
            .await?;
        Ok(ControllerGetVolumeResponse {
            volume: Some(self.describe(&volume)),
            status: Some(VolumeStatus::default()),
        })
    }

    /// Implements CSI `ListVolumes`. The pagination token is the id of the last volume returned, and stays valid until
    /// that volume is purged from the trash.
    pub(super) async fn list(&self, _: Call, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
        let mut page = admin::ListVolumesRequest {
            limit: page_size(request.max_entries)? as u32,
            ..Default::default()
        };
        if !request.starting_token.is_empty() {
            let last = VolumeHandle::parse("starting_token", &request.starting_token).map_err(|_| bad_token())?;
            let last = if_found(self.record(last).await)?.ok_or_else(bad_token)?;
            page.after = former_name(&last.name).into();
        }
        let page = self
            .acquire_permit()
            .await
            .list_volumes(page)
            .await
            .map_err(from_meta_error)?;
        let entry = |it| list_volumes_response::Entry {
            volume: Some(self.describe(it)),
        };
        let last = page.volumes.last().filter(|_| page.more);
        Ok(ListVolumesResponse {
            entries: page.volumes.iter().map(entry).collect(),
            next_token: last.map(|it| self.handle(it.id).to_string()).unwrap_or_default(),
        })
    }

    pub(super) async fn validate(
        &self,
        _: Call,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        required("volume_id", &request.volume_id)?;
        let floor = match min_size_of(&request.volume_capabilities) {
            Err(CapabilityError::MissingField(field)) => return Err(missing(field)),
            Err(CapabilityError::Unsupported(why)) => Err(why),
            Ok(floor) => Ok(floor),
        };
        let volume = self
            .volume(VolumeHandle::parse("volume_id", &request.volume_id)?)
            .await?;
        let class = parameters::of_volume(&request.parameters, &request.mutable_parameters);
        let message = match (floor, class.map(|class| parameters::difference(&class, &volume))) {
            (Err(why), _) => why,
            (Ok(floor), _) if volume.size_bytes < floor => {
                format!("XFS needs a volume of at least {floor} bytes: expand the volume")
            }
            (_, Err(status)) => status.message().to_string(),
            (_, Ok(Some(key))) => format!(
                "the `{key}` setting of volume `{}` differs from the request",
                volume.name
            ),
            (_, Ok(None)) => String::new(),
        };
        let confirmed = message
            .is_empty()
            .then_some(validate_volume_capabilities_response::Confirmed {
                volume_context: request.volume_context,
                volume_capabilities: request.volume_capabilities,
                parameters: request.parameters,
            });
        Ok(ValidateVolumeCapabilitiesResponse { confirmed, message })
    }
}

fn may_lack_volumes(status: &admin::ClusterStatus) -> bool {
    let signs = [
        ProblemCode::Recovering,
        ProblemCode::MetadataBehind,
        ProblemCode::VolumesNotServed,
    ]
    .map(ProblemCode::as_str);
    let mut problems = status.problems.iter().chain(&status.notices);
    !status.is_from_leader() || problems.any(|it| signs.contains(&it.code.as_str()))
}
