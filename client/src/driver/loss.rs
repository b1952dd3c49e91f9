//! Detects heavy packet loss on a connection, from the kernel's count of retransmitted TCP segments.

use cairn_proto::time::Time;
use cairn_wire::tcp::{SegmentCounts, segment_counts};

use super::socket::Stream;
use crate::paths::limits::{LOSS_PERCENT, LOSS_SAMPLE_INTERVAL, LOSS_SAMPLE_SEGMENTS, LOSS_SEGMENTS_MIN};

/// The counts of one connection at the start of the current sample.
#[derive(Default)]
pub(super) struct LossSampler {
    start: SegmentCounts,
    next_at: Time,
}

impl LossSampler {
    /// Returns whether a sample of `stream` has just shown heavy loss.
    pub(super) fn poll(&mut self, now: Time, stream: &Stream) -> bool {
        if now < self.next_at || !matches!(stream, Stream::Tcp(_)) {
            return false;
        }
        self.next_at = now + LOSS_SAMPLE_INTERVAL;
        segment_counts(stream).is_ok_and(|counts| self.record(counts))
    }

    /// A sample lasts until it has enough segments, so that a connection with little traffic is judged too.
    fn record(&mut self, counts: SegmentCounts) -> bool {
        let sent = counts.sent.wrapping_sub(self.start.sent);
        let lost = counts.retransmitted.wrapping_sub(self.start.retransmitted);
        let is_lossy = lost >= LOSS_SEGMENTS_MIN && u64::from(lost) * 100 >= u64::from(sent) * u64::from(LOSS_PERCENT);
        if is_lossy || sent >= LOSS_SAMPLE_SEGMENTS {
            self.start = counts;
        }
        is_lossy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_needs_both_a_large_share_and_enough_segments() {
        let mut sampler = LossSampler::default();
        let mut record = |sent, retransmitted| sampler.record(SegmentCounts { sent, retransmitted });
        assert!(!record(100_000, 2000), "congestion");
        assert!(!record(100_012, 2003), "too few to judge");
        assert!(record(100_024, 2006));
        assert!(!record(100_036, 2006), "a new sample has begun");
    }
}
