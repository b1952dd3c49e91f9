//! The kinds of fault that the simulator can inject. The seed determines when each starts and ends; `faulting`
//! implements their effects.

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = ($words:literal, $weight:literal),)*) => {
        /// A kind of fault that the simulator can inject.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum FaultKind {
            $($(#[$doc])* $name,)*
        }

        impl FaultKind {
            /// Every kind, in order.
            pub const ALL: [FaultKind; FaultKind::COUNT] = [$(FaultKind::$name,)*];
            /// Number of kinds.
            pub const COUNT: usize = [$($weight,)*].len();

            /// Returns the name of the fault in reports. The catalogue of faults uses it too, but combines some kinds.
            pub fn name(self) -> &'static str {
                match self {
                    $(FaultKind::$name => $words,)*
                }
            }

            /// Returns the default frequency of this kind, relative to the others.
            pub fn weight(self) -> u32 {
                match self {
                    $(FaultKind::$name => $weight,)*
                }
            }
        }
    };
}

impl FaultKind {
    /// Whether the fault damages or loses stored data. Such faults occur only in dedicated seeds, which restrict the
    /// other faults.
    pub fn is_harm(self) -> bool {
        use FaultKind as F;
        matches!(self, F::BitRot | F::LostWrite | F::Misdirected | F::StaleSector) || self.is_loss()
    }

    /// Whether this is an operator's action and not a failure. Only a feature adds such actions to a seed.
    pub fn is_operation(self) -> bool {
        matches!(self, FaultKind::Drain | FaultKind::AddNode)
    }

    /// Whether the default random mix omits this fault, so that only a feature or a scenario adds it.
    pub fn is_apart(self) -> bool {
        use FaultKind as F;
        self.is_operation()
            || matches!(
                self,
                F::Full | F::MisdirectedRead | F::BadSector | F::Reverted | F::Outage
            )
    }

    /// Whether the fault loses the content of a device, or keeps it away for long.
    pub fn is_loss(self) -> bool {
        use FaultKind as F;
        matches!(
            self,
            F::Wiped | F::Swapped | F::Replaced | F::NodeLost | F::NodeBack | F::DomainGone
        )
    }
}

kinds! {
    /// A metadata server is killed.
    KillMeta = ("kill-meta", 4),
    /// A node is killed.
    KillNode = ("kill-node", 8),
    /// A client is killed.
    KillClient = ("kill-client", 4),
    /// All processes are killed.
    KillAll = ("kill-all", 1),
    /// A node's host loses its power.
    PowerNode = ("power-cut", 6),
    /// Every host loses its power.
    PowerAll = ("power-cut-all", 2),
    /// A process stops for a while.
    Freeze = ("freeze", 6),
    /// The network cuts one process off from all others.
    Isolate = ("isolate", 6),
    /// The network drops the traffic from one process to another, but not the reverse.
    OneWay = ("one-way", 6),
    /// One direction between two processes is cut and restored in quick succession.
    Flapping = ("flapping", 3),
    /// A network partition splits the metadata servers into two sets.
    SplitMeta = ("partition-meta", 2),
    /// Everything to and from a process is slow, because of a delay or of limited bandwidth.
    SlowNetwork = ("delay", 3),
    /// A connection ends in the middle of a frame.
    Reset = ("reset", 5),
    /// A connection stops delivering, and neither end is notified.
    HalfOpen = ("half-open", 4),
    /// A device is slow.
    SlowDisk = ("slow-disk", 4),
    /// A disk completes no operation for a while.
    StuckDisk = ("stuck-disk", 3),
    /// A second client attaches a volume, and so fences its holder.
    TakeOver = ("take-over", 6),
    /// A second client attaches a volume while its holder has I/O in flight, and is cut off from nodes or frozen.
    Zombie = ("zombie", 6),
    /// A scripted sequence (see `split`) lets successive holders of a volume reach different members of one group.
    Split = ("split-holders", 3),
    /// A guest is live-migrated, so its volume moves from one client to another.
    HandOver = ("hand-over", 3),
    /// A volume grows under load.
    Grow = ("grow", 2),
    /// The clock of a client or of a metadata server jumps forward.
    ClockJump = ("jump", 3),
    /// Reads of a device fail.
    ReadError = ("read-error", 2),
    /// Writes and flushes of a device fail.
    WriteError = ("write-error", 2),
    /// A device has no room for new data.
    Full = ("full", 4),
    /// Stored bits flip on the seed's faulty disk.
    BitRot = ("bit-rot", 2),
    /// The faulty disk reports a write as complete, and drops it.
    LostWrite = ("lost-write", 3),
    /// The faulty disk writes to the wrong place.
    Misdirected = ("misdirected", 3),
    /// A sector of the faulty disk returns to its content before the last write.
    StaleSector = ("stale-sector", 3),
    /// A device is formatted anew.
    Wiped = ("wiped", 2),
    /// Two nodes get each other's device.
    Swapped = ("swapped", 1),
    /// A device is replaced with an empty one.
    Replaced = ("replaced", 2),
    /// A node is gone for good.
    NodeLost = ("node-lost", 2),
    /// A node returns after its replicas were rebuilt elsewhere.
    NodeBack = ("node-back", 3),
    /// All nodes of a rack are gone for good.
    DomainGone = ("domain-gone", 3),
    /// A client closes a volume cleanly.
    Release = ("release", 3),
    /// One node is killed, frozen or cut off, or its disk hangs, often for long. It is the same node throughout a seed.
    NodeGone = ("node-gone", 2),
    /// The disk or the network of one node is slow for long. It is the same node throughout a seed.
    GreyNode = ("grey-node", 2),
    /// A node is drained, permanently or for a while.
    Drain = ("drain", 2),
    /// A node with an empty device is added.
    AddNode = ("add-node", 2),
    /// A read of a device returns the content of another place.
    MisdirectedRead = ("misdirected-read", 3),
    /// Reads of a block fail until it is written again.
    BadSector = ("bad-sector", 3),
    /// A device returns to an earlier state.
    Reverted = ("reverted", 3),
    /// Many hosts lose their power while a node lags, and another node returns late.
    Outage = ("outage", 6),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{CATALOGUE, Injected};

    #[test]
    fn every_fault_kind_is_listed_as_injected_in_catalogue() {
        for kind in FaultKind::ALL {
            let name = match kind {
                FaultKind::LostWrite => "misdirected",
                FaultKind::Swapped => "wiped",
                kind => kind.name().trim_end_matches("-all"),
            };
            let fault = CATALOGUE
                .iter()
                .find(|fault| fault.name.trim_end_matches("-all") == name);
            assert_eq!(fault.map(|fault| fault.sim), Some(Injected::Yes), "{}", kind.name());
        }
    }
}
