//! Client functions that manage block devices by sending control requests to the export whose sockets are in `dir`. If
//! a caller disconnects while its device is being created, the new device is removed.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::record::RecordDir;
use super::{AttachOutcome, AttachRequest, Device, kernel};
use crate::control::{AttachError, exchange};
use crate::limits::{BLOCK_CALL_DEADLINE, BLOCK_STEP_DEADLINE, CONTROL_DEADLINE};

/// A request about block devices, sent over the export's control socket. Devices are identified by their unique
/// generated name (`Device::guest`), because the kernel reuses `/dev` paths.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BlockRequest {
    Attach(AttachRequest),
    List,
    Grow(String),
    Retire(String),
    Remove(String),
}

async fn send<T: DeserializeOwned>(dir: &Path, call: BlockRequest) -> Result<T, AttachError> {
    let deadline = match call {
        BlockRequest::Attach(_) | BlockRequest::Grow(_) => BLOCK_CALL_DEADLINE,
        BlockRequest::Retire(_) | BlockRequest::Remove(_) => BLOCK_STEP_DEADLINE,
        BlockRequest::List => CONTROL_DEADLINE,
    };
    exchange(dir, json!({ "block": call }), "block", deadline).await
}

/// Exposes a volume or snapshot as a block device of this host. Idempotent: if a device for an identical request exists
/// and has not failed permanently, returns that device, grown to the volume's current size.
///
/// # Errors
/// Another VM or client is using the volume, the volume or snapshot does not exist, the cluster does not respond, or
/// this host cannot create block devices. No new device is left behind.
pub async fn attach(dir: &Path, request: &AttachRequest) -> Result<AttachOutcome, AttachError> {
    let attached: AttachOutcome = send(dir, BlockRequest::Attach(request.clone())).await?;
    scan(&attached.device).await;
    Ok(attached)
}

/// Lists the block devices of the export whose sockets are in `dir`. Works without the cluster. If the export is not
/// running, reads the state file that it keeps for each device.
///
/// # Errors
/// No export has created devices in `dir`, or the caller lacks permission to list them.
pub async fn list(dir: &Path) -> Result<Vec<Device>, AttachError> {
    send(dir, BlockRequest::List).await.or_else(|error| {
        let records = RecordDir::of(dir).load().map_err(|_| error)?;
        let kept = records.into_iter().filter(|it| it.has_device());
        Ok(kept
            .map(|it| it.unserved_device("the export process is not responding"))
            .collect())
    })
}

/// Resizes a block device to the current size of its volume.
///
/// # Errors
/// The device does not exist or has failed permanently (`State::Lost`), or the cluster does not respond.
pub async fn grow(dir: &Path, device: &Path) -> Result<Device, AttachError> {
    let device: Device = send(dir, BlockRequest::Grow(find(dir, device).await?.guest)).await?;
    scan(&device).await;
    Ok(device)
}

/// Disconnects a block device from its volume, so that other clients can use the volume. The device remains until it is
/// detached, and all its I/O fails.
///
/// # Errors
/// The device does not exist, or the export does not respond.
pub async fn retire(dir: &Path, device: &Path) -> Result<Device, AttachError> {
    send(dir, BlockRequest::Retire(find(dir, device).await?.guest)).await
}

/// Removes a block device and releases its volume (BD5). The caller needs `CAP_SYS_ADMIN` and access to the host's
/// `/dev`.
///
/// # Errors
/// The device does not exist. Without `force`, also if the device is in use or the export does not respond.
pub async fn detach(dir: &Path, device: &Path, force: bool) -> Result<Device, AttachError> {
    let device = match find(dir, device).await {
        Ok(device) => device,
        Err(error) if force => return remove_without_export(dir, device, error).await,
        Err(error) => return Err(error),
    };
    if !force {
        run_detached(&device, kernel::release).await?;
    }
    match send(dir, BlockRequest::Remove(device.guest.clone())).await {
        Ok(()) | Err(AttachError::NotAttached) => Ok(device),
        Err(error) if force => remove_without_export(dir, &device.path, error).await,
        Err(error) => Err(error),
    }
}

async fn find(dir: &Path, path: &Path) -> Result<Device, AttachError> {
    let devices: Vec<Device> = send(dir, BlockRequest::List).await?;
    let found = devices.into_iter().find(|it| it.path == path);
    found.ok_or(AttachError::NotAttached)
}

/// Removes a block device while the export is unavailable. The device's state file is kept, so that the next export
/// process finds it and notifies the metadata servers that the device no longer uses its volume.
async fn remove_without_export(dir: &Path, path: &Path, error: AttachError) -> Result<Device, AttachError> {
    let records = RecordDir::of(dir);
    let mut all = records.load().map_err(|_| error)?.into_iter();
    let found = all.find(|it| it.device.path == path);
    let mut record = found.ok_or(AttachError::NotAttached)?;
    record.is_removed = true;
    records.save(&record)?;
    run_detached(&record.device, |device| Ok(kernel::remove(device)?)).await?;
    Ok(record.device)
}

/// Opens the block device once, because the first open after a resize makes the kernel read the partition table.
/// Without udev, that first open could otherwise happen during a detach, which would then hang on these reads if the
/// cluster is unreachable.
async fn scan(device: &Device) {
    let _ = run_detached(device, |it| {
        std::fs::File::open(&it.path).map(drop).map_err(AttachError::from)
    })
    .await;
}

/// Runs `work` on a detached thread, with a timeout, because the kernel may block the thread for as long as the device
/// has pending I/O.
async fn run_detached(device: &Device, work: fn(&Device) -> Result<(), AttachError>) -> Result<(), AttachError> {
    let device = device.clone();
    let (reply, result) = oneshot::channel();
    std::thread::Builder::new().spawn(move || reply.send(work(&device)))?;
    let result = timeout(BLOCK_STEP_DEADLINE, result).await.ok().and_then(Result::ok);
    result.unwrap_or_else(|| {
        Err(AttachError::InUse(
            "the block device still has pending I/O requests".to_string(),
        ))
    })
}
