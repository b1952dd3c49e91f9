//! What the store does for itself between requests: scrub, compaction, giving space back.

pub(crate) mod compaction;
pub(crate) mod mend;
pub(crate) mod merge;
pub(crate) mod reclaim;
pub(crate) mod scrub;
pub(crate) mod window;
