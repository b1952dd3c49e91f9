//! The quota on the bytes that a tenant keeps in each backup store. Invariants:
//!
//! 1. No backup starts while its tenant is at the quota. The check is made when a job is leased, not when it is queued.
//!    Otherwise a tenant below its quota queues 512 full backups at once, and all of them run.
//! 2. The quota stops nothing but backups, so a tenant can always restore and delete.
//! 3. The backups of deleted volumes count. Otherwise a tenant escapes by deleting each volume after its backup.

use cairn_api::Code;
use cairn_proto::units::ByteSize;

use super::{JobKind, JobSpec, tenant_of};
use crate::state::codec::record;
use crate::state::events::EventDetails;
use crate::state::tenants::{NO_QUOTA, SetTenant};
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that creates or changes a tenant, and sets its backup quota. Idempotent.
    pub struct SetBackupQuota {
        /// The tenant's name and other settings.
        pub set: SetTenant,
        /// Maximum bytes of the tenant's backups in each store. [`NO_QUOTA`] removes the quota.
        pub bytes: u64,
    }
}

impl State {
    /// Returns the maximum bytes of the backups of `tenant` in each store; `None` if there is no limit.
    pub fn backup_quota(&self, tenant: &str) -> Option<u64> {
        self.backup_quotas.get(tenant).copied()
    }

    /// Returns the bytes that `tenant` keeps in the store in which it keeps the most.
    pub fn largest_backup_usage(&self, tenant: &str) -> u64 {
        let stores = self.backups.stores.keys();
        let usage = stores.map(|store| self.store_usage.of_tenant(store, tenant));
        usage.max().unwrap_or(0)
    }

    /// Checks that the quota of its tenant allows the job `spec` to start.
    pub(crate) fn check_job_quota(&self, spec: &JobSpec) -> Result<(), Refusal> {
        match spec.kind {
            JobKind::Backup => self.check_backup_quota(&spec.store, tenant_of(&spec.volume)),
            _ => Ok(()),
        }
    }

    /// Checks that `tenant` is below its quota in `store`.
    pub(crate) fn check_backup_quota(&self, store: &str, tenant: &str) -> Result<(), Refusal> {
        let Some(quota) = self.backup_quota(tenant) else {
            return Ok(());
        };
        let stored = self.store_usage.of_tenant(store, tenant);
        if stored < quota {
            return Ok(());
        }
        let message = format!(
            "tenant `{tenant}` keeps {} in store `{store}`, and has reached its backup quota of {}: delete backups \
             and wait for the sweep, or ask an operator to run `cairn tenant set {tenant} --backups QUOTA`",
            ByteSize(stored),
            ByteSize(quota)
        );
        Err(Refusal::new(Code::QuotaExceeded, message))
    }

    pub(in crate::state) fn set_backup_quota(
        &mut self,
        time_ms: u64,
        command: &SetBackupQuota,
    ) -> Result<Outcome, Refusal> {
        let name = &command.set.name;
        let quota_bytes = Some(command.bytes).filter(|bytes| *bytes != NO_QUOTA);
        let is_changed = self.backup_quota(name) != quota_bytes;
        if is_changed && command.set.create && self.tenants.contains_key(name) {
            return Err(crate::state::tenants::tenant_exists(name));
        }
        let outcome = self.set_tenant(time_ms, &command.set)?;
        if is_changed {
            match quota_bytes {
                Some(bytes) => _ = self.backup_quotas.insert(name.clone(), bytes),
                None => _ = self.backup_quotas.remove(name),
            }
            self.log_tenant_event(time_ms, name, EventDetails::BackupQuotaSet { quota_bytes });
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::backups::tests::order;
    use crate::state::command::DeleteTenant;
    use crate::state::tests::Fixture;

    fn quota(create: bool, bytes: u64) -> SetBackupQuota {
        let set = SetTenant {
            name: "a".into(),
            create,
            ..SetTenant::default()
        };
        SetBackupQuota { set, bytes }
    }

    #[test]
    fn a_quota_stops_only_the_backups_of_its_tenant_and_ends_with_it() {
        let mut fixture = Fixture::new(3);
        fixture.apply(quota(true, 0)).unwrap();
        fixture.apply(quota(true, 0)).unwrap();
        assert_eq!(fixture.apply(quota(true, 1)).unwrap_err().code, Code::NameTaken);
        let may_start = |kind, volume| fixture.0.check_job_quota(&order(kind, volume)).is_ok();
        assert!(!may_start(JobKind::Backup, "a/v"));
        assert!(may_start(JobKind::Backup, "b/v") && may_start(JobKind::Backup, "v"));
        assert!(may_start(JobKind::Delete, "a/v") && may_start(JobKind::Restore, "a/v"));
        fixture.apply(quota(false, NO_QUOTA)).unwrap();
        assert_eq!(fixture.0.backup_quota("a"), None);
        fixture.apply(quota(false, 5)).unwrap();
        fixture.apply(DeleteTenant { name: "a".into() }).unwrap();
        assert_eq!(fixture.0.backup_quota("a"), None);
    }
}
