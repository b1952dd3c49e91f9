//! Tracks all block devices of an export and handles each [`BlockRequest`] from the control socket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::{fmt, io};

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::OpenError;
use cairn_client::frontend::{DiskId, Lookup, PlugPolicy};
use cairn_proto::ids::{GuestName, Layer, VolumeId};
use cairn_proto::shell::quote_path;
use metrics::{counter, gauge};
use rustix::net::{RecvFlags, recv};
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::{RwLock, oneshot};

use super::connection::{Command, Handle};
use super::record::{Record, RecordDir};
use super::supervisor::{Hangup, Supervisor, wait};
use super::{AttachOutcome, AttachRequest, BlockRequest, Device, Disk, Driver, State, kernel};
use crate::AttachError;
use crate::limits::{BLOCK_DEVICES_MAX, BLOCK_LABEL_BYTES_MAX};
use crate::listen::create_private_dir;
use crate::shared::ExportState;
use crate::takeover::{self, Client, PassedConnection};

pub(crate) struct Devices {
    export: Arc<ExportState>,
    cluster: String,
    /// The cluster's name and id, for messages.
    cluster_description: String,
    records: RecordDir,
    table: Mutex<Table>,
    is_shutting_down: Arc<RwLock<bool>>,
}

#[derive(Default)]
struct Table {
    by_guest: BTreeMap<String, Arc<Supervisor>>,
    /// Saved state of block devices that this process has found in its directory but does not serve yet.
    unserved: Vec<Record>,
    /// Per-disk locks that serialize attach requests.
    attach_locks: BTreeMap<DiskId, Weak<tokio::sync::Mutex<()>>>,
}

impl Devices {
    /// Loads the saved state of the block devices in `dir`, and resumes serving them. Each device keeps its previous
    /// identity, so the cluster treats it as the same user of its volume and does not fence it (BD1).
    pub(crate) fn start(
        export: Arc<ExportState>,
        dir: &Path,
        identity: &cairn_trust::Identity,
    ) -> io::Result<Arc<Devices>> {
        let records = RecordDir::of(dir);
        let found = create_private_dir(&records.0, 0o700).and_then(|()| records.load());
        let found = found.map_err(|error| io::Error::other(format!("{}: {error}", records.0.display())))?;
        let devices = Arc::new(Devices {
            export,
            cluster: identity.cluster().to_string(),
            cluster_description: identity.describe_cluster(),
            records,
            table: Mutex::default(),
            is_shutting_down: Arc::default(),
        });
        for Record { device, .. } in found.iter().filter(|it| it.has_device()) {
            let why = match device.cluster == devices.cluster {
                false => "belongs to another cluster",
                true if devices.export.config.read_only && !device.read_only => {
                    "is writable, but the export is now read-only"
                }
                true => continue,
            };
            let path = device.path.display();
            let dir = quote_path(dir);
            return Err(io::Error::other(format!(
                "block device {path} {why}: start the export with its previous settings, or run `cairn detach {path} \
                 --force --dir {dir}`"
            )));
        }
        counter!("cairn_export_block_reconnects_total").increment(0);
        for state in [State::Serving, State::Waiting, State::Following, State::Lost] {
            gauge!("cairn_export_block_devices", "state" => state.to_string()).increment(0);
        }
        if devices.export.is_accepting() {
            devices.table().unserved = found;
            devices.adopt(|_| true, &BTreeMap::new(), Vec::new());
        }
        Ok(devices)
    }

    /// Rereads the block devices' state files, and remembers the devices that this process does not serve yet.
    pub(crate) fn reload_records(&self) -> io::Result<()> {
        let mut found = self.records.load()?;
        let mut table = self.table();
        table.by_guest.retain(|_, it| it.handle.status.has_changed().is_ok());
        found.retain(|it| !table.by_guest.contains_key(&it.device.guest));
        table.unserved = found;
        Ok(())
    }

    /// Resumes serving those block devices left by a previous server process whose volume id satisfies `is_given`. In a
    /// live restart, `parcels` holds the kernel sockets that the old process has passed on, and `prepared` the volume
    /// metadata fetched in advance.
    pub(crate) fn adopt(
        self: &Arc<Self>,
        is_given: impl Fn(u64) -> bool,
        prepared: &BTreeMap<DiskId, Box<VolumeDescription>>,
        mut parcels: Vec<PassedConnection>,
    ) {
        let records = Vec::from_iter(self.table().unserved.extract_if(.., |it| is_given(it.device.volume)));
        for mut record in records {
            self.records.refresh(&mut record);
            let device = &record.device;
            let client = Client::Block(record.guest().0);
            let parcel = parcels.extract_if(.., |it| it.state.client == client).next();
            let id = (VolumeId(device.volume), record.snapshot.map(Layer));
            let disk = takeover::Disk::new(id, &device.name, device.read_only);
            let keeper = self.new_supervisor(Handle::start(&self.export, Some(disk)), record.clone());
            keeper.claim(PlugPolicy::Resumed);
            if device.state == State::Lost {
                keeper.handle.send(Command::Fail(device.reason.clone()));
            } else if parcel.as_ref().is_some_and(|it| it.state.is_refused) {
                keeper.handle.send(Command::Fail(
                    "the block device has lost access to its volume".to_string(),
                ));
            } else if record.has_device() && (device.driver == Driver::Nbd || parcel.is_some()) {
                tracing::info!(
                    volume = device.name,
                    "resuming I/O on existing block device {}",
                    device.path.display()
                );
                keeper.handle.send(Command::Open(
                    device.name.clone(),
                    record.lookup(),
                    prepared.get(&id).cloned(),
                ));
            }
            let hangup = parcel.map(|PassedConnection { state, socket }| {
                let (ended, hangup) = oneshot::channel();
                keeper
                    .handle
                    .send(Command::Serve(socket.into(), state.unread, device.read_only, ended));
                hangup
            });
            self.supervise(keeper, hangup);
        }
    }

    /// Resumes serving the block devices after a new export process has failed to take over from this one. Includes the
    /// devices that had already moved to the new process.
    pub(crate) async fn resume_serving(self: &Arc<Self>) {
        // A resize that blocked `begin_shutdown` may still be running, so take the write lock only if necessary.
        if *self.is_shutting_down.read().await {
            *self.is_shutting_down.write().await = false;
        }
        match self.reload_records() {
            Ok(()) => self.adopt(|_| true, &BTreeMap::new(), Vec::new()),
            Err(error) => tracing::error!("I/O on block devices is blocked until the export is restarted: {error}"),
        }
    }

    /// Prepares the block devices for the export's shutdown: waits for resizes in progress, and prevents new ones from
    /// starting.
    pub(crate) async fn begin_shutdown(&self) {
        *self.is_shutting_down.write().await = true;
    }

    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        call: BlockRequest,
        caller: &UnixStream,
    ) -> Result<Value, AttachError> {
        let awaited = self.table().unserved.clone();
        let find = |guest: &str| {
            if awaited.iter().any(|it| it.device.guest == guest) {
                return Err(AttachError::Unavailable(format!("{}: try again", OpenError::Withheld)));
            }
            self.table()
                .by_guest
                .get(guest)
                .cloned()
                .ok_or(AttachError::NotAttached)
        };
        Ok(match call {
            BlockRequest::Attach(request) => json!(self.attach(&request, caller).await?),
            BlockRequest::List => {
                let awaited = awaited
                    .iter()
                    .filter(|it| it.has_device())
                    .map(|it| it.clone().unserved_device(&OpenError::Withheld.to_string()));
                json!(Vec::from_iter(
                    self.supervisors().iter().map(|it| it.device()).chain(awaited)
                ))
            }
            BlockRequest::Grow(guest) => json!(self.grow(&*find(&guest)?).await?),
            BlockRequest::Retire(guest) => {
                let keeper = find(&guest)?;
                keeper.retire("the block device was replaced by another one").await?;
                json!(keeper.device())
            }
            BlockRequest::Remove(guest) => {
                find(&guest)?.remove().await?;
                self.table().by_guest.remove(&guest);
                Value::Null
            }
        })
    }

    async fn attach(
        self: &Arc<Self>,
        request: &AttachRequest,
        caller: &UnixStream,
    ) -> Result<AttachOutcome, AttachError> {
        let (name, lookup) = self.check(request).await?;
        let (mut handle, disk, name) = self.open(name, lookup).await?;
        let _turn = self.attach_lock(disk).lock_owned().await;
        let record = self.new_record(request, disk, name.clone(), handle.status().size);
        if let Some(keeper) = self.supervisors().into_iter().find(|it| is_reusable(it, &record)) {
            match reattach(&keeper, &record.device).await {
                // The existing device has just turned out to be lost, and so has the attachment that `handle` shares
                // with it. Reopen the volume.
                Err(AttachError::Held(_)) => (handle, ..) = self.open(name, record.lookup()).await?,
                result => return result,
            }
        }
        if self.table().by_guest.len() >= BLOCK_DEVICES_MAX {
            let why = format!("this export has reached its limit of {BLOCK_DEVICES_MAX} block devices: detach some");
            return Err(AttachError::Refused(why));
        }
        let keeper = self.new_supervisor(handle, record);
        match keeper
            .create(if request.force {
                PlugPolicy::Forced
            } else {
                PlugPolicy::New
            })
            .await
        {
            Ok((hangup, has_data)) => {
                let device = keeper.device();
                let is_new = true;
                tracing::info!(
                    volume = device.name,
                    "volume attached as block device {}",
                    device.path.display()
                );
                self.supervise(keeper.clone(), Some(hangup));
                // If the caller has disconnected, no program would know about the device, and it would hold the volume
                // forever.
                if matches!(recv(caller, &mut [0u8; 1], RecvFlags::DONTWAIT), Ok((0, _))) {
                    keeper.remove().await?;
                }
                Ok(AttachOutcome {
                    device,
                    is_new,
                    has_data,
                })
            }
            Err(error) => {
                if keeper.remove().await.is_err() {
                    self.supervise(keeper, None);
                }
                Err(error)
            }
        }
    }

    /// Validates the attach `request` as far as possible up front, so that a request that is going to fail does not
    /// fence the volume's current user. Returns the name and lookup key of the volume.
    async fn check(&self, request: &AttachRequest) -> Result<(String, Lookup), AttachError> {
        let is_bad = |family: &String| family.is_empty() || family.len() > BLOCK_LABEL_BYTES_MAX;
        if request.label.len() > BLOCK_LABEL_BYTES_MAX || request.family.as_ref().is_some_and(is_bad) {
            let why = format!("a block device's `family` and `label` must be 1 to {BLOCK_LABEL_BYTES_MAX} bytes long");
            return Err(AttachError::Refused(why));
        }
        let driver = request.driver;
        let checked = tokio::task::spawn_blocking(move || kernel::check(driver)).await;
        checked.map_err(io::Error::from)??;
        match &request.disk {
            Disk::Name(name) => {
                self.export.check_serves(name).map_err(AttachError::Refused)?;
                Ok((name.clone(), Lookup::Name))
            }
            Disk::Id { cluster, .. } if *cluster != self.cluster => Err(AttachError::NotFound(format!(
                "the volume belongs to cluster {cluster}, but this export serves cluster {}",
                self.cluster_description
            ))),
            Disk::Id { volume, .. } => Ok((format!("with id {volume}"), Lookup::LiveId(VolumeId(*volume)))),
        }
    }

    /// Opens a volume or snapshot on a new block device connection. Returns the connection's handle and the disk's id
    /// and name. As a side effect, all users of the disk in this export learn its current size.
    async fn open(&self, name: String, lookup: Lookup) -> Result<(Handle, DiskId, String), AttachError> {
        let handle = Handle::start(&self.export, None);
        handle.send(Command::Open(name, lookup, None));
        let status = wait(&handle, |it| it.disk.is_some() || it.open_error.is_some()).await?;
        match status.disk {
            Some((disk, name)) => Ok((handle, disk, name)),
            None => Err(status.open_error.expect("it was waited for")(status.reason)),
        }
    }

    async fn grow(&self, keeper: &Supervisor) -> Result<Device, AttachError> {
        let device = keeper.device();
        let lookup = keeper.record().lookup();
        let size = self.open(device.name, lookup).await?.0.status().size;
        if device.driver == Driver::Loop && size > device.size {
            return Err(AttachError::Refused(
                "a loop device can't be resized: detach the volume and attach it again".to_string(),
            ));
        }
        keeper.grow_to(size).await?;
        Ok(keeper.device())
    }

    fn new_record(&self, request: &AttachRequest, (volume, snapshot): DiskId, name: String, size: u64) -> Record {
        let device = Device {
            path: PathBuf::new(),
            guest: GuestName(*cairn_trust::random()).to_string(),
            read_only: request.read_only || self.export.is_read_only(&name),
            name,
            cluster: self.cluster.clone(),
            volume: volume.0,
            size,
            driver: request.driver,
            family: request.family.clone(),
            label: request.label.clone(),
            state: State::Waiting,
            reason: String::new(),
        };
        Record {
            device,
            snapshot: snapshot.map(|layer| layer.0),
            is_removed: false,
        }
    }

    fn new_supervisor(&self, handle: Handle, record: Record) -> Arc<Supervisor> {
        Arc::new(Supervisor::new(
            handle,
            self.records.clone(),
            record,
            self.is_shutting_down.clone(),
        ))
    }

    fn supervise(self: &Arc<Self>, keeper: Arc<Supervisor>, hangup: Option<Hangup>) {
        let devices = self.clone();
        let guest = keeper.device().guest;
        self.table().by_guest.insert(guest.clone(), keeper.clone());
        tokio::spawn(async move {
            keeper.run(hangup).await;
            // `run` also returns during shutdown, when the device must remain listed.
            if keeper.record().is_removed {
                devices.table().by_guest.remove(&guest);
            }
        });
    }

    fn supervisors(&self) -> Vec<Arc<Supervisor>> {
        let mut all = Vec::from_iter(self.table().by_guest.values().cloned());
        all.retain(|it| it.record().has_device());
        all
    }

    fn attach_lock(&self, disk: DiskId) -> Arc<tokio::sync::Mutex<()>> {
        let turns = &mut self.table().attach_locks;
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&disk).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(disk, Arc::downgrade(&turn));
        turn
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the existing block device supervised by `keeper` can be reused for the attach request described by
/// `new`: the volume and options must match, and the device must not have failed permanently.
fn is_reusable(keeper: &Supervisor, new: &Record) -> bool {
    let key = |it: &Record| {
        let Device {
            driver,
            read_only,
            family,
            label,
            ..
        } = it.device.clone();
        (it.lookup(), driver, read_only, family, label)
    };
    let is_same = key(&keeper.record()) == key(new);
    is_same && keeper.device().state != State::Lost
}

async fn reattach(keeper: &Supervisor, wanted: &Device) -> Result<AttachOutcome, AttachError> {
    keeper.update_record(|record| record.device.name.clone_from(&wanted.name))?;
    if wanted.driver == Driver::Nbd {
        // An interrupted detach may have left the device marked for removal on last close.
        if !keeper.in_kernel(kernel::nbd::persist).await? {
            keeper.remove().await?;
        }
        keeper.grow_to(wanted.size).await?;
    }
    let has_data = keeper.has_data().await?;
    keeper.update_link().await?;
    Ok(AttachOutcome {
        has_data,
        device: keeper.device(),
        is_new: false,
    })
}

impl fmt::Debug for Devices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Devices").finish_non_exhaustive()
    }
}
