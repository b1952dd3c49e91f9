//! The leader's part in backups to external stores. This module does no I/O and keeps nothing durable: the jobs are in
//! the replicated state.
//!
//! - `movers` leases jobs to movers, the processes that copy the data.
//! - `shares` divides the job slots of a mover among stores and tenants.
//! - `jobs` handles the movers' messages, and `monitor` runs the periodic work.
//! - `origins` directs the volumes of instant restores to the movers that serve their backups.
//! - `queries` forwards requests to list a store's backups to the movers.
//! - `refusals` finds the volumes of a request that can't be backed up.
//! - `due` determines which backups and sweeps are due.
//! - `survey` finds the backup series that are late or failing.
//! - `suspects` queues a verification of each series that a list could not read.

pub(crate) mod due;
pub(crate) mod jobs;
pub(crate) mod monitor;
pub(crate) mod movers;
mod origins;
pub(crate) mod queries;
mod refusals;
mod shares;
pub(crate) mod survey;
pub(crate) mod suspects;
#[cfg(test)]
mod tests;
mod upkeep;
