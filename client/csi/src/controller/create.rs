//! The CSI `CreateVolume` call. The command that creates a volume also sets identifying labels on it. A retried call
//! recognises the volume by these labels, and no call adopts a volume that was created by other means.

use cairn_api::admin::{self, VolumeSelector};
use cairn_api::names::full_name;
use cairn_api::{ClientError, Code};
use cairn_ops::snapshots::{by_id, request_id};
use tonic::Status;

use super::parameters::{self, Sizes};
use super::{Controller, if_certain, if_found, names, uncertain_outcome};
use crate::capability::{Capability, CapabilityError, FileSystem};
use crate::errors::{from_meta_error, missing};
use crate::ids::{SnapshotHandle, VolumeHandle};
use crate::limits::{
    ATTEMPTS_MAX, CLONE_SNAPSHOT_LIFETIME_MS, FLATTEN_AT_ORIGINS, VOLUME_BYTES_DEFAULT, XFS_BYTES_MIN,
};
use crate::locks::{Call, VolumeGuard};
use crate::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use crate::v1::*;

/// Key of the volume label that stores the name given in the CSI request.
const NAME_LABEL: &str = "csi/name";
/// Key of the volume label that stores the CSI id of the snapshot or volume that the volume was created from.
const SOURCE_LABEL: &str = "csi/source";

/// A parsed and validated CSI `CreateVolume` request.
struct VolumeSpec {
    /// Admin API request that creates the volume, with the size not yet filled in.
    volume: admin::CreateVolumeRequest,
    sizes: Sizes,
    /// Minimum volume size required by the requested file system, in bytes.
    min_size: u64,
    source: Option<Source>,
}

#[derive(Clone, Copy)]
enum Source {
    Snapshot(SnapshotHandle),
    Volume(VolumeHandle),
}

impl Controller {
    pub(super) async fn create(
        &self,
        call: Call,
        request: CreateVolumeRequest,
    ) -> Result<CreateVolumeResponse, Status> {
        let wanted = self.parse_request(&request)?;
        let created = self.change(call, wanted.volume.name.clone(), |this, turn| async move {
            for _ in 0..ATTEMPTS_MAX {
                if let Some(volume) = this.find_or_create(call, &turn, &wanted).await? {
                    if let Err(error) = this.bound_origins(&volume).await {
                        tracing::warn!(
                            "can't flatten the clone chain of volume `{}`, so it still depends on its \
                             parent snapshots: {error}",
                            volume.name
                        );
                    }
                    return Ok(this.describe(&volume));
                }
            }
            Err(uncertain_outcome())
        });
        Ok(CreateVolumeResponse {
            volume: Some(created.await?),
        })
    }

    pub(super) fn describe(&self, volume: &admin::Volume) -> Volume {
        let source = volume
            .labels
            .get(SOURCE_LABEL)
            .cloned()
            .map(|id| match id.contains('@') {
                true => Type::Snapshot(SnapshotSource { snapshot_id: id }),
                false => Type::Volume(VolumeSource { volume_id: id }),
            });
        Volume {
            capacity_bytes: volume.size_bytes as i64,
            volume_id: self.handle(volume.id).to_string(),
            volume_context: Default::default(),
            content_source: source.map(|it| VolumeContentSource { r#type: Some(it) }),
        }
    }

    fn parse_request(&self, request: &CreateVolumeRequest) -> Result<VolumeSpec, Status> {
        names::check(&request.name)?;
        let floor = min_size_of(&request.volume_capabilities).map_err(|it| it.status(tonic::Code::InvalidArgument))?;
        let mut volume = parameters::of_volume(&request.parameters, &request.mutable_parameters)?;
        let sizes = Sizes::parse(request.capacity_range.unwrap_or_default())?.admitting(floor, "XFS")?;
        let source = match request.volume_content_source.as_ref().map(|it| &it.r#type) {
            None => None,
            Some(None) => return Err(missing("volume_content_source.type")),
            Some(Some(Type::Snapshot(it))) => Some(Source::Snapshot(SnapshotHandle::parse(&it.snapshot_id)?)),
            Some(Some(Type::Volume(it))) => Some(Source::Volume(VolumeHandle::parse("volume_id", &it.volume_id)?)),
        };
        volume.tenant = self.tenant(&volume.tenant);
        volume.name = names::clean(&full_name(&volume.tenant, ""), &request.name);
        volume
            .labels
            .insert(NAME_LABEL.into(), request.name.replace(char::is_control, " "));
        volume.labels.extend(source.map(|source| match source {
            Source::Snapshot(id) => (SOURCE_LABEL.to_string(), id.to_string()),
            Source::Volume(id) => (SOURCE_LABEL.to_string(), id.to_string()),
        }));
        Ok(VolumeSpec {
            volume,
            sizes,
            min_size: floor,
            source,
        })
    }

    /// Makes one attempt to find or create the requested volume. Returns `None` if the outcome is uncertain and the
    /// caller should retry.
    async fn find_or_create(
        &self,
        call: Call,
        turn: &VolumeGuard,
        wanted: &VolumeSpec,
    ) -> Result<Option<admin::Volume>, Status> {
        let found = self
            .acquire_permit()
            .await
            .get_volume(VolumeSelector::name(&wanted.volume.name).into())
            .await;
        if let Some(found) = if_found(found.map_err(from_meta_error))? {
            return wanted.check_matches(&found).map(|()| Some(found));
        }
        match wanted.source {
            None => if_certain(
                self.acquire_permit()
                    .await
                    .create_volume(wanted.sized(0, VOLUME_BYTES_DEFAULT))
                    .await,
            ),
            Some(Source::Snapshot(handle)) => {
                let source = self.snapshot(handle).await?;
                let request = admin::CloneVolumeRequest {
                    source: Some(by_id(&source)),
                    volume: Some(wanted.clone_of(&source.volume, source.size_bytes)?),
                    present_state: false,
                };
                if_certain(self.acquire_permit().await.clone_volume(request).await)
            }
            Some(Source::Volume(handle)) => {
                let turns = [turn.clone(), self.lock_source(call, turn, handle).await?];
                let source = self.volume(handle).await?;
                let clone = wanted.clone_of(&source.name, source.size_bytes)?;
                match self.clone_present_state(&turns, source.id, clone).await {
                    // Another plugin instance deleted the temporary snapshot as a leftover, so retry.
                    Err(error) if error.code == Code::SnapshotNotFound => Ok(None),
                    result => if_certain(result),
                }
            }
        }
    }

    async fn clone_present_state(
        &self,
        turns: &[VolumeGuard],
        source: u64,
        clone: admin::CreateVolumeRequest,
    ) -> Result<admin::Volume, ClientError> {
        let named = |name: &str| admin::SnapshotSelector {
            volume: VolumeSelector::id(source),
            name: name.into(),
            layer: None,
        };
        let from = |source| admin::CloneVolumeRequest {
            source,
            volume: Some(clone.clone()),
            present_state: true,
        };
        match self.acquire_permit().await.clone_volume(from(Some(named("")))).await {
            Err(error) if error.code == Code::SnapshotNotFound => {}
            result => return result,
        }
        // Delete any snapshot left by an earlier call: it may lack writes made before this call.
        let snapshots = vec![named(names::CLONE_SNAPSHOT)];
        match self.discard(snapshots.clone()).await {
            Err(error) if error.code != Code::SnapshotNotFound => return Err(error),
            _ => {}
        }
        let request = admin::CreateSnapshotsRequest {
            snapshots,
            id: request_id(),
            lifetime_ms: Some(CLONE_SNAPSHOT_LIFETIME_MS),
            ..Default::default()
        };
        let taken = self.take(turns, request).await?;
        self.acquire_permit()
            .await
            .clone_volume(from(taken.first().map(by_id)))
            .await
    }

    /// Starts copying the inherited data into `clone`, making it independent of its source snapshot, if it is at least
    /// `FLATTEN_AT_ORIGINS` levels deep in a chain of clones of clones. This must be automatic: repeated snapshots and
    /// restores lengthen the chain, the metadata servers limit its length, and CSI has no call to flatten a clone.
    async fn bound_origins(&self, clone: &admin::Volume) -> Result<(), ClientError> {
        let mut origin = clone.origin.clone();
        for _ in 1..FLATTEN_AT_ORIGINS {
            let Some(next) = origin.take() else { break };
            origin = match self
                .acquire_permit()
                .await
                .get_volume(VolumeSelector::id(next.volume_id).into())
                .await
            {
                // The origin is a public snapshot of another tenant, whose volume is not visible.
                Err(error) if error.code == Code::VolumeNotFound => None,
                found => found?.origin,
            };
        }
        if origin.is_some() {
            let volume = VolumeSelector::id(clone.id);
            self.acquire_permit()
                .await
                .flatten_volume(admin::FlattenVolumeRequest { volume })
                .await?;
        }
        Ok(())
    }
}

/// Validates the mandatory list of `capabilities`, and returns the minimum volume size that they need, in bytes.
pub(super) fn min_size_of(capabilities: &[VolumeCapability]) -> Result<u64, CapabilityError> {
    if capabilities.is_empty() {
        return Err(CapabilityError::MissingField("volume_capabilities"));
    }
    capabilities.iter().try_fold(0, |floor, capability| {
        Ok(
            match Capability::parse(Some(capability))?.mount.and_then(|it| it.file_system) {
                Some(FileSystem::Xfs) => XFS_BYTES_MIN,
                _ => floor,
            },
        )
    })
}

impl VolumeSpec {
    fn sized(&self, floor: u64, default: u64) -> admin::CreateVolumeRequest {
        admin::CreateVolumeRequest {
            size_bytes: self.sizes.choose(self.min_size.max(floor), default),
            ..self.volume.clone()
        }
    }

    fn clone_of(&self, source: &str, size_bytes: u64) -> Result<admin::CreateVolumeRequest, Status> {
        // The clone would inherit the source's tenant, so a retried call would not find it under the expected name.
        if let Some((tenant, _)) = source.split_once('/').filter(|_| self.volume.tenant.is_empty()) {
            let message = format!(
                "the source volume belongs to tenant `{tenant}`: use a storage class that sets the parameter `tenant`"
            );
            return Err(Status::invalid_argument(message));
        }
        self.sizes.admitting(size_bytes, "the source")?;
        Ok(self.sized(size_bytes, size_bytes))
    }

    fn check_matches(&self, found: &admin::Volume) -> Result<(), Status> {
        let differs = |label: &str| self.volume.labels.get(label) != found.labels.get(label);
        let size = found.size_bytes;
        let why = match parameters::difference(&self.volume, found) {
            _ if differs(NAME_LABEL) => "it was not created by CSI under this name".to_string(),
            _ if differs(SOURCE_LABEL) => "it was created from a different source".to_string(),
            _ if !self.sizes.contains(size) || size < self.min_size => format!("its size is {size} bytes"),
            Some(key) => format!("its `{key}` setting differs"),
            None => return Ok(()),
        };
        Err(Status::already_exists(format!(
            "volume `{}` already exists, and {why}: choose another name",
            found.name
        )))
    }
}
