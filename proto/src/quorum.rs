//! How many copies of a group each step of the protocol needs.

/// What a volume says about the copies of its groups, and the quorums that follow from it for an in-sync set of some
/// size.
///
/// Any [`seal`](Self::seal) members and any [`write`](Self::write) members of one in-sync set have a member in common.
/// So have any `seal` members and any [`confirm`](Self::confirm) members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorums {
    /// `W`: copies that a write needs to be acknowledged.
    pub write_quorum: u8,
    /// Whether writes go on with a single in-sync replica.
    pub allow_single_replica: bool,
}

impl Quorums {
    /// `S(I)`: how many members must be sealed for the attachment of the group to be complete (rule 6).
    pub fn seal(self, in_sync: usize) -> usize {
        (in_sync + 1).saturating_sub(self.w()).max(1)
    }

    /// `C(I)`: how many members must confirm a read (rule 17).
    pub fn confirm(self, in_sync: usize) -> usize {
        self.w().min(in_sync)
    }

    /// `q(I)`: how many members must have a write durably before it is acknowledged (rule 12).
    pub fn write(self, in_sync: usize) -> usize {
        match self.allow_single_replica {
            true => self.w().min(in_sync).max(1),
            false => self.w(),
        }
    }

    /// On how many members of a proposed in-sync set everything acknowledged must be known to be durable (rule 19).
    pub fn propose(self, in_sync: usize) -> usize {
        self.w().min(in_sync)
    }

    /// How few members an ejection may leave in sync (rule 20).
    pub fn in_sync_min(self) -> usize {
        match self.allow_single_replica {
            true => 1,
            false => self.w(),
        }
    }

    fn w(self) -> usize {
        self.write_quorum.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_members_meet_whoever_has_a_write_or_confirms_a_read() {
        for write_quorum in 1..=5 {
            for allow_single_replica in [false, true] {
                let quorums = Quorums {
                    write_quorum,
                    allow_single_replica,
                };
                for in_sync in quorums.in_sync_min()..=7 {
                    let (seal, write) = (quorums.seal(in_sync), quorums.write(in_sync));
                    assert!(write <= in_sync && seal + write > in_sync, "{quorums:?}, {in_sync}");
                    assert!(seal + quorums.confirm(in_sync) > in_sync, "{quorums:?}, {in_sync}");
                }
            }
        }
    }
}
