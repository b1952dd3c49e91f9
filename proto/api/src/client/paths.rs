//! Tests a network path to a metadata server or a storage node: a new connection, its TLS handshake, a small message,
//! and a large one in each direction.

use std::time::Duration;

use bytes::Bytes;
use cairn_proto::frame::FrameHeader;
use cairn_proto::ids::{ClientId, CommitSeq, Correlation, DeviceId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::{Envelope, Hello, Message, Padding, PeerLimits, Purpose, features};
use cairn_trust::tls;
use cairn_trust::tokio_rustls::TlsConnector;
use cairn_trust::tokio_rustls::client::TlsStream;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::{Boxed, Connector, MetaClient, certificate_error, encoded, never_sent};
use crate::CODE_KEY;
use crate::internal::{EchoRequest, PathFault, PathTarget};

/// Timeout of each step of a check.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

impl PathFault {
    /// Returns the symptom, as a clause for messages.
    pub fn symptom(self) -> &'static str {
        match self {
            PathFault::Unspecified | PathFault::NoResponse => "requests get no response",
            PathFault::NoConnection => "connections fail or time out",
            PathFault::Flapping => "the connection keeps failing and recovering",
            PathFault::PacketLoss => "many packets are lost",
            PathFault::Handshake => "the TLS handshake does not complete",
            PathFault::Rejected => "the process at this address rejects the connection",
            PathFault::WrongPeer => "the process at this address fails TLS authentication",
            PathFault::LargePackets => "small packets pass, but large ones are lost",
        }
    }

    /// Returns what an operator should check, as a sentence without its full stop.
    pub fn advice(self) -> &'static str {
        match self {
            PathFault::Unspecified | PathFault::NoResponse | PathFault::NoConnection => {
                "Check the firewalls and routes in both directions, and that `advertise` is the right address"
            }
            PathFault::Flapping | PathFault::PacketLoss => {
                "Check the cables, switch ports and error counters (`ip -s link`) of both hosts"
            }
            PathFault::Handshake => "Check the MTU, and whether a proxy or firewall interferes with TLS",
            PathFault::Rejected | PathFault::WrongPeer => {
                "Check that `advertise` is the right address, which process listens there, and the logs of both ends"
            }
            PathFault::LargePackets => "Set the same MTU on both hosts and on all switches between them",
        }
    }
}

impl MetaClient {
    /// Tests the path from this process to `target` over TCP, with this client's identity. The path works if any
    /// address of the target does. Takes at most 12 s for each address.
    ///
    /// # Errors
    /// The most specific fault of any address.
    pub fn check_path<'a>(&'a self, target: &'a PathTarget) -> Boxed<'a, Result<(), PathFault>> {
        Box::pin(async move {
            let mut fault = PathFault::NoConnection;
            for (index, address) in target.addresses.iter().enumerate() {
                let result = match target.device.as_ref().and_then(|id| DeviceId::try_from(id).ok()) {
                    Some(device) => self.check_device(address, device, &target.keys).await,
                    None => self.check_member(address).await,
                };
                match result {
                    Ok(()) => return Ok(()),
                    Err(found) if index == 0 => fault = found,
                    Err(found) => fault = fault.max(found),
                }
            }
            Err(fault)
        })
    }

    async fn check_member(&self, address: &str) -> Result<(), PathFault> {
        // A cached channel would hide a firewall that drops only new connections.
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| PathFault::NoConnection)?;
        let channel = endpoint.connect_with_connector_lazy(Connector::new(self.identity(), &self.identity().key()));
        for (bytes, fault) in [
            (0, PathFault::NoResponse),
            (Padding::LARGE.bytes, PathFault::LargePackets),
        ] {
            let padding = vec![0; bytes.into()];
            let request = self.request(Bytes::from(EchoRequest { padding }.encode_to_vec()));
            let echo = encoded::send(channel.clone(), "/cairn.internal.v1.Paths/Echo", request);
            match timeout(STEP_TIMEOUT, echo).await.map_err(|_| fault)? {
                Ok(_) => {}
                // An error of the server itself has crossed the path.
                Err(status) if status.metadata().contains_key(CODE_KEY) => {}
                Err(status) if certificate_error(&status, address, self.identity()).is_some() => {
                    return Err(PathFault::WrongPeer);
                }
                Err(status) if never_sent(&status) => return Err(PathFault::NoConnection),
                Err(_) => return Err(PathFault::NoResponse),
            }
        }
        Ok(())
    }

    async fn check_device(&self, address: &str, device: DeviceId, keys: &[Vec<u8>]) -> Result<(), PathFault> {
        let mut stream = self.connect_to_node(address, keys).await?;
        let ours = Hello {
            version_min: crate::program_level().previous().version(),
            version_max: crate::program_level().version(),
            purpose: Purpose::Guest,
            features: features::NONE,
            cluster: self.identity().cluster(),
            device,
            start: Default::default(),
            commit: CommitSeq(0),
            client: ClientId::default(),
            limits: PeerLimits::default(),
            capability: None,
        };
        let response = timeout(STEP_TIMEOUT, exchange(&mut stream, Message::Hello(ours))).await;
        let theirs = match response.ok().flatten().ok_or(PathFault::Handshake)? {
            Message::Hello(theirs) if theirs.device == device => theirs,
            _ => return Err(PathFault::Rejected),
        };
        if theirs.answers_echo() {
            let response = timeout(STEP_TIMEOUT, exchange(&mut stream, Message::Echo(Padding::LARGE))).await;
            response
                .map_err(|_| PathFault::LargePackets)?
                .ok_or(PathFault::NoResponse)?;
        }
        // The path has passed. An orderly close only spares the node a log line.
        let _ = timeout(STEP_TIMEOUT, stream.shutdown()).await;
        Ok(())
    }

    async fn connect_to_node(&self, address: &str, keys: &[Vec<u8>]) -> Result<TlsStream<TcpStream>, PathFault> {
        let tcp = timeout(STEP_TIMEOUT, TcpStream::connect(address)).await;
        let tcp = tcp.ok().and_then(Result::ok).ok_or(PathFault::NoConnection)?;
        tcp.set_nodelay(true).map_err(|_| PathFault::NoConnection)?;
        let keys = keys.iter().filter_map(|key| Fingerprint::from_slice(key)).collect();
        let config = tls::client_config(self.identity(), &self.identity().key(), tls::ServerIdentity::Keys(keys));
        let handshake = TlsConnector::from(std::sync::Arc::new(config)).connect(tls::server_name(), tcp);
        let stream = timeout(STEP_TIMEOUT, handshake)
            .await
            .map_err(|_| PathFault::Handshake)?;
        stream.map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            match cause.and_then(tls::trust_error_in) {
                Some(_) => PathFault::WrongPeer,
                None => PathFault::Handshake,
            }
        })
    }
}

/// Sends `request` to a device and returns the response. `None` if the connection fails, or the device sends anything
/// that this exchange can't have caused.
async fn exchange(stream: &mut TlsStream<TcpStream>, request: Message) -> Option<Message> {
    let frame = Envelope::new(Correlation(0), request).encode();
    stream.write_all(&frame.head).await.ok()?;
    stream.flush().await.ok()?;
    loop {
        let mut start = [0; FRAME_HEADER_BYTES];
        stream.read_exact(&mut start).await.ok()?;
        let header = FrameHeader::decode(&start).ok().filter(|it| it.data_bytes == 0)?;
        let mut head = start.to_vec();
        head.resize(FRAME_HEADER_BYTES + header.control_bytes as usize, 0);
        stream.read_exact(&mut head[FRAME_HEADER_BYTES..]).await.ok()?;
        match Envelope::decode(&header, &head, Bytes::new()).ok()?.message {
            Message::Incarnation(_) => {}
            response => return Some(response),
        }
    }
}
