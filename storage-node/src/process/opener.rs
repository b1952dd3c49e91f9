//! Opens the devices when the node starts, and retries those that are unusable.
//!
//! Each device is opened on its own thread, because a failing disk may take minutes to report an error, or never
//! respond. The node serves the usable devices and keeps retrying the others, since a disk may appear late after a
//! power failure, or be replaced. A device that fails during recovery or in service is retried in the same way.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::device::{Device, PREDECESSOR_BOUND};
use super::swap::{DiskIdentity, LOOK_INTERVAL};
use super::{NodeError, aliases};
use crate::config::NodeConfig;
use crate::driver::DeviceError;

/// Maximum time for which startup waits for unresponsive devices once another device is usable. By then a previous node
/// process has released its devices, or they are known to be in use.
const START_BOUND: Duration = Duration::from_secs(PREDECESSOR_BOUND.as_secs() + 1);
/// Maximum number of times that the backoff before reopening a device is doubled. The backoff exists because each
/// attempt may read the device's whole log.
const DOUBLINGS_MAX: u32 = 6;

/// Result of opening the configured devices at startup.
pub(super) struct PreparedDevices {
    /// The devices that are usable now.
    pub(super) devices: Vec<Device>,
    /// Receives the remaining devices as they become usable.
    pub(super) late_devices: mpsc::Receiver<Device>,
    /// Sending end of the channel `late_devices`.
    pub(super) late_sender: mpsc::Sender<Device>,
}

/// Concurrent attempts to open devices. Each yields the device's index in the configuration and the result.
type Attempts = JoinSet<(usize, Result<Device, NodeError>)>;

/// Opens all configured devices concurrently.
///
/// # Errors
/// No device is usable, or there is a problem that affects more than one device.
pub(super) async fn prepare_all(config: &NodeConfig) -> Result<PreparedDevices, NodeError> {
    prepare_each(config, START_BOUND, Device::prepare).await
}

/// Like `prepare_all`, with a custom startup timeout `bound` and a custom function `prepare` for opening a device.
pub(super) async fn prepare_each(
    config: &NodeConfig,
    bound: Duration,
    prepare: impl Fn(&NodeConfig, usize, Duration) -> Result<Device, NodeError> + Clone + Send + 'static,
) -> Result<PreparedDevices, NodeError> {
    let mut attempts = Attempts::new();
    for index in 0..config.devices.len() {
        let config = config.clone();
        let prepare = prepare.clone();
        attempts.spawn_blocking(move || (index, prepare(&config, index, PREDECESSOR_BOUND)));
    }
    let mut devices = BTreeMap::new();
    let mut unusable = BTreeMap::new();
    let timeout = tokio::time::sleep(bound);
    tokio::pin!(timeout);
    loop {
        let ended = tokio::select! {
            biased;
            ended = attempts.join_next() => ended,
            // Keep waiting as long as no device has responded at all, since no usable device is being delayed.
            () = &mut timeout, if !devices.is_empty() || !unusable.is_empty() => break,
        };
        let Some(ended) = ended else { break };
        match ended.expect("a device is opened, or there is an error") {
            (index, Ok(device)) => drop(devices.insert(index, device)),
            (index, Err(error)) if affects_one_device(&error) => drop(unusable.insert(index, error)),
            (_, Err(error)) => return Err(error),
        }
    }
    if devices.is_empty() {
        let (_, error) = unusable.pop_first().expect("a node has a device");
        return Err(error);
    }
    for (index, device) in config.devices.iter().enumerate() {
        if !devices.contains_key(&index) && !unusable.contains_key(&index) {
            tracing::error!(
                "device {} is not responding; the node serves its other devices, and will bring this one online when \
                 it responds",
                device.path.display()
            );
        }
    }
    let mut admitted = Vec::new();
    for (index, device) in devices {
        match aliases::admit(&device, &admitted) {
            Ok(()) => admitted.push(device),
            Err(error) if affects_one_device(&error) => drop(unusable.insert(index, error)),
            Err(error) => return Err(error),
        }
    }
    let (found, late) = mpsc::channel(config.devices.len());
    for (index, error) in unusable {
        schedule_retry(config, index, &error, &found);
    }
    tokio::spawn(wait_for(config.clone(), attempts, found.clone()));
    Ok(PreparedDevices {
        devices: admitted,
        late_devices: late,
        late_sender: found,
    })
}

/// Opens the devices at the configuration indexes `places` in a running node, and sends each opened device to `found`.
/// An unusable device is retried.
pub(super) fn open_now(config: &NodeConfig, places: &[usize], found: &mpsc::Sender<Device>) {
    let mut attempts = Attempts::new();
    for &index in places {
        let config = config.clone();
        attempts.spawn_blocking(move || {
            let device = Device::prepare(&config, index, PREDECESSOR_BOUND);
            (index, device.map(|device| Device { failures: 1, ..device }))
        });
    }
    tokio::spawn(wait_for(config.clone(), attempts, found.clone()));
}

/// Whether `error` affects only one device, so that the others can still be served. This includes "in use": the system
/// may have taken a disk for another purpose, or given its name to another disk.
fn affects_one_device(error: &NodeError) -> bool {
    match error {
        NodeError::Device { error, .. } => !matches!(error, DeviceError::Kind(_)),
        NodeError::Store { .. } | NodeError::SameDisk { .. } | NodeError::SameIdentifier { .. } => true,
        _ => false,
    }
}

/// Waits for the remaining `attempts` to open devices. Sends each opened device to `found`, and schedules a retry for
/// each failure.
async fn wait_for(config: NodeConfig, mut attempts: Attempts, found: mpsc::Sender<Device>) {
    while let Some(ended) = attempts.join_next().await {
        match ended.expect("a device is opened, or there is an error") {
            // If the receiver is gone, dropping the device closes it.
            (_, Ok(device)) => drop(found.send(device).await),
            (index, Err(error)) => schedule_retry(&config, index, &error, &found),
        }
    }
}

fn schedule_retry(config: &NodeConfig, index: usize, error: &NodeError, found: &mpsc::Sender<Device>) {
    let seconds = config.limits.retry_interval.as_secs();
    tracing::error!("{error}; the node serves its other devices, and retries this one every {seconds} s");
    let first = config.limits.retry_interval;
    tokio::spawn(retry_open(config.clone(), index, (0, first), found.clone()));
}

/// Schedules the reopening of a device whose thread failed during recovery or in service, since the fault may be
/// transient. The backoff grows with each failure, and resets after a long healthy period. A device whose disk accepts
/// writes again has already waited, and is reopened at once.
pub(super) fn schedule_reopen(config: &NodeConfig, device: &Device, found: &mpsc::Sender<Device>) {
    let was_well = |since: &Instant| since.elapsed() >= 2 * backoff(config, u32::MAX);
    let failures = match device.served_since.as_ref().is_some_and(was_well) {
        true => 1,
        false => device.failures.saturating_add(1),
    };
    let first = match device.can_be_opened() {
        true => Duration::ZERO,
        false => backoff(config, failures),
    };
    let seconds = first.as_secs();
    tracing::warn!(path = %device.path.display(), "will try to reopen the device in {seconds} s");
    tokio::spawn(retry_open(
        config.clone(),
        device.index,
        (failures, first),
        found.clone(),
    ));
}

/// Returns the exponential backoff before reopening a device that has failed `failures` times in a row.
pub(super) fn backoff(config: &NodeConfig, failures: u32) -> Duration {
    config.limits.retry_interval * (1 << failures.saturating_sub(1).min(DOUBLINGS_MAX))
}

/// Completes when a different disk appears at `path`, so that a new disk need not wait for the old one's backoff.
async fn wait_for_other_disk(path: &std::path::Path) {
    let first = DiskIdentity::at(path).await;
    while DiskIdentity::at(path).await.is_none_or(|there| Some(there) == first) {
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Retries opening a device until it succeeds, and sends it to `found`. Stops if the receiver of `found` is dropped.
/// The first attempt is made after the delay `rest`.
async fn retry_open(
    config: NodeConfig,
    index: usize,
    (failures, mut rest): (u32, Duration),
    found: mpsc::Sender<Device>,
) {
    let mut last_logged = String::new();
    loop {
        tokio::select! {
            () = found.closed() => return,
            () = tokio::time::sleep(std::mem::replace(&mut rest, backoff(&config, failures))) => {}
            () = wait_for_other_disk(&config.devices[index].path) => {}
        }
        let config = config.clone();
        let attempt = tokio::task::spawn_blocking(move || Device::prepare(&config, index, Duration::ZERO));
        match attempt.await {
            Ok(Ok(mut device)) => {
                device.failures = failures;
                // If the receiver is gone, dropping the device closes it.
                let _ = found.send(device).await;
                return;
            }
            Ok(Err(error)) if error.to_string() != last_logged => {
                last_logged = error.to_string();
                tracing::warn!("{last_logged}; retrying every {} s", rest.as_secs());
            }
            _ => {}
        }
    }
}
