//! Reports the load and latency of the node's devices to the metadata leader.

use std::time::Duration;

use cairn_api::MetaClient;
use cairn_api::internal::{DeviceSample, ReportDeviceLoadRequest};
use cairn_api::limits::LOAD_INTERVAL_MIN;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::INTERVAL;
use crate::process::device::{Device, Phase};

/// Sends load reports from a separate task, so that they never delay a heartbeat.
pub(super) struct LoadReporter {
    last: Instant,
    /// Interval between load reports, as requested by the metadata leader.
    interval: Duration,
    running: JoinSet<Option<Duration>>,
}

impl LoadReporter {
    pub(super) fn new() -> LoadReporter {
        LoadReporter {
            last: Instant::now(),
            interval: LOAD_INTERVAL_MIN,
            running: JoinSet::new(),
        }
    }

    /// Starts a load report if one is due and none is in flight.
    pub(super) fn tick(&mut self, meta: &MetaClient, devices: &[Device]) {
        if let Some(Ok(Some(interval))) = self.running.try_join_next() {
            self.interval = interval;
        }
        if !self.running.is_empty() || self.last.elapsed() < self.interval {
            return;
        }
        self.last = Instant::now();
        let responses = devices.iter().filter_map(|device| match &device.phase {
            Phase::Running(thread) if device.unresponsive_since.is_none() => thread.load(),
            _ => None,
        });
        self.running.spawn(report(
            meta.clone().with_deadline(LOAD_INTERVAL_MIN),
            responses.collect(),
        ));
    }
}

async fn report(meta: MetaClient, responses: Vec<oneshot::Receiver<DeviceSample>>) -> Option<Duration> {
    let end = Instant::now() + INTERVAL;
    let mut devices = Vec::new();
    for response in responses {
        if let Ok(Ok(sample)) = timeout_at(end, response).await
            && [sample.read, sample.write].iter().flatten().any(|io| io.operations > 0)
        {
            devices.push(sample);
        }
    }
    if devices.is_empty() {
        return None;
    }
    let response = meta.report_device_load(ReportDeviceLoadRequest { devices }).await;
    let response = response
        .inspect_err(|error| tracing::debug!(%error, "can't report device I/O statistics to the metadata servers"));
    Some(response.ok()?.interval())
}
