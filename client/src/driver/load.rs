//! Reports the load and the latency breakdown of a thread's volumes to the metadata leader.

use std::cmp::Reverse;
use std::time::Duration;

use cairn_api::internal::{PathSample, ReportVolumeLoadRequest, VolumeSample};
use cairn_api::limits::{LOAD_INTERVAL_MIN, LOAD_PATHS_MAX, LOAD_SAMPLES_MAX};
use cairn_api::load::{Latencies, RunQueue, mean, micros, percent};
use cairn_api::{MetaClient, admin};
use cairn_proto::collections::Map;
use cairn_proto::time::Time;

use super::mailbox::Command;
use super::meta::Job;
use super::metrics::OpKind;
use super::thread::Driver;
use crate::core::LatencyStats;
use crate::core::api::VolumeHandle;

/// Load statistics of a driver thread, accumulated since its last load report.
pub(super) struct Load {
    /// Latency statistics of each volume: index 0 for reads, 1 for writes.
    volumes: Map<VolumeHandle, Box<[Latencies; 2]>>,
    since: Time,
    busy: Duration,
    run_queue: RunQueue,
    /// Interval between load reports, as requested by the metadata leader.
    pub(super) interval: Duration,
}

impl Load {
    pub(super) fn new(now: Time) -> Load {
        Load {
            volumes: Map::default(),
            since: now,
            busy: Duration::ZERO,
            run_queue: RunQueue::default(),
            interval: LOAD_INTERVAL_MIN,
        }
    }

    #[inline]
    pub(super) fn record(&mut self, volume: VolumeHandle, kind: OpKind, bytes: u64, took: Duration) {
        if matches!(kind, OpKind::Read | OpKind::Write) {
            self.volumes.entry(volume).or_default()[usize::from(kind == OpKind::Write)].record(micros(took), bytes);
        }
    }
}

impl Driver {
    /// Sends a load report if one is due. `busy` is the thread's working time since the last call.
    pub(super) fn report_load(&mut self, busy: Duration) {
        let load = &mut self.load;
        load.busy += busy;
        let span = self.now.saturating_since(load.since);
        if span < load.interval {
            return;
        }
        load.since = self.now;
        let cpu = Some(load.run_queue.take(span));
        let busy_percent = percent(micros(std::mem::take(&mut load.busy)).into(), micros(span).into());
        let samples = Vec::from_iter(load.volumes.drain().filter_map(|(handle, latencies)| {
            let (id, trips) = self.core.take_latency_stats(handle)?;
            let limited = Duration::from_micros(trips.limited_us.iter().sum());
            self.metrics.by_volume.limited(handle, limited);
            let [read, write] = latencies.each_ref().map(Latencies::sample);
            Some(VolumeSample {
                volume_id: id.0,
                span_ms: micros(span) / 1000,
                read: Some(read),
                write: Some(write),
                read_stages: Some(stages(&trips, 0, read.operations)),
                write_stages: Some(stages(&trips, 1, write.operations)),
                paths: paths(&trips),
                cpu,
                busy_percent,
            })
        }));
        if !samples.is_empty() {
            drop(self.enqueue_job(Job::Load(samples)));
        }
    }
}

fn stages(trips: &LatencyStats, kind: usize, operations: u64) -> admin::Stages {
    let awaited = trips.awaited[kind];
    let [network_us, queue_us, device_us, flush_us] = awaited.stages_us.map(|sum| mean(sum, awaited.count).into());
    admin::Stages {
        limit_us: mean(trips.limited_us[kind], operations).into(),
        client_us: 0,
        network_us,
        queue_us,
        device_us,
        flush_us,
    }
}

/// Selects the per-device samples to report: the devices that the volume waited for most, and then those with the
/// highest network latency.
fn paths(trips: &LatencyStats) -> Vec<PathSample> {
    let awaited_us = trips.paths.values().map(|path| path.awaited_us).sum();
    let mut paths = Vec::from_iter(trips.paths.iter().map(|(device, path)| PathSample {
        device: Some((*device).into()),
        network_us: mean(path.network_us, path.responses),
        node_us: mean(path.node_us, path.responses),
        waited_percent: percent(path.awaited_us, awaited_us),
    }));
    if paths.len() > LOAD_PATHS_MAX {
        paths.sort_by_key(|path| Reverse(path.waited_percent));
        paths[LOAD_PATHS_MAX / 2..].sort_by_key(|path| Reverse(path.network_us));
        paths.truncate(LOAD_PATHS_MAX);
    }
    paths
}

/// Sends load samples to the metadata leader. Times out before the next report is due, so that reports don't pile up
/// while the leader is unreachable.
pub(super) async fn report(client: MetaClient, samples: &[VolumeSample]) -> Command {
    let client = client.with_deadline(LOAD_INTERVAL_MIN);
    let mut command = Command::TaskResponseSent;
    for page in samples.chunks(LOAD_SAMPLES_MAX) {
        match client
            .report_volume_load(ReportVolumeLoadRequest { volumes: page.to_vec() })
            .await
        {
            Ok(response) => command = Command::LoadInterval(response.interval()),
            Err(error) => {
                tracing::debug!(%error, "can't report volume I/O statistics to the metadata servers");
                break;
            }
        }
    }
    command
}
