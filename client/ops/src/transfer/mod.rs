//! Jobs whose data passes through this process: import, export, and some copies.
//!
//! File and pipe I/O blocks, so a dedicated thread moves the data. The main thread talks to the cluster, and cleans up
//! after a failure or a signal.

pub mod backup;
mod base;
pub(crate) mod copy;
mod disk;
pub mod export;
mod file;
pub mod import;
mod increment;
mod journal;
mod outage;
mod pace;
mod partial;
mod source;
mod target;

use std::time::Instant;

use cairn_api::admin::VolumeSelector;
use cairn_api::{Code, admin};
use cairn_client::Client;
use cairn_client::driver::{OpenError, has_ended};
pub(crate) use disk::Disk;
use disk::Writer;
use source::Source;

use crate::limits::{GUEST_EXIT_TIMEOUT, IN_USE_TIMEOUT, POLL_INTERVAL};
use crate::settle::{Obstacle, look_up_settled};
use crate::volumes::{failed, update};
use crate::{Failure, FailureKind, Ops};

/// The state of one import, export or copy job. Holds the job's own Cairn client, which never takes a volume away from
/// a guest, and a record of the partial result to clean up if the job fails.
pub(crate) struct Session {
    ops: Ops,
    client: Client,
    /// Name of the `cairn volume` subcommand being run, for messages.
    verb: &'static str,
    /// Description of this process, which the metadata servers show to operators as the current user of the volumes
    /// that it opens.
    description: String,
    leftover: Leftover,
}

/// The partial result that a job leaves behind if it fails at this point.
enum Leftover {
    Nothing,
    /// An incomplete volume, which the session deletes.
    Incomplete(Box<admin::Volume>),
    /// The name of an incomplete volume that rerunning the command can complete.
    Resumable(String),
    /// An unfinished import, which the cluster rolls back. Holds the volume's metadata at the start of the import, and
    /// the snapshot id and checksum, if known, of its content before the import.
    Import(Box<admin::Volume>, increment::ContentIdentity),
}

impl Session {
    /// Runs `work` until it finishes or is cancelled. Then releases all volumes, and cleans up if it failed.
    pub(crate) async fn run<T>(
        ops: &Ops,
        verb: &'static str,
        work: impl AsyncFnOnce(&mut Session) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let description = format!("cairn volume {verb} on {} (process {})", ops.host, std::process::id());
        let client = Client::start_command(&ops.credential, &description, ops.keys.clone()).await;
        let client = client.map_err(|error| Failure::new(FailureKind::Unreachable, error.to_string()))?;
        let mut session = Session {
            ops: ops.clone(),
            client,
            verb,
            description,
            leftover: Leftover::Nothing,
        };
        let cancellation = ops.observer.cancellation()?;
        let result = tokio::select! {
            result = work(&mut session) => result,
            signal = cancellation => Err(Failure::failed(format!("the {verb} was interrupted by {signal}"))),
        };
        // All writes are already durable, so errors don't matter: this only releases the volumes.
        let _ = session.client.shut_down().await;
        match (result, session.leftover) {
            (Err(failure), Leftover::Resumable(name)) => Err(failure.add_hint(format!(
                "Run the same command again to resume, or delete the incomplete volume with `cairn volume delete \
                 {name} --now`."
            ))),
            (Err(failure), Leftover::Import(held, known)) => Err(failure.add_hint(await_undo(ops, &held, known).await)),
            (Err(failure), Leftover::Incomplete(volume)) => {
                let name = volume.name;
                let volume = VolumeSelector::id(volume.id);
                let force = false;
                match ops
                    .meta
                    .delete_volume(admin::DeleteVolumeRequest { volume, force })
                    .await
                {
                    Err(error) if error.code != Code::VolumeNotFound => Err(failure.add_hint(format!(
                        "Delete the incomplete volume: `cairn volume delete {name} --now`."
                    ))),
                    _ => Err(failure),
                }
            }
            (result, _) => result,
        }
    }

    /// Creates a volume that is deleted again if the job fails.
    async fn create(&mut self, request: admin::CreateVolumeRequest) -> Result<admin::Volume, Failure> {
        let doing = format!("create volume `{}`", request.name);
        let response = self.ops.meta.create_volume(request).await;
        let volume = response.map_err(|error| failed(&self.ops.meta, doing, &error))?;
        self.leftover = Leftover::Incomplete(Box::new(volume.clone()));
        Ok(volume)
    }

    /// Attaches a volume that is not in use, for writing.
    pub(crate) async fn attach(&self, name: &str) -> Result<Disk, Failure> {
        let disk = Disk::new(&self.ops, self.client.open(name).await?);
        disk.touch().await?;
        Ok(disk)
    }

    /// Looks up a volume, and fails if a guest has it attached. Waits briefly in case the guest is just detaching.
    async fn look_up_free(&self, name: &str, hint: &str) -> Result<admin::Volume, Failure> {
        let mut began = None;
        loop {
            let volume = look_up_settled(&self.ops, self.verb, name, Obstacle::Both).await?;
            match volume.attachment.as_ref().filter(|holder| !holder.repair_worker) {
                None => return Ok(volume),
                Some(holder) if holder.command && began.is_none() && has_ended(holder.process()).is_none() => {
                    return Err(self.in_use(name, &holder.address).hint(hint));
                }
                Some(holder) if began.get_or_insert_with(Instant::now).elapsed() > IN_USE_TIMEOUT => {
                    let by = volume
                        .guest
                        .as_ref()
                        .map_or(&holder.address, |guest| &guest.description);
                    return Err(self.in_use(name, by).hint(hint));
                }
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Looks up a volume, and fails unless it is unused: no guest has it attached, and the metadata servers list no
    /// guest that could reconnect to it.
    ///
    /// Waits briefly for a listed guest to go. When a guest is killed, its export releases the volume first, and
    /// unregisters the guest only once it sees that the process has exited.
    async fn look_up_unused(&self, name: &str, hint: &str) -> Result<admin::Volume, Failure> {
        let mut waits_since = None;
        loop {
            let volume = self.look_up_free(name, hint).await?;
            let Some(guest) = &volume.guest else { return Ok(volume) };
            let since = waits_since.get_or_insert_with(|| {
                self.ops.notify(format!(
                    "waiting for {} to disconnect from volume `{name}`",
                    guest.description
                ));
                Instant::now()
            });
            if since.elapsed() > GUEST_EXIT_TIMEOUT {
                let by = format!("{}, which has not disconnected cleanly", guest.description);
                return Err(self.in_use(name, &by).hint(hint));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn in_use(&self, name: &str, by: &str) -> Failure {
        Failure::new(
            FailureKind::Refused,
            format!("can't {}: volume `{name}` is in use by {by}", self.verb),
        )
    }
}

/// Waits until the cluster has rolled back a failed import. Returns a message for the user about the volume's state.
async fn await_undo(ops: &Ops, held: &admin::Volume, known: increment::ContentIdentity) -> String {
    let name = &held.name;
    let undone = look_up_settled(ops, "import", name, Obstacle::Import).await;
    let Some(volume) = undone.ok().filter(|volume| !volume.importing) else {
        return format!("The cluster will roll back volume `{name}` automatically. Guests can't use it until then.");
    };
    // The rollback alone raises `guest_turn` by one and takes a new layer, so no guest has used the volume since.
    if (volume.id, volume.guest_turn) == (held.id, held.guest_turn + 1) && volume.layer > held.layer + 1 {
        let mut request = admin::UpdateVolumeRequest {
            volume: VolumeSelector::id(held.id),
            ..Default::default()
        };
        known.record(&volume, &mut request);
        // A failure is harmless: without the labels, the next import reads the volume to check its content.
        let _ = update(&ops.meta, name, request).await;
    }
    format!("Volume `{name}` is unchanged.")
}

/// Formats the first 16 bytes of `hash` in hexadecimal.
fn short_hex(hash: &[u8]) -> String {
    format!(
        "{:032x}",
        u128::from_be_bytes(*hash.first_chunk().expect("a hash has at least 16 bytes"))
    )
}

/// Runs blocking `work` on a new thread. Unlike a blocking task of the runtime, the thread does not delay process exit.
async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(work())));
    result
        .await
        .map_err(|_| Failure::failed("the data transfer thread terminated unexpectedly"))?
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Failure {
        let kind = match error {
            OpenError::NotFound(_) => FailureKind::NotFound,
            OpenError::Unreachable(_) => FailureKind::Unreachable,
            _ => FailureKind::Refused,
        };
        Failure::new(kind, error.to_string())
    }
}
