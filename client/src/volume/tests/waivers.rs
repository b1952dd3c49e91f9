//! Jobs that drain the queue of a volume with rate limits (rule Q5).

use std::time::Duration;

use cairn_proto::qos::{Rate, Rates};
use cairn_proto::time::Time;

use super::*;
use crate::volume::api::Waiver;
use crate::volume::limits::OVERDRAFT_OPERATIONS_MAX;

fn at(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}

/// Returns a volume that is limited to 1 IOPS.
fn limited() -> Bench {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    let iops = Rate {
        per_second: 1,
        ..Rate::default()
    };
    let rates = Rates {
        iops,
        ..Rates::default()
    };
    bench.layer.limit(Time::ZERO, rates);
    bench
}

/// Submits the reads `ids` at `now`, and completes those that pass. Returns the number that remain queued.
fn submit_reads(bench: &mut Bench, now: Time, ids: std::ops::Range<u64>, waiver: Option<Waiver>) -> usize {
    bench.layer.set_time(now);
    for id in ids {
        bench.submit(id, VolumeOp::Read { offset: 0, length: 1 });
    }
    if let Some(waiver) = waiver {
        bench.layer.waive_limits(now, waiver);
    }
    bench.poll();
    bench.run(&[]);
    bench.layer.operations()
}

#[test]
fn rate_limit_waiver_releases_queued_operations_but_not_later_ones() {
    let bench = &mut limited();
    assert_eq!(submit_reads(bench, at(0), 0..48, None), 47);
    assert_eq!(submit_reads(bench, at(0), 48..48, Some(Waiver::Free)), 0);
    assert_eq!(submit_reads(bench, at(1000), 48..58, None), 9);
}

#[test]
fn operations_admitted_over_the_rate_limit_delay_later_ones() {
    let bench = &mut limited();
    assert_eq!(submit_reads(bench, at(0), 0..48, Some(Waiver::OnCredit)), 0);
    assert_eq!(submit_reads(bench, at(1000), 48..49, None), 1);
    assert!((at(47_000)..at(48_000)).contains(&bench.layer.throttled_until().unwrap()));
}

#[test]
fn repeated_disk_resets_exceed_the_rate_limit_only_by_a_bounded_amount() {
    let bench = &mut limited();
    for round in 0..100 {
        submit_reads(bench, at(round), round * 50..(round + 1) * 50, Some(Waiver::OnCredit));
    }
    let passed = bench.replies.len() as u64;
    assert!(passed.abs_diff(OVERDRAFT_OPERATIONS_MAX) <= 2, "{passed}");
}
