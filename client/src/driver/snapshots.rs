//! Reports a driver thread's open snapshots to the metadata servers, and defines the request for a disk's base
//! snapshots.

use std::time::Duration;

use cairn_api::admin;
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::time::Time;

use super::frontends::FrontendId;
use super::limits::READING_INTERVAL;
use super::meta::Job;
use super::thread::Driver;
use crate::core::api::VolumeHandle;
use crate::frontend::Tag;

/// A frontend's request for the [`Bases`](crate::frontend::Bases) of a disk: the snapshots relative to which its
/// changed blocks can be listed.
#[derive(Debug)]
pub(super) struct BasesRequest {
    pub(super) disk: admin::SnapshotSelector,
    pub(super) requester: (FrontendId, Tag),
    pub(super) timeout: Duration,
}

/// The state of reporting open snapshots to the metadata servers. Only one report is in flight at a time, so that
/// reports are not reordered.
#[derive(Default)]
pub(super) struct SnapshotReporter {
    reported: Vec<(VolumeId, Layer)>,
    next_at: Time,
    is_in_flight: bool,
    /// Snapshots that were closed here, but that the metadata servers still count as open until the next report. The
    /// close completes only after that report, so that the caller can then delete the snapshot at once.
    closed: Vec<VolumeHandle>,
    /// Snapshots whose close is included in the report now in flight to the metadata servers. Their close completes
    /// when that report does.
    closed_in_report: Vec<VolumeHandle>,
}

impl Driver {
    /// Sends a report if the set of open snapshots has changed, or the report interval has elapsed.
    pub(super) fn report_open_snapshots(&mut self) {
        if self.snapshot_reporter.is_in_flight {
            return;
        }
        let open = self.volumes.open_snapshots();
        let reading = &mut self.snapshot_reporter;
        if open == reading.reported && reading.closed.is_empty() && (open.is_empty() || self.now < reading.next_at) {
            return;
        }
        (reading.reported, reading.next_at) = (open.clone(), self.now + READING_INTERVAL);
        (reading.is_in_flight, reading.closed_in_report) = (true, std::mem::take(&mut reading.closed));
        if self.enqueue_job(Job::OpenSnapshots(open)).is_err() {
            self.finish_snapshot_report();
        }
    }

    pub(super) fn finish_snapshot_report(&mut self) {
        self.snapshot_reporter.is_in_flight = false;
        for volume in std::mem::take(&mut self.snapshot_reporter.closed_in_report) {
            self.volume_closed(volume);
        }
        self.report_open_snapshots();
    }

    pub(super) fn snapshot_closed(&mut self, volume: VolumeHandle) {
        self.snapshot_reporter.closed.push(volume);
        self.report_open_snapshots();
    }
}
