//! Ranks the volumes that wait for a repair worker, and divides the workers among the kinds of task (rule RW2).

use crate::limits::{
    FLATTENS_PER_NODE_MAX, REPAIRS_PER_NODE_MAX, TASKS_PER_NODE_MAX, TASKS_PER_PLACE_MAX, URGENT_TASKS_PER_NODE_MAX,
};

/// The position of a volume in the queue for repair workers. Lesser values go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Rank {
    /// A request or a guest waits for the worker.
    Urgent,
    /// A repair, with the number of reachable replicas in the volume's worst group.
    Repair(usize),
    /// The devices lack the latest snapshot table.
    TableSync,
    Flatten,
    /// A replica moves only for the sake of balance.
    Balancing,
}

/// The numbers of tasks that one node, or the whole cluster, is running.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct TaskLoad {
    flattens: usize,
    others: usize,
}

impl TaskLoad {
    pub(super) fn add(&mut self, is_flatten: bool) {
        match is_flatten {
            true => self.flattens += 1,
            false => self.others += 1,
        }
    }

    pub(super) fn total(self) -> usize {
        self.flattens + self.others
    }

    /// Whether a node with this load has a slot for a task of `rank`.
    pub(super) fn node_admits(self, rank: Rank) -> bool {
        self.admits(rank, 1)
    }

    /// Whether a cluster with this load has a slot for a task of `rank`.
    pub(super) fn cluster_admits(self, rank: Rank) -> bool {
        self.admits(rank, TASKS_PER_PLACE_MAX)
    }

    fn admits(self, rank: Rank, nodes: usize) -> bool {
        let (used, slots) = match rank {
            Rank::Urgent => (self.others, URGENT_TASKS_PER_NODE_MAX),
            Rank::Repair(_) | Rank::TableSync => (self.others, REPAIRS_PER_NODE_MAX),
            Rank::Flatten => (self.flattens, FLATTENS_PER_NODE_MAX),
            // Only an idle node balances, so that each keeps a slot for a repair.
            Rank::Balancing => (self.total(), 1),
        };
        used < slots * nodes && self.total() < TASKS_PER_NODE_MAX * nodes
    }
}
