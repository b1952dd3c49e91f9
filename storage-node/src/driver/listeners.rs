//! Where a node accepts connections: over TCP, and from this machine over a Unix socket as well.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::sync::mpsc;

use cairn_wire::local::{listen_beside, prepare_local};
use cairn_wire::tcp::send_at_once;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;

use super::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES, SWEEP_INTERVAL};

/// A new connection on its way to the thread that serves it.
pub(super) struct Accepted {
    pub(super) socket: OwnedFd,
    /// `None` for the Unix socket.
    pub(super) origin: Option<SocketAddr>,
    /// The port accepts the next one when this is dropped. So a flood waits in the kernel.
    pub(super) _turn: mpsc::Sender<()>,
}

pub(super) struct Listeners {
    pub(super) address: SocketAddr,
    tcp: TcpListener,
    local: Option<UnixListener>,
}

impl Listeners {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Listeners> {
        let tcp = TcpListener::bind(address)?;
        cairn_wire::tcp::raise_backlog(&tcp)?;
        tcp.set_nonblocking(true)?;
        let address = tcp.local_addr()?;
        let mut listeners = Listeners {
            address,
            tcp,
            local: None,
        };
        if let Err(error) = listeners.listen_locally() {
            tracing::warn!(%address, %error, "no Unix socket yet: clients on this machine come over TCP");
        }
        Ok(listeners)
    }

    /// Takes the name on this machine unless it has it. A process that has just ended may keep it for a moment longer
    /// than its port.
    fn listen_locally(&mut self) -> io::Result<()> {
        if self.local.is_none() {
            let local = listen_beside(self.address)?;
            local.set_nonblocking(true)?;
            self.local = Some(local);
        }
        Ok(())
    }

    /// Waits a moment for a connection, or for the eventfd.
    pub(super) fn wait(&mut self, event: &OwnedFd) {
        // It was said at the start if somebody else has the name.
        let _ = self.listen_locally();
        let mut files = vec![PollFd::new(event, PollFlags::IN), PollFd::new(&self.tcp, PollFlags::IN)];
        files.extend(self.local.iter().map(|local| PollFd::new(local, PollFlags::IN)));
        // An accept tells what is wrong.
        let _ = poll(&mut files, Timespec::try_from(SWEEP_INTERVAL).ok().as_ref());
    }

    /// Tries each listener once. Gives the sockets, and where they come from.
    pub(super) fn accept(&self) -> impl Iterator<Item = io::Result<(OwnedFd, Option<SocketAddr>)>> {
        let note = |prepared: io::Result<()>| {
            if let Err(error) = prepared {
                tracing::debug!(%error, "can't set options of a socket");
            }
        };
        let remote = self.tcp.accept().map(|(socket, origin)| {
            note(prepare(&socket));
            (socket.into(), Some(origin))
        });
        let local = self.local.as_ref().map(|local| {
            let (socket, _) = local.accept()?;
            note(prepare_local(&socket));
            Ok((socket.into(), None))
        });
        let is_nobody = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
        local
            .into_iter()
            .chain([remote])
            .filter(move |it| !it.as_ref().is_err_and(is_nobody))
    }
}

/// Answers are small and waited for. A peer whose machine is gone is found out although it owes nothing.
pub(super) fn prepare(socket: &TcpStream) -> io::Result<()> {
    send_at_once(socket)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}
