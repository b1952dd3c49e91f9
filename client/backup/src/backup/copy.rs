//! The data path of a backup: reads blocks from the snapshot, collects them into packs (data objects), and uploads
//! these along with the changed maps, which record the pack of each block.

use std::time::Duration;

use bytes::Bytes;
use cairn_proto::limits::{BLOCK_BYTES, CHUNK_BYTES};
use cairn_proto::planted::Planted;

use super::plan::{Action, Plan, Planner, inconsistent_map, is_sparse};
use super::{Draft, Job};
use crate::format::byte_range;
use crate::format::map::{Map, Pack};
use crate::format::names::Item;
use crate::format::pack::PackWriter;
use crate::format::page::{BlockLocation, Page};
use crate::limits::{SECTION_CHUNKS, STORE_REQUESTS_MAX};
use crate::snapshot::{ReadAhead, Scan};
use crate::window::Window;
use crate::{Catalog, Phase, Result};

/// Copies blocks from a snapshot to the backup store until the backup is complete or must save its progress. Handles
/// one 64 GiB section of the volume at a time, so its memory use does not depend on the volume's size.
pub(super) struct Copier<'a> {
    job: Job<'a>,
    catalog: &'a Catalog,
    reads: ReadAhead<'a>,
    puts: Window<'a, ()>,
    /// Block map of the 64 GiB section being copied: records which pack (data object) holds each block.
    map: Map,
    is_map_changed: bool,
    pack: Option<PackWriter<'a>>,
    /// Number that identifies the most recently started data object in the block map `map`. Blocks added to that object
    /// are recorded under this number.
    location: BlockLocation,
    packs_put: u32,
    uploaded_bytes: u64,
    started_at: Duration,
}

impl<'a> Copier<'a> {
    pub(super) fn new(job: Job<'a>, catalog: &'a Catalog) -> Self {
        Copier {
            job,
            catalog,
            reads: ReadAhead::new(job.source, job.progress),
            puts: Window::new(STORE_REQUESTS_MAX),
            map: Map::default(),
            is_map_changed: false,
            pack: None,
            location: BlockLocation::LOST,
            packs_put: 0,
            uploaded_bytes: 0,
            started_at: job.folder.store.host.elapsed(),
        }
    }

    /// Uploads blocks for the backup in progress, `draft`, until it is complete or it is time to save its progress.
    /// Returns whether it is complete. On return, every object that `draft` references is in the store.
    pub(super) async fn copy(mut self, draft: &mut Draft) -> Result<bool> {
        let end = draft.manifest.volume.sections() * SECTION_CHUNKS;
        while draft.state.cursor < end {
            let number = draft.state.cursor / SECTION_CHUNKS;
            let Some(planner) = self.open_section(number, draft).await? else {
                draft.state.cursor = (number + 1) * SECTION_CHUNKS;
                continue;
            };
            let is_comparing = draft.state.base.is_none() && self.map.pages.range(planner.cursor..).next().is_some();
            let stopped_at = self
                .copy_section(planner, if is_comparing { Phase::Comparing } else { Phase::Copying })
                .await?;
            draft.state.cursor = stopped_at.unwrap_or((number + 1) * SECTION_CHUNKS);
            self.close_section(number, draft).await?;
            if stopped_at.is_some() || self.is_commit_due() {
                break;
            }
        }
        self.puts.finish().await?;
        draft.state.uploaded_bytes = draft.state.uploaded_bytes.saturating_add(self.uploaded_bytes);
        Ok(draft.state.cursor >= end)
    }

    fn is_commit_due(&self) -> bool {
        let store = self.job.folder.store;
        store.host.elapsed().saturating_sub(self.started_at) >= store.tuning.commit_interval
    }

    /// Prepares to copy the volume's 64 GiB section `number`: loads its block map from the older backup, and returns a
    /// planner that decides which blocks to read. Returns `None` if the section needs no work.
    async fn open_section(&mut self, number: u32, draft: &mut Draft) -> Result<Option<Planner<'a>>> {
        let section_range = draft.manifest.volume.bytes_of(number);
        let mut bytes = u64::from(draft.state.cursor) * CHUNK_BYTES..section_range.end;
        let mut changes = draft
            .state
            .base
            .map(|base| Scan::new(self.job.source, Some(base), bytes.clone()));
        let section = draft.manifest.sections.get(&number).copied();
        let needs_renewal =
            section.is_some_and(|old| draft.is_suspect || old.lost > 0 || is_sparse(old.stored, old.live.into()));
        if !needs_renewal
            && let Some(changes) = &mut changes
            && self.puts.drive_while(changes.first_from(bytes.start)).await?.is_none()
        {
            return Ok(None);
        }
        (self.is_map_changed, self.location) = (false, BlockLocation::LOST);
        if let Some(section) = section {
            self.is_map_changed = self
                .catalog
                .damaged
                .contains_key(&section.run.object(Item::Map(number)));
            match self.puts.drive_while(self.job.folder.map(number, section)).await? {
                Ok(map) => self.map = map,
                // The map is damaged, so redo the section from scratch (BK12). Also clear the base, because the rest of
                // the draft no longer matches it: a run that resumed here with a list of changes would leave zeroes for
                // all unchanged blocks.
                Err(error) => {
                    let id = section.run.object(Item::Map(number));
                    self.job.folder.store.note_damage(self.catalog.series, id, error);
                    (bytes, changes, draft.state.base, self.is_map_changed) = (section_range, None, None, true);
                }
            }
        }
        Ok(Some(Planner::new(self.job, self.catalog, &self.map, changes, bytes)))
    }

    /// Backs up one 64 GiB section of the volume. Returns `None` if the section is done, or the index of the chunk to
    /// resume at if it stopped early so that the backup can save its progress.
    async fn copy_section(&mut self, mut planner: Planner<'a>, phase: Phase) -> Result<Option<u32>> {
        let size = self.job.request.volume.size_bytes;
        loop {
            self.job
                .progress
                .enter(phase, u64::from(planner.cursor) * CHUNK_BYTES, size);
            let plans = self.puts.drive_while(planner.batch(&self.map)).await?;
            for plan in &plans {
                for (piece, _) in plan.steps.iter().filter(|(_, action)| action.reads()) {
                    self.reads.enqueue(byte_range(plan.chunk, &piece.blocks, size));
                }
            }
            for plan in plans {
                self.copy_chunk(plan).await?;
            }
            let next = self.puts.drive_while(planner.peek(&self.map)).await?;
            if next.is_none() || self.is_commit_due() {
                return Ok(next);
            }
        }
    }

    async fn copy_chunk(&mut self, plan: Plan) -> Result<()> {
        let store = self.job.folder.store;
        let mut page = Page::default();
        let mut hashes = plan.hashes.into_iter();
        for (piece, action) in plan.steps {
            if !action.reads() {
                page.extend_to(
                    piece.blocks.end,
                    if action == Action::Keep {
                        piece.location
                    } else {
                        BlockLocation::ZERO
                    },
                );
                continue;
            }
            let zero = if store.has_bug(Planted::DiscardNotBackedUp) {
                piece.location
            } else {
                BlockLocation::ZERO
            };
            for block in piece.blocks {
                let hash = if action == Action::Compare {
                    hashes.next().flatten()
                } else {
                    None
                };
                let place = match self.puts.drive_while(self.reads.next()).await? {
                    None if action == Action::Renew => piece.location,
                    None => BlockLocation::LOST,
                    Some(data) if data[..] == [0; BLOCK_BYTES] => zero,
                    Some(data) if hash.is_some_and(|hash| hash == store.key.hash(&data)) => piece.location,
                    Some(data) => self.add_block(plan.chunk, block, &data).await?,
                };
                page.extend_to(block + 1, place);
            }
        }
        if page != plan.page {
            self.map
                .replace(plan.chunk, &plan.page, &page)
                .map_err(inconsistent_map)?;
            self.is_map_changed = true;
        }
        Ok(())
    }

    async fn add_block(&mut self, chunk: u32, block: u32, data: &[u8]) -> Result<BlockLocation> {
        let store = self.job.folder.store;
        let pack = self.pack.get_or_insert_with(|| {
            while !self.location.is_pack() || self.map.packs.contains_key(&self.location) {
                self.location.0 += 1;
            }
            let pack = Pack {
                run: self.catalog.run,
                number: self.packs_put,
                ..Pack::default()
            };
            self.map.packs.insert(self.location, pack);
            PackWriter::new(&store.key, store.key.object_key(&pack.id().name(self.catalog.series)))
        });
        pack.add(chunk, block, data);
        if pack.is_full() || pack.blocks() >= store.tuning.pack_blocks {
            self.job.progress.status().done_bytes = byte_range(chunk, &(0..block), u64::MAX).end;
            self.close_pack().await?;
        }
        Ok(self.location)
    }

    async fn close_pack(&mut self) -> Result<()> {
        let Some(writer) = self.pack.take() else { return Ok(()) };
        let pack = self
            .map
            .packs
            .get_mut(&self.location)
            .expect("an open pack has its place");
        pack.blocks = writer.blocks() as u32;
        let (bytes, shape) = writer.finish();
        let name = pack.id().name(self.catalog.series);
        pack.shape = shape;
        self.packs_put += 1;
        self.put(name, bytes).await
    }

    async fn close_section(&mut self, number: u32, draft: &mut Draft) -> Result<()> {
        self.close_pack().await?;
        let map = std::mem::take(&mut self.map);
        if map.pages.is_empty() {
            draft.manifest.sections.remove(&number);
        } else if self.is_map_changed {
            let name = self.catalog.run.object(Item::Map(number)).name(self.catalog.series);
            let (bytes, section) = map.seal(self.catalog.run, self.job.folder.store.key.object_key(&name));
            draft.manifest.sections.insert(number, section);
            self.put(name, bytes).await?;
        }
        Ok(())
    }

    async fn put(&mut self, name: String, bytes: Bytes) -> Result<()> {
        let job = self.job;
        let length = bytes.len() as u64;
        self.uploaded_bytes += length;
        self.puts.push(length, async move {
            job.folder.store.objects.put(&name, bytes).await?;
            job.progress.status().transferred_bytes += length;
            Ok(())
        });
        self.reads.window.drive_while(self.puts.wait_for_room()).await
    }
}
