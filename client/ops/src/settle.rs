//! Cleans up, or waits for the cluster to clean up, what a killed command leaves on a volume: its attachment, and
//! possibly a partial import.

use std::time::Instant;

use cairn_api::admin::VolumeSelector;
use cairn_api::{admin, internal};
use cairn_client::driver::has_ended;

use crate::limits::{DEAD_COMMAND_BOUND, POLL_INTERVAL};
use crate::volumes::look_up;
use crate::{Failure, Ops};

/// The states of a volume that block the caller's operation: being attached by a client, having an unfinished import,
/// or both. `look_up_settled` waits for such a state to end if a crashed `cairn` command may have left it behind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// No state of the volume blocks the caller's operation, because the operation displaces any client that has the
    /// volume attached.
    Nothing,
    /// The operation is blocked while a client has the volume attached.
    Holder,
    /// The operation is blocked while an import into the volume is unfinished.
    Import,
    /// The operation is blocked both by an attached client and by an unfinished import.
    Both,
}

impl Obstacle {
    /// Returns `self`, or `Obstacle::Nothing` if the user passed `--force`.
    pub fn unless(self, force: bool) -> Obstacle {
        if force { Obstacle::Nothing } else { self }
    }
}

/// Looks up a volume, after cleaning up what a crashed client has left behind. If the process that has the volume
/// attached ran on this host and has died, detaches the volume from it.
///
/// Only the cluster can detect the death of a command on another host, or roll back an unfinished import. If `obstacle`
/// includes such a state, waits for the cluster for at most `DEAD_COMMAND_BOUND`. The volume may still be in use
/// afterwards.
pub async fn look_up_settled(ops: &Ops, verb: &str, name: &str, obstacle: Obstacle) -> Result<admin::Volume, Failure> {
    let began = Instant::now();
    let mut said = String::new();
    loop {
        let volume = look_up(&ops.meta, verb, name).await?;
        if began.elapsed() > DEAD_COMMAND_BOUND {
            return Ok(volume);
        }
        let holder = volume.attachment.as_ref().filter(|holder| !holder.repair_worker);
        let ended = holder.and_then(|holder| has_ended(holder.process()));
        if let Some(holder) = holder.filter(|_| ended == Some(true)) {
            let detach = internal::DetachRequest {
                volume: VolumeSelector::id(volume.id),
                generation: holder.generation,
                ..Default::default()
            };
            // Only an operator's credential may detach; other callers fall through and wait.
            if ops.meta.detach(detach).await.is_ok() {
                continue;
            }
        }
        let minds_import = volume.importing && matches!(obstacle, Obstacle::Import | Obstacle::Both);
        let minds_holder = minds_import || matches!(obstacle, Obstacle::Holder | Obstacle::Both);
        let message = match holder {
            Some(holder) if minds_holder && holder.command && ended != Some(false) => {
                format!(
                    "waiting for {} to finish, or for the cluster to detect that it has died",
                    holder.address
                )
            }
            None if minds_import => {
                format!("waiting for the cluster to roll back an unfinished import into volume `{name}`")
            }
            _ => return Ok(volume),
        };
        if message != said {
            ops.notify(&message);
            said = message;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
