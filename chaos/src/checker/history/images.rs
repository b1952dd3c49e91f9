//! Consistency checks for snapshots, clones, rollbacks and changed-block lists.
//!
//! An *image* is the content of one snapshot, as returned by all reads of it. In a block's history, taking a snapshot
//! counts as a read, and a rollback or the creation of a clone counts as a write of the image. For snapshots that were
//! requested together, there must be a single instant at which all their blocks were read.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_proto::time::Time;

use super::{History, Op, OpKind, OpNumber, Violation};
use crate::checker::linear::{self, BlockContent, BlockOp, Effect, Instant, Sectors, Verdict};
use crate::checker::pattern::{Content, SECTORS_PER_BLOCK, ZEROES, writer_in};

pub(crate) const ONE_INSTANT: &str = "a snapshot shows one instant";
const NEVER_CHANGES: &str = "a snapshot never changes";
const CHANGES: &str = "a list of changes has what has changed";

type Blocks = BTreeMap<(VolumeId, u64), Vec<BlockOp>>;

/// Identifies an image, the checker's record of one snapshot's content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ImageId(usize);

/// The instant at which a snapshot, rollback or clone was requested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Asked(Instant);

struct Image {
    volume: VolumeId,
    asked: Asked,
    answered: (Instant, Time),
    size_blocks: u64,
    /// The blocks that any write may have reached before the response.
    written: BTreeSet<u64>,
    seen: BTreeMap<u64, BlockContent>,
}

impl Image {
    /// Returns the content of `block`, or `None` if it may have data and was never read.
    fn content(&self, block: u64) -> Option<BlockContent> {
        let is_empty = block >= self.size_blocks || !self.written.contains(&block);
        self.seen
            .get(&block)
            .copied()
            .or(is_empty.then_some([ZEROES; SECTORS_PER_BLOCK]))
    }
}

/// A rollback or clone, which sets a volume's content to that of a snapshot.
struct Restore {
    volume: VolumeId,
    image: ImageId,
    asked: Asked,
    answered: Instant,
    /// The volume's generation when the rollback or clone was requested. No write of this generation or an older one
    /// may take effect afterwards.
    ends: Generation,
}

/// One extent of a changed-block list between two snapshots.
struct Listed {
    from: ImageId,
    to: ImageId,
    blocks: Range<u64>,
    has_changed: bool,
}

#[derive(Default)]
pub(super) struct Images {
    all: Vec<Image>,
    restores: Vec<Restore>,
    lists: Vec<Listed>,
}

impl History {
    /// Records a request for snapshots, a rollback or a clone.
    pub fn ask(&mut self) -> Asked {
        Asked(self.tick())
    }

    /// Records that a requested snapshot now exists.
    pub fn taken(&mut self, now: Time, asked: Asked, volume: VolumeId, size_blocks: u64) -> ImageId {
        let answered = (self.tick(), now);
        let written = self.written(volume);
        let seen = BTreeMap::new();
        self.images.all.push(Image {
            volume,
            asked,
            answered,
            size_blocks,
            written,
            seen,
        });
        ImageId(self.images.all.len() - 1)
    }

    /// Records that an image now ends at block `end`, after a recovery has lost a growth. That is allowed only if the
    /// rest was empty, so the blocks there that nobody has read count as zeroes.
    pub fn truncated(&mut self, id: ImageId, end: u64) {
        let image = &mut self.images.all[id.0];
        image.size_blocks = image.size_blocks.min(end);
    }

    /// Records that a volume was rolled back to an image, or cloned from it. `ends` is the volume's generation at the
    /// request.
    pub fn restored(&mut self, asked: Asked, volume: VolumeId, image: ImageId, ends: Generation) {
        let answered = self.tick();
        self.images.restores.push(Restore {
            volume,
            image,
            asked,
            answered,
            ends,
        });
    }

    /// Records a snapshot read of whole blocks, starting at `first`. Fails if an earlier read returned different data.
    pub fn saw(&mut self, now: Time, id: ImageId, first: u64, bytes: &[u8]) -> Result<(), Violation> {
        let line = self.line_of(self.images.all[id.0].volume);
        for (block, bytes) in (first..).zip(bytes.as_chunks::<BLOCK_BYTES>().0.iter()) {
            let mut content = [ZEROES; SECTORS_PER_BLOCK];
            for (at, sector) in bytes.as_chunks::<SECTOR_BYTES>().0.iter().enumerate() {
                content[at] = writer_in(&line, block * SECTORS_PER_BLOCK as u64 + at as u64, sector)
                    .map_err(|words| self.broken("reads return what was written", now, (line[0], block), &words))?;
            }
            let before = *self.images.all[id.0].seen.entry(block).or_insert(content);
            if before != content {
                let words = format!("{id:?} had {before:?}, and now has {content:?}");
                return Err(self.broken(NEVER_CHANGES, now, (line[0], block), &words));
            }
        }
        Ok(())
    }

    /// Records whether a changed-block list reports `blocks` as changed between a snapshot and its descendant.
    pub fn listed(&mut self, (from, to): (ImageId, ImageId), blocks: Range<u64>, has_changed: bool) {
        self.images.lists.push(Listed {
            from,
            to,
            blocks,
            has_changed,
        });
    }

    /// Returns the blocks of the image that were read.
    pub fn seen(&self, id: ImageId) -> &BTreeMap<u64, BlockContent> {
        &self.images.all[id.0].seen
    }

    /// Whether all blocks of the image that may have data were read.
    pub fn is_known(&self, id: ImageId) -> bool {
        let image = &self.images.all[id.0];
        image.written.iter().all(|block| image.content(*block).is_some())
    }

    /// The writes that an image contains, and that were still pending when the snapshot was taken.
    pub fn open_writes_of(&self, id: ImageId) -> impl Iterator<Item = &Op> {
        let image = &self.images.all[id.0];
        let writers = image.seen.values().flatten().filter(|writer| **writer > self.settled);
        writers
            .map(|writer| self.op(*writer))
            .filter(|op| op.ended.as_ref().is_none_or(|(at, ..)| *at > image.answered.0))
    }

    /// The blocks that writes have touched so far, in the volume and in those that it descends from.
    pub fn written(&self, volume: VolumeId) -> BTreeSet<u64> {
        let line = self.line_of(volume);
        let writes = self
            .ops
            .iter()
            .filter(|op| op.kind == OpKind::Write && line.contains(&op.volume));
        writes.flat_map(Op::blocks).collect()
    }

    /// Whether a rollback may have undone the operation.
    pub fn may_be_undone(&self, op: &Op) -> bool {
        self.restores_of(op.volume)
            .any(|restore| restore.answered > op.called.0)
    }

    /// Whether `content` may be what `volume` contains now, because it was written to it or inherited from a snapshot.
    pub fn volume_may_contain(&self, volume: VolumeId, content: &Content) -> bool {
        self.may_have_contained(volume, Instant::MAX..Instant::MAX, content)
    }

    /// Whether `content` may be part of a snapshot.
    pub fn image_may_contain(&self, id: ImageId, content: &Content) -> bool {
        let image = &self.images.all[id.0];
        self.may_have_contained(image.volume, image.asked.0..image.answered.0, content)
    }

    /// Whether `content` may be part of any snapshot of `volume`, including the deleted ones.
    pub fn any_image_may_contain(&self, volume: VolumeId, content: &Content) -> bool {
        let mut images = self.images.all.iter().enumerate();
        images.any(|(id, image)| image.volume == volume && self.image_may_contain(ImageId(id), content))
    }

    /// Whether `volume` may have contained `content` at some instant of `window`.
    fn may_have_contained(&self, volume: VolumeId, window: Range<Instant>, content: &Content) -> bool {
        let survives = |began: Instant, ended: Instant| {
            // Zeroes don't identify their writer, so the content may be the result of a later zeroing.
            let mut later = self.overwrites_within(volume, content.block, ended..window.start);
            began < window.end && later.all(|op| op.kind == OpKind::Zero && content.is_zero_in(op.sector, op.sectors))
        };
        let is_written = |writer: &OpNumber| {
            let (began, ended) = self.span_of(*writer);
            survives(began, ended)
        };
        let is_inherited = |restore: &Restore| {
            survives(restore.asked.0, restore.answered)
                && self.images.all[restore.image.0].answered.0 < window.end
                && self.image_may_contain(restore.image, content)
        };
        (content.volume == volume && content.writers.iter().any(is_written))
            || self.restores_of(volume).any(is_inherited)
    }

    /// Whether the volume is a clone, or was rolled back.
    pub fn was_restored(&self, volume: VolumeId) -> bool {
        self.restores_of(volume).next().is_some()
    }

    /// Returns the volume, followed by the chain of its origins.
    pub fn line_of(&self, volume: VolumeId) -> Vec<VolumeId> {
        let origin = |clone: &VolumeId| {
            let first = self.restores_of(*clone).next()?;
            Some(self.images.all[first.image.0].volume).filter(|origin| origin != clone)
        };
        std::iter::successors(Some(volume), origin).collect()
    }

    fn restores_of(&self, volume: VolumeId) -> impl Iterator<Item = &Restore> {
        self.images
            .restores
            .iter()
            .filter(move |restore| restore.volume == volume)
    }

    pub(super) fn blocks_of_images(&self) -> impl Iterator<Item = (VolumeId, u64)> {
        self.images
            .all
            .iter()
            .flat_map(|image| image.seen.keys().map(|block| (image.volume, *block)))
    }

    /// Adds rollbacks and clones to the block histories. A block can't be checked if its restored content is unknown,
    /// because nobody read it from the snapshot. Drops such blocks, and returns their number.
    pub(super) fn add_restores(&self, blocks: &mut Blocks) -> usize {
        let before = blocks.len();
        blocks.retain(|(volume, block), ops| {
            self.restores_of(*volume).all(|restore| {
                let content = self.images.all[restore.image.0].content(*block);
                ops.extend(content.map(|content| BlockOp {
                    since: restore.ends.get() + 1,
                    ..between(restore.asked.0, restore.answered, Effect::Restore(content))
                }));
                content.is_some()
            })
        });
        before - blocks.len()
    }

    /// Checks all snapshots against the block histories, which must already be known to be linearizable. Returns the
    /// number of blocks that could not be decided.
    ///
    /// For each snapshot request, the check searches for one instant that fits all blocks, starting with the earliest
    /// possible one. If a block's history rules an instant out, the search moves on to that block's next event, because
    /// the block can't distinguish the instants between two of its events.
    pub(super) fn check_images(&self, blocks: &Blocks) -> Result<usize, Violation> {
        let mut instants = BTreeMap::new();
        for image in &self.images.all {
            let newest = image
                .seen
                .values()
                .flatten()
                .max()
                .filter(|writer| **writer > self.settled);
            let earliest = newest
                .map_or(0, |writer| self.op(*writer).called.0)
                .min(image.answered.0);
            let instant = instants.entry(image.asked).or_insert(image.asked.0);
            *instant = earliest.max(*instant);
        }
        let mut passed = BTreeMap::new();
        let mut undecided = BTreeSet::<&(VolumeId, u64)>::new();
        loop {
            let before = instants.clone();
            for (place, ops) in blocks {
                let gaps = |instants: &BTreeMap<Asked, Instant>| -> Vec<Option<Instant>> {
                    self.images_of(*place)
                        .map(|(image, _)| next_event(ops, instants[&image.asked]))
                        .collect()
                };
                if gaps(&instants) != *passed.entry(place).or_insert_with(Vec::new) {
                    undecided.extend((!self.fit(*place, ops, &mut instants)?).then_some(place));
                    passed.insert(place, gaps(&instants));
                }
            }
            if instants == before {
                self.images
                    .lists
                    .iter()
                    .try_for_each(|listed| self.check_list(listed))?;
                return Ok(undecided.len());
            }
        }
    }

    /// Iterates over the snapshots in which the content of a block is known. Each comes with a read that returns this
    /// content, which represents the snapshot in the block's history.
    fn images_of(&self, (volume, block): (VolumeId, u64)) -> impl Iterator<Item = (&Image, Effect)> {
        let images = self.images.all.iter().filter(move |image| image.volume == volume);
        images.filter_map(move |image| {
            Some((
                image,
                Effect::Read {
                    sectors: Sectors::MAX,
                    seen: image.content(block)?,
                },
            ))
        })
    }

    /// Advances the snapshot instants until the block's history allows each of them. Returns false if the history has
    /// too many concurrent operations to decide.
    fn fit(
        &self,
        place: (VolumeId, u64),
        ops: &[BlockOp],
        instants: &mut BTreeMap<Asked, Instant>,
    ) -> Result<bool, Violation> {
        let at = |instant, read| between(instant, instant, read);
        let all = self
            .images_of(place)
            .map(|(image, read)| at(instants[&image.asked], read));
        if check_with(ops, all) == Verdict::Linearizable {
            return Ok(true);
        }
        let mut last = Time::ZERO;
        for (image, read) in self.images_of(place) {
            last = image.answered.1;
            while let Verdict::Violated(_) = check_with(ops, [at(instants[&image.asked], read)]) {
                let Some(next) = next_event(ops, instants[&image.asked]).filter(|next| *next < image.answered.0) else {
                    let words = format!("no instant fits all blocks of what was asked for at #{}", image.asked.0);
                    return Err(self.broken(ONE_INSTANT, last, place, &words));
                };
                instants.insert(image.asked, next);
            }
        }
        match check_with(
            ops,
            self.images_of(place)
                .map(|(image, read)| between(image.asked.0, image.answered.0, read)),
        ) {
            Verdict::Violated(_) => Err(self.broken(ONE_INSTANT, last, place, "its snapshots contradict each other")),
            verdict => Ok(verdict == Verdict::Linearizable),
        }
    }

    /// Checks that a list has every block that differs, and no block that was not written between the two snapshots.
    fn check_list(&self, listed: &Listed) -> Result<(), Violation> {
        let from = &self.images.all[listed.from.0];
        let to = &self.images.all[listed.to.0];
        let wrong = if listed.has_changed {
            let is_between =
                |op: &&Op| op.called.0 < to.answered.0 && op.done().is_none_or(|(at, _)| at > from.asked.0);
            let may_write_back = |op: &Op| op.kind == OpKind::Read && self.writing_back.contains(&op.session);
            let is_write = |op: &&Op| {
                op.volume == to.volume && (matches!(op.kind, OpKind::Write | OpKind::Zero) || may_write_back(op))
            };
            let writes: Vec<Range<u64>> = self
                .ops
                .iter()
                .filter(is_write)
                .filter(is_between)
                .map(Op::blocks)
                .collect();
            let behind = |block: &u64| writes.iter().find(|write| write.contains(block)).map(|write| write.end);
            std::iter::successors(Some(listed.blocks.start), behind)
                .last()
                .filter(|block| *block < listed.blocks.end)
        } else {
            let differs = |block: &u64| {
                from.content(*block)
                    .zip(to.content(*block))
                    .is_some_and(|(old, new)| old != new)
            };
            to.written.range(listed.blocks.clone()).copied().find(differs)
        };
        wrong.map_or(Ok(()), |block| {
            let words = format!(
                "from {:?} to {:?} it is listed as changed: {}",
                listed.from, listed.to, listed.has_changed
            );
            Err(self.broken(CHANGES, to.answered.1, (to.volume, block), &words))
        })
    }

    fn broken(&self, promise: &'static str, at: Time, (volume, block): (VolumeId, u64), words: &str) -> Violation {
        let message = format!("volume {volume} block {block}: {words}");
        Violation {
            promise,
            message,
            at,
            story: self.story(volume, block),
        }
    }

    pub(super) fn story_of_images(&self, volume: VolumeId, block: u64) -> impl Iterator<Item = String> {
        let images = self
            .images
            .all
            .iter()
            .enumerate()
            .filter(move |(_, image)| image.volume == volume);
        let images = images.map(move |(id, image)| {
            let asked = image.asked.0;
            let (answered, time) = image.answered;
            let content = image.content(block);
            format!(
                "{:?} asked #{asked}, taken #{answered} {time:?}, has {content:?}",
                ImageId(id)
            )
        });
        images.chain(self.restores_of(volume).map(
            move |Restore {
                      image, asked, answered, ..
                  }| {
                let content = self.images.all[image.0].content(block);
                format!(
                    "restore of {image:?} asked #{}, done #{answered}, with {content:?}",
                    asked.0
                )
            },
        ))
    }
}

/// Returns a synthetic operation for a snapshot, rollback or clone. It belongs to no attachment.
fn between(called: Instant, answered: Instant, effect: Effect) -> BlockOp {
    BlockOp {
        op: 0,
        effect,
        called,
        answered: Some(answered),
        closes: None,
        generation: 0,
        since: 0,
    }
}

/// Checks the history `ops` together with the additional `reads`. A timestamp in `reads` means "just after the event
/// with that timestamp", so all timestamps are doubled to leave room in between.
fn check_with(ops: &[BlockOp], reads: impl IntoIterator<Item = BlockOp>) -> Verdict {
    let spread = |op: BlockOp, after: Instant| {
        let at = |instant: Instant| 2 * instant + after;
        BlockOp {
            called: at(op.called),
            answered: op.answered.map(at),
            closes: op.closes.map(at),
            ..op
        }
    };
    let all = ops
        .iter()
        .map(|op| spread(*op, 0))
        .chain(reads.into_iter().map(|read| spread(read, 1)));
    linear::check(&all.collect::<Vec<_>>())
}

fn next_event(ops: &[BlockOp], after: Instant) -> Option<Instant> {
    ops.iter()
        .flat_map(|op| [Some(op.called), op.answered, op.closes])
        .flatten()
        .filter(|at| *at > after)
        .min()
}
