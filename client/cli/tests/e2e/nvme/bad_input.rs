//! Malformed PDUs and fused pairs write nothing, and cost at most their own controller.

use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::nvme::{Command, Error, Pdu, Queue, Status, pdu};

use super::{AT, BLOCK, Rig, eventually};
use crate::support::noise;

/// The size of a write whose data the target has to request.
const LARGE: usize = 4 * BLOCK;

/// Returns malformed bytes for an I/O queue with digests.
type Violation = fn(&mut Queue) -> Vec<u8>;

const VIOLATIONS: &[(&str, Violation)] = &[
    ("an unknown type", |_| Pdu::new(0x42, &[0; 16], &[]).encode(true)),
    ("a type of the controller", |_| {
        Pdu::new(pdu::RESPONSE, &[0; 16], &[]).encode(true)
    }),
    ("a second ICReq", |_| Pdu::ic_request(true).encode(false)),
    ("a short header", |_| {
        Pdu::new(pdu::COMMAND, &[0; 32], &[0; 64]).encode(true)
    }),
    ("an oversized capsule", |_| {
        Pdu::new(pdu::COMMAND, &write().header, &[9; LARGE]).encode(true)
    }),
    ("no digests", |_| write().encode(false)),
    ("a wrong data offset", |_| damaged(3)),
    ("a length of gigabytes", |_| damaged(7)),
    ("a wrong header digest", |_| damaged(72)),
    ("a wrong data digest", |_| damaged(1000)),
    ("unsolicited data", |_| {
        Pdu::h2c_data(&Pdu::new(pdu::R2T, &[0; 16], &[]), 0, &[9; BLOCK], true).encode(true)
    }),
    ("data at a wrong offset", |queue| {
        Pdu::h2c_data(&r2t(queue), BLOCK, &[9; LARGE - BLOCK], true).encode(true)
    }),
    ("too much data", |queue| {
        Pdu::h2c_data(&r2t(queue), 0, &[9; LARGE + BLOCK], true).encode(true)
    }),
    ("noise", |_| noise(1, BLOCK)),
];

fn write() -> Pdu {
    Command::write(AT, &[9; BLOCK]).capsule(77)
}

fn damaged(position: usize) -> Vec<u8> {
    let mut bytes = write().encode(true);
    bytes[position] ^= 0x40;
    bytes
}

fn r2t(queue: &mut Queue) -> Pdu {
    queue.submit(Command::write(AT, &[9; LARGE])).unwrap();
    let r2t = queue.receive_pdu(COMMAND_TIMEOUT).unwrap();
    assert_eq!(r2t.kind, pdu::R2T);
    r2t
}

#[track_caller]
fn assert_terminates(queue: &mut Queue, name: &str, bytes: &[u8]) {
    queue.send_bytes(bytes).unwrap();
    let received = queue.receive_pdu(COMMAND_TIMEOUT);
    assert!(
        matches!(received, Err(Error::Terminated(1..=6))),
        "{name}: {received:?}"
    );
    assert_eq!(
        queue.receive_pdu(COMMAND_TIMEOUT).err(),
        Some(Error::Disconnected),
        "{name}"
    );
}

pub(super) fn a_malformed_pdu_ends_only_its_connection(rig: &Rig) {
    let mut options = rig.create_for_host("attacked", "--shared");
    options.has_digests = true;
    let mut other = rig.allow("attacked", "b", "");
    other.has_digests = true;
    let mut bystander = rig.connect(&other, 1).unwrap();
    bystander.io.pdu_data_bytes_max = BLOCK;
    bystander.io.execute(Command::write(AT, &[1; LARGE])).unwrap();
    for (name, violation) in VIOLATIONS {
        let mut attacker = rig.connect(&options, 1).unwrap();
        attacker.io.execute(Command::read(AT, BLOCK)).unwrap();
        let bytes = violation(&mut attacker.io);
        // Otherwise the end of the admin queue may close the I/O queue before the termination request arrives.
        attacker.fall_silent();
        assert_terminates(&mut attacker.io, name, &bytes);
        assert!(
            bystander.io.execute(Command::read(AT, LARGE)).unwrap().data == [1; LARGE],
            "{name}"
        );
    }
    for (name, bytes) in [
        ("HTTP", b"GET / HTTP/1.0\r\n\r\n".to_vec()),
        ("no ICReq", write().encode(false)),
    ] {
        assert_terminates(&mut Queue::open(options.source, rig.address(1)).unwrap(), name, &bytes);
    }
    eventually(|| rig.metric(1, "cairn_export_nvme_terminations_total") >= VIOLATIONS.len() as f64);

    // A write that never gets its data blocks nobody. The end of any queue ends the controller (rule NV3).
    let mut stalled = rig.connect(&options, 1).unwrap();
    r2t(&mut stalled.io);
    bystander.io.execute(Command::write(AT, &[2; LARGE])).unwrap();
    let (mut second, _) = options.connect_queue(rig.address(1), stalled.id, 2).unwrap();
    second.execute(Command::flush()).unwrap();
    drop(second);
    eventually(|| stalled.is_closed());
    assert!(bystander.io.execute(Command::read(AT, LARGE)).unwrap().data == [2; LARGE]);
}

pub(super) fn a_bad_fused_pair_writes_nothing(rig: &Rig) {
    let mut controller = rig.connect(&rig.create_for_host("fused", ""), 1).unwrap();
    let pair = |offset, bytes| Command::compare_and_write(offset, &vec![0; bytes], &vec![9; bytes]);
    let [compare, write] = pair(AT, BLOCK);
    let [_, write_elsewhere] = pair(AT + BLOCK as u64, BLOCK);
    let mut run = |commands: &[Command]| {
        let responses = controller.io.execute_all(commands).unwrap();
        assert!(controller.io.execute(Command::read(AT, LARGE)).unwrap().data == [0; LARGE]);
        Vec::from_iter(responses.iter().map(|it| it.status.code()))
    };
    assert_eq!(run(std::slice::from_ref(&write)), [Status::FUSED_MISSING]);
    let parted = run(&[compare.clone(), Command::flush(), write]);
    assert_eq!(parted, [Status::FUSED_MISSING, Status::SUCCESS, Status::FUSED_MISSING]);
    let mismatch = run(&Command::compare_and_write(AT, &[1; BLOCK], &[9; BLOCK]));
    assert_eq!(mismatch, [Status::MISMATCH, Status::FUSED_FAILED]);
    for commands in [
        [compare, write_elsewhere],
        pair(AT + 512, BLOCK),
        pair(AT, 2 * BLOCK),
        pair(AT, LARGE),
    ] {
        let statuses = run(&commands);
        assert!(!statuses.contains(&Status::SUCCESS), "{statuses:?}");
    }
}
