//! JSON messages of the take-over protocol between the old and the new export process. Unknown fields are ignored. Any
//! other change requires a new entry in [`VERSIONS`], and the next release must still support the previous version in
//! both roles.

use std::io;
use std::ops::RangeInclusive;

use cairn_client::fencing::api::TakeoverState;
use cairn_client::frontend::{DiskId, Lookup};
use cairn_proto::ids::{GuestTurn, Layer, VolumeId};
use serde::{Deserialize, Serialize};

/// Versions of the live restart protocol, between the old and the new server process, that this build supports.
pub(super) const VERSIONS: RangeInclusive<u32> = 3..=3;

/// A message of the take-over protocol, by which a new export process inherits the sockets and connections of the old
/// one. The new process sends `Hello`. The old process then sends the other requests in the order listed, and receives
/// `Ok` or `Refused` for each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Sent by the new export process to ask the running one to hand over its sockets and connections.
    Hello {
        /// Protocol versions that the new process supports.
        versions: RangeInclusive<u32>,
        /// Id of the cluster that the new process is configured for.
        cluster: String,
    },
    /// Announces the protocol version that both processes use from now on.
    Welcome(u32),
    /// Passes a listening socket, attached as a file descriptor.
    Listener {
        /// Absolute path of the socket, or its TCP address as configured.
        place: String,
        /// Inode number of the Unix socket's file. `None` for TCP.
        inode: Option<u64>,
    },
    /// Tells the new process to start its threads without accepting connections yet.
    Start,
    /// Tells the new process to fetch the metadata and encryption keys of the listed disks, which are one volume or its
    /// snapshots, ahead of serving them. The new process also discards any connections received since the last `Serve`.
    Prepare(Vec<Disk>),
    /// Tells the new process to start accepting connections. A connection to one of the listed volume ids must wait
    /// until the old process hands that volume over with a `Serve` message.
    Accept(Vec<u64>),
    /// Passes a client connection to the new process, with its socket attached. The new process must not use the socket
    /// until it receives the `Serve` message for the connection's volume.
    Connection(Box<Connection>),
    /// Passes a file with the input that precedes the `unread` bytes of the next `Connection`. Used
    /// for input that is too long for a message, because it contains writes that wait for free space.
    Unread,
    /// Tells the new process to start serving the volume with this id, including the connections passed for it.
    Serve(u64),
    /// The old process has handed everything over and is about to exit.
    Done,
    /// Response: the request was accepted.
    Ok,
    /// Response: the request was refused, with the reason.
    Refused(String),
}

/// Identifies the volume or snapshot that a connection has open, and its access mode.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Disk {
    pub(crate) volume: u64,
    pub(crate) snapshot: Option<u32>,
    /// Name under which the volume or snapshot was opened.
    pub(crate) name: String,
    pub(crate) read_only: bool,
}

/// Serialized state of a client connection that is paused between two requests.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Connection {
    pub(crate) disk: Disk,
    pub(crate) client: Client,
    /// Bytes of requests that the old process has read from the socket and has not completed.
    pub(crate) unread: Vec<u8>,
    /// Whether this connection's client has been fenced off from the volume, so that all its operations are rejected.
    /// This and the next two fields carry the client's access rights, a [`TakeoverState`], to the new process.
    pub(crate) is_refused: bool,
    pub(crate) has_disk: bool,
    pub(crate) turn: Option<u64>,
}

/// The kind of peer at the other end of a transferred connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Client {
    /// An NBD client without TLS.
    Nbd(NbdClient),
    /// The kernel's NBD client, for the block device with this unique id.
    Block([u8; 16]),
}

/// The negotiated parameters and guest identity of a transferred NBD connection.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NbdClient {
    pub(crate) is_tcp: bool,
    pub(crate) export: String,
    pub(crate) size: u64,
    pub(crate) structured: bool,
    /// The NBD metadata contexts that the client has selected. `None` stands for `base:allocation`. `Some` stands for a
    /// dirty bitmap, and holds the sequence number of the last write in the snapshot that the bitmap is relative to.
    pub(crate) contexts: Vec<Option<u64>>,
    pub(crate) probes: u32,
    /// The 16-byte id by which the cluster recognizes the client's VM for fencing. Transferred rather than recomputed,
    /// because it may be derived from the process that opened the connection, which may have exited since.
    pub(crate) guest: [u8; 16],
    pub(crate) process: Option<u32>,
    pub(crate) description: String,
}

impl Message {
    /// Serializes the message as JSON, without the length prefix.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has no map")
    }

    /// Parses a message written by [`encode`](Self::encode).
    ///
    /// # Errors
    /// The bytes are not a message that this version understands.
    pub fn decode(bytes: &[u8]) -> io::Result<Message> {
        Ok(serde_json::from_slice(bytes)?)
    }

    /// Returns one sample of each kind of message, for the golden-file compatibility tests.
    pub fn samples() -> Vec<Message> {
        let disk = Disk::new((VolumeId(7), Some(Layer(2))), "vm1@monday", true);
        let connection = |client| {
            Message::Connection(Box::new(Connection {
                disk: disk.clone(),
                client,
                unread: vec![0x25, 0x60],
                is_refused: false,
                has_disk: true,
                turn: Some(3),
            }))
        };
        vec![
            Message::Hello {
                versions: 1..=1,
                cluster: "id".to_string(),
            },
            Message::Welcome(1),
            Message::Listener {
                place: "/run/cairn/nbd.sock".to_string(),
                inode: Some(9),
            },
            Message::Start,
            Message::Prepare(vec![disk.clone()]),
            Message::Accept(vec![7]),
            connection(Client::Nbd(NbdClient {
                contexts: vec![None, Some(5)],
                ..NbdClient::default()
            })),
            connection(Client::Block([1; 16])),
            Message::Serve(7),
            Message::Done,
            Message::Ok,
            Message::Refused("why".to_string()),
            Message::Unread,
        ]
    }
}

impl Disk {
    pub(crate) fn new((volume, snapshot): DiskId, name: &str, read_only: bool) -> Disk {
        Disk {
            volume: volume.0,
            snapshot: snapshot.map(|layer| layer.0),
            name: name.to_string(),
            read_only,
        }
    }

    pub(crate) fn id(&self) -> DiskId {
        (VolumeId(self.volume), self.snapshot.map(Layer))
    }

    pub(super) fn lookup(&self) -> Lookup {
        let (volume, snapshot) = self.id();
        snapshot.map_or(Lookup::Id(volume), |layer| Lookup::Snapshot(volume, layer))
    }
}

impl Connection {
    pub(crate) fn carried(&self) -> TakeoverState {
        TakeoverState {
            is_refused: self.is_refused,
            has_disk: self.has_disk,
            turn: self.turn.map(GuestTurn),
        }
    }
}
