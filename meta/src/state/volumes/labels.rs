//! User-editable properties of a volume (name, labels, description, schedules).

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_api::names::full_name;
use cairn_proto::identity::Serial;
use cairn_proto::ids::{DeviceId, VolumeId};

use crate::limits::{
    DESCRIPTION_BYTES_MAX, LABEL_KEY_BYTES_MAX, LABELS_MAX, SCHEDULE_KEEP_MAX, TEXT_BYTES_MAX, VOLUME_SCHEDULES_MAX,
};
use crate::state::access::principals::check_name;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::identity::serial_event;
use crate::state::model::{State, Volume};
use crate::state::policy::tenants::check_volume_name;
use crate::state::schedules::{Schedule, check_backups_fit};
use crate::state::volumes::settings::SettingsPatch;
use crate::state::{Outcome, Refusal, is_name};

/// A set of edits to a string-keyed map: `Some` sets the key's value, and `None` removes the key.
pub type Edits<T> = BTreeMap<String, Option<T>>;

record! {
    /// A volume's labels, description and schedules. Unlike its other settings, they are too large to be copied to the
    /// volume's devices, so after a loss of the metadata only a metadata backup can restore them.
    #[derive(Default)]
    pub struct VolumeAttributes {
        /// Key-value labels, for external tools and for selecting schedules.
        pub labels: BTreeMap<String, String>,
        /// Human-readable description of the volume.
        pub description: String,
        /// The volume's own snapshot and backup schedules, by name.
        pub schedules: BTreeMap<String, Schedule>,
    }
}

record! {
    /// Command that changes properties of a volume: all of them, or none if one value is refused.
    pub struct UpdateVolume {
        /// The volume to update.
        pub volume: VolumeRef,
        /// New name for the volume; must not be used by another volume.
        pub name: Option<String>,
        /// New serial number of the disk.
        pub serial: Option<Serial>,
        /// Whether to change the name or the serial number while the volume is in use, to evict a disconnected guest
        /// for `shared`, and to exceed the overcommit limit.
        pub force: bool,
        /// The settings to change.
        pub settings: SettingsPatch,
        /// Devices that the leader knows to be down, if the redundancy changes.
        pub unresponsive: Vec<DeviceId>,
        /// Starts or finishes an import into the volume.
        pub import: Option<crate::state::history::ImportStep>,
    }
}

impl UpdateVolume {
    /// Returns the command that only changes `settings`.
    pub fn new(volume: VolumeRef, settings: SettingsPatch) -> UpdateVolume {
        Self {
            volume,
            name: None,
            serial: None,
            force: false,
            settings,
            unresponsive: Vec::new(),
            import: None,
        }
    }
}

impl State {
    /// Fails if `name` belongs to a volume, or may belong to one that a metadata recovery has not put back into
    /// service.
    pub(in crate::state) fn check_name_is_free(&self, name: &str) -> Result<(), Refusal> {
        if let Some(id) = self.names.get(name) {
            return Err(Refusal::new(
                Code::NameTaken,
                format!(
                    "volume `{name}` already exists (id {id}): choose another name, or delete the existing volume \
                     first"
                ),
            ));
        }
        match self.not_served(&VolumeRef::Name(name.to_string())) {
            absence if absence.code == Code::VolumeNotFound => Ok(()),
            doubt => Err(doubt),
        }
    }

    pub(in crate::state) fn update_volume(&mut self, time_ms: u64, command: &UpdateVolume) -> Result<Outcome, Refusal> {
        let (id, old) = self.find_live(&command.volume)?;
        let patch = &command.settings;
        let mut new = self.patched_volume(id, patch)?;
        new.name = full_name(&old.tenant, command.name.as_ref().unwrap_or(&old.name));
        let growth = command.import.filter(|it| !it.finish && it.size_bytes > old.size_bytes);
        let unresponsive = || Vec::from_iter(self.devices.iter().filter(|(_, it)| it.unresponsive).map(|(id, _)| *id));
        let growth = growth
            .map(|it| self.plan_growth(id, it.size_bytes, command.force, &unresponsive()))
            .transpose()?;
        if let Some(step) = command.import {
            new.step_import(step)?;
        }
        let ended = old.history.import.filter(|_| new.history.import.is_none());
        let redundancy = self.patched_redundancy(old, patch);
        if growth.is_some() && redundancy != old.target_redundancy() {
            // Each of the two checks of the overcommit limit would miss the other's share.
            let message = "an import that grows a volume can't also change its number of replicas";
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        self.check_redundancy(id, &new, redundancy, &command.unresponsive, command.force)?;
        // Beside other changes, `force` may be meant for those, so an unchanged `shared` evicts nobody.
        let only_sharing = SettingsPatch {
            shared: patch.shared,
            ..SettingsPatch::default()
        };
        let is_alone = *patch == only_sharing && command.name.is_none() && command.serial.is_none();
        let sharing = match patch.shared.filter(|shared| *shared != old.guests.shared || is_alone) {
            Some(shared) => self.check_sharing(id, shared, command.force)?.then_some(shared),
            None => None,
        };
        let mut events = descriptor_events(old, &new);
        if let Some(serial) = command.serial.filter(|it| *it != old.identity.serial) {
            self.check_may_set_serial(id, command.force)?;
            new.identity.serial = serial;
            events.push(serial_event(old.identity.serial, serial));
        }
        if new.name != old.name {
            check_volume_name(&new.name, &new.tenant)?;
            self.check_name_is_free(&new.name)?;
            new.named = (self.incarnation, self.last_event());
            // Remote hosts reconnect by id.
            old.check_may_rename(command.force || self.target(id).is_some())?;
            events.push(EventDetails::VolumeRenamed {
                old_name: old.name.clone(),
            });
        }
        if !events.is_empty() {
            new.revise_urgently();
        } else if new.attributes.schedules.is_empty() != old.attributes.schedules.is_empty() {
            // The descriptor says whether there are schedules to lose (rule M13).
            new.revise();
        }
        for (differs, details) in [
            (
                new.attributes.labels != old.attributes.labels,
                EventDetails::VolumeLabelsSet,
            ),
            (
                new.attributes.description != old.attributes.description,
                EventDetails::VolumeDescriptionSet,
            ),
            (
                new.attributes.schedules != old.attributes.schedules,
                EventDetails::VolumeSchedulesSet,
            ),
        ] {
            events.extend(differs.then_some(details));
        }
        let has_other_floor = new.qos.floor() != old.qos.floor();
        let old_name = old.name.clone();
        self.names.remove(&old_name);
        self.names.insert(new.name.clone(), id);
        self.volumes.insert(id, new.clone());
        if has_other_floor {
            self.reindex_volume(id);
        }
        for details in events {
            self.log_event(Event::new(time_ms, details).of_volume(id, &new.name));
        }
        if let Some(growth) = growth {
            self.grow(time_ms, id, growth);
        }
        if let Some(undo) = ended.and_then(|import| import.undo) {
            self.drop_undo(time_ms, id, undo);
        }
        if let Some(shared) = sharing {
            self.set_sharing(time_ms, id, shared);
        }
        self.change_redundancy(time_ms, id, redundancy);
        Ok(Outcome::Volume(id, self.volumes[&id].clone()))
    }

    /// Returns the record of volume `id` with those settings of `patch` that change nothing else. The caller applies
    /// the redundancy and `shared`.
    fn patched_volume(&self, id: VolumeId, patch: &SettingsPatch) -> Result<Volume, Refusal> {
        let SettingsPatch {
            replicas,
            write_quorum,
            profile,
            on_full,
            compression,
            shared: _,
            tcp_takeover,
            tcp_without_id,
            labels,
            description,
            schedules,
        } = patch;
        if replicas.or(*write_quorum).is_some() && profile.as_ref().is_some_and(|name| !name.is_empty()) {
            let message = "a profile sets the number of replicas and the write quorum: specify either it or them";
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        let old = &self.volumes[&id];
        let mut new = Volume {
            on_full: on_full.unwrap_or(old.on_full),
            compression: compression.unwrap_or(old.compression),
            tcp_takeover: tcp_takeover.unwrap_or(old.tcp_takeover),
            tcp_without_id: tcp_without_id.unwrap_or(old.tcp_without_id),
            attributes: VolumeAttributes {
                labels: edited(&old.attributes.labels, labels),
                description: description.as_ref().unwrap_or(&old.attributes.description).clone(),
                schedules: edited(&old.attributes.schedules, schedules),
            },
            ..old.clone()
        };
        new.attributes.check()?;
        let kept = |volume| {
            self.snapshot_schedules(volume)
                .map(|(_, it)| it.max_snapshots())
                .fold(0, u32::saturating_add)
        };
        if kept(&new) > kept(old).max(SCHEDULE_KEEP_MAX) {
            let message = format!(
                "the schedules of a volume can keep at most {SCHEDULE_KEEP_MAX} snapshots in total: reduce the \
                     number to keep"
            );
            return Err(Refusal::new(Code::TooMany, message));
        }
        let [before, after] = [old, &new].map(|it| Vec::from_iter(self.schedules_of(it).into_values()));
        check_backups_fit(&before, &after)?;
        if let Some(profile) = profile.as_ref().filter(|name| **name != old.profile) {
            self.assign_profile(id, &mut new, profile)?;
        }
        Ok(new)
    }
}

/// Returns an event for each patched setting that devices store in the volume's descriptor.
fn descriptor_events(old: &Volume, new: &Volume) -> Vec<EventDetails> {
    let events = [
        (new.profile != old.profile).then(|| match new.profile.is_empty() {
            true => EventDetails::VolumeProfileCleared,
            false => EventDetails::VolumeProfileSet {
                profile: new.profile.clone(),
            },
        }),
        (new.on_full != old.on_full).then(|| EventDetails::VolumeOnFullSet {
            value: new.on_full.to_string(),
        }),
        (new.compression != old.compression).then_some(EventDetails::VolumeCompressionSet { value: new.compression }),
        (new.tcp_takeover != old.tcp_takeover).then_some(EventDetails::TcpTakeoverSet {
            is_allowed: new.tcp_takeover,
        }),
        (new.tcp_without_id != old.tcp_without_id).then_some(EventDetails::TcpWithoutIdSet {
            is_allowed: new.tcp_without_id,
        }),
    ];
    events.into_iter().flatten().collect()
}

impl Volume {
    /// Checks that the volume is not in use, unless `force` is set. Renaming a volume in use is dangerous:
    ///
    /// 1. Another volume gets the old name.
    /// 2. The export process that serves the volume to its VM restarts.
    /// 3. The VM reconnects by name, and writes its cache into the other volume.
    fn check_may_rename(&self, force: bool) -> Result<(), Refusal> {
        if force {
            return Ok(());
        }
        self.check_unused(", or use --force and do not reuse the old volume name while that guest is running")
    }
}

impl VolumeAttributes {
    pub(in crate::state) fn check(&self) -> Result<(), Refusal> {
        check_labels(&self.labels)?;
        check_text(&self.description, "a description", DESCRIPTION_BYTES_MAX)?;
        check_count(self.schedules.len(), VOLUME_SCHEDULES_MAX, "schedules per volume")?;
        self.schedules
            .iter()
            .try_for_each(|(name, schedule)| schedule.check(name))
    }
}

pub(in crate::state) fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    check_count(labels.len(), LABELS_MAX, "labels")?;
    labels.iter().try_for_each(|(key, value)| check_label(key, value))
}

pub(in crate::state) fn check_label(key: &str, value: &str) -> Result<(), Refusal> {
    // Allow `/`, because Kubernetes uses keys such as `example.com/owner`.
    if !is_name(&key.replace('/', "."), LABEL_KEY_BYTES_MAX) {
        return check_name(key, "label", LABEL_KEY_BYTES_MAX);
    }
    check_text(value, "a label value", TEXT_BYTES_MAX)
}

/// Checks that `text` has at most `bytes_max` bytes and no control characters, which would let a tenant manipulate an
/// operator's terminal.
pub(in crate::state) fn check_text(text: &str, what: &str, bytes_max: usize) -> Result<(), Refusal> {
    if text.len() <= bytes_max && !text.contains(char::is_control) {
        return Ok(());
    }
    let message = format!("{what} must be a single line of at most {bytes_max} bytes, without control characters");
    Err(Refusal::new(Code::InvalidArgument, message))
}

pub(in crate::state) fn check_count(count: usize, max: usize, what: &str) -> Result<(), Refusal> {
    match count <= max {
        true => Ok(()),
        false => Err(Refusal::new(
            Code::TooMany,
            format!("at most {max} {what} are allowed: remove some first"),
        )),
    }
}

/// Returns a copy of `map` with the `edits` applied.
pub fn edited<T: Clone>(map: &BTreeMap<String, T>, edits: &Edits<T>) -> BTreeMap<String, T> {
    let mut map = map.clone();
    for (key, edit) in edits {
        match edit {
            Some(value) => map.insert(key.clone(), value.clone()),
            None => map.remove(key),
        };
    }
    map
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_proto::ids::VolumeId;

    use super::*;
    use crate::state::tests::{Fixture, GIB, attach, by_name, create};

    pub(crate) fn update(name: &str, change: impl FnOnce(&mut UpdateVolume)) -> UpdateVolume {
        let mut update = UpdateVolume::new(by_name(name), SettingsPatch::default());
        change(&mut update);
        update
    }

    #[test]
    fn a_renamed_volume_keeps_its_holder_and_frees_its_name() {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("a", GIB)).unwrap();
        fixture.apply(create("b", GIB)).unwrap();
        fixture.apply(attach("a", 1, false)).unwrap();
        let rename = |to: &str| update("a", |it| it.name = Some(to.into()));
        assert_eq!(fixture.refused(rename("b")), Code::NameTaken);
        assert_eq!(fixture.refused(rename("a@b")), Code::InvalidName);
        assert_eq!(fixture.refused(rename("c")), Code::VolumeAttached);
        fixture
            .apply(UpdateVolume {
                force: true,
                ..rename("c")
            })
            .unwrap();
        fixture.apply(create("a", GIB)).unwrap();
        let (id, volume) = fixture.0.find(&by_name("c")).unwrap();
        assert!(id == VolumeId(1) && volume.holder.is_some() && volume.revision_needed == volume.revision);
    }

    #[test]
    fn labels_and_schedules_are_validated_and_maximal_labels_fit_in_the_descriptor() {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("v", GIB)).unwrap();
        let label =
            |key: &str, value: &str| update("v", |it| it.settings.labels = [(key.into(), Some(value.into()))].into());
        assert_eq!(fixture.refused(label("a b", "")), Code::InvalidName);
        assert_eq!(fixture.refused(label("a", "\x1b[2J")), Code::InvalidArgument);
        for number in 0..LABELS_MAX {
            fixture
                .apply(label(&format!("a.b/{number}"), &"x".repeat(TEXT_BYTES_MAX)))
                .unwrap();
        }
        assert_eq!(fixture.refused(label("more", "")), Code::TooMany);
        let large = ["a", "b"].map(|name| {
            (
                name.into(),
                Some(Schedule {
                    every_ms: 60_000,
                    keep: 101,
                    ..Schedule::default()
                }),
            )
        });
        assert_eq!(
            fixture.refused(update("v", |it| it.settings.schedules = large.into())),
            Code::TooMany
        );
        for (every_ms, keep) in [(0, 1), (60_000, 0)] {
            let set = update("v", |it| {
                it.settings.schedules = [(
                    "s".into(),
                    Some(Schedule {
                        every_ms,
                        keep,
                        ..Schedule::default()
                    }),
                )]
                .into()
            });
            assert_eq!(fixture.refused(set), Code::InvalidArgument);
        }
        assert!(
            fixture
                .0
                .descriptor(VolumeId(1), &cairn_trust::generate_key())
                .is_some()
        );
        assert_eq!(State::decode(&fixture.0.encode()), Ok(fixture.0));
    }
}
