//! The `on_full` setting of volumes and profiles: whether a write for which there is no room waits or fails.

use cairn_proto::replication::OnFull;

use super::codec::{record, variants};
use super::command::{Command, SetProfile};
use super::events::{Event, EventDetails};
use super::model::{State, Volume};
use super::{Outcome, Refusal};

record! {
    /// Command that creates or replaces a placement profile, and sets its `on_full`.
    pub struct SetProfileOnFull {
        /// The profile's name and other settings.
        pub set: SetProfile,
        /// The setting for the profile's volumes whose own setting is `auto`.
        pub on_full: OnFull,
    }
}

variants! { impl OnFull { Auto = 0, Wait = 1, Error = 2, } }

impl State {
    /// Returns the setting of the profile `name`; `auto` if there is no such profile.
    pub fn profile_on_full(&self, name: &str) -> OnFull {
        self.profile_on_full.get(name).copied().unwrap_or_default()
    }

    /// Returns the setting that applies to `volume`: its own, or its profile's if its own is `auto`.
    pub fn on_full_of(&self, volume: &Volume) -> OnFull {
        match volume.on_full {
            OnFull::Auto => self.profile_on_full(&volume.profile),
            own => own,
        }
    }

    pub(super) fn set_profile_on_full(&mut self, time_ms: u64, command: &SetProfileOnFull) -> Result<Outcome, Refusal> {
        let name = &command.set.name;
        let last_event = self.last_event;
        let outcome = self.set_profile(time_ms, &command.set)?;
        if command.set.profile.is_none() || self.profile_on_full(name) == command.on_full {
            return Ok(outcome);
        }
        match command.on_full {
            OnFull::Auto => self.profile_on_full.remove(name),
            value => self.profile_on_full.insert(name.clone(), value),
        };
        if self.last_event == last_event {
            let details = EventDetails::ProfileSet {
                profile: name.clone(),
                is_new: false,
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{CreateVolume, Logged};
    use crate::state::model::Spread;
    use crate::state::profiles::Profile;
    use crate::state::samples::{create_volume, with_nodes};

    fn apply(state: &mut State, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        state.apply(&Logged {
            by: None,
            time_ms: 5,
            command: command.into(),
        })
    }

    fn gold(on_full: OnFull) -> SetProfileOnFull {
        let profile = Profile {
            medium: None,
            labels: Default::default(),
            replicas: 3,
            write_quorum: 2,
            spread: Spread::Device,
            qos: Default::default(),
        };
        let set = SetProfile {
            name: "gold".into(),
            profile: Some(profile),
        };
        SetProfileOnFull { set, on_full }
    }

    fn volume(name: &str, on_full: OnFull) -> CreateVolume {
        CreateVolume {
            on_full,
            profile: "gold".into(),
            spread: Spread::Device,
            ..create_volume(name, 1 << 20)
        }
    }

    #[test]
    fn a_volume_with_auto_follows_its_profile() {
        let mut state = with_nodes(Default::default(), 3);
        apply(&mut state, gold(OnFull::Wait)).unwrap();
        apply(&mut state, volume("follows", OnFull::Auto)).unwrap();
        apply(&mut state, volume("own", OnFull::Error)).unwrap();
        let effective = |state: &State| Vec::from_iter(state.volumes().values().map(|it| state.on_full_of(it)));
        assert_eq!(effective(&state), [OnFull::Wait, OnFull::Error]);
        apply(&mut state, gold(OnFull::Auto)).unwrap();
        assert_eq!(effective(&state), [OnFull::Auto, OnFull::Error]);
    }
}
