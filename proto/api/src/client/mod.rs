//! How everybody else speaks to the metadata servers: finds the leader, retries what may be retried, gives up in time.

mod backup;
mod connector;
mod encoded;
mod heartbeats;
mod incarnation;
mod level;
mod pages;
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
use cairn_trust::{Credential, Distrust, Identity, OwnKey, RootStep, tls};
pub use connector::{ALPN, Connector};
pub use encoded::BytesCodec;
pub use heartbeats::Heartbeats;
pub use incarnation::{card_in, show_card};
pub use level::{level_in, show_level};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::admin::ClusterStatus;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::{CODE_KEY, Code, LEADER_KEY, REVOKED_KEY};

/// How long one attempt at one member may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a call may take in all, unless told otherwise.
const CALL_DEADLINE: Duration = Duration::from_secs(15);
/// The first and the longest pause after all members were tried.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(1000));
/// Members that the client remembers at the most: those it was given and leaders that it was pointed to.
const CHANNELS_MAX: usize = 32;
/// A future that is compiled here, once, and not in each crate that awaits it.
pub type Boxed<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Why a call ended without the answer that was asked for.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}{}", if *.outcome_unknown { " (it may have been done all the same: look before you ask again)" } else { "" })]
pub struct ClientError {
    /// For programs.
    pub code: Code,
    /// For people: what failed, on what, and what to do next.
    pub message: String,
    /// Whether the change that was asked for may have been made all the same.
    pub outcome_unknown: bool,
}

impl ClientError {
    /// Whether the credential, or the server's certificate, was refused.
    pub fn is_about_access(&self) -> bool {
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
    /// Its calls change nothing: see [`check`](Self::check).
    is_checking: bool,
}

struct Shared {
    identity: Identity,
    /// The addresses that the operator has listed. They are tried last: one may join after the members were told.
    first: Mutex<Vec<String>>,
    endpoints: Mutex<Vec<String>>,
    state: Mutex<State>,
    wanted_diagnostics: tokio::sync::watch::Sender<Vec<String>>,
}

#[derive(Default)]
struct State {
    leader: Option<String>,
    /// The address for which the last call that ran out of time had none left. Later calls begin there: else a few
    /// silent servers would use up each call, and hide those behind them.
    untried: Option<String>,
    incarnation: Option<IncarnationCard>,
    /// Of the cluster.
    level: Level,
    channels: BTreeMap<String, ((Fingerprint, RootStep), Channel)>,
}

impl fmt::Debug for MetaClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetaClient")
            .field("endpoints", &self.endpoints())
            .finish_non_exhaustive()
    }
}

/// What became of one attempt.
enum Attempt<T> {
    Done(T),
    /// The member refused or could not be reached; nothing was done. Perhaps it knows who leads.
    Elsewhere(ClientError, Option<String>),
    /// Sent, and no answer.
    Unknown(ClientError),
    /// An answer, and it is final.
    Refused(ClientError),
}

impl MetaClient {
    /// A client of the members at these addresses (`host:port`). It connects when it is first used. One address of a
    /// living member is enough: it leads to the leader.
    pub fn new(endpoints: Vec<String>, identity: Identity) -> MetaClient {
        MetaClient {
            shared: Arc::new(Shared {
                identity,
                first: Mutex::new(endpoints.clone()),
                endpoints: Mutex::new(endpoints),
                state: Mutex::default(),
                wanted_diagnostics: Default::default(),
            }),
            deadline: CALL_DEADLINE,
            attempt_timeout: ATTEMPT_TIMEOUT,
            is_checking: false,
        }
    }

    /// A client of the credential's cluster, as the credential's principal.
    pub fn of(credential: &Credential) -> MetaClient {
        MetaClient::new(credential.meta.clone(), Identity::new(credential))
    }

    /// Who calls. After a rotation of its key the client makes new connections.
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// How long a call may take in all; 15 s unless told otherwise.
    pub fn with_deadline(mut self, deadline: Duration) -> MetaClient {
        self.deadline = deadline;
        self
    }

    /// As [`with_deadline`](Self::with_deadline), and one server may take all of that time.
    pub fn with_patience(mut self, deadline: Duration) -> MetaClient {
        (self.deadline, self.attempt_timeout) = (deadline, deadline);
        self
    }

    /// Asks whether a destructive call would be carried out now, and changes nothing.
    ///
    /// # Errors
    /// The refusal that the call would get.
    pub async fn check<T>(
        &self,
        call: impl AsyncFnOnce(&MetaClient) -> Result<T, ClientError>,
    ) -> Result<(), ClientError> {
        let checking = MetaClient {
            is_checking: true,
            ..self.clone()
        };
        match call(&checking).await {
            Err(error) if error.code != Code::Checked => Err(ClientError {
                outcome_unknown: false,
                ..error
            }),
            _ => Ok(()),
        }
    }

    /// The addresses it tries.
    pub fn endpoints(&self) -> Vec<String> {
        lock(&self.shared.endpoints).clone()
    }

    /// The addresses that the operator has listed.
    pub fn listed(&self) -> Vec<String> {
        lock(&self.shared.first).clone()
    }

    /// The operator has listed other addresses. They stay in use, whatever members the servers name later.
    pub fn set_listed(&self, addresses: Vec<String>) {
        lock(&self.shared.first).clone_from(&addresses);
        self.set_endpoints(addresses);
    }

    /// From now on these are the members, as a heartbeat or a status said. An empty list changes nothing.
    pub fn set_endpoints(&self, endpoints: Vec<String>) {
        if !endpoints.is_empty() {
            *lock(&self.shared.endpoints) = endpoints;
        }
    }
}

impl MetaClient {
    /// How the cluster is, from the leader where there is one, else from any member that answers.
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        let mut best: Option<ClusterStatus> = None;
        let mut last_error = None;
        let mut asked = Vec::new();
        let mut queue = self.endpoints();
        while let Some(address) = queue.pop() {
            if asked.contains(&address) || asked.len() >= CHANNELS_MAX {
                continue;
            }
            asked.push(address.clone());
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
                // A refusal says more than a server that is down.
                Err(error) => last_error = last_error.filter(ClientError::is_about_access).or(Some(error)),
            }
        }
        best.ok_or_else(|| last_error.unwrap_or_else(no_endpoints))
    }

    /// How the cluster is, as the member at this address sees it. One attempt.
    pub async fn status_of(&self, address: &str) -> Result<ClusterStatus, ClientError> {
        let channel = self.channel(address, &self.identity().key())?;
        let answer = encoded::send(
            channel,
            "/cairn.admin.v1.Cluster/GetStatus",
            self.request(bytes::Bytes::new()),
        );
        match tokio::time::timeout(ATTEMPT_TIMEOUT.min(self.deadline), answer).await {
            Ok(Ok(response)) => encoded::decode(response.into_inner()),
            Ok(Err(status)) => {
                if let Some(card) = card_in(status.metadata()) {
                    self.hear_of(card);
                }
                Err(error_of(&status, address))
            }
            Err(_) => Err(no_answer(address)),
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
            let (mut pointed, mut only_unauthenticated_peers) = (0, !queue.is_empty());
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
                    Attempt::Elsewhere(error, leader) => {
                        self.forget_leader(&address);
                        // A pointer is followed at once, but not in a circle.
                        if let Some(leader) = leader.filter(|leader| *leader != address && pointed < 3) {
                            pointed += 1;
                            queue.retain(|other| *other != leader);
                            queue.push(leader);
                        }
                        only_unauthenticated_peers &= error.is_about_access();
                        // A server of another cluster says more than one that is down.
                        if error.code != Code::Unreachable || !last_error.is_about_access() {
                            last_error = error;
                        }
                    }
                    Attempt::Unknown(error) => {
                        self.forget_leader(&address);
                        (unknown, only_unauthenticated_peers) = (true, false);
                        if !repeat || !last_error.is_about_access() {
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
            Err(error) => return Attempt::Elsewhere(error, None),
        };
        let request = self.request(message.clone());
        match tokio::time::timeout(timeout, send(channel, request)).await {
            Ok(Ok(response)) => {
                if let Some(level) = level_in(response.metadata()) {
                    lock(&self.shared.state).level = level;
                }
                Attempt::Done(response.into_inner())
            }
            Ok(Err(status)) => {
                if status.metadata().contains_key(REVOKED_KEY) {
                    self.identity().revoke([key.fingerprint]);
                }
                if let Some(card) = card_in(status.metadata()) {
                    self.hear_of(card);
                }
                classify(&status, address)
            }
            Err(_) => {
                // A connection that swallows requests (a peer that was cut off) is not used again.
                lock(&self.shared.state).channels.remove(address);
                Attempt::Unknown(no_answer(address))
            }
        }
    }

    /// The members in the order of a stack: the leader, as far as known, is on top.
    fn order(&self) -> Vec<String> {
        let mut queue = self.endpoints();
        let card = self.incarnation();
        for other in self
            .listed()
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

    fn channel(&self, address: &str, key: &OwnKey) -> Result<Channel, ClientError> {
        let mut state = lock(&self.shared.state);
        if let Some((_, channel)) = state
            .channels
            .get(address)
            .filter(|(shown, _)| *shown == (key.fingerprint, key.step))
        {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| ClientError {
            code: Code::InvalidArgument,
            message: format!("`{address}` is not the address of a metadata server: write host:port"),
            outcome_unknown: false,
        })?;
        let channel = endpoint.connect_with_connector_lazy(Connector::new(self.identity(), key));
        if state.channels.len() >= CHANNELS_MAX {
            state.channels.clear();
        }
        state
            .channels
            .insert(address.to_string(), ((key.fingerprint, key.step), channel.clone()));
        Ok(channel)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn classify<T>(status: &Status, address: &str) -> Attempt<T> {
    let error = error_of(status, address);
    let metadata = |key| status.metadata().get(key).and_then(|value| value.to_str().ok());
    if metadata(CODE_KEY).is_none() {
        // Not from a metadata server's hand: the transport failed, before or after the request was sent.
        return if never_sent(status) {
            Attempt::Elsewhere(error, None)
        } else {
            Attempt::Unknown(error)
        };
    }
    match error.code {
        Code::NotLeader => Attempt::Elsewhere(error, metadata(LEADER_KEY).map(str::to_string)),
        Code::Busy | Code::NotReady | Code::MemberChangePending | Code::Superseded => Attempt::Elsewhere(error, None),
        Code::Timeout => Attempt::Unknown(error),
        // Its log has failed, and another one leads soon. A code that is not known here stands for this one too, and is final.
        Code::Internal if metadata(CODE_KEY) == Some(Code::Internal.as_str()) => Attempt::Elsewhere(error, None),
        _ => Attempt::Refused(error),
    }
}

/// Whether the connection could not even be made.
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

/// The stable code of a metadata server's refusal.
pub fn code_of(status: &Status) -> Option<Code> {
    Code::from_text(status.metadata().get(CODE_KEY)?.to_str().ok()?)
}

/// The error for a server whose certificate this client has refused.
fn distrusted(status: &Status, address: &str) -> Option<ClientError> {
    let mut sources = std::iter::successors(status.source(), |&error| error.source());
    let error = sources.find_map(|error| error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref())?;
    let (code, message) = match tls::distrust_in(error)? {
        Distrust::ForeignCluster { ours, theirs } => {
            let as_the_server_says = Distrust::ForeignCluster {
                ours: *theirs,
                theirs: *ours,
            };
            (Code::ForeignCluster, format!("{as_the_server_says} (asked {address})"))
        }
        _ => (
            Code::Impostor,
            format!(
                "{address} is no metadata server of this cluster: nothing was sent; find out who listens there, \
                 or ask for a new credential if the root was replaced"
            ),
        ),
    };
    Some(ClientError {
        code,
        message,
        outcome_unknown: false,
    })
}

fn error_of(status: &Status, address: &str) -> ClientError {
    if let Some(error) = distrusted(status, address) {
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
            message: format!("{address} answers, but does not know this call: does it run another version of Cairn?"),
            outcome_unknown: false,
        },
        None => ClientError {
            code: Code::Unreachable,
            message: format!(
                "no metadata server answers at {address} ({}): is it running, and is the address right?",
                deepest(status)
            ),
            outcome_unknown: false,
        },
    }
}

/// The words of the innermost cause: `Connection refused` says more than `transport error`.
fn deepest(status: &Status) -> String {
    let mut words = status.message().to_string();
    let mut source = status.source();
    while let Some(error) = source {
        words = error.to_string();
        source = error.source();
    }
    words
}

fn no_answer(address: &str) -> ClientError {
    ClientError {
        code: Code::Timeout,
        message: format!("the metadata server at {address} did not answer in time: is a majority of them running?"),
        outcome_unknown: false,
    }
}

fn no_endpoints() -> ClientError {
    ClientError {
        code: Code::Unreachable,
        message: "no metadata server is known: give at least one address".to_string(),
        outcome_unknown: false,
    }
}

#[cfg(test)]
mod tests {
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
    async fn with_nobody_there_a_call_ends_at_its_deadline_with_message() {
        let address = cairn_testkit::addresses::unused().to_string();
        let client = client_of(vec![address.clone()]).with_deadline(Duration::from_millis(300));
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
        assert!(error.to_string().contains("give at least one address"), "{error}");
        let client = client_of(vec!["no address".into()]).with_deadline(Duration::from_millis(10));
        let error = client.list_nodes(ListNodesRequest::default()).await.unwrap_err();
        assert_eq!(error.code, Code::InvalidArgument, "{error}");
    }

    /// So the reads in flight are answered when the log of the leader fails. Another member leads a moment later, and a client that is
    /// just attaching need not give up.
    #[test]
    fn a_member_that_has_stopped_is_no_reason_to_give_up() {
        let answer = |code: &'static str| {
            let mut status = Status::internal("stopped");
            status.metadata_mut().insert(CODE_KEY, code.parse().unwrap());
            classify::<()>(&status, "a:1")
        };
        assert!(matches!(answer("internal"), Attempt::Elsewhere(_, None)));
        assert!(matches!(answer("of-a-later-version"), Attempt::Refused(_)));
    }

    #[tokio::test]
    async fn a_change_without_an_answer_is_not_repeated_and_says_that_its_outcome_is_unknown() {
        // It takes connections and never answers.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let config = tls::server_config(&Identity::new(&host().self_made(Role::Meta).unwrap()).key());
            let tcp = listener.accept().await.unwrap().0;
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(tcp).await.unwrap();
            // An empty SETTINGS frame.
            stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
            std::future::pending::<()>().await;
        });
        let client = client_of(vec![address]).with_deadline(Duration::from_millis(300));
        let error = client.create_volume(CreateVolumeRequest::default()).await.unwrap_err();
        assert_eq!((error.code, error.outcome_unknown), (Code::Timeout, true));
        assert!(error.to_string().contains("look before you ask again"), "{error}");
    }

    #[tokio::test]
    async fn silent_servers_hide_neither_a_later_address_nor_that_it_is_of_another_cluster() {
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
