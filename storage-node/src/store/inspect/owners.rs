//! Audits block ownership: every allocated block must have exactly one owner, and every owned block must be allocated.
//! Combines the blocks seen by the index scan with the store's other metadata.

use cairn_proto::disk::DeviceBlock;

use super::report::{DamageKind, DamageList};
use crate::store::engine::Engine;
use crate::store::index::leaf::{Leaf, LeafState};
use crate::store::space::bitmap::Bitmap;
use crate::store::space::map::MapPage;

/// Purpose of an allocated block that holds neither data nor an index page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Owner {
    Leaf,
    Map,
    Directory,
    Recent,
    Log,
    LogAhead,
}

impl Owner {
    fn description(self) -> &'static str {
        match self {
            Owner::Leaf => "a leaf of the index directory",
            Owner::Map => "a page of the free-space map",
            Owner::Directory => "a block of the checkpoint's index directory",
            Owner::Recent => "a block of the list of recent index changes",
            Owner::Log => "a page of the write-ahead log",
            Owner::LogAhead => "a block reserved for the write-ahead log",
        }
    }
}

/// Reports blocks that have no owner, several owners, or an owner but no allocation. `seen` marks the blocks of data
/// and index pages.
pub(super) fn audit(engine: &Engine, mut seen: Bitmap, damage: &mut DamageList) {
    let allocator = &engine.cx.space.allocator;
    for (owner, place) in owners(engine) {
        let wrong = if seen.set(place, true) {
            Some((DamageKind::DoubleAllocation, "overlaps other data or metadata"))
        } else if !allocator.is_allocated(place) {
            Some((DamageKind::Unmapped, "is on a block that is marked as free"))
        } else if engine.cx.space.is_marked(place) {
            Some((
                DamageKind::DoubleAllocation,
                "is on a block that is marked as volume data",
            ))
        } else {
            None
        };
        if let Some((kind, message)) = wrong {
            damage.add_metadata(
                kind,
                Some(DeviceBlock(place)),
                format!("{} {message}", owner.description()),
            );
        }
    }
    // Blocks that the current checkpoint needs but the next will not. They may be listed more than once.
    let mut stale = Bitmap::new(allocator.space().end);
    for place in engine.cx.space.stale().iter().chain(engine.checkpoints.held()) {
        if seen.get(*place) && !stale.get(*place) {
            let message = "metadata that is kept until the next checkpoint overlaps other data or metadata".to_string();
            damage.add_metadata(DamageKind::DoubleAllocation, Some(DeviceBlock(*place)), message);
        }
        seen.set(*place, true);
        stale.set(*place, true);
    }
    let mut unowned = 0;
    let mut first = None;
    for place in allocator.allocated_in_memory() {
        // Leaked data blocks have already been reported.
        if !seen.get(place) && !engine.cx.space.is_marked(place) {
            first = first.or(Some(place));
            unowned += 1;
        }
    }
    if let Some(first) = first {
        let message = format!("{unowned} blocks are leaked (allocated but unreferenced); location of the first");
        damage.add_metadata(DamageKind::Leak, Some(DeviceBlock(first)), message);
    }
}

/// Returns all device blocks of the store's metadata other than index pages, each with its purpose.
fn owners(engine: &Engine) -> Vec<(Owner, u64)> {
    let leaf = |leaf: &Leaf| match leaf.state {
        LeafState::OnDisk(home) => Some(home.place),
        LeafState::Loaded => leaf.pointer.map(|home| home.place),
        LeafState::Lost => None,
    };
    let leaves = engine.cx.index.leaves().values().filter_map(leaf);
    let map = engine.cx.space.map().pointers(MapPage(0));
    let map = map.flat_map(|(_, home)| home.places);
    let directory = engine.checkpoints.directory().iter().copied();
    let log = engine.checkpoints.log_pages();
    let ahead = engine.cx.space.log_runs().into_iter();
    let ahead = ahead.flat_map(|run| run.places());
    let leaves = leaves.map(|place| (Owner::Leaf, place));
    leaves
        .chain(map.map(|place| (Owner::Map, place)))
        .chain(directory.map(|place| (Owner::Directory, place)))
        .chain(engine.cx.index.recent().places().map(|place| (Owner::Recent, place)))
        .chain(log.map(|place| (Owner::Log, place)))
        .chain(ahead.map(|place| (Owner::LogAhead, place)))
        .collect()
}
