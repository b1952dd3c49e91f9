//! Settings of the cluster. They are in the state, so every leader has the same ones.

use std::collections::BTreeMap;

use cairn_api::Code;

use crate::limits::{
    DEAD_AFTER_MS_RANGE, FINISH_UPGRADE_AFTER_MS, HOLDER_SILENCE_MS, OVERCOMMIT_PERCENT, OVERCOMMIT_PERCENT_RANGE,
    REBUILD_AFTER_MS, REBUILD_AFTER_MS_MAX, SLOW_AFTER_MS, SLOW_AFTER_MS_RANGE, TRASH_KEEP_MS, TRASH_KEEP_MS_MAX,
};
use crate::state::codec::record;
use crate::state::events::{Event, EventKind};
use crate::state::labels::LabelSchedule;
use crate::state::profiles::Profile;
use crate::state::{Outcome, Refusal, State};

record! {
    /// What an operator can set.
    pub struct Settings {
        /// How long a device may be down before its replicas are rebuilt elsewhere.
        pub rebuild_after_ms: u64,
        /// How long a volume stays in the trash.
        pub trash_keep_ms: u64,
        /// How long a device must be slow to be a problem.
        pub slow_after_ms: u64,
        /// How long a guest's holder must be silent to count as dead.
        pub dead_after_ms: u64,
        /// How long all processes must have the next level before the leader raises it; 0 for never.
        pub finish_upgrade_after_ms: u64,
        /// Whether the trash and scheduled snapshots may go before their time when devices are full.
        pub purge_when_full: bool,
        /// How much of its capacity a pool may promise to volumes.
        pub overcommit_percent: u32,
        /// Whether a volume beyond that is refused. Otherwise the answer only warns.
        pub refuse_overcommit: bool,
        /// Whether replicas move only for repairs, drains and distance.
        pub balance_paused: bool,
        /// By name.
        pub profiles: BTreeMap<String, Profile>,
        /// From this one on, volumes may have old default limits.
        pub inherit_from: Option<cairn_proto::ids::VolumeId>,
        /// The schedules that stand on labels, by name.
        pub schedules: BTreeMap<String, LabelSchedule>,
        /// By code and subject.
        pub mutes: BTreeMap<(String, String), super::mutes::Mute>,
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            rebuild_after_ms: REBUILD_AFTER_MS.0,
            trash_keep_ms: TRASH_KEEP_MS,
            slow_after_ms: SLOW_AFTER_MS,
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
    /// Changes the settings that it names.
    #[derive(Default)]
    pub struct ChangeSettings {
        /// See [`Settings::rebuild_after_ms`].
        pub rebuild_after_ms: Option<u64>,
        /// See [`Settings::trash_keep_ms`].
        pub trash_keep_ms: Option<u64>,
        /// See [`Settings::slow_after_ms`].
        pub slow_after_ms: Option<u64>,
        /// See [`Settings::dead_after_ms`].
        pub dead_after_ms: Option<u64>,
        /// See [`Settings::finish_upgrade_after_ms`].
        pub finish_upgrade_after_ms: Option<u64>,
        /// See [`Settings::purge_when_full`].
        pub purge_when_full: Option<bool>,
        /// See [`Settings::overcommit_percent`].
        pub overcommit_percent: Option<u32>,
        /// See [`Settings::refuse_overcommit`].
        pub refuse_overcommit: Option<bool>,
        /// See [`Settings::balance_paused`].
        pub balance_paused: Option<bool>,
    }
}

impl State {
    /// The settings of the cluster.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn change_settings(&mut self, time_ms: u64, command: &ChangeSettings) -> Result<Outcome, Refusal> {
        let (mut new, mut messages) = (self.settings.clone(), Vec::new());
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
                let (least, most) = (allowed.start() / 1000, allowed.end() / 86_400_000);
                let words = format!("{name} can't be {after} ms: give {least} s to {most} days");
                return Err(Refusal::new(Code::InvalidArgument, words));
            }
            let span = |ms: u64| match (name, ms) {
                ("finish-upgrade-after", 0) => "never".to_string(),
                _ => format!("{} s", ms / 1000),
            };
            messages.push(format!("{name} was changed from {} to {}", span(*setting), span(after)));
            *setting = after;
        }
        if let Some(percent) = command.overcommit_percent.filter(|it| *it != new.overcommit_percent) {
            let (factor, allowed) = (|percent: &u32| f64::from(*percent) / 100.0, OVERCOMMIT_PERCENT_RANGE);
            if !allowed.contains(&percent) {
                let words = format!(
                    "give overcommit a factor of {} to {}",
                    factor(allowed.start()),
                    factor(allowed.end())
                );
                return Err(Refusal::new(Code::InvalidArgument, words));
            }
            messages.push(format!("overcommit is {} now", factor(&percent)));
            new.overcommit_percent = percent;
        }
        for (name, setting, wanted, words) in [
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
                messages.push(format!("{name} is {} now", words[usize::from(after)]));
                *setting = after;
            }
        }
        // The new time counts from now. Otherwise it could end the way back at once.
        if new.finish_upgrade_after_ms != self.settings.finish_upgrade_after_ms {
            self.upgrade.ready_ms = None;
        }
        self.settings = new;
        for message in messages {
            self.note(Event::new(time_ms, EventKind::SettingChanged, message));
        }
        Ok(Outcome::Done)
    }
}
