//! vhost-user-blk.
//!
//! Reading order: [`protocol`] (without I/O), `sockets` and `seat` (where hypervisors connect), `connection` (moves
//! messages and files), `channel` and `mapping` (system calls).

pub mod protocol;

mod bus_error;
mod channel;
mod connection;
mod eventfd;
mod mapping;
mod seat;
mod sockets;

pub(crate) use sockets::{Sockets, pass_sockets, socket_file, socket_name, take_sockets};
