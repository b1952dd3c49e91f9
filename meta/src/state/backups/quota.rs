//! The quota on the bytes that a tenant keeps in each backup store. Invariants:
//!
//! 1. No backup starts while its tenant is at the quota. The check is made when a job is leased, not when it is queued.
//!    Otherwise a tenant below its quota queues 512 full backups at once, and all of them run.
//! 2. The quota stops nothing but backups, so a tenant can always restore and delete.
//! 3. The backups of deleted volumes count. Otherwise a tenant escapes by deleting each volume after its backup.

use cairn_api::Code;
use cairn_proto::units::ByteSize;

use super::{JobKind, JobSpec, tenant_of};
use crate::state::{Refusal, State};

impl State {
    /// Returns the maximum bytes of the backups of `tenant` in each store; `None` if there is no limit.
    pub fn backup_quota(&self, tenant: &str) -> Option<u64> {
        self.tenants.get(tenant)?.quotas.backup_bytes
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::backups::tests::order;
    use crate::state::command::DeleteTenant;
    use crate::state::policy::tenants::{NO_QUOTA, Quotas, SetTenant};
    use crate::state::tests::Fixture;

    fn quota(create: bool, bytes: u64) -> SetTenant {
        SetTenant {
            name: "a".into(),
            create,
            quotas: Quotas {
                backup_bytes: Some(bytes),
                ..Quotas::default()
            },
            ..SetTenant::default()
        }
    }

    #[test]
    fn invalid_lock_limit_leaves_the_quota_of_the_same_command_unset() {
        let mut fixture = Fixture::new(3);
        fixture.apply(quota(true, 1)).unwrap();
        let both = |limit_ms| SetTenant {
            max_lock_ms: Some(Some(limit_ms)),
            ..quota(false, 2)
        };
        assert_eq!(fixture.refused(both(u64::MAX)), Code::InvalidArgument);
        assert_eq!(fixture.0.backup_quota("a"), Some(1));
        fixture.apply(both(9)).unwrap();
        assert_eq!(
            (fixture.0.backup_quota("a"), fixture.0.lock_limit_ms("a")),
            (Some(2), 9)
        );
    }

    #[test]
    fn backup_quota_blocks_only_new_backups_of_its_tenant_and_is_deleted_with_the_tenant() {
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
