//! Records the damage that a job has found: in the catalog, so that the next backup repairs it, and in the job's
//! report, so that the cluster shows it (BK12, BI4).

use std::fmt::Display;

use cairn_api::internal::{FinishJobRequest, SeriesDamage};
use cairn_api::limits::DAMAGED_SERIES_MAX;
use cairn_api::names::KEY_DAMAGE;
use cairn_backup::{Damage, ErrorKind, Series, SeriesId, Store};

use crate::job_error::truncate;
use crate::limits::RECORD_ATTEMPTS_MAX;
use crate::maintenance::{add_damage, append_note};

/// Records the damage that restores, comparisons and backups have met through `store`.
pub async fn record_findings(store: &Store, report: &mut FinishJobRequest) {
    for series in store.series_with_findings() {
        match store.take_findings(series).await {
            Ok(damage) => record_damage(store, series.into(), &damage, report).await,
            Err(error) => {
                let what = format!("a job has met a damaged object, and can't record it in the store: {error}");
                require_full_backup(report, series, "", what);
            }
        }
    }
}

/// Records `damage` in the catalog and in `report`. If the catalog can't be written, requests a full backup instead.
pub(crate) async fn record_damage(store: &Store, series: Series, damage: &[Damage], report: &mut FinishJobRequest) {
    let Some(first) = damage.first() else { return };
    let catalog = store.catalog(series).await.ok().flatten();
    let volume = catalog.map(|it| it.owner.name).unwrap_or_default();
    let mut recorded = store.record_damage(series, damage).await;
    // A restore runs beside the backups of its series, and one of them may supersede this change.
    for _ in 1..RECORD_ATTEMPTS_MAX {
        if recorded
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Superseded)
        {
            recorded = store.record_damage(series, damage).await;
        }
    }
    match recorded {
        Ok(_) => add_damage(&mut report.damage, series.id, &volume, first),
        Err(error) => {
            require_full_backup(report, series.id, &volume, first);
            let note = format!("can't record the damage in the store, so `{volume}` needs a full backup: {error}");
            append_note(report, note);
        }
    }
}

/// Reports damage that the catalog does not name, and that only a full backup therefore avoids.
pub(crate) fn require_full_backup(report: &mut FinishJobRequest, series: SeriesId, volume: &str, what: impl Display) {
    let before = report.damage.len();
    add_damage(&mut report.damage, series, volume, what);
    if let Some(added) = report.damage.get_mut(before) {
        added.needs_full_backup = true;
    }
}

/// Reports that the store's key or marker was damaged. The entry comes first, because it concerns all series.
pub(crate) fn report_key_damage(report: &mut FinishJobRequest, what: &str) {
    append_note(report, format_args!("warning: {what}"));
    let damage = SeriesDamage {
        series: KEY_DAMAGE.to_string(),
        message: truncate(what.to_string()),
        ..SeriesDamage::default()
    };
    report.damage.insert(0, damage);
    report.damage.truncate(DAMAGED_SERIES_MAX);
}
