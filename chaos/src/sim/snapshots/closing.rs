//! Concentrates load and faults on the moment at which a holder receives a new view table (the volume's list of
//! snapshots), as when a snapshot is taken. The usual slow workload and random faults would rarely hit that moment.

use std::time::Duration;

use cairn_proto::tasks::Step;

use super::{Turn, Users};
use crate::checker::history::Violation;
use crate::sim::faulting::Strike;
use crate::sim::msg::Msg;
use crate::sim::process::Process;
use crate::sim::wire::kinds;
use crate::sim::world::{Event, World};

/// Number of operations that guests submit without a pause when a holder gets a new table.
const HURRIED_OPS: u32 = 10;
/// Maximum extra network delay that `delay_a_client` adds. It slightly exceeds the 20 ms for which holders at first
/// delay acknowledgements during a snapshot of several volumes.
const LAG_MAX: Duration = Duration::from_millis(25);

impl Users {
    /// Returns whether a guest skips its next pause because a burst of I/O is in progress, and counts that skip.
    pub(in crate::sim) fn hurries(&mut self) -> bool {
        self.hurried.checked_sub(1).map(|left| self.hurried = left).is_some()
    }
}

impl World {
    /// Whether this module may inject faults of its own, such as cutting a holder's connection or power, in addition to
    /// the seed's random faults.
    fn may_disturb(&self) -> bool {
        self.options.has_faults() && !self.options.single_fault && !self.options.loss && !self.recoveries.is_calm
    }

    /// If `message` brings a holder a new table, may start a burst of I/O and schedule a fault.
    pub(in crate::sim) fn before_message(&mut self, to: Process, message: &Msg) -> Result<(), Violation> {
        let task = match message {
            Msg::WithCard(_, message) => return self.before_message(to, message),
            Msg::Task(_, task) if self.busy && matches!(task.step, Step::Close { .. } | Step::Refresh) => task,
            _ => return Ok(()),
        };
        if !self
            .users
            .news
            .insert((task.volume, task.views.last_number, task.views.table.revision()))
        {
            return Ok(());
        }
        let closes = task.step != Step::Refresh;
        if self.users.rng.permille(if closes { 600 } else { 300 }) {
            self.users.hurried = HURRIED_OPS;
            self.options.ops_max += HURRIED_OPS;
            if self.options.initiators {
                self.hurry_hosts()?;
            }
            for index in self.open_sessions() {
                let client = self.sessions[index].client;
                let handle = self.sessions[index].handle;
                match self.users.rng.permille(500) {
                    true => self.guest_turn(client, handle, index as u32)?,
                    false => self.wake_guest(Process::Client(client), handle),
                }
            }
        }
        if !closes {
            return Ok(());
        }
        self.users.count("heads-closed");
        let soon = self
            .users
            .rng
            .spread(self.options.network.delay * 3 + self.options.disk.flush_latency);
        match self.users.rng.below(20) {
            0..2 if self.options.has_faults() => self.schedule.at(self.now() + soon, Event::Users(Turn::Fault)),
            2..4 if self.may_disturb() => self.later(soon, Strike::Power(to)),
            4..8 if self.may_disturb() => self.schedule.at(self.now() + 2 * soon, Event::Users(Turn::Cut(to))),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn cut_off_a_node(&mut self, holder: Process) {
        let node = Process::Node(self.users.rng.below(self.options.nodes.into()) as u8);
        self.block(vec![(holder, node)]);
    }

    /// Sometimes delays all traffic of one client for a while, so that the holders in a snapshot of several volumes
    /// take their snapshots at different times.
    pub(super) fn delay_a_client(&mut self) {
        if self.options.has_faults() && !self.options.single_fault && self.users.rng.permille(600) {
            let client = Process::Client(self.users.rng.below(self.options.clients.into()) as u8);
            self.net.slow(client, self.users.rng.span(Duration::ZERO, LAG_MAX));
            self.later(6 * LAG_MAX, Strike::Unslow(client));
        }
    }

    /// Delays the next view table or block copy beyond the end of its connection, so that it arrives after newer ones.
    /// Returns `None` if the seed allows no such fault now.
    pub(super) fn strand_one(&mut self) -> Option<Result<(), Violation>> {
        self.may_disturb().then(|| {
            let kinds = if self.users.rng.permille(500) {
                kinds::TABLES
            } else {
                kinds::COPIES
            };
            self.net.strand_next(
                kinds,
                self.users.rng.span(Duration::from_millis(50), Duration::from_secs(3)),
            );
            Ok(())
        })
    }
}
