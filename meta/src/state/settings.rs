//! Settings of the cluster. They are in the state, so every leader has the same ones.

use cairn_proto::control::Code;

use crate::limits::{REBUILD_AFTER_MS, REBUILD_AFTER_MS_MAX};
use crate::state::codec::record;
use crate::state::events::{Event, EventKind};
use crate::state::{Outcome, Refusal, State};

record! {
    /// What an operator can set.
    pub struct Settings {
        /// How long a device may be silent before its copies are rebuilt elsewhere.
        pub rebuild_after_ms: u64,
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            rebuild_after_ms: REBUILD_AFTER_MS.0,
        }
    }
}

record! {
    /// Changes the settings that it names.
    pub struct ChangeSettings {
        /// See [`Settings::rebuild_after_ms`].
        pub rebuild_after_ms: Option<u64>,
    }
}

impl State {
    /// The settings of the cluster.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn change_settings(&mut self, time_ms: u64, command: &ChangeSettings) -> Result<Outcome, Refusal> {
        let before = self.settings.rebuild_after_ms;
        let Some(after) = command.rebuild_after_ms.filter(|after| *after != before) else {
            return Ok(Outcome::Done);
        };
        if !(REBUILD_AFTER_MS.1..=REBUILD_AFTER_MS_MAX).contains(&after) {
            let (least, most) = (REBUILD_AFTER_MS.1 / 1000, REBUILD_AFTER_MS_MAX / 86_400_000);
            let words = format!("rebuild-after can't be {after} ms: give {least} s to {most} days");
            return Err(Refusal::new(Code::InvalidArgument, words));
        }
        self.settings.rebuild_after_ms = after;
        let message = format!(
            "rebuild-after was changed from {} s to {} s",
            before / 1000,
            after / 1000
        );
        self.note(Event::new(time_ms, EventKind::SettingChanged, message));
        Ok(Outcome::Done)
    }
}
