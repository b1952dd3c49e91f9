//! The life of one device: it keeps the record, the connection and the kernel in step.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_client::frontend::{BlockDevice, Plug};
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_proto::ids::VolumeId;
use metrics::{counter, gauge};
use tokio::sync::{OnceCell, RwLock, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Handle, Order, Status};
use super::record::{Record, Records};
use super::{Device, Driver, State, kernel};
use crate::AttachError;
use crate::limits::{BLOCK_GOODBYE_DEADLINE, BLOCK_RETRY_PAUSE, BLOCK_STEP_DEADLINE};
use crate::shared::Counted;

/// Tells the end of a socket: see [`Order::Serve`].
pub(super) type Hangup = oneshot::Receiver<bool>;

pub(super) struct Keeper {
    pub(super) handle: Handle,
    records: Records,
    record: Mutex<Record>,
    /// Whether the export ends. Each resize holds it for reading.
    is_ending: Arc<RwLock<bool>>,
    /// One change of the kernel's device at a time.
    turn: Arc<tokio::sync::Mutex<()>>,
    goodbye: OnceCell<()>,
}

impl Keeper {
    pub(super) fn new(handle: Handle, records: Records, record: Record, is_ending: Arc<RwLock<bool>>) -> Keeper {
        Keeper {
            handle,
            records,
            record: Mutex::new(record),
            is_ending,
            turn: Arc::default(),
            goodbye: OnceCell::new(),
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The device as it is now.
    pub(super) fn device(&self) -> Device {
        let (record, status) = (self.record().clone(), self.handle.now());
        let mut device = record.waiting(&status.reason);
        if device.state != State::Lost {
            device.state = status.state;
        }
        device
    }

    /// Changes the record, unless the device is being removed.
    pub(super) fn note(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.record();
        if record.is_removed {
            return Ok(());
        }
        change(&mut record);
        self.records.save(&record)
    }

    pub(super) fn begin(&self, plug: Plug) {
        let record = self.record();
        self.handle.send(Order::Begin(BlockDevice {
            name: record.guest(),
            family: record.device.family.clone(),
            plug: if record.device.read_only { Plug::ReadOnly } else { plug },
            node: None,
        }));
    }

    /// B1: the record, then the grant, then the device. Also returns whether the disk has data.
    pub(super) async fn create(&self, plug: Plug) -> Result<(Hangup, bool), AttachError> {
        self.note(|_| ())?;
        self.begin(plug);
        let has_data = self.has_data().await?;
        let ((socket, hangup), scratch) = (self.serve_socket()?, self.records.0.clone());
        let path = self.in_kernel(move |it| kernel::create(it, socket, &scratch)).await?;
        self.note(|record| record.device.path = path)?;
        self.resize().await?;
        Ok((hangup, has_data))
    }

    /// Waits until the device is served, and meets a condition.
    async fn wait_served(&self, is_met: impl Fn(&Status) -> bool) -> Result<Status, AttachError> {
        let is_decided = |it: &Status| it.state == State::Lost || (it.state != State::Waiting && is_met(it));
        let status = wait(&self.handle, is_decided).await?;
        match status.state {
            State::Lost => Err(AttachError::Held(status.reason)),
            _ => Ok(status),
        }
    }

    /// Asks for the block status of the whole disk.
    pub(super) async fn has_data(&self) -> Result<bool, AttachError> {
        let (size, mut offset) = (self.wait_served(|_| true).await?.size, 0);
        while offset < size {
            let (length, (reply, result)) = (size - offset, oneshot::channel());
            self.handle
                .send(Order::Submit(VolumeOp::BlockStatus { offset, length }, reply));
            let result = timeout(BLOCK_STEP_DEADLINE, result).await;
            match result.map_err(|_| unavailable(&self.handle))? {
                Ok(Ok(VolumeReply::BlockStatus(extents))) if extents.iter().all(|it| !it.data) => {
                    offset += extents.iter().map(|it| it.length).sum::<u64>();
                }
                Ok(Ok(_) | Err(VolumeError::Damaged)) => return Ok(true),
                // The status tells why.
                _ => return self.wait_served(|_| false).await.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Returns when the device has at least this size.
    pub(super) async fn grow_to(&self, size: u64) -> Result<(), AttachError> {
        let growing = async {
            while self.device().size < size {
                self.wait_served(|it| it.size >= size && it.is_flowing).await?;
                self.resize().await?;
            }
            Ok(())
        };
        let grown = timeout(BLOCK_STEP_DEADLINE, growing).await;
        grown.unwrap_or_else(|_| Err(unavailable(&self.handle)))
    }

    /// While the kernel waits for the open requests, it takes no other call of generic netlink, and so no new socket.
    /// So a resize begins only while requests get answers, and the export does not end before it.
    async fn resize(&self) -> io::Result<()> {
        let (is_ending, status) = (self.is_ending.clone().read_owned().await, self.handle.status.clone());
        let resize = move |device: &Device| {
            let (is_ending, size, status) = (is_ending, kernel::size(device)?, status.borrow().clone());
            match device.driver == Driver::Nbd && status.size > size && (status.is_flowing || size == 0) {
                _ if *is_ending => Err(io::Error::other(SHUTTING_DOWN)),
                true => kernel::nbd::resize(device, status.size),
                false => Ok(()),
            }
        };
        self.in_kernel(resize).await
    }

    /// The record comes first: after the goodbye, meta does not know the name as lost.
    pub(super) async fn retire(&self, why: &str) -> io::Result<()> {
        self.lose(why)?;
        self.say_goodbye().await;
        Ok(())
    }

    fn lose(&self, why: &str) -> io::Result<()> {
        self.handle.send(Order::Fail(why.to_string()));
        self.note(|Record { device, .. }| {
            if device.state != State::Lost {
                tracing::warn!(volume = device.name, "{} is lost: {why}", device.path.display());
                (device.state, device.reason) = (State::Lost, why.to_string());
            }
        })
    }

    async fn say_goodbye(&self) {
        let say = || {
            let (record, (reply, said)) = (self.record(), oneshot::channel());
            let volume = VolumeId(record.device.volume);
            self.handle.send(Order::Goodbye(volume, record.guest(), reply));
            async move { drop(timeout(BLOCK_GOODBYE_DEADLINE, said).await) }
        };
        self.goodbye.get_or_init(say).await;
    }

    /// Each step can be repeated, also by the next export.
    pub(super) async fn remove(&self) -> io::Result<()> {
        // A full directory must not keep a device.
        let _ = self.note(|record| record.is_removed = true);
        // The kernel can't disconnect while its socket is full.
        self.handle.send(Order::Fail("it is detached".to_string()));
        self.in_kernel(kernel::remove).await?;
        self.say_goodbye().await;
        self.records.remove(&self.record());
        Ok(())
    }

    /// Looks after the device until it is removed, or the export ends.
    pub(super) async fn run(&self, mut hangup: Option<Hangup>) {
        let mut status = self.handle.status.clone();
        loop {
            let state = status.borrow_and_update().state;
            let _counted = Counted::new(&gauge!("cairn_export_block_devices", "state" => state.to_string()));
            let result = self.tend(&mut hangup).await;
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
            // Without a path the kernel is not asked again, which would log an error.
            let _ = self.note(|record| (record.is_removed, record.device.path) = (true, PathBuf::new()));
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

    /// Returns whether the device still exists.
    async fn tend(&self, hangup: &mut Option<Hangup>) -> io::Result<bool> {
        let (device, mut exists) = (self.device(), self.record().has_device());
        if exists && hangup.is_none() && device.driver == Driver::Loop {
            exists = kernel::is_ours(&device)?;
            self.retire("a loop device does not outlive its export").await?;
        } else if exists && hangup.is_none() && device.state != State::Waiting {
            let (socket, next) = self.serve_socket()?;
            *hangup = Some(next);
            exists = self.in_kernel(move |it| kernel::nbd::reconnect(it, &socket)).await?;
            counter!("cairn_export_block_reconnects_total").increment(exists.into());
        }
        match device.state {
            _ if !exists => self.remove().await?,
            State::Lost => self.lose(&device.reason)?,
            State::Serving | State::Following if self.handle.now().size > device.size => self.resize().await?,
            _ => {}
        }
        Ok(exists)
    }

    /// Returns the kernel's end.
    fn serve_socket(&self) -> io::Result<(UnixStream, Hangup)> {
        let (record, (ended, hangup)) = (self.record(), oneshot::channel());
        let (own, theirs) = kernel::socket_pair(&record.device)?;
        self.handle
            .send(Order::Serve(own, Vec::new(), record.device.read_only, ended));
        Ok((theirs, hangup))
    }

    pub(super) async fn in_kernel<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Device) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let turn = self.turn.clone().lock_owned().await;
        let device = self.record().device.clone();
        tokio::task::spawn_blocking(move || (work(&device), turn)).await?.0
    }
}

const SHUTTING_DOWN: &str = "the export is shutting down: try again";

/// Waits for a status, as long as one step of a call may take.
pub(super) async fn wait(handle: &Handle, is_met: impl Fn(&Status) -> bool) -> Result<Status, AttachError> {
    let mut status = handle.status.clone();
    match timeout(BLOCK_STEP_DEADLINE, status.wait_for(is_met)).await {
        Ok(Ok(status)) => Ok(status.clone()),
        Ok(Err(_)) => Err(AttachError::Unavailable(SHUTTING_DOWN.to_string())),
        Err(_) => Err(unavailable(handle)),
    }
}

fn unavailable(handle: &Handle) -> AttachError {
    let reason = Some(handle.now().reason).filter(|it| !it.is_empty());
    AttachError::Unavailable(reason.unwrap_or_else(|| "the volume's storage nodes have not answered yet".to_string()))
}
