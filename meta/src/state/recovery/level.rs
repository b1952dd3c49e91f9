//! Returns a recovered cluster to the feature level that it had reached before its metadata was lost (rule U4).

use cairn_api::Code;
use cairn_proto::ids::{NodeId, VolumeId};
use cairn_proto::level::Level;

use super::NO_RUN;
use crate::state::Refusal;
use crate::state::cluster::upgrade::RaiseFeatureLevel;
use crate::state::model::State;

impl State {
    /// Returns whether the found volume `id` waits for a level that the cluster is known to have had.
    pub fn awaits_level(&self, id: VolumeId) -> bool {
        self.level_to_regain().is_some() && self.discovered().get(&id).is_some_and(|it| it.deferred.is_some())
    }

    /// Decodes the descriptors that have waited for the level that the cluster has just reached. Returns their volumes.
    pub(in crate::state) fn read_deferred_descriptors(&mut self, time_ms: u64) -> Vec<VolumeId> {
        let level = self.feature_level;
        let waiting = self.discovered().iter().filter(|(_, found)| found.deferred.is_some());
        let ids = Vec::from_iter(waiting.map(|(id, _)| *id));
        for id in &ids {
            let found = self.recovery.discovered.get_mut(id).expect("it was just listed");
            if let Some(descriptor) = found.deferred.take()
                && let Some(old) = found.merge_descriptor(&descriptor, level)
            {
                self.note_newer_record(time_ms, *id, &old);
            }
        }
        // Serving these volumes looks up their names and origins within the same command.
        self.update_lookup();
        ids
    }

    /// Raises the cluster to `level`, that of the descriptor of a late holder whose program has the level `program`.
    ///
    /// # Errors
    /// `recovering`, on which the holder retries, while a process lacks the level. The proof of the level stays
    /// recorded, so the caller must not refuse its command.
    pub(super) fn regain_level_for_holder(
        &mut self,
        time_ms: u64,
        id: VolumeId,
        level: Level,
        program: Level,
    ) -> Result<(), Refusal> {
        let wait = |reason: &str| {
            let message = format!("volume {id} waits for feature level {level}: {reason}");
            Refusal::new(Code::Recovering, message)
        };
        if program < level {
            return Err(wait("upgrade its client"));
        }
        self.recovery.device_level = self.recovery.device_level.max(level);
        let raised = self.raise_feature_level(time_ms, &RaiseFeatureLevel { level });
        raised.map(drop).map_err(|refusal| wait(&refusal.message))
    }

    /// Returns whether the level of node `id` is known only from a backup that predates a finished upgrade, because the
    /// node was declared lost. It can be neither upgraded nor, while groups list it, removed.
    pub(in crate::state) fn has_outdated_level(&self, id: NodeId) -> bool {
        let mut lost = self.recovery.lost.iter().filter_map(|device| self.devices.get(device));
        self.level_to_regain().is_some() && self.nodes[&id].run == NO_RUN && lost.any(|device| device.node == id)
    }
}
