//! A probe beside a holder that writes, changes configurations and is taken over from, with answers in any order.

use cairn_proto::capability::{ClusterKey, Grant, Rights};
use cairn_proto::ids::{ClusterId, DeviceUuid, Epoch, Generation, Incarnation, Version};
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::message::{Empty, Failed};
use cairn_proto::quorum::Quorums;
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::units::BlockRange;
use proptest::prelude::*;

use super::super::api::DeviceEntry;
use super::super::limits::DAMAGE_WAIT_MAX;
use super::*;

const DEVICES: usize = 5;
const QUORUM: usize = 2;

#[derive(Clone, Copy, Default)]
struct Device {
    /// The highest generation that it has sealed, and whether it serves that.
    sealed: u32,
    is_open: bool,
    /// Of the only block.
    version: u64,
}

/// Something on its way.
enum Travelling {
    Connect(usize),
    Request(usize, u64, Message),
    Answer(usize, u64, Message),
    Question,
    Told(HeldVolume),
}

impl Travelling {
    fn device(&self) -> Option<usize> {
        match self {
            Travelling::Connect(d) | Travelling::Request(d, ..) | Travelling::Answer(d, ..) => Some(*d),
            Travelling::Question | Travelling::Told(_) => None,
        }
    }
}

/// A holder that obeys the rules of replication, its devices, and a probe.
struct World {
    probe: Probe,
    now: Time,
    travelling: Vec<Travelling>,
    devices: [Device; DEVICES],
    members: Vec<usize>,
    epoch: u64,
    generation: u32,
    /// The newest version that was acknowledged, and the newest that was begun.
    acknowledged: u64,
    begun: u64,
    /// What was acknowledged when each read was submitted.
    floors: BTreeMap<u64, u64>,
    reads: u64,
    /// The ejected devices that the configuration lists.
    stale: Vec<usize>,
    rescue: Vec<usize>,
    must_compare_all: bool,
    /// The devices that may have lost a newer write of the block.
    in_doubt: Vec<usize>,
    /// The devices that have no replica.
    empty: Vec<usize>,
    /// The devices that can't read the block.
    damaged: Vec<usize>,
    /// Number of reads that have failed because of damage.
    failures: u64,
}

fn id(device: usize) -> DeviceId {
    DeviceId {
        uuid: DeviceUuid([device as u8; 16]),
        incarnation: Incarnation(1),
    }
}

fn range() -> BlockRange {
    BlockRange::new(cairn_proto::ids::ChunkIndex(0), 0, 1).unwrap()
}

impl World {
    fn new() -> World {
        let settings = VolumeSettings {
            id: VolumeId(1),
            layout: Layout::fixed(1),
            replicas: 3,
            quorums: Quorums {
                write_quorum: QUORUM as u8,
                allow_single_replica: false,
                change: None,
            },
        };
        let device = Device {
            sealed: 1,
            is_open: true,
            version: 0,
        };
        World {
            probe: Probe::new(settings),
            now: Time::from_nanos(1),
            travelling: Vec::new(),
            devices: [device; DEVICES],
            members: vec![0, 1, 2],
            epoch: 1,
            generation: 1,
            acknowledged: 0,
            begun: 0,
            floors: BTreeMap::new(),
            reads: 0,
            stale: Vec::new(),
            rescue: Vec::new(),
            must_compare_all: false,
            in_doubt: Vec::new(),
            empty: Vec::new(),
            damaged: Vec::new(),
            failures: 0,
        }
    }

    fn members_with(&self, version: u64) -> usize {
        let has = |d: &&usize| self.devices[**d].version >= version;
        self.members.iter().filter(has).count()
    }

    /// One replica of a write becomes durable; with enough of them it is acknowledged.
    fn write(&mut self, choice: usize) {
        if self.begun == self.acknowledged {
            let number = (self.begun as u32).wrapping_add(1);
            self.begun = u64::from(self.generation) << 32 | u64::from(number);
        }
        let d = self.members[choice % self.members.len()];
        self.devices[d].version = self.begun;
        if self.members_with(self.begun) >= QUORUM {
            self.acknowledged = self.begun;
        }
    }

    /// A member goes if the others have what was acknowledged. It does not hear of that, and goes on to answer.
    fn eject(&mut self, choice: usize) {
        let before = self.members.clone();
        self.members.remove(choice % before.len());
        if self.members.len() < QUORUM || self.members_with(self.acknowledged) < QUORUM {
            self.members = before;
        } else {
            self.epoch += 1;
        }
    }

    fn admit(&mut self, choice: usize) {
        let d = choice % DEVICES;
        if !self.members.contains(&d) && self.members.len() < 4 {
            self.devices[d] = Device {
                sealed: self.generation,
                is_open: true,
                version: self.acknowledged,
            };
            self.members.push(d);
            self.epoch += 1;
        }
    }

    /// Somebody else takes the volume over, having heard only as many members as needed.
    fn take_over(&mut self, choice: usize) {
        let count = self.members.len();
        self.members.rotate_left(choice % count);
        self.generation += 1;
        let heard = (count + 1 - QUORUM).max(1);
        let versions = self.members[..heard].iter().map(|d| self.devices[*d].version);
        let base = versions.max().unwrap();
        assert!(base >= self.acknowledged, "the model itself loses a write");
        for d in &self.members {
            self.devices[*d] = Device {
                sealed: self.generation,
                is_open: true,
                version: base,
            };
        }
        (self.acknowledged, self.begun) = (base, base);
    }

    fn held(&self) -> HeldVolume {
        let generation = Generation::new(self.generation).unwrap();
        let key = ClusterKey([0; 32]);
        let cluster = ClusterId([0; 16]);
        HeldVolume {
            head: Default::default(),
            quorums: self.probe.settings.quorums,
            generation,
            capability: Grant::of_any_size(VolumeId(1), generation, Rights::Read, Fingerprint([0; 32]))
                .sign(&key.root(), cluster),
            groups: vec![GroupConfig {
                epoch: Epoch(self.epoch),
                in_sync: self.members.iter().copied().map(id).collect(),
                stale: self.stale.iter().copied().map(id).collect(),
                rescue: self.rescue.iter().copied().map(id).collect(),
                origin: Provenance {
                    must_compare_all: self.must_compare_all,
                    ..Provenance::default()
                },
                ..GroupConfig::default()
            }],
            devices: (0..DEVICES)
                .map(|d| DeviceEntry {
                    device: id(d),
                    addresses: vec!["node:1".to_string()],
                    ..DeviceEntry::default()
                })
                .collect(),
        }
    }

    fn read(&mut self) {
        self.reads += 1;
        self.floors.insert(self.reads, self.acknowledged);
        let operation = Operation::Read { range: range() };
        self.probe.submit(self.now, OpToken(self.reads), operation);
    }

    fn pass(&mut self) {
        self.now += PROBE_INTERVAL;
        self.probe.handle_timeout(self.now);
    }

    /// A device is started again. It serves nobody before it is sealed.
    fn restart(&mut self, d: usize) {
        self.devices[d].is_open = false;
        self.travelling.retain(|other| other.device() != Some(d));
        self.probe.disconnected(id(d));
    }

    fn answer(&mut self, d: usize, request: &Message) -> Message {
        let asked = match request {
            Message::Read(read) => read.holder.generation.get(),
            Message::Seal(seal) => seal.capability.generation.get(),
            other => panic!("{other:?} changes something"),
        };
        let device = &mut self.devices[d];
        if device.sealed > asked {
            return Message::Failed(Failed::fenced(Generation::new(device.sealed).unwrap()));
        }
        if matches!(request, Message::Seal(_)) {
            (device.sealed, device.is_open) = (asked, true);
            return Message::Pong(Empty);
        }
        if device.sealed < asked || !device.is_open {
            return Message::Failed(Failed::new(FailureKind::NotSealed, ""));
        }
        if self.empty.contains(&d) {
            return Message::Failed(Failed::new(FailureKind::NoReplica, ""));
        }
        let state = BlockState {
            content: match self.damaged.contains(&d) {
                true => Content::Damaged,
                false => Content::Zero,
            },
            version: Version::from_bits(device.version),
        };
        Message::ReadAnswer(ReadResponse {
            blocks: vec![state],
            is_in_doubt: self.in_doubt.contains(&d),
            ..ReadResponse::default()
        })
    }

    /// Something that is on its way arrives.
    fn arrive(&mut self, choice: usize) {
        if self.travelling.is_empty() {
            return;
        }
        let next = self.travelling.remove(choice % self.travelling.len());
        match next {
            Travelling::Connect(d) => self.probe.connected(self.now, id(d)),
            Travelling::Request(d, number, request) => {
                let answer = self.answer(d, &request);
                self.travelling.push(Travelling::Answer(d, number, answer));
            }
            Travelling::Answer(d, number, message) => self.probe.handle_response(self.now, id(d), number, message),
            Travelling::Question => self.travelling.push(Travelling::Told(self.held())),
            Travelling::Told(held) => self.probe.handle_holder(self.now, Some(held)),
        }
    }

    /// All that is like this arrives, and what comes of it.
    fn deliver(&mut self, which: impl Fn(&Travelling) -> bool) {
        self.act();
        while let Some(first) = self.travelling.iter().position(&which) {
            self.arrive(first);
            self.act();
        }
    }

    fn act(&mut self) {
        let number = |device: DeviceId| usize::from(device.uuid.0[0]);
        while let Some(action) = self.probe.poll_action() {
            match action {
                ProbeAction::QueryHolder => self.travelling.push(Travelling::Question),
                ProbeAction::Connect(DeviceEntry { device, .. }) => {
                    self.travelling.push(Travelling::Connect(number(device)))
                }
                ProbeAction::Disconnect(device) => {
                    self.travelling.retain(|other| other.device() != Some(number(device)));
                }
                ProbeAction::Send(device, id, request) => {
                    self.travelling.push(Travelling::Request(number(device), id, request));
                }
                ProbeAction::Done(op, result) => {
                    let floor = self.floors.remove(&op.0).expect("it is done once");
                    if matches!(result, Err(OpError::Damaged)) && !self.damaged.is_empty() {
                        self.failures += 1;
                        continue;
                    }
                    let Ok(Outcome::Read(read)) = result else {
                        panic!("{result:?}")
                    };
                    let version = read.blocks[0].version.to_bits();
                    assert!(
                        version >= floor,
                        "version {version:x} was read, {floor:x} had been acknowledged"
                    );
                }
                ProbeAction::Attach => panic!("the holder lives, and its volume was taken"),
            }
        }
    }
}

#[test]
fn probe_read_is_not_confirmed_by_a_meta_response_older_than_the_read() {
    let mut world = World::new();
    let is_question = |what: &Travelling| matches!(what, Travelling::Question);
    let is_told = |what: &Travelling| matches!(what, Travelling::Told(_));
    world.read();
    world.deliver(is_question);
    world.deliver(is_told);
    world.deliver(|what| what.device().is_some());
    world.deliver(is_question);
    // What meta has said is on its way. Meanwhile 3 takes the place of 2, and a write is acknowledged by 1 and 3.
    world.eject(2);
    world.admit(3);
    world.write(1);
    world.write(2);
    assert!(world.members == [0, 1, 3] && world.acknowledged > 0);
    world.read();
    world.deliver(|what| matches!(what.device(), Some(0 | 2)));
    world.deliver(is_told);
    assert_eq!(world.floors.len(), 1, "0 and 2 have the old content");
    world.deliver(|_| true);
    assert!(world.floors.is_empty());
}

#[test]
fn late_replica_response_does_not_invalidate_a_completed_probe_read() {
    let mut world = World::new();
    world.read();
    world.deliver(|what| !matches!(what, Travelling::Request(..)));
    let is_late = |what: &Travelling| matches!(what, Travelling::Request(2, ..));
    let late = world.travelling.iter().position(is_late).unwrap();
    let Travelling::Request(_, number, _) = world.travelling.remove(late) else {
        unreachable!("it was looked for")
    };
    world.deliver(|what| matches!(what.device(), Some(0 | 1)));
    // The third has a write that nobody was told of, and can't read it.
    let state = BlockState {
        content: Content::Damaged,
        version: Version::from_bits(9),
    };
    let answer = ReadResponse {
        blocks: vec![state],
        ..ReadResponse::default()
    };
    world
        .probe
        .handle_response(world.now, id(2), number, Message::ReadAnswer(answer));
    world.deliver(|_| true);
    assert!(world.floors.is_empty());
}

/// Lets a few retries run.
fn retry(world: &mut World) {
    for _ in 0..3 {
        world.deliver(|_| true);
        world.pass();
    }
    world.deliver(|_| true);
}

/// Returns a world in which a read waits, because only the ejected device 2 can read the block.
fn with_read_of_damaged_block() -> World {
    let mut world = World::new();
    world.eject(2);
    (world.stale, world.damaged) = (vec![2], vec![0, 1]);
    world.read();
    retry(&mut world);
    assert_eq!(world.floors.len(), 1);
    world
}

#[test]
fn probe_of_a_damaged_block_waits_until_the_ejected_device_is_admitted_or_a_member_is_repaired() {
    for is_admitted in [true, false] {
        let mut world = with_read_of_damaged_block();
        if is_admitted {
            world.stale.clear();
            world.admit(2);
        } else {
            world.damaged = vec![0];
        }
        retry(&mut world);
        assert_eq!((world.floors.len(), world.failures), (0, 0), "{is_admitted}");
    }
}

#[test]
fn probe_of_a_damaged_block_fails_on_timeout_or_when_the_ejected_device_is_dropped() {
    for is_dropped in [true, false] {
        let mut world = with_read_of_damaged_block();
        if is_dropped {
            world.stale.clear();
            world.epoch += 1;
        } else {
            world.now += DAMAGE_WAIT_MAX;
        }
        retry(&mut world);
        assert_eq!(world.failures, 1, "{is_dropped}");
        world.read();
        world.deliver(|_| true);
        assert_eq!(world.failures, 2, "the next read does not wait again");
    }
}

#[test]
fn probe_of_a_group_with_a_rescue_set_needs_a_response_free_of_doubt() {
    for (has_rescue_set, has_replica) in [(false, true), (false, false), (true, true), (true, false)] {
        let mut world = World::new();
        (world.members, world.in_doubt) = (vec![0], vec![0]);
        world.empty = Vec::from_iter((!has_replica).then_some(0));
        if has_rescue_set {
            world.rescue = vec![0, 1];
        }
        world.read();
        retry(&mut world);
        assert_eq!(world.floors.len(), usize::from(has_rescue_set), "{has_replica}");
        world.in_doubt.clear();
        world.empty.clear();
        retry(&mut world);
        assert!(world.floors.is_empty());
    }
}

#[test]
fn probe_of_uncompared_survivors_needs_all_of_them() {
    for must_compare_all in [false, true] {
        let mut world = World::new();
        (world.members, world.must_compare_all) = (vec![0, 1], must_compare_all);
        world.read();
        for _ in 0..3 {
            world.deliver(|it| it.device() != Some(1));
            world.pass();
        }
        assert_eq!(world.floors.len(), usize::from(must_compare_all));
        retry(&mut world);
        assert!(world.floors.is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cairn_testkit::seeds(400, 4000) as u32))]

    #[test]
    fn a_probe_sees_all_earlier_acknowledged_writes_and_ends(choices in prop::collection::vec(any::<u16>(), 0..160)) {
        let mut world = World::new();
        for choice in choices {
            let what = choice % 32;
            let choice = usize::from(choice / 32);
            match what {
                0..6 => world.write(choice),
                6 | 7 => world.eject(choice),
                8 | 9 => world.admit(choice),
                10 => world.take_over(choice),
                11 => world.pass(),
                12 => world.restart(choice % DEVICES),
                13..17 => world.read(),
                _ => world.arrive(choice),
            }
            world.act();
        }
        // From now on the holder is idle, and everything arrives.
        for _ in 0..80 {
            world.deliver(|_| true);
            world.pass();
        }
        prop_assert!(world.floors.is_empty(), "{} reads have not ended", world.floors.len());
        prop_assert_eq!(world.probe.poll_timeout(), None);
    }
}
