//! The configuration of a real node in a cluster with fixed keys, and a blocking client for its data port.

#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "it serves tests, and a panic is how a test fails"
)]

use std::fs::File;
use std::io::{Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::RawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::capability::{Capability, ClusterKey, Grant, Rights};
use cairn_proto::checksum::range_checksums;
use cairn_proto::frame::{ChannelId, FrameHeader};
use cairn_proto::ids::*;
use cairn_proto::keys::SecretKey;
use cairn_proto::limits::{BLOCK_BYTES, FRAME_HEADER_BYTES};
use cairn_proto::message::*;
use cairn_proto::replication::GroupConfig;
use cairn_proto::units::{BlockRange, ByteSize};
use cairn_trust::rustls::{ClientConnection, StreamOwned};
use cairn_trust::tls::{ServerIdentity, client_config, server_name};
use cairn_trust::{Authority, Claims, Credential, Identity, Role};
use cairn_wire::local::socket_names;

use crate::config::{DeviceConfig, FailureDomain, NodeConfig, NodeLimits};
use crate::driver::{IoEngineSetting, replace_file};
use crate::host::BackgroundConfig;
pub use crate::process::stepped::SteppedNode;
use crate::process::{Node, NodeError};

pub const KEY: ClusterKey = ClusterKey([5; 32]);
pub const VOLUME: VolumeId = VolumeId(7);

pub const CLUSTER: ClusterId = ClusterId([5; 16]);

/// The key of the principal `host`, which the nodes and the tests use. A real metadata server must register it.
pub fn host_key() -> SecretKey {
    SecretKey::from_seed(&[1; 32])
}

/// The credential of `host`, for the metadata server at the address `meta`.
fn credential(meta: &str) -> Credential {
    let authority = Authority::new(CLUSTER, &KEY);
    let claims = Claims::new("host", &[Role::Operator, Role::Node]);
    Credential {
        meta: vec![meta.to_string()],
        certificate: authority.certify(host_key().public(), &claims, &[]),
        key: host_key(),
        cluster_key: Some(KEY),
        ..authority.issue(&claims, &[])
    }
}

pub fn config(dir: &Path, meta: &str) -> NodeConfig {
    NodeConfig {
        smart_dir: "/nonexistent".into(),
        salvage_dir: "/nonexistent".into(),
        name: "node-1".to_string(),
        devices: vec![DeviceConfig {
            create_size: Some(ByteSize(256 << 20)),
            ..DeviceConfig::new(dir.join("device"))
        }],
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: String::new(),
        meta: MetaClient::of(&credential(meta)),
        domain: FailureDomain {
            host: "node-1".to_string(),
            ..FailureDomain::default()
        },
        metrics_listen: None,
        background: BackgroundConfig::default(),
        memory: ByteSize(64 << 20),
        limits: NodeLimits::default(),
    }
}

pub fn config_with(engine: IoEngineSetting, dir: &Path, meta: &str) -> NodeConfig {
    let mut config = config(dir, meta);
    config.limits.driver.io_engine = engine;
    config
}

/// Returns the error with which a node refuses to start.
pub async fn refusal(config: NodeConfig) -> NodeError {
    match Node::start(config).await {
        Ok(_) => panic!("it started"),
        Err(error) => error,
    }
}

/// Puts another file in the place of each descriptor that the node has of this one.
pub fn replace_open(path: &Path, with: &File) {
    let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let is_it = |entry: &std::fs::DirEntry| std::fs::read_link(entry.path()).is_ok_and(|file| file == path);
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str().unwrap().parse().unwrap();
    let open: Vec<RawFd> = open.filter(is_it).map(number).collect();
    assert!(!open.is_empty(), "it is open");
    open.into_iter().for_each(|fd| replace_file(fd, with));
}

/// Who the device says to be.
#[derive(Clone, Copy)]
pub struct Whom {
    pub cluster: ClusterId,
    pub device: DeviceId,
}

impl Whom {
    pub fn capability(&self, generation: u32) -> Capability {
        self.capability_of(holder(generation))
    }

    pub fn capability_of(&self, holder: Holder) -> Capability {
        let mut grant = Grant::of_any_size(holder.volume, holder.generation, Rights::Write, HOST.key().fingerprint);
        grant.incarnation = LATEST;
        grant.sign(&KEY.root(), self.cluster)
    }
}

/// No device finds this incarnation outdated.
const LATEST: ClusterIncarnation = ClusterIncarnation(u64::MAX);

pub fn first_config(whom: Whom, holder: Holder) -> Box<GroupConfig> {
    let mut config = GroupConfig {
        epoch: Epoch(1),
        in_sync: vec![whom.device],
        ..GroupConfig::default()
    };
    config.origin.incarnation = LATEST;
    Box::new(config.sign(
        &KEY.root(),
        whom.cluster,
        holder.group(GroupIndex(0)),
        cairn_proto::layout::Layout::fixed(1),
        false,
    ))
}

pub fn holder(generation: u32) -> Holder {
    Holder {
        volume: VOLUME,
        generation: Generation::new(generation).unwrap(),
    }
}

/// The identity of the nodes, and of their clients.
pub static HOST: LazyLock<Identity> = LazyLock::new(|| Identity::new(&credential("127.0.0.1:1")));

const ANSWER_BOUND: Duration = Duration::from_secs(20);

pub trait Stream: Read + std::io::Write + Send {}
impl<T: Read + std::io::Write + Send> Stream for T {}

fn tcp(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(ANSWER_BOUND)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// A client that waits for each answer.
pub struct Client {
    pub stream: Box<dyn Stream>,
    pub correlation: u64,
    pub features: u64,
    /// Where it sends, and expects answers.
    pub channel: ChannelId,
}

impl Client {
    pub fn connect(address: SocketAddr) -> Client {
        Client::connect_as(address, &HOST)
    }

    pub fn connect_as(address: SocketAddr, who: &Identity) -> Client {
        Client::over_tls(tcp(address), who)
    }

    /// Connects, and also returns a handle of the socket. The connection stays open until both are dropped.
    pub fn connect_with_socket(address: SocketAddr) -> (Client, TcpStream) {
        let socket = tcp(address);
        (Client::over_tls(socket.try_clone().unwrap(), &HOST), socket)
    }

    fn over_tls(mut socket: TcpStream, who: &Identity) -> Client {
        let config = client_config(&HOST, &who.key(), ServerIdentity::Keys(vec![HOST.key().fingerprint]));
        let mut session = ClientConnection::new(Arc::new(config), server_name()).unwrap();
        session.complete_io(&mut socket).unwrap();
        Client::over(StreamOwned::new(session, socket))
    }

    pub fn without_tls(address: SocketAddr) -> Client {
        Client::over(tcp(address))
    }

    /// The way that clients on the same machine take.
    pub fn connect_locally(address: SocketAddr) -> Client {
        let socket = UnixStream::connect_addr(&socket_names(address)[0]).unwrap();
        socket.set_read_timeout(Some(ANSWER_BOUND)).unwrap();
        Client::over(socket)
    }

    pub fn over(stream: impl Stream + 'static) -> Client {
        Client {
            stream: Box::new(stream),
            correlation: 0,
            features: features::NONE,
            channel: ChannelId::FIRST,
        }
    }

    pub fn on(&mut self, channel: u32) -> &mut Client {
        self.channel = ChannelId(channel);
        self
    }

    pub fn send(&mut self, message: Message) {
        self.correlation += 1;
        let frame = Envelope::new(Correlation(self.correlation), message)
            .encode()
            .on_channel(self.channel);
        let mut bytes = frame.head.to_vec();
        frame.data.iter().for_each(|piece| bytes.extend_from_slice(piece));
        self.stream.write_all(&bytes).unwrap();
    }

    pub fn receive(&mut self) -> Envelope {
        loop {
            let (channel, envelope) = self.receive_any();
            if self.features == features::NONE || !matches!(envelope.message, Message::Credit(_)) {
                assert_eq!(channel, self.channel, "{envelope:?}");
                return envelope;
            }
        }
    }

    pub fn receive_any(&mut self) -> (ChannelId, Envelope) {
        let mut start = [0; FRAME_HEADER_BYTES];
        self.stream.read_exact(&mut start).unwrap();
        let header = FrameHeader::decode(&start).unwrap();
        let mut head = start.to_vec();
        head.resize(FRAME_HEADER_BYTES + header.control_bytes as usize, 0);
        self.stream.read_exact(&mut head[FRAME_HEADER_BYTES..]).unwrap();
        let mut data = vec![0; header.data_bytes as usize];
        self.stream.read_exact(&mut data).unwrap();
        (header.channel, Envelope::decode(&header, &head, data.into()).unwrap())
    }

    pub fn ask(&mut self, message: Message) -> Message {
        self.send(message);
        let envelope = self.receive();
        assert_eq!(envelope.correlation, Correlation(self.correlation));
        envelope.message
    }

    /// Whether the peer has closed the connection without another word.
    pub fn is_closed(&mut self) -> bool {
        use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
        matches!(
            self.stream.read(&mut [0]).map_err(|error| error.kind()),
            Ok(0) | Err(ConnectionReset | UnexpectedEof)
        )
    }

    pub fn hello(&mut self, whom: Whom) -> Message {
        self.ask(hello(whom, self.features))
    }

    /// Connected, greeted, sealed and joined.
    pub fn attached(address: SocketAddr, whom: Whom, generation: u32) -> Client {
        Client::connect(address).attach(whom, generation)
    }

    pub fn attach(mut self, whom: Whom, generation: u32) -> Client {
        let client = &mut self;
        assert!(matches!(client.hello(whom), Message::Hello(_)));
        let capability = whom.capability(generation);
        let sealed = client.ask(Message::Seal(Seal::of_member(
            capability,
            GroupIndex(0),
            *first_config(whom, holder(generation)),
        )));
        assert!(matches!(sealed, Message::Sealed(_)), "{sealed:?}");
        let joined = client.ask(Message::Join(Join {
            holder: holder(generation),
            group: GroupIndex(0),
            role: ReplicaRole::InSync,
            expects_replica: false,
            config: first_config(whom, holder(generation)),
            doubts: Default::default(),
        }));
        assert!(matches!(joined, Message::Joined(_)), "{joined:?}");
        self
    }

    pub fn write(&mut self, generation: u32, seq: u64, range: BlockRange, fill: u8) -> Message {
        self.ask(write(generation, seq, range, fill))
    }

    /// Announces a write, and sends nothing of its data.
    pub fn begin_write(&mut self, generation: u32, range: BlockRange) {
        let frame = Envelope::new(Correlation(77), write(generation, 1, range, 7)).encode();
        self.stream.write_all(&frame.head).unwrap();
    }

    /// The first byte of each block that is data.
    pub fn read(&mut self, generation: u32, range: BlockRange) -> Vec<u8> {
        let answer = self.ask(Message::Read(cairn_proto::message::Read {
            holder: holder(generation),
            group: GroupIndex(0),
            layer: Layer(0),
            range,
            blocks: Blocks::Visible,
            verifier: Verifier::Device,
        }));
        let Message::ReadAnswer(answer) = answer else {
            panic!("{answer:?}")
        };
        let blocks = answer.bytes.iter().flat_map(|bytes| bytes.chunks(BLOCK_BYTES));
        blocks
            .map(|block| {
                assert!(block.iter().all(|byte| *byte == block[0]));
                block[0]
            })
            .collect()
    }
}

pub fn hello(whom: Whom, features: u64) -> Message {
    Message::Hello(Hello {
        version_min: Hello::VERSION,
        version_max: Hello::VERSION,
        purpose: Purpose::Guest,
        features,
        cluster: whom.cluster,
        device: whom.device,
        start: Default::default(),
        commit: CommitSeq(0),
        client: ClientId([1; 16]),
        limits: PeerLimits::default(),
        capability: None,
    })
}

pub fn write(generation: u32, seq: u64, range: BlockRange, fill: u8) -> Message {
    let bytes = BlockBuf::copied_from(&vec![fill; range.bytes()]).freeze();
    let checksums = range_checksums(VOLUME, range, &bytes);
    Message::Write(Write {
        holder: holder(generation),
        group: GroupIndex(0),
        layer: Layer(0),
        range,
        version: Version::new(holder(generation).generation, Seq::new(seq).unwrap()),
        stable: Version::ZERO,
        data: WriteData::Data { bytes, checksums },
        purpose: WritePurpose::Guest,
    })
}

pub fn range(start: u32, count: u32) -> BlockRange {
    BlockRange::new(ChunkIndex(0), start, count).unwrap()
}

/// Attached to each device, on the channel with its index.
pub fn shared(address: SocketAddr, whom: &[Whom]) -> Client {
    let mut client = Client::connect(address);
    client.features = features::CHANNELS;
    let mut client = client.attach(whom[0], 1);
    client.on(1);
    client.attach(whom[1], 1)
}
