//! The durable log store of a metadata server: the Raft log and vote in sled, and the latest snapshot in a file.

mod closing;
mod durable;
pub(crate) mod file;
pub mod sled;
pub(crate) mod snapshot_file;
