//! `cairn backup restore --all`: restores the newest backup of every volume in a store, with its settings. Running the
//! command again restores the volumes that are still missing.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_api::{Code, MetaClient};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::{ByteSize, utc};

use super::{Restore, jobs, list_pages, map_error, restore_request, selector_of, text, with_store_deadline};
use crate::output;

/// Number of restores that are queued at a time. One request can look up so many jobs.
const JOBS_AT_ONCE: usize = 64;

/// The backups that the command restores, and those that it leaves out.
#[derive(Debug, Default)]
struct Plan<'a> {
    /// The newest backup of each volume to restore, by name.
    restores: Vec<&'a StoredBackup>,
    /// The newest backups of the volumes that are restored from an older one.
    newer: Vec<&'a StoredBackup>,
    /// The backups to restore whose VM has no complete set.
    incomplete: Vec<&'a StoredBackup>,
    /// The series whose names belong to other volumes of this cluster.
    taken: Vec<&'a StoredBackup>,
    /// The series whose names a later volume of their cluster has reused.
    replaced: Vec<&'a StoredBackup>,
    /// The schedules that the original cluster had for labels, all volumes or its metadata.
    schedules: Vec<Schedule>,
}

pub(super) async fn run(meta: &MetaClient, json: bool, args: &Restore) -> Result<(), Failure> {
    let request = ListBackupsRequest {
        store: args.place.store.clone().unwrap_or_default(),
        as_of_unix_ms: args.as_of,
        settings: true,
        ..Default::default()
    };
    let listed = list_pages(meta, request).await?;
    if listed.backups.is_empty() {
        let empty =
            || Failure::new(FailureKind::NotFound, "the store has no backups").hint("Check --store and --as-of.");
        return Err(text::unreadable_error(&listed).unwrap_or_else(empty));
    }
    let volumes = meta.all_volumes().await.map_err(map_error(meta, "list the volumes"))?;
    let here = meta.identity().cluster().to_string();
    let source = args.cluster.as_deref();
    let mut plan = plan(
        &listed.backups,
        &volumes.volumes,
        &here,
        source,
        &args.exclude,
        args.skip_damaged,
    )?;
    let existing = meta.list_schedules(ListSchedulesRequest {}).await;
    let existing = existing.map_err(map_error(meta, "list the schedules"))?.schedules;
    plan.schedules
        .retain(|new| !args.no_settings && existing.iter().all(|it| it.name != new.name));
    confirm(&plan, args)?;

    let mut failures = Vec::from_iter(text::unreadable_error(&listed));
    failures.extend(create_schedules(meta, &plan.schedules).await);
    // A volume that an earlier run has restored with --take-over would own its series.
    failures.extend(plan.taken.iter().filter(|_| args.take_over).map(|it| name_taken(it)));
    let mut all = Vec::new();
    for backups in plan.restores.chunks(JOBS_AT_ONCE) {
        let first = all.len();
        for backup in backups {
            let mut request = restore_request(args, selector_of(backup), &backup.volume);
            request.force = true;
            match with_store_deadline(meta).restore_backup(request).await {
                Ok(job) => all.push(job),
                Err(error) => failures.push(map_error(meta, &format!("restore `{}`", backup.volume))(error)),
            }
        }
        jobs::wait_for(meta, &mut all[first..], &args.wait).await?;
    }
    if let Some(vm) = plan.restores.iter().find_map(|it| it.set.as_ref()) {
        output::print_stderr(format!(
            "to get the XML of a libvirt domain, run a command such as `cairn backup restore {vm}@latest --set \
             --xml-only`"
        ));
    }
    failures.extend(jobs::follow(meta, json, all, &args.wait).await.err());
    let Some(last) = failures.pop() else { return Ok(()) };
    failures.into_iter().filter(|_| !json).for_each(output::print_stderr);
    Err(last.add_hint("Remove the cause, and run the command again: it skips the volumes that exist.".into()))
}

/// Chooses the backups to restore from `backups`, which are sorted by series and age. `volumes` exist in this cluster,
/// whose id is `here`. `source` is the name or the id of the only cluster to restore from. A prefix of the id needs
/// eight characters, so that a name such as `dc1` is not taken for one.
fn plan<'a>(
    backups: &'a [StoredBackup],
    volumes: &[Volume],
    here: &str,
    source: Option<&str>,
    excluded: &[String],
    accepts_damage: bool,
) -> Result<Plan<'a>, Failure> {
    let ids = BTreeSet::from_iter(volumes.iter().map(|it| it.id));
    let names = BTreeSet::from_iter(volumes.iter().map(|it| it.name.as_str()));
    let by_series = BTreeMap::from_iter(backups.iter().map(|it| (&it.series, it)));
    let mut newest = Vec::from_iter(by_series.into_values());
    if let Some(name) = excluded.iter().find(|name| newest.iter().all(|it| it.volume != **name)) {
        return Err(Failure::usage(format!(
            "the store has no backups of `{name}`, which --exclude names"
        )));
    }
    if let Some(source) = source {
        // A name selects the whole cluster, including the series whose last backup precedes a renaming.
        let matching = backups.iter().filter(|it| {
            it.cluster_name == source
                || it.cluster_id == source
                || (source.len() >= 8 && it.cluster_id.starts_with(source))
        });
        let clusters = BTreeSet::from_iter(matching.map(|it| &it.cluster_id));
        newest.retain(|it| clusters.contains(&it.cluster_id));
    }
    if newest.is_empty() {
        return Err(
            Failure::new(FailureKind::NotFound, "the store has no backups of that cluster").hint("Omit --cluster."),
        );
    }
    // An earlier run has restored these names, and taken their series over.
    let restored = backups
        .iter()
        .filter(|it| it.cluster_id == here && !it.series.starts_with(here) && ids.contains(&it.volume_id));
    let restored = BTreeSet::from_iter(restored.map(|it| &it.volume));
    newest.retain(|it| it.cluster_id != here || (it.volume != METADATA && !ids.contains(&it.volume_id)));
    // The series of this cluster's deleted volumes are not part of another cluster's disaster.
    if newest.iter().any(|it| it.cluster_id != here) {
        newest.retain(|it| it.cluster_id != here);
    }
    check_one_cluster(&newest)?;

    let mut plan = Plan::default();
    newest.sort_by_key(|it| it.taken_unix_ms);
    let settings = newest.iter().filter_map(|it| it.settings.as_ref());
    let schedules = settings
        .filter(|it| it.cluster_id != here)
        .flat_map(|it| &it.cluster_schedules);
    plan.schedules.extend(
        BTreeMap::from_iter(schedules.map(|it| (&it.name, it)))
            .into_values()
            .cloned(),
    );
    let last = BTreeMap::from_iter(newest.iter().copied().map(|it| (&it.series, it)));
    super::sets::align_sets(backups, &mut newest, accepts_damage);
    newest.retain(|it| it.volume != METADATA && !excluded.contains(&it.volume));
    let mut by_name = BTreeMap::new();
    for backup in newest {
        plan.replaced.extend(by_name.insert(backup.volume.as_str(), backup));
    }
    (plan.taken, plan.restores) = by_name.into_values().partition(|it| names.contains(it.volume.as_str()));
    let is_replaced = |it: &mut &StoredBackup| it.cluster_id == here || restored.contains(&it.volume);
    plan.replaced.extend(plan.taken.extract_if(.., is_replaced));
    let outdated = plan.restores.iter().filter(|it| last[&it.series].name != it.name);
    plan.newer = outdated.map(|it| last[&it.series]).collect();
    let mut sizes = BTreeMap::<&str, u32>::new();
    for id in backups.iter().filter_map(|it| it.consistency_group_id.as_deref()) {
        *sizes.entry(id).or_default() += 1;
    }
    let is_incomplete = |it: &&StoredBackup| {
        let size = sizes.get(it.consistency_group_id());
        it.set.is_some() && size.is_some_and(|size| *size < it.consistency_group_volumes)
    };
    plan.incomplete = plan.restores.iter().copied().filter(is_incomplete).collect();
    Ok(plan)
}

/// Fails if the series of `newest` belong to several clusters, because some of those may be alive.
fn check_one_cluster(newest: &[&StoredBackup]) -> Result<(), Failure> {
    let mut clusters = BTreeMap::<&str, (u64, &StoredBackup)>::new();
    for backup in newest {
        let (series, last) = clusters.entry(&backup.cluster_id).or_insert((0, backup));
        *series += 1;
        if backup.taken_unix_ms > last.taken_unix_ms {
            *last = backup;
        }
    }
    if clusters.len() <= 1 {
        return Ok(());
    }
    let line = |(id, (series, last)): (&&str, &(u64, &StoredBackup))| {
        format!(
            "\n  --cluster {id}   {}: {series} series, last backup {}",
            last.cluster_name,
            utc(last.taken_unix_ms)
        )
    };
    let lines: String = clusters.iter().map(line).collect();
    Err(
        Failure::usage(format!("the store has backups of {} clusters", clusters.len()))
            .hint(format!("Select one by adding one of these options:{lines}")),
    )
}

/// Prints the plan, and prompts for its confirmation unless it changes nothing.
fn confirm(plan: &Plan<'_>, args: &Restore) -> Result<(), Failure> {
    for it in &plan.replaced {
        output::print_stderr(format!(
            "skipping series {}: a later volume has its name `{}`",
            it.series, it.volume
        ));
    }
    for it in &plan.taken {
        output::print_stderr(format!("skipping `{}`: a volume with this name exists", it.volume));
    }
    for it in &plan.restores {
        output::print_stderr(format!(
            "to restore: {}@{} ({})",
            it.volume,
            it.name,
            ByteSize(it.data_bytes)
        ));
    }
    for it in &plan.newer {
        output::print_stderr(format!(
            "warning: skipping the newer {}@{}: it is damaged, or not in a complete and undamaged set of its VM",
            it.volume, it.name
        ));
    }
    for it in &plan.incomplete {
        output::print_stderr(format!(
            "warning: {}@{} is in an incomplete set of VM `{}`, whose other volumes are missing or from another time",
            it.volume,
            it.name,
            it.set()
        ));
    }
    for it in &plan.schedules {
        output::print_stderr(format!("to create: schedule {}", it.name));
    }
    let Some(first) = plan.restores.first() else {
        output::print_stderr("no volume is left to restore");
        return output::confirm("Create the schedules?", args.yes || plan.schedules.is_empty());
    };
    let effect = match (args.take_over, args.no_settings) {
        (true, _) => " If that cluster still runs, its backups of these volumes will fail.",
        (false, false) => " Their schedules will start new series. In a drill, add --no-settings.",
        (false, true) => "",
    };
    let count = output::count(plan.restores.len() as u64, "volume");
    output::confirm(
        &format!(
            "Restore {count} of cluster {} ({})?{effect}",
            first.cluster_name, first.cluster_id
        ),
        args.yes,
    )
}

/// Creates `schedules`, and returns the failures. If the caller may not create them, each restore sets the missing
/// schedules on its volume.
async fn create_schedules(meta: &MetaClient, schedules: &[Schedule]) -> Vec<Failure> {
    let mut failures = Vec::new();
    for schedule in schedules {
        let request = ChangeSchedulesRequest {
            set: vec![schedule.clone()],
            ..Default::default()
        };
        match meta.change_schedules(request).await {
            Ok(_) => output::print_stderr(format!("created schedule {}", schedule.name)),
            Err(error) if error.code == Code::Denied => break,
            // The old cluster had another store too. That must not fail each further run of the command.
            Err(error) if error.code == Code::NoMover => {
                output::print_stderr(format!("warning: could not create schedule {}: {error}", schedule.name));
            }
            Err(error) => failures.push(map_error(meta, &format!("create schedule `{}`", schedule.name))(error)),
        }
    }
    failures
}

fn name_taken(backup: &StoredBackup) -> Failure {
    let StoredBackup { volume, series, .. } = backup;
    let message = format!("`{volume}` was not restored, because another volume has this name");
    Failure::new(FailureKind::Exists, message).hint(format!(
        "Add `--exclude {volume}`, or run `cairn backup restore {volume}@latest NEW --series {series} --take-over`."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(cluster: &str, volume_id: u64, volume: &str, taken_unix_ms: u64) -> StoredBackup {
        StoredBackup {
            series: format!("{cluster}-{volume_id}"),
            cluster_id: cluster.into(),
            volume_id,
            volume: volume.into(),
            taken_unix_ms,
            ..Default::default()
        }
    }

    fn times(backups: &[&StoredBackup]) -> Vec<u64> {
        backups.iter().map(|it| it.taken_unix_ms).collect()
    }

    #[test]
    fn vm_disks_are_restored_from_the_last_complete_backup_set() {
        let member = |volume_id, volume, taken_unix_ms: u64| StoredBackup {
            set: Some("vm".into()),
            consistency_group_id: Some(taken_unix_ms.to_string()),
            consistency_group_volumes: 2,
            ..backup("old", volume_id, volume, taken_unix_ms)
        };
        let backups = [member(1, "a", 1), member(1, "a", 2), member(2, "b", 1)];
        assert_eq!(
            times(&plan(&backups, &[], "new", None, &[], false).unwrap().restores),
            [1, 1]
        );
        let incomplete =
            |backups: &[StoredBackup]| times(&plan(backups, &[], "new", None, &[], false).unwrap().incomplete);
        assert!(incomplete(&backups).is_empty());
        assert_eq!(incomplete(&backups[..2]), [2], "no set has `b`");
    }

    #[test]
    fn cluster_name_selects_all_series_of_one_cluster() {
        let mut backups = [
            backup("old", 1, "a", 1),
            backup("old", 2, "b", 2),
            backup("third", 1, "c", 3),
        ];
        backups[1].cluster_name = "berlin".into();
        let chosen = plan(&backups, &[], "new", Some("berlin"), &[], false).unwrap();
        assert_eq!(times(&chosen.restores), [1, 2]);

        backups[2].cluster_name = "berlin".into();
        assert!(plan(&backups, &[], "new", Some("berlin"), &[], false).is_err());
    }

    #[test]
    fn plan_restores_each_missing_volume_from_newest_backup_of_one_cluster() {
        let mut backups = vec![
            backup("new", 1, "renamed", 20),
            backup("new", 2, "deleted", 21),
            backup("old", 0, METADATA, 1),
            backup("old", 10, "db", 5),
            backup("old", 10, "db", 6),
            backup("old", 2, "db", 2),
            backup("old", 3, "demo", 7),
            backup("old", 4, "scratch", 8),
        ];
        let volumes = [Volume {
            id: 1,
            name: "demo".into(),
            ..Default::default()
        }];
        let chosen = plan(&backups, &volumes, "new", None, &["scratch".into()], false).unwrap();
        assert_eq!(
            [&chosen.restores, &chosen.taken, &chosen.replaced].map(|it| times(it)),
            [[6], [7], [2]]
        );
        assert_eq!(
            times(
                &plan(&backups, &volumes, "new", Some("new"), &[], false)
                    .unwrap()
                    .restores
            ),
            [21]
        );
        assert!(plan(&backups, &volumes, "new", None, &["typo".into()], false).is_err());

        backups.push(backup("third", 1, "db", 9));
        assert!(plan(&backups, &volumes, "new", None, &[], false).is_err());
        assert!(plan(&backups, &volumes, "new", Some("ol"), &[], false).is_err());
        assert_eq!(
            times(
                &plan(&backups, &volumes, "new", Some("old"), &[], false)
                    .unwrap()
                    .restores
            ),
            [6, 8]
        );
    }
}
