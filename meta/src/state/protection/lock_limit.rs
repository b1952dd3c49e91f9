//! The longest lock of the cluster and of each tenant (rule LK3). A limit applies when a lock is set or extended, so a
//! lower limit shortens no existing lock.

use cairn_api::Code;
use cairn_proto::ids::VolumeId;

use crate::state::Refusal;
use crate::state::history::SnapshotOptions;
use crate::state::model::State;

impl State {
    /// Returns the longest lock in milliseconds for the volumes of `tenant`: the lower of its own limit and the
    /// cluster's. The empty name gives the cluster's limit.
    pub fn lock_limit_ms(&self, tenant: &str) -> u64 {
        let own = self.tenants.get(tenant).and_then(|it| it.max_lock_ms);
        own.unwrap_or(u64::MAX).min(self.settings.max_lock_ms)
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
}

/// Formats a duration as the command line accepts it.
pub(in crate::state) fn format_length(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let exact = units.into_iter().find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms));
    let (unit_ms, unit) = exact.unwrap_or((1, "ms"));
    format!("{}{unit}", ms / unit_ms)
}
