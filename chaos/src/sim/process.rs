//! Identifiers of the simulated processes.

use std::fmt;

/// Identity of a simulated process, which stays the same across its restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Process {
    /// A metadata server.
    Meta(u8),
    /// A metadata server that the last recovery has replaced.
    OldMeta(u8),
    /// A storage node with its device.
    Node(u8),
    /// A client with its volumes.
    Client(u8),
    /// The repair worker of a node. In production it is a part of the node's process. Here it ends with that process,
    /// but can also fail alone.
    RepairWorker(u8),
    /// A process that executes backup jobs. Only seeds that test schedules have movers.
    Mover(u8),
    /// A second node process, which runs on a cloned host and claims the original's device. Only seeds with the feature
    /// `twins` have one.
    Twin,
    /// The operator, who sets the cluster up. No fault is injected into this process.
    Operator,
}

impl Process {
    /// Returns the number that stands for the process in the trace's hash chain.
    pub fn number(self) -> u64 {
        match self {
            Process::Meta(i) => u64::from(i),
            Process::Node(i) => 0x100 | u64::from(i),
            Process::Client(i) => 0x200 | u64::from(i),
            Process::OldMeta(i) => 0x500 | u64::from(i),
            Process::Mover(i) => 0x600 | u64::from(i),
            Process::Operator => 0x300,
            Process::Twin => 0x700,
            Process::RepairWorker(i) => 0x400 | u64::from(i),
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Process::Meta(i) => write!(f, "meta-{i}"),
            Process::OldMeta(i) => write!(f, "old-meta-{i}"),
            Process::Node(i) => write!(f, "node-{i}"),
            Process::Client(i) => write!(f, "client-{i}"),
            Process::RepairWorker(i) => write!(f, "repair-worker-{i}"),
            Process::Mover(i) => write!(f, "mover-{i}"),
            Process::Twin => f.write_str("twin"),
            Process::Operator => f.write_str("operator"),
        }
    }
}
