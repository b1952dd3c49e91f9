//! Quorum sizes: the number of a group's replicas that each step of the protocol needs.

/// A volume's quorum settings, from which the quorum sizes for a given number of in-sync replicas are derived.
///
/// Within one in-sync set, any quorum for fencing an old writer ([`seal`](Self::seal)) intersects any
/// [`write`](Self::write) quorum, and any quorum that validates a read, as given by [`confirm`](Self::confirm).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorums {
    /// `W`: number of replicas that must have a write before it is acknowledged.
    pub write_quorum: u8,
    /// Whether writes may continue with a single in-sync replica.
    pub allow_single_replica: bool,
    /// The range of the write quorum while it changes. `write_quorum` is then the quorum that earlier writes are known
    /// to have, as far as their group has that many members.
    pub change: Option<QuorumChange>,
}

/// The bounds of a write quorum that is being changed. Between them, the quorum is the size of the in-sync set (rule
/// RC2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuorumChange {
    /// The smallest in-sync set that may acknowledge writes.
    pub lowest: u8,
    /// The number of members that acknowledge a write if the in-sync set has that many.
    pub highest: u8,
}

impl Quorums {
    /// Returns these quorums during a change to the write quorum `target`, in which a group may acknowledge writes
    /// with as few as `lowest` members. That exceeds `write_quorum` after a metadata recovery that has cancelled a
    /// lowering (rule RC4).
    #[must_use]
    pub fn changing(self, lowest: u8, target: u8) -> Quorums {
        let highest = self.write_quorum.max(target).max(lowest);
        Quorums {
            change: (lowest.min(self.write_quorum) != highest).then_some(QuorumChange { lowest, highest }),
            ..self
        }
    }

    /// Returns how many of a group's `in_sync` replicas must have recorded a new writer's fencing token before it may
    /// use the group. The remaining replicas are then too few to acknowledge a write of an earlier writer (`S(I)`, rule
    /// 6). A group needs more after an accepted loss, so use its own
    /// [`seal_quorum`](crate::replication::GroupConfig::seal_quorum).
    pub fn seal(self, in_sync: usize) -> usize {
        (in_sync + 1).saturating_sub(self.write_quorum.into()).max(1)
    }

    /// Returns how many of a group's `in_sync` replicas must confirm that no other client has taken over the volume
    /// before a read is returned (`C(I)`, rule 17).
    pub fn confirm(self, in_sync: usize) -> usize {
        self.w().min(in_sync)
    }

    /// Returns how many of a group's `in_sync` members must have a write durably before it is acknowledged (`q(I)`,
    /// rule 12).
    pub fn write(self, in_sync: usize) -> usize {
        self.w().min(in_sync).max(self.in_sync_min())
    }

    /// Returns how many members of a proposed in-sync set of size `in_sync` must be known to hold every acknowledged
    /// write durably, before the membership change may be sent to the metadata service (rule 19).
    pub fn propose(self, in_sync: usize) -> usize {
        self.w().min(in_sync)
    }

    /// Minimum number of in-sync members that must remain after an ejection (rule 20).
    pub fn in_sync_min(self) -> usize {
        match self.allow_single_replica {
            true => 1,
            false => self.change.map_or(self.write_quorum, |it| it.lowest).into(),
        }
    }

    fn w(self) -> usize {
        self.change.map_or(self.write_quorum, |it| it.highest).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seal_quorum_intersects_write_and_read_quorums() {
        for write_quorum in 1..=5 {
            for allow_single_replica in [false, true] {
                let quorums = Quorums {
                    write_quorum,
                    allow_single_replica,
                    change: None,
                };
                for in_sync in quorums.in_sync_min()..=7 {
                    let seal = quorums.seal(in_sync);
                    let write = quorums.write(in_sync);
                    assert!(write <= in_sync && seal + write > in_sync, "{quorums:?}, {in_sync}");
                    assert!(seal + quorums.confirm(in_sync) > in_sync, "{quorums:?}, {in_sync}");
                }
            }
        }
    }

    #[test]
    fn write_quorum_follows_in_sync_count_within_bounds_during_a_quorum_change() {
        let guaranteed = Quorums {
            write_quorum: 3,
            allow_single_replica: false,
            change: None,
        };
        let quorums = guaranteed.changing(2, 3);
        assert_eq!([1, 2, 3, 4].map(|in_sync| quorums.write(in_sync)), [2, 2, 3, 3]);
        assert_eq!([2, 3, 4, 5].map(|in_sync| quorums.seal(in_sync)), [1, 1, 2, 3]);
        assert_eq!(guaranteed.changing(3, 3), guaranteed);
    }

    #[test]
    fn write_quorum_never_drops_below_its_lower_bound_during_a_quorum_change() {
        let guaranteed = Quorums {
            write_quorum: 2,
            allow_single_replica: false,
            change: None,
        };
        for target in [1, 3] {
            let quorums = guaranteed.changing(3, target);
            assert_eq!((quorums.write(3), quorums.in_sync_min(), quorums.seal(3)), (3, 3, 2));
        }
    }
}
