//! What programs ask of the export in `dir`. If a caller goes, its new device goes too.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::record::Records;
use super::{Attach, Attached, Device, kernel};
use crate::control::{AttachError, exchange};
use crate::limits::{BLOCK_CALL_DEADLINE, BLOCK_STEP_DEADLINE, CONTROL_DEADLINE};

/// A request on the control socket. It names a device by its guest, because the kernel reuses paths.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Call {
    Attach(Attach),
    List,
    Grow(String),
    Retire(String),
    Remove(String),
}

async fn send<T: DeserializeOwned>(dir: &Path, call: Call) -> Result<T, AttachError> {
    let deadline = match call {
        Call::Attach(_) | Call::Grow(_) => BLOCK_CALL_DEADLINE,
        Call::Retire(_) | Call::Remove(_) => BLOCK_STEP_DEADLINE,
        Call::List => CONTROL_DEADLINE,
    };
    exchange(dir, json!({ "block": call }), "block", deadline).await
}

/// Makes a device. If there is one for the same request that is not lost, returns that one, with the volume's size.
///
/// # Errors
/// Another guest has the disk, there is no such disk, the cluster does not answer, or this host can't make devices.
/// No new device stays then.
pub async fn attach(dir: &Path, request: &Attach) -> Result<Attached, AttachError> {
    let attached: Attached = send(dir, Call::Attach(request.clone())).await?;
    scan(&attached.device).await;
    Ok(attached)
}

/// Lists the devices. That needs neither the cluster nor the export.
///
/// # Errors
/// No export has made devices in `dir`, or the caller may not see them.
pub async fn list(dir: &Path) -> Result<Vec<Device>, AttachError> {
    send(dir, Call::List).await.or_else(|error| {
        let records = Records::of(dir).load().map_err(|_| error)?;
        let kept = records.into_iter().filter(|it| it.has_device());
        Ok(kept.map(|it| it.waiting("no export answers")).collect())
    })
}

/// Gives a device the size that its volume has now.
///
/// # Errors
/// There is no such device, it is lost, or the cluster does not answer.
pub async fn grow(dir: &Path, device: &Path) -> Result<Device, AttachError> {
    let device: Device = send(dir, Call::Grow(find(dir, device).await?.guest)).await?;
    scan(&device).await;
    Ok(device)
}

/// Gives the disk up. The device stays until it is detached, and all its requests fail.
///
/// # Errors
/// There is no such device, or no export answers.
pub async fn retire(dir: &Path, device: &Path) -> Result<Device, AttachError> {
    send(dir, Call::Retire(find(dir, device).await?.guest)).await
}

/// Removes a device, and gives its disk up (B5). The caller needs `CAP_SYS_ADMIN`, and the host's `/dev`.
///
/// # Errors
/// There is no such device. Without `force`: it is in use, or no export answers.
pub async fn detach(dir: &Path, device: &Path, force: bool) -> Result<Device, AttachError> {
    let device = match find(dir, device).await {
        Ok(device) => device,
        Err(error) if force => return remove_without_export(dir, device, error).await,
        Err(error) => return Err(error),
    };
    if !force {
        apart(&device, kernel::release).await?;
    }
    match send(dir, Call::Remove(device.guest.clone())).await {
        Ok(()) | Err(AttachError::NotAttached) => Ok(device),
        Err(error) if force => remove_without_export(dir, &device.path, error).await,
        Err(error) => Err(error),
    }
}

async fn find(dir: &Path, path: &Path) -> Result<Device, AttachError> {
    let devices: Vec<Device> = send(dir, Call::List).await?;
    let found = devices.into_iter().find(|it| it.path == path);
    found.ok_or(AttachError::NotAttached)
}

/// The record stays, so that the next export says the goodbye.
async fn remove_without_export(dir: &Path, path: &Path, error: AttachError) -> Result<Device, AttachError> {
    let records = Records::of(dir);
    let mut all = records.load().map_err(|_| error)?.into_iter();
    let found = all.find(|it| it.device.path == path);
    let mut record = found.ok_or(AttachError::NotAttached)?;
    record.is_removed = true;
    records.save(&record)?;
    apart(&record.device, |device| Ok(kernel::remove(device)?)).await?;
    Ok(record.device)
}

/// The first open after a resize reads the partition table. Without udev that could be the open of a detach, which
/// would then need the cluster.
async fn scan(device: &Device) {
    let _ = apart(device, |it| {
        std::fs::File::open(&it.path).map(drop).map_err(AttachError::from)
    })
    .await;
}

/// Uses a thread that nobody joins, because the kernel may keep it for as long as the device's requests wait.
async fn apart(device: &Device, work: fn(&Device) -> Result<(), AttachError>) -> Result<(), AttachError> {
    let (device, (reply, result)) = (device.clone(), oneshot::channel());
    std::thread::Builder::new().spawn(move || reply.send(work(&device)))?;
    let result = timeout(BLOCK_STEP_DEADLINE, result).await.ok().and_then(Result::ok);
    result.unwrap_or_else(|| Err(AttachError::InUse("requests of it wait".to_string())))
}
