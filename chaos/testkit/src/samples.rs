//! A sample of each message and of all that is signed: the corpus of the fuzzer, and the content of golden files.
//! So add samples, and change none.

use std::sync::LazyLock;

use cairn_proto::block::{BlockState, Content, Cursor, Run};
use cairn_proto::capability::{Capability, Grant, Rights};
use cairn_proto::card::DeviceCard;
use cairn_proto::checksum::Checksum;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::*;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::{ClusterKey, Fingerprint, SecretKey};
use cairn_proto::layout::Layout;
use cairn_proto::limits::{BLOCK_BYTES, FRAME_HEADER_BYTES};
use cairn_proto::message::*;
use cairn_proto::replication::{GroupConfig, Move, Provenance};
use cairn_proto::signed::TableProof;
use cairn_proto::tasks::VolumeViews;
use cairn_proto::units::BlockRange;
use cairn_proto::views::ViewTable;
use cairn_trust::{Authority, Claims, Credential, Role};

/// The cluster of all samples.
pub const CLUSTER: ClusterId = ClusterId([2; 16]);
/// The cluster key of all samples.
pub const KEY: ClusterKey = ClusterKey([1; 32]);

/// A credential with the cluster key.
pub static CREDENTIAL: LazyLock<Credential> = LazyLock::new(|| {
    let authority = Authority::new(CLUSTER, &KEY);
    let claims = Claims::new("host-4", &[Role::Node]);
    let key = SecretKey::from_seed(&[3; 32]);
    Credential {
        certificate: authority.certify(key.public(), &claims, &[]),
        key,
        cluster_key: Some(KEY),
        meta: vec!["127.0.0.1:7401".to_string()],
        ..authority.issue(&claims, &[])
    }
});

/// A capability, signed.
pub fn capability() -> Capability {
    let generation = Generation::new(3).expect("a small number");
    Grant::of_any_size(VolumeId(7), generation, Rights::Write, Fingerprint([4; 32])).sign(&KEY.root(), CLUSTER)
}

/// A device card, signed.
pub fn card() -> DeviceCard {
    let keys = [Fingerprint([5; 32]), Fingerprint([6; 32])];
    DeviceCard::sign(&KEY.root(), CLUSTER, DeviceId::default(), &keys, "127.0.0.1:7700")
}

/// A descriptor, signed.
pub fn descriptor() -> Descriptor {
    Descriptor::sign(
        &KEY.root(),
        CLUSTER,
        VolumeId(7),
        (Default::default(), Revision(2)),
        b"vm1",
    )
}

/// An incarnation card, signed.
pub fn incarnation() -> IncarnationCard {
    IncarnationCard::sign(
        &KEY.root(),
        CLUSTER,
        ClusterIncarnation(5),
        &["127.0.0.1:7401".to_string()],
    )
}

/// A table with two branches, a hidden view, a dead span and an uncommitted view.
pub fn table() -> ViewTable {
    let cut = Version::from_bits;
    ViewTable::first()
        .snapshot(Layer(1), cut(2))
        .and_then(|table| table.snapshot(Layer(3), cut(4)))
        .and_then(|table| table.roll_back(Layer(0), Layer(4), cut(4)))
        .and_then(|table| table.delete(Layer(3))?.delete(Layer(0)))
        .and_then(|table| table.close_head(Layer(6), cut(8)))
        .expect("each change fits")
}

fn config(group: GroupId) -> GroupConfig {
    let device = |number: u8| DeviceId {
        uuid: DeviceUuid([number; 16]),
        incarnation: Incarnation(number.into()),
    };
    let config = GroupConfig {
        epoch: Epoch(9),
        in_sync: vec![device(1)],
        joining: vec![device(2)],
        stale: vec![device(3)],
        rescue: vec![device(4)],
        moving: Some(Move {
            from: device(1),
            to: device(2),
        }),
        origin: Provenance {
            incarnation: ClusterIncarnation(5),
            found: Epoch(6),
            loss_accepted: true,
            must_compare_all: false,
        },
        proof: None,
    };
    config.sign(&KEY.root(), CLUSTER, group, Layout::fixed(3), true)
}

/// At least one message of each type.
pub fn messages() -> Vec<Message> {
    let generation = Generation::new(3).expect("a small number");
    let holder = Holder {
        volume: VolumeId(7),
        generation,
    };
    let range = BlockRange::new(ChunkIndex(1), 16, 2).expect("within a chunk");
    let version = Version::new(generation, Seq::new(5).expect("a small number"));
    [
        of_sessions(holder, version),
        of_writes(holder, range, version),
        of_reads(holder, range, version),
        of_views(holder, range).into(),
    ]
    .concat()
}

fn of_sessions(holder: Holder, version: Version) -> Vec<Message> {
    let group = GroupIndex(2);
    let capability = capability();
    let ticket = Ticket {
        device: DeviceUuid([3; 16]),
        nonce: [9; 16],
    };
    vec![
        Message::Hello(Hello {
            version_min: 1,
            version_max: 1,
            purpose: Purpose::Guest,
            features: features::NONE,
            cluster: ClusterId([2; 16]),
            device: DeviceId::default(),
            start: DeviceStart {
                id: 4,
                recovered: CommitSeq(1),
                unverified_since: Some(CommitSeq(1)),
            },
            commit: CommitSeq(2),
            client: ClientId([3; 16]),
            limits: PeerLimits::default(),
            capability: Some(capability.into()),
        }),
        Message::Seal(Seal::of_member(capability, group, GroupConfig::default())),
        Message::Join(Join {
            holder,
            group,
            role: ReplicaRole::InSync,
            expects_replica: true,
            config: Box::new(config(holder.group(group))),
            doubts: Default::default(),
        }),
        Message::Describe(Describe {
            holder,
            descriptor: descriptor().into(),
        }),
        Message::Incarnation(incarnation().into()),
        Message::Joined(Joined {
            holder,
            group,
            created: true,
            stable: version,
            newest: version,
            doubts: Default::default(),
        }),
        Message::Confirm(Confirm { holder }),
        Message::Confirmed(Confirm { holder }),
        Message::Sealed(Sealed { holder }),
        Message::Described(Empty),
        Message::Release(Release {
            holder,
            stable: vec![(group, version)],
        }),
        Message::Released(Confirm { holder }),
        Message::Ping(Empty),
        Message::Pong(Empty),
        Message::Credit(Credit { bytes: 1 << 20 }),
        Message::Close(Empty),
        Message::Invite(ticket),
        Message::Accept(ticket),
        Message::Switch(Empty),
        Message::Bulk(Empty),
        Message::LaneRequest(Empty),
        Message::LaneOffer(ticket),
        Message::LaneReady(Empty),
        Message::After(After { frames: 7 }),
        Message::Stopping(Empty),
        Message::TestOnly(Empty),
        Message::Echo(cairn_proto::message::Padding { bytes: 8 }),
        Message::Echoed(cairn_proto::message::Padding { bytes: 8 }),
        // The golden files contain this text, so it must not follow the wording of `Failed::fenced`.
        Message::Failed(Failed {
            message: "generation 3 has taken the volume over".into(),
            ..Failed::fenced(holder.generation)
        }),
        Message::Failed(Failed::new(FailureKind::PeerUnreachable, "nobody is there")),
    ]
}

fn blocks<T: From<Vec<u8>>>(count: usize) -> T {
    vec![1; count * BLOCK_BYTES].into()
}

fn of_writes(holder: Holder, range: BlockRange, version: Version) -> Vec<Message> {
    let group = GroupIndex(2);
    let layer = Layer(4);
    let capability = capability();
    let [data, zero] = [Content::Data(Checksum(9)), Content::Zero].map(|content| BlockState { content, version });
    let write = |data| {
        Message::Write(Write {
            holder,
            group,
            layer,
            range,
            version,
            stable: Version::ZERO,
            data,
            purpose: WritePurpose::Guest,
        })
    };
    vec![
        write(WriteData::Data {
            bytes: blocks(2),
            checksums: vec![Checksum(1), Checksum(2)].into(),
        }),
        write(WriteData::Zero),
        write(WriteData::Discard),
        Message::Durable(Durable {
            commit: CommitSeq(1),
            queue_us: 2,
            write_us: 3,
            flush_us: 4,
        }),
        Message::Copy(Copy {
            holder,
            group,
            layer,
            range,
            source: CopySource::Resync,
            blocks: vec![data, zero],
            bytes: blocks(1),
            table: TableNumber(6),
        }),
        Message::CopyHole(CopyHole {
            holder,
            group,
            layer,
            range,
            source: CopySource::Repair,
            state: zero,
            table: TableNumber(6),
        }),
        Message::Fetch(Fetch {
            expected: vec![data, zero],
            holder,
            group,
            layer,
            range,
            source: CopySource::Resync,
            from: card().into(),
            recovered: CommitSeq(1),
            commit: CommitSeq(2),
            capability: capability.into(),
            table: TableNumber(6),
        }),
    ]
}

fn of_reads(holder: Holder, range: BlockRange, version: Version) -> Vec<Message> {
    let group = GroupIndex(2);
    let layer = Layer(4);
    let contents = [
        Content::Data(Checksum(9)),
        Content::Zero,
        Content::Absent,
        Content::Damaged,
    ];
    let states = contents.map(|content| BlockState { content, version });
    vec![
        Message::Read(Read {
            holder,
            group,
            layer,
            range,
            blocks: Blocks::Visible,
            verifier: Verifier::Device,
        }),
        Message::ReadAnswer(ReadResponse {
            commit: CommitSeq(1),
            queue_us: 2,
            read_us: 3,
            is_in_doubt: true,
            blocks: states.to_vec(),
            bytes: vec![blocks(1)].into(),
        }),
        Message::Collect(Collect {
            holder,
            group,
            from: Cursor::default(),
            to: Cursor::END,
            above: version,
            blocks: Blocks::Born(TableNumber(0)),
        }),
        Message::Collected(Collected {
            commit: CommitSeq(1),
            runs: states.map(|state| Run { layer, range, state }).to_vec(),
            next: Some(Cursor {
                chunk: ChunkIndex(3),
                layer,
                block: 5,
            }),
        }),
        Message::Damaged(Damaged {
            holder,
            group,
            runs: vec![(layer, range); 2],
        }),
    ]
}

fn of_views(holder: Holder, range: BlockRange) -> [Message; 4] {
    let group = GroupIndex(1);
    let cut = table().last_cut();
    let views = VolumeViews {
        table: table(),
        last_number: Layer(6),
        extent_bytes: 0,
        needs_distribution: false,
        rewritten: Generation::NONE,
        proof: Box::new(TableProof {
            last_number: Layer(6),
            generation_floor: 2,
            ..TableProof::default()
        }),
    };
    let capability = capability();
    [
        Message::Views(Views {
            proof: views.sign(&KEY.root(), CLUSTER, holder).proof,
            holder,
            number: TableNumber(2),
            table: table(),
            synced_through: vec![(group, cut)],
            wants_checkpoint: true,
        }),
        Message::Viewed(Viewed {
            holder,
            pages_left: true,
            commit: CommitSeq(2),
            checkpointed: CommitSeq(1),
        }),
        Message::ReadSnapshot(ReadSnapshot {
            capability: capability.into(),
            cut,
            reads_origin: true,
            group,
            layer: Layer(1),
            range,
        }),
        Message::CollectSnapshot(CollectSnapshot {
            capability: capability.into(),
            cut,
            reads_origin: true,
            group,
            above: Version::ZERO,
            from: Cursor::default(),
            to: Cursor::END,
        }),
    ]
}

/// Encodes a message as a frame.
pub fn frame(message: Message) -> Vec<u8> {
    let frame = Envelope::new(Correlation(1), message).encode();
    [&frame.head[..], &frame.data.concat()].concat()
}

/// The length of the control part that a frame's header claims, if that much is there.
fn control_bytes(frame: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(*frame.get(8..)?.first_chunk()?) as usize;
    (frame.len() >= FRAME_HEADER_BYTES.checked_add(length)?).then_some(length)
}

/// Recomputes the CRC of a modified frame.
pub fn fix_frame_checksums(frame: &mut [u8]) {
    if let Some(control) = control_bytes(frame) {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&frame[..60]);
        hasher.update(&frame[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + control]);
        let crc = hasher.finalize();
        frame[60..64].copy_from_slice(&crc.to_le_bytes());
    }
}
