//! The table of a volume's views: its snapshots and its head.
//!
//! A *view* is a state of the volume that somebody may read. A *span* says to which view some layers and versions
//! belong. Meta changes the table, the holder sends it to the devices, and each device keeps the last one.
//!
//! | event | views (parent) | spans |
//! |---|---|---|
//! | the volume is created | 0 | 0…: 0 |
//! | snapshot `a`, with number 1 | 0 = `a`, 1 (0) | 0: 0; 1…: 1 |
//! | number 2 is given up; snapshot `b`, with 3 | 0, 1 (0) = `b`, 3 (1) | 0: 0; 1–2: 1; 3…: 3 |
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

/// A table that is well formed. A clone shares its memory, and each change returns a new table.
///
/// - Views and spans are in order of their layers. The first view is the oldest, and the last one is the head.
/// - Each view but the oldest has a parent. All spans of a parent come before those of its children.
/// - The last span of a view has the view's layer, and ends at its cut. Two views may have the same cut.
/// - Neighbouring spans have different owners. The first span belongs to the oldest view, the last one to the head.
#[derive(Clone, PartialEq, Eq)]
pub struct ViewTable(Arc<Parts>);

#[derive(PartialEq, Eq)]
struct Parts {
    revision: TableRevision,
    views: Vec<View>,
    spans: Vec<Span>,
    /// For each view, the positions of itself and its descendants in a depth-first walk.
    subtrees: Vec<Range<usize>>,
}

/// A snapshot, or the head.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct View {
    /// Its number in messages.
    pub layer: Layer,
    /// The view whose blocks it inherits.
    pub parent: Option<Layer>,
    /// It shows no version above this one. The head has [`Version::MAX`].
    pub cut: Version,
    /// Whether a user wants it. The head has [`Kept::Yes`].
    pub kept: Kept,
}

/// Whether a user wants a view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Kept {
    /// The snapshot is not committed yet, or it is deleted and has several children (rule V4).
    No = 0,
    /// It is a snapshot or the head.
    Yes = 1,
    /// It is a snapshot that has clones.
    WithClones = 2,
}

/// The layers and versions behind those of the span before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// Its highest layer.
    pub last_layer: Layer,
    /// Its highest version.
    pub last_version: Version,
    /// The view that they belong to. A *dead* span has none: its line was deleted (rule V15).
    pub view: Option<Layer>,
}

/// Orders the tables that holders send. A device never goes back to a lower stamp (rule V8).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TableStamp {
    /// The generation of the holder that sent the table.
    pub generation: Generation,
    /// The holder's number for the table.
    pub number: TableNumber,
}

/// A table as a holder has sent it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StampedTable {
    /// Who sent it, and as which one.
    pub stamp: TableStamp,
    /// The table.
    pub table: ViewTable,
    /// The root's signature for the stamp's generation. A recovery of the metadata asks for it.
    pub proof: std::sync::Arc<crate::signed::TableProof>,
}

impl ViewTable {
    /// The table of a new volume: revision 0, and view 0 as the head. A device that keeps no table works with it.
    pub fn first() -> &'static ViewTable {
        static FIRST: LazyLock<ViewTable> = LazyLock::new(|| {
            let (views, spans) = (vec![View::head(Layer(0), None)], vec![Span::of_head(Layer(0))]);
            ViewTable::new(TableRevision(0), views, spans).expect("the first table is well formed")
        });
        &FIRST
    }

    /// Whether this is the table of a new volume.
    pub fn is_first(&self) -> bool {
        self == ViewTable::first()
    }

    /// How often meta has changed the table.
    pub fn revision(&self) -> TableRevision {
        self.0.revision
    }

    /// All views, the oldest first.
    pub fn views(&self) -> &[View] {
        &self.0.views
    }

    /// All spans, in order.
    pub fn spans(&self) -> &[Span] {
        &self.0.spans
    }

    /// The view that is written.
    pub fn head(&self) -> Layer {
        self.views()[self.views().len() - 1].layer
    }

    /// The view without a parent.
    pub fn oldest(&self) -> Layer {
        self.views()[0].layer
    }

    /// The view with this number.
    pub fn view(&self, view: Layer) -> Option<&View> {
        position(self.views(), view).map(|at| &self.views()[at])
    }

    /// The parent of a view.
    pub fn parent(&self, view: Layer) -> Option<Layer> {
        self.view(view)?.parent
    }

    /// The view to which a layer belongs. For a deleted view that is its heir; for [`Layer::HEAD`] it is the head.
    pub fn view_of_layer(&self, layer: Layer) -> Option<Layer> {
        self.spans()[self.spans().partition_point(|span| span.last_layer < layer)].view
    }

    /// The view in which a block of this version was born.
    pub fn view_of_version(&self, version: Version) -> Option<Layer> {
        self.spans()[self.spans().partition_point(|span| span.last_version < version)].view
    }

    /// A block that the view shows was born there if its version is above this one: the cut of the parent, or zero.
    pub fn born_above(&self, view: Layer) -> Version {
        let parent = self.parent(view).and_then(|parent| self.view(parent));
        parent.map_or(Version::ZERO, |parent| parent.cut)
    }

    /// The view, its parent, the parent's parent, and so on. Empty if there is no such view.
    pub fn path(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        std::iter::successors(self.view(view).map(|view| view.layer), |view| self.parent(*view))
    }

    /// Whether `ancestor` is on the path of `view`, which includes `view` itself. It does not walk the path.
    pub fn descends_from(&self, view: Layer, ancestor: Layer) -> bool {
        let subtree = |view| position(self.views(), view).map(|at| &self.0.subtrees[at]);
        subtree(view)
            .zip(subtree(ancestor))
            .is_some_and(|(inner, outer)| outer.contains(&inner.start))
    }

    /// Whether a layer belongs to a view on the path of `view`. Of these layers, the highest one with a page counts.
    pub fn reads_layer(&self, view: Layer, layer: Layer) -> bool {
        self.view_of_layer(layer)
            .is_some_and(|owner| self.descends_from(view, owner))
    }

    /// The views whose parent this view is, the oldest first.
    pub fn children(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        self.later(view)
            .filter(move |other| other.parent == Some(view))
            .map(|child| child.layer)
    }

    /// The children of a view, their children, and so on, the oldest first.
    pub fn descendants(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        self.later(view)
            .map(|other| other.layer)
            .filter(move |other| self.descends_from(*other, view))
    }

    /// The view that gets this one's blocks when it is deleted: its only child.
    pub fn heir(&self, view: Layer) -> Option<Layer> {
        let mut children = self.children(view);
        children.next().filter(|_| children.next().is_none())
    }

    /// The newest view that is on both paths.
    pub fn common_ancestor(&self, one: Layer, other: Layer) -> Option<Layer> {
        self.path(one).find(|view| self.descends_from(other, *view))
    }

    /// The highest cut of a snapshot; zero without snapshots.
    pub fn last_cut(&self) -> Version {
        self.views().iter().rev().nth(1).map_or(Version::ZERO, |view| view.cut)
    }

    /// How many spans belong to no view.
    pub fn dead_spans(&self) -> usize {
        self.spans().iter().filter(|span| span.view.is_none()).count()
    }

    /// The view that a holder has closed and that meta has not committed.
    pub fn uncommitted(&self) -> Option<&View> {
        let parent = self.view(self.parent(self.head())?)?;
        let was_head = self.spans().iter().rev().nth(1)?.view == Some(parent.layer);
        (parent.kept == Kept::No && was_head).then_some(parent)
    }

    /// The views that meta has closed, the oldest first: all but the head and an attempt.
    pub fn committed(&self) -> &[View] {
        &self.views()[..self.views().len() - 1 - usize::from(self.uncommitted().is_some())]
    }

    /// The highest cut of these views that is not above this version; zero if there is none.
    pub fn cut_up_to(&self, version: Version) -> Version {
        self.committed()
            .iter()
            .map(|view| view.cut)
            .rfind(|cut| *cut <= version)
            .unwrap_or_default()
    }

    /// The cut of a view that meta has closed.
    pub fn committed_cut(&self, view: Layer) -> Option<Version> {
        if view == self.head() {
            return None;
        }
        position(self.committed(), view).map(|at| self.views()[at].cut)
    }

    /// Whether a view of an earlier table is gone in this one.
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

/// One line, for traces: `r2 0 1(0)? 3(1) | 0/v1.9:0 2/v1.20:1`. A `?` marks a view that is not kept. The head's last
/// span is left out.
impl fmt::Debug for ViewTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.revision())?;
        for view in self.views() {
            let parent = view.parent.map(|parent| format!("({parent})")).unwrap_or_default();
            write!(
                f,
                " {}{parent}{}",
                view.layer,
                if view.kept == Kept::No { "?" } else { "" }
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
            kept: Kept::Yes,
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
