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
        // The destination of a move has only what the in-sync members have given it.
        let destination = config.moving.map(|moving| moving.to);
        let mut others = config.stale.iter().chain(&config.joining);
        if others.all(|device| Some(*device) == destination) {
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
