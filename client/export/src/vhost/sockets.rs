//! Manages the vhost-user sockets `DIR/vhost/NAME.sock`. The socket files are the export's only record of what is
//! attached: they remain when the export exits, and the next export process serves them.

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use cairn_client::driver::limits::ROUNDS_MAX;
use cairn_client::driver::socket::Stream;
use cairn_client::frontend::{Context, Event, FileEvent, Flow, Frontend, Interest};
use cairn_proto::time::Time;
use slab::Slab;
use tokio::sync::oneshot;

use super::applicants::{Admitted, Applicants};
use super::client_slot::ClientSlot;
use super::connection::Connection;
use crate::control::{AttachError, Request, SocketOp, is_socket_name};
use crate::guests::{DomainProcess, LocalPeer};
use crate::limits::{SOCKET_KEPT, SOCKETS_CHECKED_PER_TICK, VHOST_SOCKETS_MAX};
use crate::listen::{ListenAddress, Listener, PassedListener, create_private_dir};
use crate::shared::{ExportState, split_name};

const SUFFIX: &str = ".sock";
/// Character that stands for the `/` of a volume name `TENANT/NAME` in a socket's file name, which cannot contain a
/// slash.
const SLASH: &str = "+";

/// The frontend (event handler on an I/O thread) that owns all vhost-user listening sockets of an export. Each socket
/// is polled under its key in `sockets`.
pub(crate) struct Sockets {
    export: Arc<ExportState>,
    dir: PathBuf,
    sockets: Slab<Socket>,
    applicants: Applicants,
    /// Keys of the sockets that may have a pending connection.
    ready: BTreeSet<usize>,
    /// Key in `sockets` of the socket whose file was most recently checked for removal or changed permissions. The
    /// periodic check continues from there.
    checked: usize,
    /// Whether this process serves the directory of vhost-user sockets. False during a live restart of the export while
    /// the other process serves it.
    is_active: bool,
    /// Listeners inherited from the previous export process, held here until the scan of the socket directory has
    /// matched them to their files.
    passed: Vec<PassedListener>,
}

enum TakeoverStep {
    Pass(oneshot::Sender<io::Result<Vec<PassedListener>>>),
    Take(Vec<PassedListener>),
}

/// Stops accepting on the vhost-user sockets, and returns duplicates of them to pass to a new export process.
pub(crate) async fn pass_sockets(export: &ExportState) -> io::Result<Vec<PassedListener>> {
    let Some(sockets) = export.vhost_sockets.get() else {
        return Ok(Vec::new());
    };
    let (reply, passed) = oneshot::channel();
    sockets.send(TakeoverStep::Pass(reply));
    passed.await.map_err(io::Error::other)?
}

/// Starts serving the vhost-user sockets that are now in the directory, reusing the inherited listeners in `passed`.
pub(crate) fn take_sockets(export: &ExportState, passed: Vec<PassedListener>) {
    if let Some(sockets) = export.vhost_sockets.get() {
        sockets.send(TakeoverStep::Take(passed));
    }
}

/// The vhost-user listening socket of one disk.
struct Socket {
    listener: Listener,
    /// Name of the socket: `VOLUME` or `VOLUME@SNAPSHOT`, optionally followed by `:ID`.
    name: String,
    slot: ClientSlot,
    /// Time at which the socket was last requested or seen in use. Determines the order of eviction.
    last_used: Time,
}

impl Frontend for Sockets {
    /// Creates the socket directory if necessary, and serves the sockets that are already in it.
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.export.vhost_sockets.get_or_init(|| cx.address());
        if self.export.is_accepting() {
            self.activate(cx)
        } else {
            Ok(())
        }
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        match event {
            _ if cx.is_draining() => Flow::Close,
            Event::Message(message) if message.is::<TakeoverStep>() => {
                self.take_step(cx, *message.downcast().expect("it was just seen"));
                Flow::Again
            }
            _ if !self.is_active => Flow::Wait,
            Event::Tick if self.export.config.libvirt.is_some() => {
                self.check_next_files(cx);
                self.serve_applicants(cx);
                self.accept(cx)
            }
            Event::Turn | Event::Tick => self.accept(cx),
            Event::Message(message) => {
                let Request { name, verb, reply } =
                    *message.downcast().expect("only the control socket has its address");
                drop(reply.send(match verb {
                    SocketOp::Attach => self.attach(cx, &name),
                    SocketOp::Require => self.listen_or_warn(cx, &name, Duration::ZERO),
                    SocketOp::Offer => self.listen_or_warn(cx, &name, SOCKET_KEPT),
                    SocketOp::Adopt(stream, link) => self.adopt(cx, &name, stream, link),
                    SocketOp::Detach => self.detach(cx, &name),
                }));
                Flow::Wait
            }
            _ => Flow::Wait,
        }
    }

    fn note(&mut self, key: usize, _event: &FileEvent) {
        self.ready.insert(key);
    }
}

impl Sockets {
    pub(crate) fn new(export: Arc<ExportState>, dir: PathBuf) -> Sockets {
        Sockets {
            export,
            dir,
            sockets: Slab::new(),
            applicants: Applicants::default(),
            ready: BTreeSet::new(),
            checked: 0,
            is_active: false,
            passed: Vec::new(),
        }
    }

    fn activate(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.is_active = true;
        let dir = &self.dir;
        for name in existing_names(dir).map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))? {
            if let Err(error) = self.attach(cx, &name) {
                tracing::warn!("can't serve `{name}` over vhost-user: {error}");
            }
        }
        Ok(())
    }

    fn take_step(&mut self, cx: &mut Context<'_>, step: TakeoverStep) {
        match step {
            TakeoverStep::Pass(reply) => {
                self.is_active = false;
                self.applicants = Applicants::default();
                let listeners = self.sockets.iter().map(|(_, socket)| &socket.listener);
                let _ = reply.send(listeners.map(|it| it.duplicate(it.local_address())).collect());
            }
            TakeoverStep::Take(passed) => {
                self.passed = passed;
                if let Err(error) = self.activate(cx) {
                    tracing::warn!("can't serve the vhost-user sockets: {error}");
                }
                self.passed.clear();
            }
        }
    }

    /// Creates and serves the socket `name`, unless it is already served. Returns its path.
    fn attach(&mut self, cx: &mut Context<'_>, name: &str) -> Result<PathBuf, AttachError> {
        if is_socket_name(name) {
            self.export
                .check_serves(&split_name(name).0)
                .map_err(AttachError::Refused)?;
        }
        self.listen(cx, name, Duration::ZERO)
    }

    fn listen_or_warn(&mut self, cx: &mut Context<'_>, name: &str, idle_min: Duration) -> Result<PathBuf, AttachError> {
        self.listen(cx, name, idle_min).inspect_err(|error| {
            if cx.may_log() {
                tracing::warn!(socket = name, "can't create a vhost-user socket: {error}");
            }
        })
    }

    /// Creates and serves the socket `name`. With libvirt integration, a socket that has been unused for `idle_min`
    /// makes room for it.
    fn listen(&mut self, cx: &mut Context<'_>, name: &str, idle_min: Duration) -> Result<PathBuf, AttachError> {
        let refused = |message: String| Err(AttachError::Refused(message));
        if !is_socket_name(name) {
            return refused(
                "invalid name: use NAME or NAME@SNAPSHOT; a guest ID may contain only letters, digits, `-`, `_` and \
                 `.`"
                .to_string(),
            );
        }
        let path = self.dir.join(socket_file(name));
        if let Some(key) = self.key_of(name) {
            self.sockets[key].last_used = cx.now();
            return self.repair(cx, key).map(|()| path);
        }
        if self.sockets.len() >= VHOST_SOCKETS_MAX && self.export.config.libvirt.is_some() {
            self.evict_idle(cx, idle_min);
        }
        if self.sockets.len() >= VHOST_SOCKETS_MAX {
            return refused(format!(
                "this export has reached its limit of {VHOST_SOCKETS_MAX} vhost-user sockets: detach some"
            ));
        }
        let listener = match Listener::inherit(&ListenAddress::Unix(path.clone()), &mut self.passed) {
            Some(listener) => listener,
            None => {
                Listener::bind_persistent(&path, self.export.config.access.socket).map_err(|error| failed(&error))?
            }
        };
        let watched = cx.watch(self.sockets.vacant_key(), &listener, Interest::READABLE);
        watched.map_err(|error| failed(&error))?;
        let name = name.to_string();
        let seat = ClientSlot::default();
        self.sockets.insert(Socket {
            listener,
            name,
            slot: seat,
            last_used: cx.now(),
        });
        Ok(path)
    }

    fn adopt(
        &mut self,
        cx: &mut Context<'_>,
        name: &str,
        stream: Stream,
        link: DomainProcess,
    ) -> Result<PathBuf, AttachError> {
        let path = self.listen(cx, name, Duration::ZERO)?;
        // The libvirt helper has found the socket among the domain's disks.
        let client = Admitted {
            name: name.to_string(),
            stream,
            peer: LocalPeer {
                user: link.user,
                process: Some(link.process),
            },
            unconfirmed: None,
        };
        self.serve(cx, client).map_err(AttachError::Refused)?;
        Ok(path)
    }

    /// Starts the connection of `client`. The error is the reason for rejecting it.
    fn serve(&self, cx: &mut Context<'_>, client: Admitted) -> Result<(), String> {
        let key = self.key_of(&client.name).ok_or("the socket was removed")?;
        let connection = Connection::new(cx, &self.export, &self.sockets[key].slot, client)?;
        cx.add(connection).map_err(|error| error.to_string())
    }

    fn serve_applicants(&mut self, cx: &mut Context<'_>) {
        for decided in self.applicants.take_decided(cx.now()) {
            let served = decided.and_then(|client| {
                let name = client.name.clone();
                self.serve(cx, client).map_err(|reason| (name, reason))
            });
            if let Err((name, reason)) = served {
                self.record_refusal(cx, &name, &reason);
            }
        }
    }

    fn record_refusal(&self, cx: &mut Context<'_>, name: &str, reason: &str) {
        if self.export.count_refusal(cx) {
            tracing::warn!(socket = name, "vhost-user client rejected: {reason}");
        }
    }

    /// Recreates the socket's file if it was removed or its owner or mode was changed. A connected client is not
    /// affected.
    fn repair(&mut self, cx: &mut Context<'_>, key: usize) -> Result<(), AttachError> {
        let listener = &mut self.sockets[key].listener;
        let replacement = listener.rebind_if_changed(self.export.config.access.socket);
        let Some(replacement) = replacement.map_err(|error| failed(&error))? else {
            return Ok(());
        };
        cx.unwatch(key);
        *listener = replacement;
        cx.watch(key, &*listener, Interest::READABLE)
            .map_err(|error| failed(&error))
    }

    /// Checks the next few socket files, and recreates any that were removed or had their permissions changed. libvirt
    /// may hot-plug a disk without notifying the export, so every socket must always be usable.
    fn check_next_files(&mut self, cx: &mut Context<'_>) {
        for _ in 0..SOCKETS_CHECKED_PER_TICK.min(self.sockets.capacity()) {
            self.checked = (self.checked + 1) % self.sockets.capacity();
            let Some(socket) = self.sockets.get_mut(self.checked) else {
                continue;
            };
            if socket.slot.client().is_some() {
                socket.last_used = cx.now();
            }
            if let Err(error) = self.repair(cx, self.checked)
                && cx.may_log()
            {
                tracing::warn!("can't restore a vhost-user socket: {error}");
            }
        }
    }

    /// Removes the least recently used idle socket, to stay within the socket limit. A socket whose guest may return is
    /// kept, because removing it would report that guest to the metadata servers as permanently gone. A socket with an
    /// `:ID` suffix was requested for one VM, so it makes room only for a socket that is needed now.
    fn evict_idle(&mut self, cx: &mut Context<'_>, idle_min: Duration) {
        let is_spare = |it: &&Socket| {
            it.last_used + idle_min <= cx.now()
                && (idle_min.is_zero() || !it.name.contains(':'))
                && !it.slot.has_absent_guest()
                && it.slot.client().is_none()
        };
        let spare = self.sockets.iter().map(|(_, socket)| socket).filter(is_spare);
        if let Some(name) = spare.min_by_key(|it| it.last_used).map(|it| it.name.clone()) {
            let _ = self.detach(cx, &name);
        }
    }

    /// Removes the vhost-user socket `name`, or fails if a client is connected. If its last guest disconnected
    /// uncleanly, that guest can no longer return, and is reported to the metadata servers as ended (D2).
    fn detach(&mut self, cx: &mut Context<'_>, name: &str) -> Result<PathBuf, AttachError> {
        let mut socket = self.remove(cx, name)?;
        if let Some((volume, guest)) = socket.slot.detach() {
            cx.guest_ended(volume, guest);
        }
        Ok(socket.listener.remove_file())
    }

    fn remove(&mut self, cx: &mut Context<'_>, name: &str) -> Result<Socket, AttachError> {
        let key = self.key_of(name).ok_or(AttachError::NotAttached)?;
        if let Some(client) = self.sockets[key].slot.client() {
            return Err(AttachError::InUse(format!(
                "{client} is still connected to the volume's vhost-user socket"
            )));
        }
        cx.unwatch(key);
        self.ready.remove(&key);
        Ok(self.sockets.remove(key))
    }

    fn key_of(&self, name: &str) -> Option<usize> {
        let found = self.sockets.iter().find(|(_, socket)| socket.name == name);
        found.map(|(key, _)| key)
    }

    /// Accepts a bounded number of connections on each ready socket. A socket whose accept fails is retried at the next
    /// periodic timer tick.
    fn accept(&mut self, cx: &mut Context<'_>) -> Flow {
        let mut flow = Flow::Wait;
        for key in std::mem::take(&mut self.ready) {
            match self.accept_on(cx, key) {
                Ok(false) => continue,
                Ok(true) => flow = Flow::Again,
                Err(error) => {
                    tracing::warn!(%error, socket = self.sockets[key].name, "can't accept a vhost-user connection");
                }
            }
            self.ready.insert(key);
        }
        flow
    }

    /// Accepts a bounded number of connections on the socket `key`. Returns whether more may be pending.
    fn accept_on(&mut self, cx: &mut Context<'_>, key: usize) -> io::Result<bool> {
        for _ in 0..ROUNDS_MAX {
            let Socket { listener, name, .. } = &self.sockets[key];
            let Some(stream) = listener.accept()? else {
                return Ok(false);
            };
            let admitted = self.applicants.add(&self.export, name, stream, cx.now());
            if let Err(reason) = admitted.and_then(|client| client.map_or(Ok(()), |client| self.serve(cx, client))) {
                self.record_refusal(cx, name, &reason);
            }
        }
        Ok(true)
    }
}

fn failed(error: &dyn std::error::Error) -> AttachError {
    AttachError::Refused(error.to_string())
}

pub(crate) fn socket_file(name: &str) -> String {
    name.replace('/', SLASH) + SUFFIX
}

/// Returns the socket name for the file name `file`, or `None` if it does not end in `.sock`.
pub(crate) fn socket_name(file: &str) -> Option<String> {
    file.strip_suffix(SUFFIX).map(|name| name.replace(SLASH, "/"))
}

/// Returns the names of the sockets in `dir`, creating the directory if it is missing.
fn existing_names(dir: &Path) -> io::Result<Vec<String>> {
    // The directory may be world-readable, because each socket's own mode controls who can connect.
    create_private_dir(dir, 0o755)?;
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_str().and_then(socket_name);
        names.extend(name.filter(|_| entry.file_type().is_ok_and(|kind| kind.is_socket())));
    }
    Ok(names)
}
