//! Plans what a backup does with each block of a 64 GiB section of the volume: keep it, zero it, upload it, compare it
//! by hash, or renew it (upload it again, so that the old pack, the data object that holds it, can be deleted).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cairn_proto::limits::CHUNK_BYTES;

use super::Job;
use crate::fetch::Indexes;
use crate::format::map::{Map, Pack};
use crate::format::page::{BlockLocation, Page};
use crate::format::{FormatError, volume_block};
use crate::limits::{CHUNK_PACKS_RENEWED_AT, LONG_CHANGE_BLOCKS};
use crate::snapshot::{Piece, Scan, pieces};
use crate::{Catalog, Error, ErrorKind, Result};

/// The action that a backup takes for one range of blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Keep,
    Zero,
    Upload,
    /// Reads the blocks from the snapshot, and uploads those whose hashes differ from the hashes stored with the older
    /// backup.
    Compare,
    /// Uploads unchanged blocks again, so that the old data object that holds them can be deleted. A block that the
    /// cluster cannot read stays in its old object.
    Renew,
}

impl Action {
    pub(super) fn reads(self) -> bool {
        !matches!(self, Action::Keep | Action::Zero)
    }
}

/// The backup actions for all blocks of one chunk.
pub(super) struct Plan {
    pub(super) chunk: u32,
    pub(super) page: Page,
    pub(super) steps: Vec<(Piece, Action)>,
    /// For each block that is uploaded only if it differs from the older backup (`Action::Compare`), its hash in that
    /// backup, in block order. `None` if the stored hash is unreadable.
    pub(super) hashes: Vec<Option<u64>>,
}

/// Iterates over the chunks of one 64 GiB section of the volume that the backup may have to update, and produces a
/// `Plan` for each.
pub(super) struct Planner<'a> {
    job: Job<'a>,
    /// Iterator over the blocks changed since the snapshot of the previous backup. `None` means that any block may have
    /// changed.
    changes: Option<Scan<'a>>,
    allocated: Scan<'a>,
    damaged: BTreeSet<BlockLocation>,
    sparse: BTreeSet<BlockLocation>,
    visits_all_pages: bool,
    indexes: Indexes,
    /// Index of the first chunk that has not been planned yet.
    pub(super) cursor: u32,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        job: Job<'a>,
        catalog: &Catalog,
        map: &Map,
        changes: Option<Scan<'a>>,
        bytes: Range<u64>,
    ) -> Self {
        let damaged = map
            .packs
            .iter()
            .filter(|(_, pack)| catalog.damaged.contains_key(&pack.id()));
        let damaged: BTreeSet<BlockLocation> = damaged.map(|(place, _)| *place).collect();
        let sparse = sparse_packs(map);
        Planner {
            visits_all_pages: changes.is_none() || map.lost > 0 || !damaged.is_empty() || !sparse.is_empty(),
            cursor: (bytes.start / CHUNK_BYTES) as u32,
            allocated: Scan::new(job.source, None, bytes),
            indexes: Indexes::default(),
            job,
            changes,
            damaged,
            sparse,
        }
    }

    /// Returns the next chunk that the backup may have to update, or `None` at the end of the current 64 GiB section.
    pub(super) async fn peek(&mut self, map: &Map) -> Result<Option<u32>> {
        let scan = self.changes.as_mut().unwrap_or(&mut self.allocated);
        let listed = scan.first_from(u64::from(self.cursor) * CHUNK_BYTES).await?;
        let paged = map.pages.range(self.cursor..).next().filter(|_| self.visits_all_pages);
        let listed = listed.map(|offset| (offset / CHUNK_BYTES) as u32);
        Ok(listed.into_iter().chain(paged.map(|(chunk, _)| *chunk)).min())
    }

    /// Plans the backup of several chunks at once, so that many reads can be in flight even if each chunk needs few.
    /// Returns an empty list at the end of the current 64 GiB section.
    pub(super) async fn batch(&mut self, map: &Map) -> Result<Vec<Plan>> {
        let mut plans = Vec::new();
        let mut weight = 0;
        while weight < self.job.folder.store.tuning.batch_blocks.max(1)
            && let Some(chunk) = self.peek(map).await?
        {
            let plan = self.plan(map, chunk).await?;
            // Steps that read nothing also take memory.
            weight += plan.steps.len().div_ceil(16);
            for (piece, action) in &plan.steps {
                weight += if action.reads() { piece.blocks.len() } else { 0 };
            }
            plans.push(plan);
            self.cursor = chunk + 1;
        }
        Ok(plans)
    }

    async fn plan(&mut self, map: &Map, chunk: u32) -> Result<Plan> {
        let mut changed = None;
        let mut allocated = None;
        if let Some(changes) = &mut self.changes {
            changed = Some(changes.blocks(chunk).await?);
        }
        if changed
            .as_ref()
            .is_none_or(|list| list.iter().any(|blocks| blocks.len() >= LONG_CHANGE_BLOCKS))
        {
            allocated = Some(self.allocated.blocks(chunk).await?);
        }
        let page = map.page(chunk).map_err(inconsistent_map)?;
        let crowded = crowded_packs(&page);
        let mut steps = Vec::new();
        let mut compared = BTreeMap::new();
        for piece in pieces(&page, changed.as_deref(), allocated.as_deref()) {
            let action = self.action(&piece, &crowded);
            if action == Action::Compare {
                compared.insert(
                    piece.location,
                    *map.packs
                        .get(&piece.location)
                        .ok_or_else(|| inconsistent_map(FormatError::Missing))?,
                );
            }
            steps.push((piece, action));
        }
        let packs = compared.values().copied().collect();
        self.indexes.load(self.job.folder, chunk, packs).await?;
        let mut hashes = Vec::new();
        for (piece, _) in steps.iter().filter(|(_, action)| *action == Action::Compare) {
            let pack = &compared[&piece.location];
            let folder = self.job.folder;
            let index = self.indexes.of(pack);
            let index = index
                .inspect_err(|error| folder.store.note_damage(folder.series, pack.id(), *error))
                .ok();
            hashes.extend(
                piece
                    .blocks
                    .clone()
                    .map(|block| index?.hash_of(volume_block(chunk, block))),
            );
        }
        Ok(Plan {
            chunk,
            page,
            steps,
            hashes,
        })
    }

    fn action(&self, piece: &Piece, crowded: &BTreeSet<BlockLocation>) -> Action {
        let is_renewed = self.sparse.contains(&piece.location) || crowded.contains(&piece.location);
        match piece.is_changed {
            true if !piece.is_allocated => Action::Zero,
            _ if piece.location == BlockLocation::LOST || self.damaged.contains(&piece.location) => Action::Upload,
            true if self.changes.is_none() && piece.location.is_pack() && !is_renewed => Action::Compare,
            true => Action::Upload,
            false if is_renewed => Action::Renew,
            false => Action::Keep,
        }
    }
}

/// Returns whether data objects that hold `stored` blocks, of which the backup still references `live`, are less than
/// half used and so worth compacting.
pub(super) fn is_sparse(stored: u64, live: u64) -> bool {
    stored > 2 * live
}

/// Selects the data objects in `map` to compact: their live blocks are uploaded again, so that the objects can be
/// deleted. Takes the emptiest first, until the backup's data objects would be at least half used overall.
fn sparse_packs(map: &Map) -> BTreeSet<BlockLocation> {
    let (mut stored, live) = map.stored_and_live();
    let mut packs: Vec<(&BlockLocation, &Pack)> = map.packs.iter().collect();
    packs.sort_by(|(_, a), (_, b)| (a.live * b.blocks).cmp(&(b.live * a.blocks)));
    let mut renewed = BTreeSet::new();
    for (place, pack) in packs {
        if is_sparse(stored, live) {
            stored -= u64::from(pack.blocks - pack.live);
            renewed.insert(*place);
        }
    }
    renewed
}

/// Selects data objects to consolidate, to limit the fragmentation of one chunk. If its blocks are spread over too many
/// objects, returns the half of these that hold the fewest of its blocks; the backup uploads those blocks again.
fn crowded_packs(page: &Page) -> BTreeSet<BlockLocation> {
    let mut packs: Vec<(BlockLocation, u32)> = page.counts().into_iter().filter(|(place, _)| place.is_pack()).collect();
    if packs.len() < CHUNK_PACKS_RENEWED_AT {
        return BTreeSet::new();
    }
    packs.sort_by_key(|(_, blocks)| *blocks);
    packs[..packs.len() / 2].iter().map(|(place, _)| *place).collect()
}

/// Builds the error for a backup's block map that decrypts correctly but is internally inconsistent.
pub(super) fn inconsistent_map(error: FormatError) -> Error {
    Error::new(
        ErrorKind::Damaged,
        format!("a block map of the last backup is inconsistent: {error}"),
    )
    .hint("Back up with `--full`.")
}
