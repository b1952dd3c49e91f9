//! Finds out whether the replicas of devices that are down could be rebuilt elsewhere, so that no message promises a
//! rebuild that can't happen.

use std::collections::BTreeMap;

use cairn_api::admin::{RebuildOutlook, VolumeHealth};
use cairn_proto::ids::{DeviceId, GroupId};

use crate::health::volumes::conditions;
use crate::leader::ClusterView;
use crate::leader::heal::condition::{Repair, RepairState, VolumeCondition};
use crate::limits::REBUILD_OUTLOOKS_MAX;

/// The outlooks of the first `REBUILD_OUTLOOKS_MAX` replicas whose devices are down and not in maintenance.
pub(super) struct Outlooks(BTreeMap<(GroupId, DeviceId), RebuildOutlook>);

fn key_of(condition: &VolumeCondition, repair: &Repair) -> (GroupId, DeviceId) {
    let group = GroupId {
        volume: condition.volume,
        index: repair.index,
    };
    (group, repair.device)
}

impl Outlooks {
    pub(super) fn of(cluster: &ClusterView<'_>, volumes: &[VolumeCondition]) -> Outlooks {
        let is_awaited = |it: &&Repair| it.state == RepairState::AwaitingReturn && it.remaining_ms.is_some();
        let awaited = volumes.iter().flat_map(|volume| {
            let repairs = volume.repairs.iter().filter(is_awaited);
            repairs.map(move |repair| key_of(volume, repair))
        });
        let mut evaluator = None;
        let outlooks = awaited.take(REBUILD_OUTLOOKS_MAX).map(|(group, device)| {
            let evaluator = evaluator.get_or_insert_with(|| conditions(cluster));
            ((group, device), evaluator.rebuild_outlook(group, &device))
        });
        Outlooks(outlooks.collect())
    }

    pub(super) fn contains(&self, outlook: RebuildOutlook) -> bool {
        self.0.values().any(|it| *it == outlook)
    }

    /// Fills in the outlooks of the repairs in `health`, which must have been converted from `condition`.
    pub(super) fn annotate(&self, condition: &VolumeCondition, mut health: VolumeHealth) -> VolumeHealth {
        for (repair, shown) in condition.repairs.iter().zip(&mut health.repairs) {
            shown.set_outlook(self.0.get(&key_of(condition, repair)).copied().unwrap_or_default());
        }
        health
    }
}
