//! Server for the Network Block Device (NBD) protocol.
//!
//! Reading order: [`protocol`] (state machines without I/O), `acceptor` (accepts connections), `connection` (socket
//! I/O), `channel` (TLS).

pub mod protocol;

mod acceptor;
mod channel;
mod connection;
mod slots;

pub(crate) use acceptor::{Acceptor, PendingAcceptor};
pub(crate) use connection::{Admission, adopt};
