//! An in-process cluster of one client and three nodes, without sockets and with fixed metadata.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::anyhow;
use cairn_chaos::sim::wire;
use cairn_client::core::ClientCore;
use cairn_client::core::api::{
    Action, ConnId, CoreConfig, DeviceEntry, Event, Grant, GroupConfig, MetaCall, MetaReply, MetaRequest, MetaResponse,
    SizedDescriptor, VolumeDescription, VolumeHandle,
};
use cairn_client::core::limits::CoreLimits;
use cairn_client::volume::api::{OpId, VolumeOp};
use cairn_proto::capability::{self, ClusterKey, Rights};
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::identity::Serial;
use cairn_proto::ids::{
    ClientId, ClusterId, DeviceId, DeviceUuid, Epoch, Generation, GroupId, GroupIndex, Incarnation, Layer, Revision,
};
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::Envelope;
use cairn_proto::quorum::Quorums;
use cairn_proto::time::Time;
use cairn_proto::units::ByteSize;
use cairn_storage_node::host::{self, DeviceHost, HostAction, HostConfig, HostEvent};
use cairn_storage_node::store::{FormatParams, Store, StoreLimits};

use crate::store::content::Content;
use crate::store::disk::{Disk as _, NullDevice, written};
use crate::store::driven::{VOLUME, open_on_null_device};
use crate::store::work::{Target, Work};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const KEY: ClusterKey = ClusterKey([3; 32]);
const HANDLE: VolumeHandle = VolumeHandle(1);
const COPIES: u8 = 3;
/// Number of turns without a response after which a wait fails.
const TURNS_MAX: u32 = 100_000;
/// The time that each turn takes. Time is virtual, so that timers fire equally often on any machine and under valgrind.
const TURN: Duration = Duration::from_micros(100);
/// The time of the first turn. It is later than any real time at which a store has been opened.
const START: Time = Time::from_nanos(3600 * 1_000_000_000);

struct Node {
    host: DeviceHost<Store>,
    disk: NullDevice,
}

/// One client core and three storage nodes, connected in memory.
pub struct Cluster {
    now: Time,
    core: ClientCore,
    nodes: Vec<Node>,
    /// Index of the node at the other end of each connection.
    conns: BTreeMap<ConnId, usize>,
    meta: VecDeque<MetaRequest>,
    content: Content,
    done: Vec<usize>,
    failed: Option<String>,
    frames: u64,
    device_bytes: u64,
}

fn device(node: u8) -> DeviceId {
    DeviceId {
        uuid: DeviceUuid([node + 1; 16]),
        incarnation: Incarnation(1),
    }
}

impl Cluster {
    /// Starts a cluster with a volume of at least `blocks` blocks.
    ///
    /// # Errors
    /// The cluster cannot be started.
    pub fn start(blocks: u64) -> anyhow::Result<Cluster> {
        let mut core = ClientCore::new(CoreConfig {
            level: cairn_proto::level::FEATURE_LEVEL,
            cluster: CLUSTER,
            client: ClientId([9; 16]),
            limits: CoreLimits::DEFAULT,
        });
        let volume = VolumeDescription {
            id: VOLUME,
            name: "bench".to_string(),
            serial: Serial::derive(b"disk"),
            size: ByteSize((blocks * BLOCK_BYTES as u64).next_multiple_of(64 << 20)),
            layout: Layout::fixed(1),
            replicas: COPIES,
            quorums: Quorums {
                write_quorum: 2,
                allow_single_replica: false,
                change: None,
            },
            layer: Layer(0),
            checksum: ChecksumAlgorithm::Xxh3,
            kind: Default::default(),
            turn: Default::default(),
            guest: None,
            allows_unnamed_writers: false,
            encryption: Default::default(),
        };
        let open = Event::OpenVolume {
            volume: HANDLE,
            description: volume,
        };
        core.handle(START, open);
        let nodes = (0..COPIES).map(|node| Node::start(node, blocks));
        Ok(Cluster {
            now: START,
            core,
            nodes: nodes.collect::<Result<_, _>>()?,
            conns: BTreeMap::new(),
            meta: VecDeque::new(),
            content: Content::zeroes(),
            done: Vec::new(),
            failed: None,
            frames: 0,
            device_bytes: 0,
        })
    }

    /// Frames sent so far, both ways.
    pub fn frames(&self) -> u64 {
        self.frames
    }

    /// Lets the client and each node process their pending work once.
    fn turn(&mut self) {
        self.act();
        for place in 0..self.nodes.len() {
            self.serve(place);
        }
        self.now += TURN;
        let at = self.now;
        if self.core.poll_timeout().is_some_and(|until| until <= at) {
            self.core.handle_timeout(at);
        }
        for node in &mut self.nodes {
            if node.host.poll_timeout().is_some_and(|until| until <= at) {
                node.host.handle_timeout(at);
            }
        }
    }

    fn act(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Send { to, envelope } => self.send(&to, &envelope),
                Action::Reply { op, result, .. } => match result {
                    Ok(_) => self.done.push(op.0 as usize),
                    Err(error) => self.failed = Some(error.to_string()),
                },
                Action::Connect {
                    conn, device: wanted, ..
                } => {
                    let place = (0..COPIES).position(|node| device(node) == wanted);
                    self.connect(conn, place.expect("only these were named"));
                }
                Action::Compute { job, .. } => self.core.handle(self.now, Event::Computed(job.run())),
                Action::Guest(..) => unreachable!("no guest has arrived"),
                Action::Meta(request) => self.meta.push_back(request),
                Action::Disconnect { .. } => self.failed = Some("a node was given up".to_string()),
                Action::Closed { .. }
                | Action::Report(_)
                | Action::Digest(_)
                | Action::Paths(_)
                | Action::Waits(_)
                | Action::Errors(_)
                | Action::TaskResponse(_)
                | Action::Incarnation(_)
                | Action::Notice { .. }
                | Action::DeviceNotice { .. } => {}
            }
        }
        while let Some(request) = self.meta.pop_front() {
            let answer = MetaResponse {
                request: request.request,
                result: Ok(meta_says(&request)),
            };
            self.core.handle(self.now, Event::Meta(answer));
        }
    }

    fn connect(&mut self, conn: ConnId, place: usize) {
        self.conns.insert(conn, place);
        let peer = host::ConnId(conn.0);
        let connected = HostEvent::Connected {
            conn: peer,
            remote: None,
        };
        self.nodes[place].host.handle(self.now, connected);
        self.core.handle(self.now, Event::Connected { conn });
    }

    /// Encodes a message once for all recipients, each of which decodes it.
    fn send(&mut self, to: &[ConnId], envelope: &Envelope) {
        let frame = envelope.encode();
        for conn in to {
            self.frames += 1;
            let envelope = wire::decode(&frame).expect("what was encoded is decoded");
            let place = self.conns[conn];
            let conn = host::ConnId(conn.0);
            self.nodes[place]
                .host
                .handle(self.now, HostEvent::Frame { conn, envelope });
        }
    }

    fn serve(&mut self, place: usize) {
        loop {
            let node = &mut self.nodes[place];
            while let Some(action) = node.host.poll_action() {
                match action {
                    HostAction::Disk(op) => {
                        self.device_bytes += written(&op);
                        node.disk.submit(op);
                    }
                    HostAction::Send { conn, envelope } => {
                        self.frames += 1;
                        let envelope = wire::decode(&envelope.encode()).expect("what was encoded is decoded");
                        let conn = ConnId(conn.0);
                        self.core.handle(self.now, Event::Frame { conn, envelope });
                    }
                    other => self.failed = Some(format!("a node wants {other:?}")),
                }
            }
            if node.disk.in_flight() == 0 {
                return;
            }
            while let Some(done) = node.disk.completion() {
                node.host.handle(self.now, HostEvent::Disk(done));
            }
        }
    }
}

impl Node {
    fn start(node: u8, blocks: u64) -> anyhow::Result<Node> {
        let limits = StoreLimits {
            // Nothing can be read back from a device that keeps nothing.
            index_memory_max: usize::MAX,
            ..StoreLimits::default()
        };
        let device = device(node);
        let params = FormatParams {
            cluster: CLUSTER,
            device: device.uuid,
            incarnation: device.incarnation,
            program_level: cairn_proto::level::FEATURE_LEVEL,
            checksum: ChecksumAlgorithm::Xxh3,
        };
        // Leave room for overwrites, which allocate before the old blocks are freed.
        let (disk, store) = open_on_null_device(blocks * 4 + (1 << 16), limits, params)?;
        let host = DeviceHost::new(
            START,
            HostConfig::new(CLUSTER, KEY.root().public().into(), device),
            store,
        );
        Ok(Node { host, disk })
    }
}

fn meta_says(request: &MetaRequest) -> MetaReply {
    let generation = Generation::new(1).expect("not zero");
    let config = GroupConfig {
        epoch: Epoch(1),
        in_sync: (0..COPIES).map(device).collect(),
        ..GroupConfig::default()
    };
    let group = GroupId {
        volume: request.id,
        index: GroupIndex(0),
    };
    let config = config.sign(&KEY.root(), CLUSTER, group, Layout::fixed(1), false);
    let devices = (0..COPIES).map(|node| DeviceEntry {
        device: device(node),
        addresses: vec![format!("node-{node}:7402")],
        ..DeviceEntry::default()
    });
    match &request.call {
        MetaCall::Attach | MetaCall::AttachFree | MetaCall::Renew | MetaCall::AttachForRepair => MetaReply::Attached {
            lineage: Default::default(),
            descriptor: SizedDescriptor {
                descriptor: Descriptor::sign(&KEY.root(), CLUSTER, request.id, (Default::default(), Revision(1)), &[]),
                size: ByteSize(cairn_proto::limits::VOLUME_BYTES_MAX),
            },
            grant: Grant {
                generation,
                capability: capability::Grant::of_any_size(request.id, generation, Rights::Write, Fingerprint([0; 32]))
                    .sign(&KEY.root(), CLUSTER),
            },
            groups: vec![config],
            devices: devices.collect(),
        },
        MetaCall::Detach { .. } => MetaReply::Detached,
        MetaCall::AttachFor(..)
        | MetaCall::Refresh
        | MetaCall::ReportHolder(_)
        | MetaCall::Amend { .. }
        | MetaCall::Probe
        | MetaCall::Sources { .. }
        | MetaCall::Configure { .. } => {
            unreachable!("nothing changes")
        }
    }
}

impl Target for Cluster {
    fn submit(&mut self, id: usize, work: Work) {
        let offset = work.block * BLOCK_BYTES as u64;
        let request = match work.write {
            true => VolumeOp::Write {
                offset,
                data: self.content.next(work.blocks),
            },
            false => VolumeOp::Read {
                offset,
                length: work.blocks * BLOCK_BYTES as u32,
            },
        };
        let volume = HANDLE;
        let op = OpId(id as u64);
        self.core.handle(self.now, Event::Submit { volume, op, request });
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        for _ in 0..TURNS_MAX {
            self.turn();
            if let Some(words) = self.failed.take() {
                return Err(anyhow!(words));
            }
            if !self.done.is_empty() {
                done.append(&mut self.done);
                return Ok(());
            }
        }
        Err(anyhow!("no operation has ended in {TURNS_MAX} turns"))
    }

    fn device_bytes(&self) -> u64 {
        self.device_bytes
    }
}
