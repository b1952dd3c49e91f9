//! Operations that change a view table (the list of a volume's snapshots and its writable head). Changes made by meta
//! raise the revision; changes made by a holder keep it.

use super::{Span, View, ViewTable, Visibility, position};
use crate::coverage::{self, Mark};
use crate::ids::{Layer, TableRevision, Version};
use crate::limits::{DEAD_SPANS_MAX, SPANS_MAX, VIEWS_MAX};

/// Reason why a change to a volume's table of snapshots was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TableError {
    /// The table has no snapshot with this number.
    #[error("the volume has no snapshot with the internal ID {0}")]
    NoSnapshot(Layer),
    /// The number proposed for tagging the writes after a snapshot or rollback is not above the one currently in use,
    /// or it is the reserved value [`Layer::HEAD`].
    #[error("internal snapshot ID {0} is stale: it must be higher than the volume's current one")]
    StaleNumber(Layer),
    /// The sequence number given as the new snapshot's last write is below that of an earlier snapshot, or it is zero
    /// or [`Version::MAX`].
    #[error("invalid snapshot point: write version {0} is reserved, or older than the volume's previous snapshot")]
    BadCut(Version),
    /// The table would have too many snapshots or too many ranges of write history (spans), or its revision numbers are
    /// exhausted. The spans of rollbacks are freed only while the volume has no snapshot and no lost block (rule V15).
    #[error(
        "the volume has too many snapshots or rollbacks: delete its snapshots and overwrite any \
         lost blocks, or copy the volume"
    )]
    TooMany,
}

impl ViewTable {
    /// Returns a copy of the table with a new, uncommitted snapshot of all writes up to sequence number `cut`. Later
    /// writes are tagged with `number`. Used by the attached client; the snapshot stays hidden until the metadata
    /// service commits it.
    ///
    /// # Errors
    /// `number` or `cut` is not above those in the table, or the table is full.
    pub fn close_head(&self, number: Layer, cut: Version) -> Result<ViewTable, TableError> {
        Ok(self
            .draft()
            .open(number, cut, self.head(), Visibility::Hidden)?
            .finish(self.revision()))
    }

    /// Reverts [`close_head`](Self::close_head): removes the uncommitted snapshot, whose blocks return to the writable
    /// head. Returns an unchanged copy if there is none.
    pub fn abort_attempt(&self) -> ViewTable {
        let Some(closed) = self.uncommitted() else {
            return self.clone();
        };
        let mut draft = self.draft();
        draft.views.retain(|view| view.layer < closed.layer);
        draft.views.push(View::head(closed.layer, closed.parent));
        draft.spans.retain(|span| span.last_layer < closed.layer);
        draft.spans.push(Span::of_head(closed.layer));
        draft.finish(self.revision())
    }

    /// Returns a copy of the table with a new, committed snapshot of all writes up to sequence number `cut` (rule V11).
    /// Later writes are tagged with `number`. Used by the metadata service.
    ///
    /// # Errors
    /// See [`close_head`](Self::close_head).
    pub fn snapshot(&self, number: Layer, cut: Version) -> Result<ViewTable, TableError> {
        self.revise(self.draft().open(number, cut, self.head(), Visibility::Visible)?)
    }

    /// Returns a copy of the table in which the volume is rolled back to the snapshot `to`. The previous state, up to
    /// write sequence number `cut`, is kept as a snapshot. The new writable state is a child of `to` and has the id
    /// `number`. Used by the metadata service.
    ///
    /// # Errors
    /// Any error of [`close_head`](Self::close_head); also if `to` is not a snapshot, or earlier rollbacks have left
    /// too many entries in the table.
    pub fn roll_back(&self, to: Layer, number: Layer, cut: Version) -> Result<ViewTable, TableError> {
        self.find_snapshot(to)?;
        if self.dead_spans() >= DEAD_SPANS_MAX {
            return Err(TableError::TooMany);
        }
        self.revise(self.draft().open(number, cut, to, Visibility::Visible)?)
    }

    /// Returns a copy of the table with `snapshot` deleted. A snapshot with several children is only hidden, and is
    /// removed once a single child is left (rule V4). Used by the metadata service.
    ///
    /// # Errors
    /// `snapshot` does not identify a snapshot.
    pub fn delete(&self, snapshot: Layer) -> Result<ViewTable, TableError> {
        let mut draft = self.draft();
        draft.views[self.find_snapshot(snapshot)?].visibility = Visibility::Hidden;
        let mut next = Some(snapshot);
        while let Some(view) = next {
            next = draft.remove_if_unused(view);
        }
        coverage::hit_if(
            draft.views.iter().any(|view| view.layer == snapshot),
            Mark::DeletedSnapshotHidden,
        );
        self.revise(draft)
    }

    /// Records whether a snapshot has clones. The revision is unchanged if the table already says so. Used by the
    /// metadata service.
    ///
    /// # Errors
    /// `snapshot` does not identify a snapshot.
    pub fn set_cloned(&self, snapshot: Layer, has_clones: bool) -> Result<ViewTable, TableError> {
        let mut draft = self.draft();
        draft.views[self.find_snapshot(snapshot)?].visibility = if has_clones {
            Visibility::WithClones
        } else {
            Visibility::Visible
        };
        if draft.views == self.views() {
            Ok(self.clone())
        } else {
            self.revise(draft)
        }
    }

    /// Returns true if [`close_spans`](Self::close_spans) would free any table entries that describe rolled-back writes
    /// which no snapshot retains. It does so only while the volume has no snapshots.
    ///
    /// With snapshots, an ejected replica could keep stale index pages forever, because resync never compares the
    /// blocks that a snapshot inherits:
    ///
    /// 1. Device c is ejected while it has an index page of a branch of snapshots that is then deleted.
    /// 2. The branch's range of writes is reassigned to snapshot `v`, and c rejoins.
    /// 3. On c, `v` reads that page. But `v` inherits from another branch, and the children of `v` do not inherit from
    ///    that page.
    pub fn can_close_spans(&self) -> bool {
        self.views().len() == 1 && self.dead_spans() > 0
    }

    /// Frees the table entries that describe rolled-back writes which no snapshot retains, by merging them into the
    /// volume's current state, if that is [allowed](Self::can_close_spans) (rule V15). Otherwise returns an unchanged
    /// copy. Used by the metadata service.
    ///
    /// # Errors
    /// The revision numbers are exhausted.
    pub fn close_spans(&self) -> Result<ViewTable, TableError> {
        if !self.can_close_spans() {
            return Ok(self.clone());
        }
        let mut draft = self.draft();
        draft.spans.retain(|span| span.view.is_some());
        self.revise(draft)
    }

    /// Returns a copy of this table with a different revision, for a metadata recovery.
    pub fn with_revision(&self, revision: TableRevision) -> ViewTable {
        self.draft().finish(revision)
    }

    fn find_snapshot(&self, layer: Layer) -> Result<usize, TableError> {
        let is_snapshot = |at: &usize| layer != self.head() && self.views()[*at].visibility != Visibility::Hidden;
        position(self.views(), layer)
            .filter(is_snapshot)
            .ok_or(TableError::NoSnapshot(layer))
    }

    fn draft(&self) -> Draft {
        Draft {
            views: self.views().to_vec(),
            spans: self.spans().to_vec(),
        }
    }

    fn revise(&self, draft: Draft) -> Result<ViewTable, TableError> {
        let next = self.revision().0.checked_add(1).ok_or(TableError::TooMany)?;
        Ok(draft.finish(TableRevision(next)))
    }
}

/// A mutable, unvalidated copy of a volume's table of snapshots, used while applying a change.
struct Draft {
    views: Vec<View>,
    spans: Vec<Span>,
}

impl Draft {
    fn open(mut self, number: Layer, cut: Version, parent: Layer, kept: Visibility) -> Result<Draft, TableError> {
        if self.views.len() >= VIEWS_MAX || self.spans.len() >= SPANS_MAX {
            return Err(TableError::TooMany);
        }
        let head = self.views.pop().expect("a table has a head");
        self.spans.pop();
        if number <= head.layer || number == Layer::HEAD {
            return Err(TableError::StaleNumber(number));
        }
        if cut < self.spans.last().map_or(Version::OF_ORIGIN, |span| span.last_version) || cut == Version::MAX {
            return Err(TableError::BadCut(cut));
        }
        let closed = Span {
            last_layer: Layer(number.0 - 1),
            last_version: cut,
            view: Some(head.layer),
        };
        self.views.extend([
            View {
                cut,
                visibility: kept,
                ..head
            },
            View::head(number, Some(parent)),
        ]);
        self.spans.extend([closed, Span::of_head(number)]);
        Ok(self)
    }

    /// Removes the snapshot `layer` if it is hidden (deleted, but kept for its children) and has at most one child,
    /// which then inherits its blocks. Returns its parent if it was removed.
    fn remove_if_unused(&mut self, layer: Layer) -> Option<Layer> {
        let at = position(&self.views, layer)?;
        let View {
            parent,
            visibility: kept,
            ..
        } = self.views[at];
        let mut children = self.views.iter_mut().filter(|view| view.parent == Some(layer));
        let heir = children.next();
        if kept != Visibility::Hidden || children.next().is_some() {
            return None;
        }
        for span in self.spans.iter_mut().filter(|span| span.view == Some(layer)) {
            span.view = heir.as_ref().map(|heir| heir.layer);
        }
        if let Some(heir) = heir {
            heir.parent = parent;
        }
        self.views.remove(at);
        parent
    }

    fn finish(self, revision: TableRevision) -> ViewTable {
        let runs = self.spans.chunk_by(|one, next| one.view == next.view);
        let spans = runs.filter_map(|run| run.last().copied()).collect();
        ViewTable::new(revision, self.views, spans).expect("each change leaves a table well formed")
    }
}
