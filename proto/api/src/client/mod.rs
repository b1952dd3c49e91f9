//! Client of the metadata servers: finds the leader, retries requests that are safe to retry, and enforces a deadline
//! on each call.

mod backup;
mod connector;
mod encoded;
mod heartbeats;
mod incarnation;
mod level;
mod pages;
mod paths;
mod snapshots;
mod watch;

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::Level;
use cairn_trust::{Credential, Identity, LocalKey, RootStep, TrustError, tls};
pub use connector::{ALPN, Connector};
pub use encoded::BytesCodec;
pub use heartbeats::Heartbeats;
pub use incarnation::{attach_card, card_from_metadata};
pub use level::{attach_level, level_from_metadata};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::admin::ClusterStatus;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::{CODE_KEY, Code, LEADER_KEY, REVOKED_KEY};

/// Default timeout of one attempt against one metadata server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default deadline of a call, including all retries.
const CALL_DEADLINE: Duration = Duration::from_secs(15);
/// Initial and maximum backoff after every server has been tried without success.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(1000));
/// Maximum number of cached gRPC channels, to configured servers and to leaders learned from redirects.
const CHANNELS_MAX: usize = 32;
/// A boxed future. Boxing makes its code compile once in this crate instead of in every crate that awaits it.
pub type Boxed<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Error returned by a call to the metadata servers.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{message}{}",
    if *.outcome_unknown { " (the operation may still have been applied: check before you retry)" } else { "" }
)]
pub struct ClientError {
    /// Stable, machine-readable error code.
    pub code: Code,
    /// Human-readable message: what failed, on which object, and what to do next.
    pub message: String,
    /// True if the requested change may have been applied despite the error, for example after a timeout.
    pub outcome_unknown: bool,
}

impl ClientError {
    /// Returns true for authentication and authorization errors: the client's credential or the server's certificate
    /// was rejected.
    pub fn is_access_error(&self) -> bool {
        matches!(
            self.code,
            Code::Unauthenticated | Code::Denied | Code::ForeignCluster | Code::Impostor
        )
    }
}

/// A client of the metadata servers. Clones share their connections.
#[derive(Clone)]
pub struct MetaClient {
    shared: Arc<Shared>,
    deadline: Duration,
    attempt_timeout: Duration,
    /// If set, calls are dry runs that change nothing: see [`dry_run`](Self::dry_run).
    is_dry_run: bool,
}

struct Shared {
    identity: Identity,
    /// Metadata server addresses configured by the operator. They are still tried, after the known members, because a
    /// server may have joined since the member list was received.
    configured: Mutex<Vec<String>>,
    endpoints: Mutex<Vec<String>>,
    state: Mutex<State>,
    diagnostics_requests: tokio::sync::watch::Sender<Vec<String>>,
}

#[derive(Default)]
struct State {
    leader: Option<String>,
    /// Metadata server address that the last timed-out call had no time left to try. Later calls start with this
    /// address; otherwise a few unresponsive servers could use up every deadline, and the remaining servers would never
    /// be tried.
    untried: Option<String>,
    incarnation: Option<IncarnationCard>,
    /// Feature level of the cluster (the version of the formats that it uses), from the most recent response.
    level: Level,
    channels: BTreeMap<String, CachedChannel>,
}

struct CachedChannel {
    channel: Channel,
    /// The key with which the channel authenticates.
    key: (Fingerprint, RootStep),
    created_at: Instant,
}

impl fmt::Debug for MetaClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetaClient")
            .field("endpoints", &self.endpoints())
            .finish_non_exhaustive()
    }
}

/// Outcome of one attempt against one server.
enum Attempt<T> {
    Done(T),
    /// The server was unreachable or could not handle the request, and nothing was applied. Carries the leader's
    /// address if the server named one.
    TryNextServer(ClientError, Option<String>),
    /// The request was sent, but it is unknown whether it was applied.
    Unknown(ClientError),
    /// The server returned a final error, so the call is not retried.
    Refused(ClientError),
}

impl MetaClient {
    /// Creates a client for the metadata servers at `endpoints` (`host:port`). Connects on first use. One running
    /// server is enough, because it redirects to the leader.
    pub fn new(endpoints: Vec<String>, identity: Identity) -> MetaClient {
        MetaClient {
            shared: Arc::new(Shared {
                identity,
                configured: Mutex::new(endpoints.clone()),
                endpoints: Mutex::new(endpoints),
                state: Mutex::default(),
                diagnostics_requests: Default::default(),
            }),
            deadline: CALL_DEADLINE,
            attempt_timeout: ATTEMPT_TIMEOUT,
            is_dry_run: false,
        }
    }

    /// Creates a client for the cluster named in `credential`, authenticated as the credential's principal.
    pub fn of(credential: &Credential) -> MetaClient {
        MetaClient::new(credential.meta.clone(), Identity::new(credential))
    }

    /// Returns the identity that the client authenticates with. After a key rotation the client opens new connections.
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// Sets the deadline of each call, including retries. The default is 15 s.
    pub fn with_deadline(mut self, deadline: Duration) -> MetaClient {
        self.deadline = deadline;
        self
    }

    /// Like [`with_deadline`](Self::with_deadline), but also lets a single attempt use the entire deadline.
    pub fn with_attempt_deadline(mut self, deadline: Duration) -> MetaClient {
        (self.deadline, self.attempt_timeout) = (deadline, deadline);
        self
    }

    /// Runs a destructive `call` as a dry run: checks whether it would succeed now, and changes nothing.
    ///
    /// # Errors
    /// The error that the real call would return.
    pub async fn dry_run<T>(
        &self,
        call: impl AsyncFnOnce(&MetaClient) -> Result<T, ClientError>,
    ) -> Result<(), ClientError> {
        self.preview(call).await.map(drop)
    }

    /// Like [`dry_run`](Self::dry_run), and returns sentences about the protection of volumes that `call` would end.
    ///
    /// # Errors
    /// The error that the real call would return.
    pub async fn preview<T>(
        &self,
        call: impl AsyncFnOnce(&MetaClient) -> Result<T, ClientError>,
    ) -> Result<Option<String>, ClientError> {
        let checking = MetaClient {
            is_dry_run: true,
            ..self.clone()
        };
        match call(&checking).await {
            Err(error) if error.code != Code::Checked => Err(ClientError {
                outcome_unknown: false,
                ..error
            }),
            Err(checked) => {
                let parts = checked.message.split_once(crate::names::PROTECTION_ENDS);
                Ok(parts.map(|(_, ending)| ending.to_string()))
            }
            Ok(_) => Ok(None),
        }
    }

    /// Returns the addresses of the currently known metadata servers.
    pub fn endpoints(&self) -> Vec<String> {
        lock(&self.shared.endpoints).clone()
    }

    /// Returns the server addresses configured by the operator.
    pub fn configured_endpoints(&self) -> Vec<String> {
        lock(&self.shared.configured).clone()
    }

    /// Replaces the addresses configured by the operator. They stay in use even if the servers later report a different
    /// member list.
    pub fn set_configured_endpoints(&self, addresses: Vec<String>) {
        lock(&self.shared.configured).clone_from(&addresses);
        self.set_endpoints(addresses);
    }

    /// Replaces the known server addresses with a member list from a heartbeat or status response. An empty list is
    /// ignored.
    pub fn set_endpoints(&self, endpoints: Vec<String>) {
        if !endpoints.is_empty() {
            *lock(&self.shared.endpoints) = endpoints;
        }
    }
}

impl MetaClient {
    /// Returns the cluster status from the leader or, if no leader responds, from the most up-to-date server that does.
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        let mut best: Option<ClusterStatus> = None;
        let mut last_error = None;
        let mut queries = Vec::new();
        let mut queue = self.endpoints();
        while let Some(address) = queue.pop() {
            if queries.contains(&address) || queries.len() >= CHANNELS_MAX {
                continue;
            }
            queries.push(address.clone());
            match self.status_of(&address).await {
                Ok(status) if status.is_from_leader() => return Ok(status),
                Ok(status) => {
                    queue.extend(status.leader_address.clone());
                    if best
                        .as_ref()
                        .is_none_or(|best| best.applied_index < status.applied_index)
                    {
                        best = Some(status);
                    }
                }
                Err(error) if error.code == Code::Superseded => {
                    queue.extend(self.order());
                    last_error = Some(error);
                }
                // An access error is more informative than an unreachable server, so keep it.
                Err(error) => last_error = last_error.filter(ClientError::is_access_error).or(Some(error)),
            }
        }
        best.ok_or_else(|| last_error.unwrap_or_else(no_endpoints))
    }

    /// Returns the cluster status as seen by the server at `address`. Makes one attempt, without retries.
    pub async fn status_of(&self, address: &str) -> Result<ClusterStatus, ClientError> {
        let channel = self.channel(address, &self.identity().key())?;
        let reply = encoded::send(
            channel,
            "/cairn.admin.v1.Cluster/GetStatus",
            self.request(bytes::Bytes::new()),
        );
        match tokio::time::timeout(ATTEMPT_TIMEOUT.min(self.deadline), reply).await {
            Ok(Ok(response)) => encoded::decode(response.into_inner()),
            Ok(Err(status)) => {
                if let Some(card) = card_from_metadata(status.metadata()) {
                    self.observe_incarnation(card);
                }
                Err(error_of(&status, address, self.identity()))
            }
            Err(_) => Err(no_response(address)),
        }
    }

    async fn call<Req, Res, F, Fut>(&self, repeat: bool, request: Req, send: F) -> Result<Res, ClientError>
    where
        Req: Clone,
        F: Fn(Channel, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Res>, Status>>,
    {
        let end = Instant::now() + self.deadline;
        let mut pause = PAUSES.0;
        let mut last_error = no_endpoints();
        let mut unknown = false;
        loop {
            let mut queue = self.order();
            let mut pointed = 0;
            let mut busy_errors = BTreeMap::<String, ClientError>::new();
            let mut only_unauthenticated_peers = !queue.is_empty();
            while let Some(address) = queue.pop() {
                let left = end.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    lock(&self.shared.state).untried = Some(address);
                    return Err(ClientError {
                        outcome_unknown: unknown,
                        ..last_error
                    });
                }
                match self
                    .attempt(&address, left.min(self.attempt_timeout), &request, &send)
                    .await
                {
                    Attempt::Done(response) => {
                        lock(&self.shared.state).leader = Some(address);
                        return Ok(response);
                    }
                    Attempt::Refused(error) => {
                        lock(&self.shared.state).leader = Some(address);
                        return Err(error);
                    }
                    // The busy server is the leader, so only a backoff helps. Following the redirects of all followers
                    // would multiply its load (rule PA6).
                    Attempt::TryNextServer(_, Some(leader)) if busy_errors.contains_key(&leader) => {
                        last_error = busy_errors[&leader].clone();
                        lock(&self.shared.state).leader = Some(leader);
                        break;
                    }
                    Attempt::TryNextServer(error, leader) => {
                        self.forget_leader(&address);
                        if error.code == Code::Busy {
                            busy_errors.insert(address.clone(), error.clone());
                        }
                        // Follow a redirect immediately, but limit the count to avoid a loop.
                        if let Some(leader) = leader.filter(|leader| *leader != address && pointed < 3) {
                            pointed += 1;
                            queue.retain(|other| *other != leader);
                            queue.push(leader);
                        }
                        only_unauthenticated_peers &= error.is_access_error();
                        // An access error, such as from a server of another cluster, is more informative than an
                        // unreachable server.
                        if error.code != Code::Unreachable || !last_error.is_access_error() {
                            last_error = error;
                        }
                    }
                    Attempt::Unknown(error) => {
                        self.forget_leader(&address);
                        (unknown, only_unauthenticated_peers) = (true, false);
                        if !repeat || !last_error.is_access_error() {
                            last_error = error;
                        }
                        if !repeat {
                            return Err(ClientError {
                                outcome_unknown: true,
                                ..last_error
                            });
                        }
                    }
                }
            }
            if only_unauthenticated_peers || Instant::now() + pause >= end {
                return Err(ClientError {
                    outcome_unknown: unknown,
                    ..last_error
                });
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    }

    async fn attempt<Req, Res, F, Fut>(&self, address: &str, timeout: Duration, message: &Req, send: &F) -> Attempt<Res>
    where
        Req: Clone,
        F: Fn(Channel, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Res>, Status>>,
    {
        let key = self.identity().key();
        let channel = match self.channel(address, &key) {
            Ok(channel) => channel,
            Err(error) => return Attempt::TryNextServer(error, None),
        };
        let request = self.request(message.clone());
        let sent_at = Instant::now();
        match tokio::time::timeout(timeout, send(channel, request)).await {
            Ok(Ok(response)) => {
                if let Some(level) = level_from_metadata(response.metadata()) {
                    lock(&self.shared.state).level = level;
                }
                Attempt::Done(response.into_inner())
            }
            Ok(Err(status)) => {
                if status.metadata().contains_key(REVOKED_KEY) {
                    self.identity().revoke([key.fingerprint]);
                }
                if let Some(card) = card_from_metadata(status.metadata()) {
                    self.observe_incarnation(card);
                }
                classify(&status, address, self.identity())
            }
            Err(_) => {
                self.drop_channel(address, sent_at);
                Attempt::Unknown(no_response(address))
            }
        }
    }

    /// Returns the addresses to try, as a stack: the last element is tried first, and is the leader if one is known.
    fn order(&self) -> Vec<String> {
        let mut queue = self.endpoints();
        let card = self.incarnation();
        for other in self
            .configured_endpoints()
            .iter()
            .chain(card.iter().flat_map(IncarnationCard::addresses))
        {
            if !queue.contains(other) {
                queue.push(other.clone());
            }
        }
        let untried = lock(&self.shared.state).untried.clone();
        let first = queue.iter().position(|address| Some(address) == untried.as_ref());
        queue.rotate_left(first.unwrap_or(0));
        queue.reverse();
        if let Some(leader) = lock(&self.shared.state).leader.clone() {
            queue.retain(|address| *address != leader);
            queue.push(leader);
        }
        queue
    }

    fn forget_leader(&self, address: &str) {
        let mut state = lock(&self.shared.state);
        if state.leader.as_deref() == Some(address) {
            state.leader = None;
        }
    }

    /// Drops the channel on which a request that was sent at `sent_at` has timed out: its connection may be discarding
    /// requests, for example after a network partition. A newer channel stays. Otherwise each of many concurrent
    /// timeouts would open another connection, and their handshakes would cause the next timeouts.
    fn drop_channel(&self, address: &str, sent_at: Instant) {
        let channels = &mut lock(&self.shared.state).channels;
        if channels.get(address).is_some_and(|cached| cached.created_at <= sent_at) {
            channels.remove(address);
        }
    }

    fn channel(&self, address: &str, key: &LocalKey) -> Result<Channel, ClientError> {
        let mut state = lock(&self.shared.state);
        if let Some(cached) = state
            .channels
            .get(address)
            .filter(|cached| cached.key == (key.fingerprint, key.step))
        {
            return Ok(cached.channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| ClientError {
            code: Code::InvalidArgument,
            message: format!("`{address}` is not a valid metadata server address: use host:port"),
            outcome_unknown: false,
        })?;
        let channel = endpoint.connect_with_connector_lazy(Connector::new(self.identity(), key));
        if state.channels.len() >= CHANNELS_MAX {
            state.channels.clear();
        }
        let cached = CachedChannel {
            channel: channel.clone(),
            key: (key.fingerprint, key.step),
            created_at: Instant::now(),
        };
        state.channels.insert(address.to_string(), cached);
        Ok(channel)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn classify<T>(status: &Status, address: &str, identity: &Identity) -> Attempt<T> {
    let error = error_of(status, address, identity);
    let metadata = |key| status.metadata().get(key).and_then(|value| value.to_str().ok());
    if metadata(CODE_KEY).is_none() {
        // The error did not come from a metadata server: the transport failed, before or after the request was sent.
        return if never_sent(status) {
            Attempt::TryNextServer(error, None)
        } else {
            Attempt::Unknown(error)
        };
    }
    match error.code {
        Code::NotLeader => Attempt::TryNextServer(error, metadata(LEADER_KEY).map(str::to_string)),
        Code::Busy | Code::NotReady | Code::MemberChangePending | Code::Superseded => {
            Attempt::TryNextServer(error, None)
        }
        Code::Timeout => Attempt::Unknown(error),
        // The server's log has failed, so another server will soon be the leader. Compare the raw text, because unknown
        // codes also map to `Internal` and are final.
        Code::Internal if metadata(CODE_KEY) == Some(Code::Internal.as_str()) => Attempt::TryNextServer(error, None),
        _ => Attempt::Refused(error),
    }
}

/// Returns true if the connection could not be established, so the request was certainly not sent.
fn never_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Extracts the stable error code from a gRPC status. `None` if the status has no code or an unknown one.
pub fn code_of(status: &Status) -> Option<Code> {
    Code::from_text(status.metadata().get(CODE_KEY)?.to_str().ok()?)
}

/// Returns a descriptive error if the call failed because this client rejected the server's certificate.
fn certificate_error(status: &Status, address: &str, identity: &Identity) -> Option<ClientError> {
    let mut sources = std::iter::successors(status.source(), |&error| error.source());
    let error = sources.find_map(|error| error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref())?;
    let (code, message) = match tls::trust_error_in(error)? {
        // A certificate has only the id of its cluster.
        TrustError::ForeignCluster { theirs, .. } => (
            Code::ForeignCluster,
            format!(
                "cluster mismatch: a credential for cluster {} was presented to cluster {theirs}; check the address, \
                 or use another credential (server {address})",
                identity.describe_cluster()
            ),
        ),
        _ => (
            Code::Impostor,
            format!(
                "{address} failed to authenticate as a metadata server of this cluster, so no request was sent: \
                 check which process listens there, or get a new credential if the cluster's root CA was replaced"
            ),
        ),
    };
    Some(ClientError {
        code,
        message,
        outcome_unknown: false,
    })
}

fn error_of(status: &Status, address: &str, identity: &Identity) -> ClientError {
    if let Some(error) = certificate_error(status, address, identity) {
        return error;
    }
    let code = status.metadata().get(CODE_KEY).and_then(|value| value.to_str().ok());
    match code {
        Some(text) => ClientError {
            code: Code::from_text(text).unwrap_or(Code::Internal),
            message: status.message().to_string(),
            outcome_unknown: false,
        },
        None if status.code() == tonic::Code::Unimplemented => ClientError {
            code: Code::Unreachable,
            message: format!(
                "{address} does not support this API call: check whether it runs a different version of Cairn"
            ),
            outcome_unknown: false,
        },
        None => ClientError {
            code: Code::Unreachable,
            message: format!(
                "the metadata server at {address} is unreachable ({}): check that it is running and that the address \
                 is correct",
                root_cause(status)
            ),
            outcome_unknown: false,
        },
    }
}

/// Returns the message of the innermost cause: `Connection refused` is more useful than `transport error`.
fn root_cause(status: &Status) -> String {
    let mut message = status.message().to_string();
    let mut source = status.source();
    while let Some(error) = source {
        message = error.to_string();
        source = error.source();
    }
    message
}

fn no_response(address: &str) -> ClientError {
    ClientError {
        code: Code::Timeout,
        message: format!(
            "the request to the metadata server at {address} timed out: check that a majority of the metadata \
             servers are running"
        ),
        outcome_unknown: false,
    }
}

fn no_endpoints() -> ClientError {
    ClientError {
        code: Code::Unreachable,
        message: "no metadata server is configured: specify at least one address".to_string(),
        outcome_unknown: false,
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use cairn_trust::tokio_rustls::TlsAcceptor;
    use cairn_trust::{Authority, Claims, Role};
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;
    use crate::admin::{CreateVolumeRequest, ListNodesRequest};

    fn host() -> Credential {
        let key = cairn_proto::keys::ClusterKey([1; 32]);
        let issued = Authority::new(Default::default(), &key).issue(&Claims::new("a", &[Role::Operator]), &[]);
        Credential {
            cluster_key: Some(key),
            ..issued
        }
    }

    fn client_of(endpoints: Vec<String>) -> MetaClient {
        MetaClient::new(endpoints, Identity::new(&host()))
    }

    #[tokio::test]
    async fn call_without_servers_fails_at_its_deadline() {
        let address = cairn_testkit::addresses::unused().to_string();
        // The last attempt begins after 750 ms, and must see its connection refused before the deadline.
        let client = client_of(vec![address.clone()]).with_deadline(Duration::from_millis(1500));
        let error = client.create_volume(CreateVolumeRequest::default()).await.unwrap_err();
        assert_eq!(
            (error.code, error.outcome_unknown),
            (Code::Unreachable, false),
            "it was never sent: {error}"
        );
        assert!(error.to_string().contains(&address), "{error}");
        let error = client.status().await.unwrap_err();
        assert_eq!(error.code, Code::Unreachable);
        let error = client_of(vec![])
            .with_deadline(Duration::from_millis(10))
            .status()
            .await
            .unwrap_err();
        assert!(error.to_string().contains("specify at least one address"), "{error}");
        let client = client_of(vec!["no address".into()]).with_deadline(Duration::from_secs(1));
        let error = client.list_nodes(ListNodesRequest::default()).await.unwrap_err();
        assert_eq!(error.code, Code::InvalidArgument, "{error}");
    }

    #[tokio::test]
    async fn timeout_evicts_the_failed_channel_but_not_a_newer_one() {
        let address = "127.0.0.1:1";
        let client = client_of(vec![address.into()]);
        let is_cached = || lock(&client.shared.state).channels.contains_key(address);
        let unanswered = |_: Channel, _: Request<()>| std::future::pending::<Result<Response<()>, Status>>();
        let time_out = |ms| client.attempt(address, Duration::from_millis(ms), &(), &unanswered);
        let reconnect = async {
            time_out(10).await;
            assert!(!is_cached());
            client.channel(address, &client.identity().key()).unwrap();
        };
        tokio::join!(time_out(200), reconnect);
        assert!(is_cached());
    }

    /// Runs a call to three servers up to its first backoff. Its attempts get the `errors` in order, each with a
    /// redirect to `leader`, and further attempts succeed. Returns the result and the client's cached leader.
    fn call_until_backoff(errors: &[Code], leader: &str) -> (Poll<Result<(), ClientError>>, Option<String>) {
        let client = client_of(["a:1", "b:1", "c:1"].map(String::from).into());
        let errors = Mutex::new(errors.iter());
        let send = |_: Channel, _: Request<()>| {
            let status = lock(&errors).next().map(|code| {
                let mut status = Status::new(code.grpc(), "");
                status.metadata_mut().insert(CODE_KEY, code.as_str().parse().unwrap());
                status.metadata_mut().insert(LEADER_KEY, leader.parse().unwrap());
                status
            });
            std::future::ready(status.map_or(Ok(Response::new(())), Err))
        };
        let result = std::pin::pin!(client.call(true, (), send)).poll(&mut Context::from_waker(Waker::noop()));
        (result, lock(&client.shared.state).leader.clone())
    }

    #[tokio::test]
    async fn a_redirect_to_a_busy_leader_is_followed_only_after_a_backoff() {
        let outcome = call_until_backoff(&[Code::Busy, Code::NotLeader], "a:1");
        assert_eq!(outcome, (Poll::Pending, Some("a:1".into())));
        let outcome = call_until_backoff(&[Code::Busy, Code::NotLeader], "c:1");
        assert_eq!(
            outcome,
            (Poll::Ready(Ok(())), Some("c:1".into())),
            "a busy follower causes no backoff"
        );
    }

    /// So the reads in flight are answered when the log of the leader fails. Another member leads a moment later, and a
    /// client that is just attaching need not give up.
    #[test]
    fn stopped_member_is_retried_instead_of_failing_the_call() {
        let reply = |code: &'static str| {
            let mut status = Status::internal("stopped");
            status.metadata_mut().insert(CODE_KEY, code.parse().unwrap());
            classify::<()>(&status, "a:1", &Identity::new(&host()))
        };
        assert!(matches!(reply("internal"), Attempt::TryNextServer(_, None)));
        assert!(matches!(reply("of-a-later-version"), Attempt::Refused(_)));
    }

    #[tokio::test]
    async fn change_without_response_is_not_retried_and_reports_unknown_outcome() {
        // It takes connections and never answers.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let config = tls::server_config(&Identity::new(&host().self_issued(Role::Meta).unwrap()).key());
            let tcp = listener.accept().await.unwrap().0;
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(tcp).await.unwrap();
            // An empty SETTINGS frame.
            stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
            std::future::pending::<()>().await;
        });
        let client = client_of(vec![address]).with_deadline(Duration::from_millis(300));
        let error = client.create_volume(CreateVolumeRequest::default()).await.unwrap_err();
        assert_eq!((error.code, error.outcome_unknown), (Code::Timeout, true));
        assert!(error.to_string().contains("check before you retry"), "{error}");
    }

    #[tokio::test]
    async fn client_gets_past_unresponsive_servers_and_reports_a_cluster_mismatch() {
        let mut listeners = Vec::new();
        for _ in 0..3 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses = listeners
            .iter()
            .map(|it| it.local_addr().unwrap().to_string())
            .collect();
        let unauthenticated_peer = listeners.remove(1);
        tokio::spawn(async move {
            let other = Authority::new(Default::default(), &cairn_proto::keys::ClusterKey([2; 32]));
            let identity = Identity::new(&other.issue(&Claims::new("b", &[Role::Operator]), &[]));
            let acceptor = TlsAcceptor::from(Arc::new(tls::server_config(&identity.key())));
            loop {
                drop(acceptor.accept(unauthenticated_peer.accept().await.unwrap().0).await);
            }
        });
        let client = client_of(addresses).with_deadline(Duration::from_millis(1500));
        for code in [Code::Timeout, Code::Impostor] {
            assert_eq!(
                client.list_nodes(ListNodesRequest::default()).await.unwrap_err().code,
                code
            );
        }
    }
}
