//! Server for the Network Block Device (NBD) protocol.
//!
//! Reading order: [`protocol`] (state machines without I/O), `port` (accepts connections), `connection` (socket I/O),
//! `channel` (TLS).

pub mod protocol;

mod channel;
mod connection;
mod places;
mod port;

pub(crate) use connection::{Admission, adopt};
pub(crate) use port::Port;
