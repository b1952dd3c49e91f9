//! Sends periodic status reports of attached volumes to the metadata servers, handles their responses, and decides when
//! a repair worker is finished.

use std::collections::VecDeque;

use cairn_proto::checksum::mark;
use cairn_proto::replication;
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::{Action, Advice, AttachmentReport, VolumeDescription, VolumeHandle};
use super::limits::{REPORT_SOON, REPORTED_GROUPS_MAX, REPORTS_MAX};
use super::phase::Phase;
use super::volume::Volume;
use super::waits::compared_percent;

/// The state of the digest: one checksum that replaces the reports of all healthy volumes, as long as the metadata
/// servers confirm it (rule H2).
#[derive(Debug, Default)]
pub(super) struct Digests {
    /// The last digest sent, and the time at which it was sent.
    sent: (u64, Time),
    /// Send time of the digest that the metadata servers confirmed last; `None` after a mismatch.
    confirmed: Option<Time>,
}

impl Digests {
    pub(super) fn answered(&mut self, sum: u64) {
        self.confirmed = (sum == self.sent.0).then_some(self.sent.1);
    }
}

/// Hashes all fields of a healthy volume's report that the metadata servers keep.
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
    mark(head.into_iter().chain(groups))
}

impl ClientCore {
    /// Opens a volume in order to repair it.
    pub(super) fn repair_volume(&mut self, handle: VolumeHandle, description: VolumeDescription) {
        let mut opened = Volume::new(handle, description, &self.config.limits);
        opened.is_repair = true;
        let before = self.volumes.insert(handle, opened);
        assert!(before.is_none(), "{handle:?} is open already");
        self.ask_attach(handle, VecDeque::new());
    }

    /// Sends the status reports that are due, in batches. Closes volumes whose repair is finished.
    pub(super) fn report_due(&mut self) {
        let now = self.now;
        let limits = self.config.limits;
        let mut reports = Vec::new();
        let mut repaired = Vec::new();
        let mut digest = 0u64;
        for (handle, volume) in &mut self.volumes {
            let Phase::Attached(attachment) = &mut volume.phase else {
                continue;
            };
            digest = digest.wrapping_add(attachment.reporting.mark);
            if attachment.reporting.next_at > now {
                continue;
            }
            let is_whole = attachment.is_whole(volume.description.replicas);
            let has_chores = attachment.coordinator.has_chores();
            let reporting = &mut attachment.reporting;
            reporting.next_at = now + limits.report_interval;
            reporting.whole_since = reporting.whole_since.filter(|_| is_whole).or(is_whole.then_some(now));
            let whole_for = reporting.whole_since.map(|since| now.saturating_since(since));
            if volume.is_repair && whole_for.is_some_and(|span| span >= limits.repair_whole_for) && !has_chores {
                repaired.push(*handle);
            }
            let is_recent = |at| is_whole && !has_chores && now.saturating_since(at) < limits.report_interval_whole;
            // A volume that has just become healthy is reported at once.
            if reporting.last_at.is_some_and(is_recent) && whole_for.is_some_and(|span| !span.is_zero()) {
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
                flattened_bytes: attachment.coordinator.flattened_bytes(),
                groups,
            };
            let mut members = report.groups.iter().flat_map(|group| &group.members);
            if is_whole
                && !has_chores
                && !volume.is_repair
                && members.all(|it| it.connected && it.complete && it.lacking_blocks == 0)
            {
                report.mark = mark_of(&report);
            }
            let reporting = &mut attachment.reporting;
            if report.mark == 0 || report.mark != reporting.mark || !self.digests.confirmed.is_some_and(is_recent) {
                (reporting.last_at, reporting.mark) = (Some(now), report.mark);
                reports.push(report);
            }
        }
        if digest != 0 && now.saturating_since(self.digests.sent.1) >= limits.report_interval_whole / 2 {
            self.digests.sent = (digest, now);
            self.actions.push_back(Action::Digest(digest));
        }
        let widest = reports.iter().map(|report| report.groups.len()).fold(1, usize::max);
        for reports in reports.chunks(REPORTS_MAX.min(REPORTED_GROUPS_MAX / widest)) {
            self.actions.push_back(Action::Report(reports.to_vec()));
        }
        for handle in repaired {
            self.close(handle);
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
    pub(super) fn advised(&mut self, advice: &[Advice]) {
        let now = self.now;
        let mut give_way = Vec::new();
        for advice in advice {
            for (handle, volume) in &mut self.volumes {
                if volume.description.id != advice.id {
                    continue;
                }
                if let Some(attachment) = volume.attachment() {
                    attachment.refresh.is_wanted |= advice.revision > attachment.revision();
                    if advice.recovering {
                        attachment.meta_recovers(now);
                    }
                }
                // An idle block device would otherwise not notice that it was fenced.
                let is_old = volume
                    .coordinator()
                    .is_some_and(|it| it.generation() < advice.generation);
                let looks = advice.look || (is_old && self.gates.device_turn(advice.id, *handle).is_some());
                if advice.give_way && volume.is_repair {
                    give_way.push(*handle);
                } else if let Some(coordinator) = volume.coordinator().filter(|_| looks) {
                    coordinator.handle(now, replication::Event::Look);
                    self.touched.insert(*handle);
                }
            }
        }
        for handle in give_way {
            self.close(handle);
        }
    }
}
