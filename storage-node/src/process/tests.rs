//! A real node over loopback, with a real metadata server or none.

mod absent;
mod auth;
mod channels;
mod failed;
mod fetch;
mod operators;
mod refusals;
mod wire;

use std::future::Future;
use std::io::{Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use cairn_api::admin;
use cairn_meta_server::Bootstrap;
use cairn_meta_server::config::MetaConfig;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::capability::{Capability, ClusterKey, Grant, Rights};
use cairn_proto::checksum::range_checksums;
use cairn_proto::frame::{ChannelId, FrameHeader};
use cairn_proto::ids::*;
use cairn_proto::limits::{BLOCK_BYTES, FRAME_HEADER_BYTES};
use cairn_proto::message::*;
use cairn_proto::replication::GroupConfig;
use cairn_proto::units::{BlockRange, ByteSize};
use cairn_trust::rustls::{ClientConnection, StreamOwned};
use cairn_trust::tls::{ServerIdentity, client_config, server_name};
use cairn_trust::{Credential, Identity};
use cairn_wire::local::socket_names;
use tokio::sync::oneshot;

use super::*;
use crate::config::{DeviceConfig, FailureDomain, NodeLimits};
use crate::driver::{DeviceError, IoEngineSetting, for_each_engine};
use crate::host::BackgroundConfig;
use crate::store::OpenError;
const KEY: ClusterKey = ClusterKey([5; 32]);
const VOLUME: VolumeId = VolumeId(7);

const CLUSTER: ClusterId = ClusterId([5; 16]);

/// A cluster with fixed keys, and the credential that its nodes and the tests use.
fn bootstrap(cluster: ClusterId, meta: &str) -> (Bootstrap, Credential) {
    use cairn_trust::Role::{Meta, Node, Operator};
    let mut bootstrap = Bootstrap::with_key(cluster, KEY, 1, meta).unwrap();
    let key = cairn_proto::keys::SecretKey::from_seed(&[1; 32]);
    let credential = bootstrap.principal_with_key(key, "host", &[Operator, Node, Meta], &[]);
    (bootstrap, credential.unwrap())
}

fn config(dir: &Path, meta: &str) -> NodeConfig {
    NodeConfig {
        smart_dir: "/nonexistent".into(),
        name: "node-1".to_string(),
        devices: vec![DeviceConfig {
            create_size: Some(ByteSize(256 << 20)),
            ..DeviceConfig::new(dir.join("device"))
        }],
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: String::new(),
        meta: MetaClient::of(&bootstrap(CLUSTER, meta).1),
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

fn config_with(engine: IoEngineSetting, dir: &Path, meta: &str) -> NodeConfig {
    let mut config = config(dir, meta);
    config.limits.driver.io_engine = engine;
    config
}

/// Something that runs until it is told to stop.
struct Running<E> {
    stop: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<Result<(), E>>,
}

impl<E: std::error::Error + Send + 'static> Running<E> {
    fn spawn<F: Future<Output = Result<(), E>> + Send + 'static>(
        run: impl FnOnce(oneshot::Receiver<()>) -> F,
    ) -> Running<E> {
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(run(stopped));
        Running { stop, task }
    }

    async fn stop(self) {
        let _ = self.stop.send(());
        self.task.await.unwrap().unwrap();
    }
}

async fn until(stopped: oneshot::Receiver<()>) {
    let _ = stopped.await;
}

struct Meta {
    address: String,
    client: MetaClient,
    running: Running<cairn_meta_server::MetaError>,
}

impl Meta {
    async fn start(dir: &Path) -> Meta {
        Meta::start_of(CLUSTER, dir).await
    }

    async fn start_of(cluster: ClusterId, dir: &Path) -> Meta {
        let listener = tokio::net::TcpListener::bind(cairn_testkit::addresses::unused())
            .await
            .unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (bootstrap, credential) = bootstrap(cluster, &address);
        bootstrap.store(&dir.join("meta")).unwrap();
        let client = MetaClient::of(&credential);
        let config = MetaConfig {
            id: None,
            dir: dir.join("meta"),
            listen: listener.local_addr().unwrap(),
            advertise: String::new(),
            join: None,
            credential,
            audit_log: None,
            backup_to: None,
            planted: Default::default(),
            metrics_listen: None,
        };
        let running = Running::spawn(|stopped| cairn_meta_server::run_on(listener, config, until(stopped)));
        Meta {
            address,
            client,
            running,
        }
    }

    fn client(&self) -> MetaClient {
        self.client.clone()
    }

    /// The first device, as soon as it is registered and heard of.
    async fn device(&self) -> admin::Device {
        for _ in 0..200 {
            if let Ok(answer) = self.client().list_devices(admin::ListDevicesRequest::default()).await
                && let Some(device) = answer.devices.into_iter().next()
                && device.state() == cairn_api::admin::State::Up
            {
                return device;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("no device was registered within ten seconds");
    }
}

struct Served {
    address: SocketAddr,
    running: Running<NodeError>,
}

impl Served {
    async fn start(config: NodeConfig) -> Served {
        let node = Node::start(config).await.unwrap();
        let address = node.address();
        let running = Running::spawn(|stopped| node.run(until(stopped)));
        Served { address, running }
    }
}

/// Who the device says to be.
#[derive(Clone, Copy)]
struct Whom {
    cluster: ClusterId,
    device: DeviceId,
}

impl Whom {
    async fn of(meta: &Meta) -> Whom {
        let id = meta.device().await;
        let status = meta.client().status().await.unwrap();
        Whom {
            cluster: status.cluster_id().parse().unwrap(),
            device: DeviceId {
                uuid: id.uuid.parse().unwrap(),
                incarnation: Incarnation(id.incarnation),
            },
        }
    }

    fn capability(&self, generation: u32) -> Capability {
        self.capability_of(holder(generation))
    }

    fn capability_of(&self, holder: Holder) -> Capability {
        let mut grant = Grant::of_any_size(holder.volume, holder.generation, Rights::Write, HOST.key().fingerprint);
        grant.incarnation = LATEST;
        grant.sign(&KEY.root(), self.cluster)
    }
}

/// No device finds this incarnation outdated.
const LATEST: ClusterIncarnation = ClusterIncarnation(u64::MAX);

fn first_config(whom: Whom, holder: Holder) -> Box<GroupConfig> {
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

fn holder(generation: u32) -> Holder {
    Holder {
        volume: VOLUME,
        generation: Generation::new(generation).unwrap(),
    }
}

/// The identity of the nodes, and of their clients.
static HOST: LazyLock<Identity> = LazyLock::new(|| Identity::new(&bootstrap(CLUSTER, "127.0.0.1:1").1));

const ANSWER_BOUND: Duration = Duration::from_secs(20);

trait Stream: Read + std::io::Write + Send {}
impl<T: Read + std::io::Write + Send> Stream for T {}

fn tcp(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(ANSWER_BOUND)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// A client that waits for each answer.
struct Client {
    stream: Box<dyn Stream>,
    correlation: u64,
    version: u16,
    features: u64,
    /// Where it sends, and expects answers.
    channel: ChannelId,
}

impl Client {
    fn connect(address: SocketAddr) -> Client {
        Client::connect_as(address, &HOST)
    }

    fn connect_as(address: SocketAddr, who: &Identity) -> Client {
        let config = client_config(&HOST, &who.key(), ServerIdentity::Keys(vec![HOST.key().fingerprint]));
        let mut session = ClientConnection::new(Arc::new(config), server_name()).unwrap();
        let mut socket = tcp(address);
        session.complete_io(&mut socket).unwrap();
        Client::over(StreamOwned::new(session, socket))
    }

    fn without_tls(address: SocketAddr) -> Client {
        Client::over(tcp(address))
    }

    /// The way that clients on the same machine take.
    fn connect_locally(address: SocketAddr) -> Client {
        let socket = UnixStream::connect_addr(&socket_names(address)[0]).unwrap();
        socket.set_read_timeout(Some(ANSWER_BOUND)).unwrap();
        Client::over(socket)
    }

    fn over(stream: impl Stream + 'static) -> Client {
        Client {
            stream: Box::new(stream),
            correlation: 0,
            version: Hello::VERSION,
            features: features::NONE,
            channel: ChannelId::FIRST,
        }
    }

    fn send(&mut self, message: Message) {
        self.correlation += 1;
        let frame = Envelope::new(Correlation(self.correlation), message)
            .encode()
            .on_channel(self.channel);
        let mut bytes = frame.head.to_vec();
        frame.data.iter().for_each(|piece| bytes.extend_from_slice(piece));
        self.stream.write_all(&bytes).unwrap();
    }

    fn receive(&mut self) -> Envelope {
        loop {
            let (channel, envelope) = self.receive_any();
            if self.features == features::NONE || !matches!(envelope.message, Message::Credit(_)) {
                assert_eq!(channel, self.channel, "{envelope:?}");
                return envelope;
            }
        }
    }

    fn receive_any(&mut self) -> (ChannelId, Envelope) {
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

    fn ask(&mut self, message: Message) -> Message {
        self.send(message);
        let envelope = self.receive();
        assert_eq!(envelope.correlation, Correlation(self.correlation));
        envelope.message
    }

    /// Whether the peer has closed the connection without another word.
    fn is_closed(&mut self) -> bool {
        use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
        matches!(
            self.stream.read(&mut [0]).map_err(|error| error.kind()),
            Ok(0) | Err(ConnectionReset | UnexpectedEof)
        )
    }

    fn hello(&mut self, whom: Whom) -> Message {
        let mut message = hello(whom, self.features);
        if let Message::Hello(hello) = &mut message {
            (hello.version_min, hello.version_max) = (self.version, self.version);
        }
        self.ask(message)
    }

    /// Connected, greeted, sealed and joined.
    fn attached(address: SocketAddr, whom: Whom, generation: u32) -> Client {
        Client::connect(address).attach(whom, generation)
    }

    fn attach(mut self, whom: Whom, generation: u32) -> Client {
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
            config: first_config(whom, holder(generation)),
        }));
        assert!(matches!(joined, Message::Joined(_)), "{joined:?}");
        self
    }

    fn write(&mut self, generation: u32, seq: u64, range: BlockRange, fill: u8) -> Message {
        self.ask(write(generation, seq, range, fill))
    }

    /// Announces a write, and sends nothing of its data.
    fn begin_write(&mut self, generation: u32, range: BlockRange) {
        let frame = Envelope::new(Correlation(77), write(generation, 1, range, 7)).encode();
        self.stream.write_all(&frame.head).unwrap();
    }

    /// The first byte of each block that is data.
    fn read(&mut self, generation: u32, range: BlockRange) -> Vec<u8> {
        let answer = self.ask(Message::Read(cairn_proto::message::Read {
            holder: holder(generation),
            group: GroupIndex(0),
            layer: Layer(0),
            range,
            blocks: Blocks::Visible,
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

fn hello(whom: Whom, features: u64) -> Message {
    Message::Hello(Hello {
        version_min: Hello::VERSION,
        version_max: Hello::VERSION,
        purpose: Purpose::Guest,
        features,
        cluster: whom.cluster,
        device: whom.device,
        recovered: CommitSeq(0),
        commit: CommitSeq(0),
        client: ClientId([1; 16]),
        limits: PeerLimits::default(),
        capability: None,
    })
}

fn write(generation: u32, seq: u64, range: BlockRange, fill: u8) -> Message {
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
        is_undo: false,
    })
}

fn range(start: u32, count: u32) -> BlockRange {
    BlockRange::new(ChunkIndex(0), start, count).unwrap()
}
