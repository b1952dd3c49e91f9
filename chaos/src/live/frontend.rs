//! A test guest's connection to an export, over NBD or vhost-user-blk. Requests and replies use the NBD types for both
//! protocols.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::cluster::export_dir;
use cairn_testkit::nbd::{Command, Connection, Reply};
use cairn_testkit::vhost::{Client, Request};

/// Maximum number of requests in flight on one connection.
pub(super) const DEPTH: usize = 4;
/// Maximum number of blocks in a read or write.
pub(super) const REQUEST_BLOCKS_MAX: u64 = 1024;
const SLOT_BYTES: usize = REQUEST_BLOCKS_MAX as usize * BLOCK_BYTES;
/// How long connecting over vhost-user may take. It needs the metadata servers.
const CONNECT_BOUND: Duration = Duration::from_secs(10);
/// The error of a failed vhost-user request. Virtio has no other error code.
const EIO: u32 = 5;

/// The protocol by which a guest reaches its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Frontend {
    /// NBD over a Unix socket.
    Nbd,
    /// vhost-user-blk. `cairn attach` must have made the socket.
    VhostUser,
}

pub(super) enum Link {
    Nbd(Connection),
    VhostUser(Box<Ring>),
}

pub(super) struct Ring {
    client: Client,
    /// For each slot in use: the number of bytes that the reply carries. A request's handle is its slot.
    slots: [Option<usize>; DEPTH],
    replies: VecDeque<(usize, bool)>,
}

impl Link {
    /// Connects to a volume at the export that has this NBD socket.
    pub(super) fn open(frontend: Frontend, nbd_socket: &Path, volume: &str) -> io::Result<Link> {
        if frontend == Frontend::Nbd {
            return Connection::open(nbd_socket, volume).map(Link::Nbd);
        }
        let socket = export_dir(nbd_socket).join(format!("vhost/{volume}.sock"));
        // Connect on another thread with a timeout, because libblkio would wait forever for a frozen export.
        let (sender, connected) = std::sync::mpsc::channel();
        std::thread::spawn(move || drop(sender.send(Client::connect(&socket, 1, DEPTH, SLOT_BYTES))));
        let client = connected.recv_timeout(CONNECT_BOUND).map_err(io::Error::other)?;
        Ok(Link::VhostUser(Box::new(Ring {
            client: client.map_err(io::Error::other)?,
            slots: [None; DEPTH],
            replies: VecDeque::new(),
        })))
    }

    /// Sends a request, and returns its handle. Flush and disconnect do not exist over vhost-user.
    pub(super) fn submit(&mut self, command: Command, offset: u64, length: u32, data: &[u8]) -> io::Result<u64> {
        let ring = match self {
            Link::Nbd(connection) => return connection.submit(command, offset, length, data),
            Link::VhostUser(ring) => ring,
        };
        let request = match command {
            Command::Read => Request::Read,
            Command::Write { .. } => Request::Write,
            Command::Trim => Request::Discard,
            Command::WriteZeroes { .. } => Request::WriteZeroes,
            Command::Flush | Command::Disconnect => return Err(io::ErrorKind::Unsupported.into()),
        };
        let slot = ring.slots.iter().position(Option::is_none).expect("a slot is free");
        ring.slots[slot] = Some(if request == Request::Read { length as usize } else { 0 });
        ring.client.buffer(slot)[..data.len()].copy_from_slice(data);
        ring.client.submit(slot, request, offset, length as usize);
        Ok(slot as u64)
    }

    /// Returns one reply, or `None` if none has come within `bound`. Over vhost-user, a dead export causes no error,
    /// only missing replies.
    pub(super) fn poll(&mut self, bound: Duration) -> io::Result<Option<Reply>> {
        let ring = match self {
            Link::Nbd(connection) => return connection.poll(bound),
            Link::VhostUser(ring) => ring,
        };
        if ring.slots.iter().all(Option::is_none) {
            std::thread::sleep(bound);
        } else if ring.replies.is_empty() {
            let replies = ring.client.poll(0, bound).map_err(io::Error::other)?;
            ring.replies.extend(replies);
        }
        Ok(ring.replies.pop_front().map(|(slot, is_done)| {
            let length = ring.slots[slot].take().expect("only what was asked is answered");
            Reply {
                handle: slot as u64,
                error: if is_done { 0 } else { EIO },
                data: ring.client.buffer(slot)[..length].to_vec(),
            }
        }))
    }
}
