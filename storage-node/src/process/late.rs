//! Opening the devices when the node starts. Each is looked at on a thread of its own: a disk that is ill may take
//! minutes to say so, or never say anything. The others are served without those that can't be used, and these are
//! tried again: a disk may be late after a loss of power, or be replaced. So is one that fails while it is opened, or
//! served.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::NodeError;
use super::device::{Device, PREDECESSOR_BOUND, check_together};
use super::swap::{LOOK_INTERVAL, Medium};
use crate::config::NodeConfig;
use crate::driver::DeviceError;

/// How long a device that can be used waits at the start for those that have not answered. What a predecessor has is
/// free by then, or known to be in use.
const START_BOUND: Duration = Duration::from_secs(PREDECESSOR_BOUND.as_secs() + 1);
/// How often the pause before a device is opened again is doubled at the most: each time its whole log may be read.
const DOUBLINGS_MAX: u32 = 6;

/// What became of the devices of the configuration.
pub(super) struct Prepared {
    /// Those that can be used.
    pub(super) devices: Vec<Device>,
    /// Where the others come when they can be used.
    pub(super) late: mpsc::Receiver<Device>,
    /// The other end of that.
    pub(super) found: mpsc::Sender<Device>,
}

/// Devices that are being looked at, with their places in the configuration.
type Attempts = JoinSet<(usize, Result<Device, NodeError>)>;

/// Opens all devices.
///
/// # Errors
/// None can be used, or something is wrong that concerns more than one of them.
pub(super) async fn prepare_all(config: &NodeConfig) -> Result<Prepared, NodeError> {
    prepare_each(config, START_BOUND, Device::prepare).await
}

/// The same, with another bound and another way to open one.
pub(super) async fn prepare_each(
    config: &NodeConfig,
    bound: Duration,
    prepare: impl Fn(&NodeConfig, usize, Duration) -> Result<Device, NodeError> + Clone + Send + 'static,
) -> Result<Prepared, NodeError> {
    let mut attempts = Attempts::new();
    for index in 0..config.devices.len() {
        let (config, prepare) = (config.clone(), prepare.clone());
        attempts.spawn_blocking(move || (index, prepare(&config, index, PREDECESSOR_BOUND)));
    }
    let (mut devices, mut unusable) = (BTreeMap::new(), BTreeMap::new());
    let timeout = tokio::time::sleep(bound);
    tokio::pin!(timeout);
    loop {
        let ended = tokio::select! {
            biased;
            ended = attempts.join_next() => ended,
            // While all that is known is that none answers, nobody is kept waiting.
            () = &mut timeout, if !devices.is_empty() || !unusable.is_empty() => break,
        };
        let Some(ended) = ended else { break };
        match ended.expect("a device is opened, or there is an error") {
            (index, Ok(device)) => drop(devices.insert(index, device)),
            (index, Err(error)) if is_of_one_device(&error) => drop(unusable.insert(index, error)),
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
                "the device {} does not answer; the node serves its other devices, and this one when it does",
                device.path.display()
            );
        }
    }
    let devices: Vec<Device> = devices.into_values().collect();
    check_together(&devices)?;
    let (found, late) = mpsc::channel(config.devices.len());
    for (index, error) in unusable {
        try_again(config, index, &error, &found);
    }
    tokio::spawn(wait_for(config.clone(), attempts, found.clone()));
    Ok(Prepared { devices, late, found })
}

/// Opens devices of a running node, by their places. One that can't be used is tried again.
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

/// Whether other devices can be served all the same. One that is in use is no exception: the system may have taken a
/// disk for another purpose, or given its name to another one.
fn is_of_one_device(error: &NodeError) -> bool {
    match error {
        NodeError::Device { error, .. } => !matches!(error, DeviceError::Kind(_)),
        NodeError::Store { .. } => true,
        _ => false,
    }
}

/// Waits for the devices that have not answered yet.
async fn wait_for(config: NodeConfig, mut attempts: Attempts, found: mpsc::Sender<Device>) {
    while let Some(ended) = attempts.join_next().await {
        match ended.expect("a device is opened, or there is an error") {
            // Without a receiver it is closed again.
            (_, Ok(device)) => drop(found.send(device).await),
            (index, Err(error)) => try_again(&config, index, &error, &found),
        }
    }
}

fn try_again(config: &NodeConfig, index: usize, error: &NodeError, found: &mpsc::Sender<Device>) {
    let seconds = config.limits.retry_interval.as_secs();
    tracing::error!("{error}; the node serves its other devices, and tries this one again every {seconds} s");
    let first = config.limits.retry_interval;
    tokio::spawn(look_for(config.clone(), index, (0, first), found.clone()));
}

/// A device could be used, and not be opened, or has failed since: what was wrong may pass. The pause is longer each
/// time, unless it was well for long. One whose disk takes writes again has had its pause.
pub(super) fn open_again(config: &NodeConfig, device: &Device, found: &mpsc::Sender<Device>) {
    let was_well = |since: &Instant| since.elapsed() >= 2 * pause(config, u32::MAX);
    let failures = match device.served_since.as_ref().is_some_and(was_well) {
        true => 1,
        false => device.failures.saturating_add(1),
    };
    let first = match device.can_be_opened() {
        true => Duration::ZERO,
        false => pause(config, failures),
    };
    let seconds = first.as_secs();
    tracing::warn!(path = %device.path.display(), "the device is tried again in {seconds} s");
    tokio::spawn(look_for(config.clone(), device.index, (failures, first), found.clone()));
}

/// How long a device is left alone that could not be opened, or has failed, so many times.
pub(super) fn pause(config: &NodeConfig, failures: u32) -> Duration {
    config.limits.retry_interval * (1 << failures.saturating_sub(1).min(DOUBLINGS_MAX))
}

/// A new disk need not wait for the pause that the old one has earned.
async fn until_other_medium(path: &std::path::Path) {
    let first = Medium::at(path).await;
    while Medium::at(path).await.is_none_or(|there| Some(there) == first) {
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Tries a device until it can be used, or nobody waits for it any more: for the first time after so long.
async fn look_for(
    config: NodeConfig,
    index: usize,
    (failures, mut rest): (u32, Duration),
    found: mpsc::Sender<Device>,
) {
    let mut told = String::new();
    loop {
        tokio::select! {
            () = found.closed() => return,
            () = tokio::time::sleep(std::mem::replace(&mut rest, pause(&config, failures))) => {}
            () = until_other_medium(&config.devices[index].path) => {}
        }
        let config = config.clone();
        let attempt = tokio::task::spawn_blocking(move || Device::prepare(&config, index, Duration::ZERO));
        match attempt.await {
            Ok(Ok(mut device)) => {
                device.failures = failures;
                // Without a receiver it is closed again.
                let _ = found.send(device).await;
                return;
            }
            Ok(Err(error)) if error.to_string() != told => {
                told = error.to_string();
                tracing::warn!("{told}; it is tried again every {} s", rest.as_secs());
            }
            _ => {}
        }
    }
}
