//! Watches the file system of the data directory: waits for room before the start, and then measures the free space and
//! refills the reserve periodically.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_api::internal::DiskSpace;
use cairn_meta::limits::DISK_CHECK_MS;
use cairn_wire::file_system::{Usage, is_exhausted};
use cairn_wire::liveness::ThreadLiveness;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::log::{reserve, snapshot_file};
use crate::succession::Succession;

const CHECK_INTERVAL: Duration = Duration::from_millis(DISK_CHECK_MS);

/// Measures the file system of the data directory `dir`, and publishes the result as metrics. Returns `None` if the
/// file system does not report its size.
pub(crate) fn measure(dir: &Path) -> Option<DiskSpace> {
    let usage = Usage::of(dir)?;
    let reserve_bytes = reserve::bytes(dir);
    metrics::gauge!("cairn_meta_disk_size_bytes").set(usage.size_bytes as f64);
    metrics::gauge!("cairn_meta_disk_free_bytes").set(usage.free_bytes as f64);
    metrics::gauge!("cairn_meta_disk_reserve_bytes").set(reserve_bytes as f64);
    if usage.inodes > 0 {
        metrics::gauge!("cairn_meta_disk_free_inodes").set(usage.free_inodes as f64);
    }
    Some(DiskSpace {
        size_bytes: usage.size_bytes,
        free_bytes: usage.free_bytes,
        inodes: usage.inodes,
        free_inodes: usage.free_inodes,
        reserve_bytes,
        snapshot_bytes: snapshot_file::size(dir),
    })
}

/// Completes when the data directory `dir` has room for a start. Other errors are left to the start, which reports
/// them with their context.
pub(crate) async fn wait_for_room(dir: &Path) {
    let mut liveness = None;
    while let Some(error) = shortage(dir.to_path_buf()).await {
        // A registered thread makes the process report its readiness to systemd and ping the watchdog. Otherwise the
        // node and the export of this host, whose units are ordered after this one, would wait too.
        let liveness = liveness.get_or_insert_with(|| {
            tracing::error!(
                "can't write to {} ({error}): free up space; this metadata server then starts by itself",
                dir.display()
            );
            ThreadLiveness::register_essential()
        });
        liveness.beat();
        metrics::gauge!("cairn_meta_waiting_for_space").set(1);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    metrics::gauge!("cairn_meta_waiting_for_space").set(0);
}

async fn shortage(dir: PathBuf) -> Option<io::Error> {
    let checked = spawn_blocking(move || {
        let checked = reserve::check_room(&dir);
        measure(&dir);
        checked
    });
    checked.await.ok()?.err().filter(is_exhausted)
}

/// Refills the reserve of `dir` and sends each measurement to `space`. Also repeats a failed write of `succession`.
pub(crate) async fn run(dir: PathBuf, space: watch::Sender<Option<DiskSpace>>, succession: Arc<Succession>) {
    loop {
        let dir = dir.clone();
        let succession = succession.clone();
        let measured = spawn_blocking(move || {
            succession.save_if_unsaved();
            reserve::refill(&dir);
            measure(&dir)
        });
        space.send_replace(measured.await.ok().flatten());
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
