//! The node's listening sockets: TCP, and a Unix socket for clients on the same machine.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::sync::mpsc;

use cairn_wire::local::{listen_local, prepare_local};
use cairn_wire::tcp::disable_send_delay;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;

use super::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES, SWEEP_INTERVAL};

/// A newly accepted connection, being handed to the thread that will serve it.
pub(super) struct AcceptedSocket {
    pub(super) socket: OwnedFd,
    /// Address of the TCP peer, or `None` for the Unix socket.
    pub(super) origin: Option<SocketAddr>,
    /// Guard whose drop lets the port accept the next connection. A connection flood therefore queues in the kernel.
    pub(super) _accept_permit: mpsc::Sender<()>,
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
            tracing::warn!(
                %address, %error,
                "can't listen on the Unix socket yet; local clients will connect over TCP"
            );
        }
        Ok(listeners)
    }

    /// Binds the Unix socket unless it is already bound. Called repeatedly, because a process that has just exited may
    /// hold the name slightly longer than its TCP port.
    fn listen_locally(&mut self) -> io::Result<()> {
        if self.local.is_none() {
            let local = listen_local(self.address)?;
            local.set_nonblocking(true)?;
            self.local = Some(local);
        }
        Ok(())
    }

    /// Waits for an incoming connection or the eventfd `event`, for at most `SWEEP_INTERVAL`.
    pub(super) fn wait(&mut self, event: &OwnedFd) {
        // A failure was already logged at startup.
        let _ = self.listen_locally();
        let mut files = vec![PollFd::new(event, PollFlags::IN), PollFd::new(&self.tcp, PollFlags::IN)];
        files.extend(self.local.iter().map(|local| PollFd::new(local, PollFlags::IN)));
        // Any real problem is reported by the following `accept`.
        let _ = poll(&mut files, Timespec::try_from(SWEEP_INTERVAL).ok().as_ref());
    }

    /// Tries a non-blocking accept on each listener. Yields each new socket with its peer address (`None` for the Unix
    /// socket).
    pub(super) fn accept(&self) -> impl Iterator<Item = io::Result<(OwnedFd, Option<SocketAddr>)>> {
        let note = |prepared: io::Result<()>| {
            if let Err(error) = prepared {
                tracing::debug!(%error, "can't set socket options");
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
        let would_block = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
        local
            .into_iter()
            .chain([remote])
            .filter(move |it| !it.as_ref().is_err_and(would_block))
    }
}

/// Configures a TCP socket: no send delay, because responses are small and latency-sensitive, and keepalive, to detect
/// a dead peer on an idle connection.
pub(super) fn prepare(socket: &TcpStream) -> io::Result<()> {
    disable_send_delay(socket)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}
