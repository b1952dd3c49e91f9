//! Per-volume metrics. A volume's series exist only while it is open.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_proto::collections::Map;
use cairn_wire::histogram::DurationHistogram;
use metrics::{Counter, Gauge, Label, counter, gauge};

use super::limits::NAMED_VOLUMES_MAX;
use super::metrics::{OTHERS, OpKind};
use crate::core::api::{Event, VolumeHandle};

/// Number of volumes that have their own metric series, across all threads.
static NAMED: AtomicUsize = AtomicUsize::new(0);

/// The per-volume metrics of one driver thread.
#[derive(Default)]
pub(super) struct VolumeMetrics(Map<VolumeHandle, Box<Meters>>);

struct Meters {
    /// Operation metrics: index 0 for reads, 1 for writes.
    ops: [OpMeters; 2],
    /// Counter of seconds spent waiting for rate limits, held as a `Gauge` because only gauge handles accept fractions.
    limited: Gauge,
    _slot: Option<Slot>,
}

struct OpMeters {
    seconds: DurationHistogram,
    unpublished_bytes: u64,
    bytes: Counter,
    errors: Counter,
}

/// One of the `NAMED_VOLUMES_MAX` slots that entitle a volume to its own metric series. Released on drop.
struct Slot(&'static AtomicUsize);

impl Slot {
    fn take(named: &'static AtomicUsize) -> Option<Slot> {
        let has_room = named.fetch_add(1, Ordering::Relaxed) < NAMED_VOLUMES_MAX;
        let slot = Slot(named);
        has_room.then_some(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl VolumeMetrics {
    /// Creates a volume's metrics if `event` opens a volume.
    pub(super) fn follow(&mut self, event: &Event) {
        let Event::OpenVolume { volume, description } = event else {
            return;
        };
        // Snapshots get no series of their own: each backup reads one with a new name, and Prometheus would keep them
        // all.
        let slot = Slot::take(&NAMED).filter(|_| description.kind.snapshot().is_none());
        let name = Label::new(
            "volume",
            if slot.is_some() {
                description.name.clone()
            } else {
                OTHERS.to_string()
            },
        );
        let ops = ["read", "write"].map(|op| {
            let labels = vec![name.clone(), Label::new("op", op)];
            OpMeters {
                seconds: DurationHistogram::coarse("cairn_volume_operation_seconds", labels.clone()),
                unpublished_bytes: 0,
                bytes: counter!("cairn_volume_bytes_total", labels.clone()),
                errors: counter!("cairn_volume_errors_total", labels),
            }
        });
        let limited = gauge!("cairn_volume_limited_seconds_total", vec![name]);
        self.0.insert(
            *volume,
            Box::new(Meters {
                ops,
                limited,
                _slot: slot,
            }),
        );
    }

    pub(super) fn closed(&mut self, volume: VolumeHandle) {
        if let Some(mut meters) = self.0.remove(&volume) {
            meters.publish();
        }
    }

    /// Records a completed operation. `bytes` is `None` if it failed.
    #[inline]
    pub(super) fn ended(&mut self, volume: VolumeHandle, kind: OpKind, bytes: Option<u64>, took: Duration) {
        if let (OpKind::Read | OpKind::Write, Some(meters)) = (kind, self.0.get_mut(&volume)) {
            let op = &mut meters.ops[usize::from(kind == OpKind::Write)];
            op.seconds.record(took);
            match bytes {
                Some(bytes) => op.unpublished_bytes += bytes,
                None => op.errors.increment(1),
            }
        }
    }

    pub(super) fn limited(&self, volume: VolumeHandle, waited: Duration) {
        if let Some(meters) = self.0.get(&volume) {
            meters.limited.increment(waited.as_secs_f64());
        }
    }

    pub(super) fn publish(&mut self) {
        self.0.values_mut().for_each(|meters| meters.publish());
    }
}

impl Meters {
    fn publish(&mut self) {
        for op in &mut self.ops {
            op.seconds.publish();
            op.bytes.increment(std::mem::take(&mut op.unpublished_bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_volume_metrics_are_bounded_and_closing_frees_a_slot() {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let mut slots = Vec::from_iter((0..2 * NAMED_VOLUMES_MAX).filter_map(|_| Slot::take(&COUNT)));
        assert_eq!(slots.len(), NAMED_VOLUMES_MAX);
        slots.pop();
        assert!(Slot::take(&COUNT).is_some());
    }
}
