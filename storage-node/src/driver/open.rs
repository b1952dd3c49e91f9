//! Blocking loops that format a device and open its store. The I/O engine is used for nothing else meanwhile.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::disk::DiskGeometry;
use cairn_wire::clock;

use super::control::ControlQueue;
use super::engine::{Completion, Engine};
use super::preallocate::preallocate_on_open;
use super::thread::DriverError;
use crate::store::limits::DEVICE_BLOCKS_MAX;
use crate::store::{FormatParams, Formatter, Identity, OpenExpectation, Store, StoreAction, StoreLimits, StoreState};

/// Maximum time to wait for the I/O engine before checking again for a stop request.
const TIMEOUT: Duration = Duration::from_millis(200);

/// Interval between progress log messages while a device is being opened.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Formats the device with an empty store, measuring its IOPS along the way. Calls `on_marked` once the device no
/// longer reads as blank.
pub(super) fn format(
    engine: &mut Engine,
    file: &Arc<OwnedFd>,
    params: FormatParams,
    geometry: DiskGeometry,
    on_marked: impl Fn(),
) -> Result<Identity, DriverError> {
    let mut formatter: Formatter = Store::format(params, geometry).map_err(DriverError::Store)?;
    let mut is_measured = false;
    loop {
        if formatter.is_marked() && !std::mem::replace(&mut is_measured, true) {
            on_marked();
            let used = DiskGeometry {
                blocks: geometry.blocks.min(DEVICE_BLOCKS_MAX),
                ..geometry
            };
            formatter.set_iops(super::measure::iops(engine, file, used)?);
        }
        while let Some(op) = formatter.poll_op() {
            engine.disk(clock::now(), file, op);
        }
        if let Some(result) = formatter.result() {
            return result.map_err(DriverError::Store);
        }
        engine.submit_and_wait(TIMEOUT).map_err(engine_error)?;
        while let Some(completion) = engine.completion() {
            match completion {
                Completion::Disk(done) => formatter.handle_disk(done),
                _ => unreachable!("the engine serves the device alone"),
            }
        }
    }
}

/// Opens the store and runs its recovery, which may take a while. A stop request on `control` aborts it.
pub(super) fn open(
    engine: &mut Engine,
    file: &Arc<OwnedFd>,
    expect: OpenExpectation,
    geometry: DiskGeometry,
    limits: StoreLimits,
    control: &ControlQueue,
) -> Result<Store, DriverError> {
    let mut store = Store::open(expect, geometry, limits, clock::now());
    let mut log_at = clock::now() + PROGRESS_INTERVAL;
    loop {
        while let Some(action) = store.poll_action() {
            match action {
                StoreAction::Disk(op) => engine.disk(clock::now(), file, op),
                StoreAction::Reply(ticket, _) => unreachable!("{ticket:?} was not asked"),
            }
        }
        if let Some(wanted) = store.prealloc_request(clock::now()) {
            store.set_preallocated(clock::now(), preallocate_on_open(file, wanted));
            continue;
        }
        match store.state() {
            StoreState::Open => {
                log_damage(&store);
                return Ok(store);
            }
            StoreState::Refused(error) => return Err(DriverError::Store(error)),
            StoreState::Poisoned(error) => {
                return Err(DriverError::Io {
                    operation: "recovering the device",
                    error: io::Error::from_raw_os_error(error.errno),
                });
            }
            StoreState::Opening(_) if control.is_stopping() => return Err(DriverError::Stopped),
            StoreState::Opening(progress) if clock::now() >= log_at => {
                log_at = clock::now() + PROGRESS_INTERVAL;
                let device = store.identity().map(|identity| identity.device.uuid);
                tracing::info!(?device, "still opening the device: {progress}");
            }
            StoreState::Opening(_) => {}
        }
        let now = clock::now();
        let timer = store.poll_timeout().map_or(TIMEOUT, |at| at.saturating_since(now));
        engine.submit_and_wait(timer.min(TIMEOUT)).map_err(engine_error)?;
        let now = clock::now();
        while let Some(completion) = engine.completion() {
            match completion {
                Completion::Disk(done) => store.handle_disk(now, done),
                _ => unreachable!("the engine serves the device alone"),
            }
        }
        if store.poll_timeout().is_some_and(|at| at <= now) {
            store.handle_timeout(now);
        }
    }
}

/// Logs the damage found while opening the store, including damage that was harmless because a good copy existed.
fn log_damage(store: &Store) {
    let counters = store.counters();
    let copies = counters.superblocks_damaged;
    let checkpoints = counters.checkpoints_damaged;
    let map_pages = counters.map_copies_damaged;
    let device = store.identity().map(|identity| identity.device.uuid);
    if let Some(lost) = store.lost_parts().filter(|lost| lost.count > 0) {
        tracing::warn!(?device, "{lost}; check the disk");
    }
    if counters.skipped_at_open > 0 {
        tracing::info!(
            ?device,
            changes = counters.skipped_at_open,
            "the last commit has incomplete data, as after a power failure; the other replicas decide on its writes"
        );
    }
    if counters.lost_at_open > 0 {
        tracing::error!(
            ?device,
            "the disk has corrupted or lost its last commit; its replicas are compared with the others; check the disk"
        );
    }
    if copies + checkpoints + map_pages > 0 {
        tracing::warn!(
            ?device,
            "found damaged metadata on the device: {copies} superblock copies, {checkpoints} checkpoints and \
             {map_pages} copies of free-space map pages; no data was lost, and they are rewritten from intact \
             copies; check the disk"
        );
    }
}

pub(super) fn engine_error(error: io::Error) -> DriverError {
    DriverError::Io {
        operation: "waiting for I/O completions",
        error,
    }
}
