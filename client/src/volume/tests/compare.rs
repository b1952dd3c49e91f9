//! Compare and write (rule NV7).

use cairn_proto::replication::Room;

use super::*;
use crate::volume::api::Comparison;

fn swap(offset: u64, length: usize, old: u8, new: u8) -> VolumeOp {
    VolumeOp::CompareAndWrite(Box::new(Comparison {
        offset,
        expected: vec![old; length].into(),
        data: vec![new; length].into(),
    }))
}

fn has_won(bench: &mut Bench, op: u64) -> bool {
    match bench.replies.remove(&OpId(op)) {
        Some(Ok(VolumeReply::Done)) => true,
        Some(Ok(VolumeReply::Mismatch)) => false,
        other => panic!("operation {op} has ended as {other:?}"),
    }
}

#[test]
fn only_the_first_of_two_concurrent_compare_and_writes_succeeds() {
    for (offset, length) in [(512, 512), (4096, 4096)] {
        let mut bench = Bench::new(VolumeLimits::DEFAULT);
        bench.submit(1, swap(offset, length, 0, 1));
        bench.submit(2, swap(offset, length, 0, 2));
        bench.run(&[]);
        assert!(has_won(&mut bench, 1) && !has_won(&mut bench, 2));
        assert_eq!(
            bench.read(offset - 1, length as u32 + 2),
            [vec![0], vec![1; length], vec![0]].concat()
        );
    }
}

#[test]
fn compare_and_write_must_lie_within_one_block() {
    for request in [swap(3584, 1024, 0, 1), swap(0, 0, 0, 1), swap(SIZE, 512, 0, 1)] {
        let mut bench = Bench::new(VolumeLimits::DEFAULT);
        bench.submit(1, request);
        assert!(matches!(bench.replies[&OpId(1)], Err(VolumeError::Invalid(_))));
    }
}

#[test]
fn compare_and_write_retried_after_reattach_recognizes_its_own_write() {
    for (found, wins) in [(0, true), (1, true), (2, false)] {
        let mut bench = Bench::new(VolumeLimits::DEFAULT);
        bench.submit(1, swap(0, 512, 0, 1));
        bench.end_some(1);
        assert!(matches!(bench.blocks.started.pop(), Some((_, Operation::Write { .. }))));
        bench.blocks.held.insert(0, Some(vec![found; BLOCK_BYTES].into()));
        bench.layer.repeat();
        bench.poll();
        bench.run(&[]);
        assert_eq!(has_won(&mut bench, 1), wins, "{found}");
    }
}

#[test]
fn compare_and_write_waiting_for_space_fails_if_an_identical_one_overtakes_it() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    bench.submit(1, swap(0, 512, 0, 1));
    bench.end_some(1);
    bench.blocks.fail = Some(OpError::NoSpace);
    bench.run(&[]);
    bench.blocks.fail = None;
    bench.submit(2, swap(0, 512, 0, 1));
    bench.run(&[]);
    bench
        .layer
        .retry_parked(Time::ZERO, |_| Patience::Unlimited, |_, _| Room::Expected);
    bench.poll();
    bench.run(&[]);
    assert!(has_won(&mut bench, 2) && !has_won(&mut bench, 1));
}
