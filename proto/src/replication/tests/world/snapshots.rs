//! The leader's side of snapshots and of flattening, and the check that a snapshot never changes.

use super::*;
use crate::layout::Layout;
use crate::tasks::{Reply, Step, Task, TaskResponse};
use crate::units::ByteSize;

/// The value of the first blocks of each chunk of an origin. All others are zeroes.
pub(in crate::replication::tests) const ORIGIN_VALUE: u64 = u64::MAX;
const ORIGIN_DATA_BLOCKS: u32 = 4;

/// What the leader remembers.
#[derive(Default)]
pub(in crate::replication::tests) struct Leader {
    pub(in crate::replication::tests) answers: Vec<TaskResponse>,
    /// The step at which the last number was given out.
    asked_at: u64,
    /// For each snapshot, the steps between which it was taken.
    taken: BTreeMap<Layer, (u64, u64)>,
    /// What was read of each snapshot and block.
    seen: BTreeMap<(Layer, u64), u64>,
}

impl World {
    /// Gives the last holder a task with meta's views.
    pub(in crate::replication::tests) fn task(&mut self, step: Step) {
        let generation = self.meta.generation;
        let views = self.meta.lineage.views.clone();
        let task = Task {
            volume: VOLUME,
            generation,
            revision: Revision(0),
            views,
            step,
        };
        self.tell(self.holders.len() - 1, Event::Task(task, ByteSize(1 << 30)));
    }

    /// Gives out a number, and tells the holder to close the head.
    pub(in crate::replication::tests) fn close_head(&mut self, hold: Option<Duration>) {
        self.meta.lineage.views.last_number.0 += 1;
        self.step += 2;
        self.leader.asked_at = self.step - 1;
        self.task(Step::Close { hold });
    }

    /// The holder's last word about the last number.
    pub(in crate::replication::tests) fn reply(&self) -> Option<Reply> {
        let current = (self.meta.generation, self.meta.lineage.views.last_number);
        let answer = self
            .leader
            .answers
            .iter()
            .rfind(|answer| (answer.generation, answer.number) == current);
        answer.map(|answer| answer.reply)
    }

    /// Commits the snapshot if the holder is ready. The holder is not told.
    pub(in crate::replication::tests) fn commit(&mut self) -> Option<Layer> {
        let Some(Reply::Ready { cut, .. }) = self.reply() else {
            return None;
        };
        let views = &mut self.meta.lineage.views;
        let snapshot = views.table.head();
        views.table = views.table.snapshot(views.last_number, cut).ok()?;
        self.step += 2;
        self.leader
            .taken
            .insert(snapshot, (self.leader.asked_at, self.step - 1));
        Some(snapshot)
    }

    /// Deletes a snapshot. The holder is not told.
    pub(in crate::replication::tests) fn delete(&mut self, snapshot: Layer) {
        let table = &mut self.meta.lineage.views.table;
        *table = table.delete(snapshot).unwrap();
        self.leader.taken.remove(&snapshot);
    }

    pub(in crate::replication::tests) fn is_told(&self) -> bool {
        self.holders.last().unwrap().coordinator.applied_revision() == Some(self.meta.lineage.views.table.revision())
    }

    /// One step of the leader in a run under faults.
    pub(super) fn snapshot_step(&mut self) {
        match self.random.below(12) {
            0 => self.close_head(None),
            1 | 2 => self.task(Step::Close { hold: None }),
            3..8 => _ = self.commit(),
            8 => {
                if let Some(snapshot) = self.leader.taken.keys().nth(self.random.below(4) as usize) {
                    self.delete(*snapshot);
                }
            }
            _ => self.read_snapshots(),
        }
    }

    /// Reads each snapshot from each device that calls itself whole.
    pub(in crate::replication::tests) fn read_snapshots(&mut self) {
        for (snapshot, (from, until)) in &self.leader.taken {
            let cut = self.meta.lineage.views.table.view(*snapshot).unwrap().cut;
            for block in (0..24).map(|i| BlockRange::new(ChunkIndex(i / 8), i % 8, 1).unwrap()) {
                let group = Layout::fixed(GROUPS).group_of(block.chunk());
                let whole = self
                    .devices
                    .iter()
                    .filter(|device| device.whole.get(&group) >= Some(&cut));
                for value in whole.filter_map(|device| device.value(*snapshot, block)) {
                    let first = *self
                        .leader
                        .seen
                        .entry((*snapshot, block.volume_block(0)))
                        .or_insert(value);
                    assert_eq!(value, first, "{block} of snapshot {snapshot} has changed");
                    self.history.read(block.volume_block(0), value, *from, *until);
                    *self.results.entry("snapshot read").or_default() += 1;
                }
            }
        }
    }

    /// Answers with one block of data, or with all zeroes behind the data.
    pub(super) fn read_origin(&mut self, h: usize, read: OriginRead, range: BlockRange) {
        let bytes = content(ORIGIN_VALUE, 1);
        let content = Content::Data(crate::checksum::block_checksum(VOLUME, range.volume_block(0), &bytes));
        let blocks = Some(match range.start() < ORIGIN_DATA_BLOCKS {
            true => OriginBlocks::Read(ReadOutcome {
                blocks: vec![BlockState {
                    content,
                    version: Version::ZERO,
                }],
                bytes: vec![bytes],
            }),
            false => OriginBlocks::Zeroes(range.count()),
        });
        let blocks = blocks.filter(|_| self.meta.damaged_origin_block != Some(range.start()));
        self.holders[h]
            .coordinator
            .handle(self.now, Event::Origin { read, blocks });
    }
}
