//! Lets a client replace the periodic reports of all its healthy volumes with one digest (rule H2).
//!
//! Each report has a hash, its *mark*. For each client, the leader sums the marks of the reports that need no update
//! from it. When the leader has an update for a volume, it subtracts that mark. The two sums then differ, and the
//! client reports each volume individually, as it also does when it gets no response.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{ClientId, Epoch, GroupId, Revision, VolumeId};
use cairn_proto::time::Time;

use super::observations::{AttachmentReport, Observations};
use crate::limits::{COMMAND_SILENCE_MS, SWEEP_MAX};
use crate::state::State;
use crate::state::collections::watchlist::Client;

/// Compact summary that the leader stores for a healthy volume, instead of the per-group details in the attached
/// client's status report.
#[derive(Clone, Debug)]
pub(super) struct HealthySummary {
    epochs: Vec<Epoch>,
    revision: Revision,
    /// The reporting client and the hash of its report for this volume. `Some` only while that hash is included in the
    /// client's digest, the sum of hashes that the client sends instead of a report for each healthy volume.
    mark: Option<(Client, u64)>,
}

/// The leader's copy of one client's digest: the sum of the hashes (marks) of the last reports for the client's healthy
/// volumes. While the client sends a matching digest, it need not report those volumes individually.
#[derive(Debug, Default)]
pub(super) struct ClientDigest {
    marks: u64,
    count: usize,
    /// Time at which the client last sent a digest (a checksum over its healthy volumes' reports) that matched the
    /// leader's. `None` if it never has.
    confirmed: Option<Time>,
}

impl HealthySummary {
    /// Whether the leader has no update to send to the client that has attached volume `id` for a VM. That is so if the
    /// client has reported the current configuration epoch of every replica group and the current revision of the
    /// volume's metadata, and no replica's node is rotating its key.
    fn is_current(&self, id: VolumeId, state: &State) -> bool {
        let volume = state.volumes().get(&id);
        volume.is_some_and(|it| it.is_held_for_guest() && !it.unclaimed && it.revision <= self.revision)
            && state.groups_of(id).map(|(_, group)| &group.epoch).eq(&self.epochs)
            && !state
                .groups_of(id)
                .flat_map(|(_, group)| group.listed_devices())
                .any(|device| state.is_rotating(device))
    }
}

impl Observations {
    /// Records the attached client's status `report` on volume `id`, with the report's hash `mark` and the `revision`
    /// of the volume's metadata that the client knows. If the volume is healthy and the client is up to date, adds
    /// `mark` to the client's digest, a sum of hashes that the client can then send instead of repeating the report.
    pub fn record_marked_report(
        &mut self,
        id: VolumeId,
        report: AttachmentReport,
        (mark, revision): (u64, Revision),
        state: &State,
        now: Time,
    ) {
        let epochs = report.groups.values().map(|group| group.epoch).collect();
        let mut healthy = HealthySummary {
            epochs,
            revision,
            mark: None,
        };
        if self.record_attachment(id, report, state, now)
            && mark != 0
            && !self.with_trouble.contains(&id)
            && healthy.is_current(id, state)
            && let (Some(known), Some(client)) = (self.attachments.get_mut(&id), state.volumes()[&id].client())
        {
            let sum = self.sums.entry(client.clone()).or_default();
            (sum.marks, sum.count) = (sum.marks.wrapping_add(mark), sum.count + 1);
            healthy.mark = Some((client, mark));
            (known.healthy, known.report.groups, known.rates) = (Some(healthy), BTreeMap::new(), BTreeMap::new());
        }
    }

    /// Handles the `digest` (a sum of report hashes) that a client sends instead of reporting each healthy volume. If
    /// it matches the leader's own sum for that client, those volumes count as reported at `now`. Returns the leader's
    /// sum, or 0 if it has none.
    pub fn handle_digest(&mut self, principal: &str, client: ClientId, digest: u64, now: Time) -> u64 {
        let Some(sum) = self.sums.get_mut(&(client, principal.to_string())) else {
            return 0;
        };
        if sum.marks == digest {
            sum.confirmed = Some(now);
        }
        sum.marks
    }

    /// Returns the time at which the attached client last reported on volume `id`, either individually or by sending a
    /// matching checksum that stands for the reports of all its healthy volumes.
    pub(super) fn reported_at(&self, id: VolumeId) -> Option<Time> {
        let known = self.attachments.get(&id)?;
        let mark = known.healthy.as_ref().and_then(|healthy| healthy.mark.as_ref());
        Some(known.last_seen).max(mark.and_then(|(client, _)| self.sums[client].confirmed))
    }

    /// Returns the configuration epoch at which the attached client's last report showed replica group `id` as healthy.
    /// `None` unless that report showed the whole volume as healthy.
    pub(super) fn healthy_in(&self, id: GroupId) -> Option<Epoch> {
        let healthy = self.attachments.get(&id.volume)?.healthy.as_ref()?;
        healthy.epochs.get(usize::from(id.index.0)).copied()
    }

    /// Subtracts the report hash of volume `id` from the leader's copy of its client's digest (the sum of such hashes).
    /// The client's own digest then no longer matches, so it reports the volume individually and gets any updates.
    pub(super) fn unmark(&mut self, id: VolumeId) {
        let Some(known) = self.attachments.get_mut(&id) else {
            return;
        };
        let Some((client, mark)) = known.healthy.as_mut().and_then(|healthy| healthy.mark.take()) else {
            return;
        };
        let sum = self.sums.get_mut(&client).expect("the mark was added");
        (sum.marks, sum.count) = (sum.marks.wrapping_sub(mark), sum.count - 1);
        known.last_seen = known.last_seen.max(sum.confirmed.unwrap_or_default());
        if sum.count == 0 {
            self.sums.remove(&client);
        }
    }

    /// Makes the client that has attached volume `id` send a full report on it if the client's configuration is now out
    /// of date, so that the response can update the client. Does so by removing the volume from the checksum that the
    /// client sends in place of reports on healthy volumes. Called when the volume or one of its groups changes.
    pub(super) fn recheck_mark(&mut self, id: VolumeId, state: &State) {
        let healthy = self.attachments.get(&id).and_then(|known| known.healthy.as_ref());
        if healthy.is_some_and(|healthy| !healthy.is_current(id, state)) {
            coverage::hit_if(
                healthy.is_some_and(|healthy| healthy.mark.is_some()),
                Mark::ReportExcludedFromDigest,
            );
            self.unmark(id);
        }
    }

    /// Self-check of the digests that clients send instead of individual reports on healthy volumes. Panics if a digest
    /// covers a volume whose client has an outdated configuration, or if the digests do not add up to the sum of the
    /// report hashes.
    pub(super) fn check_marks(&self, state: &State) {
        let mut total = 0u64;
        for (id, healthy) in self
            .attachments
            .iter()
            .filter_map(|(id, it)| Some((id, it.healthy.as_ref()?)))
        {
            if let Some((_, mark)) = healthy.mark {
                assert!(
                    healthy.is_current(*id, state),
                    "rule H2: a digest hides news of volume {id}"
                );
                total = total.wrapping_add(mark);
            }
        }
        assert_eq!(
            total,
            self.sums.values().map(|sum| sum.marks).fold(0, u64::wrapping_add)
        );
    }

    /// Returns the next batch of attached volumes to check for a dead VM. Skips clients that have recently shown that
    /// they are alive by sending a matching checksum of the status reports of all their volumes.
    pub(super) fn next_unconfirmed(&mut self, state: &State, now: Time) -> Vec<VolumeId> {
        let (first, from) = self.unconfirmed_from.take().unwrap_or_default();
        let earliest_death = Duration::from_millis(COMMAND_SILENCE_MS.min(state.settings().dead_after_ms));
        let is_fresh = |at| now.saturating_since(at) < earliest_death;
        let mut sums = super::cursor::Cursor::new(&self.sums);
        let mut volumes = Vec::new();
        for (client, held) in state.watchlist().clients.range(&first..) {
            if sums
                .seek(client)
                .is_some_and(|sum| sum.count == held.volumes.len() && sum.confirmed.is_some_and(is_fresh))
            {
                continue;
            }
            for id in held.volumes.range(if *client == first { from } else { VolumeId(0) }..) {
                if volumes.len() == SWEEP_MAX {
                    self.unconfirmed_from = Some((client.clone(), *id));
                    return volumes;
                }
                volumes.push(*id);
            }
        }
        volumes
    }
}
