//! Server for the Network Block Device (NBD) protocol.
//!
//! Reading order: [`protocol`] (state machines without I/O), `connection` (socket I/O), `channel` (TLS).

pub mod protocol;

mod channel;
mod connection;
mod slots;

pub(crate) use connection::{Admission, Connection, adopt};
