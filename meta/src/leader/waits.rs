//! Tracks guests whose I/O has been blocked for over 5 s, as their clients report them (promise 9), and turns these
//! waits into events and health problems.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::{self, GuestWait, WaitReason};
use cairn_api::internal::WaitReport;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::DEVICE_FULL_PERCENT;
use cairn_proto::time::Time;

use crate::convert::live_devices;
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{WAIT_EVENTS_MAX, WAIT_EVENTS_PAUSE_MS, WAIT_SILENCE_MS};
use crate::state::access::{Access, Rpc};
use crate::state::command::{Command, NoteWaits};

/// The latest reports of guests with blocked I/O, by volume. Contains only volumes that existed when they were
/// reported.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    reports: BTreeMap<VolumeId, (WaitReport, Time)>,
    /// Events about newly blocked guests, which have yet to be proposed.
    pending_events: NoteWaits,
    events_at: Time,
}

impl Waits {
    /// Returns a command that records cluster events about guests whose I/O has newly become blocked, if one is due.
    /// Rate-limited, so that an outage of thousands of volumes does not push out all other events.
    pub(crate) fn due(&mut self, now: Time, unix_ms: u64) -> Option<Command> {
        self.reports.retain(|_, (_, at)| is_fresh(*at, now));
        if self.pending_events.volumes.is_empty() || now < self.events_at {
            return None;
        }
        self.events_at = now + Duration::from_millis(WAIT_EVENTS_PAUSE_MS);
        self.pending_events.time_ms = unix_ms;
        Some(std::mem::take(&mut self.pending_events).into())
    }

    /// Returns the number of guests whose I/O is blocked, and the longest time for which one has been waiting.
    pub(crate) fn totals(&self) -> (usize, Duration) {
        let longest = self.reports.values().map(|(report, _)| report.waited_ms).max();
        (self.reports.len(), Duration::from_millis(longest.unwrap_or(0)))
    }
}

fn is_fresh(received_at: Time, now: Time) -> bool {
    now.saturating_since(received_at) < Duration::from_millis(WAIT_SILENCE_MS)
}

impl Leader {
    /// Records a client's `report` that a guest's I/O is blocked, or is no longer blocked.
    pub(super) fn record_wait(&mut self, cx: &Context<'_>, access: &Access, report: WaitReport) {
        let id = VolumeId(report.volume_id);
        if !self.view(cx).may_access(access, Rpc::ReportAttachments, id) {
            return;
        }
        if report.reason() == WaitReason::Unspecified {
            self.waits.reports.remove(&id);
        } else if self.waits.reports.insert(id, (report, cx.now)).is_none() {
            let message = of_volume(&self.view(cx), id)
                .map(|wait| wait.message)
                .unwrap_or_default();
            let news = &mut self.waits.pending_events;
            match news.volumes.len() < WAIT_EVENTS_MAX {
                true => drop(news.volumes.insert(id, message)),
                false => news.more += 1,
            }
        }
    }
}

/// Returns why and for how long the I/O of the guest of volume `id` has been blocked, or `None` if it is not blocked.
pub(crate) fn of_volume(cluster: &ClusterView<'_>, id: VolumeId) -> Option<GuestWait> {
    let (report, _) = cluster
        .leader
        .waits
        .reports
        .get(&id)
        .filter(|(_, at)| is_fresh(*at, cluster.now))?;
    let volume = cluster.state.volumes().get(&id)?.display_name();
    let is_full = |device: &admin::Device| device.used_bytes >= device.capacity_bytes / 100 * DEVICE_FULL_PERCENT;
    let reason = match report.reason() {
        WaitReason::Comparison | WaitReason::Devices if live_devices(cluster, id).iter().any(is_full) => {
            WaitReason::Space
        }
        reason => reason,
    };
    let progress_percent = report.progress_percent.map(|percent| percent.min(100));
    let progress = progress_percent.map_or(String::new(), |percent| format!(" ({percent} % done)"));
    let seconds = report.waited_ms / 1000;
    let what = match reason {
        WaitReason::Attachment => "the volume to be attached",
        WaitReason::Replicas => "enough replicas to become reachable",
        WaitReason::Comparison => "the volume's replicas to be compared",
        WaitReason::Space => "free space on a full device",
        WaitReason::Metadata => "the metadata servers to commit a change of the replica set",
        WaitReason::Key => "the volume's encryption key",
        WaitReason::Origin => "the snapshot that the volume reads from",
        WaitReason::Devices | WaitReason::Unspecified => "the volume's devices to respond",
    };
    Some(GuestWait {
        volume_id: id.0,
        message: format!(
            "guest I/O on volume `{volume}` has been blocked for {seconds} s, waiting for {what}{progress}"
        ),
        volume,
        waited_ms: report.waited_ms,
        reason: reason.into(),
        progress_percent,
    })
}

/// Returns the blocked guests of the volumes that the caller may see, longest wait first.
pub(crate) fn all(cluster: &ClusterView<'_>, access: &Access) -> Vec<GuestWait> {
    let ids = cluster.leader.waits.reports.keys().copied();
    let ids = ids.filter(|id| cluster.may_access(access, Rpc::GetVolume, *id));
    let mut waits: Vec<GuestWait> = ids.filter_map(|id| of_volume(cluster, id)).collect();
    waits.sort_by_key(|wait| std::cmp::Reverse(wait.waited_ms));
    waits
}
