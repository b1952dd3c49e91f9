//! The old process's side of a take-over. It drives the protocol, and resumes serving if the take-over fails.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::{MemfdFlags, memfd_create};
use tokio::net::UnixListener;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::channel::{Channel, Response, out_of_order};
use super::message::VERSIONS;
use super::{Disk, Message, PassedConnection};
use crate::block::Devices;
use crate::limits::{
    CONTROL_DEADLINE, TAKEOVER_AGAIN, TAKEOVER_LOOK_PAUSE, TAKEOVER_PAUSE_MAX, TAKEOVER_STEP_DEADLINE,
    TAKEOVER_UNREAD_BYTES_MAX,
};
use crate::listen::PassedListener;
use crate::shared::ExportState;
use crate::vhost;

/// Listens for a new export process and hands the export over to it.
pub(crate) struct TakeoverSender {
    pub(crate) export: Arc<ExportState>,
    pub(crate) devices: Option<Arc<Devices>>,
    pub(crate) cluster: String,
    /// The cluster's name and id, for messages.
    pub(crate) cluster_description: String,
    pub(crate) listener: UnixListener,
    /// All listening sockets to pass to the new export process, except the vhost-user ones.
    pub(crate) listeners: Vec<PassedListener>,
}

impl TakeoverSender {
    /// Serves take-over attempts, and returns once a new process has taken over everything.
    pub(crate) async fn run(&self) {
        loop {
            let channel = self.export.keep_open(self.accept().await);
            let result = tokio::select! {
                result = self.hand_over(&channel) => result,
                never = self.refuse_others() => match never {},
            };
            let Err(error) = result else { return };
            if self.export.shares_sockets.load(Ordering::SeqCst) {
                channel.kill_peer().await;
            } else {
                let _ = timeout(TAKEOVER_STEP_DEADLINE, channel.respond(Err(error.to_string()))).await;
            }
            self.resume_serving().await;
            tracing::warn!("takeover by a new export process failed; this process continues to serve I/O: {error}");
        }
    }

    async fn accept(&self) -> Channel {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => return Channel(stream),
                Err(_) => sleep(TAKEOVER_STEP_DEADLINE).await,
            }
        }
    }

    async fn refuse_others(&self) -> Infallible {
        loop {
            let channel = self.accept().await;
            let _ = timeout(TAKEOVER_STEP_DEADLINE, channel.receive()).await;
            let why =
                "another takeover of this export is still in progress: the export's log shows what it is waiting for";
            let _ = channel.respond(Err(why.to_string())).await;
        }
    }

    async fn hand_over(&self, channel: &Channel) -> io::Result<()> {
        let members = &self.export.connections;
        self.handshake(channel).await?;
        send_listeners(channel, &self.listeners).await?;
        channel.request_or_abort(Message::Start, None).await?;
        for disks in members.disks().into_values() {
            channel
                .request_or_abort(Message::Prepare(Vec::from_iter(disks)), None)
                .await?;
        }
        self.stop_accepting(channel).await?;
        let mut kept = members.disks();
        self.export.shares_sockets.store(true, Ordering::SeqCst);
        channel
            .request_or_abort(Message::Accept(kept.keys().copied().collect()), None)
            .await?;
        let _ = timeout(TAKEOVER_STEP_DEADLINE, members.of(None).close()).await;
        loop {
            for (volume, disks) in std::mem::take(&mut kept) {
                if let Err(why) = self.hand_over_volume(channel, volume, &disks).await? {
                    let name = disks.first().map(|it| it.name.as_str());
                    let pause = TAKEOVER_AGAIN.as_secs();
                    tracing::warn!(
                        volume = name,
                        "can't hand the volume over to the new export process yet; retrying in {pause} s: {why}"
                    );
                    kept.insert(volume, disks);
                }
            }
            if kept.is_empty() {
                return channel.request_or_abort(Message::Done, None).await;
            }
            // If the new process exits during this wait, the next request fails.
            let _ = timeout(TAKEOVER_AGAIN, channel.closed()).await;
        }
    }

    /// Checks the new process, and agrees with it on a protocol version.
    async fn handshake(&self, channel: &Channel) -> io::Result<()> {
        channel.check_user()?;
        let Message::Hello { versions, cluster } = timeout(CONTROL_DEADLINE, channel.receive()).await??.0 else {
            return Err(out_of_order());
        };
        let Some(version) = VERSIONS.rev().find(|it| versions.contains(it)) else {
            return Err(io::Error::other(format!(
                "incompatible takeover protocol: the running export supports versions {VERSIONS:?}, the new one \
                 {versions:?}; upgrade one release at a time, or restart the export"
            )));
        };
        if cluster != self.cluster {
            let why = format!(
                "the running export serves a different cluster, {}: check the credential",
                self.cluster_description
            );
            return Err(io::Error::other(why));
        }
        channel.request_or_abort(Message::Welcome(version), None).await?;
        Ok(())
    }

    /// Stops accepting connections and control requests, and passes the vhost-user listeners. From here on, new clients
    /// wait in the listen queues.
    async fn stop_accepting(&self, channel: &Channel) -> io::Result<()> {
        let export = &self.export;
        export.accepts.send_replace(false);
        let calls_end = async {
            drop(export.control_calls.write().await);
            if let Some(devices) = &self.devices {
                devices.begin_shutdown().await;
            }
        };
        let busy = |_| io::Error::other("an attach, detach or resize is still in progress: try again");
        timeout(CONTROL_DEADLINE, calls_end).await.map_err(busy)?;
        send_listeners(channel, &vhost::pass_sockets(export).await?).await?;
        let handshakes_end = async {
            // The first sleep covers a connection that is being accepted right now.
            sleep(TAKEOVER_LOOK_PAUSE).await;
            while !export.connections.of(None).is_empty() {
                sleep(TAKEOVER_LOOK_PAUSE).await;
            }
        };
        let _ = timeout(TAKEOVER_STEP_DEADLINE, handshakes_end).await;
        export.connections.seal(true);
        let roster = export.roster.clone();
        Ok(tokio::task::spawn_blocking(move || roster.save()).await?)
    }

    /// Pauses one volume's connections and hands them to the new export process (rules TK2 and TK3). If the new process
    /// refuses or an error occurs, the connections resume in this process, unless it has already closed them and
    /// released the volume.
    async fn hand_over_volume(&self, channel: &Channel, volume: u64, disks: &BTreeSet<Disk>) -> io::Result<Response> {
        let group = self.export.connections.of(Some(volume));
        let disks = disks.iter().filter(|_| !group.is_empty()).cloned().collect();
        if let Err(why) = channel.request(Message::Prepare(disks), None).await? {
            return Ok(Err(why));
        }
        let deadline = Instant::now() + TAKEOVER_PAUSE_MAX;
        let late = || "the volume's in-flight requests did not complete in time".to_string();
        let parcels = timeout_at(deadline, group.pause())
            .await
            .unwrap_or_else(|_| Err(late()));
        let mut sending = pin!(send_connections(channel, parcels));
        let sent = timeout_at(deadline, &mut sending).await;
        if !matches!(sent, Ok(Ok(Ok(())))) {
            group.resume();
            return match sent {
                Ok(failed) => failed,
                Err(_) => Ok(sending.await?.and(Err(late()))),
            };
        }
        // The release only saves the new process from waiting. If it is late, the new attachment fences the old one.
        let _ = timeout(TAKEOVER_STEP_DEADLINE, group.close()).await;
        channel.request_or_abort(Message::Serve(volume), None).await.map(Ok)
    }

    async fn resume_serving(&self) {
        let export = &self.export;
        export.forget_channel();
        export.shares_sockets.store(false, Ordering::SeqCst);
        export.connections.seal(false);
        if export.is_accepting() {
            return;
        }
        if let Some(devices) = &self.devices {
            devices.resume_serving().await;
        }
        export.begin_accepting(Vec::new());
    }
}

async fn send_listeners(channel: &Channel, listeners: &[PassedListener]) -> io::Result<()> {
    for PassedListener {
        address: place,
        inode,
        socket,
    } in listeners
    {
        let place = place.clone();
        let inode = *inode;
        channel
            .request_or_abort(Message::Listener { place, inode }, Some(socket.as_fd()))
            .await?;
    }
    Ok(())
}

async fn send_connections(channel: &Channel, parcels: Result<Vec<PassedConnection>, String>) -> io::Result<Response> {
    let parcels = match parcels {
        Ok(parcels) => parcels,
        Err(why) => return Ok(Err(why)),
    };
    for PassedConnection { mut state, socket } in parcels {
        if state.unread.len() > TAKEOVER_UNREAD_BYTES_MAX
            && let Err(why) = send_unread(channel, std::mem::take(&mut state.unread)).await?
        {
            return Ok(Err(why));
        }
        if let Err(why) = channel
            .request(Message::Connection(state), Some(socket.as_fd()))
            .await?
        {
            return Ok(Err(why));
        }
    }
    Ok(Ok(()))
}

async fn send_unread(channel: &Channel, input: Vec<u8>) -> io::Result<Response> {
    let mut file = File::from(memfd_create("cairn-unread", MemfdFlags::CLOEXEC)?);
    file.write_all(&input)?;
    channel.request(Message::Unread, Some(file.as_fd())).await
}
