//! Starts the threads of a client, and tells how they have ended.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

use cairn_api::{ClientError, Code, MetaClient};
use cairn_proto::ids::{ClientId, ExportId};
use cairn_proto::units::ByteSize;
use mio::{Poll, Waker};
use tokio::sync::{oneshot, watch};

use super::directory::ThreadIndex;
use super::host::Host;
use super::limits::{REVOKED_KEYS_DEADLINE, START_DEADLINE};
use super::mailbox::{Command, Mailbox, RepairEnded};
use super::meta::{Identity, answer_jobs, permits, watch};
use super::peers::Peers;
use super::thread::{Driver, Ended, WAKER};
use super::{Core, meta};
use crate::core::ClientCore;
use crate::core::api::{CoreConfig, VolumeDescription};
use crate::core::limits::CoreLimits;
use crate::frontend::Frontend;
use crate::keys::Keks;

/// How a client runs.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// How many threads serve the volumes; one if this is zero.
    pub threads: usize,
    /// How long a thread looks for work before it sleeps, at the most; zero to sleep at once.
    pub busy_poll: Duration,
    /// The size of each thread's cache for origins, if it is not the default.
    pub snapshot_cache: Option<ByteSize>,
    /// Opens encrypted volumes.
    pub keys: Keks,
    /// The Unix socket by which an export is known across its restarts. Without one, no guest is named by its process.
    pub socket: Option<PathBuf>,
    /// Whether a frontend checks certificates. The start then waits a while for the list of revoked keys.
    pub checks_certificates: bool,
    /// It is a command, which has no guest.
    pub is_command: bool,
    /// Its reads of snapshots give way to guests, as repairs do.
    pub is_background: bool,
    /// Of a repair worker: the node that it runs on; else 0.
    pub node_id: u64,
}

/// Why a client could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The metadata servers refuse the credential.
    #[error("the metadata servers can't be used: {0}")]
    Meta(ClientError),
    /// The system refused a thread or a descriptor.
    #[error("the client can't start: {0}")]
    System(#[source] io::Error),
}

/// A driver's thread has ended without being told to.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a thread that serves I/O has ended: {0}; start the process again")]
pub struct Died(String);

/// How the threads have ended so far.
struct Ends {
    running: usize,
    sum: Result<Ended, Died>,
}

impl Ends {
    /// One death is the end of all: the volumes of that thread are served only after a restart.
    fn are_known(&self) -> bool {
        self.running == 0 || self.sum.is_err()
    }
}

/// Tells the end of a thread when it is dropped, also by a panic.
struct End {
    ends: watch::Sender<Ends>,
    result: Result<Ended, Died>,
}

impl End {
    fn tell(mut self, result: io::Result<Ended>) {
        self.result = result.map_err(|error| Died(error.to_string()));
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.ends.send_modify(|ends| {
            ends.running -= 1;
            match (&mut ends.sum, &self.result) {
                (Ok(sum), Ok(ended)) => {
                    sum.unfinished += ended.unfinished;
                    sum.unreleased += ended.unreleased;
                }
                (Ok(_), Err(died)) => ends.sum = Err(died.clone()),
                (Err(_), _) => {}
            }
        });
    }
}

/// The running threads of a client. Dropping this tells them to end, and does not wait.
pub struct Running {
    pub(super) identity: cairn_trust::Identity,
    ids: Vec<[u8; 16]>,
    export: ExportId,
    /// Of the first thread.
    mailbox: Arc<Mailbox>,
    threads: Vec<JoinHandle<()>>,
    ends: watch::Receiver<Ends>,
}

/// The ends of the channels of questions: a thread asks, [`meta::answer_jobs`] answers.
pub(crate) struct Questions {
    pub(super) jobs: meta::Jobs,
    pub(super) mailbox: Arc<Mailbox>,
}

/// Starts a thread for each core. The caller answers the questions of each thread.
pub(crate) fn spawn<C: Core>(
    cores: Vec<C>,
    identity: cairn_trust::Identity,
    settings: &Settings,
    frontends: Vec<Box<dyn Frontend>>,
) -> io::Result<(Running, Vec<Questions>)> {
    let polls: Vec<Poll> = cores.iter().map(|_| Poll::new()).collect::<io::Result<_>>()?;
    let mailbox = |poll: &Poll| Ok(Arc::new(Mailbox::new(Waker::new(poll.registry(), WAKER)?)));
    let mailboxes: Vec<Arc<Mailbox>> = polls.iter().map(mailbox).collect::<io::Result<_>>()?;
    let host = Host::of(settings.socket.as_deref())?;
    let (mut drivers, mut questions) = (Vec::new(), Vec::new());
    for ((core, poll), peers) in cores.into_iter().zip(polls).zip(Peers::of(&mailboxes)) {
        let ((asked, jobs), mailbox) = (meta::lanes(), peers.own_mailbox().clone());
        questions.push(Questions { jobs, mailbox });
        let host = host.part(|volume| peers.elsewhere(volume).is_none());
        drivers.push(Driver::new(
            Box::new(core),
            identity.clone(),
            poll,
            peers,
            asked,
            settings.busy_poll,
            host,
        ));
    }
    for frontend in frontends {
        drivers[0].add(frontend)?;
    }
    let (sender, ends) = watch::channel(Ends {
        running: drivers.len(),
        sum: Ok(Ended::default()),
    });
    let mut running = Running {
        identity,
        ids: Vec::from_iter(settings.socket.is_some().then_some(host.export.0)),
        export: host.export,
        mailbox: mailboxes[0].clone(),
        threads: Vec::new(),
        ends,
    };
    for driver in drivers {
        let end = End {
            ends: sender.clone(),
            result: Err(Died("it panicked, see the log".to_string())),
        };
        let thread = std::thread::Builder::new().name(format!("cairn-driver-{}", driver.peers.own.number()));
        running.threads.push(thread.spawn(move || end.tell(driver.run()))?);
    }
    Ok((running, questions))
}

impl Running {
    /// Starts the threads for the cluster of these metadata servers, with these frontends on the first. Each thread is a
    /// client of its own to meta. `description` is what people read who ask who holds a volume. Must be called within a
    /// tokio runtime, which then speaks to meta.
    ///
    /// # Errors
    /// The metadata servers refuse the credential, the system gives no thread, or a frontend can't start.
    pub async fn start(
        meta: MetaClient,
        description: &str,
        settings: Settings,
        frontends: Vec<Box<dyn Frontend>>,
    ) -> Result<Running, StartError> {
        // Silence is no reason not to start: after a loss of power the metadata servers may come last.
        // Nor is an impostor at one of their addresses.
        if let Ok(Err(error)) = tokio::time::timeout(START_DEADLINE, meta.status()).await
            && matches!(error.code, Code::Unauthenticated | Code::Denied)
        {
            return Err(StartError::Meta(error));
        }
        // Guests' certificates are refused until the revoked keys are known. Early guests rather wait in the listen queue.
        if settings.checks_certificates {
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
        limits.snapshots.is_background = settings.is_background;
        if let Some(size) = settings.snapshot_cache {
            limits.snapshots.cache_bytes = size.0;
        }
        let cores = clients.iter().map(|&client| {
            ClientCore::new(CoreConfig {
                cluster,
                client,
                limits,
            })
        });
        let started = spawn(cores.collect(), meta.identity().clone(), &settings, frontends);
        let (mut running, questions) = started.map_err(StartError::System)?;
        running.ids.extend(clients.iter().map(|client| client.0));
        let (is_wrong_cluster, permits) = (Arc::<AtomicBool>::default(), permits());
        for (index, (Questions { jobs, mailbox }, &client)) in questions.into_iter().zip(&clients).enumerate() {
            let identity = Identity {
                cluster,
                client,
                words: match clients.len() {
                    1 => description.to_string(),
                    count => format!("{description}, thread {} of {count}", ThreadIndex(index).number()),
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
                    () = watch(&meta, client, &mailbox) => {}
                }
            });
        }
        Ok(running)
    }

    /// Waits until all threads have ended, or one has died.
    ///
    /// # Errors
    /// A thread has died.
    pub fn ended(&self) -> impl Future<Output = Result<Ended, Died>> + use<> {
        let mut ends = self.ends.clone();
        async move {
            let ends = ends.wait_for(Ends::are_known).await;
            ends.expect("each thread tells its end").sum.clone()
        }
    }

    /// Lets what is in flight end, releases the attachments, and ends the threads.
    ///
    /// # Errors
    /// A thread had died before.
    pub async fn shut_down(mut self) -> Result<Ended, Died> {
        self.stop();
        let ended = self.ended().await?;
        // They have nothing left to do but return.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        Ok(ended)
    }

    /// Sends a command to the first thread. Only exports have more than one.
    pub(super) fn send(&self, command: Command) {
        self.mailbox.send(command);
    }

    /// What meta knows its guests and attachments by: its export id if it has one, and the client id of each thread.
    pub fn ids(&self) -> &[[u8; 16]] {
        &self.ids
    }

    /// What meta knows as the export of this client's guests, if it has a Unix socket.
    pub fn export_id(&self) -> Option<ExportId> {
        Some(self.export).filter(|id| *id != ExportId::default())
    }

    /// Whether the threads have ended.
    pub fn is_over(&self) -> bool {
        self.ends.borrow().are_known()
    }

    /// Tells the threads to end in order, and does not wait.
    pub fn stop(&self) {
        self.send(Command::Shutdown);
    }

    /// Repairs a volume, until it is whole or somebody else holds it.
    pub(crate) async fn repair(&self, description: VolumeDescription) -> RepairEnded {
        let (reply, ended) = oneshot::channel();
        self.send(Command::Repair { description, reply });
        ended.await.unwrap_or(RepairEnded { granted: None })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").finish_non_exhaustive()
    }
}
