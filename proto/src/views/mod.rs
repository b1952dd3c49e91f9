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

/// The validated, immutable table of a volume's views (its snapshots and its writable head). A view is identified by a
/// layer number, and its cut is the last write version that it includes. The table's spans assign consecutive ranges of
/// layer numbers and versions to the views. Cloning the table shares the memory, and each change returns a new table.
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
    /// Layer number that identifies this snapshot or head in messages. Later snapshots have higher numbers.
    pub layer: Layer,
    /// Layer number of the snapshot from which this view inherits blocks; `None` for the oldest view.
    pub parent: Option<Layer>,
    /// The highest write version that this snapshot includes. The writable head has [`Version::MAX`].
    pub cut: Version,
    /// Whether the view is visible to users or only retained internally. The head has [`Visibility::Visible`].
    pub visibility: Visibility,
}

/// Whether a view is visible to users or only retained internally.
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

/// A contiguous part of a volume's write history, as a range of layer numbers and write versions, and the snapshot or
/// head that it belongs to. It starts just after the previous span of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// Highest layer number in this part of the write history. Each write is tagged with a layer number, which
    /// increases with every snapshot.
    pub last_layer: Layer,
    /// Highest write version in this part of the write history.
    pub last_version: Version,
    /// The snapshot or head that these writes belong to. `None` for a *dead* span: writes that were rolled back, and
    /// whose snapshots have all been deleted (rule V15).
    pub view: Option<Layer>,
}

/// Ordering key for the tables of snapshots that a volume's holders send to devices. A device never goes back to a
/// table with a lower key (rule V8).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TableStamp {
    /// The generation of the holder that sent the table.
    pub generation: Generation,
    /// Sequence number of the table among those sent by that holder.
    pub number: TableNumber,
}

/// A volume's table of snapshots as sent by a holder, with its ordering key and signature.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StampedTable {
    /// Generation of the sending holder, and its sequence number for this table.
    pub stamp: TableStamp,
    pub table: ViewTable,
    /// The root key's signature of the table, for the generation of the holder that sent it. A metadata recovery
    /// accepts the table only with this signature.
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

    /// Returns the layer number of the head, the volume's current writable state. New writes are tagged with this
    /// number.
    pub fn head(&self) -> Layer {
        self.views()[self.views().len() - 1].layer
    }

    /// Returns the layer number of the oldest view (the oldest snapshot, or the head if there is none). It is the only
    /// view without a parent.
    pub fn oldest(&self) -> Layer {
        self.views()[0].layer
    }

    /// Looks up a view by its layer number.
    pub fn view(&self, view: Layer) -> Option<&View> {
        position(self.views(), view).map(|at| &self.views()[at])
    }

    /// Returns the parent of `view`; `None` if it is the oldest view or does not exist.
    pub fn parent(&self, view: Layer) -> Option<Layer> {
        self.view(view)?.parent
    }

    /// Returns the snapshot or head that now owns the writes tagged with `layer`. A deleted snapshot's writes belong to
    /// the child that inherited its blocks, and [`Layer::HEAD`] maps to the head. `None` if these writes were rolled
    /// back and no snapshot retains them.
    pub fn view_of_layer(&self, layer: Layer) -> Option<Layer> {
        self.spans()[self.spans().partition_point(|span| span.last_layer < layer)].view
    }

    /// Returns the snapshot or head in which a block with `version` was written. `None` if that write was rolled back
    /// and no snapshot retains it.
    pub fn view_of_version(&self, version: Version) -> Option<Layer> {
        self.spans()[self.spans().partition_point(|span| span.last_version < version)].view
    }

    /// Returns the last write version included in the parent snapshot of `view`, or zero if it has no parent. A block
    /// visible in `view` was written there, not inherited, if its version is higher.
    pub fn born_above(&self, view: Layer) -> Version {
        let parent = self.parent(view).and_then(|parent| self.view(parent));
        parent.map_or(Version::ZERO, |parent| parent.cut)
    }

    /// Iterates over `view` and its ancestors, nearest first. Empty if there is no such view.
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

    /// Returns true if the writes tagged with `layer` belong to the snapshot or head `view`, or to one of its
    /// ancestors. A device keeps block index pages per layer, and reads `view` from the highest such layer that has a
    /// page for the block.
    pub fn reads_layer(&self, view: Layer, layer: Layer) -> bool {
        self.view_of_layer(layer)
            .is_some_and(|owner| self.descends_from(view, owner))
    }

    /// Iterates over the children of `view`, oldest first.
    pub fn children(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        self.later(view)
            .filter(move |other| other.parent == Some(view))
            .map(|child| child.layer)
    }

    /// Iterates over all descendants of `view`, oldest first.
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

    /// Returns the nearest common ancestor of two views, counting each view as its own ancestor.
    pub fn common_ancestor(&self, one: Layer, other: Layer) -> Option<Layer> {
        self.path(one).find(|view| self.descends_from(other, *view))
    }

    /// Returns the highest write version that any snapshot includes; zero if there are no snapshots.
    pub fn last_cut(&self) -> Version {
        self.views().iter().rev().nth(1).map_or(Version::ZERO, |view| view.cut)
    }

    /// Returns the number of dead spans: table entries for writes that were rolled back and that no snapshot retains.
    pub fn dead_spans(&self) -> usize {
        self.spans().iter().filter(|span| span.view.is_none()).count()
    }

    /// Returns the snapshot that a holder has taken but meta has not yet committed, if there is one.
    pub fn uncommitted(&self) -> Option<&View> {
        let parent = self.view(self.parent(self.head())?)?;
        let was_head = self.spans().iter().rev().nth(1)?.view == Some(parent.layer);
        (parent.visibility == Visibility::Hidden && was_head).then_some(parent)
    }

    /// Returns the committed snapshots, oldest first: all views except the writable head and a snapshot that is still
    /// being taken.
    pub fn committed(&self) -> &[View] {
        &self.views()[..self.views().len() - 1 - usize::from(self.uncommitted().is_some())]
    }

    /// Returns the cut (last included write version) of the newest committed snapshot whose cut is at most `version`;
    /// zero if there is none.
    pub fn cut_up_to(&self, version: Version) -> Version {
        self.committed()
            .iter()
            .map(|view| view.cut)
            .rfind(|cut| *cut <= version)
            .unwrap_or_default()
    }

    /// Returns the last write version included in `view`, if it is a committed snapshot.
    pub fn committed_cut(&self, view: Layer) -> Option<Version> {
        if view == self.head() {
            return None;
        }
        position(self.committed(), view).map(|at| self.views()[at].cut)
    }

    /// Returns true if some view of the table `earlier` is missing from this one.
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

/// Formats the table on one line for traces: `r2 0 1(0)? 3(1) | 0/v1.9:0 2/v1.20:1`. A `?` marks a hidden view. The
/// head's last span is omitted.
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
