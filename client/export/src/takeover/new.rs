//! The new process's side of a take-over. It executes the requests of the old process.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::OpenError;
use cairn_client::frontend::{Context, DiskId, Event, Flow, Frontend};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::channel::{Channel, Response, out_of_order};
use super::message::VERSIONS;
use super::{Client, Disk, Message, PassedConnection};
use crate::block::Devices;
use crate::limits::{TAKEOVER_FILES_MAX, TAKEOVER_RESPONSE_DEADLINE};
use crate::listen::PassedListener;
use crate::nbd;
use crate::shared::ExportState;

type DescribeResult = Result<Box<VolumeDescription>, OpenError>;

/// A new export process's connection to the running export process that it replaces in a live restart, with the sockets
/// and state received so far.
pub(crate) struct Predecessor {
    export: Arc<ExportState>,
    channel: Arc<Channel>,
    pub(crate) listeners: Vec<PassedListener>,
    prepared: BTreeMap<DiskId, Box<VolumeDescription>>,
    connections: Vec<PassedConnection>,
}

impl Predecessor {
    /// Connects to the running export process at `socket` and receives its listening sockets, as the first step of
    /// replacing it. Returns `None` if no export is running there.
    pub(crate) async fn connect(
        export: &Arc<ExportState>,
        socket: &Path,
        cluster: String,
    ) -> io::Result<Option<Predecessor>> {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        let channel = match UnixStream::connect(socket).await {
            Ok(stream) => export.keep_open(Channel(stream)),
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => return Ok(None),
            Err(error) => return Err(io::Error::other(format!("{}: {error}", socket.display()))),
        };
        channel.check_user()?;
        export.accepts.send_replace(false);
        export.shares_sockets.store(true, Ordering::SeqCst);
        channel
            .send(
                &Message::Hello {
                    versions: VERSIONS,
                    cluster,
                },
                None,
            )
            .await?;
        let mut old = Predecessor {
            export: export.clone(),
            channel,
            listeners: Vec::new(),
            prepared: BTreeMap::new(),
            connections: Vec::new(),
        };
        if !matches!(old.next_step().await?, Message::Welcome(version) if VERSIONS.contains(&version)) {
            return Err(out_of_order());
        }
        old.channel.respond(Ok(())).await?;
        match old.next_step().await? {
            Message::Start => Ok(Some(old)),
            _ => Err(out_of_order()),
        }
    }

    /// Performs the steps of a live restart after which this new export process accepts client connections in place of
    /// the old one. Call this once the I/O threads are running. If it fails, the old process has lost nothing.
    pub(crate) async fn begin(&mut self, devices: Option<&Arc<Devices>>) -> io::Result<()> {
        self.channel.respond(Ok(())).await?;
        let Message::Accept(kept) = self.next_step().await? else {
            return Err(out_of_order());
        };
        self.export.connections.withhold(|it| it.extend(&kept));
        self.export.roster.load();
        if let Some(devices) = devices {
            devices.reload_records()?;
            devices.adopt(|volume| !kept.contains(&volume), &BTreeMap::new(), Vec::new());
        }
        self.export.begin_accepting(std::mem::take(&mut self.listeners));
        Ok(())
    }

    /// Handles `Listener` and `Prepare` messages, and returns the first message of another kind.
    async fn next_step(&mut self) -> io::Result<Message> {
        loop {
            let unresponsive = |_| io::Error::other("the running export process is not responding");
            let response = match timeout(TAKEOVER_RESPONSE_DEADLINE, self.channel.receive())
                .await
                .map_err(unresponsive)??
            {
                (Message::Listener { place, inode }, file) => self.check_passed_socket(file).map(|socket| {
                    self.listeners.push(PassedListener {
                        address: place,
                        inode,
                        socket,
                    })
                }),
                (Message::Prepare(disks), _) => self.prepare(disks).await,
                (Message::Refused(why), _) => return Err(io::Error::other(why)),
                (other, _) => return Ok(other),
            };
            self.channel.respond(response).await?;
        }
    }

    /// Takes over the volumes and their connections from the old export process, one volume at a time. Calls `succeed`
    /// once this process has all of them, before the old process shuts down.
    pub(crate) async fn finish(mut self, devices: Option<&Arc<Devices>>, succeed: impl FnOnce()) -> io::Result<()> {
        let result = self.take_volumes(devices).await;
        if result.is_err() {
            self.channel.closed().await;
            self.connections.clear();
            self.serve(devices, |_| true);
        }
        self.export.shares_sockets.store(false, Ordering::SeqCst);
        succeed();
        let _ = self.channel.respond(Ok(())).await;
        // Until the old process has exited, it could still accept the next take-over request and refuse it.
        let _ = timeout(TAKEOVER_RESPONSE_DEADLINE, self.channel.closed()).await;
        result
    }

    async fn take_volumes(&mut self, devices: Option<&Arc<Devices>>) -> io::Result<()> {
        let mut response = Ok(());
        let mut unread = Vec::new();
        loop {
            self.channel.respond(response).await?;
            let mut received = self.channel.receive().await?;
            let mut earlier_input = std::mem::take(&mut unread);
            if let Message::Connection(state) = &mut received.0 {
                earlier_input.append(&mut state.unread);
                state.unread = earlier_input;
            }
            response = match received {
                (Message::Unread, file) => self.check_passed_socket(file).and_then(|file| {
                    unread = read_passed_file(file).map_err(|error| error.to_string())?;
                    Ok(())
                }),
                (Message::Prepare(disks), _) => self.prepare(disks).await,
                (Message::Connection(state), _) if matches!(state.client, Client::Block(_)) && devices.is_none() => {
                    Err("block devices are not enabled in the new export process".to_string())
                }
                (Message::Connection(state), file) => self
                    .check_passed_socket(file)
                    .map(|socket| self.connections.push(PassedConnection { state, socket })),
                (Message::Serve(volume), _) => {
                    self.serve(devices, |it| it == volume);
                    Ok(())
                }
                (Message::Done, _) => return Ok(()),
                _ => Err(out_of_order().to_string()),
            };
        }
    }

    /// Checks that the socket attached to a message from the old process has arrived, and that fewer than
    /// `TAKEOVER_FILES_MAX` received sockets are held. The kernel silently drops a passed descriptor if the receiver
    /// has too many open files.
    fn check_passed_socket(&self, file: Option<OwnedFd>) -> Result<OwnedFd, String> {
        let file = file.filter(|_| self.listeners.len() + self.connections.len() < TAKEOVER_FILES_MAX);
        file.ok_or_else(|| "the new export process has too many open files".to_string())
    }

    /// Looks up `disks` and fetches their encryption keys, so that everything slow or fallible happens before the old
    /// export process pauses their connections for transfer. This also confirms that the metadata servers are
    /// reachable.
    async fn prepare(&mut self, disks: Vec<Disk>) -> Response {
        self.connections.clear();
        self.prepared.clear();
        for disk in disks {
            let refusal = |why: String| format!("the new export process can't serve `{}`: {why}", disk.name);
            self.export.check_serves(&disk.name).map_err(refusal)?;
            if self.export.config.read_only && !disk.read_only {
                return Err(refusal(
                    "the volume is open for writing, but the new export is read-only".to_string(),
                ));
            }
            let (reply, response) = oneshot::channel();
            self.send(Job::Describe(Describer(disk.clone(), Some(reply))));
            match response.await.unwrap_or(Err(OpenError::Shutdown)) {
                Ok(volume) => drop(self.prepared.insert(disk.id(), volume)),
                // The disk no longer exists, so its guests already get errors.
                Err(OpenError::NotFound(_)) => {}
                Err(error) => return Err(refusal(error.to_string())),
            }
        }
        Ok(())
    }

    fn serve(&mut self, devices: Option<&Arc<Devices>>, is_given: impl Fn(u64) -> bool) {
        let mut parcels = std::mem::take(&mut self.connections);
        let prepared = std::mem::take(&mut self.prepared);
        for parcel in parcels.extract_if(.., |it| matches!(it.state.client, Client::Nbd(_))) {
            if let Some(volume) = prepared.get(&parcel.state.disk.id()) {
                self.send(Job::Adopt(parcel, volume.clone()));
            }
        }
        if let Some(devices) = devices {
            devices.adopt(&is_given, &prepared, parcels);
        }
        self.export
            .connections
            .withhold(|it| it.retain(|volume| !is_given(*volume)));
    }

    fn send(&self, job: Job) {
        self.export
            .takeover_spawner
            .get()
            .expect("it starts with the export")
            .send(job);
    }
}

fn read_passed_file(file: OwnedFd) -> io::Result<Vec<u8>> {
    let file = std::fs::File::from(file);
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

enum Job {
    Describe(Describer),
    Adopt(PassedConnection, Box<VolumeDescription>),
}

/// A frontend (event handler on an I/O thread) in the new export process. On request it starts volume lookups, and
/// starts serving the connections inherited from the old process.
pub(crate) struct Spawner(pub(crate) Arc<ExportState>);

impl Frontend for Spawner {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.0.takeover_spawner.get_or_init(|| cx.address());
        Ok(())
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        let started = match event {
            _ if cx.is_draining() => return Flow::Close,
            Event::Message(job) => match *job.downcast::<Job>().expect("only jobs are sent here") {
                Job::Describe(describer) => cx.add(describer),
                Job::Adopt(parcel, volume) => nbd::adopt(cx, &self.0, parcel, volume),
            },
            _ => Ok(()),
        };
        if let Err(error) = started {
            tracing::warn!("closing a client connection inherited from the old export process: {error}");
        }
        Flow::Wait
    }
}

/// A short-lived frontend (event handler on an I/O thread) that looks up one disk at the metadata servers and fetches
/// its encryption key, before the disk's connections move to this process.
struct Describer(Disk, Option<oneshot::Sender<DescribeResult>>);

impl Frontend for Describer {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        cx.describe(&self.0.name, self.0.lookup());
        Ok(())
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        if let Event::Described(response) = event
            && let Some(reply) = self.1.take()
        {
            let _ = reply.send(response);
        }
        if self.1.is_none() || cx.is_draining() {
            Flow::Close
        } else {
            Flow::Wait
        }
    }

    fn may_open(&self, _volume: &VolumeDescription) -> bool {
        true
    }
}
