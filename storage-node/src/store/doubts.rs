//! What a device knows about the writes that it may have lost (rules FD1 to FD3). See "Doubts" in DESIGN.md.

use std::collections::BTreeMap;

use cairn_proto::doubt::{Doubt, Doubts};
use cairn_proto::ids::{CommitSeq, GroupId, Version};
use cairn_proto::limits::DOUBTS_MAX;
use cairn_proto::message::ReplicaRole;
use cairn_proto::units::BlockRange;
use cairn_proto::views::ViewTable;

/// The durable state of the check, by the metadata servers, of whether a device has lost commits (rule FD2).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommitCheck {
    /// The lowest commit with which the device has started since it was last checked, or `None` if it has been checked
    /// since it started. The node reports no higher commit meanwhile, so that new commits can't hide a loss.
    pub unverified_since: Option<CommitSeq>,
    /// Whether the device has marked its replicas after a loss that the metadata servers have yet to record.
    pub has_unreported_loss: bool,
    /// Whether the device has lost commits at any time since it was formatted.
    pub has_ever_lost: bool,
}

/// A change to the doubts of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DoubtChange {
    /// Marks one replica as having lost commits.
    Mark(GroupId),
    /// Forgets the doubts about a replica, if they were recorded at this commit.
    Settle(GroupId, CommitSeq),
    /// Marks all replicas, because the device has lost the commits after this one.
    MarkAll(CommitSeq),
    /// Ends the check, if it is still in the state that the metadata servers have seen.
    Verify {
        /// The commit that the node has registered.
        commit: CommitSeq,
        /// Whether that registration has confirmed a loss.
        has_reported_loss: bool,
    },
}

/// The unsettled doubts about the replicas of a device, and the state of its check. Only commits change it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DoubtTable {
    check: CommitCheck,
    /// No entry is empty.
    by_group: BTreeMap<GroupId, Doubts>,
    /// Number of writes in `by_group`. Cached because the free-space check of every write needs it.
    writes: usize,
}

impl DoubtTable {
    /// Returns the state of the device's check.
    pub fn check(&self) -> CommitCheck {
        self.check
    }

    /// Returns the doubts about the replica of `group`, if there are any.
    pub fn get(&self, group: GroupId) -> Option<&Doubts> {
        self.by_group.get(&group)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&GroupId, &Doubts)> {
        self.by_group.iter()
    }

    /// Returns the number of writes in doubt on the device.
    pub(crate) fn writes(&self) -> usize {
        self.writes
    }

    /// Records that the device has started with the commit `recovered`.
    pub fn record_start(&mut self, recovered: CommitSeq) {
        let since = self.check.unverified_since.get_or_insert(recovered);
        *since = recovered.min(*since);
    }

    /// Records that `commit` creates a replica. If it is in sync from the start, the device may have had it before, and
    /// lost it with other commits.
    pub fn record_creation(&mut self, commit: CommitSeq, group: GroupId, role: u8) {
        if self.check.has_ever_lost && role == ReplicaRole::InSync as u8 {
            self.mark(commit, group);
        }
    }

    /// Forgets the doubts about the replica of `group`.
    pub fn remove(&mut self, group: GroupId) {
        self.writes -= self.by_group.remove(&group).map_or(0, |doubts| doubts.writes.len());
    }

    /// Applies a change that is part of `commit`. `replicas` has the device's replicas.
    pub fn apply<T>(&mut self, commit: CommitSeq, change: DoubtChange, replicas: &BTreeMap<GroupId, T>) {
        match change {
            DoubtChange::Mark(group) if replicas.contains_key(&group) => self.mark(commit, group),
            DoubtChange::Mark(_) => {}
            DoubtChange::Settle(group, recorded_at) => {
                if self.get(group).is_some_and(|doubts| doubts.recorded_at == recorded_at) {
                    self.remove(group);
                }
            }
            DoubtChange::MarkAll(kept) => {
                replicas.keys().for_each(|group| self.mark(commit, *group));
                self.record_start(kept);
                self.check.has_unreported_loss = true;
                self.check.has_ever_lost = true;
            }
            DoubtChange::Verify {
                commit,
                has_reported_loss,
            } => {
                let check = &mut self.check;
                if (check.unverified_since, check.has_unreported_loss) == (Some(commit), has_reported_loss) {
                    (check.unverified_since, check.has_unreported_loss) = (None, false);
                }
            }
        }
    }

    fn mark(&mut self, commit: CommitSeq, group: GroupId) {
        let doubts = self.by_group.entry(group).or_default();
        doubts.recorded_at = commit;
        doubts.has_lost_commits = true;
    }

    /// Adds writes in doubt, as of `commit`. `views` is the table of the group's volume.
    pub(crate) fn add_writes(&mut self, commit: CommitSeq, group: GroupId, writes: &[Doubt], views: &ViewTable) {
        let doubts = self.by_group.entry(group).or_default();
        self.writes -= doubts.writes.len();
        doubts.recorded_at = commit;
        doubts.writes.extend(writes);
        if doubts.writes.len() > DOUBTS_MAX {
            let versions = doubts.writes.iter().map(|write| write.version);
            doubts.merged_from = versions.chain(doubts.merged_from).min();
            doubts.writes = coalesce(&doubts.writes, views);
        }
        if doubts.writes.len() > DOUBTS_MAX {
            doubts.writes.truncate(DOUBTS_MAX);
            doubts.has_lost_commits = true;
        }
        self.writes += doubts.writes.len();
    }

    /// Restores an entry of a checkpoint. Returns `false` if it is invalid there.
    pub(crate) fn restore(&mut self, entry: DoubtEntry) -> bool {
        match entry {
            DoubtEntry::Check(check) => std::mem::replace(&mut self.check, check) == CommitCheck::default(),
            DoubtEntry::Replica(group, doubts) => self.by_group.insert(group, doubts).is_none(),
            DoubtEntry::Write(group, write) => {
                let Some(doubts) = self.by_group.get_mut(&group) else {
                    return false;
                };
                doubts.writes.push(write);
                self.writes += 1;
                doubts.writes.len() <= DOUBTS_MAX
            }
        }
    }
}

/// A part of a [`DoubtTable`] in the root of a checkpoint.
#[derive(Clone, Debug)]
pub(crate) enum DoubtEntry {
    Check(CommitCheck),
    /// The doubts about a replica, without their writes, which follow.
    Replica(GroupId, Doubts),
    Write(GroupId, Doubt),
}

/// Replaces the writes to each chunk of each view with one that covers them and has their highest version. That doubts
/// more blocks, but unlike a mark it never makes a group wait for an operator after mere power cuts.
fn coalesce(writes: &[Doubt], views: &ViewTable) -> Vec<Doubt> {
    let mut covering = BTreeMap::new();
    for write in writes {
        let key = (write.range.chunk(), views.view_of_version(write.version));
        let (start, end, version) = covering.entry(key).or_insert((u32::MAX, 0, Version::ZERO));
        *start = write.range.start().min(*start);
        *end = write.range.end().max(*end);
        *version = write.version.max(*version);
    }
    let writes = covering.into_iter().map(|((chunk, _), (start, end, version))| Doubt {
        range: BlockRange::new(chunk, start, end - start).expect("it spans ranges of one chunk"),
        version,
    });
    writes.collect()
}
