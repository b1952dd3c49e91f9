//! Sends periodic status reports of attached volumes to the metadata servers, handles their responses, and decides when
//! a repair worker is finished.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_proto::checksum::element_hash;
use cairn_proto::message::{Envelope, Message};
use cairn_proto::replication;
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::{Action, Advice, AttachmentReport, Conns, VolumeDescription, VolumeHandle};
use super::limits::{CUT_OFF_AFTER, CUT_OFF_PING_PAUSE, REPORT_SOON, REPORTED_GROUPS_MAX, REPORTS_MAX};
use super::phase::{Attachment, Phase};
use super::volume::Volume;
use super::waits::compared_percent;

/// Tracks the digest: one checksum over the status reports of all healthy volumes. As long as the metadata servers
/// confirm that it matches their records, the client sends it instead of repeating the reports (rule H2).
#[derive(Debug, Default)]
pub(super) struct Digests {
    /// The checksum over all healthy volumes' status reports that was last sent to the metadata servers, and the time
    /// at which it was sent.
    sent: (u64, Time),
    /// Time at which the client sent the latest checksum of its status reports that the metadata servers confirmed as
    /// matching their records; `None` after a mismatch.
    confirmed: Option<Time>,
    /// Time at which the oldest report or digest was sent that no response has followed.
    unacknowledged_since: Option<Time>,
    /// Earliest time for the next pings to the devices.
    next_ping_at: Time,
}

impl Digests {
    pub(super) fn handle_response(&mut self, sum: u64) {
        self.confirmed = (sum == self.sent.0).then_some(self.sent.1);
        // A request that has failed yields 0.
        self.unacknowledged_since.take_if(|_| sum != 0);
    }
}

/// Hashes the fields of a healthy volume's status report that the metadata servers store. While the hash is unchanged,
/// the report need not be sent again.
fn mark_of(report: &AttachmentReport) -> u64 {
    let head = [
        report.id.0,
        report.generation.get().into(),
        report.revision.0.into(),
        report.flattened_bytes,
    ];
    let groups = report
        .groups
        .iter()
        .flat_map(|group| [group.epoch.0, group.damage_found, group.damage_repaired]);
    let initiators = report.serves_initiators.then_some(1);
    element_hash(head.into_iter().chain(groups).chain(initiators))
}

/// Returns for how long a repair worker has had no replica to repair, or `None` if it has one.
///
/// This decides on the release while the leader has repairs for the worker, or does not respond; otherwise rule RW1
/// does. A worker that came only for a repair waits for missing replicas, until the leader ends its task. One that came
/// to flatten the volume or to send its snapshot table must not: the leader learns only from the release that this work
/// is done, and would take the wait for a stall, which delays the volume's next task by minutes.
fn repaired_for(attachment: &mut Attachment, now: Time) -> Option<Duration> {
    let lineage = attachment.coordinator.lineage();
    attachment.reporting.has_task |= lineage.flattens || lineage.views.needs_distribution;
    let is_repaired = match attachment.reporting.has_task {
        true => attachment.is_healthy_or_degraded(),
        false => attachment.is_healthy(),
    };
    let since = &mut attachment.reporting.repaired_since;
    *since = is_repaired.then(|| since.unwrap_or(now));
    since.map(|since| now.saturating_since(since))
}

impl ClientCore {
    /// Opens a volume in order to repair it.
    pub(super) fn repair_volume(&mut self, handle: VolumeHandle, description: VolumeDescription) {
        let mut opened = Volume::new(handle, description, &self.config.limits);
        opened.is_repair = true;
        let before = self.volumes.insert(handle, opened);
        assert!(before.is_none(), "{handle:?} is open already");
        self.request_attach(handle, VecDeque::new());
    }

    /// Sends the status reports that are due, in batches. Closes volumes whose repair is finished.
    pub(super) fn report_due(&mut self) {
        let now = self.now;
        let limits = self.config.limits;
        let mut reports = Vec::new();
        let mut repaired = Vec::new();
        let mut digest = 0u64;
        let mut serves_guests = false;
        for (handle, volume) in &mut self.volumes {
            let Phase::Attached(attachment) = &mut volume.phase else {
                continue;
            };
            digest = digest.wrapping_add(attachment.reporting.mark);
            serves_guests |= !volume.is_repair;
            if attachment.reporting.next_at > now {
                continue;
            }
            let is_healthy = attachment.is_healthy();
            let has_background_work = attachment.coordinator.has_background_work();
            if volume.is_repair
                && repaired_for(attachment, now).is_some_and(|span| span >= limits.repair_healthy_for)
                && !has_background_work
            {
                repaired.push(*handle);
            }
            let reporting = &mut attachment.reporting;
            reporting.next_at = now + limits.report_interval;
            reporting.healthy_since = reporting
                .healthy_since
                .filter(|_| is_healthy)
                .or(is_healthy.then_some(now));
            let healthy_for = reporting.healthy_since.map(|since| now.saturating_since(since));
            let is_recent =
                |at| is_healthy && !has_background_work && now.saturating_since(at) < limits.report_interval_healthy;
            // A volume that has just become healthy is reported at once.
            if reporting.last_at.is_some_and(is_recent) && healthy_for.is_some_and(|span| !span.is_zero()) {
                continue;
            }
            let groups = attachment.coordinator.status();
            let written_back: u64 = groups.iter().map(|group| group.written_back_blocks).sum();
            let counted = std::mem::replace(&mut reporting.written_back_blocks, written_back);
            self.written_back_blocks += written_back.saturating_sub(counted);
            let compared = |group| compared_percent(group, volume.layer.size());
            let mut report = AttachmentReport {
                mark: 0,
                revision: attachment.revision(),
                compared_percents: groups.iter().map(compared).collect(),
                id: volume.description.id,
                generation: attachment.coordinator.generation(),
                is_repair_worker: volume.is_repair,
                serves_initiators: self.gates.serves_initiators(volume.description.id),
                flattened_bytes: attachment.coordinator.flattened_bytes(),
                failed_flatten_passes: attachment.coordinator.failed_flatten_passes(),
                groups,
            };
            let mut members = report.groups.iter().flat_map(|group| &group.members);
            if is_healthy
                && !has_background_work
                && !volume.is_repair
                && members.all(|it| it.connected && it.complete && it.lacking_blocks == 0)
            {
                report.mark = mark_of(&report);
            }
            attachment.reporting.was_settled = volume.is_repair && attachment.is_healthy_or_degraded();
            let reporting = &mut attachment.reporting;
            if report.mark == 0 || report.mark != reporting.mark || !self.digests.confirmed.is_some_and(is_recent) {
                (reporting.last_at, reporting.mark) = (Some(now), report.mark);
                reports.push(report);
            }
        }
        if digest != 0 && now.saturating_since(self.digests.sent.1) >= limits.report_interval_healthy / 2 {
            self.digests.sent = (digest, now);
            self.actions.push_back(Action::Digest(digest));
            self.digests.unacknowledged_since.get_or_insert(now);
        }
        let widest = reports.iter().map(|report| report.groups.len()).fold(1, usize::max);
        for reports in reports.chunks(REPORTS_MAX.min(REPORTED_GROUPS_MAX / widest)) {
            self.actions.push_back(Action::Report(reports.to_vec()));
            self.digests.unacknowledged_since.get_or_insert(now);
        }
        match serves_guests {
            true => self.ping_if_cut_off(),
            false => self.digests.unacknowledged_since = None,
        }
        for handle in repaired {
            self.close(handle);
        }
    }

    /// Pings all connected devices while the leader does not respond to reports. Their nodes pass that on, so the
    /// guests of this client keep their volumes, even if they are idle (rule D10).
    fn ping_if_cut_off(&mut self) {
        let now = self.now;
        let is_cut_off = self
            .digests
            .unacknowledged_since
            .is_some_and(|since| now >= since + CUT_OFF_AFTER);
        if !is_cut_off || now < self.digests.next_ping_at {
            return;
        }
        self.digests.next_ping_at = now + CUT_OFF_PING_PAUSE;
        let envelope = Envelope::new(self.correlation(), Message::Ping(Default::default()));
        let to = Conns::from_iter(
            self.devices
                .values_mut()
                .filter_map(|it| it.admit(now, None, &envelope)),
        );
        if !to.is_empty() {
            self.actions.push_back(Action::Send { to, envelope });
        }
    }

    /// Schedules an early report after a group's replicas have been compared. The metadata servers don't show the
    /// volume as healthy until they receive it.
    pub(super) fn report_soon(&mut self, handle: VolumeHandle) {
        if let Some(attachment) = self.volumes.get_mut(&handle).and_then(Volume::attachment) {
            let next_at = &mut attachment.reporting.next_at;
            *next_at = (*next_at).min(self.now + REPORT_SOON);
        }
    }

    /// Handles the metadata servers' response to a status report.
    pub(super) fn handle_advice(&mut self, advice: &[Advice]) {
        let now = self.now;
        // A request that has failed yields no advice.
        self.digests.unacknowledged_since.take_if(|_| !advice.is_empty());
        let mut give_way = Vec::new();
        for advice in advice {
            for (handle, volume) in &mut self.volumes {
                if volume.description.id != advice.id {
                    continue;
                }
                let is_repair = volume.is_repair;
                if let Some(attachment) = volume.attachment() {
                    let has_old_settings = advice.revision > attachment.revision();
                    attachment.refresh.is_wanted |= has_old_settings;
                    if is_repair {
                        // New settings or configurations may bring new work, so the worker fetches them first.
                        attachment.releases_when_done = advice.should_release_when_done
                            && advice.generation == attachment.coordinator.generation()
                            && attachment.reporting.was_settled
                            && !has_old_settings
                            && !advice.should_refresh;
                        self.touched.insert(*handle);
                    }
                    if advice.recovering {
                        attachment.schedule_recovery_report(now);
                    }
                }
                // Each attachment numbers its own waits, and this client may have attached the volume again.
                if let Some(coordinator) = volume.coordinator().filter(|it| it.generation() == advice.generation) {
                    for &(group, number) in &advice.ended_waits {
                        coordinator.handle(now, replication::Event::WaitEnded { group, number });
                        self.touched.insert(*handle);
                    }
                }
                // An idle block device would otherwise not notice that it was fenced.
                let is_old = volume
                    .coordinator()
                    .is_some_and(|it| it.generation() < advice.generation);
                let looks = advice.should_refresh || (is_old && self.gates.device_turn(advice.id, *handle).is_some());
                if advice.should_release && volume.is_repair {
                    give_way.push(*handle);
                } else if let Some(coordinator) = volume.coordinator().filter(|_| looks) {
                    coordinator.handle(now, replication::Event::ConfigsChanged);
                    self.touched.insert(*handle);
                }
            }
        }
        for handle in give_way {
            self.close(handle);
        }
    }
}
