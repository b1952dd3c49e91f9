//! The `on_full` setting of volumes and profiles: whether a write for which there is no room waits or fails.

use cairn_proto::replication::OnFull;

use crate::state::codec::variants;
use crate::state::model::{State, Volume};

variants! { impl OnFull { Auto = 0, Wait = 1, Error = 2, } }

impl State {
    /// Returns the setting of the profile `name`; `auto` if there is no such profile.
    fn profile_on_full(&self, name: &str) -> OnFull {
        self.settings.profiles.get(name).map_or(OnFull::Auto, |it| it.on_full)
    }

    /// Returns the setting that applies to `volume`: its own, or its profile's if its own is `auto`.
    pub fn on_full_of(&self, volume: &Volume) -> OnFull {
        match volume.on_full {
            OnFull::Auto => self.profile_on_full(&volume.profile),
            own => own,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::VolumeSettings;
    use crate::state::command::{Command, CreateVolume, Logged, SetProfile};
    use crate::state::model::Spread;
    use crate::state::policy::profiles::Profile;
    use crate::state::samples::{create_volume, with_nodes};
    use crate::state::{Outcome, Refusal};

    fn apply(state: &mut State, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        state.apply(&Logged {
            by: None,
            time_ms: 5,
            command: command.into(),
        })
    }

    fn gold(on_full: OnFull) -> SetProfile {
        let profile = Profile {
            medium: None,
            labels: Default::default(),
            replicas: 3,
            write_quorum: 2,
            spread: Spread::Device,
            qos: Default::default(),
            on_full,
            compresses: true,
        };
        SetProfile {
            name: "gold".into(),
            profile: Some(profile),
        }
    }

    fn volume(name: &str, on_full: OnFull) -> CreateVolume {
        CreateVolume {
            settings: VolumeSettings {
                on_full,
                profile: "gold".into(),
                spread: Spread::Device,
                ..Default::default()
            },
            ..create_volume(name, 1 << 20)
        }
    }

    #[test]
    fn on_full_auto_inherits_the_setting_of_the_profile() {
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
