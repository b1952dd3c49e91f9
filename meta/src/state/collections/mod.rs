//! The maps in which the state keeps its records, and the indexes that are derived from them.

pub(super) mod index;
pub(crate) mod lookup;
pub mod map;
pub(crate) mod watchlist;
