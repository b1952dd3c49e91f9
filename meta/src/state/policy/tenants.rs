//! Tenants, their volume namespaces and their quotas. Invariants:
//!
//! 1. A volume of tenant `alpha` is called `alpha/NAME`, and no other volume name contains a `/`. So tenants never
//!    compete for a name, and a name means the same volume for every caller.
//! 2. Every volume's tenant exists.
//! 3. No command raises a tenant's usage above its quota. Usage may exceed a quota that was lowered afterwards.
//!    The snapshots and bookmarks of backups are exempt (rule LK4).
//!
//! Used bytes are not in the replicated state. The leader adds them up (`retention/policy.rs`), and records only which
//! tenants are full.

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use cairn_proto::qos::Qos;
use cairn_proto::units::ByteSize;

use super::qos::check_qos;
use crate::limits::{TENANT_BYTES_MAX, TENANTS_MAX};
use crate::state::access::principals::check_name;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::events::{Event, EventDetails};
use crate::state::history::check_lock_length;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// A tenant: an owner of volumes, with its own namespace and quotas.
    #[derive(Default)]
    pub struct Tenant {
        /// Resource quotas of the tenant.
        pub quotas: Quotas,
        /// Default QoS limits for each of the tenant's volumes.
        pub qos: Qos,
        /// Whether the tenant has reached its quota of used bytes, so that devices refuse its new data.
        pub is_full: bool,
        /// The longest lock of the tenant's snapshots in milliseconds; `None` for the cluster's limit (rule LK3).
        pub max_lock_ms: Option<u64>,
    }
}

record! {
    /// A tenant's resource limits, which include volumes in the trash. `None` means unlimited. Byte quotas count a
    /// single replica.
    #[derive(Copy, Default)]
    pub struct Quotas {
        /// Maximum number of volumes.
        pub volumes: Option<u64>,
        /// Maximum total number of snapshots and bookmarks (markers of deleted snapshots) of the tenant's volumes.
        pub snapshots: Option<u64>,
        /// Maximum total size of the tenant's volumes, in bytes.
        pub provisioned_bytes: Option<u64>,
        /// Maximum bytes of data actually stored in the tenant's volumes and snapshots.
        pub used_bytes: Option<u64>,
        /// Maximum total of guaranteed IOPS (floors) over the tenant's volumes.
        pub floor_iops: Option<u64>,
        /// Maximum bytes of the tenant's backups in each store.
        pub backup_bytes: Option<u64>,
    }
}

record! {
    /// Command that creates or changes a tenant. Idempotent.
    #[derive(Default)]
    pub struct SetTenant {
        /// Name of the tenant.
        pub name: String,
        /// `true` to create a new tenant, `false` to change an existing one.
        pub create: bool,
        /// New default QoS limits for the tenant's volumes; `None` leaves them unchanged.
        pub qos: Option<Qos>,
        /// The quotas to change. `None` leaves a quota unchanged, and [`NO_QUOTA`] removes it.
        pub quotas: Quotas,
        /// New value of [`Tenant::max_lock_ms`]; `None` leaves it unchanged.
        pub max_lock_ms: Option<Option<u64>>,
    }
}

/// Quota value that removes the limit when used in [`SetTenant`].
pub const NO_QUOTA: u64 = u64::MAX;

record! {
    /// Command that deletes a tenant. Refused while the tenant has a volume or a credential.
    pub struct DeleteTenant {
        /// Name of the tenant to delete.
        pub name: String,
    }
}

record! {
    /// Command that records that a tenant's used bytes have crossed its quota, in either direction.
    pub struct NoteTenantUsage {
        /// Name of the tenant.
        pub name: String,
        /// The tenant's used bytes, summed from the nodes' reports.
        pub used_bytes: u64,
    }
}

/// Amounts of quota-limited resources that a tenant uses, or requests in addition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotaUsage {
    pub volumes: u64,
    pub snapshots: u64,
    pub provisioned_bytes: u128,
    pub floor_iops: u64,
}

impl QuotaUsage {
    /// Updates the per-tenant quota usage in `tallies` for one volume that changed from `old` to `new`. A volume counts
    /// with the largest size that it has ever had: a rollback to a smaller size frees no quota, because it can be
    /// undone.
    pub(in crate::state) fn apply_change(
        tallies: &mut Map<String, QuotaUsage>,
        old: Option<&Volume>,
        new: Option<&Volume>,
    ) {
        if let Some(new) = new.filter(|it| !it.tenant.is_empty()) {
            let tally = tallies.get_or_insert_with(new.tenant.clone(), QuotaUsage::default);
            tally.volumes += 1;
            tally.snapshots += new.history.snapshots.len() as u64;
            tally.provisioned_bytes += u128::from(new.extent_bytes());
            tally.floor_iops += new.qos.floor();
        }
        if let Some(old) = old
            && let Some(tally) = tallies.get_mut(&old.tenant)
        {
            tally.volumes -= 1;
            tally.snapshots -= old.history.snapshots.len() as u64;
            tally.provisioned_bytes -= u128::from(old.extent_bytes());
            tally.floor_iops -= old.qos.floor();
            if tally.volumes == 0 {
                tallies.remove(&old.tenant);
            }
        }
    }
}

impl Quotas {
    /// Returns whether `used_bytes` reaches the quota of used bytes.
    pub(crate) fn is_filled_by(&self, used_bytes: u64) -> bool {
        self.used_bytes.is_some_and(|quota| used_bytes >= quota)
    }

    fn changed(self, change: Quotas) -> Quotas {
        let one = |new: Option<u64>, old| new.or(old).filter(|quota| *quota != NO_QUOTA);
        Quotas {
            volumes: one(change.volumes, self.volumes),
            snapshots: one(change.snapshots, self.snapshots),
            provisioned_bytes: one(change.provisioned_bytes, self.provisioned_bytes),
            used_bytes: one(change.used_bytes, self.used_bytes),
            floor_iops: one(change.floor_iops, self.floor_iops),
            backup_bytes: one(change.backup_bytes, self.backup_bytes),
        }
    }
}

impl std::fmt::Display for Quotas {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [volumes, snapshots, floors] =
            [self.volumes, self.snapshots, self.floor_iops].map(|it| it.map_or("none".into(), |it| it.to_string()));
        let [provisioned, used, backups] = [self.provisioned_bytes, self.used_bytes, self.backup_bytes]
            .map(|it| it.map_or("none".into(), |it| size(it.into())));
        write!(
            f,
            "volumes {volumes}, snapshots {snapshots}, provisioned {provisioned}, used {used}, floors {floors}, \
             backups {backups}"
        )
    }
}

impl State {
    /// Returns all tenants, by name.
    pub fn tenants(&self) -> &Map<String, Tenant> {
        &self.tenants
    }

    pub(crate) fn tenant(&self, name: &str) -> Result<&Tenant, Refusal> {
        self.tenants.get(name).ok_or_else(|| no_tenant(name))
    }

    pub(crate) fn quota_usage(&self, tenant: &str) -> QuotaUsage {
        self.lookup().quota_usage.get(tenant).copied().unwrap_or_default()
    }

    /// Iterates over the volumes of `tenant` that are not in the trash.
    pub(crate) fn volumes_of_tenant(&self, tenant: &str) -> impl Iterator<Item = VolumeId> {
        // In ASCII, `0` directly follows `/`, so this range covers exactly the names with the tenant's prefix.
        self.names
            .range(format!("{tenant}/")..format!("{tenant}0"))
            .map(|(_, id)| *id)
    }

    /// Checks that tenant `name` stays within its quotas if it gets the additional resources in `more`. Does not scan
    /// any volumes.
    pub fn check_quotas(&self, name: &str, more: QuotaUsage) -> Result<(), Refusal> {
        if name.is_empty() {
            return Ok(());
        }
        let tenant = self.tenant(name)?;
        let has = self.quota_usage(name);
        let check = |flag: &str, quota: Option<u64>, has: u128, more: u128, say: fn(u128) -> String| {
            let Some(quota) = quota.map(u128::from).filter(|quota| more > 0 && has + more > *quota) else {
                return Ok(());
            };
            let [quota, has, more] = [quota, has, more].map(say);
            let message = format!(
                "tenant `{name}` would exceed its quota of {quota} {flag} (current: {has}, requested: {more} more): {}",
                quota_advice(name, flag)
            );
            Err(Refusal::new(Code::QuotaExceeded, message))
        };
        let quotas = tenant.quotas;
        let count = |count: u128| count.to_string();
        check(
            "volumes",
            quotas.volumes,
            has.volumes.into(),
            more.volumes.into(),
            count,
        )?;
        check(
            "snapshots",
            quotas.snapshots,
            has.snapshots.into(),
            more.snapshots.into(),
            count,
        )?;
        check(
            "provisioned",
            quotas.provisioned_bytes,
            has.provisioned_bytes,
            more.provisioned_bytes,
            size,
        )?;
        let iops = |count| format!("{count} IOPS");
        check(
            "floors",
            quotas.floor_iops,
            has.floor_iops.into(),
            more.floor_iops.into(),
            iops,
        )?;
        // A full tenant gets no new volume: devices learn of it only after a short delay, during which it could accept
        // data.
        if tenant.is_full && more.volumes > 0 {
            return Err(Refusal::new(Code::QuotaExceeded, tenant.full_message(name)));
        }
        Ok(())
    }

    /// Checks that tenant `name` stays within its quota if its guaranteed IOPS (floors) rise by `floor_iops`.
    pub(in crate::state) fn check_floor_quota(&self, name: &str, floor_iops: u64) -> Result<(), Refusal> {
        self.check_quotas(
            name,
            QuotaUsage {
                floor_iops,
                ..QuotaUsage::default()
            },
        )
    }

    pub(in crate::state) fn set_tenant(&mut self, time_ms: u64, command: &SetTenant) -> Result<Outcome, Refusal> {
        let name = &command.name;
        check_name(name, "tenant", TENANT_BYTES_MAX)?;
        let old = self.tenants.get(name);
        let mut new = if command.create {
            Tenant::default()
        } else {
            self.tenant(name)?.clone()
        };
        new.quotas = new.quotas.changed(command.quotas);
        new.qos = command.qos.unwrap_or(new.qos);
        check_qos(new.qos)?;
        new.max_lock_ms = command.max_lock_ms.unwrap_or(new.max_lock_ms);
        new.max_lock_ms.map_or(Ok(()), check_lock_length)?;
        new.is_full = old.is_some_and(|old| old.is_full) && new.quotas.used_bytes.is_some();
        if old == Some(&new) {
            return Ok(Outcome::Done);
        }
        if command.create && old.is_some() {
            return Err(tenant_exists(name));
        }
        if command.create && self.tenants.len() >= TENANTS_MAX {
            let message =
                format!("the cluster has reached the limit of {TENANTS_MAX} tenants: delete an unused tenant");
            return Err(Refusal::new(Code::TooMany, message));
        }
        let details = EventDetails::TenantSet {
            is_new: old.is_none(),
            quotas: new.quotas,
            limits: new.qos,
        };
        let limit_ms = new.max_lock_ms;
        let events = [
            old.is_none_or(|old| (old.quotas, old.qos) != (new.quotas, new.qos))
                .then_some(details),
            (old.and_then(|old| old.max_lock_ms) != limit_ms).then_some(EventDetails::TenantLockLimitSet { limit_ms }),
        ];
        let has_other_limits = old.is_some_and(|old| old.qos != new.qos);
        let insert = |state: &mut State| drop(state.tenants.insert(name.clone(), new));
        match has_other_limits {
            true => self.change_defaults(|volume| volume.tenant == *name, insert)?,
            false => insert(self),
        }
        for details in events.into_iter().flatten() {
            self.log_tenant_event(time_ms, name, details);
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn delete_tenant(
        &mut self,
        time_ms: u64,
        DeleteTenant { name }: &DeleteTenant,
    ) -> Result<Outcome, Refusal> {
        self.check_not_recovering()?;
        self.tenant(name)?;
        if let count @ 1.. = self.quota_usage(name).volumes {
            let message = format!(
                "tenant `{name}` still has volumes ({count}, including the trash): delete and purge them first"
            );
            return Err(Refusal::new(Code::TenantInUse, message));
        }
        // A leftover credential would give access to the volumes of a future tenant with the same name.
        if let Some((user, _)) = self.principals.iter().find(|(_, it)| it.profile.tenants.contains(name)) {
            let message =
                format!("credential `{user}` still refers to tenant `{name}`: revoke or replace the credential first");
            return Err(Refusal::new(Code::TenantInUse, message));
        }
        self.tenants.remove(name);
        self.log_tenant_event(time_ms, name, EventDetails::TenantDeleted);
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn note_tenant_usage(
        &mut self,
        time_ms: u64,
        command: &NoteTenantUsage,
    ) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let tenant = self.tenants.get_mut(name).ok_or_else(|| no_tenant(name))?;
        let is_full = tenant.quotas.is_filled_by(command.used_bytes);
        if std::mem::replace(&mut tenant.is_full, is_full) != is_full {
            let used_bytes = command.used_bytes;
            let quota_bytes = tenant.quotas.used_bytes.unwrap_or(0);
            let details = match is_full {
                true => EventDetails::TenantFull {
                    used_bytes,
                    quota_bytes,
                },
                false => EventDetails::TenantHasRoom {
                    used_bytes,
                    quota_bytes,
                },
            };
            self.log_tenant_event(time_ms, name, details);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn log_tenant_event(&mut self, time_ms: u64, name: &str, details: EventDetails) {
        let mut event = Event::new(time_ms, details);
        event.tenant = name.to_string();
        self.log_event(event);
    }
}

impl Tenant {
    /// Returns the error message for users while tenant `name` has exhausted its quota of used bytes.
    pub(crate) fn full_message(&self, name: &str) -> String {
        let quota = ByteSize(self.quotas.used_bytes.unwrap_or(0));
        format!(
            "tenant `{name}` has reached its space quota of {quota} and cannot write new data: {}",
            quota_advice(name, "used")
        )
    }
}

fn quota_advice(tenant: &str, flag: &str) -> String {
    format!(
        "delete volumes or snapshots and purge the trash, or ask an operator to run `cairn tenant set {tenant} \
         --{flag} QUOTA`"
    )
}

fn size(bytes: u128) -> String {
    ByteSize(bytes.try_into().unwrap_or(u64::MAX)).to_string()
}

fn tenant_exists(name: &str) -> Refusal {
    let message = format!("tenant `{name}` already exists: change it with `cairn tenant set {name}`");
    Refusal::new(Code::NameTaken, message)
}

/// Returns the error for an unknown tenant.
pub fn no_tenant(name: &str) -> Refusal {
    let name = String::from_iter(name.escape_debug().take(TENANT_BYTES_MAX));
    let message = format!("tenant `{name}` not found: an operator can create it with `cairn tenant create {name}`");
    Refusal::new(Code::TenantNotFound, message)
}

/// Validates the full name of a volume of `tenant`, which is empty for a volume without a tenant.
pub(in crate::state) fn check_volume_name(name: &str, tenant: &str) -> Result<(), Refusal> {
    if tenant.is_empty() {
        return check_name(name, "volume", VOLUME_NAME_BYTES_MAX);
    }
    check_name(tenant, "tenant", TENANT_BYTES_MAX)?;
    match name.split_once('/') {
        Some((own, rest)) if own == tenant => check_name(rest, "volume", VOLUME_NAME_BYTES_MAX - own.len() - 1),
        _ => Err(Refusal::new(
            Code::InvalidName,
            format!(
                "the volume belongs to tenant `{tenant}` and cannot move to another tenant: use a name of the form \
                 `{tenant}/NAME`"
            ),
        )),
    }
}
