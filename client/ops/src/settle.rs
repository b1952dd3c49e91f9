//! What a killed process leaves on a volume: its grant, and perhaps half an import.

use std::time::Instant;

use cairn_api::admin::VolumeSelector;
use cairn_api::{admin, internal};
use cairn_client::driver::has_ended;

use crate::limits::{DEAD_COMMAND_BOUND, POLL_INTERVAL};
use crate::volumes::look_up;
use crate::{Failure, Ops};

/// What the caller can't do its work beside.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// It would end the work of any holder.
    Nothing,
    /// A holder.
    Holder,
    /// An import.
    Import,
    /// A holder or an import.
    Both,
}

impl Obstacle {
    /// This obstacle, unless the user has said --force.
    pub fn unless(self, force: bool) -> Obstacle {
        if force { Obstacle::Nothing } else { self }
    }
}

/// Looks up a volume, and first takes it from a holder that has died on this host.
///
/// Only the cluster notices the death of a command on another host, and only it undoes an import. If that is the
/// obstacle, this waits for at most `DEAD_COMMAND_BOUND`. The volume may still be in use afterwards.
pub async fn look_up_settled(ops: &Ops, verb: &str, name: &str, obstacle: Obstacle) -> Result<admin::Volume, Failure> {
    let (began, mut said) = (Instant::now(), String::new());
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
            // Only an operator may. Others wait.
            if ops.meta.detach(detach).await.is_ok() {
                continue;
            }
        }
        let minds_import = volume.importing && matches!(obstacle, Obstacle::Import | Obstacle::Both);
        let minds_holder = minds_import || matches!(obstacle, Obstacle::Holder | Obstacle::Both);
        let words = match holder {
            Some(holder) if minds_holder && holder.command && ended != Some(false) => {
                format!(
                    "waiting for {} to end, or for the cluster to notice its death",
                    holder.address
                )
            }
            None if minds_import => format!("waiting for the cluster to undo an import into volume `{name}`"),
            _ => return Ok(volume),
        };
        if words != said {
            ops.say(&words);
            said = words;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
