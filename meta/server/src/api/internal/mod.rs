//! The gRPC services of `cairn.internal.v1`, which Cairn's own processes call: clients, storage nodes, movers and other
//! metadata servers.

pub(super) mod clients;
mod guests;
pub(crate) mod hosts;
pub(super) mod load;
pub(super) mod members;
mod mirrors;
pub(super) mod movers;
pub(super) mod nodes;
pub(super) mod paths;
pub(crate) mod processes;
mod readers;
pub(crate) mod relay;
mod revoked;
mod store_usage;
pub(super) mod targets;
pub(crate) mod tasks;
