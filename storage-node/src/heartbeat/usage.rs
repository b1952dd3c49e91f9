//! Reports to the metadata leader how much data each view (head or snapshot) of each replica holds.

use std::time::Duration;

use cairn_api::{ClientError, internal};
use cairn_proto::ids::CommitSeq;
use tokio::time::{Instant, timeout};

use super::{INTERVAL, Reporter, id_of};
use crate::host::Usage;
use crate::process::device::{Device, Phase};
use crate::store::api::ViewUsage;

/// Minimum interval between space usage reports for a device that is being written.
const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of entries per page of a device's space usage report. Each replica counts as one entry, as does each
/// snapshot or writable state listed for it.
const USAGE_PAGE: usize = 4096;

/// The space usage last reported for a device.
pub(super) struct ReportedUsage {
    at: Instant,
    /// The device's commit sequence number as read just before `usage` was collected. No new report is needed while the
    /// number stays the same.
    commit: CommitSeq,
    usage: Usage,
}

impl Reporter {
    /// Reports the space usage of the device's replicas that have changed. Reports all replicas if the device is listed
    /// in `wanted`, or if the last report failed.
    pub(super) async fn report_usage(
        &mut self,
        node_id: u64,
        device: &Device,
        wanted: &[internal::DeviceId],
    ) -> Result<(), ClientError> {
        let (Phase::Running(thread), Some(status), Some(id)) = (&device.phase, &device.last_status, id_of(device))
        else {
            return Ok(());
        };
        if wanted.contains(&id.into()) {
            self.usage.remove(&id);
        }
        let is_current = |last: &ReportedUsage| last.commit == status.commit || last.at.elapsed() < USAGE_INTERVAL;
        // Skip an unresponsive device, which would delay the heartbeats of the whole node.
        if device.unresponsive_since.is_some() || self.usage.get(&id).is_some_and(is_current) {
            return Ok(());
        }
        let Ok(Some(usage)) = timeout(INTERVAL, thread.usage()).await else {
            return Ok(());
        };
        let last = self.usage.remove(&id).map(|last| last.usage);
        for page in pages(&usage, last.as_ref()) {
            let request = internal::ReportUsageRequest {
                node_id,
                run_id: self.run.to_vec(),
                device: Some(id.into()),
                ..page
            };
            self.meta.report_usage(request).await?;
        }
        let at = Instant::now();
        let commit = status.commit;
        self.usage.insert(id, ReportedUsage { at, commit, usage });
        Ok(())
    }
}

/// Builds the pages of a space usage report for the replicas whose `usage` differs from `last`, the previously reported
/// usage. If a replica is gone, builds a full report, since only a full report can express a removal.
fn pages(usage: &Usage, last: Option<&Usage>) -> Vec<internal::ReportUsageRequest> {
    let last = last.filter(|last| last.keys().all(|group| usage.contains_key(group)));
    let mut page = internal::ReportUsageRequest {
        first: last.is_none(),
        ..Default::default()
    };
    let mut pages = Vec::new();
    let mut items = 0;
    for (group, views) in usage
        .iter()
        .filter(|(group, views)| last.and_then(|last| last.get(group)) != Some(views))
    {
        if items + 1 + views.len() > USAGE_PAGE {
            pages.push(std::mem::take(&mut page));
            items = 0;
        }
        items += 1 + views.len();
        let wire = |view: &ViewUsage| internal::ViewUsage {
            layer: view.view.0,
            new_blocks: view.new,
            exclusive_blocks: view.exclusive,
        };
        page.replicas.push(internal::ReplicaUsage {
            volume_id: group.volume.0,
            index: group.index.0.into(),
            views: views.iter().map(wire).collect(),
        });
    }
    page.last = last.is_none();
    pages.extend((page.last || items > 0).then_some(page));
    pages
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{GroupId, GroupIndex, Layer, VolumeId};

    use super::*;

    #[test]
    fn only_changes_are_reported_until_a_replica_is_gone() {
        let view = ViewUsage {
            view: Layer(0),
            new: 1,
            exclusive: 1,
        };
        let group = |id| GroupId {
            volume: VolumeId(id),
            index: GroupIndex(0),
        };
        let usage = |count| -> Usage { (0..count).map(|id| (group(id), vec![view; 255])).collect() };
        let shapes = |now, last: Option<u64>| -> Vec<_> {
            pages(&usage(now), last.map(usage).as_ref())
                .iter()
                .map(|page| (page.first, page.replicas.len(), page.last))
                .collect()
        };
        assert_eq!(shapes(0, None), [(true, 0, true)]);
        assert_eq!(shapes(20, Some(20)), []);
        assert_eq!(shapes(21, Some(20)), [(false, 1, false)]);
        assert_eq!(shapes(20, Some(21)), [(true, 16, false), (false, 4, true)]);
    }
}
