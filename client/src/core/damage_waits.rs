//! Decides whether a read without an attachment waits for a block that is damaged on all in-sync members (rule FD13).
//!
//! Such a reader can't use an ejected device, which may have older data. It retries until a holder has admitted the
//! device again. The metadata servers end only the waits of holders, so the reader has a time limit of its own.

use std::collections::BTreeMap;

use cairn_proto::ids::{Epoch, GroupIndex};
use cairn_proto::replication::GroupConfig;
use cairn_proto::time::Time;

use super::limits::DAMAGE_WAIT_MAX;

/// The end of the wait of each group of one volume, with the configuration to which it applies. All reads share it, so
/// that a guest's retries do not start the wait again.
#[derive(Default)]
pub(super) struct DamageWaits(BTreeMap<GroupIndex, (Epoch, Time)>);

impl DamageWaits {
    /// Returns true if a read that has found a block damaged on all in-sync members of `config` must be retried.
    pub(super) fn should_wait(&mut self, now: Time, group: GroupIndex, config: &GroupConfig) -> bool {
        // The destination of a move counts too, because a former member returns to a complete group in that way.
        if config.stale.is_empty() && config.joining.is_empty() {
            return false;
        }
        let fresh = (config.epoch, now + DAMAGE_WAIT_MAX);
        let wait = self.0.entry(group).or_insert(fresh);
        if wait.0 < config.epoch {
            *wait = fresh;
        }
        now < wait.1
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{DeviceId, DeviceUuid};
    use cairn_proto::replication::Move;

    use super::*;

    #[test]
    fn read_waits_for_a_former_member_that_returns_as_the_destination_of_a_move() {
        let [from, to] = [1, 2].map(|number| DeviceId {
            uuid: DeviceUuid([number; 16]),
            ..DeviceId::default()
        });
        let complete = GroupConfig {
            in_sync: vec![from],
            ..GroupConfig::default()
        };
        let returning = GroupConfig {
            joining: vec![to],
            moving: Some(Move { from, to }),
            ..complete.clone()
        };
        let mut waits = DamageWaits::default();
        assert!(waits.should_wait(Time::ZERO, GroupIndex(0), &returning));
        assert!(!waits.should_wait(Time::ZERO, GroupIndex(0), &complete));
    }
}
