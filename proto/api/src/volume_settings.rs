//! The settings that a replacement of a volume inherits: their encoding in a backup, and their application to a
//! restored or copied volume.

use prost::Message as _;

use crate::admin::{
    CreateVolumeRequest, Limits, Schedule, SetVolumeLimitsRequest, UpdateVolumeRequest, Volume, VolumeSelector,
    VolumeSettings,
};
use crate::{ClientError, Code, MetaClient};

/// Prefixes of the labels that record the progress of a copy or an import. Such a label is true only of the volume on
/// which it was set.
const PROGRESS_LABELS: [&str; 2] = ["cairn/copy-", "cairn/imported"];

impl CreateVolumeRequest {
    /// Returns the settings that each copy or restore of `volume` is created with: see [`VolumeSettings::creation`].
    pub fn like(volume: &Volume) -> CreateVolumeRequest {
        // All fields are named, so that a new one needs a decision.
        CreateVolumeRequest {
            replicas: volume.replica_change.map_or(volume.replicas, |it| it.replicas),
            write_quorum: volume.replica_change.map_or(volume.write_quorum, |it| it.write_quorum),
            allow_single_replica: volume.allow_single_replica,
            failure_domain: volume.failure_domain,
            profile: volume.profile().to_string(),
            on_full: volume.on_full,
            compression: volume.compression,
            kek: volume.key.as_ref().map(|key| key.kek.clone()),
            shared: volume.shared,
            // Labels select schedules and mirrors, so they are set only when the volume is complete.
            labels: Default::default(),
            name: String::new(),
            tenant: String::new(),
            size_bytes: 0,
            group_bytes: 0,
            force: false,
            serial: None,
        }
    }
}

impl VolumeSettings {
    /// Returns the settings of `volume`, as `GetVolume` reports it, without the schedules of its cluster.
    pub fn of(volume: &Volume) -> VolumeSettings {
        let mut labels = volume.labels.clone();
        labels.retain(|key, _| !PROGRESS_LABELS.iter().any(|prefix| key.starts_with(prefix)));
        VolumeSettings {
            creation: Some(CreateVolumeRequest::like(volume)),
            labels,
            description: volume.description.clone(),
            schedules: volume.schedules.clone(),
            limits: volume.own_limits.filter(|it| *it != Limits::default()),
            tcp_takeover: volume.tcp_takeover(),
            tcp_without_id: volume.tcp_without_id,
            ..VolumeSettings::default()
        }
    }

    /// Returns whether a new volume already has these settings.
    pub fn is_default(&self) -> bool {
        let default = VolumeSettings {
            creation: self.creation.clone(),
            volume: self.volume.clone(),
            cluster_id: self.cluster_id.clone(),
            store: self.store.clone(),
            identity: self.identity.clone(),
            ..VolumeSettings::default()
        };
        *self == default
    }

    /// Decodes the settings in a backup's manifest. Returns `None` if they are malformed.
    ///
    /// `store` is the reader's name for the store of the backup. Schedules that wrote to this store get that name,
    /// because each cluster names its stores itself.
    pub fn from_backup(bytes: &[u8], store: &str) -> Option<VolumeSettings> {
        let mut settings = VolumeSettings::decode(bytes).ok()?;
        let former = std::mem::replace(&mut settings.store, store.to_string());
        for schedule in settings.schedules.iter_mut().chain(&mut settings.cluster_schedules) {
            if schedule.store.as_ref() == Some(&former) {
                schedule.store = Some(store.to_string());
            }
        }
        Some(settings)
    }
}

impl MetaClient {
    /// Gives the volume with the id `volume` the labels, description, limits, own schedules and flags of `settings`.
    /// Idempotent.
    ///
    /// A setting that the cluster refuses, such as a schedule for an unknown store, does not prevent the others.
    /// Returns one message for each refused setting.
    ///
    /// # Errors
    /// The metadata servers are unreachable or busy, or the volume no longer exists.
    pub async fn apply_settings(&self, volume: u64, settings: &VolumeSettings) -> Result<Vec<String>, ClientError> {
        let mut refused = Vec::new();
        if let Some(limits) = settings.limits {
            let set = |limits| {
                self.set_volume_limits(SetVolumeLimitsRequest {
                    volume: VolumeSelector::id(volume),
                    limits: Some(limits),
                    clear: true,
                })
            };
            let mut result = set(limits).await;
            if result.is_err() && limits.floor_iops() > 0 {
                refused.extend(refusal("the IOPS floor", result)?);
                let floor_iops = None;
                result = set(Limits { floor_iops, ..limits }).await;
            }
            refused.extend(refusal("the limits", result)?);
        }
        for (subject, update) in updates(settings) {
            let volume = VolumeSelector::id(volume);
            let result = self.update_volume(UpdateVolumeRequest { volume, ..update }).await;
            refused.extend(refusal(&subject, result)?);
        }
        Ok(refused)
    }
}

/// Returns one request for each setting that the cluster may refuse on its own, with the setting's name for messages.
fn updates(settings: &VolumeSettings) -> Vec<(String, UpdateVolumeRequest)> {
    let attributes = UpdateVolumeRequest {
        set_labels: settings.labels.clone(),
        description: Some(settings.description.clone()).filter(|it| !it.is_empty()),
        tcp_takeover: settings.tcp_takeover.then_some(true),
        tcp_without_id: settings.tcp_without_id.then_some(true),
        ..Default::default()
    };
    let schedule = |schedule: &Schedule| {
        let update = UpdateVolumeRequest {
            set_schedules: vec![schedule.clone()],
            ..Default::default()
        };
        (format!("schedule `{}`", schedule.name), update)
    };
    let mut all = vec![(
        "the labels, the description and the settings for TCP".to_string(),
        attributes,
    )];
    all.retain(|(_, update)| *update != UpdateVolumeRequest::default());
    all.extend(settings.schedules.iter().map(schedule));
    all
}

/// Returns a message if the cluster has refused the setting `subject`, and the error if a retry may succeed.
fn refusal(subject: &str, result: Result<Volume, ClientError>) -> Result<Option<String>, ClientError> {
    let Err(error) = result else { return Ok(None) };
    match error.code {
        Code::Unreachable | Code::Timeout | Code::NotLeader | Code::NotReady | Code::Busy | Code::VolumeNotFound => {
            Err(error)
        }
        _ => Ok(Some(format!("could not set {subject}: {}", error.message))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_volume_settings_round_trip_through_backup_and_use_the_new_store_name() {
        let schedule = |store: &str| Schedule {
            store: Some(store.into()),
            ..Schedule::default()
        };
        let mut volume = Volume {
            labels: (0..31)
                .map(|number| (format!("key{number}"), "é".repeat(128)))
                .collect(),
            schedules: vec![schedule("old"), schedule("other")],
            ..Volume::default()
        };
        let labels = volume.labels.clone();
        volume.labels.insert("cairn/imported-turn".into(), "1".into());
        let settings = VolumeSettings {
            store: "old".into(),
            ..VolumeSettings::of(&volume)
        };
        let bytes = settings.encode_to_vec();
        let decoded = VolumeSettings::from_backup(&bytes, "new").unwrap();
        assert_eq!(decoded.labels, labels);
        assert_eq!(decoded.schedules, [schedule("new"), schedule("other")]);

        assert_eq!(VolumeSettings::from_backup(&bytes[..99], "new"), None);
    }
}
