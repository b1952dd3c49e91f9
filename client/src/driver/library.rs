//! The async API through which programs use volumes: `Client` and `Volume`, built on the driver.

mod changes;
mod handle;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cairn_api::MetaClient;
use cairn_proto::ids::{GuestName, Layer, VolumeId};
use cairn_proto::units::ByteSize;
use cairn_trust::Credential;
use cairn_wire::busy_poll::BUSY_POLL_DEFAULT;
use tokio::sync::{Semaphore, oneshot};

pub use self::changes::{ChangeBase, Changes, merge_changes};
use self::handle::{GuestIdentity, Handle, UsageGuard};
use super::limits::{GUEST_ID_SHOWN_MAX, LIBRARY_BYTES_MAX, LIBRARY_OPS_MAX, LIBRARY_PERMIT_BYTES};
use super::mailbox::{Command, Waiter};
use super::{DriverHandle, OpenError, Settings, ShutdownSummary, StartError, ThreadDied};
use crate::core::api::VolumeDescription;
use crate::frontend::{Event, disk_id};
use crate::keys::Keks;
use crate::volume::api::{OP_BYTES_MAX, StatusExtent, VolumeError, VolumeOp, VolumeReply};

/// A client of one cluster, with one thread that serves any number of volumes. For exclusive access to a volume, the
/// whole client counts as one user, like one VM.
#[derive(Clone, Debug)]
pub struct Client {
    running: Arc<DriverHandle>,
    program: GuestIdentity,
}

impl Client {
    /// Starts a client for the credential's cluster. The credential needs the role `hypervisor`. `description` is shown
    /// to operators who check which client has a volume attached. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The metadata servers refuse the credential, or the thread can't be spawned.
    pub async fn start(credential: &Credential, description: &str) -> Result<Client, StartError> {
        Client::start_with_keys(credential, description, Keks::default()).await
    }

    /// Like [`start`](Self::start), but the client can also open volumes encrypted under the key-encryption keys
    /// `keys`.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub async fn start_with_keys(credential: &Credential, description: &str, keys: Keks) -> Result<Client, StartError> {
        let name = GuestName(*cairn_trust::random());
        Client::start_program(credential, description, keys, GuestIdentity::Random(name)).await
    }

    /// Like [`start_with_keys`](Self::start_with_keys), for a program that keeps its guest identity `name` across
    /// restarts. If another guest has taken a volume meanwhile, operations on it fail with [`VolumeError::Lost`]. Each
    /// volume stays in use until [`Volume::close`]. Only one client at a time may use `name`, which is also shown to
    /// operators.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub async fn start_as(credential: &Credential, name: &str, keys: Keks) -> Result<Client, StartError> {
        let description: String = name.chars().take(GUEST_ID_SHOWN_MAX).collect();
        Client::start_program(
            credential,
            &description,
            keys,
            GuestIdentity::Named(GuestName::of_id(name)),
        )
        .await
    }

    /// Like [`start_with_keys`](Self::start_with_keys), for a command that must never take a volume from a guest.
    /// Operations on a volume that is in use fail with [`VolumeError::Gone`]. Its writes can't use the last free space
    /// of a device, which is kept for guests.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub async fn start_command(credential: &Credential, description: &str, keys: Keks) -> Result<Client, StartError> {
        Client::start_program(credential, description, keys, GuestIdentity::Command).await
    }

    /// Like [`start_command`](Self::start_command), for a background job in a server. Its snapshot reads have lower
    /// priority than guest I/O, and it tracks the key and server addresses of `meta`.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub async fn start_in_background(meta: MetaClient, description: &str, keys: Keks) -> Result<Client, StartError> {
        let settings = Settings {
            is_command: true,
            is_background: true,
            keys,
            ..Settings::default()
        };
        let running = Arc::new(DriverHandle::start(meta, description, settings, Vec::new()).await?);
        Ok(Client {
            running,
            program: GuestIdentity::Command,
        })
    }

    async fn start_program(
        credential: &Credential,
        description: &str,
        keys: Keks,
        program: GuestIdentity,
    ) -> Result<Client, StartError> {
        let settings = Settings {
            is_command: matches!(program, GuestIdentity::Command),
            keys,
            busy_poll: BUSY_POLL_DEFAULT,
            ..Settings::default()
        };
        let running = DriverHandle::start(MetaClient::of(credential), description, settings, Vec::new()).await?;
        let running = Arc::new(running);
        Ok(Client { running, program })
    }

    /// Returns the id under which the metadata servers record this client's attachments.
    pub fn id(&self) -> cairn_proto::ids::ClientId {
        cairn_proto::ids::ClientId(*self.running.ids().last().expect("a client has one I/O thread"))
    }

    /// Switches to the new credential that `cairn access rotate` has created. Open volumes are not interrupted.
    ///
    /// # Errors
    /// The credential belongs to another principal or cluster, or is revoked. The client then keeps its current key.
    pub fn rotate(&self, credential: &Credential) -> Result<(), String> {
        self.running.identity.rotate(credential).map(drop)
    }

    /// Opens a volume. The first operation acquires exclusive write access, taking it from any other client.
    /// `VOLUME@SNAPSHOT` opens a snapshot for reading, which needs no exclusive access.
    ///
    /// # Errors
    /// There is no such volume, its key-encryption key is missing or wrong, or the metadata servers are unreachable.
    pub async fn open(&self, name: &str) -> Result<Volume, OpenError> {
        self.open_as(name, false).await
    }

    async fn open_as(&self, name: &str, is_read_only: bool) -> Result<Volume, OpenError> {
        let (reply, receiver) = oneshot::channel();
        let handle = Handle::new(name, self.program, is_read_only, reply);
        self.running.send(Command::Add(Box::new(handle)));
        let (usage, description) = receiver.await.map_err(|_| OpenError::Shutdown)??;
        Ok(Volume {
            client: self.clone(),
            usage,
            description,
            is_read_only,
            operations: Arc::new(Semaphore::new(LIBRARY_OPS_MAX)),
            bytes: Arc::new(Semaphore::new(LIBRARY_BYTES_MAX / LIBRARY_PERMIT_BYTES)),
        })
    }

    /// Opens a volume for reading, without taking it from any guest. While a guest holds the volume, a read may see a
    /// write in progress.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub async fn open_read_only(&self, name: &str) -> Result<Volume, OpenError> {
        self.open_as(name, true).await
    }

    /// Shuts the client down gracefully: operations in flight finish, and write access to all volumes is given up. All
    /// clones of this client, and their volumes, are unusable afterwards.
    ///
    /// # Errors
    /// The client's thread had already died.
    pub async fn shut_down(self) -> Result<ShutdownSummary, ThreadDied> {
        self.running.stop();
        self.running.ended().await
    }
}

#[cfg(test)]
impl From<DriverHandle> for Client {
    fn from(running: DriverHandle) -> Client {
        Client {
            running: Arc::new(running),
            program: GuestIdentity::Command,
        }
    }
}

/// An open volume. Offsets and lengths are in bytes, and must lie within the volume. A completed write is durable and
/// visible to every reader. An operation waits while too few replicas are reachable, and fails only for the reasons in
/// [`VolumeError`]. Dropping an operation's future does not undo the operation.
#[derive(Debug)]
pub struct Volume {
    client: Client,
    usage: UsageGuard,
    description: VolumeDescription,
    is_read_only: bool,
    operations: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

impl Volume {
    /// Opens a volume with a dedicated client and thread. To open many volumes, use [`Client::open`].
    ///
    /// # Errors
    /// There is no such volume, or the metadata servers are unreachable.
    pub async fn open(credential: &Credential, name: &str) -> Result<Volume, OpenError> {
        let client = Client::start(credential, "library").await;
        let client = client.map_err(|error| OpenError::Unreachable(error.to_string()))?;
        client.open(name).await
    }

    /// Returns the name of the volume.
    pub fn name(&self) -> &str {
        &self.description.name
    }

    /// Returns the volume's id and, for a snapshot, the snapshot's number within the volume. Unlike a name, this pair
    /// is never reused for another disk.
    pub fn id(&self) -> (VolumeId, Option<Layer>) {
        disk_id(&self.description)
    }

    /// Returns the size that the volume had when it was opened.
    pub fn size(&self) -> ByteSize {
        self.description.size
    }

    /// Reads `length` bytes at `offset`; at most 32 MiB.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes, VolumeError> {
        match self.run(VolumeOp::Read { offset, length }, length as usize).await? {
            VolumeReply::Read(pieces) => Ok(joined(pieces)),
            other => panic!("a read was answered with {other:?}"),
        }
    }

    /// Writes `data` at `offset`; at most 32 MiB. Block-aligned memory at a block-aligned offset is sent without
    /// copying.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        let length = data.len();
        self.run(VolumeOp::Write { offset, data }, length).await.map(drop)
    }

    /// Flushes the volume. There is nothing to wait for, because every completed write is already durable.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn flush(&self) -> Result<(), VolumeError> {
        self.run(VolumeOp::Flush, 0).await.map(drop)
    }

    /// Discards a range to free its space. The range reads as zeroes afterwards.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn discard(&self, offset: u64, length: u64) -> Result<(), VolumeError> {
        self.run(VolumeOp::Discard { offset, length }, 0).await.map(drop)
    }

    /// Sets a range to zeroes. If `may_discard` is set, its space may also be freed.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn write_zeroes(&self, offset: u64, length: u64, may_discard: bool) -> Result<(), VolumeError> {
        let op = VolumeOp::WriteZeroes {
            offset,
            length,
            may_discard,
        };
        self.run(op, 0).await.map(drop)
    }

    /// Returns the extents of data and holes from `offset` on. They may cover less than `length` bytes.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn block_status(&self, offset: u64, length: u64) -> Result<Vec<StatusExtent>, VolumeError> {
        match self.run(VolumeOp::BlockStatus { offset, length }, 0).await? {
            VolumeReply::BlockStatus(extents) => Ok(extents),
            other => panic!("a block status was answered with {other:?}"),
        }
    }

    /// Reports that the program has changed the volume's record at the metadata servers, such as by starting an
    /// import. The devices then get the new record before any later write.
    pub fn note_revised(&self) {
        self.usage.address.send(handle::Message::Revised);
    }

    /// Closes the volume: waits for operations in flight, and gives up write access. Closing the last handle also
    /// unregisters the program as the volume's user. It may open the volume again later, but must then discard any
    /// cached content.
    pub async fn close(self) {
        // An error means that the thread has exited, after releasing the attachment if it could.
        let _ = self.usage.end().await;
    }

    async fn run(&self, op: VolumeOp, payload: usize) -> Result<VolumeReply, VolumeError> {
        if payload > OP_BYTES_MAX as usize {
            return Err(VolumeError::Invalid("the operation exceeds the maximum size of 32 MiB"));
        }
        if self.is_read_only && op.writes() {
            return Err(VolumeError::Invalid("the volume was opened read-only"));
        }
        let shutdown = |_| VolumeError::Shutdown;
        let permits = [self.operations.clone().acquire_owned().await.map_err(shutdown)?, {
            let count = payload.div_ceil(LIBRARY_PERMIT_BYTES) as u32;
            self.bytes.clone().acquire_many_owned(count).await.map_err(shutdown)?
        }];
        let (reply, receiver) = oneshot::channel();
        let waiter = Waiter { reply, permits };
        self.usage.address.notify(Event::Request(op, waiter));
        receiver.await.unwrap_or(Err(VolumeError::Shutdown))
    }
}

fn joined(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 {
        return pieces.remove(0);
    }
    let mut all = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
    pieces.iter().for_each(|piece| all.extend_from_slice(piece));
    all.freeze()
}
