//! Detects that a recovery of lost metadata has missed writes which this holder has acknowledged (rule M14).

use std::collections::BTreeMap;

use super::Coordinator;
use crate::ids::{Epoch, GroupIndex};
use crate::replication::config::{GroupConfig, Provenance};

/// For each group that a client has written to, the epoch and the provenance of the configuration under which it
/// acknowledged its last write. A client keeps this across its attachments of a volume.
#[derive(Debug, Default)]
pub struct WrittenConfigs(BTreeMap<GroupIndex, (Epoch, Provenance)>);

impl WrittenConfigs {
    /// Adds the writes of an attachment that is ending.
    pub fn add(&mut self, attachment: &Coordinator) {
        for (index, group) in attachment.groups.iter() {
            self.0.extend(group.last_written().map(|written| (index, written)));
            // The attachment has continued under a recovered configuration, which has the members with these writes.
            let current = group.config().origin.incarnation;
            self.0
                .retain(|of, (_, origin)| *of != index || origin.incarnation >= current);
        }
    }

    /// Returns a group whose acknowledged writes the granted `configs` can't have, because a recovery has not found the
    /// configuration that they were written under. Returns `None` if an operator has accepted a loss in the volume.
    pub fn missed_by(&self, configs: &[GroupConfig]) -> Option<GroupIndex> {
        if configs.iter().any(|config| config.origin.loss_accepted) {
            return None;
        }
        let is_missed = |index: GroupIndex, epoch: Epoch, before: Provenance| {
            let is_recovered = configs.iter().any(|it| it.origin.incarnation > before.incarnation);
            // An unchanged `found` describes an earlier recovery, and says nothing about the latest one.
            let lacks_epoch = |it: &GroupConfig| it.origin.found != before.found && it.origin.has_missed(epoch);
            is_recovered && configs.get(usize::from(index.0)).is_none_or(lacks_epoch)
        };
        let mut written = self.0.iter();
        written.find_map(|(index, (epoch, origin))| is_missed(*index, *epoch, *origin).then_some(*index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ClusterIncarnation;

    fn origin(incarnation: u64, found: Epoch) -> Provenance {
        Provenance {
            incarnation: ClusterIncarnation(incarnation),
            found,
            ..Provenance::default()
        }
    }

    #[test]
    fn writes_are_missed_only_if_a_later_recovery_did_not_find_their_configuration() {
        let (unrecovered, recovered) = (origin(1, Epoch(0)), origin(1, Epoch(2)));
        let accepted = Provenance {
            loss_accepted: true,
            ..origin(2, Epoch(4))
        };
        let cases = [
            (unrecovered, Some(unrecovered), false),
            (unrecovered, Some(origin(2, Epoch(5))), false),
            (unrecovered, Some(origin(2, Epoch(4))), true),
            (unrecovered, Some(accepted), false),
            (unrecovered, Some(origin(2, Provenance::NOT_FOUND)), true),
            (unrecovered, None, true),
            (recovered, Some(origin(2, Epoch(2))), false),
            (recovered, Some(origin(2, Provenance::NOT_FOUND)), true),
            // A server that a recovery has replaced may still grant the volume.
            (origin(3, Epoch(0)), None, false),
        ];
        for (before, now, is_missed) in cases {
            let written = WrittenConfigs([(GroupIndex(1), (Epoch(5), before))].into());
            let first = origin(now.map_or(2, |it| it.incarnation.0), Epoch(0));
            let configs = Vec::from_iter([first].into_iter().chain(now).map(|origin| GroupConfig {
                origin,
                ..GroupConfig::default()
            }));
            assert_eq!(written.missed_by(&configs).is_some(), is_missed, "{before:?}, {now:?}");
        }
    }
}
