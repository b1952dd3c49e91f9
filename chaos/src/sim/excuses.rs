//! The table of *excuses*: outcomes that look like a violation, but that a checker accepts for a stated reason. Each
//! excuse is limited to certain blocks and a certain period, and each use is counted.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use cairn_proto::ids::VolumeId;

use super::swarm::Reason;

/// An outcome that is accepted under narrow conditions.
#[derive(Clone, Copy, Debug)]
pub struct Excuse {
    /// The name of its counter.
    pub name: &'static str,
    /// A description of the accepted outcome, and of the blocks to which it may apply.
    pub what: &'static str,
    /// The period during which the outcome is accepted.
    pub when: &'static str,
    /// The reason why the outcome is accepted.
    pub reason: Reason,
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}\n  accepts: {}\n  {}\n  {}",
            self.name, self.what, self.when, self.reason
        )
    }
}

macro_rules! excuses {
    ($($constant:ident = $excuse:expr;)*) => {
        $(pub(super) const $constant: Excuse = $excuse;)*

        /// All excuses. `chaos list --simulator` prints them.
        pub const EXCUSES: &[Excuse] = &[$($constant),*];
    };
}

const BLOCK_LOST: Reason = Reason::Guide {
    page: "concepts/guarantees.md",
    quote: "| one block on all replicas | get an I/O error for it, until they overwrite it | that block is lost |",
};

excuses! {
    ONLY_REPLICA_DAMAGED = Excuse {
        name: "only-replica-damaged",
        what: "an I/O error for a block whose only replica is corrupted, or is on a device that fails",
        when: "until the block is overwritten, or the device works again. In a snapshot it lasts",
        reason: Reason::Guide {
            page: "operate/changes.md",
            quote: "A single replica has no copy from which later corruption could be repaired.",
        },
    };
    OPEN_WRITE_DAMAGED = Excuse {
        name: "open-write-damaged",
        what: "an I/O error for a block whose newest write was not acknowledged, and is unreadable on one device",
        when: "from the timeout of a wait of its volume, until a later attachment has completed an operation on the block. \
               In a snapshot it lasts",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "The write is discarded. If it has replaced the earlier content, its blocks give I/O errors",
        },
    };
    INTACT_REPLICA_REPLACED = Excuse {
        name: "intact-replica-replaced",
        what: "an I/O error for a block that is corrupted on one replica, after a rebuild replaced the only intact one",
        when: "until the replaced device has been back for 30 s",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "or is removed or declared lost. The reads then fail",
        },
    };
    WAIT_TIMED_OUT = Excuse {
        name: "wait-timed-out",
        what: "an I/O error for a block that is corrupted on the faulty disk, after the wait for a device has timed out",
        when: "until all nodes have been back for 30 s",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "or is removed or declared lost. The reads then fail",
        },
    };
    LAST_COPY_DAMAGED = Excuse {
        name: "last-copy-damaged",
        what: "an I/O error for a block whose newest write is on one survivor of an accepted loss, and is corrupted",
        when: "if no device had an intact copy then, until it is overwritten. It lasts in snapshots of that content",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "A damaged block is never replaced with an older version.",
        },
    };
    OPERATOR_NEEDED = Excuse {
        name: "operator-needed",
        what: "a wait that only `--accept-loss` ends, in a seed in which a disk may have lost commits. No stale read",
        when: "once each awaited device is gone, is that disk, or is still receiving its copy of the only replica",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "only with `cairn volume adopt VOLUME --accept-loss`",
        },
    };
    SURVIVOR_DESTROYED = Excuse {
        name: "survivor-destroyed",
        what: "a wait for a survivor of an accepted loss that is destroyed before it was compared. No stale read",
        when: "until the operator declares that device lost too, which fences the guest",
        reason: Reason::Guide {
            page: "operate/replace-disk.md",
            quote: "If one of them fails or is unreadable before that, repeat the command for it.",
        },
    };
    LATE_WRITES_DISMISSED = Excuse {
        name: "late-writes-dismissed",
        what: "a report of saved writes, or after a loss of commits of a kept replica. No stale read",
        when: "until the operator dismisses it, within 2 s",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "If that device returns, its node [saves the blocks as files]",
        },
    };
    FENCED_AFTER_RECOVERY = Excuse {
        name: "fenced-after-recovery",
        what: "an error for a block device whose grant came from servers that a recovery had already replaced",
        when: "until the device has a grant of the recovered servers (rule 66)",
        reason: Reason::Guide {
            page: "operate/lost-metadata.md",
            quote: "A guest that was granted access by an old server can get I/O errors",
        },
    };
    GROWTH_REVERTED = Excuse {
        name: "growth-reverted",
        what: "a write to a group that a growth has added, of which one device too few of the older groups knows",
        when: "while the faulty disk, which knew of the group before it was reverted, has not learned of it again",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "A recovery of lost metadata [accepts stale devices]",
        },
    };
    SNAPSHOT_REVERTED = Excuse {
        name: "snapshot-reverted",
        what: "a snapshot that a recovery loses, because one of its devices was reverted and all others are absent",
        when: "to the end of the seed",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "A recovery of lost metadata [accepts stale devices]",
        },
    };
    ORIGIN_HOLDER_DEAD = Excuse {
        name: "origin-holder-dead",
        what: "I/O of a clone that waits, because the dead holder of its origin has not told the devices of a snapshot",
        when: "for 80 s after all faults have ended",
        reason: Reason::Guide {
            page: "use/snapshots.md",
            quote: "If a VM crashes while a snapshot is being taken, readers and clones of that snapshot can wait for a \
                    minute.",
        },
    };
    DAMAGE_REMAINS = Excuse {
        name: "damage-remains",
        what: "known damage of a block that only the faulty device had, in a volume in which such a read has failed",
        when: "to the end of the seed",
        reason: BLOCK_LOST,
    };
    DAMAGE_UNREAD = Excuse {
        name: "damage-unread",
        what: "a damaged index page on the faulty disk, of which its store does not know",
        when: "to the end of a seed without scrub",
        reason: Reason::Guide {
            page: "operate/maintenance.md",
            quote: "Each node checks all its data against the checksums [once a week]",
        },
    };
    COPY_HARMED = Excuse {
        name: "copy-harmed",
        what: "a write or a seal that the faulty device lacks, because a fault has hit that block, the part of the index \
               that lists it, the device's log, or another block of the same write, which is then in doubt",
        when: "at the acknowledgement. All other devices of the quorum must have it",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "A disk may corrupt a block or lose writes while another replica is down.",
        },
    };
    MEMBER_DESTROYED = Excuse {
        name: "member-destroyed",
        what: "a write or a seal that is on one device too few",
        when: "while a destroyed device is still an in-sync member of a group of the volume",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "| one disk, or one storage node | continue | is rebuilt if there is a spare device |",
        },
    };
    NO_SPACE = Excuse {
        name: "no-space",
        what: "ENOSPC, or a write that waits, for a guest of a cluster with a full device",
        when: "a wait lasts while its quorum needs that device. The error is checked in `actors/client/space.rs`",
        reason: Reason::Guide {
            page: "operate/troubleshooting.md",
            quote: "When too few replicas accept a write, it waits, or fails with `ENOSPC` over NBD",
        },
    };
    GROUP_UNAVAILABLE = Excuse {
        name: "group-unavailable",
        what: "I/O that waits, in a group that has lost its quorum and has no device that could stand in",
        when: "to the end of the seed. The remaining members must have all acknowledged writes",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "| two replicas, permanently | block |",
        },
    };
    SLOW_UNTIL_EJECTION = Excuse {
        name: "slow-until-ejection",
        what: "an operation that waits for the only faulty node, in a volume that may need all its current replicas",
        when: "until that node is ejected",
        reason: Reason::Guide {
            page: "operate/changes.md",
            quote: "If one fails then, writes wait until it is ejected",
        },
    };
    SLOW_WITH_SINGLE_ORIGIN = Excuse {
        name: "slow-with-single-origin",
        what: "an operation that reads a block of a clone, or waits behind one that does, if an origin has one replica",
        when: "in a seed with only one faulty node, once that origin was to have a single replica",
        reason: Reason::Guide {
            page: "operate/troubleshooting.md",
            quote: "Reads of blocks that the clone has not written are blocked.",
        },
    };
    SLOW_UNTIL_RECONNECT = Excuse {
        name: "slow-until-reconnect",
        what: "an operation that waits, in a volume of which a lasting partition left its client two replicas short",
        when: "for 5 s after that partition has healed, in which the client reconnects",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "| two replicas, temporarily | block until one is back online |",
        },
    };
    SLOW_SECOND_REPLICA = Excuse {
        name: "slow-second-replica",
        what: "an operation that waits while one node is faulty, and another one is slow to decompress one of its blocks",
        when: "for the duration of that decompression, if it ends before the operation does",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "I/O on an attached volume never waits for a single replica that is down, frozen, slow or partitioned",
        },
    };
    SLOW_WITH_ONE_FAULT = Excuse {
        name: "slow-with-one-fault",
        what: "an operation that takes 100 ms longer than the seed's latencies explain, with only one node at fault",
        when: "for 5 s after an attach or a growth",
        reason: Reason::Guide {
            page: "concepts/guarantees.md",
            quote: "The first I/O after an attach, or to space that a resize has just added, can wait a few seconds",
        },
    };
}

/// The excuses that one seed has used.
#[derive(Default)]
pub(super) struct Excused {
    /// How often each excuse was used. It is a `RefCell` because most checkers have only a shared reference to the
    /// world.
    counts: RefCell<BTreeMap<&'static str, u64>>,
    /// The blocks of the operations that have failed with `Damaged`, and were excused.
    pub(super) damaged: Vec<(VolumeId, Range<u64>)>,
}

impl Excused {
    /// Counts `excuse` if it `applies`, and returns `applies`.
    pub(super) fn by(&self, excuse: Excuse, applies: bool) -> bool {
        if applies {
            *self.counts.borrow_mut().entry(excuse.name).or_default() += 1;
        }
        applies
    }

    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.counts.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guide_quotes_the_reason_for_each_tolerated_outcome() {
        EXCUSES.iter().for_each(|it| it.reason.assert_quoted());
    }
}
