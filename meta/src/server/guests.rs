//! The leader's record of what exports report about their guests. It informs operators and guards against mistakes, but
//! is not a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{ExportId, GuestName, VolumeId};
use cairn_proto::time::Time;

use crate::limits::{GUEST_REPORT_SILENCE_MS, GUEST_REPORTS_MAX};

/// The latest report from one export about its guests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GuestReport {
    /// Volumes that a VM has plugged in as a disk, but that the replicated state does not yet record as used by that
    /// VM, each with a description of the VM.
    pub(crate) plugged: BTreeMap<VolumeId, String>,
    /// Guests that have exited without a clean shutdown, with their volumes.
    pub(crate) dead: BTreeSet<(VolumeId, GuestName)>,
}

#[derive(Debug, Default)]
pub(crate) struct GuestReports {
    /// Time of each export's last report, grouped by principal name.
    last_seen: BTreeMap<String, BTreeMap<ExportId, Time>>,
    /// The latest report of each export, by principal and export id. Only non-empty reports are stored, and those are
    /// rare.
    reports: BTreeMap<(String, ExportId), GuestReport>,
    prune_at: Time,
}

const SILENCE: Duration = Duration::from_millis(GUEST_REPORT_SILENCE_MS);

impl GuestReports {
    pub(crate) fn record(&mut self, principal: &str, export: ExportId, report: GuestReport, now: Time) {
        if now >= self.prune_at {
            self.prune_at = now + SILENCE;
            self.last_seen.retain(|_, exports| {
                exports.retain(|_, at| now < *at + SILENCE);
                !exports.is_empty()
            });
            let last_seen = &self.last_seen;
            self.reports
                .retain(|(name, export), _| last_seen.get(name).is_some_and(|own| own.contains_key(export)));
        }
        let own = self.last_seen.entry(principal.to_string()).or_default();
        if own.len() >= GUEST_REPORTS_MAX.0 && !own.contains_key(&export) {
            return;
        }
        own.insert(export, now);
        let key = (principal.to_string(), export);
        self.reports.remove(&key);
        let own = self.reports.range((key.0.clone(), ExportId::default())..);
        if report != GuestReport::default()
            && own.take_while(|(other, _)| other.0 == principal).count() < GUEST_REPORTS_MAX.1
        {
            self.reports.insert(key, report);
        }
    }

    pub(crate) fn is_reporting(&self, principal: &str, export: ExportId, now: Time) -> bool {
        let at = self.last_seen.get(principal).and_then(|own| own.get(&export));
        at.is_some_and(|at| now < *at + SILENCE)
    }

    /// Returns a description of the VM that has `volume` plugged in, according to a recent report.
    pub(crate) fn plugged_into(&self, volume: VolumeId, now: Time) -> Option<&String> {
        let mut all = self.reports.iter();
        all.find_map(|((name, export), it)| {
            it.plugged
                .get(&volume)
                .filter(|_| self.is_reporting(name, *export, now))
        })
    }

    pub(crate) fn is_dead(&self, volume: VolumeId, guest: GuestName) -> bool {
        self.reports
            .values()
            .any(|report| report.dead.contains(&(volume, guest)))
    }
}
