//! The cluster-wide settings as people read and write them.

use crate::admin::Settings;
use crate::schedules::duration;

impl Settings {
    /// Returns the name and the value of each setting, in the notation of `cairn setting set`.
    pub fn values(&self) -> Vec<(&'static str, String)> {
        let span_or = |ms: u64, zero: &str| if ms == 0 { zero.to_string() } else { duration(ms) };
        let span = |ms: u64| span_or(ms, "0s");
        let purge = if self.purge_when_full() { "on" } else { "off" };
        let on_overcommit = if self.refuse_overcommit() { "refuse" } else { "warn" };
        vec![
            ("cluster-name", self.cluster_name().to_string()),
            ("rebuild-after", span(self.rebuild_after_ms())),
            ("trash-keep", span(self.trash_keep_ms())),
            ("max-lock", span(self.max_lock_ms())),
            ("slow-after", span(self.slow_after_ms())),
            ("dead-after", span(self.dead_after_ms())),
            ("finish-upgrade-after", span_or(self.finish_upgrade_after_ms(), "never")),
            ("purge-when-full", purge.to_string()),
            ("overcommit", (f64::from(self.overcommit_percent()) / 100.0).to_string()),
            ("on-overcommit", on_overcommit.to_string()),
        ]
    }
}
