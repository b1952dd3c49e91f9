//! Writes that wait for space.

use std::time::Duration;

use cairn_proto::replication::Room;

use super::*;
use crate::volume::limits::SPACE_DOUBT_MAX;

const START: u64 = CHUNK_BYTES - 4096;

/// Write 1 has two pieces. The first has succeeded, and the second was refused. There is one permit.
fn parked() -> Bench {
    let mut bench = Bench::new(VolumeLimits {
        ops_max: 1,
        ..VolumeLimits::DEFAULT
    });
    bench.submit(
        1,
        VolumeOp::Write {
            offset: START,
            data: vec![7; 8192].into(),
        },
    );
    bench.end_some(1);
    bench.blocks.fail = Some(OpError::NoSpace);
    bench.run(&[]);
    assert!(bench.replies.is_empty() && bench.layer.lacks_space() && bench.layer.waits_since().is_some());
    bench
}

fn retry(bench: &mut Bench, after: Duration, patience: Patience, room: Room) -> Option<Result<(), VolumeError>> {
    bench
        .layer
        .retry_parked(Time::ZERO + after, |_| patience.clone(), |_, _| room);
    bench.poll();
    bench.run(&[]);
    let reply = bench.replies.remove(&OpId(1));
    assert_eq!(
        (bench.layer.is_idle(), bench.layer.permit_bytes()),
        (reply.is_some(), 0)
    );
    reply.map(|reply| reply.map(drop))
}

#[test]
fn discard_overtakes_parked_write_and_only_the_remainder_is_retried() {
    let mut bench = parked();
    bench.blocks.fail = None;
    bench.submit(
        2,
        VolumeOp::Discard {
            offset: START,
            length: 8192,
        },
    );
    bench.run(&[]);
    assert!(bench.replies[&OpId(2)].is_ok());
    assert_eq!(
        retry(&mut bench, Duration::ZERO, Patience::Unlimited, Room::Unknown),
        Some(Ok(()))
    );
    assert!(bench.read(START, 8192) == [[0; 4096], [7; 4096]].concat());
}

#[test]
fn piece_still_reading_when_write_is_refused_is_retried_too() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    bench.submit(
        1,
        VolumeOp::Write {
            offset: START,
            data: vec![7; 4608].into(),
        },
    );
    bench.blocks.fail = Some(OpError::NoSpace);
    bench.end_some(1);
    bench.blocks.fail = None;
    bench.run(&[]);
    assert_eq!(
        retry(&mut bench, Duration::ZERO, Patience::Unlimited, Room::Unknown),
        Some(Ok(()))
    );
    assert!(bench.read(START, 4608) == [7; 4608]);
}

const YEAR: Duration = Duration::from_secs(365 * 86_400);
const REFUSED: Option<Result<(), VolumeError>> = Some(Err(VolumeError::NoSpace));

#[test]
fn unlimited_wait_for_space_ends_only_on_policy_change_abandonment_or_close() {
    let mut bench = parked();
    assert_eq!(retry(&mut bench, YEAR, Patience::Unlimited, Room::Exhausted), None);
    assert_eq!(
        retry(&mut bench, YEAR, Patience::WhileRoomExpected, Room::Exhausted),
        REFUSED
    );
    let fenced = Some(Err(VolumeError::Fenced));
    let abandoned = Patience::Abandoned(VolumeError::Fenced);
    assert_eq!(retry(&mut parked(), YEAR, abandoned, Room::Expected), fenced);
    let mut bench = parked();
    bench.layer.close(&VolumeError::Fenced);
    assert_eq!(retry(&mut bench, YEAR, Patience::Unlimited, Room::Expected), fenced);
}

#[test]
fn write_waits_while_free_space_is_expected_and_times_out_if_that_is_unknown() {
    let mut bench = parked();
    let mut attempt = |after, room| retry(&mut bench, after, Patience::WhileRoomExpected, room);
    assert_eq!(attempt(SPACE_DOUBT_MAX / 2, Room::Unknown), None);
    assert_eq!(attempt(YEAR, Room::Expected), None);
    assert_eq!(attempt(YEAR + SPACE_DOUBT_MAX / 2, Room::Unknown), None);
    assert_eq!(attempt(YEAR + SPACE_DOUBT_MAX, Room::Unknown), REFUSED);
}

#[test]
fn waiting_write_is_retried_once_more_when_no_free_space_is_expected() {
    let mut bench = parked();
    bench.blocks.fail = None;
    assert_eq!(
        retry(&mut bench, YEAR, Patience::WhileRoomExpected, Room::Exhausted),
        Some(Ok(()))
    );
}

#[test]
fn a_waiting_write_is_listed_as_it_was_submitted_and_can_be_withdrawn() {
    let mut bench = parked();
    let listed = bench.layer.waiting_writes();
    assert!(matches!(&listed[..], [(OpId(1), VolumeOp::Write { offset: START, data })] if data[..] == [7; 8192]));
    bench.layer.withdraw_parked(|op| op == OpId(1));
    assert_eq!(
        retry(&mut bench, YEAR, Patience::Unlimited, Room::Unknown),
        Some(Err(VolumeError::Shutdown))
    );
}
