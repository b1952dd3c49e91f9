//! The settings of a volume as one value, and the patch that changes them.
//!
//! The volume's record keeps each setting with the mechanism that uses it. Code that passes settings on takes the
//! whole [`VolumeSettings`] and overrides what differs, so that a new setting is inherited unless it is excluded.

use std::collections::BTreeMap;

use cairn_proto::qos::Qos;
use cairn_proto::replication::OnFull;

use super::compression::Compression;
use super::labels::Edits;
use crate::limits::DEFAULT_REPLICAS;
use crate::state::codec::record;
use crate::state::model::{Spread, State, Volume};
use crate::state::policy::profiles::Profile;
use crate::state::replicas::redundancy::Redundancy;
use crate::state::schedules::Schedule;

record! {
    /// Everything that a user chooses about a volume, apart from its name, size and disk identity.
    pub struct VolumeSettings {
        /// Replication factor `R`: number of replicas of each group.
        pub replicas: u8,
        /// Write quorum `W`: number of replicas that must have a write before it is acknowledged.
        pub write_quorum: u8,
        /// Whether writes continue when only one replica is in sync.
        pub allow_single_replica: bool,
        /// Smallest failure domain that must separate the replicas of a group.
        pub spread: Spread,
        /// Name of the placement profile, which determines the media and nodes that the volume may use; empty for none.
        pub profile: String,
        /// Treatment of writes for which the devices have no room.
        pub on_full: OnFull,
        /// The volume's own compression setting.
        pub compression: Compression,
        /// Name of the key-encryption key (KEK) that wraps the volume's key; `None` for an unencrypted volume.
        pub kek: Option<String>,
        /// Whether several VMs may write to the volume, provided that the same export process serves them all.
        pub shared: bool,
        /// Whether a guest that connects over TCP may take the volume from a living guest.
        pub tcp_takeover: bool,
        /// Whether a guest that connects over TCP without an ID may write.
        pub tcp_without_id: bool,
        /// The volume's own QoS settings, which override those of its profile and tenant.
        pub limits: Qos,
        /// Key-value labels, for external tools and for selecting schedules.
        pub labels: BTreeMap<String, String>,
        /// Human-readable description.
        pub description: String,
        /// The volume's own snapshot and backup schedules, by name.
        pub schedules: BTreeMap<String, Schedule>,
    }
}

record! {
    /// Changes of the fields of [`VolumeSettings`] with the same names. `None` keeps a setting. The limits and the KEK
    /// have commands of their own, because other roles may change them.
    #[derive(Default)]
    pub struct SettingsPatch {
        /// Replicas are added or removed in the background.
        pub replicas: Option<u8>,
        /// With `None` the write quorum becomes a majority, unless the number of replicas stays.
        pub write_quorum: Option<u8>,
        /// An empty name removes the profile. Another profile also sets the replicas and the write quorum.
        pub profile: Option<String>,
        /// Applies to a running guest.
        pub on_full: Option<OnFull>,
        /// Turning compression off expands nothing.
        pub compression: Option<Compression>,
        /// The volume must not be in use.
        pub shared: Option<bool>,
        /// Applies to the next claim.
        pub tcp_takeover: Option<bool>,
        /// Applies to the next connection.
        pub tcp_without_id: Option<bool>,
        /// Labels to set or remove.
        pub labels: Edits<String>,
        /// Replaces the description.
        pub description: Option<String>,
        /// Schedules to set or remove.
        pub schedules: Edits<Schedule>,
    }
}

impl Default for VolumeSettings {
    fn default() -> VolumeSettings {
        VolumeSettings {
            replicas: DEFAULT_REPLICAS,
            write_quorum: Redundancy::majority(DEFAULT_REPLICAS).write_quorum,
            allow_single_replica: false,
            spread: Spread::Host,
            profile: String::new(),
            on_full: OnFull::Auto,
            compression: Compression::Auto,
            kek: None,
            shared: false,
            tcp_takeover: false,
            tcp_without_id: false,
            limits: Qos::default(),
            labels: BTreeMap::new(),
            description: String::new(),
            schedules: BTreeMap::new(),
        }
    }
}

impl VolumeSettings {
    /// Returns these settings with the placement of `profile`, which is called `name`.
    #[must_use]
    pub fn with_profile(self, name: &str, profile: &Profile) -> VolumeSettings {
        VolumeSettings {
            profile: name.to_string(),
            replicas: profile.replicas,
            write_quorum: profile.write_quorum,
            spread: profile.spread,
            ..self
        }
    }
}

impl Volume {
    /// Returns the volume's settings. During a change of the number of replicas they have its target.
    pub fn settings(&self) -> VolumeSettings {
        let Redundancy { replicas, write_quorum } = self.target_redundancy();
        VolumeSettings {
            replicas,
            write_quorum,
            allow_single_replica: self.allow_single_replica,
            spread: self.spread,
            profile: self.profile.clone(),
            on_full: self.on_full,
            compression: self.compression,
            kek: self.key.as_ref().map(|key| key.kek.clone()),
            shared: self.guests.shared,
            tcp_takeover: self.tcp_takeover,
            tcp_without_id: self.tcp_without_id,
            limits: self.qos.own,
            labels: self.attributes.labels.clone(),
            description: self.attributes.description.clone(),
            schedules: self.attributes.schedules.clone(),
        }
    }
}

impl State {
    /// Returns the settings that a clone of `source` gets unless its request has others.
    pub fn settings_for_clone(&self, source: &Volume) -> VolumeSettings {
        VolumeSettings {
            spread: self.spread_of(source),
            // A recovery may have lost the profile.
            profile: self
                .profile(&source.profile)
                .map_or(String::new(), |_| source.profile.clone()),
            // The command that creates a clone takes the KEK from the origin.
            kek: None,
            // These weaken the protection of the data, so the owner of each volume has to choose them.
            allow_single_replica: false,
            shared: false,
            tcp_takeover: false,
            tcp_without_id: false,
            // These describe the use of the source. A label could put the clone into a mirror or a schedule.
            limits: Qos::default(),
            labels: BTreeMap::new(),
            description: String::new(),
            schedules: BTreeMap::new(),
            ..source.settings()
        }
    }

    /// Returns the redundancy that `volume` is to have after `patch`.
    pub(crate) fn patched_redundancy(&self, volume: &Volume, patch: &SettingsPatch) -> Redundancy {
        let new_profile = patch.profile.as_ref().filter(|name| **name != volume.profile);
        if let Some(profile) = new_profile.and_then(|name| self.settings.profiles.get(name)) {
            return profile.redundancy();
        }
        let replicas = patch.replicas.unwrap_or(volume.target_redundancy().replicas);
        let known = [volume.target_redundancy(), volume.redundancy()];
        let kept = known.into_iter().find(|it| it.replicas == replicas);
        let default = kept.unwrap_or(Redundancy::majority(replicas));
        Redundancy {
            replicas,
            write_quorum: patch.write_quorum.unwrap_or(default.write_quorum),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::UpdateVolume;
    use crate::state::tests::{Fixture, GIB, attach, by_name, create};

    #[test]
    fn patch_applies_as_a_whole_or_not_at_all() {
        let mut fixture = Fixture::new(4);
        fixture.apply(create("v", GIB)).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        let valid = SettingsPatch {
            replicas: Some(4),
            compression: Some(Compression::Off),
            tcp_takeover: Some(true),
            labels: [("tier".into(), Some("gold".into()))].into(),
            ..SettingsPatch::default()
        };
        let mistakes: [fn(&mut SettingsPatch); 5] = [
            |it| it.replicas = Some(5),
            |it| it.write_quorum = Some(5),
            |it| it.description = Some("two\nlines".into()),
            |it| (it.replicas, it.profile) = (None, Some("unknown".into())),
            |it| it.shared = Some(true),
        ];
        let before = fixture.0.clone();
        for mistake in mistakes {
            let mut patch = valid.clone();
            mistake(&mut patch);
            fixture.apply(UpdateVolume::new(by_name("v"), patch)).unwrap_err();
            assert_eq!(fixture.0, before);
        }
        fixture.apply(UpdateVolume::new(by_name("v"), valid)).unwrap();
        let expected = VolumeSettings {
            replicas: 4,
            write_quorum: 3,
            compression: Compression::Off,
            tcp_takeover: true,
            labels: [("tier".into(), "gold".into())].into(),
            ..VolumeSettings::default()
        };
        assert_eq!(fixture.0.find(&by_name("v")).unwrap().1.settings(), expected);
    }
}
