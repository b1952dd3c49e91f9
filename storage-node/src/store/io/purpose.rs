//! What an operation in flight is for.

use crate::store::api::Ticket;
use crate::store::background::window::Walker;
use crate::store::index::load::LoadKey;
use crate::store::read::{PieceNumber, ReadKey};
use crate::store::space::map::MapPage;

/// What an operation in flight is for: by this its end finds the part that waits for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Record pages and data of the batch.
    BatchWrite,
    BatchFlush,
    /// Record pages and data of a batch in one write that is durable when it ends.
    DurableBatch,
    /// A piece of a request's read.
    Read(ReadKey, PieceNumber),
    /// A block of a piece that could not be read as a whole.
    ReadBlock(ReadKey, PieceNumber, u32),
    /// A page or leaf of the index.
    Load(LoadKey),
    /// A page of the free-space map.
    MapLoad(MapPage),
    CheckpointWrite,
    CheckpointFlush,
    HeaderWrite,
    HeaderFlush,
    ZeroAhead,
    /// Makes durable what opening has read and believed.
    BelievedFlush,
    /// A superblock copy that was found damaged.
    Mend,
    MendFlush,
    /// A piece of what the scrub or compaction reads.
    Walk(Walker, u64),
    /// Blocks that the request with this ticket moves.
    MoveWrite(Ticket),
}

/// What the end of an operation says about what is durable.
pub(super) enum Durability {
    /// A write that only a flush makes durable.
    CachedWrite,
    Flush,
    /// Nothing about other writes.
    None,
}

impl Purpose {
    pub(super) fn durability(self) -> Durability {
        match self {
            Purpose::BatchWrite
            | Purpose::CheckpointWrite
            | Purpose::HeaderWrite
            | Purpose::ZeroAhead
            | Purpose::Mend
            | Purpose::MoveWrite(_) => Durability::CachedWrite,
            Purpose::BatchFlush
            | Purpose::CheckpointFlush
            | Purpose::HeaderFlush
            | Purpose::BelievedFlush
            | Purpose::MendFlush => Durability::Flush,
            Purpose::DurableBatch
            | Purpose::Read(..)
            | Purpose::ReadBlock(..)
            | Purpose::Load(_)
            | Purpose::MapLoad(_)
            | Purpose::Walk(..) => Durability::None,
        }
    }
}
