//! Cluster-wide settings. They are part of the replicated state, so every leader uses the same ones.

use std::collections::BTreeMap;

use cairn_api::Code;

use crate::limits::{
    CLUSTER_NAME_BYTES_MAX, DEAD_AFTER_MS_RANGE, FINISH_UPGRADE_AFTER_MS, HOLDER_SILENCE_MS, LOCK_LIMIT_MS,
    LOCK_MS_MAX, OVERCOMMIT_PERCENT, OVERCOMMIT_PERCENT_RANGE, REBUILD_AFTER_MS, REBUILD_AFTER_MS_MAX, SLOW_AFTER_MS,
    SLOW_AFTER_MS_RANGE, TRASH_KEEP_MS, TRASH_KEEP_MS_MAX,
};
use crate::state::access::principals::check_name;
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails};
use crate::state::policy::profiles::Profile;
use crate::state::schedules::ClusterSchedule;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Cluster-wide settings that an operator can change.
    pub struct Settings {
        /// The name that an operator has given to the cluster. [`State::cluster_name`] supplies the default.
        pub cluster_name: Option<String>,
        /// Time in milliseconds for which a device may be down before its replicas are rebuilt elsewhere.
        pub rebuild_after_ms: u64,
        /// Time in milliseconds for which a deleted volume stays in the trash.
        pub trash_keep_ms: u64,
        /// Time in milliseconds for which a device must be slow before that is reported as a problem.
        pub slow_after_ms: u64,
        /// The longest lock of a snapshot in milliseconds (rule LK3).
        pub max_lock_ms: u64,
        /// Time in milliseconds for which a client that has a volume attached for a VM must be unresponsive before it
        /// is considered dead.
        pub dead_after_ms: u64,
        /// Delay in milliseconds before the leader finishes a rolling upgrade automatically by raising the cluster's
        /// feature level, counted from when all processes support the next level; 0 for never.
        pub finish_upgrade_after_ms: u64,
        /// Whether trashed volumes and scheduled snapshots may be deleted early when devices are full.
        pub purge_when_full: bool,
        /// Overcommit limit for thin provisioning: the space that all replicas in a pool (the devices of one storage
        /// medium) would take if completely written, in percent of the pool's capacity.
        pub overcommit_percent: u32,
        /// Whether exceeding the overcommit limit is refused. Otherwise the response only carries a warning.
        pub refuse_overcommit: bool,
        /// Whether balancing is paused. Replicas then move only for repairs, drains and failure domain separation.
        pub balance_paused: bool,
        /// Placement profiles (named sets of replication, device-selection and QoS settings for volumes), by name.
        pub profiles: BTreeMap<String, Profile>,
        /// While changed default QoS limits are being propagated: the first volume id that may still have the old
        /// defaults.
        pub inherit_from: Option<cairn_proto::ids::VolumeId>,
        /// Snapshot and backup schedules that belong to no single volume, by schedule name.
        pub schedules: BTreeMap<String, ClusterSchedule>,
        /// Health problems that an operator has muted, by (problem code, affected subject such as a node or volume).
        pub mutes: BTreeMap<(String, String), crate::state::monitoring::mutes::Mute>,
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            cluster_name: None,
            rebuild_after_ms: REBUILD_AFTER_MS.0,
            trash_keep_ms: TRASH_KEEP_MS,
            slow_after_ms: SLOW_AFTER_MS,
            max_lock_ms: LOCK_LIMIT_MS,
            dead_after_ms: HOLDER_SILENCE_MS,
            finish_upgrade_after_ms: FINISH_UPGRADE_AFTER_MS.0,
            purge_when_full: false,
            overcommit_percent: OVERCOMMIT_PERCENT,
            refuse_overcommit: true,
            balance_paused: false,
            profiles: BTreeMap::new(),
            inherit_from: None,
            schedules: BTreeMap::new(),
            mutes: BTreeMap::new(),
        }
    }
}

record! {
    /// Command that changes cluster settings. Fields that are `None` are left unchanged.
    #[derive(Default)]
    pub struct ChangeSettings {
        /// New name of the cluster.
        pub cluster_name: Option<String>,
        /// New time in milliseconds for which a device may be down before its replicas are rebuilt elsewhere. See
        /// [`Settings::rebuild_after_ms`].
        pub rebuild_after_ms: Option<u64>,
        /// New time in milliseconds for which a deleted volume stays in the trash. See [`Settings::trash_keep_ms`].
        pub trash_keep_ms: Option<u64>,
        /// New time in milliseconds for which a device must be slow before that is reported as a problem. See
        /// [`Settings::slow_after_ms`].
        pub slow_after_ms: Option<u64>,
        /// New value of [`Settings::max_lock_ms`].
        pub max_lock_ms: Option<u64>,
        /// New time in milliseconds after which an unresponsive client that has a volume attached is considered dead.
        /// See [`Settings::dead_after_ms`].
        pub dead_after_ms: Option<u64>,
        /// New delay in milliseconds before a rolling upgrade is finished automatically; 0 for never. See
        /// [`Settings::finish_upgrade_after_ms`].
        pub finish_upgrade_after_ms: Option<u64>,
        /// Whether to purge the trash and scheduled snapshots early when devices are full. See
        /// [`Settings::purge_when_full`].
        pub purge_when_full: Option<bool>,
        /// New overcommit limit for thin provisioning, in percent of the capacity of a pool (the devices of one storage
        /// medium). See [`Settings::overcommit_percent`].
        pub overcommit_percent: Option<u32>,
        /// Whether exceeding the overcommit limit is refused. See [`Settings::refuse_overcommit`].
        pub refuse_overcommit: Option<bool>,
        /// Whether to pause balancing. See [`Settings::balance_paused`].
        pub balance_paused: Option<bool>,
    }
}

/// Checks that `name` is valid as the name of a cluster.
///
/// # Errors
/// `invalid-name`.
pub fn check_cluster_name(name: &str) -> Result<(), Refusal> {
    check_name(name, "cluster", CLUSTER_NAME_BYTES_MAX)
}

impl State {
    /// Returns the name of the cluster; empty until this server has joined one. The default contains the start of the
    /// cluster's id, so that two clusters can be told apart even if nobody has named them.
    pub fn cluster_name(&self) -> String {
        let default = || self.cluster.map(|id| format!("cairn-{:.8}", id.to_string()));
        self.settings.cluster_name.clone().or_else(default).unwrap_or_default()
    }

    /// Returns the cluster-wide settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(in crate::state) fn change_settings(
        &mut self,
        time_ms: u64,
        command: &ChangeSettings,
    ) -> Result<Outcome, Refusal> {
        let mut new = self.settings.clone();
        let mut events = Vec::new();
        if let Some(name) = command.cluster_name.as_ref().filter(|it| **it != self.cluster_name()) {
            check_cluster_name(name)?;
            events.push(EventDetails::SwitchSet {
                setting: "cluster-name".to_string(),
                value: name.clone(),
            });
            new.cluster_name = Some(name.clone());
        }
        for (name, setting, wanted, allowed) in [
            (
                "rebuild-after",
                &mut new.rebuild_after_ms,
                command.rebuild_after_ms,
                REBUILD_AFTER_MS.1..=REBUILD_AFTER_MS_MAX,
            ),
            (
                "trash-keep",
                &mut new.trash_keep_ms,
                command.trash_keep_ms,
                0..=TRASH_KEEP_MS_MAX,
            ),
            (
                "slow-after",
                &mut new.slow_after_ms,
                command.slow_after_ms,
                SLOW_AFTER_MS_RANGE,
            ),
            (
                "max-lock",
                &mut new.max_lock_ms,
                command.max_lock_ms,
                1000..=LOCK_MS_MAX,
            ),
            (
                "dead-after",
                &mut new.dead_after_ms,
                command.dead_after_ms,
                DEAD_AFTER_MS_RANGE,
            ),
            (
                "finish-upgrade-after",
                &mut new.finish_upgrade_after_ms,
                command.finish_upgrade_after_ms,
                0..=FINISH_UPGRADE_AFTER_MS.1,
            ),
        ] {
            let Some(after) = wanted.filter(|after| after != setting) else {
                continue;
            };
            if !allowed.contains(&after) {
                let least = allowed.start() / 1000;
                let most = allowed.end() / 86_400_000;
                let text =
                    format!("invalid value {after} ms for setting {name}: must be between {least} s and {most} days");
                return Err(Refusal::new(Code::InvalidArgument, text));
            }
            let unless_never = |ms: u64| (ms > 0 || name != "finish-upgrade-after").then_some(ms);
            events.push(EventDetails::DurationSet {
                setting: name.to_string(),
                old_ms: unless_never(*setting),
                new_ms: unless_never(after),
            });
            *setting = after;
        }
        if let Some(percent) = command.overcommit_percent.filter(|it| *it != new.overcommit_percent) {
            let factor = |percent: &u32| f64::from(*percent) / 100.0;
            let allowed = OVERCOMMIT_PERCENT_RANGE;
            if !allowed.contains(&percent) {
                let text = format!(
                    "the overcommit factor must be between {} and {}",
                    factor(allowed.start()),
                    factor(allowed.end())
                );
                return Err(Refusal::new(Code::InvalidArgument, text));
            }
            events.push(EventDetails::OvercommitSet { percent });
            new.overcommit_percent = percent;
        }
        for (name, setting, wanted, text) in [
            (
                "purge-when-full",
                &mut new.purge_when_full,
                command.purge_when_full,
                ["off", "on"],
            ),
            (
                "on-overcommit",
                &mut new.refuse_overcommit,
                command.refuse_overcommit,
                ["warn", "refuse"],
            ),
            (
                "balancing",
                &mut new.balance_paused,
                command.balance_paused,
                ["on", "paused"],
            ),
        ] {
            if let Some(after) = wanted.filter(|after| after != setting) {
                events.push(EventDetails::SwitchSet {
                    setting: name.to_string(),
                    value: text[usize::from(after)].to_string(),
                });
                *setting = after;
            }
        }
        // Restart the timer. Otherwise the new delay could finish the upgrade immediately, which rules out a downgrade.
        if new.finish_upgrade_after_ms != self.settings.finish_upgrade_after_ms {
            self.upgrade.ready_ms = None;
        }
        self.settings = new;
        for details in events {
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Fixture;

    fn rename(name: &str) -> ChangeSettings {
        ChangeSettings {
            cluster_name: Some(name.into()),
            ..Default::default()
        }
    }

    #[test]
    fn cluster_name_derives_from_the_id_until_it_is_set() {
        let mut fixture = Fixture::new(3);
        assert_eq!(fixture.0.cluster_name(), "cairn-09090909");
        fixture.apply(rename("berlin")).unwrap();
        assert_eq!(fixture.0.cluster_name(), "berlin");
        let (_, event) = fixture.0.events().next_back().unwrap();
        assert_eq!(event.message(), "setting cluster-name changed to berlin");
    }

    #[test]
    fn invalid_cluster_names_are_refused() {
        let mut fixture = Fixture::new(3);
        for name in ["", "-a", "a b", "a\nb", "a\"", &"a".repeat(CLUSTER_NAME_BYTES_MAX + 1)] {
            assert_eq!(fixture.refused(rename(name)), Code::InvalidName, "{name}");
        }
    }
}
