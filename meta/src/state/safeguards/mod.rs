//! Compares the protection that is requested for a volume with the protection that it has (rules PC1 to PC4 in
//! `meta/DESIGN.md`). A *safeguard* is one kind of protection, and a *shortfall* is a difference.
//!
//! All of it is derived from the state, so no command can bypass it. `health/protection.rs` adds the shortfalls that
//! only the leader can observe. `state/protection/` is another subject: it guards what a locked snapshot depends on.

mod endings;
pub mod former_names;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairn_api::admin::SafeguardKind;
use cairn_api::names::{NO_BACKUP_LABEL, NO_LOCKS_LABEL, NO_SNAPSHOTS_LABEL};
use cairn_proto::ids::VolumeId;
use cairn_proto::units::utc;

use self::former_names::ScheduleKinds;
use super::history::SnapshotKind;
use super::model::{State, Volume};
use super::protection::format_length;
use super::schedules::Schedule;
use crate::limits::MIRROR_LABEL_BYTES_MAX;

/// The kinds of protection, in the order in which they are shown.
pub(crate) const KINDS: [SafeguardKind; 6] = [
    SafeguardKind::Replicas,
    SafeguardKind::Encryption,
    SafeguardKind::Snapshots,
    SafeguardKind::Locks,
    SafeguardKind::Backups,
    SafeguardKind::Mirror,
];

fn replicas_text(count: u8) -> String {
    format!("{count} replica{}", if count == 1 { "" } else { "s" })
}

fn joined(parts: impl Iterator<Item = String>) -> Option<String> {
    Some(Vec::from_iter(parts).join(", ")).filter(|text| !text.is_empty())
}

impl Volume {
    /// Returns the number of replicas on which the clones of this volume can count.
    fn lasting_replicas(&self) -> u8 {
        self.replicas.min(self.target_redundancy().replicas)
    }

    /// Names the volume as an origin of `clone`, whose owner may not learn the names of other tenants.
    pub(crate) fn as_origin_of(&self, clone: &Volume) -> String {
        match self.tenant == clone.tenant {
            true => format!("its origin `{}`", self.name),
            false => "an origin of another tenant".to_string(),
        }
    }
}

impl State {
    /// Iterates over the volumes from which the clone `id` reads.
    fn origin_records(&self, id: VolumeId) -> impl Iterator<Item = &Volume> {
        self.origins_of(id).into_iter().map(|it| &self.volumes[&it.volume])
    }

    /// Describes the protection of this `kind` that is requested for volume `id`. `None` if there is none.
    pub(crate) fn requested_protection(&self, id: VolumeId, kind: SafeguardKind) -> Option<String> {
        let volume = &self.volumes[&id];
        let schedules = self.schedules_of(volume).into_iter();
        match kind {
            SafeguardKind::Replicas => Some(replicas_text(volume.target_redundancy().replicas)),
            SafeguardKind::Encryption => self.requested_encryption(id),
            SafeguardKind::Snapshots => {
                let own = schedules.filter(|(_, it)| it.store.is_none());
                joined(own.map(|(name, _)| format!("snapshots by schedule `{name}`")))
            }
            SafeguardKind::Locks => {
                let scheduled = schedules.filter_map(|(name, it)| {
                    Some(format!("locks of {} by schedule `{name}`", format_length(it.lock_ms?)))
                });
                let existing = volume.history.locked_until_ms();
                joined(scheduled.chain(existing.map(|ms| format!("a lock until {}", utc(ms)))))
            }
            SafeguardKind::Backups => joined(
                schedules
                    .filter_map(|(name, it)| Some(format!("backups to `{}` by schedule `{name}`", it.store.as_ref()?))),
            ),
            SafeguardKind::Mirror => match &volume.mirror {
                Some(member) => Some(format!("mirror `{}`", member.mirror.name)),
                None => {
                    let mirror = self.mirrors().values().find(|it| it.will_add(volume))?;
                    Some(format!("mirror `{}`, from its next point", mirror.name))
                }
            },
            SafeguardKind::Unspecified => None,
        }
    }

    /// A clone's key covers only what was written to it. That is no shortfall: whoever clones an image chooses it.
    fn requested_encryption(&self, id: VolumeId) -> Option<String> {
        let volume = &self.volumes[&id];
        let kek = &volume.key.as_ref()?.kek;
        let mut origins = self.origin_records(id);
        let exception = origins.find_map(|origin| {
            let protection = match &origin.key {
                None => "is not encrypted",
                Some(key) if key.kek != *kek => "has another key",
                Some(_) => return None,
            };
            let origin = origin.as_origin_of(volume);
            Some(format!(", except for the data in {origin}, which {protection}"))
        });
        Some(format!("encryption with key `{kek}`{}", exception.unwrap_or_default()))
    }

    /// Returns the shortfalls of volume `id` that the problem `protection-lacking` reports, each with what to do. A
    /// volume that is deleted, or still being created, has none.
    pub(crate) fn shortfalls(&self, id: VolumeId) -> Vec<(SafeguardKind, String)> {
        let Some(volume) = self
            .volumes
            .get(&id)
            .filter(|it| it.trash.is_none() && !it.is_partial())
        else {
            return Vec::new();
        };
        let schedules = self.schedules_of(volume);
        let own = [
            (SafeguardKind::Replicas, self.weak_origin(id)),
            (SafeguardKind::Locks, deferred_locks(volume)),
            (SafeguardKind::Locks, self.shortened_locks(volume, &schedules)),
            (SafeguardKind::Mirror, self.missing_mirror(volume)),
            (SafeguardKind::Mirror, uncopied_labels(volume)),
        ];
        let own = own.into_iter().filter_map(|(kind, text)| Some((kind, text?)));
        let all = own.chain(self.schedules_left_behind(id, &schedules));
        all.map(|(kind, text)| (kind, format!("volume `{}` {text}", volume.name)))
            .collect()
    }

    fn weak_origin(&self, id: VolumeId) -> Option<String> {
        let volume = &self.volumes[&id];
        let wanted = volume.target_redundancy().replicas;
        let weakest = self.origin_records(id).min_by_key(|it| it.lasting_replicas());
        let weakest = weakest.filter(|it| it.lasting_replicas() < wanted)?;
        Some(format!(
            "is to have {}, but reads from {}, which has {}: run `cairn volume flatten {}`, or give both the same \
             number of replicas",
            replicas_text(wanted),
            weakest.as_origin_of(volume),
            weakest.lasting_replicas(),
            volume.name
        ))
    }

    fn shortened_locks(&self, volume: &Volume, schedules: &BTreeMap<&str, &Schedule>) -> Option<String> {
        let limit_ms = self.lock_limit_ms(&volume.tenant);
        let (name, schedule) = schedules.iter().find(|(_, it)| it.lock_ms > Some(limit_ms))?;
        Some(format!(
            "gets locks of only {}, although schedule `{name}` requests {}: raise `max-lock` of the cluster or the \
             tenant, or shorten the schedule's --lock",
            format_length(limit_ms),
            format_length(schedule.lock_ms?)
        ))
    }

    fn missing_mirror(&self, volume: &Volume) -> Option<String> {
        let name = &volume.name;
        let mut mirrors = self.mirrors().values().filter(|it| it.could_add(volume));
        if volume.mirror.is_some() || mirrors.clone().any(|it| it.will_add(volume)) {
            return None;
        }
        mirrors.find_map(|it| {
            let mirror = &it.name;
            if it.vacancies.matches(volume) {
                return Some(format!(
                    "has replaced a volume of mirror `{mirror}`, but is not mirrored, so a failover would not have its \
                     data: run `cairn mirror add {mirror} {name}`, or confirm this with `cairn mirror remove {mirror} \
                     {name}`"
                ));
            }
            let selector = self.peer_selector_of(it, volume)?;
            Some(format!(
                "is not mirrored, although peer `{}` would have added it to mirror `{mirror}`: run `cairn mirror set \
                 {mirror} {selector}`, or confirm this with `cairn mirror set {mirror} --label=`",
                it.peer
            ))
        })
    }

    /// Returns the kinds of schedules that volume `id` lacks, although it had them while the peer of its mirror was the
    /// primary, or the volume had them whose name it has taken.
    fn schedules_left_behind(&self, id: VolumeId, own: &BTreeMap<&str, &Schedule>) -> Vec<(SafeguardKind, String)> {
        let volume = &self.volumes[&id];
        if volume.is_follower() {
            return Vec::new();
        }
        let at_peer = self.peer_policy_of(volume).map(|it| ScheduleKinds {
            has_snapshots: it.has_snapshots,
            has_locks: it.has_locks,
            has_backups: it.has_backups,
        });
        let of_predecessor = self.schedules_of_predecessor(id);
        if at_peer.is_none() && of_predecessor.is_none() {
            return Vec::new();
        }
        let history = |had: fn(ScheduleKinds) -> bool, what: &str| {
            if at_peer.is_some_and(had) {
                return Some(format!(
                    "had scheduled {what} at the other side of its mirror, and has none here"
                ));
            }
            let text = || format!("has replaced a volume that had scheduled {what}, and has none");
            of_predecessor.is_some_and(had).then(text)
        };
        let has_snapshots = own.values().any(|it| it.store.is_none());
        let has_label = |(key, value): (&str, &str)| volume.attributes.labels.get(key).is_some_and(|it| it == value);
        // Whoever declines the snapshots also declines their locks.
        let lacks_locks =
            (has_snapshots || !has_label(NO_SNAPSHOTS_LABEL)) && own.values().all(|it| it.lock_ms.is_none());
        let mut series = self.backups.series_of(id);
        let lacks_backups = own.values().all(|it| it.store.is_none())
            // The problem `backup-unscheduled` reports a volume that has had scheduled backups in this cluster too.
            && !series.any(|(_, it)| self.is_unscheduled(id, it));
        let snapshots = history(|it| it.has_snapshots, "snapshots").filter(|_| !has_snapshots);
        let locks = history(|it| it.has_locks, "locks").filter(|_| lacks_locks);
        let backups = history(|it| it.has_backups, "backups").filter(|_| lacks_backups);
        let all = [
            (SafeguardKind::Snapshots, snapshots, NO_SNAPSHOTS_LABEL),
            (SafeguardKind::Locks, locks, NO_LOCKS_LABEL),
            (SafeguardKind::Backups, backups, NO_BACKUP_LABEL),
        ];
        let lacking = all.into_iter().filter_map(|(kind, shortfall, (key, value))| {
            let shortfall = shortfall.filter(|_| !has_label((key, value)))?;
            let text = format!(
                "{shortfall}: add them with `cairn schedule set`, or confirm this with `cairn volume set {} --label \
                 {key}={value}`",
                volume.name
            );
            Some((kind, text))
        });
        lacking.collect()
    }
}

fn deferred_locks(volume: &Volume) -> Option<String> {
    let mut snapshots = volume.history.snapshots.values();
    let is_waiting = snapshots.any(|it| it.deferred_lock_ms.is_some() && it.kind == SnapshotKind::Live);
    is_waiting.then(|| {
        format!(
            "has scheduled snapshots that can't be locked until it, or its origin, is filled or flattened: wait with \
             `cairn volume flatten {}`",
            volume.name
        )
    })
}

fn uncopied_labels(volume: &Volume) -> Option<String> {
    (volume.mirror.is_some() && !volume.is_follower() && !volume.has_mirrorable_labels()).then(|| {
        format!(
            "has more than {MIRROR_LABEL_BYTES_MAX} bytes of labels, so its mirror does not copy them: remove some \
             with `cairn volume set {} --remove-label KEY`",
            volume.name
        )
    })
}
