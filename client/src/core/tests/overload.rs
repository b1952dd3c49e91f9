//! Reads of a snapshot over a saturated link cause little extra work (rules OL1 and OL2).

use cairn_proto::planted::{BUILT_IN, Planted};

use super::*;

const DEPTH: u64 = 16;
/// Number of responses that the link delivers in the warm-up, and again in the measurement.
const RESPONSES: u64 = 100;

/// Reads a snapshot over a link that delivers one response per `interval`, from each connection in turn. Returns the
/// bench, whose counts cover only the measurement, and the number of reads that have completed during it.
fn read_over_slow_link(planted: Planted, interval: Duration) -> (Bench, u64) {
    let mut limits = CoreLimits::DEFAULT;
    limits.replication.planted = planted;
    let mut bench = Bench::of_kind_with(clones::snapshot(), limits);
    bench.link_queue = Some(VecDeque::new());
    let (mut submitted, mut completed_before, mut last_conn) = (0, 0, ConnId(0));
    for response in 0..2 * RESPONSES {
        if response == RESPONSES {
            bench.sent.clear();
            bench.asked.clear();
            completed_before = bench.replies.len();
        }
        while submitted < bench.replies.len() as u64 + DEPTH {
            // A block that the snapshot has itself, so that each read takes one request.
            bench.read(submitted, 2 * BLOCK_BYTES as u64);
            submitted += 1;
        }
        bench.pass(interval);
        let queue = bench.link_queue.as_mut().unwrap();
        queue.retain(|(conn, _)| bench.conns.contains_key(conn));
        let next = (0..queue.len()).min_by_key(|at| (queue[*at].0 <= last_conn, queue[*at].0));
        if let Some((conn, envelope)) = next.and_then(|at| queue.remove(at)) {
            last_conn = conn;
            bench.tell(Event::Frame { conn, envelope });
        }
    }
    assert!(bench.replies.values().all(Result::is_ok));
    let completed = (bench.replies.len() - completed_before) as u64;
    (bench, completed)
}

#[test]
fn snapshot_reads_on_a_saturated_link_cause_few_hedges_and_no_calls_to_meta() {
    let run = |planted| read_over_slow_link(planted, Duration::from_millis(100));
    let (bench, completed) = run(Planted::Nothing);
    assert!(completed >= RESPONSES * 9 / 10, "{completed}");
    assert_eq!(bench.asked, []);
    assert_eq!(run(Planted::HedgesUnlimited).1 < RESPONSES * 9 / 10, BUILT_IN);
}

#[test]
fn snapshot_connection_stays_open_while_it_delivers_a_long_queue() {
    let reconnects = |planted| {
        let (bench, _) = read_over_slow_link(planted, limits::SNAPSHOT_SILENCE / 10);
        bench.sent.contains_key("Hello")
    };
    assert!(!reconnects(Planted::Nothing));
    assert_eq!(reconnects(Planted::TimeoutByAge), BUILT_IN);
}
