//! Jobs that need only the backup store: listing, deleting, verifying and sweeping (garbage collection). CLI commands
//! that run without a cluster use this module too.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Instant;

use cairn_api::MetaClient;
use cairn_api::admin::StoredBackup;
use cairn_api::internal::{CatalogQuery, FinishJobRequest, FinishQueryRequest, KnownSeries, MoverJob, SeriesDamage};
use cairn_api::limits::DAMAGED_SERIES_MAX;
use cairn_api::names::LOST;
use cairn_backup::{ARCHIVED_HINT, Backup, Catalog, Error, ErrorKind, Progress, Result, Series, SeriesId, Store};
use cairn_stores::Remote;
use futures_util::{StreamExt as _, stream};

use crate::checkpoint::Checkpoints;
use crate::evidence::record_damage;
use crate::job_error::truncate;
use crate::limits::{PAGE_BACKUPS, PAGE_SETTINGS, PAGE_TIME, SERIES_AT_ONCE};
use crate::settings;
use crate::space::SweepPolicy;

/// Converts the complete backups of `catalog` to API messages. `store` is the configured name of their store.
pub fn to_stored_backups(store: &str, catalog: &Catalog) -> Vec<StoredBackup> {
    let owner = &catalog.owner;
    let entry = |backup: &Backup| StoredBackup {
        store: store.to_string(),
        series: catalog.series.to_string(),
        volume: owner.name.clone(),
        tenant: owner.tenant.clone(),
        cluster_id: owner.cluster.to_string(),
        cluster_name: owner.cluster_name.clone(),
        volume_id: owner.volume.0,
        name: backup.label.name.clone(),
        taken_unix_ms: backup.label.taken_unix_ms,
        size_bytes: backup.size_bytes,
        data_bytes: backup.data_bytes,
        lost_bytes: backup.lost_bytes,
        damaged: backup.damaged,
        written_by: backup.written_by.clone(),
        former_volume: catalog.former_owner_of(backup).map(|it| it.name.clone()),
        former_cluster_id: catalog.former_owner_of(backup).map(|it| it.cluster.to_string()),
        former_cluster_name: catalog.former_owner_of(backup).map(|it| it.cluster_name.clone()),
        foreign: false,
        settings: None,
        schedule: backup.label.schedule.clone(),
        set: backup.label.set.clone(),
        domain: None,
        encrypted: backup.encrypted,
        compressed_bytes: None,
        consistency_group_volumes: backup.label.group.map_or(0, |group| group.volumes),
        consistency_group_id: backup.label.group.as_ref().map(|group| group.id.to_string()),
    };
    catalog.backups.iter().map(entry).collect()
}

pub(crate) async fn list(store: &Store, query: &CatalogQuery) -> Result<FinishQueryRequest> {
    let mut ids = select(store, &query.series).await?;
    // Include the series that the cluster knows about, so that one that has vanished from the store is detected too
    // (BK9).
    let known = query.last_runs.keys().filter(|_| query.series.is_empty());
    ids.extend(known.filter_map(|id| id.parse::<SeriesId>().ok()));
    ids.retain(|id| id.to_string() > query.after);
    ids.sort_by_cached_key(ToString::to_string);
    ids.dedup();
    let mut response = FinishQueryRequest::default();
    let mut settings_count = 0;
    let began = Instant::now();
    let last = ids.last().copied();
    let series = |id: SeriesId| Series {
        id,
        confirmed: query.last_runs.get(&id.to_string()).and_then(|run| run.parse().ok()),
    };
    let mut catalogs = stream::iter(ids)
        .map(|id| async move { (id, store.catalog(series(id)).await) })
        .buffered(SERIES_AT_ONCE);
    while let Some((id, catalog)) = catalogs.next().await {
        match catalog {
            Ok(Some(it)) if query.volume.is_empty() || it.has_name(&query.volume) => {
                let mut backups = to_stored_backups(&query.store, &it);
                if query.settings
                    && let Some((listed, newest)) = backups.last_mut().zip(it.backups.last())
                {
                    listed.settings = settings::read(store, &query.store, &it, newest).await?;
                    settings_count += 1;
                }
                crate::sets::add_domain(store, &it, &query.domain_of, &mut backups).await?;
                if let Some(listed) = backups.iter_mut().find(|listed| listed.name == query.size_of) {
                    let mut reader = store.reader(it.series, it.find(&query.size_of)?, true).await?;
                    listed.compressed_bytes = Some(reader.compressed_bytes().await?);
                }
                response.backups.extend(backups);
            }
            Ok(_) => {}
            Err(error) if error.kind == ErrorKind::Archived => {
                add_damage(&mut response.damage, id, "", format_args!("{error}. {ARCHIVED_HINT}"));
            }
            Err(error) if error.concerns_one_series() => add_damage(&mut response.damage, id, "", &error),
            Err(error) => return Err(error),
        }
        if Some(id) != last
            && (response.backups.len() >= PAGE_BACKUPS
                || settings_count >= PAGE_SETTINGS
                || began.elapsed() >= PAGE_TIME)
        {
            response.next = Some(id.to_string());
            break;
        }
    }
    Ok(response)
}

pub(crate) async fn delete(store: &Store, order: &MoverJob, report: &mut FinishJobRequest) -> Result<()> {
    if order.backup == LOST {
        if !store.give_up_lost(series_of(order)?).await? {
            append_note(report, "the store keeps no data of lost backups of this volume");
        }
        return Ok(());
    }
    if order.backup.is_empty() {
        let catalog = store.delete_until(series_of(order)?, order.created_unix_ms).await?;
        confirm(report, &catalog);
        if catalog.backups.is_empty() {
            store.give_up_lost(series_of(order)?).await?;
        } else {
            append_note(report, "the backups that are newer than the request were kept");
        }
        return Ok(());
    }
    match store
        .delete(series_of(order)?, std::slice::from_ref(&order.backup))
        .await
    {
        // The leader has seen this backup, so an earlier attempt must have deleted it.
        Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
        deleted => deleted.map(|catalog| confirm(report, &catalog)),
    }
}

/// Returns the volumes whose backups a maintenance job must process, each as a `Series` with the volume's name if the
/// cluster knows it. A store-wide job also includes those in `known`, the cluster's own list, so that it detects
/// backups that have vanished from the store (BK9). Omits the series that an earlier attempt has completed.
async fn targets<'a>(
    store: &Store,
    order: &MoverJob,
    known: &'a [KnownSeries],
    checkpoints: &Checkpoints,
) -> Result<Vec<(Series, &'a str)>> {
    let listed = select(store, &order.series).await?.into_iter();
    let mut all = BTreeMap::from_iter(listed.map(|id| (id, (with_last_run(order, id), ""))));
    for it in known {
        let id = parse(&it.id)?;
        let confirmed = it.last_run.parse().ok();
        if all.get(&id).is_none_or(|(other, _)| other.confirmed < confirmed) {
            all.insert(id, (Series { id, confirmed }, it.volume.as_str()));
        }
    }
    let finished = checkpoints.finished_series();
    all.retain(|id, _| Some(*id) > finished);
    Ok(all.into_values().collect())
}

/// Reads and checks the backups selected by `order`, and records any damage so that the next backup uploads that data
/// again (BK12). Also checks that the store still has the backups of each volume in `known`, the cluster's own list.
///
/// # Errors
/// A store request fails, or damage is found. `report` then lists all the damage found.
pub async fn verify(
    store: &Store,
    order: &MoverJob,
    known: &[KnownSeries],
    progress: &Progress,
    checkpoints: &Checkpoints,
    report: &mut FinishJobRequest,
) -> Result<()> {
    let name = Some(order.backup.as_str()).filter(|name| !name.is_empty());
    let mut verdict = Ok(());
    for (series, volume) in targets(store, order, known, checkpoints).await? {
        let checked = async {
            let catalog = match catalog_of(store, series).await {
                Err(error) if error.kind == ErrorKind::NotFound && order.series.is_empty() => return Ok(Ok(())),
                catalog => catalog?,
            };
            let found = store.verify(&catalog, name, progress).await?;
            let result = report.result.get_or_insert_default();
            result.store_bytes += found.read_bytes;
            result.lost_bytes += found.lost_bytes;
            record_damage(store, series, &found.damage, report).await;
            if name.is_none()
                && found.damage.is_empty()
                && let Err(error) = store.clear_damage(series, &catalog).await
            {
                append_note(
                    report,
                    format_args!("can't mark the backups of {} as intact: {error}", series.id),
                );
            }
            Ok(found.check())
        };
        let checked = checked.await;
        verdict = verdict.and(checked.or_else(|error| skip_series_error(series.id, volume, error, report))?);
        checkpoints.finish_series(series.id, report, &verdict);
    }
    verdict
}

/// Garbage-collects the store: deletes objects that no backup has needed within the grace period of `order`, or else
/// of the store. `meta` is the cluster, if any, that knows which jobs are still running. First, if due, extends the S3
/// Object Lock retention that protects the needed objects from deletion (BK15).
///
/// # Errors
/// As for [`verify`].
pub async fn sweep(
    store: &Store,
    remote: &Remote,
    meta: Option<&MetaClient>,
    order: &MoverJob,
    known: &[KnownSeries],
    checkpoints: &Checkpoints,
    report: &mut FinishJobRequest,
) -> Result<()> {
    let policy = SweepPolicy::new(remote, order, meta)?;
    if let Some(grace_ms) = order.grace_ms.filter(|_| checkpoints.finished_series().is_none()) {
        append_note(report, format_args!("the grace period was {} s", grace_ms / 1000));
    }
    // Extend the locks first, because this must happen even if the credentials do not allow deletion.
    let mut verdict = match checkpoints.finished_series() {
        Some(_) => Ok(()),
        None => remote.maintain(store).await,
    };
    // An outage ends the attempt. The checkpoint must not record it as the job's result.
    if verdict
        .as_ref()
        .is_err_and(|error| matches!(error.kind, ErrorKind::Unreachable | ErrorKind::StoreMissing))
    {
        return verdict;
    }
    let one = |(series, volume)| async move { (series, volume, policy.sweep(store, series).await) };
    for some in targets(store, order, known, checkpoints).await?.chunks(SERIES_AT_ONCE) {
        for (series, volume, swept) in futures_util::future::join_all(some.iter().copied().map(one)).await {
            match swept {
                Ok(swept) => {
                    report.result.get_or_insert_default().store_bytes += swept.deleted_bytes;
                    if let Some(why) = swept.skipped {
                        append_note(report, format_args!("skipped backup series {}: {why}", series.id));
                    }
                    if let Some(name) = swept.lost_backups_of {
                        let how = format!("cairn backup delete {name}@{LOST}");
                        append_note(
                            report,
                            format_args!("kept the data of lost backups: `{how}` gives it up"),
                        );
                    }
                    record_damage(store, series, &swept.damage, report).await;
                    if let Some(first) = swept.damage.first() {
                        verdict = verdict.and(Err(Error::new(ErrorKind::Damaged, first.to_string())));
                    }
                }
                Err(error) => verdict = verdict.and(skip_series_error(series.id, volume, error, report)?),
            }
            checkpoints.finish_series(series.id, report, &verdict);
        }
    }
    verdict
}

/// Classifies an error by scope, so that one volume's bad backups do not stop a job that covers the whole store. An
/// error that affects only the backup series `id` is added to `report` and returned as `Ok(Err(_))`; any other is
/// returned as `Err`.
fn skip_series_error(
    id: SeriesId,
    volume: &str,
    mut error: Error,
    report: &mut FinishJobRequest,
) -> Result<Result<()>> {
    if error.kind == ErrorKind::StoreBehind && !volume.is_empty() {
        (error.kind, error.what) = (
            ErrorKind::Damaged,
            format!("backups of `{volume}` are missing: {}", error.what),
        );
    }
    // The store has just been opened, so it may protect only these objects, by a policy or a legal hold.
    if error.kind == ErrorKind::Denied {
        append_note(report, format_args!("skipped backup series {id}: {error}"));
        return Ok(Err(error));
    }
    if !error.concerns_one_series() {
        return Err(error);
    }
    match error.kind {
        ErrorKind::Archived => append_note(report, format_args!("backup series {id} is archived")),
        _ => add_damage(&mut report.damage, id, volume, &error),
    }
    Ok(Err(error))
}

pub(crate) fn add_damage(all: &mut Vec<SeriesDamage>, series: SeriesId, volume: &str, what: impl Display) {
    if all.len() < DAMAGED_SERIES_MAX {
        all.push(SeriesDamage {
            series: series.to_string(),
            volume: volume.to_string(),
            message: truncate(what.to_string()),
            needs_full_backup: false,
        });
    }
}

/// Appends `text` to the note that is shown to the user with the job's result.
pub(crate) fn append_note(report: &mut FinishJobRequest, text: impl Display) {
    let note = &mut report.result.get_or_insert_default().note;
    *note = Some(truncate(
        note.take().map_or(text.to_string(), |old| format!("{old}; {text}")),
    ));
}

pub(crate) fn confirm(report: &mut FinishJobRequest, catalog: &Catalog) {
    (report.series, report.run) = (catalog.series.to_string(), catalog.run.to_string());
}

async fn select(store: &Store, series: &str) -> Result<Vec<SeriesId>> {
    match series {
        "" => store.series().await,
        one => Ok(vec![parse(one)?]),
    }
}

pub(crate) fn parse<T: FromStr>(id: &str) -> Result<T> {
    id.parse().map_err(|_| {
        Error::new(
            ErrorKind::Usage,
            format!("`{id}` is not a valid id: see `cairn backup list --json`"),
        )
    })
}

pub(crate) fn series_of(order: &MoverJob) -> Result<Series> {
    Ok(with_last_run(order, parse(&order.series)?))
}

pub(crate) fn with_last_run(order: &MoverJob, id: SeriesId) -> Series {
    Series {
        id,
        confirmed: order.last_run.parse().ok(),
    }
}

pub(crate) async fn catalog_of(store: &Store, series: Series) -> Result<Catalog> {
    let missing = || {
        Error::new(
            ErrorKind::NotFound,
            format!("backup series {} contains no backups", series.id),
        )
    };
    store.catalog(series).await?.ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{ClusterId, VolumeId};

    use super::*;

    #[test]
    fn job_continues_after_a_series_that_is_damaged_or_denied_but_not_after_an_outage() {
        let id = SeriesId {
            cluster: ClusterId([1; 16]),
            volume: VolumeId(1),
        };
        let outcome = |kind| {
            let mut report = FinishJobRequest::default();
            let verdict = skip_series_error(id, "db", Error::new(kind, "reason"), &mut report);
            let has_note = report.result.is_some_and(|it| it.note().contains("reason"));
            (verdict.ok().map(|it| it.is_err()), report.damage.len(), has_note)
        };
        assert_eq!(outcome(ErrorKind::Damaged), (Some(true), 1, false));
        assert_eq!(outcome(ErrorKind::Denied), (Some(true), 0, true));
        assert_eq!(outcome(ErrorKind::Unreachable), (None, 0, false));
    }
}
