//! The Network Block Device protocol.
//!
//! Reading order: [`protocol`] (without I/O), `port` (accepts), `connection` (moves the bytes), `channel` (TLS).

pub mod protocol;

mod channel;
mod connection;
mod places;
mod port;

pub(crate) use connection::{Admission, adopt};
pub(crate) use port::Port;
