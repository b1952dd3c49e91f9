//! Target for NVMe over TCP. See "NVMe over TCP" in `DESIGN.md`, and rules NV1 to NV8 in `proto/RULES.md`.
//!
//! Reading order: [`protocol`] (state machines without I/O), `connection` (a socket until its host is authenticated),
//! `controller` (all sockets of one host and volume), `discovery`, `table` (the export's controllers), `meta` (lookups
//! and reports).

pub mod protocol;

mod connection;
mod controller;
mod discovery;
mod meta;
mod socket;
mod table;

pub(crate) use self::connection::Connection;
pub(crate) use self::meta::run_background_tasks;
pub(crate) use self::table::Target;
