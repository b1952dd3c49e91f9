//! The window that loud volumes share beside a quiet one (rules EW1 to EW6).

use std::time::Duration;

use cairn_proto::qos::Share;

use super::*;
use crate::volume::api::Waiver;
use crate::volume::limits::{QUIET_HOLD, WINDOW_INTERVAL, WINDOW_STALL_TIMEOUT, WindowLimits};
use crate::volume::window::{RoundTrip, SharedWindow};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const START: Time = Time::from_nanos(1_000_000_000);

const fn trip(total_us: u64, at_node_us: u64, queued_us: u64) -> RoundTrip {
    RoundTrip {
        total: Duration::from_micros(total_us),
        at_node: Duration::from_micros(at_node_us),
        queued: Duration::from_micros(queued_us),
    }
}

const TIMELY: RoundTrip = trip(200, 100, 0);
const QUEUED: RoundTrip = trip(1200, 100, 1000);
const BOUND_BY_DEVICE: RoundTrip = trip(9100, 8000, 1000);

fn joined(shared: &SharedWindow, qos: Share) -> Bench {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    bench.layer.join_window(shared, qos);
    bench.layer.set_time(START);
    bench
}

/// Returns a volume whose neighbour has just received a response.
fn beside_quiet(qos: Share) -> Bench {
    let shared = SharedWindow::default();
    joined(&shared, Share::default()).layer.record_round_trip(TIMELY);
    joined(&shared, qos)
}

fn submit_reads(bench: &mut Bench, ids: std::ops::Range<u64>) {
    for id in ids {
        let offset = id % 100 * MIB as u64;
        let length = MIB as u32;
        bench.submit(id, VolumeOp::Read { offset, length });
    }
}

fn sizes_in_flight(bench: &Bench) -> Vec<usize> {
    let started = bench.blocks.started.iter();
    started.map(|(_, operation)| operation.range().bytes()).collect()
}

fn bytes_in_flight(bench: &Bench) -> usize {
    sizes_in_flight(bench).iter().sum()
}

/// A quiet volume, and loud ones that keep 8 reads of 1 MiB open.
struct Export {
    now: Time,
    shared: SharedWindow,
    quiet: Bench,
    loud: Vec<Bench>,
    next_op: u64,
}

impl Export {
    fn new(weights: &[u16]) -> Export {
        let shared = SharedWindow::default();
        let mut export = Export {
            now: START,
            quiet: joined(&shared, Share::default()),
            shared,
            loud: Vec::new(),
            next_op: 0,
        };
        weights.iter().for_each(|weight| export.add_loud(*weight));
        export
    }

    fn add_loud(&mut self, weight: u16) {
        self.loud.push(joined(&self.shared, Share { floor_iops: 0, weight }));
    }

    /// Runs `intervals` intervals, in each of which all requests in flight complete.
    fn run(&mut self, intervals: u32, quiet: Option<RoundTrip>, loud: RoundTrip) {
        for _ in 0..intervals {
            self.now += WINDOW_INTERVAL;
            self.quiet.layer.set_time(self.now);
            if let Some(trip) = quiet {
                self.quiet.layer.record_round_trip(trip);
            }
            for bench in &mut self.loud {
                bench.layer.set_time(self.now);
                for (token, _) in std::mem::take(&mut bench.blocks.started) {
                    bench.layer.record_round_trip(loud);
                    bench.layer.done(token, Ok(Outcome::Confirmed));
                }
                bench.poll();
                let missing = 8 - bench.layer.operations() as u64;
                submit_reads(bench, self.next_op..self.next_op + missing);
                self.next_op += missing;
            }
        }
    }
}

#[test]
fn heavy_volume_io_is_split_and_limited_only_while_a_light_volume_is_active() {
    let mut lone = joined(&SharedWindow::default(), Share::default());
    lone.layer.record_round_trip(QUEUED);
    submit_reads(&mut lone, 0..8);
    assert_eq!(sizes_in_flight(&lone), [MIB; 8]);
    assert_eq!(lone.layer.throttled_until(), None);

    let mut loud = beside_quiet(Share::default());
    submit_reads(&mut loud, 0..8);
    assert_eq!(sizes_in_flight(&loud), [64 * KIB; 4]);
    assert_eq!(loud.layer.take_window_waits(), 1);
    loud.run(&[]);
    assert_eq!(loud.replies.len(), 8);

    loud.layer.set_time(START + QUIET_HOLD);
    submit_reads(&mut loud, 8..16);
    assert_eq!(sizes_in_flight(&loud), [MIB; 8]);
}

#[test]
fn window_share_grows_until_light_volume_latency_rises_then_drops_to_minimum() {
    let mut export = Export::new(&[0]);
    export.run(40, Some(TIMELY), TIMELY);
    assert_eq!(bytes_in_flight(&export.loud[0]), 8 * MIB);
    export.run(20, Some(QUEUED), QUEUED);
    assert_eq!(sizes_in_flight(&export.loud[0]), [64 * KIB; 4]);
    export.run(60, None, QUEUED);
    assert_eq!(sizes_in_flight(&export.loud[0]), [MIB; 8], "the quiet volume has left");
}

#[test]
fn device_bound_volume_keeps_its_queue_depth() {
    let mut export = Export::new(&[0]);
    export.run(80, Some(QUEUED), BOUND_BY_DEVICE);
    assert_eq!(bytes_in_flight(&export.loud[0]), 8 * MIB);
}

#[test]
fn heavy_volumes_divide_window_by_weight_regardless_of_arrival() {
    let mut export = Export::new(&[100]);
    export.run(40, Some(TIMELY), TIMELY);
    export.add_loud(300);
    for _ in 0..500 {
        let is_full = export.loud.iter().map(bytes_in_flight).sum::<usize>() > MIB;
        export.run(1, Some(if is_full { QUEUED } else { TIMELY }), QUEUED);
    }
    let ratio = bytes_in_flight(&export.loud[1]) as f64 / bytes_in_flight(&export.loud[0]) as f64;
    assert!((2.0..=4.0).contains(&ratio), "{ratio}");
}

#[test]
fn stalled_requests_do_not_block_later_operations() {
    let mut bench = beside_quiet(Share::default());
    submit_reads(&mut bench, 0..2);
    bench.end_some(1);
    let first_check = bench.layer.throttled_until().unwrap();
    bench.layer.resume(first_check);
    bench.poll();
    assert!(bytes_in_flight(&bench) < MIB / 2, "the volume has made progress");

    assert_eq!(bench.layer.throttled_until(), Some(first_check + WINDOW_STALL_TIMEOUT));
    bench.layer.resume(first_check + WINDOW_STALL_TIMEOUT);
    bench.poll();
    assert_eq!(bytes_in_flight(&bench), 2 * MIB - 64 * KIB);

    let stalled = std::mem::take(&mut bench.blocks.started);
    bench
        .layer
        .set_time(first_check + WINDOW_STALL_TIMEOUT + WINDOW_INTERVAL);
    submit_reads(&mut bench, 2..3);
    assert!(
        (256 * KIB..MIB).contains(&bytes_in_flight(&bench)),
        "the window applies again"
    );
    bench.blocks.started.extend(stalled);
    bench.run(&[]);
    assert_eq!(bench.replies.len(), 3);
}

#[test]
fn io_within_the_guaranteed_iops_is_not_split_by_the_window() {
    // The credit of 20 ms is worth 100 small requests, and a MiB counts as 29.
    let mut bench = beside_quiet(Share {
        floor_iops: 5000,
        weight: 0,
    });
    submit_reads(&mut bench, 0..8);
    assert_eq!(sizes_in_flight(&bench), [MIB; 4]);
}

#[test]
fn only_a_waiver_that_guests_cannot_trigger_bypasses_the_window() {
    let mut bench = beside_quiet(Share::default());
    submit_reads(&mut bench, 0..8);
    assert!(!bench.layer.waive_limits(START, Waiver::OnCredit));
    assert!(bench.layer.waive_limits(START, Waiver::Free));
    bench.poll();
    assert_eq!(bytes_in_flight(&bench), 8 * MIB);
}

#[test]
fn reopened_volume_regains_its_full_window_share() {
    let mut bench = beside_quiet(Share::default());
    submit_reads(&mut bench, 0..8);
    bench.layer.close(&VolumeError::Fenced);
    bench.blocks.started.clear();
    assert_eq!(bench.layer.throttled_until(), None);
    bench.layer.reopen();
    submit_reads(&mut bench, 8..9);
    assert_eq!(sizes_in_flight(&bench), [64 * KIB; 4]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn split_and_delayed_operations_keep_order_and_contents(
        ops in prop::collection::vec((0usize..64, 1usize..64, any::<u8>()), 1..24),
        order in prop::collection::vec(0usize..16, 1..8),
    ) {
        let shared = SharedWindow::default();
        joined(&shared, Share::default()).layer.record_round_trip(TIMELY);
        let window = WindowLimits { loud_bytes: 0, bytes_min: 32 << 10, piece_bytes_min: 4 << 10 };
        let mut bench = Bench::new(VolumeLimits { window, ..VolumeLimits::DEFAULT });
        bench.layer.join_window(&shared, Share::default());
        bench.layer.set_time(START);
        let base = CHUNK_BYTES - 16 * 512;
        let mut model = vec![0u8; 128 * 512];
        for ((sector, sectors, fill), op) in ops.into_iter().zip(0..) {
            let offset = base + sector as u64 * 512;
            let length = sectors * 512;
            let is_discard = fill < 40;
            model[sector * 512..][..length].fill(if is_discard { 0 } else { fill });
            bench.submit(op, match is_discard {
                true => VolumeOp::Discard { offset, length: length as u64 },
                false => VolumeOp::Write { offset, data: Bytes::from(vec![fill; length]) },
            });
            if fill % 8 == 0 {
                bench.end_some(order[0]);
                bench.blocks.started.clear();
                bench.layer.repeat();
                bench.poll();
            }
        }
        bench.run(&order);
        prop_assert_eq!(bench.layer.operations(), 0);
        prop_assert_eq!(&bench.read(base + 37, 127 * 512)[..], &model[37..][..127 * 512]);
    }
}
