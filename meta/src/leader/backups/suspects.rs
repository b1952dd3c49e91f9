//! Turns damage that a list of backups has met into a verification job (rule BI4). A list can't change the replicated
//! state, and a restore whose series is unreadable fails in its list, before it becomes a job.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_api::internal::{CatalogQuery, FinishQueryRequest};
use cairn_api::limits::DAMAGED_SERIES_MAX;

use crate::limits::{BACKUP_RETRY_MS, TEXT_BYTES_MAX};
use crate::state::State;
use crate::state::backups::{JobKind, JobSpec, QueueJob};
use crate::state::history::RequestId;

/// Distinguishes the request ids of these jobs from those of the other jobs that the leader queues in the same tick.
const REQUEST_TAG: u128 = 0x5355 << 48;

/// The series that a list could not read, each as the name of its store and its id.
#[derive(Debug, Default)]
pub(crate) struct Suspects(BTreeSet<(String, String)>);

impl Suspects {
    /// Notes the series that `response` reports as unreadable, or as behind what the cluster has confirmed.
    pub(crate) fn note(&mut self, query: &CatalogQuery, response: &FinishQueryRequest) {
        let is_behind = response
            .failure
            .as_ref()
            .is_some_and(|it| it.known_code() == Code::StoreBehind);
        let behind = query.last_runs.keys().filter(|_| is_behind);
        for series in response.damage.iter().map(|it| &it.series).chain(behind) {
            let is_valid = (1..=TEXT_BYTES_MAX).contains(&series.len());
            if is_valid && query.as_of_unix_ms.is_none() && self.0.len() < DAMAGED_SERIES_MAX {
                self.0.insert((query.store.clone(), series.clone()));
            }
        }
    }

    /// Returns a verification for each noted series whose damage the cluster does not know yet, and forgets them all.
    pub(crate) fn take_jobs(&mut self, state: &State, now_ms: u64) -> Vec<QueueJob> {
        let suspects = std::mem::take(&mut self.0).into_iter();
        let specs = suspects.filter_map(|(store, series)| verification(state, store, series, now_ms));
        let job = |(spec, number): (JobSpec, u128)| QueueJob {
            request: RequestId(((u128::from(now_ms) << 64) | REQUEST_TAG | number).to_be_bytes()),
            spec: Box::new(spec),
        };
        specs.zip(0..).map(job).collect()
    }
}

fn verification(state: &State, store: String, series: String, now_ms: u64) -> Option<JobSpec> {
    let backups = &state.backups;
    let record = backups.stores.get(&store)?;
    let is_verified = backups.open.values().chain(backups.ended.values()).any(|job| {
        let is_recent = job
            .end
            .as_ref()
            .is_none_or(|end| end.time_ms.abs_diff(now_ms) < BACKUP_RETRY_MS);
        let spec = &job.spec;
        is_recent
            && job.creator.is_empty()
            && spec.kind == JobKind::Verify
            && spec.store == store
            && spec.series == series
    });
    if is_verified || record.damaged.contains_key(&series) || record.damaged.len() >= DAMAGED_SERIES_MAX {
        return None;
    }
    // After a take-over two volumes refer to the series. The one with the higher run has written it last.
    let all = backups.series.iter();
    let own = all.filter(|((_, number), it)| *number == record.number && it.id == series);
    let owner = own.max_by_key(|&(_, it)| &it.run).map(|((id, _), _)| *id);
    let volume = owner.and_then(|id| state.volumes().get(&id));
    Some(JobSpec {
        kind: JobKind::Verify,
        volume: volume.map(|it| it.name.clone()).unwrap_or_default(),
        store,
        series,
        owner,
        ..JobSpec::default()
    })
}

#[cfg(test)]
mod tests {
    use cairn_api::internal::SeriesDamage;

    use super::*;
    use crate::state::backups::tests::{done, order, queue};
    use crate::state::tests::Fixture;

    #[test]
    fn unreadable_series_is_verified_once_unless_listing_is_stale() {
        let mut fixture = Fixture::new(3);
        fixture.apply(queue(1, order(JobKind::Sweep, ""))).unwrap();
        fixture.apply(done(1)).unwrap();
        let response = FinishQueryRequest {
            damage: vec![SeriesDamage {
                series: "series".into(),
                ..SeriesDamage::default()
            }],
            ..FinishQueryRequest::default()
        };
        let list = |state: &State, as_of_unix_ms| {
            let query = CatalogQuery {
                store: "s3".into(),
                as_of_unix_ms,
                ..CatalogQuery::default()
            };
            let mut suspects = Suspects::default();
            suspects.note(&query, &response);
            suspects.take_jobs(state, 1)
        };
        assert_eq!(list(&fixture.0, Some(1)), []);
        let job = list(&fixture.0, None).remove(0);
        assert_eq!((job.spec.kind, job.spec.series.as_str()), (JobKind::Verify, "series"));
        fixture.apply(job).unwrap();
        assert_eq!(list(&fixture.0, None), []);
    }
}
