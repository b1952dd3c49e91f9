//! The target's core against a host that builds its PDUs by hand. All connections use both digests.

use std::time::Duration;

use cairn_client::frontend::{Challenge, PathNotice};
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_proto::identity::DiskIdentity;
use cairn_proto::time::Time;
use cairn_trust::chap::ChapSecret;

use super::command::{Fields, Status, admin, fabrics, nvm};
use super::limits::{CONTROLLER_BYTES_MAX, DISCARD_STEP_BYTES_MAX, FUSED_TIMEOUT, QUEUE_DEPTH_MAX, TRANSFER_BYTES_MAX};
use super::*;

const SECTORS: u64 = 1 << 20;

/// Completes the common header in `header`, and appends `data` and the digests.
fn frame(kind: u8, mut header: Vec<u8>, data: &[u8]) -> Vec<u8> {
    let with_digest = |bytes: &[u8]| [bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat();
    let length = header.len() as u8;
    let (start, data) = match data {
        [] => ([kind, 1, length, 0], Vec::new()),
        _ => ([kind, 3, length, length + 4], with_digest(data)),
    };
    header.put(0, start);
    header.put(4, (u32::from(length) + 4 + data.len() as u32).to_le_bytes());
    [with_digest(&header), data].concat()
}

/// Builds a command for namespace 1. `dwords` are ORed into the entry by their index.
fn command(opcode: u8, dwords: &[(usize, u32)], data: &[u8]) -> Vec<u8> {
    let mut entry = [0; 16];
    entry[0] = u32::from(opcode);
    entry[1] = u32::from(opcode != 0x7f);
    entry[8] = data.len() as u32;
    entry[9] = if data.is_empty() { 0x5a << 24 } else { 1 << 24 };
    dwords.iter().for_each(|(index, value)| entry[*index] |= value);
    let header = [0, 0].into_iter().chain(entry).flat_map(u32::to_le_bytes);
    frame(4, header.collect(), data)
}

/// Builds an I/O command whose data is not in its PDU.
fn transfer_command(opcode: u8, sector: u32, sectors: u32) -> Vec<u8> {
    command(opcode, &[(8, 512 * sectors), (10, sector), (12, sectors - 1)], &[])
}

fn host_data(tag: u16, offset: u32, data: &[u8]) -> Vec<u8> {
    let mut header = vec![0; 24];
    header.put(10, tag.to_le_bytes());
    header.put(12, offset.to_le_bytes());
    header.put(16, (data.len() as u32).to_le_bytes());
    frame(6, header, data)
}

fn fused_pair(sector: u32, sectors: usize) -> [Vec<u8>; 2] {
    [(nvm::COMPARE, 1), (nvm::WRITE, 2)].map(|(opcode, half)| {
        command(
            opcode,
            &[(0, half << 8), (10, sector), (12, sectors as u32 - 1)],
            &vec![half as u8; 512 * sectors],
        )
    })
}

/// Moves a prefix of `bytes` into the queue, and returns its length.
fn feed(queue: &mut Queue, mut bytes: &[u8]) -> usize {
    let Some((first, second)) = queue.read_target() else {
        return 0;
    };
    let count = [first, second]
        .map(|it| std::io::Read::read(&mut bytes, it).unwrap())
        .iter()
        .sum();
    queue.received(count);
    count
}

fn take_pdus(queue: &mut Queue) -> Vec<Vec<u8>> {
    let mut bytes = std::mem::take(queue.outbox()).front(usize::MAX).concat();
    std::iter::from_fn(|| (!bytes.is_empty()).then(|| bytes.drain(..bytes.u32_at(4) as usize).collect())).collect()
}

fn take_statuses(queue: &mut Queue) -> Vec<Status> {
    take_pdus(queue)
        .iter()
        .filter(|pdu| pdu[0] == 5)
        .map(|pdu| Status(pdu.u16_at(22) >> 1))
        .collect()
}

fn connect(queue: u32, secret: Option<ChapSecret>) -> Handshake {
    let mut initialize = [0; 128];
    initialize.put(0, [0, 0, 128, 0, 128, 0, 0, 0, 0, 0, 0, 3]);
    let mut data = [0; 1024];
    data.put(16, [0xff; 2]);
    data.put(256, "nqn.subsystem");
    data.put(512, "nqn.host");
    let mut handshake = Handshake::default();
    let connect = command(0x7f, &[(1, 1), (10, queue << 16), (11, 127), (12, 5000)], &data);
    feed(handshake.queue(), &[&initialize, &connect[..]].concat());
    assert!(matches!(handshake.poll(), Ok(Some(HandshakeEvent::Connect(_)))));
    handshake.accept(1, secret, [7; 64]);
    assert_eq!(take_statuses(handshake.queue()), [Status::SUCCESS]);
    handshake
}

/// An enabled controller with I/O queue 1, and the events that it has emitted.
struct Bench {
    controller: Controller,
    submitted: Vec<(RequestToken, VolumeOp)>,
    responded: Vec<Challenge>,
}

impl Bench {
    fn new() -> Bench {
        let (queue, request) = connect(0, None).finish();
        let subsystem = Subsystem::Volume {
            id: DiskIdentity::derive(b"disk"),
            size_bytes: 512 * SECTORS,
        };
        let mut bench = Bench {
            controller: Controller::new(Time::ZERO, queue, &request, subsystem),
            submitted: Vec::new(),
            responded: Vec::new(),
        };
        assert_eq!(
            bench.run(0, &command(0x7f, &[(11, 0x14), (12, 1)], &[])),
            [Status::SUCCESS]
        );
        assert!(bench.controller.add_queue(connect(1, None).finish().0));
        bench
    }

    fn queue(&mut self, id: u16) -> &mut Queue {
        self.controller.queue(id).unwrap()
    }

    /// Sends `bytes` as far as the target reads them, and returns the number that is left.
    fn send(&mut self, queue: u16, mut bytes: &[u8]) -> Result<usize, Termination> {
        loop {
            while let Some(event) = self.controller.poll(Time::ZERO, true)? {
                match event {
                    ControllerEvent::Submit(token, op) => self.submitted.push((token, op)),
                    ControllerEvent::Responded(challenge) => self.responded.push(challenge),
                    ControllerEvent::Reserved | ControllerEvent::Disabled => {}
                }
            }
            match feed(self.queue(queue), bytes) {
                0 => return Ok(bytes.len()),
                count => bytes = &bytes[count..],
            }
        }
    }

    fn run(&mut self, queue: u16, bytes: &[u8]) -> Vec<Status> {
        assert_eq!(self.send(queue, bytes), Ok(0));
        take_statuses(self.queue(queue))
    }

    fn complete(&mut self, result: Result<VolumeReply, VolumeError>) -> Vec<Status> {
        self.controller.complete(self.submitted.remove(0).0, result);
        self.run(1, &[])
    }
}

#[test]
fn writes_arrive_intact_across_any_stream_split() {
    let content = Vec::from_iter((0..16_384).map(|index| (index % 251) as u8));
    let stream = [
        transfer_command(nvm::WRITE, 8, 32),
        host_data(0, 0, &content[..1000]),
        command(nvm::WRITE, &[(10, 1)], &content[..512]),
        host_data(0, 1000, &content[1000..]),
    ];
    for step in [1, 7, 100, 4099, usize::MAX] {
        let mut bench = Bench::new();
        for piece in stream.concat().chunks(step) {
            assert_eq!(bench.run(1, piece), []);
        }
        let [
            (
                _,
                VolumeOp::Write {
                    offset: 512,
                    data: small,
                },
            ),
            (
                _,
                VolumeOp::Write {
                    offset: 4096,
                    data: large,
                },
            ),
        ] = &bench.submitted[..]
        else {
            panic!("{step}: {:?}", bench.submitted);
        };
        assert!(*small == content[..512] && *large == content, "{step}");
    }
}

#[test]
fn a_bad_pdu_gets_a_termination_request_and_writes_nothing() {
    let flipped = |at: usize| {
        let mut pdu = command(nvm::WRITE, &[], &[1; 512]);
        pdu[at] ^= 0x10;
        pdu
    };
    let cases = [
        (flipped(0), Termination::Field(0)),
        (flipped(2), Termination::Field(2)),
        (flipped(3), Termination::Field(3)),
        (flipped(7), Termination::DataLimit),
        (flipped(48), Termination::HeaderDigest),
        (flipped(100), Termination::DataDigest),
        (host_data(1, 0, &[1; 512]), Termination::Field(10)),
        (host_data(0, 4, &[1; 508]), Termination::DataRange),
        (host_data(0, 0, &[1; 516]), Termination::DataRange),
        (
            transfer_command(nvm::WRITE, 0, 1).repeat(QUEUE_DEPTH_MAX.into()),
            Termination::Sequence,
        ),
    ];
    for (pdu, expected) in cases {
        let mut bench = Bench::new();
        bench.run(1, &transfer_command(nvm::WRITE, 0, 1));
        assert_eq!(bench.send(1, &pdu), Err(expected));
        assert_eq!(take_pdus(bench.queue(1)).pop().unwrap()[0], 3);
        assert!(bench.submitted.is_empty() && bench.queue(1).read_target().is_none());
    }
}

#[test]
fn a_bad_command_gets_its_status_and_has_no_effect() {
    let ranges = [8 << 32, 0, 8 << 32, SECTORS].map(u64::to_le_bytes).concat();
    let cases = [
        (command(0x55, &[], &[]), Status::INVALID_OPCODE),
        (command(nvm::FLUSH, &[(1, 2)], &[]), Status::INVALID_NAMESPACE),
        (transfer_command(nvm::READ, SECTORS as u32 - 1, 2), Status::OUT_OF_RANGE),
        (
            command(nvm::WRITE_ZEROES, &[(10, u32::MAX), (11, u32::MAX)], &[]),
            Status::OUT_OF_RANGE,
        ),
        (transfer_command(nvm::READ, 0, 2049), Status::INVALID_FIELD),
        (command(nvm::WRITE, &[(12, 1)], &[1; 512]), Status::SGL_LENGTH),
        (command(nvm::WRITE, &[(6, 4)], &[1; 512]), Status::SGL_OFFSET),
        (
            command(nvm::DATASET_MANAGEMENT, &[(10, 1), (11, 4)], &ranges),
            Status::OUT_OF_RANGE,
        ),
    ];
    let mut bench = Bench::new();
    for (pdu, expected) in cases {
        assert_eq!(bench.run(1, &pdu), [expected]);
        assert!(bench.submitted.is_empty() && bench.controller.held_bytes() == 0);
    }
}

#[test]
fn a_fused_pair_is_one_operation_with_two_completions() {
    let cases = [
        (Ok(VolumeReply::Done), [Status::SUCCESS; 2]),
        (
            Ok(VolumeReply::Mismatch),
            [Status::COMPARE_FAILED, Status::FUSED_FAILED],
        ),
        (Err(VolumeError::Fenced), [Status::ANA_TRANSITION; 2]),
    ];
    let mut bench = Bench::new();
    for (result, expected) in cases {
        bench.run(1, &fused_pair(7, 1).concat());
        let [(_, VolumeOp::CompareAndWrite(request))] = &bench.submitted[..] else {
            panic!("{:?}", bench.submitted)
        };
        assert_eq!((request.offset, request.expected[0], request.data[0]), (3584, 1, 2));
        assert_eq!(bench.complete(result), expected);
    }
}

#[test]
fn a_broken_fused_pair_writes_nothing() {
    let mut bench = Bench::new();
    let [compare, write] = fused_pair(0, 1);
    assert_eq!(bench.run(1, &write), [Status::FUSED_MISSING]);
    assert_eq!(bench.run(1, &compare.repeat(2)), [Status::FUSED_MISSING]);
    assert_eq!(
        bench.run(1, &fused_pair(1, 1)[1]),
        [Status::INVALID_FIELD, Status::FUSED_FAILED]
    );
    assert_eq!(
        bench.run(1, &fused_pair(7, 2).concat()),
        [Status::ATOMIC_UNIT_EXCEEDED, Status::FUSED_FAILED]
    );
    bench.run(1, &compare);
    bench.controller.tick(Time::ZERO + FUSED_TIMEOUT);
    assert_eq!(bench.run(1, &write), [Status::FUSED_MISSING; 2]);
    assert!(bench.submitted.is_empty());
}

#[test]
fn next_async_event_request_confirms_a_challenge_unless_io_queues_have_ended() {
    let mut bench = Bench::new();
    let request = command(admin::ASYNC_EVENT, &[], &[]);
    bench.controller.notify(PathNotice::Challenge(Challenge(1)));
    assert_eq!(bench.run(0, &request), [Status::SUCCESS]);
    assert_eq!(bench.responded, []);
    bench.controller.notify(PathNotice::Challenge(Challenge(2)));
    assert_eq!(bench.run(0, &request), [Status::SUCCESS]);
    bench.controller.end_io(Time::ZERO);
    assert_eq!(bench.run(0, &request.repeat(2)), [Status::ASYNC_EVENT_LIMIT]);
    assert_eq!(bench.responded, [Challenge(1)]);
}

#[test]
fn a_host_that_does_not_read_occupies_bounded_memory() {
    let mut bench = Bench::new();
    let left = bench
        .send(1, &transfer_command(nvm::READ, 0, 2048).repeat(2000))
        .unwrap();
    let data = bytes::Bytes::from(vec![0; TRANSFER_BYTES_MAX]);
    while let Some((token, _)) = bench.submitted.pop() {
        bench
            .controller
            .complete(token, Ok(VolumeReply::Read(vec![data.clone()])));
        bench.send(1, &[]).unwrap();
    }
    assert_eq!(bench.run(0, &command(admin::KEEP_ALIVE, &[], &[])), [Status::SUCCESS]);
    let identify = command(admin::IDENTIFY, &[(8, 4096)], &[]);
    assert!(left > 0 && bench.send(0, &identify.repeat(2000)).unwrap() > 0);
    assert!(bench.controller.held_bytes() < CONTROLLER_BYTES_MAX + TRANSFER_BYTES_MAX as u64);
}

/// Builds a deallocation of `ranges`, each given by its first sector and its number of sectors.
fn deallocation(ranges: &[(u64, u64)]) -> Vec<u8> {
    let fields = ranges.iter().flat_map(|(first, count)| [count << 32, *first]);
    let data = Vec::from_iter(fields.flat_map(u64::to_le_bytes));
    let dwords = [(10, ranges.len() as u32 - 1), (11, 4)];
    command(nvm::DATASET_MANAGEMENT, &dwords, &data)
}

#[test]
fn a_deallocation_runs_in_bounded_steps_and_skips_empty_ranges() {
    let step = DISCARD_STEP_BYTES_MAX;
    let mut bench = Bench::new();
    let mut statuses = bench.run(1, &deallocation(&[(5, 0), (1, step / 512), (0, 0), (8, 8), (9, 0)]));
    let mut steps = Vec::new();
    while let [(_, VolumeOp::Discard { offset, length })] = bench.submitted[..] {
        steps.push((offset, length));
        statuses.extend(bench.complete(Ok(VolumeReply::Done)));
    }
    assert_eq!(steps, [(512, step - 512), (step, 512), (4096, 4096)]);
    assert_eq!(statuses, [Status::SUCCESS]);
}

#[test]
fn pause_does_not_wait_for_late_write_data_or_remaining_deallocate_ranges() {
    let mut bench = Bench::new();
    bench.run(1, &transfer_command(nvm::WRITE, 0, 1));
    bench.run(1, &deallocation(&[(0, 8), (16, 8)]));
    bench.controller.set_paused(true);
    bench.run(1, &host_data(0, 0, &[1; 512]));
    assert!(bench.controller.is_executing());
    assert_eq!(bench.complete(Ok(VolumeReply::Done)), []);
    assert!(!bench.controller.is_executing() && bench.submitted.is_empty());
    bench.controller.set_paused(false);
    bench.run(1, &[]);
    assert_eq!(bench.submitted.len(), 2);
}

#[test]
fn optimized_controller_becomes_active_only_after_the_host_confirms_a_challenge() {
    let mut bench = Bench::new();
    bench.controller.notify(PathNotice::Preferred(true));
    assert!(!bench.controller.is_active());
    bench.controller.notify(PathNotice::Challenge(Challenge(1)));
    bench.run(0, &command(admin::ASYNC_EVENT, &[], &[]).repeat(2));
    assert!(bench.controller.is_active());
    bench.controller.notify(PathNotice::Preferred(false));
    bench.controller.notify(PathNotice::Preferred(true));
    assert!(!bench.controller.is_active());
}

#[test]
fn unresponsive_host_times_out() {
    let mut bench = Bench::new();
    assert!(bench.controller.tick(Time::ZERO + Duration::from_secs(6)));
    assert!(!bench.controller.tick(Time::ZERO + Duration::from_secs(8)));
}

#[test]
fn a_host_can_neither_skip_authentication_nor_retry_it() {
    let send = |message: &[u8]| {
        command(
            0x7f,
            &[(1, fabrics::AUTHENTICATION_SEND.into()), (11, message.len() as u32)],
            message,
        )
    };
    let receive = command(
        0x7f,
        &[(1, fabrics::AUTHENTICATION_RECEIVE.into()), (8, 128), (11, 128)],
        &[],
    );
    let secret = ChapSecret::generate();
    let reply = |secret: &ChapSecret| {
        let signed = [&[7; 32][..], b"\x01\0\0\0\0\0\0HostHostnqn.host\0nqn.subsystem"].concat();
        let proof = ring::hmac::sign(&secret.key(ring::hmac::HMAC_SHA256, "nqn.host"), &signed);
        send(&[&[1, 2, 0, 0, 0, 0, 32][..], &[0; 9], proof.as_ref(), &[0; 32]].concat())
    };
    let mut negotiation = [0; 72];
    negotiation.put(7, [1, 1, 0, 1, 1, 1]);
    let start = [send(&negotiation), receive.clone()].concat();
    let right = reply(&secret);
    let wrong = reply(&ChapSecret::generate());
    let cases: [(&[&[u8]], bool); 6] = [
        (&[&start, &right, &receive], true),
        (&[&start, &wrong, &receive, &start, &right, &receive], false),
        (&[&start, &wrong, &right, &receive], false),
        (&[&start, &receive], false),
        (&[&right, &receive], false),
        (&[&transfer_command(nvm::READ, 0, 1), &start, &right, &receive], false),
    ];
    for (index, (input, succeeds)) in cases.into_iter().enumerate() {
        let mut handshake = connect(1, Some(secret.clone()));
        feed(handshake.queue(), &input.concat());
        assert_eq!(
            handshake.poll().unwrap().unwrap() == HandshakeEvent::Established,
            succeeds,
            "{index}"
        );
    }
}
