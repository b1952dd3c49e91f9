//! Volumes for programs: an asynchronous face of the driver.

mod changes;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use cairn_api::{ClientError, Code, MetaClient};
use cairn_proto::ids::{ClientId, GuestName};
use cairn_proto::units::ByteSize;
use cairn_trust::Credential;
use cairn_wire::busy_poll::BUSY_POLL_DEFAULT;
use tokio::sync::{Semaphore, oneshot};

pub use self::changes::Changes;
use super::directory::ThreadIndex;
use super::limits::{
    GUEST_ID_SHOWN_MAX, LIBRARY_BYTES_MAX, LIBRARY_OPS_MAX, LIBRARY_PERMIT_BYTES, REVOKED_KEYS_DEADLINE,
};
use super::mailbox::{Command, Usage, Waiter};
use super::meta::{Identity, OpenError, answer_jobs, attend, permits};
use super::running::Questions;
use super::sessions::Program;
use super::{Core, Died, Ended, Listener, Running, Settings, start};
use crate::core::ClientCore;
use crate::core::api::{CoreConfig, VolumeDescription};
use crate::core::limits::CoreLimits;
use crate::keys::Keks;
use crate::volume::api::{OP_BYTES_MAX, StatusExtent, VolumeError, VolumeOp, VolumeReply};

/// How long a client waits at its start to hear whether its credential is refused.
const START_DEADLINE: Duration = Duration::from_secs(1);

/// Why a client could not start.
#[derive(Debug)]
pub enum StartError {
    /// The metadata servers refuse the credential.
    Meta(ClientError),
    /// The system refused a thread or a descriptor.
    System(io::Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Meta(why) => write!(f, "the metadata servers can't be used: {why}"),
            StartError::System(error) => write!(f, "the client can't start: {error}"),
        }
    }
}

impl std::error::Error for StartError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StartError::Meta(_) => None,
            StartError::System(error) => Some(error),
        }
    }
}

/// Starts the driver's threads for the cluster of these metadata servers. Each thread is a client of its own to them.
/// Must be called within a tokio runtime, which then speaks to them.
pub(crate) async fn start_client<C: Core>(
    meta: MetaClient,
    words: String,
    settings: Settings,
    listeners: Vec<Listener>,
    make_core: impl Fn(CoreConfig) -> C,
) -> Result<Running, StartError> {
    // Silence is no reason not to start: after a loss of power the metadata servers may come last.
    // Nor is a stranger at one of their addresses.
    if let Ok(Err(error)) = tokio::time::timeout(START_DEADLINE, meta.status()).await
        && matches!(error.code, Code::Unauthenticated | Code::Denied)
    {
        return Err(StartError::Meta(error));
    }
    // Guests' certificates are refused until the revoked keys are known. Early guests rather wait in the listen queue.
    if listeners
        .iter()
        .any(|listener| matches!(listener.place(), super::Listen::Tcp(_)))
    {
        tokio::select! {
            _ = tokio::time::timeout(REVOKED_KEYS_DEADLINE, meta.identity().wait_revoked_known()) => {}
            never = meta.watch() => match never {},
        }
    }
    let cluster = meta.identity().cluster();
    let clients: Vec<ClientId> = (0..settings.threads.max(1))
        .map(|_| ClientId(*cairn_trust::random()))
        .collect();
    let mut limits = CoreLimits::default();
    limits.replication.planted = crate::planted::chosen();
    if let Some(size) = settings.snapshot_cache {
        limits.snapshots.cache_bytes = size.0;
    }
    let cores = clients.iter().map(|&client| {
        make_core(CoreConfig {
            cluster,
            client,
            limits,
        })
    });
    let started = start(cores.collect(), meta.identity().clone(), &settings, listeners);
    let (running, questions) = started.map_err(StartError::System)?;
    let (is_wrong_cluster, permits) = (Arc::<AtomicBool>::default(), permits());
    for (index, (Questions { jobs, mailbox }, &client)) in questions.into_iter().zip(&clients).enumerate() {
        let identity = Identity {
            cluster,
            client,
            words: match clients.len() {
                1 => words.clone(),
                count => format!("{words}, thread {} of {count}", ThreadIndex(index).number()),
            },
            node_id: settings.node_id,
            is_command: settings.is_command,
            keys: settings.keys.clone(),
            is_wrong_cluster: is_wrong_cluster.clone(),
        };
        answer_jobs(&meta, identity, jobs, permits.clone(), &mailbox);
        let (meta, ended) = (meta.clone(), running.ended());
        tokio::spawn(async move {
            tokio::select! {
                _ = ended => {}
                () = attend(&meta, client, &mailbox) => {}
            }
        });
    }
    Ok(running)
}

/// A client of one cluster: a thread that serves any number of volumes. It is one guest of each of them.
#[derive(Clone, Debug)]
pub struct Client {
    running: Arc<Running>,
}

impl Client {
    /// Starts a client of the credential's cluster. It needs role `hypervisor`. `words` is what it says of
    /// itself to people who ask who holds a volume. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The metadata servers refuse the credential, or the system gives no thread.
    pub async fn start(credential: &Credential, words: &str) -> Result<Client, StartError> {
        Client::start_with_keys(credential, words, Keks::default()).await
    }

    /// Like [`start`](Self::start), for a client that can also open the volumes that are encrypted under these keys.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_with_keys(credential: &Credential, words: &str, keys: Keks) -> Result<Client, StartError> {
        let name = GuestName(*cairn_trust::random());
        Client::start_program(credential, words, keys, Program::Drawn(name)).await
    }

    /// Like [`start_with_keys`](Self::start_with_keys), for a program that stays the same guest when it restarts. If
    /// another guest has taken a volume meanwhile, its operations end in [`VolumeError::Lost`]. Each volume stays in
    /// use until [`Volume::close`]. Only one client at a time may have this name; people see it too.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_as(credential: &Credential, name: &str, keys: Keks) -> Result<Client, StartError> {
        let words: String = name.chars().take(GUEST_ID_SHOWN_MAX).collect();
        Client::start_program(credential, &words, keys, Program::Named(GuestName::of_id(name))).await
    }

    /// Like [`start_with_keys`](Self::start_with_keys), for a command that must take no volume from a guest. On a
    /// volume that is in use, its operations end in [`VolumeError::Gone`].
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_command(credential: &Credential, words: &str, keys: Keks) -> Result<Client, StartError> {
        Client::start_program(credential, words, keys, Program::Command).await
    }

    async fn start_program(
        credential: &Credential,
        words: &str,
        keys: Keks,
        program: Program,
    ) -> Result<Client, StartError> {
        let settings = Settings {
            program,
            is_command: matches!(program, Program::Command),
            keys,
            busy_poll: BUSY_POLL_DEFAULT,
            ..Settings::default()
        };
        let running = start_client(
            MetaClient::of(credential),
            words.to_string(),
            settings,
            Vec::new(),
            ClientCore::new,
        )
        .await?;
        Ok(Client::from(running))
    }

    /// Goes on with the credential that `cairn access rotate` has made. Open volumes notice nothing.
    ///
    /// # Errors
    /// The credential is of another principal or cluster, or is revoked. The client keeps its key.
    pub fn rotate(&self, credential: &Credential) -> Result<(), String> {
        self.running.identity.rotate(credential).map(drop)
    }

    /// Opens a volume. Its attachment is taken at the first operation, from whoever has it then.
    /// `VOLUME@SNAPSHOT` opens a snapshot for reading, which needs no attachment.
    ///
    /// # Errors
    /// There is no such volume, its key-encryption key is missing or wrong, or the metadata servers can't be asked.
    pub async fn open(&self, name: &str) -> Result<Volume, OpenError> {
        let (reply, answer) = oneshot::channel();
        let name = name.to_string();
        self.running.send(Command::Open { name, reply });
        let (usage, description) = answer.await.map_err(|_| OpenError::Shutdown)??;
        Ok(Volume {
            running: self.running.clone(),
            usage,
            description,
            is_read_only: false,
            operations: Arc::new(Semaphore::new(LIBRARY_OPS_MAX)),
            bytes: Arc::new(Semaphore::new(LIBRARY_BYTES_MAX / LIBRARY_PERMIT_BYTES)),
        })
    }

    /// Opens a volume for reading, and takes it from no guest. A read beside a guest may see a write in progress.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn open_read_only(&self, name: &str) -> Result<Volume, OpenError> {
        let mut volume = self.open(name).await?;
        volume.is_read_only = true;
        Ok(volume)
    }

    /// Ends the client in order: what is in flight ends, attachments are released. Other clones, and volumes, are of no
    /// use afterwards.
    ///
    /// # Errors
    /// The thread had ended before.
    pub async fn shut_down(self) -> Result<Ended, Died> {
        self.running.stop();
        self.running.ended().await
    }
}

impl From<Running> for Client {
    fn from(running: Running) -> Client {
        Client {
            running: Arc::new(running),
        }
    }
}

/// An open volume. Offsets and lengths are in bytes, within the volume. A write is durable, and seen
/// by every reader, when it has ended. An operation waits while too few copies can be reached; it fails only as
/// [`VolumeError`] says. Dropping the future of an operation does not undo it.
#[derive(Debug)]
pub struct Volume {
    running: Arc<Running>,
    usage: Usage,
    description: VolumeDescription,
    is_read_only: bool,
    operations: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

impl Volume {
    /// Opens a volume with a client, and a thread, of its own; see [`Client::open`] for many.
    ///
    /// # Errors
    /// There is no such volume, or the metadata servers can't be asked.
    pub async fn open(credential: &Credential, name: &str) -> Result<Volume, OpenError> {
        let client = Client::start(credential, "library").await;
        let client = client.map_err(|error| OpenError::Unreachable(error.to_string()))?;
        client.open(name).await
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.description.name
    }

    /// Its size when it was opened.
    pub fn size(&self) -> ByteSize {
        self.description.size
    }

    /// Reads; at most 32 MiB.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes, VolumeError> {
        match self.run(VolumeOp::Read { offset, length }, length as usize).await? {
            VolumeReply::Read(pieces) => Ok(joined(pieces)),
            other => panic!("a read was answered with {other:?}"),
        }
    }

    /// Writes; at most 32 MiB. Block-aligned memory at a block-aligned offset is sent without a copy.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        let length = data.len();
        self.run(VolumeOp::Write { offset, data }, length).await.map(drop)
    }

    /// Waits until everything that has ended before is durable, which it is.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn flush(&self) -> Result<(), VolumeError> {
        self.run(VolumeOp::Flush, 0).await.map(drop)
    }

    /// Gives space back. The range reads as zeroes afterwards.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn discard(&self, offset: u64, length: u64) -> Result<(), VolumeError> {
        self.run(VolumeOp::Discard { offset, length }, 0).await.map(drop)
    }

    /// Makes the range read as zeroes; `may_discard`: also by giving its space back.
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

    /// Tells data from holes, from `offset` on; perhaps of less than was asked.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn block_status(&self, offset: u64, length: u64) -> Result<Vec<StatusExtent>, VolumeError> {
        match self.run(VolumeOp::BlockStatus { offset, length }, 0).await? {
            VolumeReply::BlockStatus(extents) => Ok(extents),
            other => panic!("a block status was answered with {other:?}"),
        }
    }

    /// Ends its use: waits for what is in flight, releases the attachment. With its last handle the guest says goodbye:
    /// it may take the volume again later, so it must forget what it knew of the content.
    pub async fn close(self) {
        // No answer means that the thread has ended, and released the attachment if it could.
        let _ = self.usage.end().await;
    }

    async fn run(&self, op: VolumeOp, payload: usize) -> Result<VolumeReply, VolumeError> {
        if payload > OP_BYTES_MAX as usize {
            return Err(VolumeError::Invalid("more than 32 MiB in one operation"));
        }
        if self.is_read_only && op.writes() {
            return Err(VolumeError::Invalid("the volume was opened for reading only"));
        }
        let shutdown = |_| VolumeError::Shutdown;
        let permits = [self.operations.clone().acquire_owned().await.map_err(shutdown)?, {
            let count = payload.div_ceil(LIBRARY_PERMIT_BYTES) as u32;
            self.bytes.clone().acquire_many_owned(count).await.map_err(shutdown)?
        }];
        let (reply, answer) = oneshot::channel();
        let waiter = Waiter { reply, permits };
        self.running.send(Command::Submit {
            user: self.usage.user,
            op,
            is_probe: self.is_read_only,
            waiter,
        });
        answer.await.unwrap_or(Err(VolumeError::Shutdown))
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
