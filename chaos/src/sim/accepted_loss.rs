//! The operator's part in rule FD8: `cairn volume adopt --accept-loss` for a wait that no device can end any more.

use std::time::Duration;

use cairn_meta::state::replicas::waits::{WaitEnd, WaitKind};
use cairn_proto::ids::DeviceId;

use super::actors::{Actor, Input, operator};
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Interval at which the operator looks at the waits.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

impl World {
    /// Accepts the losses that are certain, and dismisses the reports of late writes (rule FD11). Any other wait must
    /// end without an operator, or the seed fails.
    pub(super) fn accept_losses(&mut self) -> Result<(), Violation> {
        let now = self.now();
        if now < self.accept_losses_at {
            return Ok(());
        }
        self.accept_losses_at = now + LOOK_INTERVAL;
        let of_leader = self
            .slots
            .range(..Process::OldMeta(0))
            .find_map(|(_, slot)| match &slot.actor {
                Some(Actor::Meta(meta)) if meta.is_leader() => {
                    Some(meta.acceptable_losses(slot.clock.local(now), slot.clock.unix_ms(now)))
                }
                _ => None,
            });
        for mut command in of_leader.unwrap_or_default() {
            command.waits.retain(|wait| self.is_loss_certain(wait));
            if !command.waits.is_empty() || !command.late_writes.is_empty() {
                self.note(format_args!("the operator accepts a loss: {command:?}"));
                let counter = if command.waits.is_empty() {
                    "dismiss-late-writes"
                } else {
                    "accept-loss"
                };
                *self.faulting.counts.entry(counter).or_default() += 1;
                let request = operator::OperatorRequest::Try(Box::new(command.into()));
                self.deliver(Process::Operator, Input::Operator(request))?;
            }
        }
        Ok(())
    }

    fn is_loss_certain(&self, wait: &WaitEnd) -> bool {
        let has_lied = |node: u8| self.disks[usize::from(node)].has_lied();
        let is_useless = |device: &DeviceId| {
            let node = self.setup.node_of(device);
            node.is_none_or(|node| self.losses.gone.contains(&node) || has_lied(node))
        };
        match wait.subject.kind {
            WaitKind::DamagedBlocks | WaitKind::UndecidedWrites => false,
            WaitKind::LostCommits => wait.subject.awaited.iter().all(is_useless),
            // The group has already served without these writes. Only a disk that has lied can excuse that.
            WaitKind::NewerReplica => (0..self.options.nodes).any(has_lied),
        }
    }
}
