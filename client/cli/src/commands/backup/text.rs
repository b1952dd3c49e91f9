//! Parses backup names and formats backup lists and job results. Shared by the commands that go through the cluster and
//! those that access a store directly.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

use cairn_api::Json;
use cairn_api::admin::*;
use cairn_api::names::LATEST;
use cairn_cli::config::Span;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::{ByteSize, utc};

use crate::commands::or_dash;
use crate::output::{self, Table};

const NO_BACKUP: &str =
    "no matching backups: list all with `cairn backup list`, or create one with `cairn backup create`\n";
const BACKUP_FORM: &str = "expected a backup name in the form VOLUME@NAME, such as demo@latest";

/// A backup as named on the command line: `VOLUME@NAME`, or just `VOLUME`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct BackupName {
    pub(super) volume: String,
    pub(super) name: Option<String>,
}

impl FromStr for BackupName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BackupName, Self::Err> {
        match text
            .split_once('@')
            .map_or((text, None), |(volume, name)| (volume, Some(name)))
        {
            ("", _) | (_, Some("")) => Err(BACKUP_FORM),
            (volume, name) => Ok(BackupName {
                volume: volume.into(),
                name: name.map(String::from),
            }),
        }
    }
}

impl BackupName {
    /// Parses a backup name in the full form `VOLUME@NAME`. Rejects a bare `VOLUME`.
    pub(super) fn parse_full(text: &str) -> Result<BackupName, &'static str> {
        if text.contains('@') {
            text.parse()
        } else {
            Err(BACKUP_FORM)
        }
    }
}

/// Parses a UTC timestamp, or a duration before now such as `2d`, into Unix time in milliseconds.
pub(super) fn parse_time(text: &str) -> Result<u64, &'static str> {
    let before_now = || SystemTime::now().checked_sub(text.parse::<Span>().ok()?.0);
    let time = humantime::parse_rfc3339_weak(text).ok().or_else(before_now);
    let since = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since
        .map(|it| it.as_millis() as u64)
        .ok_or("expected a UTC time such as 2026-12-24T18:00:00Z, or an age such as 2d")
}

/// Selects the backup `wanted` from `all`, or the volume's newest backup if no backup name is given. Fails rather than
/// guessing if the store has matching backups of several different volumes that had the same name.
pub(super) fn pick<'a>(all: &'a ListBackupsResponse, wanted: &BackupName) -> Result<&'a StoredBackup, Failure> {
    let volume = &wanted.volume;
    let name = wanted.name.as_deref().unwrap_or(LATEST);
    let mut series = BTreeMap::new();
    let has_volume = |it: &&StoredBackup| it.volume == *volume || it.made_as() == volume;
    let matches = all.backups.iter().filter(has_volume);
    for backup in matches.clone().filter(|it| [LATEST, &it.name].contains(&name)) {
        series.entry(&backup.series).or_insert((backup, backup)).1 = backup;
    }
    if series.values().any(|(_, last)| last.volume == *volume) {
        // A name that has passed to another volume of its cluster means that volume (rule ID1).
        series.retain(|_, (_, last)| last.volume == *volume || last.former_cluster_id() != last.cluster_id);
    }
    match Vec::from_iter(series.into_values())[..] {
        [] => Err(unreadable_error(all).unwrap_or_else(|| {
            Failure::new(FailureKind::NotFound, format!("backup {volume}@{name} not found"))
                .hint("Run `cairn backup list` to list the backups.")
        })),
        // An unreadable series could hold a newer backup of a volume with this name.
        [(_, last)] if name == LATEST && !all.unreadable.is_empty() => {
            let message = format!("can't determine the latest backup of `{volume}`: {}", all.unreadable[0]);
            let hint = format!(
                "The latest readable backup is {volume}@{}. To use it, add `--series {}`.",
                last.name, last.series
            );
            Err(Failure::new(FailureKind::Damaged, message).hint(hint))
        }
        [(_, last)] => {
            let mut own = matches.filter(|it| !it.foreign && it.series == last.series);
            if let Some(own) = own
                .next_back()
                .filter(|_| last.foreign && wanted.name.as_deref() == Some(LATEST))
            {
                let message =
                    format!("the latest backup of `{volume}` is from another cluster, which has taken over its series");
                return Err(Failure::usage(message).hint(format!(
                    "Specify {volume}@{} for the latest backup of this cluster, or {volume}@{} for the other.",
                    own.name, last.name
                )));
            }
            all.unreadable.iter().for_each(|why| {
                output::print_stderr(format!("warning: the backup series of one volume can't be read: {why}"))
            });
            Ok(last)
        }
        ref several => {
            let lines = Vec::from_iter(several.iter().map(|(first, last)| {
                format!(
                    "--series {}   {} to {}",
                    first.series,
                    utc(first.taken_unix_ms),
                    utc(last.taken_unix_ms)
                )
            }));
            Err(Failure::usage(format!(
                "the store has backups of {} different volumes named `{volume}`",
                lines.len()
            ))
            .hint(format!(
                "Select one by adding one of these options:\n  {}",
                lines.join("\n  ")
            )))
        }
    }
}

pub(super) fn unreadable_error(all: &ListBackupsResponse) -> Option<Failure> {
    let message = format!(
        "{} backup series can't be read: {}",
        all.unreadable.len(),
        all.unreadable.first()?
    );
    if all
        .unreadable
        .iter()
        .all(|why| why.contains(cairn_api::Code::BackupArchived.as_str()))
    {
        return Some(Failure::new(FailureKind::Refused, message));
    }
    Some(
        Failure::new(FailureKind::Damaged, message)
            .hint("Use --as-of TIME to read the store as it was at an earlier time."),
    )
}

/// Prints the list of backups, then returns an error if any series (the set of backups of one volume) was unreadable
/// and is therefore missing from the list. `args` has the filters with which `all` was listed.
pub(super) fn print_list(json: bool, args: &super::List, all: &ListBackupsResponse) -> Result<(), Failure> {
    let has_all_volumes = args.volume.is_none() && args.place.series.is_none();
    output::show(json, &Json(all), || match all.backups.is_empty() {
        true if all.unreadable.is_empty() => NO_BACKUP.to_string(),
        _ => table(&all.backups, has_all_volumes),
    })?;
    unreadable_error(all).map_or(Ok(()), Err)
}

/// Marks incomplete sets only if `backups` `has_all_volumes`, because a filtered list lacks members of complete ones.
fn table(backups: &[StoredBackup], has_all_volumes: bool) -> String {
    let mut members = BTreeMap::<Option<&String>, u32>::new();
    let mut series = BTreeMap::<&str, BTreeSet<&str>>::new();
    for backup in backups {
        series.entry(backup.made_as()).or_default().insert(&backup.series);
        *members.entry(backup.consistency_group_id.as_ref()).or_default() += 1;
    }
    let mut sorted = Vec::from_iter(backups);
    sorted.sort_by_key(|&it| &it.volume);
    let mut table = Table::new(&["BACKUP", "TAKEN", "SIZE", "DATA", "SCHEDULE", "NOTE"]).right(&[2, 3]);
    for it in sorted {
        let (present, expected) = (members[&it.consistency_group_id.as_ref()], it.consistency_group_volumes);
        let notes = [
            it.damaged.then(|| "damaged".to_string()),
            (it.lost_bytes > 0).then(|| format!("{} lost", ByteSize(it.lost_bytes))),
            it.set.as_ref().map(|name| format!("set {name}")),
            it.consistency_group_id
                .as_ref()
                .filter(|_| it.set.is_none())
                .map(|id| format!("consistency group {id:.8}")),
            (has_all_volumes && present < expected).then(|| format!("incomplete ({present} of {expected} volumes)")),
            (it.made_as() != it.volume).then(|| format!("now of {}", it.volume)),
            it.foreign.then(|| format!("cluster {}", it.made_in())),
            (series[it.made_as()].len() > 1).then(|| format!("series {}", it.series)),
        ];
        table.row([
            format!("{}@{}", it.made_as(), it.name),
            utc(it.taken_unix_ms),
            ByteSize(it.size_bytes).to_string(),
            ByteSize(it.data_bytes).to_string(),
            or_dash(&it.schedule).to_string(),
            Vec::from_iter(notes.into_iter().flatten()).join(", "),
        ]);
    }
    table.render()
}

/// Formats the result of `job` for the user, or a "queued" notice if it has no result yet. Returns an empty string for
/// a failed job.
pub(super) fn outcome(job: &Job) -> String {
    let id = job.id;
    let what = job.object();
    let store = &job.store;
    let result = match &job.result {
        _ if job.failure.is_some() => return String::new(),
        Some(result) => result,
        None => {
            return format!(
                "queued job {id} ({} {what}): run `cairn backup jobs --wait {id}` to follow its progress\n",
                job.kind().as_str()
            );
        }
    };
    let local = ByteSize(result.volume_bytes);
    let remote = ByteSize(result.store_bytes);
    let line = match job.kind() {
        JobKind::Backup => format!("created backup {what} in store {store}: read {local}, uploaded {remote}"),
        JobKind::Restore if job.filling => format!(
            "volume {0} is usable, and is being filled from store {store}: run `cairn volume flatten {0}` to wait \
             until it no longer depends on the backup",
            job.target()
        ),
        JobKind::Restore if result.lost_bytes > 0 => {
            format!(
                "restored {what}, but {} of unreadable data was replaced with ZEROES",
                ByteSize(result.lost_bytes)
            )
        }
        JobKind::Restore => format!("restored {what}: downloaded {remote}, wrote {local}"),
        JobKind::Delete => {
            let count = job.backup.as_ref().map_or("all backups of", |_| "backup");
            format!("deleted {count} {what} in store {store}; the space is freed by a later `cairn backup sweep`")
        }
        JobKind::Verify => format!("verified {what} in store {store}: read {remote}"),
        JobKind::Sweep => format!("swept store {store}: deleted {remote} of unreferenced objects"),
        JobKind::Expire => format!("deleted the expired backups of {what} in store {store}"),
        JobKind::Unspecified => format!("job {id} finished"),
    };
    [&line]
        .into_iter()
        .chain(&result.note)
        .flat_map(|line| [line, "\n"])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_all_volumes_marks_the_sets_that_lack_a_member() {
        let backups = [("a", "first"), ("b", "first"), ("a", "second")].map(|(volume, set)| StoredBackup {
            series: volume.into(),
            volume: volume.into(),
            name: set.into(),
            set: Some("web".into()),
            consistency_group_id: Some(set.into()),
            consistency_group_volumes: 2,
            ..StoredBackup::default()
        });
        let text = table(&backups, true);
        let marked = Vec::from_iter(text.lines().filter(|line| line.contains("incomplete (1 of 2 volumes)")));
        assert!(marked.len() == 1 && marked[0].starts_with("a@second"), "{text}");
        assert!(!table(&backups[..1], false).contains("incomplete"));
    }
}
