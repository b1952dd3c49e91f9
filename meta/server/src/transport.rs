//! Sends Raft messages to the other metadata servers, with one gRPC stream and one bounded queue per member. Messages
//! that do not fit are dropped: Raft retransmits, and an old message is worth less than a new one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::client::{Connector, attach_card, card_from_metadata, code_of};
use cairn_api::internal::members_client::MembersClient;
use cairn_api::internal::{FetchSnapshotRequest, RaftPiece};
use cairn_proto::ids::ClusterId;
use tokio::runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::discovery::AddressBook;
use super::driver::{Event, Handle, LocalMember, unix_ms};
use super::streams;
use super::succession::Succession;
use crate::log::snapshot_file::ReceivedSnapshot;
use cairn_meta::limits::{META_MEMBERS_MAX, OUTGOING_BYTES_MAX, OUTGOING_MAX, PIECE_BYTES_MAX};
use cairn_meta::state::Refusal;

/// Time for which sending one piece of a Raft message may block before the connection is considered dead.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial and maximum backoff before reconnecting to a member.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Maximum number of Raft message pieces buffered for one connection.
const PIECES_MAX: usize = 8;
/// HTTP/2 keepalive for connections to other members: the ping interval, and the timeout for the response.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(3));

/// Dedicated runtime for outgoing Raft connections. On the API's runtime a Raft heartbeat could queue behind thousands
/// of responses, and a busy leader's followers would start an election.
static LINKS: LazyLock<runtime::Runtime> = LazyLock::new(|| {
    runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("raft-links")
        .enable_all()
        .build()
        .expect("a server that starts can make one more thread")
});

struct OutgoingMessage {
    message: Vec<u8>,
    cluster: Option<ClusterId>,
}

struct Peer {
    address: String,
    queue: mpsc::Sender<OutgoingMessage>,
    queued_bytes: Arc<AtomicUsize>,
}

pub(crate) struct Transport {
    runtime: runtime::Handle,
    handle: Handle,
    local: LocalMember,
    peers: BTreeMap<u64, Peer>,
    addresses: AddressBook,
}

impl Transport {
    /// Creates the Raft transport. Must be called within a Tokio runtime, which is later used to fetch snapshots.
    pub(crate) fn new(handle: Handle, local: LocalMember) -> Transport {
        LazyLock::force(&LINKS);
        let runtime = runtime::Handle::current();
        Transport {
            runtime,
            handle,
            local,
            peers: BTreeMap::new(),
            addresses: AddressBook::default(),
        }
    }

    pub(crate) fn succession(&self) -> &Succession {
        &self.handle.succession
    }

    /// Records that member `id` has advertised `address` or has responded there.
    pub(crate) fn record_address(&mut self, id: u64, address: &str) {
        self.addresses.record(id, address);
    }

    /// Closes the connection to member `id`, if there is one.
    pub(crate) fn disconnect(&mut self, id: u64) {
        self.peers.remove(&id);
    }

    pub(crate) fn send(&mut self, to: u64, address: Option<&str>, cluster: Option<ClusterId>, message: Vec<u8>) {
        if self.succession().is_superseded() {
            return;
        }
        let Some(address) = self.addresses.address(to, address) else {
            return;
        };
        if self.peers.get(&to).is_none_or(|peer| peer.address != address) {
            if self.peers.len() > META_MEMBERS_MAX * 2 {
                self.peers.clear();
            }
            let peer = self.connect(to, address);
            self.peers.insert(to, peer);
        }
        let peer = &self.peers[&to];
        let bytes = message.len();
        let queued = peer.queued_bytes.load(Ordering::Relaxed);
        if queued > 0 && queued + bytes > OUTGOING_BYTES_MAX {
            metrics::counter!("cairn_meta_messages_dropped_total").increment(1);
            return;
        }
        peer.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if peer.queue.try_send(OutgoingMessage { message, cluster }).is_err() {
            peer.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            metrics::counter!("cairn_meta_messages_dropped_total").increment(1);
        }
    }

    /// Fetches a Raft snapshot over a separate connection, so that heartbeats are not delayed. Sends
    /// [`Event::SnapshotFetched`] to the driver when done.
    pub(crate) fn fetch_snapshot(&self, address: String, offer: Vec<u8>) {
        tracing::info!(%address, "fetching the Raft snapshot from the leader");
        let handle = self.handle.clone();
        let local = self.local.clone();
        self.runtime.spawn(async move {
            let received = tokio::select! {
                received = fetch(&address, &local, &handle.succession) => received,
                () = handle.stopping() => return,
            };
            tokio::task::spawn_blocking(move || handle.deliver(Event::SnapshotFetched(offer, received)));
        });
    }

    fn connect(&self, to: u64, address: String) -> Peer {
        let (queue, messages) = mpsc::channel(OUTGOING_MAX);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let link = Link {
            to,
            address: address.clone(),
            messages,
            queued_bytes: queued_bytes.clone(),
            handle: self.handle.clone(),
            local: self.local.clone(),
        };
        LINKS.spawn(link.run());
        Peer {
            address,
            queue,
            queued_bytes,
        }
    }
}

struct Link {
    to: u64,
    address: String,
    messages: mpsc::Receiver<OutgoingMessage>,
    queued_bytes: Arc<AtomicUsize>,
    handle: Handle,
    local: LocalMember,
}

impl Link {
    /// Sends queued Raft messages to one member, reconnecting with backoff, until the queue is closed.
    async fn run(mut self) {
        let mut pause = PAUSES.0;
        loop {
            let connected = self.serve().await;
            match connected {
                Ok(()) => return,
                Err((status, sent)) => {
                    if sent {
                        pause = PAUSES.0;
                    }
                    self.explain(&status);
                }
            }
            // This is only a hint, so it may be dropped if the driver is busy.
            let _ = self.handle.try_send(Event::Unreachable(self.to));
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
            // Drop the messages queued meanwhile: they are stale, and Raft retransmits.
            while let Ok(outgoing) = self.messages.try_recv() {
                self.queued_bytes.fetch_sub(outgoing.message.len(), Ordering::Relaxed);
            }
            if self.messages.is_closed() {
                return;
            }
        }
    }

    /// Connects and sends Raft messages until the connection fails. Returns `Ok` when the queue is closed, or else the
    /// error and whether anything was sent.
    async fn serve(&mut self) -> Result<(), (Status, bool)> {
        let mut client = dial(&self.address, &self.local)
            .await
            .map_err(|status| (status, false))?;
        let (pieces, stream) = mpsc::channel(PIECES_MAX);
        let mut request = tonic::Request::new(ReceiverStream::new(stream));
        attach_card(request.metadata_mut(), self.handle.succession.card().as_ref());
        let call = client.deliver(request);
        tokio::pin!(call);
        let mut sent = false;
        loop {
            tokio::select! {
                ended = &mut call => {
                    let status = ended.err().unwrap_or_else(|| Status::unavailable("the peer closed the stream"));
                    return Err((status, sent));
                }
                outgoing = self.messages.recv() => {
                    let Some(outgoing) = outgoing else { return Ok(()) };
                    self.queued_bytes.fetch_sub(outgoing.message.len(), Ordering::Relaxed);
                    let send = send_pieces(&pieces, self.split(outgoing));
                    tokio::select! {
                        ended = &mut call => {
                            let closed = || Status::unavailable("the peer closed the stream");
                            return Err((ended.err().unwrap_or_else(closed), sent));
                        }
                        result = send => result.map_err(|status| (status, sent))?,
                    }
                    sent = true;
                }
            }
        }
    }

    fn split(&self, outgoing: OutgoingMessage) -> Vec<RaftPiece> {
        let chunks: Vec<&[u8]> = outgoing.message.chunks(PIECE_BYTES_MAX).collect();
        let count = chunks.len();
        let cluster_id = outgoing.cluster.map(|cluster| cluster.0.to_vec()).unwrap_or_default();
        let piece = |(place, chunk): (usize, &[u8])| RaftPiece {
            from: self.local.id,
            to: self.to,
            from_directory: self.local.directory,
            data: chunk.to_vec(),
            last: place + 1 == count,
            from_address: self.local.address.clone(),
            cluster_id: cluster_id.clone(),
            unix_ms: unix_ms(),
            version: self.local.program.version.clone(),
            feature_level: self.local.program.level.0,
            run: self.local.program.run,
            instance_id: self.local.instance_id,
            host: self.local.program.host.clone(),
            disk_space: *self.local.space.borrow(),
            root_step: self.handle.succession.signer.step().0,
            incarnation: self.handle.succession.incarnation().0,
        };
        chunks
            .into_iter()
            .enumerate()
            .map(|(place, chunk)| piece((place, chunk)))
            .collect()
    }

    fn explain(&self, status: &Status) {
        self.handle
            .succession
            .record_card(card_from_metadata(status.metadata()));
        match code_of(status) {
            Some(code @ (Code::InvalidMember | Code::FeatureLevel)) => {
                let refusal = Refusal::new(code, status.message());
                // If the queue is full, the next attempt reports the rejection again.
                let _ = self.handle.try_send(Event::Rejected(refusal));
            }
            Some(_) => {
                tracing::warn!(to = self.to, address = %self.address, "a peer metadata server rejects Raft messages: \
                     {}", status.message())
            }
            None => tracing::debug!(to = self.to, address = %self.address, "Raft connection closed: {status}"),
        }
    }
}

async fn dial(address: &str, local: &LocalMember) -> Result<MembersClient<Channel>, Status> {
    let invalid = |_| Status::invalid_argument(format!("`{address}` is not a valid address"));
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(invalid)?;
    let endpoint = endpoint
        .http2_keep_alive_interval(KEEPALIVE.0)
        .keep_alive_timeout(KEEPALIVE.1);
    let channel = endpoint
        .connect_with_connector(Connector::new(&local.identity, &local.identity.key()))
        .await;
    channel
        .map(MembersClient::new)
        .map_err(|error| Status::from_error(Box::new(error)))
}

async fn fetch(address: &str, local: &LocalMember, succession: &Succession) -> Result<ReceivedSnapshot, Status> {
    let mut request = tonic::Request::new(FetchSnapshotRequest {
        incarnation: succession.incarnation().0,
    });
    attach_card(request.metadata_mut(), succession.card().as_ref());
    let open = async { dial(address, local).await?.fetch_snapshot(request).await };
    let opened = tokio::time::timeout(streams::PIECE_TIMEOUT, open).await;
    let pieces = opened.map_err(|_| Status::unavailable("the peer is not responding"))??;
    streams::receive(local.dir.clone(), pieces.into_inner()).await
}

async fn send_pieces(pieces: &mpsc::Sender<RaftPiece>, message: Vec<RaftPiece>) -> Result<(), Status> {
    for piece in message {
        pieces
            .send_timeout(piece, SEND_TIMEOUT)
            .await
            .map_err(|_| Status::unavailable("the peer stopped accepting data"))?;
    }
    Ok(())
}
