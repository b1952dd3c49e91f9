//! Reports to the metadata leader how much data each view (head or snapshot) of each replica holds, and the
//! progress of compactions.

use std::time::Duration;

use cairn_api::{ClientError, internal};
use cairn_proto::ids::{CommitSeq, GroupId, GroupIndex, VolumeId};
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
        let policy = self.policy.1.compression.clone().unwrap_or_default();
        // A compaction advances without commits, and a caller waits for it.
        let is_current = |last: &ReportedUsage| match policy.compact.is_empty() {
            true => last.commit == status.commit || last.at.elapsed() < USAGE_INTERVAL,
            false => last.at.elapsed() < INTERVAL,
        };
        // Skip an unresponsive device, which would delay the heartbeats of the whole node.
        if device.unresponsive_since.is_some() || self.usage.get(&id).is_some_and(is_current) {
            return Ok(());
        }
        let Ok(Some(usage)) = timeout(INTERVAL, thread.usage()).await else {
            return Ok(());
        };
        let last = self.usage.remove(&id).map(|last| last.usage);
        let compactions = policy.compact.iter().map(|(volume, id)| progress(&usage, *volume, *id));
        for page in pages(&usage, last.as_ref(), compactions.collect()) {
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

/// Sums up the progress of the compaction `id` over the replicas of `volume`. A device without any is done. The leader
/// could not conclude that itself, because it may not have heard of a replica that was just written.
fn progress(usage: &Usage, volume: VolumeId, id: u64) -> internal::CompactionProgress {
    let mut sum = internal::CompactionProgress {
        volume_id: volume.0,
        id,
        done: true,
        ..Default::default()
    };
    let [first, last] = [0, u8::MAX].map(|index| GroupId {
        volume,
        index: GroupIndex(index),
    });
    for (_, replica) in usage.range(first..=last) {
        let blocks: u64 = replica.views.iter().map(|view| view.new).sum();
        let pass = replica.compact.as_ref().filter(|it| it.request == id);
        sum.total_blocks += blocks;
        sum.examined_blocks += pass.map_or(0, |it| {
            if it.is_done {
                blocks
            } else {
                it.examined_blocks.min(blocks)
            }
        });
        sum.left_blocks += pass.map_or(0, |it| it.left_blocks);
        sum.done &= pass.is_some_and(|it| it.is_done);
    }
    sum
}

/// Builds the pages of a space usage report for the replicas whose `usage` differs from `last`, the previously reported
/// usage. If a replica is gone, builds a full report, since only a full report can express a removal.
/// `compactions` go into the final page, so that the leader has the new sizes when it ends a compaction.
fn pages(
    usage: &Usage,
    last: Option<&Usage>,
    compactions: Vec<internal::CompactionProgress>,
) -> Vec<internal::ReportUsageRequest> {
    let last = last.filter(|last| last.keys().all(|group| usage.contains_key(group)));
    let mut page = internal::ReportUsageRequest {
        first: last.is_none(),
        ..Default::default()
    };
    let mut pages = Vec::new();
    let mut items = 0;
    for (group, replica) in usage
        .iter()
        .filter(|(group, replica)| last.and_then(|last| last.get(group)) != Some(replica))
    {
        let views = &replica.views;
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
            stored_blocks: (replica.compressed_blocks > 0).then_some(replica.stored_blocks),
        });
    }
    page.last = last.is_none();
    page.compactions = compactions;
    pages.extend((page.last || items > 0 || !page.compactions.is_empty()).then_some(page));
    pages
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::Layer;

    use super::*;
    use crate::host::{CompactProgress, ReplicaUsage};

    #[test]
    fn compaction_is_reported_done_only_when_all_replicas_finished_the_same_request() {
        let replica = |index, request| {
            let usage = ReplicaUsage {
                views: vec![ViewUsage {
                    view: Layer(0),
                    new: 10,
                    exclusive: 10,
                }],
                compact: Some(CompactProgress {
                    request,
                    examined_blocks: 9,
                    left_blocks: 3,
                    is_done: true,
                }),
                ..Default::default()
            };
            (
                GroupId {
                    volume: VolumeId(1),
                    index: GroupIndex(index),
                },
                usage,
            )
        };
        let reported = |volume, second_request| {
            let usage = Usage::from([replica(0, 7), replica(1, second_request)]);
            let sum = pages(&usage, Some(&usage), vec![progress(&usage, VolumeId(volume), 7)])[0].compactions[0];
            (sum.examined_blocks, sum.left_blocks, sum.total_blocks, sum.done)
        };
        assert_eq!(reported(1, 6), (10, 3, 20, false));
        assert_eq!(reported(1, 7), (20, 6, 20, true));
        assert_eq!(reported(2, 6), (0, 0, 0, true));
    }

    #[test]
    fn usage_report_is_incremental_unless_a_replica_was_removed() {
        let view = ViewUsage {
            view: Layer(0),
            new: 1,
            exclusive: 1,
        };
        let group = |id| GroupId {
            volume: VolumeId(id),
            index: GroupIndex(0),
        };
        let replica = ReplicaUsage {
            views: vec![view; 255],
            ..Default::default()
        };
        let usage = |count| -> Usage { (0..count).map(|id| (group(id), replica.clone())).collect() };
        let shapes = |now, last: Option<u64>| -> Vec<_> {
            pages(&usage(now), last.map(usage).as_ref(), Vec::new())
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
