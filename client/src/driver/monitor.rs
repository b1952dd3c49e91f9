//! Passes to the core what only the driver knows about the health of guests: which errors have reached a guest, and
//! which guests wait for a volume that can't be opened.

use std::collections::BTreeMap;

use cairn_proto::guests::Guest;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use super::meta::Job;
use super::thread::{Driver, Source};
use crate::core::api::{ErrorReport, Event, MonitorEvent};
use crate::volume::api::VolumeError;

/// The guest that a frontend serves. It outlives the session, because a block device fails requests afterwards too.
#[derive(Clone)]
pub(super) struct ServedGuest {
    pub(super) volume: VolumeId,
    pub(super) guest: Box<Guest>,
    pub(super) is_snapshot: bool,
    /// Whether the guest retries a fenced request on another path, so that its applications see no error.
    pub(super) is_multipath: bool,
}

#[derive(Default)]
pub(super) struct Monitor {
    /// The frontends that have found their volume but not its encryption key, each with the time of its first attempt.
    pub(super) awaiting_keys: BTreeMap<usize, (VolumeId, Time)>,
    /// Whether the core's list of volumes that await their key is not empty.
    has_listed_keys: bool,
    /// Number of error reports in flight. A graceful shutdown waits for them.
    pub(super) reports_in_flight: usize,
}

impl Driver {
    /// Reports that a request of `served` has failed with `error`.
    #[cold]
    pub(super) fn guest_failed(&mut self, served: ServedGuest, is_probe: bool, error: VolumeError) {
        let event = MonitorEvent::Failed {
            volume: served.volume,
            guest: served.guest,
            is_reader: served.is_snapshot || is_probe,
            error,
        };
        self.core.handle(self.now, Event::Monitor(event));
    }

    /// Enqueues `reports`. If the queue is full they are dropped, and the core repeats them.
    pub(super) fn send_error_reports(&mut self, reports: Vec<ErrorReport>) {
        self.monitor.reports_in_flight += usize::from(self.enqueue_job(Job::Errors(reports)).is_ok());
    }

    pub(super) fn finish_error_reports(&mut self, settled: Vec<u64>) {
        self.monitor.reports_in_flight -= 1;
        self.core
            .handle(self.now, Event::Monitor(MonitorEvent::Settled(settled)));
    }

    /// Updates the core's list of the volumes whose running guests wait for an encryption key.
    pub(super) fn report_awaited_keys(&mut self) {
        let has_guest = |key: usize| matches!(self.sources.get(key), Some(Some(Source::Frontend(entry))) if entry.frontend.has_running_guest());
        let awaiting = self.monitor.awaiting_keys.iter();
        let volumes = Vec::from_iter(awaiting.filter(|(key, _)| has_guest(**key)).map(|(_, wait)| *wait));
        if std::mem::replace(&mut self.monitor.has_listed_keys, !volumes.is_empty()) || !volumes.is_empty() {
            self.core
                .handle(self.now, Event::Monitor(MonitorEvent::AwaitingKeys(volumes)));
        }
    }
}
