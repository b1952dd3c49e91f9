//! A new process takes an export over from the old one, a volume at a time. `DESIGN.md` has rules T1 to T6.
//!
//! Reading order: `message` (what the two say), `old` and `new` (what each does), `members` (how connections pause),
//! `channel`.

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

/// Where two processes of an export meet: beside its first Unix socket.
pub(crate) fn socket_of(places: &[Listen]) -> Option<PathBuf> {
    let mut path = places.iter().find_map(Listen::path)?.as_os_str().to_owned();
    path.push(".takeover");
    Some(path.into())
}
