//! The view table of a volume, which describes its snapshots and its head.
//!
//! A *view* is a readable state of the volume: a snapshot, or the writable *head*. Each write is tagged with a *layer*
//! number, which increases with every snapshot, and a view is identified by its layer number. A snapshot's *cut* is the
//! last write version that it includes. A *span* assigns a range of layers and versions to a view. Meta changes the
//! table, the holder sends it to the devices, and each device stores the latest one.
//!
//! | event | views (parent) | spans |
//! |---|---|---|
//! | the volume is created | 0 | 0…: 0 |
//! | snapshot `a`, with number 1 | 0 = `a`, 1 (0) | 0: 0; 1…: 1 |
//! | number 2 is abandoned; snapshot `b`, with 3 | 0, 1 (0) = `b`, 3 (1) | 0: 0; 1–2: 1; 3…: 3 |
//! | roll back to `a`, with 4 | 0, 1 (0), 3 (1), 4 (0) | 0: 0; 1–2: 1; 3: 3; 4…: 4 |
//! | 1 and 3 are deleted | 0, 4 (0) | 0: 0; 1–3: none; 4…: 4 |

mod change;
mod format;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

pub use change::TableError;

use crate::ids::{Generation, Layer, TableNumber, TableRevision, Version};

/// A volume's snapshot tree, validated and immutable. Cloning shares the memory, and each change returns a new table.
///
/// Each node is a `View`: a snapshot, or the writable *head*. Its `layer` is its id, and its `cut` is the sequence
/// number of the last write that it includes. Each `Span` assigns a consecutive range of the write history to one view.
///
/// Invariants:
///
/// - Views and spans are ordered by layer. The first view is the oldest, and the last one is the head.
/// - Each view but the oldest has a parent. All spans of a parent come before those of its children.
/// - The last span of a view contains the view's layer, and ends at its cut. Two views may have the same cut.
/// - Neighbouring spans have different owners. The first span belongs to the oldest view, the last one to the head.
#[derive(Clone, PartialEq, Eq)]
pub struct ViewTable(Arc<Parts>);

#[derive(PartialEq, Eq)]
struct Parts {
    revision: TableRevision,
    views: Vec<View>,
    spans: Vec<Span>,
    /// For each view (snapshot or head), the range of positions that it and its descendants occupy in a depth-first
    /// traversal of the snapshot tree. Makes ancestry checks fast.
    subtrees: Vec<Range<usize>>,
}

/// A readable state of a volume: a snapshot, or the writable head.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct View {
    /// Id of this snapshot, or of the volume's writable state, as used in messages. Later snapshots have higher ids.
    pub layer: Layer,
    /// Id of the parent snapshot, from which blocks are inherited; `None` for the root of the snapshot tree.
    pub parent: Option<Layer>,
    /// Sequence number of the last write that this snapshot includes; [`Version::MAX`] for the volume's writable state.
    pub cut: Version,
    /// Whether this snapshot is visible to users or only retained internally. The volume's writable state is always
    /// [`Visibility::Visible`].
    pub visibility: Visibility,
}

/// Whether a snapshot is visible to users or only retained internally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Visibility {
    /// Hidden: the snapshot is not committed yet, or it was deleted but still has several children (rule V4).
    Hidden = 0,
    /// A user-visible snapshot, or the head.
    Visible = 1,
    /// A snapshot that has clones.
    WithClones = 2,
}

/// A contiguous range of a volume's write history, and the snapshot or current writable state that owns those writes.
/// The range starts just after that of the previous entry in the snapshot table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// Highest snapshot number in this range of the volume's write history. Each write is tagged with such a number,
    /// which increases with every snapshot.
    pub last_layer: Layer,
    /// Highest write sequence number in this range of the volume's write history.
    pub last_version: Version,
    /// Id of the snapshot, or of the volume's writable state, that owns this range of writes. `None` if the writes were
    /// rolled back and all snapshots containing them have been deleted (rule V15).
    pub view: Option<Layer>,
}

/// Ordering key for the tables of snapshots that clients send to a volume's devices. A device never replaces its table
/// with one that has a lower key (rule V8).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TableStamp {
    /// Fencing token of the client that sent the table of snapshots. It increases each time the volume is attached.
    pub generation: Generation,
    /// Sequence number of this table of snapshots among those that the client has sent since it attached the volume.
    pub number: TableNumber,
}

/// A volume's table of snapshots as the attached client sends it to devices, with its ordering key and signature.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StampedTable {
    /// Ordering key by which a device recognizes outdated tables: the sending client's fencing token and its sequence
    /// number for this table.
    pub stamp: TableStamp,
    pub table: ViewTable,
    /// The cluster root key's signature of the table, valid only for the client session that sent it. A recovery of the
    /// cluster metadata from the devices accepts the table only with this signature.
    pub proof: std::sync::Arc<crate::signed::TableProof>,
}

impl ViewTable {
    /// Returns the table of a new volume: revision 0, with no snapshots and a writable head numbered 0. A device that
    /// has no stored table uses this one.
    pub fn first() -> &'static ViewTable {
        static FIRST: LazyLock<ViewTable> = LazyLock::new(|| {
            let views = vec![View::head(Layer(0), None)];
            let spans = vec![Span::of_head(Layer(0))];
            ViewTable::new(TableRevision(0), views, spans).expect("the first table is well formed")
        });
        &FIRST
    }

    /// Returns true if this is the initial table of a new volume.
    pub fn is_first(&self) -> bool {
        self == ViewTable::first()
    }

    /// Returns the revision, which counts meta's changes to the table.
    pub fn revision(&self) -> TableRevision {
        self.0.revision
    }

    /// Returns all views (the snapshots and the writable head), oldest first.
    pub fn views(&self) -> &[View] {
        &self.0.views
    }

    /// Returns all spans in ascending order. Each assigns a range of the volume's write history to a snapshot, to the
    /// writable head, or to neither.
    pub fn spans(&self) -> &[Span] {
        &self.0.spans
    }

    /// Returns the id of the volume's current writable state. New writes are tagged with this id, which changes with
    /// each snapshot or rollback.
    pub fn head(&self) -> Layer {
        self.views()[self.views().len() - 1].layer
    }

    /// Returns the id of the root of the snapshot tree: the oldest snapshot, or the volume's writable state if there
    /// are no snapshots.
    pub fn oldest(&self) -> Layer {
        self.views()[0].layer
    }

    /// Looks up a snapshot, or the volume's writable state, by its id.
    pub fn view(&self, view: Layer) -> Option<&View> {
        position(self.views(), view).map(|at| &self.views()[at])
    }

    /// Returns the parent of `view` in the volume's snapshot tree; `None` if `view` is the root or does not exist.
    pub fn parent(&self, view: Layer) -> Option<Layer> {
        self.view(view)?.parent
    }

    /// Returns the id of the snapshot or writable state that now owns the writes tagged with the snapshot number
    /// `layer`. A deleted snapshot's writes belong to the child that inherited its blocks, and [`Layer::HEAD`] maps to
    /// the writable state. `None` if these writes were rolled back and no snapshot retains them.
    pub fn view_of_layer(&self, layer: Layer) -> Option<Layer> {
        self.spans()[self.spans().partition_point(|span| span.last_layer < layer)].view
    }

    /// Returns the id of the snapshot or writable state that owns the write with sequence number `version`. `None` if
    /// that write was rolled back and no snapshot retains it.
    pub fn view_of_version(&self, version: Version) -> Option<Layer> {
        self.spans()[self.spans().partition_point(|span| span.last_version < version)].view
    }

    /// Returns the sequence number of the last write in the parent snapshot of `view`, or zero if it has no parent.
    /// Blocks with a higher number were written in `view` itself rather than inherited.
    pub fn born_above(&self, view: Layer) -> Version {
        let parent = self.parent(view).and_then(|parent| self.view(parent));
        parent.map_or(Version::ZERO, |parent| parent.cut)
    }

    /// Iterates over `view` and its ancestors in the volume's snapshot tree, nearest first. Empty if `view` does not
    /// exist.
    pub fn path(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        std::iter::successors(self.view(view).map(|view| view.layer), |view| self.parent(*view))
    }

    /// Returns true if `ancestor` is `view` itself or one of its ancestors. Does not walk the parent chain.
    pub fn descends_from(&self, view: Layer, ancestor: Layer) -> bool {
        let subtree = |view| position(self.views(), view).map(|at| &self.0.subtrees[at]);
        subtree(view)
            .zip(subtree(ancestor))
            .is_some_and(|(inner, outer)| outer.contains(&inner.start))
    }

    /// Returns true if reading the snapshot or writable state `view` must consider the writes tagged with the snapshot
    /// number `layer`, because they belong to `view` or one of its ancestors. A device reads each block from the index
    /// page with the highest such number.
    pub fn reads_layer(&self, view: Layer, layer: Layer) -> bool {
        self.view_of_layer(layer)
            .is_some_and(|owner| self.descends_from(view, owner))
    }

    /// Iterates over the children of `view` in the volume's snapshot tree, oldest first.
    pub fn children(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        self.later(view)
            .filter(move |other| other.parent == Some(view))
            .map(|child| child.layer)
    }

    /// Iterates over all descendants of `view` in the volume's snapshot tree, oldest first.
    pub fn descendants(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        self.later(view)
            .map(|other| other.layer)
            .filter(move |other| self.descends_from(*other, view))
    }

    /// Returns the only child of `view`, which inherits its blocks when it is deleted. `None` unless there is exactly
    /// one child.
    pub fn heir(&self, view: Layer) -> Option<Layer> {
        let mut children = self.children(view);
        children.next().filter(|_| children.next().is_none())
    }

    /// Returns the nearest common ancestor of two nodes in the volume's snapshot tree, counting each node as its own
    /// ancestor.
    pub fn common_ancestor(&self, one: Layer, other: Layer) -> Option<Layer> {
        self.path(one).find(|view| self.descends_from(other, *view))
    }

    /// Returns the sequence number of the last write that any snapshot includes; zero if there are no snapshots.
    pub fn last_cut(&self) -> Version {
        self.views().iter().rev().nth(1).map_or(Version::ZERO, |view| view.cut)
    }

    /// Returns the number of entries in the snapshot table that describe rolled-back writes which no snapshot retains.
    pub fn dead_spans(&self) -> usize {
        self.spans().iter().filter(|span| span.view.is_none()).count()
    }

    /// Returns the snapshot that the attached client has taken but the metadata service has not yet committed, if there
    /// is one.
    pub fn uncommitted(&self) -> Option<&View> {
        let parent = self.view(self.parent(self.head())?)?;
        let was_head = self.spans().iter().rev().nth(1)?.view == Some(parent.layer);
        (parent.visibility == Visibility::Hidden && was_head).then_some(parent)
    }

    /// Returns the committed snapshots, oldest first. Excludes the volume's writable state and any snapshot that is
    /// still being taken.
    pub fn committed(&self) -> &[View] {
        &self.views()[..self.views().len() - 1 - usize::from(self.uncommitted().is_some())]
    }

    /// Rounds the write sequence number `version` down to a snapshot boundary: the last write of the newest committed
    /// snapshot that ends at or before it. Returns zero if there is none.
    pub fn cut_up_to(&self, version: Version) -> Version {
        self.committed()
            .iter()
            .map(|view| view.cut)
            .rfind(|cut| *cut <= version)
            .unwrap_or_default()
    }

    /// Returns the sequence number of the last write included in `view`, if it is a committed snapshot.
    pub fn committed_cut(&self, view: Layer) -> Option<Version> {
        if view == self.head() {
            return None;
        }
        position(self.committed(), view).map(|at| self.views()[at].cut)
    }

    /// Returns true if the snapshot table `earlier` has an entry in its snapshot tree that this table lacks, for
    /// example a snapshot deleted since.
    pub fn lacks_view_of(&self, earlier: &ViewTable) -> bool {
        earlier.views().iter().any(|view| self.view(view.layer).is_none())
    }

    fn later(&self, view: Layer) -> impl Iterator<Item = &View> {
        self.views()[self.views().partition_point(|other| other.layer <= view)..].iter()
    }
}

impl Default for ViewTable {
    fn default() -> ViewTable {
        ViewTable::first().clone()
    }
}

/// Formats the snapshot table on one line for traces, such as `r2 0 1(0)? 3(1) | 0/v1.9:0 2/v1.20:1`. The revision
/// comes first, then each snapshot and the writable state as `id(parent)`, with `?` if hidden. After the `|` come the
/// ranges of write history, except the last, as `last layer/last version:owner`.
impl fmt::Debug for ViewTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.revision())?;
        for view in self.views() {
            let parent = view.parent.map(|parent| format!("({parent})")).unwrap_or_default();
            write!(
                f,
                " {}{parent}{}",
                view.layer,
                if view.visibility == Visibility::Hidden { "?" } else { "" }
            )?;
        }
        f.write_str(" |")?;
        for span in &self.spans()[..self.spans().len() - 1] {
            let view = span.view.map_or("-".to_string(), |view| view.to_string());
            write!(f, " {}/{}:{view}", span.last_layer, span.last_version)?;
        }
        Ok(())
    }
}

impl View {
    fn head(layer: Layer, parent: Option<Layer>) -> View {
        View {
            layer,
            parent,
            cut: Version::MAX,
            visibility: Visibility::Visible,
        }
    }
}

impl Span {
    fn of_head(head: Layer) -> Span {
        Span {
            last_layer: Layer::HEAD,
            last_version: Version::MAX,
            view: Some(head),
        }
    }
}

fn position(views: &[View], layer: Layer) -> Option<usize> {
    views.binary_search_by_key(&layer, |view| view.layer).ok()
}
