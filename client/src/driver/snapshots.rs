//! What the driver's thread does for snapshots: it reports the open ones, and asks since when changes can be listed.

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

/// Asks for the [`Bases`](crate::frontend::Bases) of a disk.
#[derive(Debug)]
pub(super) struct BasesRequest {
    pub(super) disk: admin::SnapshotSelector,
    pub(super) asker: (FrontendId, Tag),
    pub(super) timeout: Duration,
}

/// What meta knows of the open snapshots. One report is under way at a time, so that none overtakes another.
#[derive(Default)]
pub(super) struct Reading {
    reported: Vec<(VolumeId, Layer)>,
    next_at: Time,
    is_under_way: bool,
    /// Snapshots that count as closed only when meta has heard of it. So their last user can delete them at once.
    closed: Vec<VolumeHandle>,
    /// Those that wait for the report that is under way.
    closed_in_report: Vec<VolumeHandle>,
}

impl Driver {
    /// Sends a report if the open snapshots have changed, or if it is time.
    pub(super) fn report_reading(&mut self) {
        if self.reading.is_under_way {
            return;
        }
        let (open, reading) = (self.volumes.open_snapshots(), &mut self.reading);
        if open == reading.reported && reading.closed.is_empty() && (open.is_empty() || self.now < reading.next_at) {
            return;
        }
        (reading.reported, reading.next_at) = (open.clone(), self.now + READING_INTERVAL);
        (reading.is_under_way, reading.closed_in_report) = (true, std::mem::take(&mut reading.closed));
        if self.ask(Job::Reading(open)).is_err() {
            self.reading_reported();
        }
    }

    pub(super) fn reading_reported(&mut self) {
        self.reading.is_under_way = false;
        for volume in std::mem::take(&mut self.reading.closed_in_report) {
            self.volume_closed(volume);
        }
        self.report_reading();
    }

    pub(super) fn snapshot_closed(&mut self, volume: VolumeHandle) {
        self.reading.closed.push(volume);
        self.report_reading();
    }
}
