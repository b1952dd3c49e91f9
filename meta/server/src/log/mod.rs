//! The durable log store of a metadata server: the Raft log and vote in sled, and the latest snapshot in a file.

mod closing;
#[cfg(test)]
mod damage_tests;
mod database;
mod durable;
pub(crate) mod file;
#[cfg(test)]
mod full_disk_tests;
pub(crate) mod mark_file;
pub(crate) mod removal;
pub(crate) mod repair;
pub(crate) mod reserve;
pub mod sled;
pub(crate) mod snapshot_file;
