//! Lifecycle of one block device. Keeps its record file, its connection and the kernel's device consistent.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_client::frontend::{BlockDevice, PlugPolicy};
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_proto::ids::VolumeId;
use metrics::{counter, gauge};
use tokio::sync::{OnceCell, RwLock, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Command, Handle, Status};
use super::record::{Record, RecordDir};
use super::{Device, Driver, State, kernel};
use crate::AttachError;
use crate::limits::{BLOCK_RELEASE_DEADLINE, BLOCK_RETRY_PAUSE, BLOCK_STEP_DEADLINE};
use crate::shared::GaugeGuard;

/// Receiver that fires when the NBD socket between the export and the kernel has closed. The value is true if the
/// kernel has removed the device. See [`Command::Serve`].
pub(super) type Hangup = oneshot::Receiver<bool>;

pub(super) struct Supervisor {
    pub(super) handle: Handle,
    records: RecordDir,
    record: Mutex<Record>,
    /// Whether the export is shutting down. Each resize holds the read lock, so shutdown waits for it.
    is_shutting_down: Arc<RwLock<bool>>,
    /// Serializes changes to the kernel's device.
    kernel_lock: Arc<tokio::sync::Mutex<()>>,
    released: OnceCell<()>,
}

impl Supervisor {
    pub(super) fn new(handle: Handle, records: RecordDir, record: Record, is_ending: Arc<RwLock<bool>>) -> Supervisor {
        Supervisor {
            handle,
            records,
            record: Mutex::new(record),
            is_shutting_down: is_ending,
            kernel_lock: Arc::default(),
            released: OnceCell::new(),
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current description and state of the block device.
    pub(super) fn device(&self) -> Device {
        let record = self.record().clone();
        let status = self.handle.status();
        let mut device = record.unserved_device(&status.reason);
        if device.state != State::Lost {
            device.state = status.state;
        }
        device
    }

    /// Applies `change` to the block device's persistent record, and saves it to its file. Does nothing if the device
    /// is being removed.
    pub(super) fn update_record(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.record();
        if record.is_removed {
            return Ok(());
        }
        change(&mut record);
        self.records.save(&record)
    }

    pub(super) fn claim(&self, plug: PlugPolicy) {
        let record = self.record();
        self.handle.send(Command::Claim(BlockDevice {
            name: record.guest(),
            family: record.device.family.clone(),
            plug: if record.device.read_only {
                PlugPolicy::ReadOnly
            } else {
                plug
            },
            node: None,
        }));
    }

    /// Creates the block device in three steps: saves its state file, claims ownership of the volume, and creates the
    /// kernel device. This order lets the next export process clean up after a crash (BD1). Returns a receiver that
    /// fires when the kernel's socket closes, and whether the volume may contain data.
    pub(super) async fn create(&self, plug: PlugPolicy) -> Result<(Hangup, bool), AttachError> {
        self.update_record(|_| ())?;
        self.claim(plug);
        let has_data = self.has_data().await?;
        let (socket, hangup) = self.serve_socket()?;
        let scratch = self.records.0.clone();
        let path = self.in_kernel(move |it| kernel::create(it, socket, &scratch)).await?;
        self.update_record(|record| record.device.path = path)?;
        self.update_link().await?;
        self.resize().await?;
        Ok((hangup, has_data))
    }

    /// Points the link in `/dev/cairn` that has the volume's current name to this block device (BD8).
    pub(super) async fn update_link(&self) -> io::Result<()> {
        self.in_kernel(|device| {
            kernel::links::update(device);
            Ok(())
        })
        .await
    }

    /// Waits until the block device is being served and its status satisfies `is_met`. Fails if the device has failed
    /// permanently (`State::Lost`), or on timeout.
    async fn wait_served(&self, is_met: impl Fn(&Status) -> bool) -> Result<Status, AttachError> {
        let is_decided = |it: &Status| it.state == State::Lost || (it.state != State::Waiting && is_met(it));
        let status = wait(&self.handle, is_decided).await?;
        match status.state {
            State::Lost => Err(AttachError::Held(status.reason)),
            _ => Ok(status),
        }
    }

    /// Returns whether the volume may contain data, by querying its block status from start to end.
    pub(super) async fn has_data(&self) -> Result<bool, AttachError> {
        let size = self.wait_served(|_| true).await?.size;
        let mut offset = 0;
        while offset < size {
            let length = size - offset;
            let (reply, result) = oneshot::channel();
            self.handle
                .send(Command::Submit(VolumeOp::BlockStatus { offset, length }, reply));
            let result = timeout(BLOCK_STEP_DEADLINE, result).await;
            match result.map_err(|_| unavailable(&self.handle))? {
                Ok(Ok(VolumeReply::BlockStatus(extents))) if extents.iter().all(|it| !it.data) => {
                    offset += extents.iter().map(|it| it.length).sum::<u64>();
                }
                Ok(Ok(_) | Err(VolumeError::Damaged)) => return Ok(true),
                // The query failed. Wait for the connection's status, which gives the reason.
                _ => return self.wait_served(|_| false).await.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Grows the kernel's device, and returns once it has at least `size` bytes.
    pub(super) async fn grow_to(&self, size: u64) -> Result<(), AttachError> {
        let _resizing = self.handle.begin_resize();
        let growing = async {
            while self.device().size < size {
                self.wait_served(|it| it.size >= size && it.is_progressing).await?;
                self.resize().await?;
            }
            Ok(())
        };
        let grown = timeout(BLOCK_STEP_DEADLINE, growing).await;
        grown.unwrap_or_else(|_| Err(unavailable(&self.handle)))
    }

    /// Resizes the kernel's device to the size of the volume.
    ///
    /// During a resize the kernel waits for all in-flight requests and accepts no other generic netlink call, so it
    /// cannot be given a new socket. A resize therefore starts only while requests are completing, and the export does
    /// not exit until it is done.
    async fn resize(&self) -> io::Result<()> {
        let _resizing = self.handle.begin_resize();
        let is_ending = self.is_shutting_down.clone().read_owned().await;
        let status = self.handle.status.clone();
        let resize = move |device: &Device| {
            let size = kernel::size(device)?;
            let status = status.borrow().clone();
            match device.driver == Driver::Nbd && status.size > size && (status.is_progressing || size == 0) {
                _ if *is_ending => Err(io::Error::other(SHUTTING_DOWN)),
                true => kernel::nbd::resize(device, status.size),
                false => Ok(()),
            }
        };
        self.in_kernel(resize).await
    }

    /// Makes all I/O of the block device fail permanently, and releases its volume for other clients. The failure is
    /// saved to the device's state file first, because after the release nothing else would stop a restarted server
    /// from claiming the volume for this device again.
    pub(super) async fn retire(&self, why: &str) -> io::Result<()> {
        self.mark_lost(why)?;
        self.release_volume().await;
        Ok(())
    }

    fn mark_lost(&self, why: &str) -> io::Result<()> {
        self.handle.send(Command::Fail(why.to_string()));
        self.update_record(|Record { device, .. }| {
            if device.state != State::Lost {
                tracing::warn!(
                    volume = device.name,
                    "block device {} is no longer usable: {why}",
                    device.path.display()
                );
                (device.state, device.reason) = (State::Lost, why.to_string());
            }
        })
    }

    async fn release_volume(&self) {
        let say = || {
            let record = self.record();
            let (reply, said) = oneshot::channel();
            let volume = VolumeId(record.device.volume);
            self.handle.send(Command::Release(volume, record.guest(), reply));
            async move { drop(timeout(BLOCK_RELEASE_DEADLINE, said).await) }
        };
        self.released.get_or_init(say).await;
    }

    /// Removes the kernel's block device, releases the volume and deletes the device's state file. Each step is
    /// idempotent, so a later export process can finish an interrupted removal.
    pub(super) async fn remove(&self) -> io::Result<()> {
        // Ignore errors: a full file system must not prevent the removal.
        let _ = self.update_record(|record| record.is_removed = true);
        // Fail the requests first, because the kernel cannot disconnect while its socket buffer is full.
        self.handle
            .send(Command::Fail("the block device was detached".to_string()));
        self.in_kernel(kernel::remove).await?;
        self.release_volume().await;
        self.records.remove(&self.record());
        Ok(())
    }

    /// Supervises the block device, reconnecting and resizing it as needed, until it is removed or the export shuts
    /// down.
    pub(super) async fn run(&self, mut hangup: Option<Hangup>) {
        let mut status = self.handle.status.clone();
        loop {
            let state = status.borrow_and_update().state;
            let _counted = GaugeGuard::new(&gauge!("cairn_export_block_devices", "state" => state.to_string()));
            let result = self.reconcile(&mut hangup).await;
            match &result {
                Ok(false) => return,
                Ok(true) => {}
                Err(error) => tracing::warn!("{}: {error}", self.device().path.display()),
            }
            tokio::select! {
                            biased;
                            Some(is_removed) = async { hangup.as_mut()?.await.ok().or(Some(false)) } => {
                                hangup = None;
                                if is_removed {
            // Clear the path so that no further request goes to the kernel, which would log an error.
            let _ = self.update_record(|record| (record.is_removed, record.device.path) = (true, PathBuf::new()));
                                } else {
                                    sleep(BLOCK_RETRY_PAUSE).await;
                                }
                            }
                            _ = status.changed() => {}
                            () = sleep(BLOCK_RETRY_PAUSE), if result.is_err() => {}
                        }
            if status.has_changed().is_err() {
                return;
            }
        }
    }

    /// Performs one supervision step: reconnects, resizes or removes the device as needed. Returns whether the device
    /// still exists.
    async fn reconcile(&self, hangup: &mut Option<Hangup>) -> io::Result<bool> {
        let device = self.device();
        let mut exists = self.record().has_device();
        if exists && hangup.is_none() && device.driver == Driver::Loop {
            exists = kernel::is_ours(&device)?;
            self.retire("the export was restarted, and loop devices do not survive a restart")
                .await?;
        } else if exists && hangup.is_none() && device.state != State::Waiting {
            let (socket, next) = self.serve_socket()?;
            *hangup = Some(next);
            exists = self.in_kernel(move |it| kernel::nbd::reconnect(it, &socket)).await?;
            counter!("cairn_export_block_reconnects_total").increment(exists.into());
        }
        match device.state {
            _ if !exists => self.remove().await?,
            State::Lost => self.mark_lost(&device.reason)?,
            State::Serving | State::Following if self.handle.status().size > device.size => self.resize().await?,
            _ => {}
        }
        Ok(exists)
    }

    /// Creates a socket pair and starts serving one end. Returns the kernel's end and a receiver that fires when the
    /// socket closes.
    fn serve_socket(&self) -> io::Result<(UnixStream, Hangup)> {
        let record = self.record();
        let (ended, hangup) = oneshot::channel();
        let (own, theirs) = kernel::socket_pair(&record.device)?;
        self.handle
            .send(Command::Serve(own, Vec::new(), record.device.read_only, ended));
        Ok((theirs, hangup))
    }

    pub(super) async fn in_kernel<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Device) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let turn = self.kernel_lock.clone().lock_owned().await;
        let device = self.record().device.clone();
        tokio::task::spawn_blocking(move || (work(&device), turn)).await?.0
    }
}

const SHUTTING_DOWN: &str = "the export is shutting down: try again";

/// Waits up to `BLOCK_STEP_DEADLINE` for the connection's status to satisfy `is_met`.
pub(super) async fn wait(handle: &Handle, is_met: impl Fn(&Status) -> bool) -> Result<Status, AttachError> {
    let mut status = handle.status.clone();
    match timeout(BLOCK_STEP_DEADLINE, status.wait_for(is_met)).await {
        Ok(Ok(status)) => Ok(status.clone()),
        Ok(Err(_)) => Err(AttachError::Unavailable(SHUTTING_DOWN.to_string())),
        Err(_) => Err(unavailable(handle)),
    }
}

fn unavailable(handle: &Handle) -> AttachError {
    let reason = Some(handle.status().reason).filter(|it| !it.is_empty());
    AttachError::Unavailable(reason.unwrap_or_else(|| "the volume's storage nodes have not responded yet".to_string()))
}
