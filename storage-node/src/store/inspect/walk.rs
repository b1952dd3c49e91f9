//! The index scan of an inspection: checks every page of every chunk against its CRC and against the free-space map.

use std::collections::BTreeSet;
use std::ops::Range;

use cairn_proto::disk::{DeviceBlock, DiskError};
use cairn_proto::ids::{GroupId, Layer, Version};

use super::owners::audit;
use super::report::{Damage, DamageKind, DamageList, DamagedBlocks, LayerSummary, ReplicaSummary, VerifiedCounts};
use super::verify::{BlockCheck, DataCheck};
use super::{BlockReader, InspectOptions, InspectProgress};
use crate::store::engine::Engine;
use crate::store::format::entry::Entry;
use crate::store::index::Effects;
use crate::store::index::buffer::{Buffer, MergedPage};
use crate::store::index::chunk::{ChunkKey, Page, PageKey, PagePointer};
use crate::store::index::leaf::LeafState;
use crate::store::index::resident::ResidentPage;
use crate::store::limits::PAGE_ENTRIES;
use crate::store::space::bitmap::Bitmap;

/// Number of index pages that are read at a time.
const PAGES_TOGETHER: usize = 256;
/// Number of index leaves that are held in memory at a time.
const LEAVES_TOGETHER: usize = 256;

/// State of an inspection's scan over the index of a device that was opened read-only.
pub(super) struct Walk<'a> {
    engine: &'a mut Engine,
    reader: &'a mut dyn BlockReader,
    options: InspectOptions,
    damage: &'a mut DamageList,
    progress: &'a mut dyn FnMut(InspectProgress),
    /// Device blocks found so far that hold referenced data or index pages.
    seen: Bitmap,
    /// The current chunk, and the index entries already seen in its older snapshots. Used to recognize blocks that
    /// snapshots legitimately share.
    shared: (ChunkKey, BTreeSet<EntryIdentity>),
    /// The current chunk, and the containers seen in its layers so far, each with the number of its index page.
    containers: (ChunkKey, BTreeSet<(u64, u8)>),
    /// The current chunk, and the device blocks of its index pages seen so far. Pages of one chunk may share a block.
    page_blocks: (ChunkKey, Vec<PagePointer>),
    data: DataCheck,
    pages_read: u64,
    pages_total: u64,
    lost_pages: u64,
    lost_leaves: BTreeSet<ChunkKey>,
}

/// The place, block, version and checksum of an index entry.
type EntryIdentity = (Option<u64>, u32, Version, u32);

/// State of an index page before the scan reads it: in memory, on disk or lost.
enum PageSource {
    Entries(Box<MergedPage>, Option<PagePointer>),
    /// The index page must be read from this location, and then combined with the small writes that are still buffered
    /// for it.
    OnDisk(PagePointer, Buffer),
    Lost,
}

/// An item of the inspection's index scan: the start of a chunk (`None`), or one of its index pages with its number.
type ChunkPage = (ChunkKey, Option<(u8, PageSource)>);

/// Tracks the current contiguous range of device blocks within a chunk's data, in order to count extents.
#[derive(Default)]
struct Extents {
    chunk: Option<ChunkKey>,
    /// Device block just past the end of the extent being tracked.
    end: u64,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        engine: &'a mut Engine,
        reader: &'a mut dyn BlockReader,
        options: InspectOptions,
        damage: &'a mut DamageList,
        progress: &'a mut dyn FnMut(InspectProgress),
    ) -> Walk<'a> {
        let pages_in_all = engine.cx.index.parts().pages as u64;
        Walk {
            seen: Bitmap::new(engine.cx.identity.blocks),
            data: DataCheck::new(options.verify, engine.space().raw_data()),
            engine,
            reader,
            options,
            damage,
            progress,
            shared: (ChunkKey::MIN, BTreeSet::new()),
            containers: (ChunkKey::MIN, BTreeSet::new()),
            page_blocks: (ChunkKey::MIN, Vec::new()),
            pages_read: 0,
            pages_total: pages_in_all,
            lost_pages: 0,
            lost_leaves: BTreeSet::new(),
        }
    }

    /// Scans the index of every replica selected by the options, and returns their summaries.
    pub(super) fn replicas(&mut self) -> Vec<ReplicaSummary> {
        let wanted = self.options.volume;
        let replicas = self.engine.cx.index.replicas().iter();
        let replicas: Vec<ReplicaSummary> = replicas
            .filter(|(group, _)| wanted.is_none_or(|volume| volume == group.volume))
            .map(|(group, replica)| ReplicaSummary {
                group: *group,
                role: replica.role,
                epoch: replica.epoch,
                blocks_counted: replica.blocks,
                doubts: self.engine.cx.index.doubts().get(*group).cloned().unwrap_or_default(),
                layers: Vec::new(),
            })
            .collect();
        // Dropped replicas must be scanned too: they occupy space until it is reclaimed.
        let pending = self.engine.cx.index.pending_deletes().clone();
        for dropped in pending {
            if wanted.is_none_or(|volume| volume == dropped.volume) {
                self.group(dropped);
            }
        }
        replicas
            .into_iter()
            .map(|mut replica| {
                let group = replica.group;
                replica.layers = self.group(group);
                // The replica's block count excludes layers that belong to no view.
                let table = self.engine.cx.index.views(group.volume);
                replica
                    .layers
                    .retain(|found| table.view_of_layer(found.layer).is_some());
                replica
            })
            .collect()
    }

    /// Returns the start keys of the leaves that may contain chunks of `group`.
    fn leaves_of(&self, group: GroupId) -> Vec<ChunkKey> {
        let first = ChunkKey { group, ..ChunkKey::MIN };
        let index = &self.engine.cx.index;
        let (from, _) = index.leaf_of(first);
        let leaves = index.leaves().range(from..).take_while(|(key, _)| key.group <= group);
        leaves.map(|(key, _)| *key).collect()
    }

    /// Loads those of `leaves` that are not in memory, and returns the ones it has loaded.
    fn load(&mut self, leaves: &[ChunkKey]) -> Vec<ChunkKey> {
        let end = self.engine.cx.identity.blocks - 1;
        let mut homes: Vec<(ChunkKey, PagePointer)> = Vec::new();
        for key in leaves {
            match self.engine.cx.index.leaves()[key].state {
                LeafState::OnDisk(home) => homes.push((*key, home)),
                LeafState::Lost => {
                    self.report_lost_leaf(*key, None, "a leaf of the index directory is already recorded as lost")
                }
                LeafState::Loaded => {}
            }
        }
        let wanted = homes.iter().map(|(_, home)| (DeviceBlock(home.place), 1));
        let wanted: Vec<(DeviceBlock, u32)> = wanted.collect();
        let mut loaded = Vec::new();
        for ((key, home), block) in homes.into_iter().zip(self.reader.read(&wanted)) {
            let index = &mut self.engine.cx.index;
            index.loaded_leaf(key, home, &block.unwrap_or_default(), end, &mut Effects::default());
            if index.leaves()[&key].state == LeafState::Lost {
                self.report_lost_leaf(
                    key,
                    Some(home),
                    "a leaf of the index directory is unreadable or has a CRC mismatch",
                );
            } else {
                loaded.push(key);
            }
        }
        loaded
    }

    /// Evicts `leaves` again, so that memory use does not grow with the size of the device.
    fn unload(&mut self, leaves: &[ChunkKey]) {
        for key in leaves {
            // The first attempt may only clear the recently-used bit; the second then evicts.
            let index = &mut self.engine.cx.index;
            let _ = index.evict_leaf(*key) || index.evict_leaf(*key);
        }
    }

    /// Reports the leaf at `key` as lost. A leaf may span several groups, but is reported only once.
    fn report_lost_leaf(&mut self, key: ChunkKey, home: Option<PagePointer>, description: &str) {
        if self.lost_leaves.insert(key) {
            let place = home.map(|home| DeviceBlock(home.place));
            self.damage
                .add_metadata(DamageKind::IndexPage, place, description.to_string());
        }
    }

    /// Returns the index pages of `group` in `leaves`, in order. Each chunk's pages are preceded by an item without a
    /// page.
    fn pages_of(&self, group: GroupId, leaves: &[ChunkKey]) -> Vec<ChunkPage> {
        let mut pages = Vec::new();
        let chunks = leaves.iter().flat_map(|leaf| self.engine.cx.index.chunks_in(*leaf));
        for (key, chunk) in chunks.filter(|(key, _)| key.group == group) {
            pages.push((*key, None));
            for (number, page) in chunk.pages.iter() {
                let found = match page {
                    Page::Uniform(_) => continue,
                    Page::Resident(resident) => {
                        PageSource::Entries(Box::new(chunk.buffer.merged(number, resident)), resident.pointer)
                    }
                    Page::OnDisk(home) => PageSource::OnDisk(*home, chunk.buffer.clone_page(number)),
                    Page::Lost => PageSource::Lost,
                };
                pages.push((*key, Some((number, found))));
            }
        }
        pages
    }

    fn group(&mut self, group: GroupId) -> Vec<LayerSummary> {
        let mut layers: Vec<LayerSummary> = Vec::new();
        let mut extents = Extents::default();
        for leaves in self.leaves_of(group).chunks(LEAVES_TOGETHER) {
            let loaded = self.load(leaves);
            let pages = self.pages_of(group, leaves);
            self.pages(pages, &mut layers, &mut extents);
            self.unload(&loaded);
        }
        layers
    }

    fn pages(&mut self, pages: Vec<ChunkPage>, layers: &mut Vec<LayerSummary>, extents: &mut Extents) {
        let mut pages = pages.into_iter().peekable();
        while pages.peek().is_some() {
            let together: Vec<_> = pages.by_ref().take(PAGES_TOGETHER).collect();
            let wanted: Vec<(DeviceBlock, u32)> = together
                .iter()
                .filter_map(|(_, page)| match page {
                    Some((_, PageSource::OnDisk(home, _))) => Some((DeviceBlock(home.place), 1)),
                    _ => None,
                })
                .collect();
            let mut blocks = self.reader.read(&wanted).into_iter();
            for (chunk, page) in together {
                let layer = layer_of(layers, chunk.layer);
                let Some((number, found)) = page else {
                    layer.chunks += 1;
                    continue;
                };
                let key = PageKey { chunk, page: number };
                let content = match found {
                    PageSource::Lost => Err("this part of the block index is already recorded as lost".to_string()),
                    PageSource::Entries(entries, home) => Ok((entries, home)),
                    PageSource::OnDisk(home, changes) => self.decode(
                        (home, number),
                        &changes,
                        blocks.next().expect("one per page that is read"),
                    ),
                };
                layer.index_pages += 1;
                self.pages_read += 1;
                match content {
                    Ok((entries, home)) => self.page(key, &entries, home, layer, extents),
                    Err(description) => self.report_lost_page(key, description),
                }
            }
            (self.progress)(InspectProgress::Index(self.pages_read, self.pages_total));
            self.data.verify_queued(self.reader, self.damage, self.progress);
        }
    }

    fn decode(
        &self,
        (home, page): (PagePointer, u8),
        changes: &Buffer,
        block: Result<bytes::Bytes, DiskError>,
    ) -> Result<(Box<MergedPage>, Option<PagePointer>), String> {
        let end = self.engine.cx.identity.blocks - 1;
        match block.map(|block| ResidentPage::decode(&block, home, page, end)) {
            Ok(Some(resident)) => Ok((Box::new(changes.merged(page, &resident)), Some(home))),
            Ok(None) => Err(format!("index page at device block {}: CRC mismatch", home.place)),
            Err(error) => Err(format!("index page at device block {}: {error}", home.place)),
        }
    }

    /// Reports index page `key` as lost, with the message `description`.
    fn report_lost_page(&mut self, key: PageKey, description: String) {
        self.lost_pages += 1;
        self.damage.add(Damage {
            kind: DamageKind::IndexPage,
            blocks: Some(DamagedBlocks {
                count: PAGE_ENTRIES,
                ..blocks_at(key, 0, None)
            }),
            place: None,
            description,
        });
    }

    fn page(
        &mut self,
        key: PageKey,
        page: &MergedPage,
        home: Option<PagePointer>,
        layer: &mut LayerSummary,
        extents: &mut Extents,
    ) {
        if self.page_blocks.0 != key.chunk {
            self.page_blocks = (key.chunk, Vec::new());
        }
        if let Some(home) = home.filter(|home| !self.page_blocks.1.contains(home)) {
            self.page_blocks.1.push(home);
            self.claim_index_block(key, home.place);
        }
        // Data replaced by buffered changes is never read, but occupies space until the merge.
        layer.data_blocks += page.replaced.len() as u64;
        for place in page.replaced.iter().filter_map(Entry::raw_place) {
            self.claim_data_block(blocks_at(key, 0, None), place);
        }
        self.claim_containers(key, page);
        for (slot, entry) in (0..).zip(&page.entries) {
            if (entry.data_place().is_none() && !entry.is_damaged()) || self.is_inherited(key, slot, entry) {
                continue;
            }
            let born = self
                .engine
                .cx
                .index
                .birth_key(key.chunk, entry.version())
                .unwrap_or(key.chunk);
            let at = blocks_at(born.page(key.page), slot, Some(entry));
            match entry.location() {
                Some(location) => {
                    layer.data_blocks += 1;
                    extents.add(key.chunk, location.places(), layer);
                    if let Some(place) = entry.raw_place() {
                        self.claim_data_block(at, place);
                    }
                    self.data.add(BlockCheck {
                        at,
                        location,
                        checksum: entry.checksum,
                    });
                }
                None => self.damage.add(Damage {
                    kind: DamageKind::Lost,
                    blocks: Some(at),
                    place: None,
                    description: "this block is already recorded as damaged on the device".to_string(),
                }),
            }
        }
    }

    /// Claims the containers of index page `key`, except those that it shares with the same page of an older snapshot.
    fn claim_containers(&mut self, key: PageKey, page: &MergedPage) {
        let chunk = key.chunk.in_layer(Layer(0));
        if self.containers.0 != chunk {
            self.containers = (chunk, BTreeSet::new());
        }
        let blocks = DamagedBlocks {
            count: PAGE_ENTRIES,
            ..blocks_at(key, 0, None)
        };
        for place in page.containers() {
            if self.containers.1.insert((place, key.page)) {
                self.claim_data_block(blocks, place);
            }
        }
    }

    /// Whether `entry` is inherited: the scan has already seen an identical entry for the same block in an older
    /// snapshot. Any other duplicate reference to a device block is damage.
    fn is_inherited(&mut self, key: PageKey, slot: u32, entry: &Entry) -> bool {
        let chunk = key.chunk.in_layer(Layer(0));
        if self.shared.0 != chunk {
            self.shared = (chunk, BTreeSet::new());
        }
        let name = (
            entry.data_place(),
            u32::from(key.page) * PAGE_ENTRIES + slot,
            entry.version(),
            entry.checksum,
        );
        self.engine.cx.index.may_share(chunk.group) && !self.shared.1.insert(name)
    }

    /// Checks that device block `place`, which holds index page `key`, is allocated and has no other owner.
    fn claim_index_block(&mut self, key: PageKey, place: u64) {
        let (kind, description) = if self.seen.set(place, true) {
            (
                DamageKind::DoubleAllocation,
                "the index page of these blocks overlaps other data or metadata",
            )
        } else if !self.engine.cx.space.is_marked(place) {
            (
                DamageKind::Unmapped,
                "the index page of these blocks is not marked as used in the free-space map",
            )
        } else {
            return;
        };
        self.damage.add(Damage {
            kind,
            blocks: Some(DamagedBlocks {
                count: PAGE_ENTRIES,
                ..blocks_at(key, 0, None)
            }),
            place: Some(DeviceBlock(place)),
            description: description.to_string(),
        });
    }

    /// Checks that device block `place`, which holds the data of `at`, is allocated and has no other owner.
    fn claim_data_block(&mut self, at: DamagedBlocks, place: u64) {
        let (kind, description) = if self.seen.set(place, true) {
            (
                DamageKind::DoubleAllocation,
                "the data of these blocks overlaps other data or metadata",
            )
        } else if !self.engine.cx.space.is_marked(place) {
            (
                DamageKind::Unmapped,
                "the data of these blocks is not marked as used in the free-space map",
            )
        } else {
            return;
        };
        self.damage.add(Damage {
            kind,
            blocks: Some(at),
            place: Some(DeviceBlock(place)),
            description: description.to_string(),
        });
    }

    /// Verifies the remaining data, and compares the blocks seen with the stored counts and the free-space map.
    pub(super) fn finish(mut self, replicas: &[ReplicaSummary]) -> VerifiedCounts {
        self.data.finish(self.reader, self.damage, self.progress);
        // If any page or leaf is lost, blocks that were not seen prove nothing.
        if self.lost_pages == 0 && self.lost_leaves.is_empty() {
            for replica in replicas {
                let found: u64 = replica.layers.iter().map(|layer| layer.data_blocks).sum();
                if self.engine.cx.index.tables().is_inconsistent(replica.group) {
                    let description = format!(
                        "the replica of group {} is inconsistent with the volume's snapshot list and must be rebuilt",
                        replica.group
                    );
                    self.damage.add_metadata(DamageKind::IndexPage, None, description);
                } else if found != replica.blocks_counted {
                    let description = format!(
                        "the replica of group {} records {} data blocks, but {found} were found",
                        replica.group, replica.blocks_counted
                    );
                    self.damage.add_metadata(DamageKind::Count, None, description);
                }
            }
            if self.options.volume.is_none() {
                self.report_leaks();
                if self.options.verify {
                    audit(self.engine, self.seen, self.damage);
                }
            }
        }
        VerifiedCounts {
            blocks: self.data.verified(),
            index_pages: self.pages_read,
        }
    }

    /// Reports blocks that the free-space map marks as used but that no index entry references.
    fn report_leaks(&mut self) {
        let mut leaks = self
            .engine
            .cx
            .space
            .marked()
            .ones()
            .filter(|place| !self.seen.get(*place));
        if let Some(first) = leaks.next() {
            let leaked = 1 + leaks.count();
            let swept = match self.engine.cx.index.has_orphans() {
                true => " (orphaned by a lost part of the index; they are reclaimed when the node starts)",
                false => "",
            };
            let description =
                format!("{leaked} data blocks are allocated but unreferenced{swept}; location of the first");
            self.damage
                .add_metadata(DamageKind::Leak, Some(DeviceBlock(first)), description);
        }
    }
}

impl Extents {
    fn add(&mut self, chunk: ChunkKey, places: Range<u64>, layer: &mut LayerSummary) {
        if self.chunk != Some(chunk) {
            layer.data_chunks += 1;
            layer.extents += 1;
        } else if !(places.start..=places.start + 1).contains(&self.end) {
            // A compressed block may start in the container in which its predecessor ends.

            layer.extents += 1;
        }
        self.chunk = Some(chunk);
        self.end = places.end;
    }
}

fn layer_of(layers: &mut Vec<LayerSummary>, layer: Layer) -> &mut LayerSummary {
    let at = match layers.binary_search_by_key(&layer, |found| found.layer) {
        Ok(at) => at,
        Err(at) => {
            let summary = LayerSummary {
                layer,
                ..LayerSummary::default()
            };
            layers.insert(at, summary);
            at
        }
    };
    &mut layers[at]
}

fn blocks_at(key: PageKey, slot: u32, entry: Option<&Entry>) -> DamagedBlocks {
    DamagedBlocks {
        group: key.chunk.group,
        layer: key.chunk.layer,
        chunk: key.chunk.chunk,
        block: u32::from(key.page) * PAGE_ENTRIES + slot,
        count: 1,
        version: entry.map(|entry| entry.version()),
    }
}
