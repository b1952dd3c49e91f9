//! Runs a guest over vhost-user for as long as something else takes, and computes its rate in a part of that time.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::Dev;

use crate::guest::vhost::Guest;
use crate::matrix::{Case, LARGE_WRITES};
use crate::mirror::command;
use crate::rebuild::json;
use crate::store::stats::Latencies;
use crate::store::work::{self, Stop};

/// A guest's volume has two groups of the smallest size, so that it can lie on both devices of each node.
pub(super) const VOLUME_SIZE: ByteSize = ByteSize(128 << 20);
/// The replicas of those groups.
const REPLICAS: usize = 6;

/// A guest's figures in an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rate {
    pub(super) iops: f64,
    pub(super) p99_us: f64,
}

/// The end and the latency of each request of a guest.
pub(super) struct Completions(Vec<(Instant, Duration)>);

impl Completions {
    /// Returns the figures of the requests that have ended in `interval`.
    pub(super) fn rate(&self, interval: &Range<Instant>) -> Rate {
        let mut latencies = Latencies::default();
        for (_, latency) in self.0.iter().filter(|(end, _)| interval.contains(end)) {
            latencies.add(*latency);
        }
        let [p99_us] = latencies.quantiles_us([0.99]);
        Rate {
            iops: latencies.count() as f64 / (interval.end - interval.start).as_secs_f64(),
            p99_us,
        }
    }
}

/// Sets a flag when it is dropped, so that a panic also ends the threads that watch the flag.
pub(super) struct SetOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Creates a volume, and connects a guest, which writes `written` bytes to it in order, wrapping around at its end.
pub(super) fn create(cluster: &Dev, volume: &str, written: ByteSize) -> anyhow::Result<Guest> {
    let size = VOLUME_SIZE.0;
    command(
        cluster,
        &format!("volume create {volume} {size} --group-size 64M --compression off"),
    )?;
    let devices = count_devices(cluster, volume);
    // Placement prefers the least loaded device of each node, so the second group avoids the devices of the first.
    ensure!(
        devices == REPLICAS,
        "the volume {volume} is on {devices} devices instead of {REPLICAS}, so it would meet too little of the load"
    );
    command(cluster, &format!("attach {volume}"))?;
    let fill = LARGE_WRITES.load(VOLUME_SIZE, Stop::Operations(written.0 >> 20));
    let mut guest = Guest::connect(&cluster.vhost_socket(volume), fill.depth, fill.blocks)?;
    work::run(&mut guest, &fill, 0)?;
    Ok(guest)
}

/// Returns the number of devices that have a replica of `volume`.
fn count_devices(cluster: &Dev, volume: &str) -> usize {
    let shown = json(cluster, &["volume", "show", volume]).unwrap_or_default();
    let groups = shown["placement"]["groups"].as_array().into_iter().flatten();
    let replicas = groups.flat_map(|group| group["in_sync"].as_array().into_iter().flatten());
    BTreeSet::from_iter(replicas.map(|replica| replica["device"].to_string())).len()
}

/// Runs `case` in another thread until `meanwhile` has returned.
pub(super) fn run_during<T>(
    guest: &mut Guest,
    case: Case,
    meanwhile: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(Completions, T)> {
    let load = case.load(VOLUME_SIZE, Stop::After(Duration::MAX));
    let is_over = AtomicBool::new(false);
    let mut completions = Vec::new();
    let (ran, outcome) = std::thread::scope(|scope| {
        let running = scope.spawn(|| {
            work::run_while(guest, &load, 1, |end, latency| {
                completions.push((end, latency));
                !is_over.load(Ordering::Relaxed)
            })
        });
        let stop = SetOnDrop(&is_over);
        let outcome = meanwhile();
        drop(stop);
        (running.join().expect("a guest does not panic"), outcome)
    });
    ran?;
    Ok((Completions(completions), outcome?))
}
