//! The view table in the snapshot model: a volume's views (its writable head and its snapshots), and the layers that
//! belong to each.

use std::collections::BTreeMap;

/// Number of a layer (the data written between two snapshots), or of a view.
pub(super) type Layer = usize;
/// Version of a write: its generation times [`GENERATION`], plus its sequence number. A version also represents the
/// written content.
pub(super) type Version = u32;

pub(super) const GENERATION: Version = 1000;
/// The version of a block that was never written.
pub(super) const HOLE: Version = 0;
/// The version of a block that was copied from the origin.
pub(super) const ORIGIN: Version = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct View {
    pub(super) parent: Option<Layer>,
    pub(super) cut: Version,
    is_kept: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Table {
    pub(super) revision: u32,
    pub(super) views: BTreeMap<Layer, View>,
    /// The view of each layer below the head's. All other layers belong to the head.
    owners: Vec<Option<Layer>>,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            revision: 0,
            views: [(0, open_view(None))].into(),
            owners: Vec::new(),
        }
    }
}

impl Table {
    pub(super) fn head(&self) -> Layer {
        self.owners.len()
    }

    pub(super) fn root(&self) -> Layer {
        *self.views.keys().next().expect("the head is a view")
    }

    pub(super) fn has(&self, view: Layer) -> bool {
        self.views.contains_key(&view)
    }

    pub(super) fn owner(&self, layer: Layer) -> Option<Layer> {
        self.owners.get(layer).copied().unwrap_or(Some(self.head()))
    }

    /// Iterates over `view` and its ancestors, from `view` to the root.
    pub(super) fn path(&self, view: Layer) -> impl Iterator<Item = Layer> + '_ {
        std::iter::successors(Some(view), |view| self.views[view].parent)
    }

    /// Returns the cut of the parent of `view`. Higher versions were written in `view` itself, and the others are
    /// inherited.
    pub(super) fn floor(&self, view: Layer) -> Version {
        self.views[&view].parent.map_or(HOLE, |parent| self.views[&parent].cut)
    }

    /// Turns the head into a snapshot of all versions up to `cut`, and creates a new head `number` as a child of
    /// `parent`.
    pub(super) fn open(&mut self, cut: Version, parent: Layer, number: Layer) {
        let closed = self.head();
        self.views.entry(closed).and_modify(|view| view.cut = cut);
        self.owners.resize(number, Some(closed));
        self.views.insert(number, open_view(Some(parent)));
    }

    /// Deletes a snapshot. A view with two children stays until one of them is gone (V4).
    pub(super) fn delete(&mut self, layer: Layer) {
        self.views.entry(layer).and_modify(|view| view.is_kept = false);
        for layer in self.path(layer).collect::<Vec<_>>() {
            let gone = self.views[&layer];
            let mut children = self.views.iter_mut().filter(|(_, view)| view.parent == Some(layer));
            let heir = children.next();
            let second = children.next();
            if gone.is_kept || second.is_some() {
                return;
            }
            let heir = heir.map(|(heir, view)| {
                view.parent = gone.parent;
                *heir
            });
            self.views.remove(&layer);
            self.owners
                .iter_mut()
                .filter(|owner| **owner == Some(layer))
                .for_each(|owner| *owner = heir);
        }
    }

    /// Assigns each layer that has lost its view to the view of the next higher layer. With `only_root`, layers are
    /// assigned only to the root view (V15).
    pub(super) fn close_spans(&mut self, only_root: bool) {
        for layer in (0..self.head()).rev() {
            let next = self.owner(layer + 1).filter(|next| !only_root || *next == self.root());
            self.owners[layer] = self.owners[layer].or(next);
        }
    }
}

fn open_view(parent: Option<Layer>) -> View {
    View {
        parent,
        cut: Version::MAX,
        is_kept: true,
    }
}
