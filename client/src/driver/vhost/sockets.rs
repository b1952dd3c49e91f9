//! The sockets `DIR/vhost/NAME.sock`. Their files are the export's only record of what is attached: they stay when the
//! export ends, and the next export serves them.

use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::seat::Seat;
use crate::driver::Core;
use crate::driver::control::{AttachError, is_socket_name};
use crate::driver::guests::naming::split_name;
use crate::driver::limits::{ROUNDS_MAX, VHOST_SOCKETS_MAX};
use crate::driver::listen::Listener;
use crate::driver::socket::Stream;
use crate::driver::thread::{Driver, Phase, Source, token_of};

const SUFFIX: &str = ".sock";

/// The socket of one disk.
pub(in crate::driver) struct Socket {
    listener: Listener,
    /// `VOLUME`, `VOLUME@SNAPSHOT`, or either with `:ID`.
    name: String,
    seat: Seat,
}

impl<C: Core> Driver<C> {
    /// Makes the directory of the sockets, and serves those that are there.
    pub(in crate::driver) fn serve_left_sockets(&mut self) -> io::Result<()> {
        let Some(dir) = self.settings.vhost_dir.clone() else {
            return Ok(());
        };
        let names = left_names(&dir).map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
        for name in names {
            if let Err(error) = self.attach(&name) {
                tracing::warn!("`{name}` is not served over vhost-user: {error}");
            }
        }
        Ok(())
    }

    /// Serves a socket of this name, unless it is served already. Returns its path.
    pub(in crate::driver) fn attach(&mut self, name: &str) -> Result<PathBuf, AttachError> {
        let refused = |words: String| Err(AttachError::Refused(words));
        let Some(dir) = self
            .settings
            .vhost_dir
            .as_ref()
            .filter(|_| self.phase == Phase::Running)
        else {
            return refused("the export is shutting down: try again".to_string());
        };
        if !is_socket_name(name) {
            return refused("write NAME or NAME@SNAPSHOT; an ID has letters, digits, `-`, `_` and `.`".to_string());
        }
        if !self.serves(&split_name(name).0) {
            return refused(format!(
                "this export does not serve `{name}`: add it to `volumes` under [export]"
            ));
        }
        let path = dir.join(format!("{name}{SUFFIX}"));
        if self.vhost.sockets.contains_key(name) {
            if path.exists() {
                return Ok(path);
            }
            // Somebody has removed the file.
            self.remove_socket(name)?;
        }
        if self.vhost.sockets.len() >= VHOST_SOCKETS_MAX {
            return refused(format!("this export has {VHOST_SOCKETS_MAX} sockets: detach some"));
        }
        let failed = |error: &dyn std::error::Error| AttachError::Refused(error.to_string());
        let mut listener = Listener::lasting(&path, self.settings.access.socket).map_err(|error| failed(&error))?;
        let entry = self.sources.vacant_entry();
        let watched = listener.register(self.poll.registry(), token_of(entry.key()));
        watched.map_err(|error| failed(&error))?;
        self.vhost.sockets.insert(name.to_string(), entry.key());
        entry.insert(Some(Source::VhostSocket(Box::new(Socket {
            listener,
            name: name.to_string(),
            seat: Seat::default(),
        }))));
        Ok(path)
    }

    /// Removes a socket that has no client. That is the goodbye of its last guest (D2).
    pub(in crate::driver) fn detach(&mut self, name: &str) -> Result<PathBuf, AttachError> {
        let mut socket = self.remove_socket(name)?;
        if let Some((volume, guest)) = socket.seat.detach() {
            self.guest_ended(volume, guest);
        }
        Ok(socket.listener.remove_file())
    }

    fn remove_socket(&mut self, name: &str) -> Result<Box<Socket>, AttachError> {
        let key = *self.vhost.sockets.get(name).ok_or(AttachError::NotAttached)?;
        if let Some(client) = self.socket(key).and_then(|socket| socket.seat.client()) {
            return Err(AttachError::InUse(client));
        }
        self.vhost.sockets.remove(name);
        match self.sources.remove(key) {
            Some(Source::VhostSocket(socket)) => Ok(socket),
            _ => unreachable!("{key} is the key of the socket `{name}`"),
        }
    }

    fn socket(&mut self, key: usize) -> Option<&mut Socket> {
        match self.sources.get_mut(key)? {
            Some(Source::VhostSocket(socket)) => Some(socket),
            _ => None,
        }
    }

    /// Accepts connections at the socket with this key.
    pub(in crate::driver) fn accept_vhost(&mut self, key: usize) {
        for _ in 0..ROUNDS_MAX {
            let Some(socket) = self.socket(key) else { return };
            let (name, seat) = (socket.name.clone(), socket.seat.clone());
            match socket.listener.accept() {
                Ok(Some(stream)) => self.admit_vhost(&seat, &name, stream),
                Ok(None) => return,
                Err(error) => {
                    tracing::warn!(%error, socket = name, "can't accept a vhost-user connection");
                    self.stalled.insert(key);
                    return;
                }
            }
        }
        self.ready.push_back(key);
    }

    fn admit_vhost(&mut self, seat: &Seat, name: &str, stream: Stream) {
        if let Err(words) = self.add_vhost(seat, name, stream)
            && self.count_refusal()
        {
            tracing::warn!(socket = name, "a vhost-user client is refused: {words}");
        }
    }
}

/// The names of the sockets in the directory, which is made if it is missing.
fn left_names(dir: &Path) -> io::Result<Vec<String>> {
    // The mode of each socket says who may connect.
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let found = fs::symlink_metadata(dir)?;
    if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o022 != 0 {
        return Err(io::Error::other(
            "it must be a directory that only this user can change",
        ));
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry
            .file_name()
            .to_str()
            .and_then(|name| name.strip_suffix(SUFFIX).map(str::to_string));
        names.extend(name.filter(|_| entry.file_type().is_ok_and(|kind| kind.is_socket())));
    }
    Ok(names)
}
