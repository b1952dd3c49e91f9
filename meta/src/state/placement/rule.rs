//! A volume's placement requirements, and the reasons why a device cannot take a replica.
//!
//! Placement decisions and their explanations use the same functions. A decision picks a device without an
//! [`Obstacle`], and an explanation counts the obstacles of the other devices.

use std::collections::BTreeMap;
use std::fmt;

use cairn_proto::ids::{DeviceId, VolumeId};

use super::Site;
use crate::state::model::{Device, Node, Spread, State, Volume};
use crate::state::policy::profiles::{Medium, Profile};

static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();

/// Reason why a device cannot take a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Obstacle {
    Member,
    SameDomain,
    Closer,
    Medium,
    Labels,
    Unusable,
    Full,
    NoRoom,
    Floors,
    Down,
    /// The device's node is up, but in maintenance, so it may stop at any moment.
    Maintenance,
    /// A failing network path would keep the replica from being filled.
    Unreachable,
    Draining,
    NoWeight,
    /// A locked snapshot needs the volume, and the credential of the device's node is not admitted.
    NotAdmitted,
    NoGain,
    Busy,
}

impl Obstacle {
    /// Returns the obstacle's stable code, and a phrase that completes a sentence such as "3 devices are …".
    pub(crate) fn text(self) -> (&'static str, &'static str) {
        match self {
            Obstacle::Member => ("member", "already in the replica group"),
            Obstacle::SameDomain => ("failure-domain", "in the failure domain of another replica"),
            Obstacle::Closer => ("closer", "in a failure domain closer to the other replicas"),
            Obstacle::Medium => ("medium", "of a different medium"),
            Obstacle::Labels => ("labels", "without the labels that the profile requires"),
            Obstacle::Unusable => ("unusable", "failed or unusable"),
            Obstacle::Full => ("full", "at least 90 % full"),
            Obstacle::NoRoom => ("no-room", "without enough free space"),
            Obstacle::Floors => ("floors", "without spare IOPS for the volume's floor"),
            Obstacle::Down => ("down", "down"),
            Obstacle::Maintenance => ("maintenance", "in maintenance"),
            Obstacle::Unreachable => ("unreachable", "behind a failing network path"),
            Obstacle::Draining => ("draining", "draining"),
            Obstacle::NoWeight => ("weight", "at weight 0"),
            Obstacle::NotAdmitted => ("not-admitted", "not admitted for locked snapshots"),
            Obstacle::NoGain => ("no-gain", "too full for the move to improve the balance"),
            Obstacle::Busy => ("busy", "busy copying other replicas"),
        }
    }

    /// Turns a condition into the result of a device eligibility check: `Err` with this rejection reason if `is_there`
    /// is true, and `Ok(())` otherwise.
    pub(crate) fn when(self, is_there: bool) -> Result<(), Obstacle> {
        if is_there { Err(self) } else { Ok(()) }
    }
}

/// Number of devices rejected for each `Obstacle`, used to explain why placement failed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Obstacles {
    pub(crate) counts: BTreeMap<Obstacle, u64>,
    /// Number of devices that had no obstacle.
    pub(crate) fitting: u64,
}

impl Obstacles {
    /// Tallies the result of checking whether one device can take a replica, as eligible or under its rejection reason.
    /// Returns the `Ok` value of `verdict`, if any.
    pub(crate) fn count<T>(&mut self, verdict: Result<T, Obstacle>) -> Option<T> {
        match &verdict {
            Ok(_) => self.fitting += 1,
            Err(obstacle) => *self.counts.entry(*obstacle).or_default() += 1,
        }
        verdict.ok()
    }
}

impl fmt::Display for Obstacles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.fitting + self.counts.values().sum::<u64>();
        write!(f, "of {all} {}", if all == 1 { "device" } else { "devices" })?;
        let counts = self.counts.iter().map(|(obstacle, count)| (*count, obstacle.text().1));
        let mut counts = counts
            .chain([(self.fitting, "suitable")])
            .filter(|(count, _)| *count > 0);
        counts.try_for_each(|(count, text)| write!(f, ", {count} {} {text}", if count == 1 { "is" } else { "are" }))
    }
}

/// The requirements that a volume places on its devices: the failure domain level that must separate replicas, the
/// storage medium, and node labels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PlacementRule<'a> {
    pub(crate) spread: Spread,
    /// Required storage medium; `None` allows any.
    pub(crate) medium: Option<Medium>,
    /// Whether the volume's placement profile explicitly requires the storage medium. If not, a device whose medium is
    /// still unknown is accepted too.
    is_strict: bool,
    labels: &'a BTreeMap<String, String>,
    /// Whether only admitted nodes may receive replicas (rule LK5).
    pub(super) needs_admission: bool,
}

impl<'a> PlacementRule<'a> {
    /// Returns the requirements that the existing volume `id` places on its devices: failure domain separation, storage
    /// medium and node labels.
    pub(crate) fn of(state: &'a State, id: VolumeId) -> PlacementRule<'a> {
        PlacementRule {
            needs_admission: state.needs_admission(id),
            ..PlacementRule::on(state, &state.volumes[&id], state.medium_of(id))
        }
    }

    /// Returns the placement requirements of `volume`, taken from its placement profile (a named set of such settings).
    /// `medium` applies unless the profile specifies one. If the volume has no profile, or a metadata recovery has lost
    /// it, uses the failure domain level in the volume's own record.
    pub(super) fn on(state: &'a State, volume: &Volume, medium: Option<Medium>) -> PlacementRule<'a> {
        match state.settings.profiles.get(&volume.profile) {
            Some(profile) => PlacementRule::of_profile(profile, medium),
            None => PlacementRule {
                spread: volume.spread,
                medium,
                is_strict: false,
                labels: &NO_LABELS,
                needs_admission: false,
            },
        }
    }

    pub(crate) fn of_profile(profile: &'a Profile, medium: Option<Medium>) -> PlacementRule<'a> {
        PlacementRule {
            spread: profile.spread,
            medium: profile.medium.or(medium),
            is_strict: profile.medium.is_some(),
            labels: &profile.labels,
            needs_admission: false,
        }
    }

    /// Checks that `device` matches the rule's medium and node labels, so that a replica may stay on it. Returns the
    /// device's node.
    pub(crate) fn fit<'s>(&self, state: &'s State, device: &Device) -> Result<&'s Node, Obstacle> {
        let differs = |own| self.medium.is_some_and(|wanted| wanted != own);
        Obstacle::Medium.when(device.medium().map_or(self.is_strict, differs))?;
        let node = state.nodes.get(&device.node).ok_or(Obstacle::Unusable)?;
        Obstacle::Labels.when(
            self.labels
                .iter()
                .any(|(key, value)| node.labels.get(key) != Some(value)),
        )?;
        Ok(node)
    }

    /// Checks that the device is eligible for a new replica: it is usable, matches this rule, is not draining, and has
    /// a non-zero placement weight. Does not check that it is up or has free space. Returns its location.
    pub(crate) fn admit<'s>(&self, state: &'s State, id: &DeviceId, device: &Device) -> Result<Site<'s>, Obstacle> {
        Obstacle::Unusable.when(!device.is_in_use() || device.lost_writes)?;
        let node = self.fit(state, device)?;
        Obstacle::Draining.when(device.attributes.draining.is_some() || node.draining.is_some())?;
        Obstacle::NoWeight.when(device.weight() == 0)?;
        Ok(Site::of_device(id, device, node))
    }

    /// Checks that the node of device `id` is admitted, if the volume needs that.
    pub(crate) fn check_admission(&self, state: &State, id: &DeviceId) -> Result<(), Obstacle> {
        Obstacle::NotAdmitted.when(self.needs_admission && !state.is_device_admitted(id))
    }
}

impl fmt::Display for PlacementRule<'_> {
    /// Formats the rule like "usable devices on distinct racks, of medium ssd, with the label tier=gold".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "usable devices on distinct {}s", self.spread.as_str())?;
        self.medium.map_or(Ok(()), |medium| write!(f, ", of medium {medium}"))?;
        let mut labels = self.labels.iter();
        labels.try_for_each(|(key, value)| write!(f, ", with the label {key}={value}"))
    }
}
