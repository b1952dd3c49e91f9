//! Binary encoding of view tables, and validation of their invariants.

use std::ops::Range;
use std::sync::Arc;

use super::{Parts, Span, StampedTable, TableStamp, View, ViewTable, Visibility, position};
use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{Generation, Layer, TableNumber, TableRevision, Version};
use crate::limits::{SPANS_MAX, VIEWS_MAX};

impl ViewTable {
    /// Maximum encoded size, in bytes, of a volume's table of snapshots.
    pub const BYTES_MAX: usize = encoded_bytes(VIEWS_MAX, SPANS_MAX);

    /// Builds a volume's table of snapshots from its parts, and validates it.
    ///
    /// # Errors
    /// The parts exceed a limit, or violate an invariant listed on [`ViewTable`].
    pub fn new(revision: TableRevision, views: Vec<View>, spans: Vec<Span>) -> Result<ViewTable, DecodeError> {
        if !are_views_valid(&views) {
            return Err(DecodeError::Invalid("views"));
        }
        if !are_spans_valid(&views, &spans) {
            return Err(DecodeError::Invalid("spans"));
        }
        let subtrees = subtrees(&views);
        Ok(ViewTable(Arc::new(Parts {
            revision,
            views,
            spans,
            subtrees,
        })))
    }

    /// Returns the encoded size of this table in bytes.
    pub fn encoded_bytes(&self) -> usize {
        encoded_bytes(self.views().len(), self.spans().len())
    }

    /// Appends the wire encoding of the volume's table of snapshots. First come the revision and the numbers of `View`
    /// and `Span` entries, `u32` each. Then each `View`: layer `u32`, parent `u32`, cut `u64`, visibility `u8`. Then
    /// each `Span`: last layer `u32`, view `u32`, last version `u64`. `u32::MAX` encodes a parent or view of `None`.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_u32(self.revision().0);
        out.put_u32(self.views().len() as u32);
        out.put_u32(self.spans().len() as u32);
        for view in self.views() {
            out.put_u32(view.layer.0);
            out.put_u32(view.parent.map_or(u32::MAX, |parent| parent.0));
            out.put_u64(view.cut.to_bits());
            out.put_u8(view.visibility as u8);
        }
        for span in self.spans() {
            out.put_u32(span.last_layer.0);
            out.put_u32(span.view.map_or(u32::MAX, |view| view.0));
            out.put_u64(span.last_version.to_bits());
        }
    }

    /// Decodes and validates the output of [`encode`](Self::encode).
    pub fn decode(reader: &mut Reader<'_>) -> Result<ViewTable, DecodeError> {
        let revision = TableRevision(reader.u32()?);
        let views = reader.count("views", VIEWS_MAX)?;
        let spans = reader.count("spans", SPANS_MAX)?;
        let views = (0..views).map(|_| get_view(reader)).collect::<Result<_, _>>()?;
        let spans = (0..spans).map(|_| get_span(reader)).collect::<Result<_, _>>()?;
        ViewTable::new(revision, views, spans)
    }

    /// Encodes the table for a protobuf field. The initial table of a new volume is encoded as empty.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if !self.is_first() {
            self.encode(&mut out);
        }
        out
    }

    /// Decodes and validates the output of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8]) -> Result<ViewTable, DecodeError> {
        if bytes.is_empty() {
            return Ok(ViewTable::default());
        }
        let mut reader = Reader::new(bytes);
        let table = ViewTable::decode(&mut reader)?;
        reader.finish().map(|()| table)
    }
}

impl StampedTable {
    /// Appends the wire encoding of a signed table of snapshots: the stamp's `generation` and `number`, `u32` each,
    /// then the proof and the table.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_u32(self.stamp.generation.get());
        out.put_u32(self.stamp.number.0);
        out.put_bytes(&self.proof.to_bytes());
        self.table.encode(out);
    }

    /// Decodes and validates the output of [`encode`](Self::encode).
    pub fn decode(reader: &mut Reader<'_>) -> Result<StampedTable, DecodeError> {
        let stamp = TableStamp {
            generation: Generation::new(reader.u32()?).ok_or(DecodeError::Invalid("generation"))?,
            number: TableNumber(reader.u32()?),
        };
        let proof = crate::signed::TableProof::decode(reader)?.into();
        ViewTable::decode(reader).map(|table| StampedTable { stamp, table, proof })
    }
}

const fn encoded_bytes(views: usize, spans: usize) -> usize {
    12 + views * 17 + spans * 16
}

fn get_optional_layer(reader: &mut Reader<'_>) -> Result<Option<Layer>, DecodeError> {
    reader.u32().map(|number| (number != u32::MAX).then_some(Layer(number)))
}

fn get_view(reader: &mut Reader<'_>) -> Result<View, DecodeError> {
    Ok(View {
        layer: Layer(reader.u32()?),
        parent: get_optional_layer(reader)?,
        cut: Version::from_bits(reader.u64()?),
        visibility: match reader.u8()? {
            0 => Visibility::Hidden,
            1 => Visibility::Visible,
            2 => Visibility::WithClones,
            _ => return Err(DecodeError::Invalid("kept")),
        },
    })
}

fn get_span(reader: &mut Reader<'_>) -> Result<Span, DecodeError> {
    Ok(Span {
        last_layer: Layer(reader.u32()?),
        view: get_optional_layer(reader)?,
        last_version: Version::from_bits(reader.u64()?),
    })
}

fn are_views_valid(views: &[View]) -> bool {
    let has_parent = |(at, view): (usize, &View)| match view.parent {
        None => at == 0,
        Some(parent) => position(&views[..at], parent).is_some(),
    };
    views.len() <= VIEWS_MAX
        && views.is_sorted_by(|one, next| one.layer < next.layer)
        && views.iter().enumerate().all(has_parent)
        && views
            .last()
            .is_some_and(|head| head.layer != Layer::HEAD && head.visibility == Visibility::Visible)
}

/// Returns true if `spans`, which assign ranges of the write history to the snapshots and head in `views`, satisfy the
/// invariants of `ViewTable`. `views` must already have been validated.
fn are_spans_valid(views: &[View], spans: &[Span]) -> bool {
    let follows = |one: &Span, next: &Span| {
        one.last_layer < next.last_layer
            && one.last_version <= next.last_version
            && (Version::OF_ORIGIN..Version::MAX).contains(&one.last_version)
            && one.view != next.view
    };
    let span_of = |layer: Layer| spans.partition_point(|span| span.last_layer < layer);
    let has_own_span = |view: &View| {
        let span = spans[span_of(view.layer)];
        (span.view, span.last_version) == (Some(view.layer), view.cut)
    };
    let is_in_place =
        |at: usize, view: View| at <= span_of(view.layer) && view.parent.is_none_or(|parent| span_of(parent) < at);
    let has_owner = |(at, span): (usize, &Span)| match span.view {
        None => at > 0,
        Some(owner) => position(views, owner).is_some_and(|owner| is_in_place(at, views[owner])),
    };
    spans.len() <= SPANS_MAX
        && spans.last() == Some(&Span::of_head(views[views.len() - 1].layer))
        && spans.is_sorted_by(follows)
        && views.iter().all(has_own_span)
        && spans.iter().enumerate().all(has_owner)
}

fn subtrees(views: &[View]) -> Vec<Range<usize>> {
    let parent = |at: usize| views[at].parent.and_then(|parent| position(views, parent));
    // Children come after their parents. The first pass computes each range relative to the start of its parent's
    // range.
    let mut ranges: Vec<Range<usize>> = views.iter().map(|_| 0..1).collect();
    for (child, parent) in (0..views.len()).rev().filter_map(|at| Some((at, parent(at)?))) {
        let start = ranges[parent].end;
        ranges[child] = start..start + ranges[child].end;
        ranges[parent].end = ranges[child].end;
    }
    for (child, parent) in (0..views.len()).filter_map(|at| Some((at, parent(at)?))) {
        let base = ranges[parent].start;
        ranges[child] = base + ranges[child].start..base + ranges[child].end;
    }
    ranges
}
