//! The longest lock of the cluster and of each tenant (rule LK3). A limit applies when a lock is set or extended, so a
//! lower limit shortens no existing lock.

use cairn_api::Code;
use cairn_proto::ids::VolumeId;

use crate::limits::LOCK_LIMIT_MS;
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails};
use crate::state::history::{SnapshotOptions, check_lock_length};
use crate::state::model::State;
use crate::state::{Outcome, Refusal};

record! {
    /// Command that sets the longest lock of the cluster or of one tenant. Idempotent.
    pub struct SetLockLimit {
        /// Name of the tenant; empty for the cluster.
        pub tenant: String,
        /// The longest lock in milliseconds. `None` returns to the default: for a tenant, the cluster's limit.
        pub limit_ms: Option<u64>,
    }
}

impl SetLockLimit {
    /// Checks the command's value, and that the cluster's feature level has the command.
    ///
    /// # Errors
    /// `invalid-argument` or `feature-level`.
    pub fn check(&self, state: &State) -> Result<(), Refusal> {
        self.limit_ms.map_or(Ok(()), check_lock_length)?;
        state.check_may_propose(&self.clone().into())
    }
}

impl State {
    /// Returns the longest lock in milliseconds for the volumes of `tenant`: the lower of its own limit and the
    /// cluster's. The empty name gives the cluster's limit.
    pub fn lock_limit_ms(&self, tenant: &str) -> u64 {
        let limits = &self.protection.lock_limits;
        let of_cluster = limits.get("").copied().unwrap_or(LOCK_LIMIT_MS);
        limits.get(tenant).map_or(of_cluster, |own| of_cluster.min(*own))
    }

    /// Fails if a lock of `length_ms` is too long for the volumes of `tenant`.
    pub(in crate::state) fn check_lock_limit(&self, tenant: &str, length_ms: u64) -> Result<(), Refusal> {
        let limit_ms = self.lock_limit_ms(tenant);
        if length_ms <= limit_ms {
            return Ok(());
        }
        let command = match length_ms > self.lock_limit_ms("") {
            true => "cairn setting set max-lock TIME".to_string(),
            false => format!("cairn tenant set {tenant} --max-lock TIME"),
        };
        let message = format!(
            "a lock can last at most {}: use a shorter one, or have an operator run `{command}`",
            format_length(limit_ms)
        );
        Err(Refusal::new(Code::InvalidArgument, message))
    }

    /// Returns the duration of the lock that a new snapshot of volume `id` gets. The limit may have been lowered since
    /// the schedule was set, and a shorter lock is better than no snapshot.
    pub(in crate::state) fn granted_lock_ms(&self, id: VolumeId, details: &SnapshotOptions) -> Option<u64> {
        let length_ms = details.lock_ms?;
        Some(length_ms.min(self.lock_limit_ms(&self.volumes[&id].tenant)))
    }

    pub(in crate::state) fn set_lock_limit(
        &mut self,
        time_ms: u64,
        command: &SetLockLimit,
    ) -> Result<Outcome, Refusal> {
        let tenant = &command.tenant;
        command.check(self)?;
        if !tenant.is_empty() {
            self.tenant(tenant)?;
        }
        if self.protection.lock_limits.get(tenant).copied() == command.limit_ms {
            return Ok(Outcome::Done);
        }
        let old_ms = self.lock_limit_ms(tenant);
        self.protection.lock_limits.remove(tenant);
        let limit = command.limit_ms.map(|limit_ms| (tenant.clone(), limit_ms));
        self.protection.lock_limits.extend(limit);
        let details = match tenant.is_empty() {
            true => EventDetails::DurationSet {
                setting: "max-lock".to_string(),
                old_ms: Some(old_ms),
                new_ms: Some(self.lock_limit_ms(tenant)),
            },
            false => EventDetails::TenantLockLimitSet {
                limit_ms: command.limit_ms,
            },
        };
        let mut event = Event::new(time_ms, details);
        event.tenant.clone_from(tenant);
        self.log_event(event);
        Ok(Outcome::Done)
    }
}

/// Formats a duration as the command line accepts it.
fn format_length(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let exact = units.into_iter().find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms));
    let (unit_ms, unit) = exact.unwrap_or((1, "ms"));
    format!("{}{unit}", ms / unit_ms)
}
