//! Writes that wait for space.

use std::time::Duration;

use super::*;
use crate::volume::limits::SPACE_WAIT_MAX;

const START: u64 = CHUNK_BYTES - 4096;

/// Write 1 has two pieces. The first has succeeded, and the second was refused. There is one permit.
fn parked() -> Bench {
    let mut bench = Bench::new(VolumeLimits {
        ops_max: 1,
        ..VolumeLimits::DEFAULT
    });
    bench.layer.wait_when_full(true);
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

fn retry(bench: &mut Bench, after: Duration, is_abandoned: bool) -> Option<Result<(), VolumeError>> {
    bench.layer.retry_parked(Time::ZERO + after, |_| is_abandoned);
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
fn a_discard_passes_a_parked_write_of_which_only_the_rest_is_written_later() {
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
    assert_eq!(retry(&mut bench, Duration::ZERO, false), Some(Ok(())));
    assert!(bench.read(START, 8192) == [[0; 4096], [7; 4096]].concat());
}

#[test]
fn a_piece_that_was_still_reading_at_the_refusal_is_written_later_too() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    bench.layer.wait_when_full(true);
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
    assert_eq!(retry(&mut bench, Duration::ZERO, false), Some(Ok(())));
    assert!(bench.read(START, 4608) == [7; 4608]);
}

#[test]
fn a_wait_ends_with_its_time_its_setting_its_guest_or_its_attachment() {
    let refused = Some(Err(VolumeError::NoSpace));
    let mut bench = parked();
    assert_eq!(retry(&mut bench, Duration::ZERO, false), None);
    assert_eq!(retry(&mut bench, SPACE_WAIT_MAX - Duration::from_secs(1), false), None);
    assert_eq!(retry(&mut bench, SPACE_WAIT_MAX, false), refused);
    let mut bench = parked();
    bench.layer.wait_when_full(false);
    assert_eq!(retry(&mut bench, Duration::ZERO, false), refused);
    assert_eq!(retry(&mut parked(), Duration::ZERO, true), refused);
    let mut bench = parked();
    bench.layer.close(&VolumeError::Fenced);
    assert_eq!(retry(&mut bench, Duration::ZERO, false), Some(Err(VolumeError::Fenced)));
}
