//! Starts and stops the metadata server process: opens the Raft log, and runs the driver thread, the gRPC services and
//! the connections to the other members.

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::audit::AuditLog;
use crate::backups::Backups;
use crate::driver::{Driver, Event, ExitReason, Handle, LocalMember};
use crate::signer::Signer;
use crate::succession::Succession;
use crate::transport::Transport;
use cairn_api::client::Boxed;
use cairn_api::internal::AddMemberRequest;
use cairn_api::{Code, MetaClient};
use cairn_http::{MetricsError, serve_metrics};
use cairn_trust::{Credential, random};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;

use crate::api::call::ServiceContext;
use crate::api::metered::MeteredService;
use crate::config::MetaConfig;
use crate::log::sled::{Identity, SledLogStore};
use crate::log::{mark_file, repair};
use crate::{bootstrap, discovery, disk_space, driver, listener, signer};
use cairn_meta::limits::{RPC_WINDOW_BYTES, RPCS_PER_CONNECTION_MAX};
use cairn_meta::log::{LogContents, LogError, LogStore as _};
use cairn_meta::raft::{MetaNode, NodeConfig, NodeError};
use cairn_meta::state::Refusal;
use cairn_meta::state::cluster::upgrade::Program;
use cairn_meta::state::nodes::devices::is_address;

/// Time that in-flight requests get to finish during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 keepalive for client connections: the ping interval, and the timeout for the response.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(10));
/// Delay between attempts to join a cluster.
const JOIN_PAUSE: Duration = Duration::from_millis(500);

pub(crate) const REPLACED_KEY: &str =
    "the cluster key in this credential was replaced: use a credential file written by `cairn access rotate-root`";

/// The reason why a metadata server failed to start or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// The configuration or an argument is invalid.
    #[error("{0}")]
    Config(String),
    /// A new cluster cannot be created in this directory, because it already contains metadata.
    #[error("{path} already contains metadata: start its server with `cairn serve meta`", path = .0.display())]
    AlreadyExists(PathBuf),
    /// The server cannot listen on its address.
    #[error("can't listen on {0} ({1}): choose another address, or stop the process that uses it")]
    Listen(SocketAddr, #[source] std::io::Error),
    /// The server's data directory or Raft log cannot be used.
    #[error("{0}")]
    Log(#[from] LogError),
    /// The Raft node has stopped with an error.
    #[error("{0}")]
    Node(#[source] NodeError),
    /// The metrics endpoint cannot be started.
    #[error("{0}")]
    Metrics(#[source] MetricsError),
    /// The server with this id was removed from the cluster.
    #[error("metadata server {0} was removed from the cluster: its data directory can no longer be used")]
    Removed(u64),
    /// The other metadata servers have rejected this one as a member.
    #[error("{0}")]
    Rejected(String),
    /// The gRPC service or the driver thread has exited unexpectedly.
    #[error("the metadata service stopped: {0}")]
    Service(String),
}

impl MetaError {
    /// Whether the error means that this binary does not support the cluster's feature level (the version of its data
    /// formats), so that a different version of Cairn must run on this host.
    pub fn needs_other_version(&self) -> bool {
        matches!(
            self,
            MetaError::Node(NodeError::Level(_)) | MetaError::Log(LogError::Level(..))
        )
    }

    /// Returns a description of the stored data that is corrupt, if that is the error.
    fn damaged_data(&self) -> Option<&str> {
        match self {
            MetaError::Log(LogError::Damaged { what })
            | MetaError::Node(NodeError::Log(LogError::Damaged { what })) => Some(what),
            _ => None,
        }
    }

    /// Whether the server has stopped for lack of disk space, inodes, file descriptors or memory. Its data is intact,
    /// but only a new process can open it again.
    pub fn is_exhausted(&self) -> bool {
        matches!(self, MetaError::Log(error) | MetaError::Node(NodeError::Log(error)) if error.is_exhausted())
    }
}

/// Runs a metadata server until `shutdown` completes. While there is no leader, it searches for the other members at
/// the addresses configured in `listed`. `files` delivers the credential file again whenever its cluster key changes.
///
/// # Errors
/// The server could not start or had to stop. [`MetaError`] describes the reason.
pub async fn run(
    config: MetaConfig,
    listed: MetaClient,
    files: watch::Receiver<Credential>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), MetaError> {
    let listener = TcpListener::bind(config.listen)
        .await
        .map_err(|error| MetaError::Listen(config.listen, error))?;
    boxed(listener, config, listed, files, Box::pin(shutdown)).await
}

/// Like [`run`], but uses an already bound `listener`, and takes the other members' addresses from the credential.
///
/// # Errors
/// Fails in the same cases as [`run`].
pub async fn run_on(
    listener: TcpListener,
    config: MetaConfig,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), MetaError> {
    let listed = MetaClient::of(&config.credential);
    let (_, files) = watch::channel(config.credential.clone());
    boxed(listener, config, listed, files, Box::pin(shutdown)).await
}

#[inline(never)]
fn boxed(
    listener: TcpListener,
    config: MetaConfig,
    listed: MetaClient,
    files: watch::Receiver<Credential>,
    shutdown: Boxed<'_, ()>,
) -> Boxed<'_, Result<(), MetaError>> {
    Box::pin(run_until(listener, config, listed, files, shutdown))
}

async fn run_until(
    listener: TcpListener,
    config: MetaConfig,
    listed: MetaClient,
    files: watch::Receiver<Credential>,
    mut shutdown: Boxed<'_, ()>,
) -> Result<(), MetaError> {
    check(&config)?;
    cairn_wire::tcp::raise_backlog(&listener).map_err(|error| MetaError::Listen(config.listen, error))?;
    let credential = &config.credential;
    let Some(signer) = Signer::new(files, listed.identity().clone()) else {
        return Err(MetaError::Config(format!(
            "credential `{}` does not contain the cluster key: on a metadata host, create a credential with --role \
             meta",
            credential.name
        )));
    };
    let identity = signer.identity().clone();
    let _metrics = match config.metrics_listen.clone() {
        Some(port) => Some(serve_metrics(port, &identity).await.map_err(MetaError::Metrics)?),
        None => None,
    };
    if config.join.is_some() || bootstrap::is_used(&config.dir) {
        // The test for free space writes, and a directory of another level must stay unchanged.
        crate::log::snapshot_file::check_level(&config.dir)?;
        tokio::select! {
            () = disk_space::wait_for_room(&config.dir) => {}
            () = &mut shutdown => return Ok(()),
        }
    }
    let (measured, space) = watch::channel(disk_space::measure(&config.dir));
    let configured = config.clone();
    let opened = tokio::task::spawn_blocking(move || open(&configured)).await;
    let (node, Identity { id, directory }) = opened.map_err(|error| MetaError::Service(error.to_string()))??;
    let known = node.state().members().get(&id);
    let local = LocalMember {
        instance_id: cairn_api::instance::of_listener(listener.local_addr().unwrap_or(config.listen)),
        id,
        address: address(&config, &listener, known.map(|member| member.address.as_str()))?,
        directory,
        dir: config.dir.clone(),
        space,
        program: Program {
            host: cairn_api::host_name(),
            version: cairn_api::version().to_string(),
            level: cairn_api::program_level(),
            run: u64::from_le_bytes(*random()),
        },
        identity,
    };
    tracing::info!(id, address = %local.address, dir = %config.dir.display(), "metadata server starting");
    let join_at = config.join.clone().filter(|_| is_new(&node));
    let (handle, events) = driver::channel(Succession::open(&config.dir, signer, node.state())?);
    let audit = config
        .audit_log
        .as_ref()
        .map(|path| AuditLog::open(path, directory, handle.audit_limiter.clone()));
    let transport = Transport::new(handle.clone(), local.clone());
    let backups = Arc::new(Backups::new(&config, id));
    let driver = Driver::new(local.clone(), node, events, transport, &handle, audit, config.planted);
    let (ended, end) = oneshot::channel();
    let thread = std::thread::Builder::new().name(format!("meta-{id}")).spawn(move || {
        // The receiver is gone if the gRPC service exited first.
        let _ = ended.send(driver.run());
    });
    let thread = thread.map_err(|error| MetaError::Service(format!("can't start a thread: {error}")))?;
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(backups.run(handle.clone()));
    tasks.spawn(disk_space::run(config.dir.clone(), measured, handle.succession.clone()));
    let reports = cairn_api::impairments::report(listed.clone(), watch::channel(format!("meta/{id}")).1);
    tasks.spawn(async move { match reports.await {} });
    tasks.spawn(crate::notifier::run(handle.clone()));
    tasks.spawn(discovery::run(listed, local.identity.clone(), handle.clone()));
    match join_at {
        Some(others) => tasks.spawn(join(others, local.clone(), handle.clone())),
        None => tasks.spawn(exchange_incarnations(
            credential.meta.clone(),
            local.clone(),
            handle.clone(),
        )),
    };
    let result = serve(listener, &local, handle.clone(), end, shutdown).await;
    drop(tasks);
    stop(handle, thread).await;
    result
}

/// Stops the driver thread and waits for it to exit, which releases the data directory.
async fn stop(handle: Handle, thread: std::thread::JoinHandle<()>) {
    let joined = tokio::task::spawn_blocking(move || {
        let mut event = Event::Stop;
        while !thread.is_finished() {
            match handle.try_send(event) {
                Ok(()) => break,
                Err(refusal) if refusal.code == Code::Internal => break,
                // The queue is full. Retry, because the driver is draining it.
                Err(_) => std::thread::yield_now(),
            }
            event = Event::Stop;
        }
        thread.join()
    });
    if !matches!(joined.await, Ok(Ok(()))) {
        tracing::error!("the metadata server thread panicked");
    }
}

fn check(config: &MetaConfig) -> Result<(), MetaError> {
    if config.advertise.is_empty() {
        Ok(())
    } else {
        check_address(&config.advertise)
    }
}

pub(crate) fn check_address(address: &str) -> Result<(), MetaError> {
    if is_address(address) {
        return Ok(());
    }
    Err(MetaError::Config(format!(
        "`{}` is not a valid metadata server address: expected host:port",
        address.escape_debug()
    )))
}

/// Returns the address at which other processes reach this server. `known` is the address recorded in the replicated
/// state, used if the configuration gives no specific one.
fn address(config: &MetaConfig, listener: &TcpListener, known: Option<&str>) -> Result<String, MetaError> {
    let local = listener
        .local_addr()
        .map_err(|error| MetaError::Listen(config.listen, error))?;
    match known {
        _ if !config.advertise.is_empty() => Ok(config.advertise.clone()),
        _ if !local.ip().is_unspecified() => Ok(local.to_string()),
        Some(known) => Ok(known.to_string()),
        None => Err(MetaError::Config(format!(
            "other servers can't use the listen address {local} to reach this metadata server: set `advertise`"
        ))),
    }
}

/// Whether `node` has never had the state of a cluster. A member that has lost its snapshot has none either.
fn is_new(node: &MetaNode<SledLogStore>) -> bool {
    node.state().cluster().is_none() && node.log().mark().incarnation == Default::default()
}

/// Opens the data directory and creates the Raft node. Corrupt files are set aside if other servers can replace them.
pub(crate) fn open(config: &MetaConfig) -> Result<(MetaNode<SledLogStore>, Identity), MetaError> {
    let opened = open_unrepaired(config);
    match opened.as_ref().err().and_then(MetaError::damaged_data) {
        Some(what) if repair::discard_log(&config.dir)? => {
            let kept = config.dir.join(repair::DAMAGED);
            tracing::error!("{what} is corrupt: moved the Raft log to {}", kept.display());
            open_unrepaired(config)
        }
        _ => opened,
    }
}

/// Like [`open`], but fails if a file is corrupt. Only a server that is joining a cluster may initialize an empty
/// directory.
fn open_unrepaired(config: &MetaConfig) -> Result<(MetaNode<SledLogStore>, Identity), MetaError> {
    let dir = config.dir.display();
    let fail = |message: String| Err(MetaError::Config(message));
    let empty = format!(
        "{dir} contains no metadata: use `cairn meta init` to create a cluster, `cairn serve meta --join --id N` to \
         join one, or `cairn meta recover` to recover a lost one. If this server had metadata before, check that its \
         disk is mounted"
    );
    if config.join.is_none() && !bootstrap::is_used(&config.dir) {
        return fail(empty);
    }
    let mut log = SledLogStore::open(&config.dir)?;
    bootstrap::finish(&config.dir, &mut log)?;
    let identity = match (log.identity(), config.id) {
        (Some(Identity { id, .. }), Some(configured)) if id != configured => {
            return fail(format!(
                "{dir} belongs to metadata server {id}, not {configured}: give each server its own directory"
            ));
        }
        (Some(identity), _) => identity,
        (None, _) if config.dir.join(mark_file::NAME).exists() => {
            return Err(
                LogError::damaged(format!("the Raft log in {dir} (it existed before, but is now missing)")).into(),
            );
        }
        (None, Some(id)) if config.join.is_some() => {
            let identity = new_directory(id)?;
            log.initialise(identity, &LogContents::default())?;
            identity
        }
        (None, _) => return fail(empty),
    };
    let settings = NodeConfig {
        audit: config.audit_log.is_some(),
        level: cairn_api::program_level(),
        planted: config.planted,
        ..NodeConfig::new(identity.id, u64::from_le_bytes(*random()))
    };
    let node = MetaNode::new(settings, log).map_err(MetaError::Node)?;
    node.check_recoverable().map_err(MetaError::Node)?;
    match (node.state().cluster(), config.credential.cluster) {
        (Some(own), configured) if own != configured => fail(format!(
            "this credential is for cluster {}, but {dir} belongs to cluster {} ({own}): use a credential of \
             that cluster",
            config.credential.describe_cluster(),
            node.state().cluster_name()
        )),
        (None, _) if config.join.is_none() && is_new(&node) => fail(empty),
        _ if signer::effective_credential(&config.credential, node.state().root()).is_none() => {
            fail(REPLACED_KEY.to_string())
        }
        _ => Ok((node, identity)),
    }
}

pub(crate) fn new_directory(id: u64) -> Result<Identity, MetaError> {
    if id == 0 {
        return Err(MetaError::Config(
            "the metadata server id must be greater than 0".to_string(),
        ));
    }
    let directory = u64::from_le_bytes(*random()).max(1);
    Ok(Identity { id, directory })
}

/// Exchanges cluster incarnation numbers, which every metadata recovery raises, with the servers at `others`. Any
/// server left over from before a recovery thereby learns that it is superseded, and stops serving.
async fn exchange_incarnations(others: Vec<String>, local: LocalMember, handle: Handle) {
    handle
        .succession
        .compare(&MetaClient::new(others, local.identity))
        .await;
}

/// Retries `AddMember` until the cluster accepts this server or rejects its id.
async fn join(others: Vec<String>, local: LocalMember, handle: Handle) {
    let client = MetaClient::new(others, local.identity);
    handle.succession.compare(&client).await;
    let request = AddMemberRequest {
        id: local.id,
        address: local.address,
        directory: local.directory,
    };
    while let Err(error) = client.add_member(request.clone()).await {
        tracing::error!("this metadata server can't join the cluster: {error}");
        if matches!(error.code, Code::InvalidMember | Code::FeatureLevel) {
            // If the queue is full, the next attempt reports the rejection again.
            let _ = handle.try_send(Event::Rejected(Refusal::new(error.code, error.message)));
        }
        tokio::time::sleep(JOIN_PAUSE).await;
    }
}

pub(crate) fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

async fn serve(
    listener: TcpListener,
    local: &LocalMember,

    handle: Handle,
    end: oneshot::Receiver<ExitReason>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), MetaError> {
    let calls = ServiceContext::new(handle.clone(), local.id, local.identity.clone(), &local.dir);
    let (admitted, connections) = mpsc::channel(1);
    let (stop, stopped) = oneshot::channel::<()>();
    let server = tonic::transport::Server::builder()
        .concurrency_limit_per_connection(RPCS_PER_CONNECTION_MAX as usize)
        .max_concurrent_streams(RPCS_PER_CONNECTION_MAX)
        .initial_stream_window_size(RPC_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE.0))
        .http2_keepalive_timeout(Some(KEEPALIVE.1))
        .serve_with_incoming_shutdown(MeteredService::new(&calls), ReceiverStream::new(connections), async {
            // Stop whether the signal was sent or its sender was dropped.
            let _ = stopped.await;
        });
    tokio::pin!(server, shutdown, end);
    let result = tokio::select! {
        ended = &mut end => Err(match ended {
            Ok(ExitReason::Removed) => MetaError::Removed(local.id),
            Ok(ExitReason::Rejected(refusal)) => MetaError::Rejected(refusal.message),
            Ok(ExitReason::Failed(error)) => MetaError::Node(error),
            Ok(ExitReason::Stopped) | Err(_) => MetaError::Service("its thread exited unexpectedly".to_string()),
        }),
        result = &mut server => {
            return Err(MetaError::Service(result.err().map_or("the gRPC server closed".to_string(), |error| error.to_string())));
        }
        () = listener::run(listener, local.identity.clone(), admitted) => unreachable!("the gate never ends"),
        () = &mut shutdown => Ok(()),
    };
    handle.begin_shutdown().await;
    drop(stop);
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await;
    result
}
