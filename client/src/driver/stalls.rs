//! Keeps the list of this client's volumes with blocked I/O, for a host that can't reach the metadata servers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_proto::ids::VolumeId;

use super::volumes::Volumes;
use crate::core::api::WaitReport;

/// The volumes on which I/O has been blocked for several seconds, across all threads of a client. Clones share the
/// list.
#[derive(Clone, Debug, Default)]
pub struct StalledVolumes(Arc<Mutex<BTreeMap<VolumeId, (String, Duration)>>>);

impl StalledVolumes {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<VolumeId, (String, Duration)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn update(&self, reports: &[WaitReport], volumes: &Volumes) {
        let mut entries = self.entries();
        for report in reports {
            match report.reason {
                Some(_) => entries.insert(report.id, (volumes.name_of_id(report.id).to_string(), report.waited)),
                None => entries.remove(&report.id),
            };
        }
    }

    /// Returns the name of each such volume, and the time for which its oldest operation has waited.
    pub fn list(&self) -> Vec<(String, Duration)> {
        self.entries().values().cloned().collect()
    }
}
