//! The compression setting of volumes and profiles, and compactions: requests to compress all data of a volume now.
//!
//! A volume's setting is part of its record, so its descriptor carries it through a metadata recovery.

use std::collections::BTreeMap;
use std::fmt;

use cairn_api::Code;
use cairn_proto::ids::VolumeId;

use crate::limits::{COMPACTIONS_MAX, TENANT_COMPACTIONS_MAX};
use crate::state::codec::parts::tables;
use crate::state::codec::{numbered, record};
use crate::state::collections::map::Map;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

numbered! {
    /// A volume's own compression setting.
    #[derive(Default)]
    pub enum Compression {
        /// The setting of the volume's profile applies, and `On` without a profile.
        #[default]
        Auto = 0,
        /// Devices compress cold data, unless the volume is encrypted.
        On = 1,
        /// Devices compress no more data. They expand nothing.
        Off = 2,
    }
}

numbered! {
    /// The reason why a compaction can't start, or has ended early.
    pub enum CompactionFailure {
        /// The volume is encrypted.
        Encrypted = 1,
        /// The volume or its profile has compression off.
        CompressionOff = 2,
        /// The volume is in the trash.
        Trashed = 3,
        /// All in-sync replicas of a group are down.
        ReplicaDown = 4,
        /// The devices have made no progress for `COMPACTION_STALL_MS`.
        Stalled = 5,
        /// A device could not rewrite some blocks.
        Incomplete = 6,
    }
}

record! {
    /// Command that starts a compaction. Does nothing if one is running for the volume.
    pub struct StartCompaction {
        /// The volume to compact.
        pub volume: VolumeRef,
    }
}

record! {
    /// Command with which the leader ends a compaction. Does nothing if that is no longer running.
    pub struct EndCompaction {
        /// The volume that was being compacted.
        pub volume: VolumeId,
        /// The compaction and its result.
        pub ended: EndedCompaction,
    }
}

record! {
    /// The result of a compaction.
    pub struct EndedCompaction {
        /// Id of the compaction, which is the id of the event of its start.
        pub id: u64,
        /// `None` if all in-sync replicas that are up have finished.
        pub failure: Option<CompactionFailure>,
        /// Bytes that the devices could not rewrite, summed over all replicas.
        pub left_bytes: u64,
    }
}

tables! {
    /// The part of the replicated state that concerns compression, apart from the settings of volumes and profiles.
    pub(crate) struct CompressionState {
        /// Ids of the running compactions, at most `COMPACTIONS_MAX`.
        pub(crate) running: BTreeMap<VolumeId, u64>,
        /// The last compaction that has ended, for callers that poll for its result.
        pub(crate) ended: Map<VolumeId, EndedCompaction>,
    }
}

impl CompressionState {
    pub(in crate::state) fn forget_volume(&mut self, id: VolumeId) {
        self.running.remove(&id);
        self.ended.remove(&id);
    }

    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let CompressionState {
            // Lost: a compaction changes no contents, and can be started again.
            running,
            ended,
        } = self;
        running.clear();
        ended.clear();
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Compression::Auto => "auto",
            Compression::On => "on",
            Compression::Off => "off",
        })
    }
}

impl fmt::Display for CompactionFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Encrypted => "the volume is encrypted, and encrypted data does not compress",
            Self::CompressionOff => "compression is off: turn it on with `cairn volume set NAME --compression on`",
            Self::Trashed => "the volume is in the trash: restore it first",
            Self::ReplicaDown => "all replicas of a part of the volume are down: check `cairn status`, and try again",
            Self::Incomplete => {
                "a device could not rewrite all data, usually for lack of space: check `cairn status`, and try again"
            }
            Self::Stalled => "the devices made no progress for a day: check `cairn status`, and try again",
        })
    }
}

impl From<CompactionFailure> for Refusal {
    fn from(failure: CompactionFailure) -> Refusal {
        Refusal::new(Code::CannotCompact, failure.to_string())
    }
}

impl State {
    /// Returns whether the profile `name` has compression on; true if there is no such profile.
    fn profile_compresses(&self, name: &str) -> bool {
        self.settings.profiles.get(name).is_none_or(|it| it.compresses)
    }

    /// Returns whether the settings of `volume` and of its profile let devices compress it.
    pub fn may_compress(&self, volume: &Volume) -> bool {
        volume.key.is_none()
            && match volume.compression {
                Compression::Auto => self.profile_compresses(&volume.profile),
                own => own == Compression::On,
            }
    }

    /// Checks that the settings of `volume` allow a compaction.
    pub(crate) fn check_compactable(&self, volume: &Volume) -> Result<(), CompactionFailure> {
        if volume.trash.is_some() {
            Err(CompactionFailure::Trashed)
        } else if volume.key.is_some() {
            Err(CompactionFailure::Encrypted)
        } else if !self.may_compress(volume) {
            Err(CompactionFailure::CompressionOff)
        } else {
            Ok(())
        }
    }

    pub(in crate::state) fn start_compaction(
        &mut self,
        time_ms: u64,
        command: &StartCompaction,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find_live(&command.volume)?;
        self.check_compactable(volume)?;
        let running = &self.compression.running;
        if running.contains_key(&id) {
            return Ok(self.outcome_of(id));
        }
        let has_same_tenant =
            |other: &&VolumeId| !volume.tenant.is_empty() && self.volumes[*other].tenant == volume.tenant;
        if running.len() >= COMPACTIONS_MAX || running.keys().filter(has_same_tenant).count() >= TENANT_COMPACTIONS_MAX
        {
            let message = format!(
                "at most {COMPACTIONS_MAX} volumes, and {TENANT_COMPACTIONS_MAX} of one tenant, can be compacted at a \
                 time: try again when one has finished"
            );
            return Err(Refusal::new(Code::TooMany, message));
        }
        self.log_volume_event(id, time_ms, EventDetails::CompactionStarted);
        self.compression.running.insert(id, self.last_event());
        Ok(self.outcome_of(id))
    }

    pub(in crate::state) fn end_compaction(
        &mut self,
        time_ms: u64,
        command: &EndCompaction,
    ) -> Result<Outcome, Refusal> {
        let EndCompaction { volume, ended } = command;
        if self.compression.running.get(volume) == Some(&ended.id) {
            self.compression.running.remove(volume);
            self.compression.ended.insert(*volume, ended.clone());
            self.log_volume_event(
                *volume,
                time_ms,
                EventDetails::CompactionEnded { failure: ended.failure },
            );
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::keys::ClusterKey;
    use cairn_proto::replication::OnFull;

    use super::*;
    use crate::state::command::SettingsPatch;
    use crate::state::command::UpdateVolume;
    use crate::state::command::VolumeSettings;
    use crate::state::command::{CreateVolume, DeleteVolume, SetTenant};
    use crate::state::tests::{Fixture, GIB, by_name, create};

    fn cluster() -> Fixture {
        Fixture::new(3)
    }

    fn volume(compression: Compression) -> CreateVolume {
        CreateVolume {
            settings: VolumeSettings {
                compression,
                on_full: OnFull::Wait,
                ..Default::default()
            },
            ..create("v", GIB)
        }
    }

    #[test]
    fn changed_compression_setting_is_stored_in_the_descriptor_and_the_encoded_state() {
        let mut fixture = cluster();
        fixture.apply(volume(Compression::Auto)).unwrap();
        let descriptor = |state: &State| state.descriptor(VolumeId(1), &ClusterKey([1; 32]).root()).unwrap();
        let old = descriptor(&fixture.0);
        fixture
            .apply(UpdateVolume::new(
                by_name("v"),
                SettingsPatch {
                    compression: Some(Compression::Off),
                    ..Default::default()
                },
            ))
            .unwrap();
        let new = descriptor(&fixture.0);
        assert!(new.order_key() > old.order_key());
        let recovered = Volume::from_descriptor(&new, fixture.0.feature_level).unwrap();
        assert_eq!(
            (recovered.compression, recovered.on_full),
            (Compression::Off, OnFull::Wait)
        );
        assert_eq!(State::decode(&fixture.0.encode()).unwrap().volumes, fixture.0.volumes);
    }

    #[test]
    fn compactions_are_limited_for_a_tenant_and_for_the_cluster() {
        let mut fixture = cluster();
        fixture
            .apply(SetTenant {
                name: "t".into(),
                create: true,
                qos: None,
                quotas: Default::default(),
                max_lock_ms: None,
            })
            .unwrap();
        let start = |name: &str| StartCompaction { volume: by_name(name) };
        for (tenant, allowed) in [
            ("t", TENANT_COMPACTIONS_MAX),
            ("", COMPACTIONS_MAX - TENANT_COMPACTIONS_MAX),
        ] {
            for number in 0..=allowed {
                let name = cairn_api::names::full_name(tenant, &format!("v{number}"));
                fixture
                    .apply(CreateVolume {
                        tenant: tenant.into(),
                        ..create(&name, GIB)
                    })
                    .unwrap();
                assert_eq!(fixture.apply(start(&name)).is_ok(), number < allowed, "{name}");
            }
        }
        let before = fixture.0.compression.clone();
        fixture.apply(start("v0")).unwrap();
        assert_eq!(State::decode(&fixture.0.encode()).unwrap().compression, before);
        fixture
            .apply(DeleteVolume {
                volume: by_name("t/v0"),
                force: false,
            })
            .unwrap();
        fixture.apply(start(&format!("t/v{TENANT_COMPACTIONS_MAX}"))).unwrap();
    }
}
