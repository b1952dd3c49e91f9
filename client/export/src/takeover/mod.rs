//! Live take-over: a new export process takes the connections of the old one, one volume at a time. See rules TK1 to
//! TK6 in `DESIGN.md`.
//!
//! Reading order: `message` (the protocol), `old` and `new` (the two sides), `registry` (pausing connections),
//! `channel` (the socket).

mod channel;
mod message;
mod new;
mod old;
mod registry;

use std::path::PathBuf;

pub(crate) use self::channel::Channel;
pub use self::message::{Client, Connection, Disk, Message, NbdClient};
pub(crate) use self::new::{Predecessor, Spawner};
pub(crate) use self::old::TakeoverSender;
pub(crate) use self::registry::{ConnectionRegistry, PassedConnection, Registration, VolumeArrived};
use crate::ListenAddress;

/// Returns the path of the socket on which a new export process contacts the running one to take over from it: the
/// first Unix socket path in `places` plus `.takeover`. `None` if there is no Unix socket.
pub(crate) fn socket_of(places: &[ListenAddress]) -> Option<PathBuf> {
    let mut path = places.iter().find_map(ListenAddress::path)?.as_os_str().to_owned();
    path.push(".takeover");
    Some(path.into())
}
