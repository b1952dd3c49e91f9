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
    ATTEMPTS_MAX, CLONE_SNAPSHOT_LIFETIME_MS, EXT4_BYTES_MIN, FLATTEN_AT_ORIGINS, VOLUME_BYTES_DEFAULT, XFS_BYTES_MIN,
};
use crate::locks::{Call, VolumeGuard};
use crate::mount_options;
use crate::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use crate::v1::*;

/// Key of the volume label that stores the name given in the CSI request.
const NAME_LABEL: &str = "csi/name";
/// Key of the volume label that stores the CSI id of the snapshot or volume that the volume was created from.
const SOURCE_LABEL: &str = "csi/source";
/// Key of the volume label that stores the file system that the volume was created for. The controller can't read a
/// volume, and needs the label to refuse a clone that could never be mounted (rule C13).
const FILE_SYSTEM_LABEL: &str = "csi/file-system";

/// A parsed and validated CSI `CreateVolume` request.
struct VolumeSpec {
    /// Admin API request that creates the volume, with the size not yet filled in.
    volume: admin::CreateVolumeRequest,
    sizes: Sizes,
    /// Minimum volume size required by the requested file system, in bytes.
    min_size: u64,
    source: Option<Source>,
    capabilities: Vec<Capability>,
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
        let invalid = |error: CapabilityError| error.status(tonic::Code::InvalidArgument);
        let mut floor = min_size_of(&request.volume_capabilities).map_err(invalid)?;
        let capabilities = request.volume_capabilities.iter().map(|it| Capability::parse(Some(it)));
        let capabilities = capabilities.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let mut volume = parameters::of_volume(&request.parameters, &request.mutable_parameters)?;
        let mut sizes = Sizes::parse(request.capacity_range.unwrap_or_default())?.admitting(floor, "XFS")?;
        let source = match request.volume_content_source.as_ref().map(|it| &it.r#type) {
            None => None,
            Some(None) => return Err(missing("volume_content_source.type")),
            Some(Some(Type::Snapshot(it))) => Some(Source::Snapshot(SnapshotHandle::parse(&it.snapshot_id)?)),
            Some(Some(Type::Volume(it))) => Some(Source::Volume(VolumeHandle::parse("volume_id", &it.volume_id)?)),
        };
        if source.is_none() && capabilities.iter().any(|it| it.mount.is_some()) {
            floor = floor.max(EXT4_BYTES_MIN);
            sizes = sizes.admitting(floor, "ext4")?;
        }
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
            capabilities,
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
            None => {
                let mut request = wanted.sized(0, VOLUME_BYTES_DEFAULT);
                label_file_system(&mut request, wanted.file_system(None)?);
                if_certain(self.acquire_permit().await.create_volume(request).await)
            }
            Some(Source::Snapshot(handle)) => {
                let source = self.snapshot(handle).await?;
                // The volume of a public snapshot may not be visible to this credential.
                let origin = if_found(self.record(handle.volume).await)?;
                let contents = origin.as_ref().and_then(labelled_file_system);
                let request = admin::CloneVolumeRequest {
                    source: Some(by_id(&source)),
                    volume: Some(wanted.clone_of(&source.volume, source.size_bytes, contents)?),
                    present_state: false,
                };
                if_certain(self.acquire_permit().await.clone_volume(request).await)
            }
            Some(Source::Volume(handle)) => {
                let turns = [turn.clone(), self.lock_source(call, turn, handle).await?];
                let source = self.volume(handle).await?;
                let clone = wanted.clone_of(&source.name, source.size_bytes, labelled_file_system(&source))?;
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
            // A backup, whose volume id is 0, ends the chain.
            let Some(next) = origin.take().filter(|it| it.volume_id != 0) else {
                break;
            };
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

fn labelled_file_system(volume: &admin::Volume) -> Option<FileSystem> {
    FileSystem::named(volume.labels.get(FILE_SYSTEM_LABEL)?)
}

fn label_file_system(volume: &mut admin::CreateVolumeRequest, file_system: Option<FileSystem>) {
    let label = file_system.map(|it| (FILE_SYSTEM_LABEL.to_string(), it.name().to_string()));
    volume.labels.extend(label);
}

impl VolumeSpec {
    fn sized(&self, floor: u64, default: u64) -> admin::CreateVolumeRequest {
        admin::CreateVolumeRequest {
            size_bytes: self.sizes.choose(self.min_size.max(floor), default),
            ..self.volume.clone()
        }
    }

    /// Returns the file system that the volume will have, after checking that all capabilities can mount it. `contents`
    /// is the file system of the source, if known. The result is `None` for a raw volume, and if it is unknown.
    fn file_system(&self, contents: Option<FileSystem>) -> Result<Option<FileSystem>, Status> {
        let mounts = self.capabilities.iter().filter_map(|it| Some((it, it.mount.as_ref()?)));
        if mounts.clone().next().is_none() {
            return Ok(None);
        }
        let requested = mounts.clone().find_map(|(_, mount)| mount.file_system);
        let default = self.source.is_none().then(FileSystem::default);
        let expected = contents.or(requested).or(default);
        for (capability, mount) in mounts {
            if let Some((wanted, expected)) = mount.file_system.zip(expected).filter(|(one, other)| one != other) {
                let wanted = wanted.name();
                let expected = expected.name();
                return Err(Status::invalid_argument(match contents {
                    Some(_) => format!(
                        "the source contains {expected}, and can't be mounted as {wanted}: use a storage class with \
                         the file system type {expected}"
                    ),
                    None => format!("a volume can't have both {expected} and {wanted}: request one file system type"),
                }));
            }
            let check = |file_system| mount_options::check_known(&mount.flags, file_system, capability.is_read_only());
            let checked = match expected {
                Some(file_system) => check(file_system),
                None => check(FileSystem::Xfs).or_else(|_| check(FileSystem::Ext4)),
            };
            checked.map_err(Status::invalid_argument)?;
        }
        // The clone of an unlabelled source may contain anything, whatever its class requests.
        Ok(expected.filter(|_| self.source.is_none() || contents.is_some()))
    }

    fn clone_of(
        &self,
        source: &str,
        size_bytes: u64,
        contents: Option<FileSystem>,
    ) -> Result<admin::CreateVolumeRequest, Status> {
        // The clone would inherit the source's tenant, so a retried call would not find it under the expected name.
        if let Some((tenant, _)) = source.split_once('/').filter(|_| self.volume.tenant.is_empty()) {
            let message = format!(
                "the source volume belongs to tenant `{tenant}`: use a storage class that sets the parameter `tenant`"
            );
            return Err(Status::invalid_argument(message));
        }
        self.sizes.admitting(size_bytes, "the source")?;
        let mut clone = self.sized(size_bytes, size_bytes);
        label_file_system(&mut clone, self.file_system(contents)?);
        Ok(clone)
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
