//! What protects a volume, and when a loss of that protection counts as reported.
//!
//! This is computed from the plain lists of volumes, snapshots and schedules, and not taken from the cluster's own
//! judgement, which is under test.

use std::collections::BTreeSet;
use std::fmt;

use super::view::{Problem, Site, View, Volume, mentions};

/// Problems that any outage raises. They name volumes and replicas, but do not report a change of the settings.
const OUTAGE_PROBLEMS: &[&str] = &[
    "volumes-degraded",
    "one-replica-left",
    "no-spare",
    "copy-stalled",
    "repair-worker-at-work",
    "mirror-late",
];

/// One thing that an operator relies on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Guard {
    /// The volume exists, perhaps in the trash.
    Exists,
    /// The volume is not in the trash.
    Live,
    /// The volume, and each origin that it reads from, has at least this many replicas.
    Replicas(u32),
    Encrypted,
    Kek(String),
    /// A schedule of this name applies: the volume's own, or one for its label.
    Schedule(String),
    Mirror,
    /// The snapshot of this layer exists.
    Snapshot(u32),
    /// The snapshot of this layer is locked.
    Lock(u32),
}

impl Guard {
    /// Returns whether `text` speaks of this kind of protection. No words make up for lost data or a lost lock.
    pub(super) fn is_topic_of(&self, text: &str) -> bool {
        let word = match self {
            Guard::Replicas(_) => "replica",
            Guard::Encrypted | Guard::Kek(_) => "encrypt",
            Guard::Schedule(_) => "schedule",
            Guard::Mirror => "mirror",
            Guard::Exists | Guard::Live | Guard::Snapshot(_) | Guard::Lock(_) => return false,
        };
        text.to_lowercase().contains(word)
    }
}

impl fmt::Display for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Guard::Exists => write!(f, "no longer exists"),
            Guard::Live => write!(f, "is no longer listed outside the trash"),
            Guard::Replicas(count) => write!(f, "or an origin of it has fewer than {count} replicas"),
            Guard::Encrypted => write!(f, "is not encrypted"),
            Guard::Kek(name) => write!(f, "does not have the key {name}"),
            Guard::Schedule(name) => write!(f, "is not covered by the schedule {name}"),
            Guard::Mirror => write!(f, "is not mirrored"),
            Guard::Snapshot(layer) => write!(f, "has lost its snapshot of layer {layer}"),
            Guard::Lock(layer) => write!(f, "has lost the lock on its snapshot of layer {layer}"),
        }
    }
}

/// Returns all that protects `volume` now.
pub(super) fn guards(view: &View, volume: &Volume) -> BTreeSet<Guard> {
    let mut guards = BTreeSet::from([Guard::Exists]);
    guards.extend(volume.is_live().then_some(Guard::Live));
    let fewest = view
        .origins_of(volume)
        .chain([volume])
        .map(Volume::wanted_replicas)
        .min();
    guards.extend((2..=fewest.unwrap_or(0)).map(Guard::Replicas));
    if let Some(key) = &volume.key {
        guards.extend([Guard::Encrypted, Guard::Kek(key.kek.clone())]);
    }
    let labels = Vec::from_iter(volume.labels.iter().map(|(key, value)| Some(format!("{key}={value}"))));
    let by_label = view.schedules.iter().filter(|it| labels.contains(&it.label));
    guards.extend(
        by_label
            .chain(&volume.schedules)
            .map(|it| Guard::Schedule(it.name.clone())),
    );
    guards.extend(volume.mirror.is_some().then_some(Guard::Mirror));
    for snapshot in view.snapshots_of(volume.id) {
        guards.extend(snapshot.is_manual().then_some(Guard::Snapshot(snapshot.layer)));
        guards.extend(snapshot.locked_until_unix_ms.map(|_| Guard::Lock(snapshot.layer)));
    }
    guards
}

/// Protection that a volume lacks, although no command was meant to end it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Loss {
    pub site: Site,
    pub volume: String,
    pub guard: Guard,
}

impl Loss {
    pub(super) fn is_reported_by(&self, problem: &Problem) -> bool {
        let mut texts = [&problem.subject, &problem.message].into_iter().chain(&problem.volumes);
        !OUTAGE_PROBLEMS.contains(&problem.code.as_str())
            && texts.any(|text| mentions(text, &self.volume))
            && (self.guard.is_topic_of(&problem.code) || self.guard.is_topic_of(&problem.message))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {}, {} {}", self.site, self.volume, self.guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_reports_a_loss_only_if_it_names_the_volume_and_the_protection() {
        let is_reported = |guard: Guard, code: &str, message: &str| {
            let (site, volume) = (Site::A, "u1-v1".to_string());
            Loss { site, volume, guard }.is_reported_by(&Problem {
                code: code.into(),
                message: message.into(),
                ..Problem::default()
            })
        };
        assert!(is_reported(Guard::Mirror, "new-code", "`u1-v1` is in no mirror"));
        assert!(!is_reported(Guard::Mirror, "new-code", "u1-v10 is in no mirror"));
        assert!(!is_reported(Guard::Mirror, "new-code", "u1-v1 has no backup"));
        assert!(!is_reported(
            Guard::Replicas(3),
            "volumes-degraded",
            "u1-v1 lacks a replica"
        ));
        assert!(!is_reported(Guard::Lock(1), "new-code", "u1-v1 has lost a lock"));
    }
}
