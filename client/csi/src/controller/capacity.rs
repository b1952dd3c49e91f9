//! The CSI `GetCapacity` call. Volumes are thin-provisioned, so the maximum size of a new volume may exceed the
//! available space.

use cairn_api::admin;
use cairn_proto::limits::{BLOCK_BYTES, VOLUME_BYTES_MAX};
use tonic::Status;

use super::create::min_size_of;
use super::{Controller, parameters};
use crate::capability::{CapabilityError, Mode};
use crate::errors::{from_meta_error, missing};
use crate::locks::Call;
use crate::v1::*;

/// Capacity available for new volumes, in logical bytes (counting one replica).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct AvailableCapacity {
    /// Bytes of data that can still be written before the devices are full or the tenant's quota is reached.
    writable: u64,
    /// Bytes that can still be provisioned to new volumes, within the overcommit limit and tenant quota.
    provisionable: u64,
}

impl Controller {
    pub(super) async fn capacity(
        &self,
        _: Call,
        mut request: GetCapacityRequest,
    ) -> Result<GetCapacityResponse, Status> {
        let class = parameters::of_volume(&request.parameters, &Default::default())?;
        // Kubernetes sends a capability without an access mode; ignore such entries.
        let capabilities = &mut request.volume_capabilities;
        capabilities.retain(|it| it.access_mode.is_none_or(|it| it.mode != Mode::Unknown as i32));
        let floor = if capabilities.is_empty() {
            Ok(0)
        } else {
            min_size_of(capabilities)
        };
        let (floor, room) = match floor {
            Ok(floor) => (floor, self.available_capacity(&class).await?),
            Err(CapabilityError::Unsupported(_)) => Default::default(),
            Err(CapabilityError::MissingField(field)) => return Err(missing(field)),
        };
        let round_down = |bytes: u64| i64::try_from(bytes - bytes % BLOCK_BYTES as u64).unwrap_or(i64::MAX);
        Ok(GetCapacityResponse {
            available_capacity: round_down(room.writable.min(room.provisionable)),
            maximum_volume_size: Some(round_down(room.provisionable.min(VOLUME_BYTES_MAX))),
            minimum_volume_size: Some(round_down(floor.max(BLOCK_BYTES as u64))),
        })
    }

    async fn available_capacity(&self, class: &admin::CreateVolumeRequest) -> Result<AvailableCapacity, Status> {
        let mut medium = None;
        let mut replicas = class.replicas;
        if !class.profile.is_empty() {
            let all = self
                .acquire_permit()
                .await
                .list_profiles(admin::ListProfilesRequest {})
                .await
                .map_err(from_meta_error)?;
            let Some(profile) = all.profiles.into_iter().find(|it| it.name == class.profile) else {
                let message = format!("profile `{:.64}` not found: see `cairn profile list`", class.profile);
                return Err(Status::invalid_argument(message));
            };
            (medium, replicas) = (profile.medium, profile.replicas);
        }
        let status = self.acquire_permit().await.status().await.map_err(from_meta_error)?;
        if !status.is_from_leader() {
            return Err(Status::unavailable(
                "the metadata servers have no leader: see `cairn status`",
            ));
        }
        let settings = status.settings.unwrap_or_default();
        let pools = status.pools.iter().filter(|it| medium.is_none() || it.medium == medium);
        // A volume is placed within a single pool, so report the pool with the most space.
        let room = pools
            .map(|it| AvailableCapacity::of(it, replicas, &settings))
            .max()
            .unwrap_or_default();
        let name = self.tenant(&class.tenant);
        if name.is_empty() {
            return Ok(room);
        }
        let tenant = self
            .acquire_permit()
            .await
            .get_tenant(admin::GetTenantRequest { name })
            .await;
        Ok(room.within(&tenant.map_err(from_meta_error)?))
    }
}

impl AvailableCapacity {
    fn of(pool: &admin::Pool, replicas: u32, settings: &admin::Settings) -> AvailableCapacity {
        let replicas = u64::from(if replicas == 0 { pool.replicas.max(1) } else { replicas });
        let allowed = (pool.capacity_bytes / 100).saturating_mul(settings.overcommit_percent().into());
        AvailableCapacity {
            writable: pool.writable_bytes.saturating_mul(pool.replicas.into()) / replicas,
            provisionable: match settings.refuse_overcommit() {
                true => allowed.saturating_sub(pool.promised_bytes) / replicas,
                false => u64::MAX,
            },
        }
    }

    fn within(self, tenant: &admin::Tenant) -> AvailableCapacity {
        let left = |quota: Option<u64>, has| quota.map_or(u64::MAX, |quota| quota.saturating_sub(has));
        let quotas = tenant.quotas.unwrap_or_default();
        if tenant.full || left(quotas.volumes, tenant.volumes) == 0 {
            return AvailableCapacity::default();
        }
        AvailableCapacity {
            writable: self.writable.min(left(quotas.used_bytes, tenant.used_bytes())),
            provisionable: self
                .provisionable
                .min(left(quotas.provisioned_bytes, tenant.provisioned_bytes)),
        }
    }
}
