//! Background work of the store: scrub, compaction, merging buffered changes, superblock repair and space reclamation.

pub(crate) mod compaction;
pub(crate) mod growth;
pub(crate) mod merge;
pub(crate) mod reclaim;
pub(crate) mod scrub;
pub(crate) mod superblock_rewrite;
pub(crate) mod window;
