//! Selects the set to restore from the backups in a store (rule VS5).

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::admin::StoredBackup;
use cairn_api::names::LATEST;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::utc;

/// The backups in a store that were taken at the same instant. Never empty.
#[derive(Debug)]
pub(super) struct StoredSet<'a>(pub(super) Vec<&'a StoredBackup>);

/// The set to restore.
#[derive(Debug)]
pub(super) struct Choice<'a> {
    pub(super) set: StoredSet<'a>,
    /// Descriptions of the newer sets that `latest` has skipped.
    pub(super) skipped: Vec<String>,
    /// Names of the volumes that the VM's newest set has, and this one lacks.
    pub(super) added: Vec<String>,
}

impl StoredSet<'_> {
    fn series(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|it| it.series.as_str())
    }

    /// Returns the reason why the set can't be restored. Damage is no reason if `accepts_damage` is set.
    fn defect(&self, accepts_damage: bool) -> Option<String> {
        let expected = self.0[0].consistency_group_volumes as usize;
        if self.0.len() < expected {
            let present = Vec::from_iter(self.0.iter().map(|it| it.volume.as_str())).join(", ");
            return Some(format!(
                "has only {} of its {expected} volumes ({present})",
                self.0.len()
            ));
        }
        let mut damaged = self.0.iter().filter(|it| is_damaged(it));
        let damaged = damaged.next().filter(|_| !accepts_damage)?;
        Some(format!("has a damaged backup of `{}`", damaged.volume))
    }
}

/// Returns all sets among `backups`, newest first.
fn all_sets(backups: &[StoredBackup]) -> Vec<StoredSet<'_>> {
    let mut by_id = BTreeMap::<&str, Vec<&StoredBackup>>::new();
    let mut by_series = BTreeMap::<&str, Vec<&StoredBackup>>::new();
    for backup in backups {
        by_series.entry(&backup.series).or_default().push(backup);
        if let Some(id) = &backup.consistency_group_id {
            by_id.entry(id).or_default().push(backup);
        }
    }
    // One series in which a set is followed by an earlier time shows that the set's clock was wrong (rule BK18).
    let mut times = BTreeMap::<Option<&String>, u64>::new();
    for series in by_series.values() {
        let ordering = cairn_backup::ordering_times(series.iter().map(|it| it.taken_unix_ms).collect());
        for (backup, time_ms) in series.iter().zip(ordering) {
            let earliest = times.entry(backup.consistency_group_id.as_ref()).or_insert(time_ms);
            *earliest = time_ms.min(*earliest);
        }
    }
    let mut sets = Vec::from_iter(by_id.into_values().map(StoredSet));
    sets.sort_by_key(|it| std::cmp::Reverse(times[&it.0[0].consistency_group_id.as_ref()]));
    sets
}

/// Returns the sets of the VM `vm`, newest first. If no set has that name, returns those that contain a volume `vm`.
fn sets_of<'a>(backups: &'a [StoredBackup], vm: &str) -> Vec<StoredSet<'a>> {
    let is_set_name = backups.iter().any(|it| it.set.as_deref() == Some(vm));
    let matches = |backup: &&StoredBackup| match is_set_name {
        true => backup.set.as_deref() == Some(vm),
        false => backup.volume == vm || backup.made_as() == vm,
    };
    let mut sets = all_sets(backups);
    sets.retain(|set| set.0.iter().any(matches));
    sets
}

/// Replaces entries of `newest`, the newest backups of some series, so that the volumes of each VM are from its newest
/// complete set. Otherwise a disaster between the jobs of one set would restore the VM's disks from two instants.
///
/// Unless `accepts_damage` is set, an older set or backup without damage is preferred.
pub(in crate::commands::backup) fn align_sets<'a>(
    backups: &'a [StoredBackup],
    newest: &mut [&'a StoredBackup],
    accepts_damage: bool,
) {
    let mut by_series = BTreeMap::<&str, Vec<&StoredBackup>>::new();
    for backup in backups {
        by_series.entry(&backup.series).or_default().push(backup);
    }
    let is_in_set = |id: &str| by_series[id].last().is_some_and(|it| it.set.is_some());
    let mut sets = all_sets(backups);
    // An old set does not count if all of its volumes have since left their sets.
    sets.retain(|set| set.0[0].set.is_some() && set.defect(true).is_none() && set.series().any(is_in_set));
    sets.sort_by_key(|set| set.defect(accepts_damage).is_some());
    let mut aligned = BTreeMap::new();
    for set in sets {
        if set.series().all(|id| !aligned.contains_key(id)) {
            let members = set.0.iter().copied();
            let members = members.filter(|it| !has_left_set(it, &by_series[it.series.as_str()]));
            aligned.extend(members.map(|it| (it.series.as_str(), it)));
        }
    }
    for backup in newest {
        let id = backup.series.as_str();
        let mut series = by_series[id].iter().copied();
        let usable = series.rfind(|it| accepts_damage || !is_damaged(it));
        if let Some(chosen) = aligned.get(id).copied().or(usable) {
            *backup = chosen;
        }
    }
}

/// Returns whether the volume of `member` has left its VM since that backup. `series` has its backups, oldest first.
/// The last set of a deleted or idle VM stays its newest for ever, and must not hold such a volume back.
fn has_left_set(member: &StoredBackup, series: &[&StoredBackup]) -> bool {
    let last_run = series.iter().rfind(|it| it.schedule == member.schedule);
    let last = series.last().filter(|it| it.set.is_none());
    let lacks_schedule = last.and_then(|it| it.settings.as_ref()).is_some_and(|settings| {
        let mut schedules = settings.schedules.iter().chain(&settings.cluster_schedules);
        schedules.all(|it| Some(&it.name) != member.schedule.as_ref())
    });
    lacks_schedule || last_run.is_some_and(|it| it.set.is_none())
}

fn is_damaged(backup: &StoredBackup) -> bool {
    backup.damaged || backup.lost_bytes > 0
}

/// Divides `sets` among the VMs that they are of, keeping their order. Sets of one VM are linked by common series.
fn by_vm(sets: Vec<StoredSet<'_>>) -> Vec<Vec<StoredSet<'_>>> {
    let mut vms = Vec::new();
    let mut rest = sets;
    while let Some(first) = rest.first() {
        let mut series = BTreeSet::from_iter(first.series().map(String::from));
        let mut known = 0;
        while known < series.len() {
            known = series.len();
            for set in &rest {
                if set.series().any(|it| series.contains(it)) {
                    series.extend(set.series().map(String::from));
                }
            }
        }
        let (own, others) = rest
            .into_iter()
            .partition(|set| set.series().any(|it| series.contains(it)));
        vms.push(own);
        rest = others;
    }
    vms
}

/// Selects the set `name` of `vm`. `latest` selects the newest set that is complete and undamaged. `series`
/// distinguishes VMs of the same name.
pub(super) fn choose<'a>(
    backups: &'a [StoredBackup],
    (vm, name): (&str, &str),
    series: Option<&str>,
    accepts_damage: bool,
) -> Result<Choice<'a>, Failure> {
    let mut vms = by_vm(sets_of(backups, vm));
    vms.retain(|sets| series.is_none_or(|id| sets.iter().any(|set| set.series().any(|it| it == id))));
    let is_wanted = |set: &StoredSet<'_>| name == LATEST || set.0[0].name == name;
    vms.retain(|sets| sets.iter().any(is_wanted));
    if vms.len() > 1 {
        let newest = vms.iter().map(|sets| sets[0].0[0]);
        let lines = newest.map(|it| format!("--series {}   last backup {}", it.series, utc(it.taken_unix_ms)));
        let options = Vec::from_iter(lines).join("\n  ");
        return Err(Failure::usage(format!(
            "the store has backups of {} different VMs named `{vm}`",
            vms.len()
        ))
        .hint(format!("Select one by adding one of these options:\n  {options}")));
    }
    let mut skipped = Vec::new();
    let sets = vms.pop().unwrap_or_default();
    let own = sets.iter().map(|set| set.0[0]).find(|it| !it.foreign);
    let present = sets.first().map(|set| set.0.clone()).unwrap_or_default();
    for set in sets.into_iter().filter(is_wanted) {
        if let Some(own) = own.filter(|_| set.0[0].foreign && name == LATEST) {
            let message = format!("the latest set of `{vm}` is from another cluster, which has taken over its series");
            return Err(Failure::usage(message).hint(format!(
                "Specify {vm}@{} for the latest set of this cluster, or {vm}@{} for the other.",
                own.name, set.0[0].name
            )));
        }
        match set.defect(accepts_damage) {
            Some(defect) => skipped.push(format!("set {vm}@{} {defect}", set.0[0].name)),
            None => {
                let added = present.iter().filter(|it| set.series().all(|id| id != it.series));
                let added = added.map(|it| it.volume.clone()).collect();
                return Ok(Choice { set, skipped, added });
            }
        }
    }
    Err(match skipped.into_iter().next() {
        Some(defect) => Failure::new(FailureKind::Damaged, defect).hint(
            "Wait for its jobs if they are still running, choose another set from `cairn backup list`, or restore \
             its volumes one by one, without --set.",
        ),
        None => Failure::new(FailureKind::NotFound, format!("set {vm}@{name} not found"))
            .hint("`cairn backup list` shows the set of each backup under NOTE."),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backups of a set of two volumes of the VM `web`. Each volume's series has the volume's name.
    fn set(time: u64, volumes: &[&str]) -> Vec<StoredBackup> {
        let backup = |volume: &&str| StoredBackup {
            series: volume.to_string(),
            volume: volume.to_string(),
            name: format!("t{time}"),
            taken_unix_ms: time,
            set: Some("web".into()),
            consistency_group_id: Some(time.to_string()),
            consistency_group_volumes: 2,
            ..StoredBackup::default()
        };
        volumes.iter().map(backup).collect()
    }

    fn chosen(backups: &[StoredBackup], wanted: (&str, &str), series: Option<&str>) -> Result<String, u8> {
        let choice = choose(backups, wanted, series, false).map_err(|it| it.kind.exit_code())?;
        Ok(format!("{} after {}", choice.set.0[0].name, choice.skipped.len()))
    }

    #[test]
    fn set_from_a_clock_that_was_ahead_is_not_the_latest_once_another_follows() {
        let backups = [1, 365 * 86_400_000, 3].map(|time| set(time, &["a", "b"])).concat();
        assert_eq!(chosen(&backups, ("web", LATEST), None), Ok("t3 after 0".into()));
    }

    #[test]
    fn latest_skips_incomplete_or_damaged_sets_and_selecting_one_by_name_fails() {
        let mut backups = [set(1, &["a", "b"]), set(2, &["a", "b"]), set(3, &["a"])].concat();
        assert_eq!(chosen(&backups, ("web", LATEST), None), Ok("t2 after 1".into()));
        backups[3].damaged = true;
        assert_eq!(chosen(&backups, ("web", LATEST), None), Ok("t1 after 2".into()));
        assert_eq!(chosen(&backups, ("b", "t1"), None), Ok("t1 after 0".into()));
        assert_eq!(chosen(&backups, ("web", "t2"), None), Err(9));
        assert!(choose(&backups, ("web", "t2"), None, true).is_ok());
        assert!(choose(&backups, ("web", "t3"), None, true).is_err());
        assert_eq!(chosen(&backups, ("mail", LATEST), None), Err(3));
    }

    #[test]
    fn a_restore_of_all_volumes_takes_the_disks_of_a_vm_from_one_set() {
        let mut backups = [set(1, &["a", "b"]), set(2, &["a"])].concat();
        let aligned = |backups: &[StoredBackup]| {
            let mut newest = ["a", "b"].map(|id| backups.iter().rfind(|it| it.series == id).unwrap());
            align_sets(backups, &mut newest, false);
            newest.map(|it| it.taken_unix_ms)
        };
        assert_eq!(aligned(&backups), [1, 1]);
        backups.extend(
            set(3, &["a", "b"])
                .into_iter()
                .map(|it| StoredBackup { set: None, ..it }),
        );
        assert_eq!(aligned(&backups), [3, 3]);
    }

    fn aligned_times(backups: &[StoredBackup], accepts_damage: bool) -> [u64; 2] {
        let mut newest = ["a", "b"].map(|id| backups.iter().rfind(|it| it.series == id).unwrap());
        align_sets(backups, &mut newest, accepts_damage);
        newest.map(|it| it.taken_unix_ms)
    }

    /// longhorn#10058
    #[test]
    fn volume_removed_from_a_vm_uses_its_newest_backup_instead_of_the_old_set() {
        let mut backups = [set(1, &["a", "b"]), set(9, &["b"])].concat();
        backups.iter_mut().for_each(|it| it.schedule = Some("vms".into()));
        backups[2].set = None;
        assert_eq!(aligned_times(&backups, false), [1, 9]);
        backups[2].schedule = None;
        assert_eq!(aligned_times(&backups, false), [1, 1], "a manual backup of a member");
        backups[2].settings = Some(Default::default());
        assert_eq!(aligned_times(&backups, false), [1, 9], "the schedule no longer applies");
    }

    /// longhorn#5086
    #[test]
    fn restore_all_skips_backups_marked_damaged_by_default() {
        let mut backups = [set(1, &["a", "b"]), set(2, &["a", "b"])].concat();
        backups[3].damaged = true;
        assert_eq!(aligned_times(&backups, false), [1, 1]);
        assert_eq!(aligned_times(&backups, true), [2, 2]);
        backups.iter_mut().for_each(|it| it.set = None);
        assert_eq!(aligned_times(&backups, false), [2, 1]);
    }

    /// ceph#58074
    #[test]
    fn choosing_an_old_set_lists_volumes_added_to_the_vm_since() {
        let backups = [set(1, &["a", "b"]), set(2, &["b", "c"])].concat();
        assert_eq!(choose(&backups, ("web", "t1"), None, false).unwrap().added, ["c"]);
        assert!(choose(&backups, ("web", "t2"), None, false).unwrap().added.is_empty());
    }

    #[test]
    fn latest_set_follows_disk_changes_but_is_ambiguous_for_two_vms_with_the_same_name() {
        let mut backups = [set(1, &["a", "b"]), set(2, &["b", "c"]), set(3, &["c", "d"])].concat();
        assert_eq!(chosen(&backups, ("web", LATEST), None), Ok("t3 after 0".into()));
        backups.extend(set(4, &["x", "y"]));
        assert_eq!(chosen(&backups, ("web", LATEST), None), Err(2));
        assert_eq!(chosen(&backups, ("web", LATEST), Some("a")), Ok("t3 after 0".into()));
        assert_eq!(chosen(&backups, ("web", "t4"), None), Ok("t4 after 0".into()));
    }
}
