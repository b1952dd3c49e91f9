//! NBD metadata contexts, which select the information that a block status request returns: allocation or changed
//! blocks.

use bytes::BufMut;
use cairn_client::volume::api::VolumeOp;
use cairn_proto::ids::Version;

use super::limits::CONTEXTS_MAX;
use super::options::MetaContextRequest;
use super::wire::{BASE_ALLOCATION, DIRTY_BITMAP_PREFIX, STATE_DIRTY, STATE_HOLE, STATE_ZERO};

/// A dirty bitmap offered to NBD clients for incremental backups: reports the blocks changed since a given snapshot,
/// which may since have been deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bitmap {
    /// The `NAME` in `qemu:dirty-bitmap:NAME`.
    pub name: String,
    /// Sequence number of the last write included in the snapshot that the bitmap is relative to. Blocks written with a
    /// higher number are dirty.
    pub above: Version,
}

/// A metadata context selected by the client. Its id on the wire is its position among the selected contexts, starting
/// at 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Context {
    /// The `base:allocation` context, which reports holes.
    Allocation,
    /// The `qemu:dirty-bitmap:NAME` context (see QEMU's `docs/interop/nbd.rst`), which reports the blocks changed since
    /// snapshot `NAME`. Holds the sequence number of the last write that this snapshot includes.
    Dirty(Version),
}

impl Context {
    pub(super) fn op(self, offset: u64, length: u64) -> VolumeOp {
        match self {
            Context::Allocation => VolumeOp::BlockStatus { offset, length },
            Context::Dirty(above) => VolumeOp::Changes { offset, length, above },
        }
    }

    /// Returns the NBD status flags for an extent. `data` means allocated or changed, depending on the context.
    pub(super) fn flags(self, data: bool) -> u32 {
        match (self, data) {
            (Context::Allocation, false) => STATE_HOLE | STATE_ZERO,
            (Context::Dirty(_), true) => STATE_DIRTY,
            _ => 0,
        }
    }
}

/// A client's request to list or select metadata contexts.
#[derive(Debug)]
pub(super) struct ContextRequest {
    pub(super) selects: bool,
    pub(super) export: String,
    queries: Vec<String>,
}

impl ContextRequest {
    pub(super) fn new(selects: bool, request: &MetaContextRequest<'_>) -> ContextRequest {
        let queries = request.queries.iter().map(|query| query.to_string()).collect();
        ContextRequest {
            selects,
            export: request.name.to_string(),
            queries,
        }
    }

    /// Returns whether the request may match a `qemu:dirty-bitmap:` context, so that the export's dirty bitmaps must be
    /// looked up before responding.
    pub(super) fn needs_bitmaps(&self) -> bool {
        self.matches(DIRTY_BITMAP_PREFIX) || self.queries.iter().any(|query| query.starts_with(DIRTY_BITMAP_PREFIX))
    }

    /// Returns whether the request's queries match the context `name`. Wildcards (no query at all, or a query that ends
    /// with a colon) apply only to list requests.
    fn matches(&self, name: &str) -> bool {
        let is_wildcard = |query: &String| !self.selects && query.ends_with(':') && name.starts_with(query);
        (!self.selects && self.queries.is_empty())
            || self.queries.iter().any(|query| query == name || is_wildcard(query))
    }

    /// Returns the matching contexts, each with the payload of its `NBD_REP_META_CONTEXT` reply.
    pub(super) fn matching_contexts(&self, bitmaps: &[Bitmap]) -> Vec<(Context, Vec<u8>)> {
        let dirty = bitmaps
            .iter()
            .map(|it| (Context::Dirty(it.above), format!("{DIRTY_BITMAP_PREFIX}{}", it.name)));
        let all = std::iter::once((Context::Allocation, BASE_ALLOCATION.to_string())).chain(dirty);
        let meant =
            all.filter(|(_, name)| self.matches(name))
                .take(if self.selects { CONTEXTS_MAX } else { usize::MAX });
        let reply = |((context, name), id): ((Context, String), u32)| {
            let mut data = Vec::new();
            data.put_u32(if self.selects { id } else { 0 });
            data.put_slice(name.as_bytes());
            (context, data)
        };
        meant.zip(1..).map(reply).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_list_bitmaps_and_only_full_names_select_them() {
        let bitmaps = ["a", "ab"].map(|name| Bitmap {
            name: name.to_string(),
            above: Version::ZERO,
        });
        for (selects, queries, needs_bitmaps, ids) in [
            (false, vec![], true, vec![0, 0, 0]),
            (false, vec!["qemu:"], true, vec![0, 0]),
            (false, vec!["base:"], false, vec![0]),
            (true, vec!["qemu:", "base:allocation"], false, vec![1]),
            (
                true,
                vec!["qemu:dirty-bitmap:a", "base:allocation", "qemu:dirty-bitmap:c"],
                true,
                vec![1, 2],
            ),
        ] {
            let request = ContextRequest::new(selects, &MetaContextRequest { name: "v", queries });
            let matched: Vec<u8> = request
                .matching_contexts(&bitmaps)
                .iter()
                .map(|(_, data)| data[3])
                .collect();
            assert_eq!((request.needs_bitmaps(), matched), (needs_bitmaps, ids), "{request:?}");
        }
    }
}
