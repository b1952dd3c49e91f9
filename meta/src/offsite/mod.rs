//! What the leader does for backups in stores. Pure, and nothing here is durable: the jobs are in the state.
//!
//! - [`movers`] leases jobs to movers.
//! - [`queries`] passes questions about catalogs to them.
//! - [`due`] says which backups and sweeps are due.
//! - [`survey`] finds the series that are late or failing.

pub(crate) mod due;
pub(crate) mod movers;
pub(crate) mod queries;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
