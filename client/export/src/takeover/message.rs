//! What the old and the new process say, as JSON. A reader ignores unknown fields. Any other change needs a new one of
//! the [`VERSIONS`], and the release after it must still speak the former one, in both roles.

use std::io;
use std::ops::RangeInclusive;

use cairn_client::fencing::api::Carried;
use cairn_client::frontend::{DiskId, Lookup};
use cairn_proto::ids::{GuestTurn, Layer, VolumeId};
use serde::{Deserialize, Serialize};

/// The versions of this protocol that this program speaks.
pub(super) const VERSIONS: RangeInclusive<u32> = 1..=1;

/// The new process begins with `Hello`. Then the old one sends the others in this order, and gets `Ok` or `Refused` for
/// each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Asks for the export.
    Hello {
        /// The versions of the protocol that the new process speaks.
        versions: RangeInclusive<u32>,
        /// The id of its cluster.
        cluster: String,
    },
    /// The version that both speak from here on.
    Welcome(u32),
    /// Comes with a listening socket.
    Listener {
        /// Its absolute path, or its TCP address as it was configured.
        place: String,
        /// That of its file.
        inode: Option<u64>,
    },
    /// Start the threads, and accept nobody yet.
    Start,
    /// Get ready to open these disks of one volume. Drop the connections that have come since the last `Serve`.
    Prepare(Vec<Disk>),
    /// Accept connections. Those for the volumes with these ids must wait for their `Serve`.
    Accept(Vec<u64>),
    /// Comes with its socket, which must not be used yet.
    Connection(Box<Connection>),
    /// Serve the volume with this id, and its connections.
    Serve(u64),
    /// The old process has nothing left, and ends.
    Done,
    /// Agreed.
    Ok,
    /// Not agreed, for this reason.
    Refused(String),
}

/// A volume or a snapshot, as a connection uses it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Disk {
    pub(crate) volume: u64,
    pub(crate) snapshot: Option<u32>,
    /// The name under which it was opened.
    pub(crate) name: String,
    pub(crate) read_only: bool,
}

/// A connection between two requests.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Connection {
    pub(crate) disk: Disk,
    pub(crate) client: Client,
    /// What the old process has read of the next requests.
    pub(crate) unread: Vec<u8>,
    /// This and the next two are those of [`Carried`].
    pub(crate) is_refused: bool,
    pub(crate) has_disk: bool,
    pub(crate) turn: Option<u64>,
}

/// Who is at the other end of a connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Client {
    /// An NBD client without TLS.
    Nbd(NbdClient),
    /// The kernel, for the block device with this name as a guest.
    Block([u8; 16]),
}

/// What an NBD client has negotiated, and which guest it is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NbdClient {
    pub(crate) is_tcp: bool,
    pub(crate) export: String,
    pub(crate) size: u64,
    pub(crate) structured: bool,
    /// The cut of each dirty bitmap; `None` is `base:allocation`.
    pub(crate) contexts: Vec<Option<u64>>,
    pub(crate) probes: u32,
    /// The process that has connected may have ended, so the name can't be found anew.
    pub(crate) guest: [u8; 16],
    pub(crate) process: Option<u32>,
    pub(crate) description: String,
}

impl Message {
    /// Its bytes, without the length in front.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has no map")
    }

    /// The reverse of [`encode`](Self::encode).
    ///
    /// # Errors
    /// This version knows no such message.
    pub fn decode(bytes: &[u8]) -> io::Result<Message> {
        Ok(serde_json::from_slice(bytes)?)
    }

    /// One of each kind, for the golden files.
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
    pub(crate) fn carried(&self) -> Carried {
        Carried {
            is_refused: self.is_refused,
            has_disk: self.has_disk,
            turn: self.turn.map(GuestTurn),
        }
    }
}
