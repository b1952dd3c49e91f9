//! Live take-over: a new export process takes the connections of the old one, one volume at a time. See rules T1 to T6
//! in `DESIGN.md`.
//!
//! Reading order: `message` (the protocol), `old` and `new` (the two sides), `members` (pausing connections), `channel`
//! (the socket).

mod channel;
mod members;
mod message;
mod new;
mod old;

use std::path::PathBuf;

pub(crate) use self::channel::Channel;
pub(crate) use self::members::{Member, Members, Parcel, VolumeArrived};
pub use self::message::{Client, Connection, Disk, Message, NbdClient};
pub(crate) use self::new::{Port, Predecessor};
pub(crate) use self::old::Giver;
use crate::Listen;

/// Returns the path of the take-over socket: the export's first Unix socket path plus `.takeover`. `None` if it has no
/// Unix socket.
pub(crate) fn socket_of(places: &[Listen]) -> Option<PathBuf> {
    let mut path = places.iter().find_map(Listen::path)?.as_os_str().to_owned();
    path.push(".takeover");
    Some(path.into())
}
