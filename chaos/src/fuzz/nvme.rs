//! Fuzz target for the bytes that a host sends on the queues of an NVMe/TCP controller.
//!
//! An input is a list of segments, each with a control byte and the bytes for one connection. The segments are stored
//! in reverse order, because the mutator prefers the start of an input. The corpus has every prefix of each
//! conversation, so every segment is at the start of some input.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client::fencing::api::{Challenge, PathNotice};
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_export::nvme::protocol::limits::{ADMIN_OUTPUT_BYTES_MAX, CONTROLLER_BYTES_MAX, TRANSFER_BYTES_MAX};
use cairn_export::nvme::protocol::{
    Controller, ControllerEvent, DISCOVERY_NQN, DiscoveryEntry, Handshake, HandshakeEvent, Queue, RequestToken,
    Subsystem,
};
use cairn_proto::identity::DiskIdentity;
use cairn_proto::time::Time;
use cairn_testkit::nvme::{Command, ConnectOptions, NEW_CONTROLLER, Pdu, pdu};

use super::Target;

pub(super) const TARGET: Target = Target {
    name: "nvme",
    what: "the handshake, the authentication and the commands of NVMe/TCP",
    cost: 4,
    corpus,
    // Checksums need no fixing: half of the conversations run without digests, so their mutations get through.
    fix_checksums: |_| (),
    run: |input| drop(converse(input)),
};

const SEPARATOR: &[u8] = b"\xf5cut";

// The bits of a segment's control byte.
const CONNECTION: u8 = 0b11;
const DELAYS_RESULTS: u8 = 1 << 2;
const IGNORES_OUTPUT: u8 = 1 << 3;
const CHALLENGES: u8 = 1 << 4;
const FAILS: u8 = 1 << 5;
const PASSES_TIME: u8 = 1 << 6;
const LACKS_ROOM: u8 = 1 << 7;

const VOLUME_BYTES: u64 = 1 << 30;
/// Maximum number of controller events after one read. With more, the controller counts as stuck in a loop.
const EVENTS_MAX: usize = 1 << 20;
/// Maximum number of bytes that the controller may buffer. The I/O queues and the admin queue may each exceed their
/// limit by one command.
const HELD_BYTES_MAX: u64 = CONTROLLER_BYTES_MAX + ADMIN_OUTPUT_BYTES_MAX + 3 * TRANSFER_BYTES_MAX as u64;
static ZEROES: [u8; TRANSFER_BYTES_MAX] = [0; TRANSFER_BYTES_MAX];

const HOST: &str = "nqn.2026-01.test:host";
const SUBSYSTEM: &str = "nqn.2026-01.test:volume";
const SECRET: &str = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:";
/// The precomputed authentication response of `HOST` (with SHA-256, in transaction 0) to a challenge of zeroes.
const PROOF: [u128; 2] = [0x792fe8301b6a9123f5550c6a481521e9, 0xeb1a48e2903b987aaa6c22403ee4f293];

/// A host's messages, as segments in the order in which they are sent.
#[derive(Default)]
struct Conversation {
    has_digests: bool,
    segments: Vec<Vec<u8>>,
}

impl Conversation {
    fn push(&mut self, control: u8, pdu: &Pdu) {
        let bytes = pdu.encode(self.has_digests && pdu.kind != pdu::IC_REQUEST);
        self.segments.push([&[control], &bytes[..]].concat());
    }

    fn send(&mut self, control: u8, commands: impl IntoIterator<Item = Command>) {
        for (command, id) in commands.into_iter().zip(0..) {
            self.push(control, &command.capsule(id));
        }
    }

    fn connect(&mut self, subsystem: &str, queue: u8) {
        self.push(queue, &Pdu::ic_request(self.has_digests));
        let controller = if queue == 0 { NEW_CONTROLLER } else { 1 };
        self.send(
            queue,
            [ConnectOptions::new(HOST, subsystem).connect_command(controller, queue.into())],
        );
        if subsystem != DISCOVERY_NQN {
            let negotiation = [&[0; 7][..], &[1, 1, 0, 3, 1, 1, 2, 3], &[0; 57]].concat();
            let reply = [
                &[1, 2, 0, 0, 0, 0, 32][..],
                &[0; 9],
                &PROOF.map(u128::to_be_bytes).concat(),
                &[0; 32],
            ]
            .concat();
            for message in [negotiation, reply] {
                let send = Command::fabrics(5).dword(11, message.len() as u32).sending(&message);
                self.send(queue, [send, Command::fabrics(6).dword(11, 4096).receiving(4096)]);
            }
        }
        self.send(
            0,
            [Command::set_property(0x14, 0x0046_0001), Command::get_property(0x1c)],
        );
    }

    fn administer(&mut self, subsystem: &str) {
        self.connect(subsystem, 0);
        self.send(0, [0, 1, 2, 3].map(|kind| Command::identify(kind, 1)));
        self.send(0, [2, 4, 5, 0x0c, 0x70].map(|page| Command::get_log(page, 2048)));
        self.send(
            0,
            [0x07, 0x0b, 0x0f].map(|feature| Command::set_feature(feature, 0x900)),
        );
        self.send(
            PASSES_TIME,
            [Command::get_feature(0x81).receiving(16), Command::keep_alive()],
        );
        self.send(CHALLENGES, vec![Command::event_request(); 2]);
    }

    fn transfer(&mut self) {
        self.connect(SUBSYSTEM, 0);
        self.connect(SUBSYSTEM, 1);
        let data = [7; 9 << 10];
        self.send(1, [Command::write(0, &data)]);
        let request = Pdu::new(pdu::R2T, &[0; 16], &[]);
        self.push(1, &Pdu::h2c_data(&request, 0, &data[..512], false));
        self.push(1, &Pdu::h2c_data(&request, 512, &data[512..], true));
        self.send(
            1 | DELAYS_RESULTS,
            Command::compare_and_write(512, &[0; 512], &[1; 512]),
        );
        self.send(
            1 | LACKS_ROOM,
            [Command::write(512, &[2; 512]), Command::compare(0, &[0; 512])],
        );
        self.send(
            1,
            [
                Command::write_zeroes(0, 8192),
                Command::deallocate(&[(0, 4096), (8192, 512)]),
            ],
        );
        self.send(1 | FAILS, [Command::read(4096, 512), Command::flush()]);
        self.send(0, [Command::set_property(0x14, 0x0046_4001)]);
    }

    /// Requests more data than a controller may hold, and reads none of it.
    fn flood(&mut self) {
        self.connect(SUBSYSTEM, 0);
        self.connect(SUBSYSTEM, 1);
        let reads = (0..64).flat_map(|id| {
            Command::read(0, TRANSFER_BYTES_MAX)
                .capsule(id)
                .encode(self.has_digests)
        });
        self.segments
            .push([1 | IGNORES_OUTPUT].into_iter().chain(reads).collect());
    }

    /// Returns the input that has the first `count` segments.
    fn input(&self, count: usize) -> Vec<u8> {
        Vec::from_iter(self.segments[..count].iter().rev().cloned()).join(SEPARATOR)
    }
}

fn corpus() -> Vec<Vec<u8>> {
    let scripts: [fn(&mut Conversation); 4] = [
        |it| it.administer(SUBSYSTEM),
        |it| it.administer(DISCOVERY_NQN),
        Conversation::transfer,
        Conversation::flood,
    ];
    let mut inputs = Vec::new();
    for (script, has_digests) in scripts.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut conversation = Conversation {
            has_digests,
            ..Conversation::default()
        };
        script(&mut conversation);
        inputs.extend((1..=conversation.segments.len()).map(|count| conversation.input(count)));
    }
    inputs.sort();
    inputs.dedup();
    inputs
}

/// The export's side of a conversation. Its methods return `None` when it closes all connections.
#[derive(Default)]
struct Server {
    now: Time,
    handshakes: BTreeMap<u8, Handshake>,
    /// The queue id of each established connection.
    queues: BTreeMap<u8, u16>,
    controller: Option<Controller>,
    running: Vec<(RequestToken, VolumeReply)>,
    submitted: Vec<VolumeOp>,
}

fn converse(mut input: &[u8]) -> Server {
    let mut server = Server::default();
    loop {
        let cut = input.windows(SEPARATOR.len()).rposition(|it| it == SEPARATOR);
        let segment = input[cut.map_or(0, |at| at + SEPARATOR.len())..].split_first();
        match segment
            .and_then(|(control, bytes)| server.receive(*control, bytes))
            .and(cut)
        {
            Some(at) => input = &input[..at],
            None => return server,
        }
    }
}

impl Server {
    fn queue(&mut self, connection: u8) -> Option<&mut Queue> {
        match self.queues.get(&connection) {
            Some(id) => self.controller.as_mut()?.queue(*id),
            None => Some(self.handshakes.entry(connection).or_default().queue()),
        }
    }

    fn receive(&mut self, control: u8, mut bytes: &[u8]) -> Option<()> {
        // A queue takes no input until the commands that an earlier segment has left in the backlog are started.
        self.serve(control)?;
        while !bytes.is_empty() {
            let queue = self.queue(control & CONNECTION)?;
            if control & IGNORES_OUTPUT == 0 {
                queue.outbox().clear();
            }
            let (direct, buffered) = queue.read_target()?;
            let count = direct
                .iter_mut()
                .chain(buffered)
                .zip(bytes)
                .fold(0, |count, (to, from)| {
                    *to = *from;
                    count + 1
                });
            assert!(count > 0, "a queue wants input, and has no room for it");
            queue.received(count);
            bytes = &bytes[count..];
            self.shake_hands(control & CONNECTION)?;
            self.serve(control)?;
        }
        let Some(controller) = &mut self.controller else {
            return Some(());
        };
        if control & CHALLENGES != 0 {
            controller.notify(PathNotice::Preferred(control & FAILS == 0));
            controller.notify(PathNotice::Challenge(Challenge(1)));
        }
        if control & PASSES_TIME != 0 {
            self.now += Duration::from_secs(3);
        }
        controller.tick(self.now).then_some(())
    }

    fn shake_hands(&mut self, connection: u8) -> Option<()> {
        while let Some(handshake) = self.handshakes.get_mut(&connection) {
            match handshake.poll().ok()? {
                None => break,
                Some(HandshakeEvent::Failed(_)) => return None,
                Some(HandshakeEvent::Connect(request)) => {
                    let secret =
                        (request.subsystem != DISCOVERY_NQN).then(|| SECRET.parse().expect("the secret is valid"));
                    handshake.accept(1, secret, [0; 64]);
                }
                Some(HandshakeEvent::Established) => {
                    let (queue, request) = self.handshakes.remove(&connection)?.finish();
                    self.queues.insert(connection, queue.id());
                    match (&mut self.controller, queue.id()) {
                        (None, 0) => {
                            self.controller = Some(Controller::new(
                                self.now,
                                queue,
                                &request,
                                subsystem(&request.subsystem),
                            ))
                        }
                        (Some(controller), 1..) => controller.add_queue(queue).then_some(())?,
                        _ => return None,
                    }
                }
            }
        }
        Some(())
    }

    fn serve(&mut self, control: u8) -> Option<()> {
        let Some(controller) = &mut self.controller else {
            return Some(());
        };
        for _ in 0..EVENTS_MAX {
            let held = controller.held_bytes();
            assert!(held <= HELD_BYTES_MAX, "the controller holds {held} bytes");
            match controller.poll(self.now, control & LACKS_ROOM == 0).ok()? {
                Some(ControllerEvent::Submit(token, op)) => {
                    self.running.push((token, reply_to(&op)));
                    self.submitted.push(op);
                }
                Some(ControllerEvent::Disabled) => controller.end_io(self.now),
                Some(ControllerEvent::Reserved | ControllerEvent::Responded(_)) => {}
                None => match self.running.pop_if(|_| control & DELAYS_RESULTS == 0) {
                    Some((token, _)) if control & FAILS != 0 => controller.complete(token, Err(VolumeError::Fenced)),
                    Some((token, reply)) => controller.complete(token, Ok(reply)),
                    None => return Some(()),
                },
            }
        }
        panic!("the controller is in a loop");
    }
}

fn subsystem(nqn: &str) -> Subsystem {
    let id = DiskIdentity::derive(b"disk");
    match nqn {
        DISCOVERY_NQN => Subsystem::Discovery(vec![DiscoveryEntry {
            namespace: id.uuid,
            address: ([10, 0, 0, 1], 4420).into(),
            port_id: 1,
        }]),
        _ => Subsystem::Volume {
            id,
            size_bytes: VOLUME_BYTES,
        },
    }
}

/// Checks that `op` lies within the volume, and returns its result.
fn reply_to(op: &VolumeOp) -> VolumeReply {
    let (offset, length, reply) = match op {
        VolumeOp::Read { offset, length } => (
            *offset,
            u64::from(*length),
            VolumeReply::Read(vec![ZEROES[..*length as usize].into()]),
        ),
        VolumeOp::Write { offset, data } => (*offset, data.len() as u64, VolumeReply::Done),
        VolumeOp::CompareAndWrite(it) => (it.offset, it.data.len() as u64, VolumeReply::Mismatch),
        VolumeOp::Discard { offset, length } | VolumeOp::WriteZeroes { offset, length, .. } => {
            (*offset, *length, VolumeReply::Done)
        }
        _ => return VolumeReply::Done,
    };
    assert!(
        offset.saturating_add(length) <= VOLUME_BYTES,
        "{length} bytes at {offset} exceed the volume"
    );
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    fn play(script: fn(&mut Conversation), has_digests: bool) -> Server {
        let mut conversation = Conversation {
            has_digests,
            ..Conversation::default()
        };
        script(&mut conversation);
        converse(&conversation.input(conversation.segments.len()))
    }

    #[test]
    fn unmutated_nvme_inputs_authenticate_and_submit_volume_operations() {
        for has_digests in [false, true] {
            let submitted = play(Conversation::transfer, has_digests).submitted;
            assert!(matches!(
                submitted[..2],
                [VolumeOp::Write { .. }, VolumeOp::CompareAndWrite(_)]
            ));
            assert!(
                submitted
                    .iter()
                    .any(|op| matches!(op, VolumeOp::Read { offset: 4096, .. }))
            );
            assert!(
                play(|it| it.administer(SUBSYSTEM), has_digests)
                    .controller
                    .unwrap()
                    .is_optimized()
            );
            assert!(play(Conversation::flood, has_digests).controller.unwrap().held_bytes() >= CONTROLLER_BYTES_MAX);
        }
    }
}
