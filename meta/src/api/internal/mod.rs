//! The services of `cairn.internal.v1`.

mod advice;
mod clients;
mod guests;
pub(crate) mod hosts;
mod load;
mod members;
mod movers;
mod nodes;
pub(crate) mod processes;
mod readers;
pub(crate) mod relay;
mod revoked;
pub(crate) mod tasks;
