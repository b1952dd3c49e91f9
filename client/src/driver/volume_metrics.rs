//! The metrics that name a volume. Its series exist while it is open.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_proto::collections::Map;
use cairn_wire::histogram::Seconds;
use metrics::{Counter, Gauge, Label, counter, gauge};

use super::limits::NAMED_VOLUMES_MAX;
use super::metrics::{Kind, OTHERS};
use crate::core::api::{Event, VolumeHandle};

/// How many volumes all threads name.
static NAMED: AtomicUsize = AtomicUsize::new(0);

/// Those of one thread.
#[derive(Default)]
pub(super) struct VolumeMetrics(Map<VolumeHandle, Box<Meters>>);

struct Meters {
    /// Reads and writes.
    ops: [OpMeters; 2],
    /// A counter of seconds. Only the handle of a gauge takes fractions.
    limited: Gauge,
    _slot: Option<Slot>,
}

struct OpMeters {
    seconds: Seconds,
    unpublished_bytes: u64,
    bytes: Counter,
    errors: Counter,
}

/// The right of a volume to series of its own.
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
    /// Begins to count if the event opens a volume.
    pub(super) fn follow(&mut self, event: &Event) {
        let Event::OpenVolume { volume, description } = event else {
            return;
        };
        // Each backup reads a snapshot with a new name, and Prometheus would keep them all.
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
                seconds: Seconds::coarse("cairn_volume_operation_seconds", labels.clone()),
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

    /// Counts an operation. One that has failed has no `bytes`.
    #[inline]
    pub(super) fn ended(&mut self, volume: VolumeHandle, kind: Kind, bytes: Option<u64>, took: Duration) {
        if let (Kind::Read | Kind::Write, Some(meters)) = (kind, self.0.get_mut(&volume)) {
            let op = &mut meters.ops[usize::from(kind == Kind::Write)];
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
    fn only_so_many_volumes_are_named_and_a_closed_one_makes_room() {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let mut slots = Vec::from_iter((0..2 * NAMED_VOLUMES_MAX).filter_map(|_| Slot::take(&COUNT)));
        assert_eq!(slots.len(), NAMED_VOLUMES_MAX);
        slots.pop();
        assert!(Slot::take(&COUNT).is_some());
    }
}
