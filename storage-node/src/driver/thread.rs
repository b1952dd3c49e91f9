//! The thread of a device, as the rest of the process sees it.

use std::io;
use std::sync::Arc;

use cairn_proto::disk::DiskError;
use cairn_proto::found::FoundVolume;
use cairn_proto::ids::{ClusterIncarnation, CommitSeq, DeviceUuid};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::level::Level;
use cairn_proto::marks::Mark;
use cairn_wire::clock;
use tokio::sync::oneshot;

use super::control::{Control, ControlQueue};
use super::device::DeviceFile;
use super::engine::{Engine, EngineError, IoEngine};
use super::limits::DriverLimits;
use super::mailbox::{Mailbox, Receiver, ToDevice};
use super::open;
use super::port::Port;
use super::serve::Serving;
use crate::host::limits::HostLimits;
use crate::host::{BackgroundConfig, DeviceHost, HeldReplica, HostConfig, HostStatus, Usage};
use crate::store::{FormatParams, Identity, MemoryShare, OpenError, OpenExpectation, StoreLimits};

/// What a device's thread needs.
pub struct ThreadConfig {
    /// The device. Nobody else has it.
    pub device: DeviceFile,
    /// Write it afresh first; everything on it is lost.
    pub format: Option<FormatParams>,
    /// Which device it must be; `None` when it is formatted.
    pub expect: Option<DeviceUuid>,
    /// The node's key, the cluster's root, and the revoked keys.
    pub node: cairn_trust::Identity,
    /// Bounds of the host.
    pub host: HostLimits,
    /// What it does when nobody asks; the wall clock is the machine's.
    pub background: BackgroundConfig,
    /// Bounds of the store.
    pub store: StoreLimits,
    /// Bounds of the driver.
    pub driver: DriverLimits,
}

/// A device that is being served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// Who it is.
    pub identity: Identity,
    /// Its commit sequence as recovered.
    pub recovered: CommitSeq,
    /// The engine that performs its I/O.
    pub io_engine: IoEngine,
}

/// Why a device's thread has ended.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The store can't be formatted or opened.
    #[error("{0}")]
    Store(#[source] OpenError),
    /// No I/O engine could be created.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The operating system refused.
    #[error("{doing} failed: {error}")]
    Io {
        /// What was being done.
        doing: &'static str,
        /// What it said.
        #[source]
        error: io::Error,
    },
    /// A write or a flush has failed: the device acknowledges nothing until it is opened anew.
    #[error("it could not be written to ({0}), and is to be opened anew")]
    Failed(#[source] DiskError),
    /// Its disk is gone, and another one stands at its path.
    #[error("its disk is gone, and another one stands at its path")]
    Replaced,
    /// It was asked to end while it was opening the device.
    #[error("it was stopped while it was opened")]
    Stopped,
    /// It ended without a word: a bug, see the log.
    #[error("its thread ended by a bug: see the log, and report it")]
    Panicked,
}

/// A running thread. Dropping it asks the thread to end and does not wait.
pub struct DeviceThread {
    control: Arc<ControlQueue>,
    ended: Option<oneshot::Receiver<Result<(), DriverError>>>,
}

impl DeviceThread {
    /// Starts it: the device is formatted if asked for, opened and served. The second part tells when it is served.
    ///
    /// # Errors
    /// No thread or eventfd is to be had.
    pub fn start(config: ThreadConfig, port: &Port) -> io::Result<(DeviceThread, oneshot::Receiver<Opened>)> {
        let control = ControlQueue::new(config.driver.control_messages)?;
        let (opened, when_opened) = oneshot::channel();
        let (ended, when_ended) = oneshot::channel();
        let mail = Receiver(Mailbox::new(control.event()?));
        if let Some(device) = config.format.as_ref().map(|params| params.device).or(config.expect) {
            port.add(device, mail.0.clone(), control.clone());
        }
        let queue = control.clone();
        std::thread::Builder::new()
            .name("cairn-device".to_string())
            .spawn(move || {
                // The receiver is gone when nobody cares any more.
                let _ = ended.send(run(config, &queue, mail, opened));
            })?;
        let ended = Some(when_ended);
        Ok((DeviceThread { control, ended }, when_opened))
    }

    /// Asks how the device is; `None` when its thread is stuck.
    pub fn status(&self) -> Option<oneshot::Receiver<HostStatus>> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Status(reply)).then_some(answer)
    }

    /// The replicas that it holds; `None` when its thread has ended or is stuck.
    pub async fn inventory(&self) -> Option<Vec<HeldReplica>> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Inventory(reply)).then_some(())?;
        answer.await.ok()
    }

    /// Asks for its load since the last call. `None` when its thread has ended or is stuck.
    pub fn load(&self) -> Option<oneshot::Receiver<cairn_api::internal::DeviceSample>> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Load(reply)).then_some(answer)
    }

    /// How much data its replicas have; `None` when its thread has ended or is stuck.
    pub async fn usage(&self) -> Option<Usage> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Usage(reply)).then_some(())?;
        answer.await.ok()
    }

    /// See [`DeviceHost::marks`]. `None` when its thread has ended or is stuck.
    pub async fn marks(&self, questions: Vec<Mark>) -> Option<Vec<Mark>> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Marks(questions, reply)).then_some(())?;
        answer.await.ok()
    }

    /// Has it make an incarnation durable. False when the thread is stuck.
    pub fn follow(&self, card: IncarnationCard) -> bool {
        self.control.push(Control::Incarnation(card))
    }

    /// Keep these signed pages of revoked keys. False when the thread is stuck.
    pub fn keep_revoked(&self, list: cairn_proto::revoked::RevokedPages) -> bool {
        self.control.push(Control::KeepRevoked(list))
    }

    /// See [`DeviceHost::revoked_pages`]. `None` when its thread has ended or is stuck.
    pub async fn revoked_pages(&self) -> Option<Vec<bytes::Bytes>> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Revoked(reply)).then_some(())?;
        answer.await.ok()
    }

    /// See [`DeviceHost::found`]. Also `None` when its thread has ended or is stuck.
    pub async fn found(&self, incarnation: ClusterIncarnation) -> Option<Vec<FoundVolume>> {
        let (reply, answer) = oneshot::channel();
        self.control.push(Control::Found(incarnation, reply)).then_some(())?;
        answer.await.ok()?
    }

    /// This incarnation does not need these replicas, as they were reported. False when the thread is stuck.
    pub fn drop_replicas(&self, incarnation: ClusterIncarnation, replicas: Vec<HeldReplica>) -> bool {
        self.control.push(Control::Drop(incarnation, replicas))
    }

    /// Begin to verify all that it holds, unless that is under way. False when the thread is stuck.
    pub fn scrub(&self) -> bool {
        self.control.push(Control::Scrub)
    }

    /// Changes the rates of scrub and compaction, and the time between two scrubs.
    pub fn set_background(&self, config: BackgroundConfig) {
        self.control.push_always(Control::Background(config));
    }

    /// Tells it the cluster's feature level. False when the thread is stuck.
    pub fn raise_level(&self, level: Level) -> bool {
        self.control.push(Control::Level(level))
    }

    /// Tells it who serves the device. False when the thread is stuck.
    pub fn note_server(&self, words: String) -> bool {
        self.control.push(Control::Server(words))
    }

    /// Tells it what it must know of tenants. False when the thread is stuck.
    pub fn set_policy(&self, policy: crate::host::Policy) -> bool {
        self.control.push(Control::Policy(policy))
    }

    /// Changes how much memory its store may take. False when the thread is stuck.
    pub fn set_memory(&self, share: MemoryShare) -> bool {
        self.control.push(Control::Memory(share))
    }

    /// Has it end by a bug.
    #[cfg(test)]
    pub(crate) fn panic(&self) {
        assert!(self.control.push(Control::Panic));
    }

    /// Blocks it, as a call of the kernel may, until the result is dropped.
    #[cfg(test)]
    pub(crate) fn hang(&self) -> std::sync::mpsc::SyncSender<()> {
        let (hold, until) = std::sync::mpsc::sync_channel(0);
        assert!(self.control.push(Control::Hang(until)) && hold.send(()).is_ok());
        hold
    }

    /// Asks it to end: nothing new is accepted, what is in flight ends.
    pub fn stop(&self) {
        self.control.stop();
    }

    /// How it has ended, if it has. Told once.
    pub fn try_ended(&mut self) -> Option<Result<(), DriverError>> {
        let outcome = match self.ended.as_mut()?.try_recv() {
            Ok(outcome) => outcome,
            Err(oneshot::error::TryRecvError::Empty) => return None,
            Err(oneshot::error::TryRecvError::Closed) => Err(DriverError::Panicked),
        };
        self.ended = None;
        Some(outcome)
    }

    /// Waits until it has ended. May be asked once for the outcome, and again after a wait that was given up.
    pub async fn ended(&mut self) -> Result<(), DriverError> {
        let Some(ended) = &mut self.ended else {
            return Ok(());
        };
        let outcome = ended.await;
        self.ended = None;
        outcome.unwrap_or(Err(DriverError::Panicked))
    }
}

impl Drop for DeviceThread {
    fn drop(&mut self) {
        self.control.stop();
    }
}

fn run(
    config: ThreadConfig,
    control: &Arc<ControlQueue>,
    mail: Receiver<ToDevice>,
    opened: oneshot::Sender<Opened>,
) -> Result<(), DriverError> {
    let mut engine = Engine::new(config.driver.io_engine)?;
    let geometry = config.device.geometry();
    let file = config.device.into_fd(&mut engine);
    let mut expect = OpenExpectation {
        cluster: None,
        device: config.expect,
    };
    if let Some(params) = config.format {
        let identity = open::format(&mut engine, &file, params, geometry)?;
        tracing::info!(device = %identity.device, cluster = %identity.cluster, "formatted");
        expect.device = Some(identity.device.uuid);
    }
    // Before the store reads: a read grant that was given just before a restart runs from here at the latest.
    let started = clock::now();
    let planted = config.store.planted;
    let limits = match expect.device {
        Some(device) => config.store.staggered(device),
        None => config.store,
    };
    let store = open::open(&mut engine, &file, expect, geometry, limits, control)?;
    let identity = store.identity().expect("it is open");
    let recovered = store.recovered_seq();
    let io_engine = engine.kind();
    tracing::info!(device = %identity.device, commit = %recovered, io_engine = io_engine.as_str(), "opened");
    let mut host_config = HostConfig::new(identity.cluster, config.node.roots(), identity.device);
    host_config.limits = config.host;
    host_config.limits.medium = super::medium::medium_of(&file);
    host_config.planted = planted;
    host_config.background = BackgroundConfig {
        wall_clock: clock::since_1970(),
        ..config.background
    };
    let host = DeviceHost::new(started, host_config, store);
    // The metadata servers may be away.
    for page in host.revoked_pages() {
        config.node.revoke(cairn_proto::revoked::keys_on(
            &page,
            &config.node.roots(),
            identity.cluster,
        ));
    }
    let _ = opened.send(Opened {
        identity,
        recovered,
        io_engine,
    });
    Serving::new(
        engine,
        file,
        host,
        identity.device,
        (mail, config.node),
        config.driver,
        control.clone(),
    )?
    .run()
}
