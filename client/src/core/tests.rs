//! A client against nodes that hold blocks in a map, and a driver that loses connections.

mod clones;
mod deleted;
mod encrypted;
mod jobs;
mod keys;
mod lost;
mod overload;
mod probes;
mod recovery;
mod renewal;
mod repair;
mod tasks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::capability::{self, ClusterKey, Rights};
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::identity::Serial;
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::*;
use cairn_proto::quorum::Quorums;
use cairn_proto::units::ByteSize;

use super::api::*;
use super::limits::CoreLimits;
use super::*;
use crate::volume::api::{OpId, VolumeOp, VolumeReply};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const V: VolumeHandle = VolumeHandle(1);
const US: ClientId = ClientId([9; 16]);

#[derive(Default)]
struct Node {
    cluster: ClusterId,
    seal: Generation,
    blocks: BTreeMap<(ChunkIndex, u32), (BlockState, Bytes)>,
    images: clones::Images,
    limits: PeerLimits,
    /// Takes requests and does not answer.
    mute: bool,
    /// It was told to drop its replicas, and has none until it is asked to join again.
    dropped: bool,
    /// It was started again, and nobody has sealed it since.
    unsealed: bool,
    /// It may have lost a newer write of each block.
    is_in_doubt: bool,
    /// The newest version that it reports when it is joined.
    newest: Version,
    /// The name of a message that it refuses as outdated.
    refuses: &'static str,
}

struct Bench {
    core: ClientCore,
    now: Time,
    nodes: BTreeMap<DeviceId, Node>,
    conns: BTreeMap<ConnId, DeviceId>,
    refuse: bool,
    meta_down: bool,
    generation: u32,
    configs: Vec<GroupConfig>,
    replies: BTreeMap<OpId, Result<VolumeReply, VolumeError>>,
    asked: Vec<MetaCall>,
    sent: BTreeMap<&'static str, u64>,
    words: Vec<String>,
    closed: bool,
    reports: Vec<(Time, AttachmentReport)>,
    /// By how much meta's digest differs; `None` if it does not answer.
    digest_error: Option<u64>,
    waits: Vec<super::api::WaitReport>,
    classes: BTreeSet<u8>,
    /// A guest holds the volume, so no repair worker gets it.
    held: bool,
    /// Meta knows no such volume.
    unknown: bool,
    /// Another client holds the volume, under the last generation.
    holder: bool,
    /// Another client attaches the volume right before it is asked for here by who only probes.
    rival: bool,
    /// What meta's capabilities name.
    key: Fingerprint,
    chunks: u32,
    /// The volumes whose snapshots the disk reads, and whether one more is lost.
    chain: Vec<VolumeId>,
    end: ChainEnd,
    /// Of the sources.
    encryption: Encryption,
    lineage: Lineage,
    answers: Vec<cairn_proto::tasks::Reply>,
    metadata: recovery::Metadata,
    /// The client's key on each connection.
    keys: BTreeMap<ConnId, Fingerprint>,
    /// If set, the responses to snapshot reads wait here until the test delivers them, as on a saturated link.
    link_queue: Option<VecDeque<(ConnId, Envelope)>>,
    /// If set, jobs wait here until the test runs them.
    held_jobs: Option<Vec<CoreJob>>,
}

fn device(number: u8) -> DeviceId {
    DeviceId {
        uuid: DeviceUuid([number; 16]),
        incarnation: Incarnation(1),
    }
}

fn description() -> VolumeDescription {
    VolumeDescription {
        id: VolumeId(5),
        name: "disk".to_string(),
        serial: Serial::derive(b"disk"),
        size: ByteSize(1 << 30),
        layout: Layout::new(2, 4 << 30).unwrap(),
        replicas: 3,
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
    }
}

impl Bench {
    fn new() -> Bench {
        Bench::with(CoreLimits::DEFAULT)
    }

    fn with(limits: CoreLimits) -> Bench {
        let config = CoreConfig {
            level: cairn_proto::level::FEATURE_LEVEL,
            cluster: CLUSTER,
            client: US,
            limits,
        };
        let node = || Node {
            cluster: CLUSTER,
            ..Node::default()
        };
        let mut bench = Bench {
            core: ClientCore::new(config),
            now: Time::from_nanos(1),
            nodes: (1..=3).map(|number| (device(number), node())).collect(),
            conns: BTreeMap::new(),
            refuse: false,
            meta_down: false,
            generation: 0,
            configs: vec![
                GroupConfig {
                    epoch: Epoch(1),
                    in_sync: (1..=3).map(device).collect(),
                    ..GroupConfig::default()
                };
                2
            ],
            replies: BTreeMap::new(),
            asked: Vec::new(),
            sent: BTreeMap::new(),
            words: Vec::new(),
            closed: false,
            reports: Vec::new(),
            digest_error: None,
            waits: Vec::new(),
            classes: BTreeSet::new(),
            held: false,
            unknown: false,
            holder: false,
            rival: false,
            key: Fingerprint([0; 32]),
            chunks: 32,
            chain: Vec::new(),
            end: ChainEnd::Complete,
            encryption: Encryption::None,
            lineage: Lineage::default(),
            answers: Vec::new(),
            metadata: Default::default(),
            keys: BTreeMap::new(),
            link_queue: None,
            held_jobs: None,
        };
        bench.tell(Event::OpenVolume {
            volume: V,
            description: description(),
        });
        bench
    }

    fn tell(&mut self, event: Event) {
        self.core.handle(self.now, event);
        self.act();
    }

    fn act(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect {
                    conn, device, own_key, ..
                } => {
                    self.keys.insert(conn, own_key.unwrap());
                    if self.refuse {
                        self.core.handle(self.now, Event::Disconnected { conn, refused: true });
                    } else {
                        self.conns.insert(conn, device);
                        self.core.handle(self.now, Event::Connected { conn });
                    }
                }
                Action::Disconnect { conn } => {
                    self.conns.remove(&conn);
                }
                Action::Send { to, envelope } => {
                    self.classes.insert(envelope.class as u8);
                    *self.sent.entry(envelope.message.name()).or_default() += to.len() as u64;
                    for conn in to {
                        self.serve(conn, envelope.clone());
                    }
                }
                Action::Reply { op, result, .. } => {
                    assert!(self.replies.insert(op, result).is_none(), "replied twice");
                }
                Action::Compute { job, .. } => match &mut self.held_jobs {
                    Some(held) => held.push(job),
                    None => self.core.handle(self.now, Event::Computed(job.run())),
                },
                Action::Guest(_, action) => self.words.push(format!("{action:?}")),
                Action::Meta(request) => self.meta(&request),
                Action::Waits(waits) => self.waits.extend(waits),
                Action::Paths(_) => {}
                Action::Errors(reports) => panic!("no frontend has reported {reports:?}"),
                Action::Digest(sum) => {
                    if let Some(error) = self.digest_error {
                        self.core.handle(self.now, Event::Digest(sum ^ error));
                    }
                }
                Action::Report(reports) => {
                    let now = self.now;
                    if self.digest_error.is_some() {
                        let advice = reports.iter().map(|report| super::api::Advice {
                            id: report.id,
                            should_release: false,
                            should_release_when_done: false,
                            generation: report.generation,
                            should_refresh: false,
                            recovering: false,
                            ended_waits: Vec::new(),
                            revision: report.revision,
                        });
                        self.core.handle(now, Event::Advice(advice.collect()));
                    }
                    self.reports.extend(reports.into_iter().map(|report| (now, report)));
                }
                Action::Incarnation(card) => self.core.handle(self.now, Event::Incarnation(card)),
                Action::TaskResponse(answer) => self.answers.push(answer.reply),
                Action::Closed { .. } => self.closed = true,
                Action::Notice { notice, .. } => self.words.push(notice.to_string()),
                Action::DeviceNotice { message: words, .. } => self.words.push(words),
            }
        }
    }

    fn capability(&self, volume: VolumeId, rights: Rights) -> capability::Capability {
        let generation = Generation::new(self.generation).unwrap();
        let mut grant = capability::Grant::of_any_size(volume, generation, rights, self.key);
        grant.chunks = self.chunks;
        grant.incarnation = self.configs[0].origin.incarnation;
        grant.sign(&ClusterKey([0; 32]).root(), CLUSTER)
    }

    fn meta(&mut self, request: &MetaRequest) {
        self.asked.push(request.call.clone());
        if let Some(error) = self.metadata.refusal(&request.call, self.holder) {
            let request = request.request;
            let result = Err(error);
            return self
                .core
                .handle(self.now, Event::Meta(MetaResponse { request, result }));
        }
        if request.call == MetaCall::AttachFree && std::mem::take(&mut self.rival) {
            self.taken_by_another();
        }
        let holder = if self.holder { ClientId([8; 16]) } else { US };
        if !request.call.may_attach(US, Some(holder)) {
            let result = Err(MetaError::Superseded(Generation::new(self.generation).unwrap()));
            let request = request.request;
            return self
                .core
                .handle(self.now, Event::Meta(MetaResponse { request, result }));
        }
        let devices = self.nodes.keys().map(|device| DeviceEntry {
            device: *device,
            addresses: vec!["node:7000".to_string()],
            ..DeviceEntry::default()
        });
        let reply = match &request.call {
            MetaCall::Attach
            | MetaCall::AttachFor(..)
            | MetaCall::AttachFree
            | MetaCall::Renew
            | MetaCall::AttachForRepair => {
                self.generation += 1;
                let generation = Generation::new(self.generation).unwrap();
                let capability = self.capability(request.id, Rights::Write);
                MetaReply::Attached {
                    lineage: self.lineage.clone().into(),
                    descriptor: self.metadata.described(),
                    grant: Grant { generation, capability },
                    groups: self.configs.clone(),
                    devices: devices.collect(),
                }
            }
            MetaCall::Sources { with_keys, .. } => self.sources(*with_keys, &devices.collect::<Vec<_>>()),
            MetaCall::ReportHolder(_) => MetaReply::HolderRecorded,
            MetaCall::Detach { .. } => MetaReply::Detached,
            MetaCall::Refresh | MetaCall::Amend { .. } => MetaReply::Refreshed {
                lineage: self.lineage.clone().into(),
                capability: (!self.holder).then(|| self.capability(request.id, Rights::Write)),
                size: self.metadata.size,
                descriptor: (!self.holder).then(|| self.metadata.described().descriptor),
                generation: Generation::new(self.generation).unwrap(),
                groups: self.configs.clone(),
                devices: devices.collect(),
            },
            MetaCall::Probe => {
                let generation = Generation::new(self.generation).unwrap();
                MetaReply::Probed(self.holder.then(|| HeldVolume {
                    head: Layer(0),
                    quorums: self.lineage.policy.map_or(description().quorums, |it| it.quorums),
                    generation,
                    capability: self.capability(request.id, Rights::Read),
                    groups: self.configs.clone(),
                    devices: devices.collect(),
                }))
            }
            MetaCall::Configure { generation, changes } => {
                assert_eq!(generation.get(), self.generation);
                let configs = &mut self.configs;
                MetaReply::Configured(changes.iter().map(|change| configure(configs, change)).collect())
            }
        };
        let result = if self.held && request.call == MetaCall::AttachForRepair {
            Err(MetaError::Refused("a guest holds it".to_string()))
        } else if self.meta_down {
            Err(MetaError::Unreachable("no leader".to_string()))
        } else if self.unknown {
            Err(MetaError::NotFound("there is no such volume".to_string()))
        } else {
            Ok(reply)
        };
        let request = request.request;
        self.core
            .handle(self.now, Event::Meta(MetaResponse { request, result }));
    }

    fn serve(&mut self, conn: ConnId, envelope: Envelope) {
        let Some(device) = self.conns.get(&conn).copied() else {
            return;
        };
        let node = self.nodes.get_mut(&device).unwrap();
        if let Message::Seal(seal) = &envelope.message {
            assert_eq!(seal.capability.key, self.keys[&conn]);
        }
        if node.mute || matches!(envelope.message, Message::Incarnation(_)) {
            return;
        }
        let is_snapshot_read = matches!(envelope.message, Message::ReadSnapshot(_));
        let answer = Envelope {
            message: node.answer(device, &envelope.message),
            ..envelope
        };
        if let Some(queue) = self.link_queue.as_mut().filter(|_| is_snapshot_read) {
            return queue.push_back((conn, answer));
        }
        self.core.handle(self.now, Event::Frame { conn, envelope: answer });
    }

    fn pass(&mut self, span: Duration) {
        let until = self.now + span;
        while let Some(at) = self.core.poll_timeout().filter(|at| *at <= until) {
            assert!(
                at > self.now || at == Time::ZERO || self.now <= until,
                "time stands still"
            );
            self.now = self.now.max(at);
            self.core.handle_timeout(self.now);
            self.act();
        }
        self.now = until;
    }

    fn write(&mut self, op: u64, offset: u64) {
        let data = Bytes::from(vec![op as u8; BLOCK_BYTES]);
        let request = VolumeOp::Write { offset, data };
        self.tell(Event::Submit {
            volume: V,
            op: OpId(op),
            request,
        });
    }

    fn read(&mut self, op: u64, offset: u64) {
        let length = BLOCK_BYTES as u32;
        self.tell(Event::Submit {
            volume: V,
            op: OpId(op),
            request: VolumeOp::Read { offset, length },
        });
    }

    fn lose(&mut self, device: DeviceId) {
        let conns = self.conns.iter().filter(|(_, other)| **other == device);
        let lost: Vec<ConnId> = conns.map(|(conn, _)| *conn).collect();
        for conn in lost {
            self.conns.remove(&conn);
            self.tell(Event::Disconnected { conn, refused: false });
        }
    }
}

fn configure(configs: &mut [GroupConfig], change: &ConfigChange) -> ChangeOutcome {
    let now = &mut configs[usize::from(change.group.0)];
    if change.epoch.0 + 500 < now.epoch.0 {
        let config = now.clone();
        let words = "it was recovered".to_string();
        return ChangeOutcome::Refused { config, reason: words };
    }
    assert_eq!(change.epoch, now.epoch);
    let members: Vec<DeviceId> = change.in_sync.iter().chain(&change.joining).copied().collect();
    let named = now.stale.iter().chain(&now.in_sync).chain(&now.joining);
    let stale = named.filter(|device| !members.contains(device)).copied().collect();
    let mut in_sync = change.in_sync.clone();
    in_sync.sort_unstable();
    let is_open = |moving: &Move| in_sync.contains(&moving.from) && !in_sync.contains(&moving.to);
    *now = GroupConfig {
        epoch: Epoch(now.epoch.0 + 1),
        origin: now.origin,
        moving: now.moving.filter(is_open),
        in_sync,
        joining: change.joining.clone(),
        stale,
        ..GroupConfig::default()
    };
    ChangeOutcome::Committed(now.clone())
}

impl Node {
    fn answer(&mut self, device: DeviceId, message: &Message) -> Message {
        if let Some(answer) = self.images.answer(message, self.seal) {
            return answer;
        }
        let durable = Message::Durable(Durable::default());
        match message {
            Message::Hello(hello) => Message::Hello(Hello {
                cluster: self.cluster,
                device,
                limits: self.limits,
                ..hello.clone()
            }),
            _ if message.name() == self.refuses => Message::Failed(Failed::new(FailureKind::Outdated, "not now")),
            Message::Describe(_) => Message::Described(Empty),
            Message::Views(views) => Message::Viewed(Viewed {
                holder: views.holder,
                pages_left: false,
                commit: CommitSeq(0),
                checkpointed: CommitSeq(0),
            }),
            Message::Ping(_) => Message::Pong(Empty),
            Message::Seal(seal) if seal.capability.generation >= self.seal => {
                self.seal = seal.capability.generation;
                self.unsealed = false;
                let volume = seal.capability.volume;
                let generation = self.seal;
                Message::Sealed(Sealed {
                    holder: Holder { volume, generation },
                })
            }
            Message::Join(join) if join.holder.generation >= self.seal && join.expects_replica && self.dropped => {
                Message::Failed(Failed::new(FailureKind::NoReplica, "join without expecting one"))
            }
            Message::Join(join) if join.holder.generation >= self.seal => Message::Joined(Joined {
                holder: join.holder,
                group: join.group,
                created: std::mem::take(&mut self.dropped),
                stable: Version::ZERO,
                newest: self.newest,
                doubts: Default::default(),
            }),
            Message::Read(_) if self.unsealed => Message::Failed(Failed::new(FailureKind::NotSealed, "seal it first")),
            Message::Write(_) | Message::Read(_) if self.dropped => {
                Message::Failed(Failed::new(FailureKind::NoReplica, "only a join makes one"))
            }
            Message::Confirm(confirm) if confirm.holder.generation >= self.seal => Message::Confirmed(*confirm),
            Message::Release(release) => Message::Released(cairn_proto::message::Confirm { holder: release.holder }),
            Message::Collect(collect) if collect.holder.generation >= self.seal => {
                Message::Collected(Collected::default())
            }
            Message::Write(write) if write.holder.generation >= self.seal => {
                if let WriteData::Data { bytes, checksums } = &write.data {
                    let state = BlockState {
                        content: Content::Data(checksums[0]),
                        version: write.version,
                    };
                    self.blocks
                        .insert((write.range.chunk(), write.range.start()), (state, bytes.clone()));
                }
                durable
            }
            Message::Read(read) if read.holder.generation >= self.seal => {
                let held = (read.range.start()..read.range.end()).map(|at| self.blocks.get(&(read.range.chunk(), at)));
                Message::ReadAnswer(ReadResponse {
                    blocks: held
                        .clone()
                        .map(|held| held.map_or(BlockState::ABSENT, |held| held.0))
                        .collect(),
                    bytes: Vec::from_iter(held.flatten().map(|held| held.1.clone())).into(),
                    is_in_doubt: self.is_in_doubt,
                    ..ReadResponse::default()
                })
            }
            Message::Copy(_) | Message::CopyHole(_) => durable,
            _ => Message::Failed(Failed::fenced(self.seal)),
        }
    }
}

#[test]
fn a_volume_is_attached_at_its_first_operation_and_costs_nothing_when_idle() {
    let mut bench = Bench::new();
    // The leader responds, but confirms no digest.
    bench.digest_error = Some(1);
    bench.pass(Duration::from_secs(10));
    assert!(
        bench.asked.is_empty() && bench.conns.is_empty(),
        "opening alone asks nobody"
    );
    bench.write(1, 0);
    bench.write(2, 64 << 20);
    assert_eq!(bench.asked, [MetaCall::Attach]);
    assert!(matches!(bench.replies[&OpId(1)], Ok(VolumeReply::Done)));
    assert!(
        matches!(bench.replies[&OpId(2)], Ok(VolumeReply::Done)),
        "of the other group"
    );
    let read = VolumeOp::Read {
        offset: 512,
        length: 1024,
    };
    bench.tell(Event::Submit {
        volume: V,
        op: OpId(3),
        request: read,
    });
    let Ok(VolumeReply::Read(pieces)) = &bench.replies[&OpId(3)] else {
        panic!("{:?}", bench.replies)
    };
    assert_eq!(pieces.concat(), [1; 1024]);
    let sent = bench.sent.clone();
    bench.pass(Duration::from_secs(3600));
    assert_eq!(
        bench.sent, sent,
        "devices are told nothing while nothing is outstanding"
    );
    assert_eq!(bench.asked, [MetaCall::Attach]);
    let soon = bench.now + CoreLimits::DEFAULT.report_interval;
    assert!(
        bench.core.poll_timeout().is_some_and(|at| at <= soon),
        "but meta is told how the volume is"
    );
    assert_eq!(bench.reports.len(), 361, "every ten seconds, as it is whole");
}

#[test]
fn operations_wait_and_retry_while_meta_is_unreachable() {
    let mut bench = Bench::new();
    bench.meta_down = true;
    bench.write(1, 0);
    bench.pass(Duration::from_secs(20));
    assert!(bench.replies.is_empty());
    assert!(
        (5..40).contains(&bench.asked.len()),
        "with pauses: {}",
        bench.asked.len()
    );
    bench.meta_down = false;
    bench.pass(Duration::from_secs(5));
    assert!(bench.replies[&OpId(1)].is_ok());
}

#[test]
fn stalled_io_is_reported_after_five_seconds_until_it_completes() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.pass(Duration::from_secs(3));
    for number in [2, 3] {
        bench.nodes.get_mut(&device(number)).unwrap().cluster = ClusterId([7; 16]);
        bench.lose(device(number));
    }
    bench.write(2, 0);
    bench.pass(Duration::from_secs(2));
    bench.write(3, 4096);
    bench.pass(Duration::from_millis(2999));
    assert_eq!(bench.waits, []);
    bench.pass(Duration::from_millis(1001));
    let told: Vec<_> = bench
        .waits
        .iter()
        .map(|wait| (wait.waited.as_secs(), wait.reason))
        .collect();
    let reason = Some(super::api::WaitReason::Replicas);
    assert_eq!(told, [(5, reason), (6, reason)]);
    bench.nodes.values_mut().for_each(|node| node.cluster = CLUSTER);
    bench.pass(Duration::from_secs(60));
    assert!(bench.replies[&OpId(2)].is_ok());
    let ends = bench.waits.iter().position(|wait| wait.reason.is_none());
    assert_eq!(ends, Some(bench.waits.len() - 1));
}

#[test]
fn device_of_another_cluster_is_detected_and_logged_once() {
    let mut bench = Bench::new();
    bench.nodes.get_mut(&device(3)).unwrap().cluster = ClusterId([7; 16]);
    bench.write(1, 0);
    bench.pass(Duration::from_secs(20));
    let told = bench
        .words
        .iter()
        .filter(|words| words.contains("belongs to cluster"))
        .count();
    assert_eq!(told, 1, "{:?}", bench.words);
    assert!(bench.replies[&OpId(1)].is_ok(), "the two others are served without it");
    assert!(bench.configs.iter().all(|config| config.stale == [device(3)]));
    assert!(bench.asked.contains(&MetaCall::Refresh), "it may have moved");
    assert!(bench.asked.len() < 20, "and that is not asked too often");
    bench.nodes.get_mut(&device(3)).unwrap().cluster = CLUSTER;
    bench.pass(Duration::from_secs(10));
    let all: Vec<DeviceId> = (1..=3).map(device).collect();
    assert!(
        bench.configs.iter().all(|config| config.in_sync == all),
        "it is back: {:?}",
        bench.configs
    );
}

#[test]
fn attached_volume_is_served_without_meta_and_ejection_waits_for_meta() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.nodes.get_mut(&device(3)).unwrap().cluster = ClusterId([7; 16]);
    bench.lose(device(3));
    bench.meta_down = true;
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok(), "an attached volume needs no meta");
    bench.pass(Duration::from_secs(30));
    assert!(bench.configs.iter().all(|config| config.epoch == Epoch(1)));
    bench.meta_down = false;
    bench.pass(Duration::from_secs(5));
    assert!(bench.configs.iter().all(|config| config.stale == [device(3)]));
}

#[test]
fn unresponsive_device_is_pinged_then_dropped_while_writes_continue() {
    let mut bench = Bench::new();
    bench.digest_error = Some(0);
    bench.write(1, 0);
    bench.nodes.get_mut(&device(2)).unwrap().mute = true;
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok(), "two are enough");
    bench.pass(Duration::from_secs(10));
    assert_eq!(bench.sent["Ping"], 1);
    assert!(
        bench.words.iter().any(|words| words == "the device is not responding"),
        "{:?}",
        bench.words
    );
    bench.nodes.get_mut(&device(2)).unwrap().mute = false;
    bench.pass(Duration::from_secs(10));
    assert!(
        bench
            .core
            .status(V)
            .unwrap()
            .groups
            .iter()
            .all(|group| group.members.iter().all(|m| m.complete))
    );
}

#[test]
fn advertised_device_limits_are_respected() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    for number in 1..=3 {
        let node = bench.nodes.get_mut(&device(number)).unwrap();
        node.limits.requests_in_flight = 2;
    }
    for number in 1..=3 {
        bench.lose(device(number));
    }
    bench.pass(Duration::from_secs(5));
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    let before = bench.sent["Write"];
    for op in 2..12 {
        bench.write(op, op * 4096);
    }
    assert_eq!(bench.sent["Write"] - before, 3 * 2);
    let waiting: usize = bench.core.device_load().map(|(_, _, _, queued)| queued).sum();
    assert_eq!(waiting, 3 * 8);
}

#[test]
fn newer_attachment_fails_all_io_and_closes_connections() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.nodes.get_mut(&device(1)).unwrap().seal = Generation::new(9).unwrap();
    bench.write(2, 0);
    bench.write(3, 0);
    assert!(matches!(bench.replies[&OpId(3)], Err(VolumeError::Fenced)));
    bench.tell(Event::Submit {
        volume: V,
        op: OpId(4),
        request: VolumeOp::Flush,
    });
    assert!(matches!(bench.replies[&OpId(4)], Err(VolumeError::Fenced)));
    assert!(bench.conns.is_empty());
    assert_eq!(bench.core.status(V).unwrap().attachment, AttachmentPhase::Fenced);
}

#[test]
fn close_releases_members_and_notifies_meta() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    assert!(bench.closed);
    assert_eq!(bench.sent["Release"], 3);
    assert!(matches!(bench.asked[..], [MetaCall::Attach, MetaCall::Detach { .. }]));
    assert!(bench.conns.is_empty());
    assert!(bench.core.status(V).is_none());
    bench.write(2, 0);
    assert!(matches!(bench.replies[&OpId(2)], Err(VolumeError::Shutdown)));
}

#[test]
fn release_reports_to_meta_whether_replicas_are_equal() {
    let replicas_equal = |bench: &Bench| match bench.asked.last() {
        Some(MetaCall::Detach { replicas_equal, .. }) => *replicas_equal,
        other => panic!("not released: {other:?}"),
    };
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    assert!(replicas_equal(&bench));

    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.nodes.get_mut(&device(3)).unwrap().mute = true;
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok(), "two replicas are enough");
    bench.tell(Event::CloseVolume { volume: V });
    assert!(!bench.sent.contains_key("Release"), "the third answer is waited for");
    bench.pass(CoreLimits::DEFAULT.equal_replicas_timeout);
    assert_eq!(bench.sent["Release"], 3, "but not for long");
    bench.refuse = true;
    bench.lose(device(3));
    assert!(bench.closed && !replicas_equal(&bench));
}

#[test]
fn closing_unservable_volume_times_out_and_completes_all_operations() {
    let mut bench = Bench::new();
    bench.refuse = true;
    bench.write(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    assert!(!bench.closed);
    bench.pass(Duration::from_secs(11));
    assert!(bench.closed);
    assert!(matches!(bench.replies[&OpId(1)], Err(VolumeError::Shutdown)));
    assert_eq!(bench.core.poll_timeout(), None);
}

#[test]
fn unstarted_io_of_departed_guest_does_not_attach() {
    let mut bench = Bench::new();
    bench.meta_down = true;
    bench.write(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    // Its machine is started elsewhere, as soon as the metadata servers are back.
    bench.meta_down = false;
    bench.pass(Duration::from_secs(20));
    assert!(bench.closed && matches!(bench.replies[&OpId(1)], Err(VolumeError::Shutdown)));
    assert_eq!(bench.asked, [MetaCall::Attach], "once, when the guest was there");
    assert!(bench.nodes.values().all(|node| node.blocks.is_empty()));
}

#[test]
fn grant_arriving_after_close_is_released_immediately() {
    let mut bench = Bench::new();
    let request = VolumeOp::Write {
        offset: 0,
        data: Bytes::from(vec![1; 4096]),
    };
    let volume = V;
    let op = OpId(1);
    bench.core.handle(bench.now, Event::Submit { volume, op, request });
    bench.tell(Event::CloseVolume { volume });
    assert!(bench.closed && matches!(bench.replies[&op], Err(VolumeError::Shutdown)));
    assert!(matches!(bench.asked[..], [MetaCall::Attach, MetaCall::Detach { .. }]));
    assert!(bench.sent.is_empty(), "no device hears of it");
}

#[test]
fn device_sending_unexpected_message_is_disconnected() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    let conn = *bench.conns.keys().next().unwrap();
    let envelope = Envelope::new(Correlation(12345), Message::Pong(Empty));
    bench.tell(Event::Frame { conn, envelope });
    assert!(!bench.conns.contains_key(&conn));
    bench.pass(Duration::from_secs(3));
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok());
    assert_eq!(bench.conns.len(), 3, "and connected anew");
}
