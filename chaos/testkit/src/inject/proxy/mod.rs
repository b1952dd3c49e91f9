//! A TCP proxy that injects network faults. Call `Proxy::start(listen, target, seed)`, then [`Proxy::set`] and
//! [`Proxy::heal`].
//!
//! To put a process behind the proxy, have it advertise the proxy's address: `cairn serve node --listen A --advertise
//! PROXY`, and likewise for `cairn serve meta`. One thread serves all connections. Buffering is bounded, so a slow end
//! applies backpressure to the other, as with TCP. Reading order: [`fault`], then `connection` and `pipe`, then the
//! event loop in this file.

mod connection;
pub mod fault;
mod pipe;
mod switches;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fmt, io};

use cairn_wire::local::listen_local;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use self::connection::{Connection, Context, End, Fate};
pub use self::fault::{COMMANDS, Direction, Fault};
use self::switches::Switches;
use super::limits::PROXY_CONNECTIONS_MAX;
use crate::rng::Rng;

/// How many connections may wait to be accepted.
const BACKLOG: i32 = 128;
/// Maximum time for which the event loop sleeps.
const IDLE: Duration = Duration::from_secs(1);

/// Counters of a proxy's connections, traffic and injected faults since it started.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counters {
    /// Connections accepted.
    pub accepted: u64,
    /// Connections that are open now, including silenced ones.
    pub open: u64,
    /// Connections that were not forwarded because the target could not be reached.
    pub unreachable: u64,
    /// Connections closed at once because there were too many.
    pub too_many: u64,
    /// Bytes forwarded to the target.
    pub to_target: u64,
    /// Bytes forwarded to clients.
    pub to_client: u64,
    /// Bytes that had to wait for a delay.
    pub delayed: u64,
    /// Bytes of which a bit was flipped.
    pub corrupted: u64,
    /// Connections reset after their byte limit.
    pub resets: u64,
    /// Connections reset by `drop`.
    pub dropped: u64,
    /// Connections that were accepted and left half open.
    pub half_open: u64,
    /// Connections that were silenced permanently.
    pub silenced: u64,
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "accepted {} open {} unreachable {} too-many {} to-target {} to-client {} delayed {} corrupted {} resets {} \
             dropped {} half-open {} silenced {}",
            self.accepted,
            self.open,
            self.unreachable,
            self.too_many,
            self.to_target,
            self.to_client,
            self.delayed,
            self.corrupted,
            self.resets,
            self.dropped,
            self.half_open,
            self.silenced
        )
    }
}

#[derive(Debug)]
enum Order {
    Set(Fault),
    Heal,
    Count,
    End,
}

#[derive(Debug)]
struct Request {
    order: Order,
    done: Sender<io::Result<()>>,
}

/// A running proxy. Dropping it resets its connections and frees its address.
#[derive(Debug)]
pub struct Proxy {
    listen: SocketAddr,
    requests: Sender<Request>,
    waker: Arc<OwnedFd>,
    counters: Arc<Mutex<Counters>>,
    thread: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Listens at `listen` (with port 0 the system chooses, see [`Proxy::address`]) and forwards to `target`, which
    /// need not listen yet. `seed` chooses jitter and flipped bits.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn start(listen: SocketAddr, target: SocketAddr, seed: u64) -> io::Result<Proxy> {
        let listener = TcpListener::bind(listen)?;
        listener.set_nonblocking(true)?;
        let listen = listener.local_addr()?;
        let waker = Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?);
        let (sender, requests) = channel();
        let counters = Arc::new(Mutex::new(Counters::default()));
        let state = Loop {
            address: listen,
            target,
            listener: Listener::Open(listener),
            local_port: None,
            requests,
            waker: Arc::clone(&waker),
            connections: BTreeMap::new(),
            accepted: 0,
            switches: Switches::default(),
            rng: Rng::stream(seed, "proxy"),
            counters: Counters::default(),
            shown: Arc::clone(&counters),
        };
        let thread = std::thread::Builder::new()
            .name("proxy".into())
            .spawn(move || state.run())?;
        Ok(Proxy {
            listen,
            requests: sender,
            waker,
            counters,
            thread: Some(thread),
        })
    }

    /// The proxy's listen address.
    pub fn address(&self) -> SocketAddr {
        self.listen
    }

    /// Enables a fault. It is in effect when this returns.
    ///
    /// # Errors
    /// [`Fault::Refuse`] could not keep the address.
    pub fn set(&self, fault: Fault) -> io::Result<()> {
        self.order(Order::Set(fault))
    }

    /// Disables all faults, and resumes held traffic. That is in effect when this returns.
    ///
    /// # Errors
    /// The proxy cannot listen again after [`Fault::Refuse`].
    pub fn heal(&self) -> io::Result<()> {
        self.order(Order::Heal)
    }

    /// Returns the current counters.
    pub fn counters(&self) -> Counters {
        // Wait for the thread, so that the counters include every effect that is visible from outside.
        let _ = self.order(Order::Count);
        *self.counters.lock().expect("no holder of the lock panics")
    }

    /// Executes a text command: a fault (see [`COMMANDS`]), `heal`, or `status`, which returns the counters.
    ///
    /// # Errors
    /// The command is unknown, or has failed.
    pub fn handle_command(&self, line: &str) -> Result<String, String> {
        let done = match line {
            "status" => return Ok(self.counters().to_string()),
            "heal" => self.heal(),
            line => self.set(line.parse()?),
        };
        done.map(|()| String::new()).map_err(|error| error.to_string())
    }

    fn order(&self, order: Order) -> io::Result<()> {
        let (done, answer) = channel();
        let gone = || io::Error::other("the proxy's thread has ended");
        self.requests.send(Request { order, done }).map_err(|_| gone())?;
        rustix::io::write(&*self.waker, &1u64.to_ne_bytes())?;
        answer.recv().map_err(|_| gone())?
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // This fails only if the thread has exited.
        let _ = self.order(Order::End);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// State of the proxy's listening socket.
#[derive(Debug)]
enum Listener {
    Open(TcpListener),
    /// A socket that keeps the address but does not listen, so that connections are refused.
    Shut(OwnedFd),
    /// The address was lost.
    None,
}

struct Loop {
    address: SocketAddr,
    target: SocketAddr,
    listener: Listener,
    /// The Unix socket that a device at this address would have. It is open only while bits are flipped.
    local_port: Option<UnixListener>,
    requests: Receiver<Request>,
    waker: Arc<OwnedFd>,
    connections: BTreeMap<u64, Connection>,
    accepted: u64,
    switches: Switches,
    rng: Rng,
    counters: Counters,
    shown: Arc<Mutex<Counters>>,
}

/// Identifies the socket that a readiness event belongs to.
#[derive(Clone, Copy, Debug)]
enum Source {
    Waker,
    Listener,
    LocalPort,
    Connection(u64, End),
}

impl Loop {
    fn run(mut self) {
        loop {
            let ready = self.wait();
            let mut woken = false;
            for (source, flags) in ready {
                match source {
                    Source::Waker => woken = true,
                    Source::Listener => self.accept(),
                    Source::LocalPort => self.accept_locally(),
                    Source::Connection(id, end) => self.step(id, end, flags),
                }
            }
            self.show();
            if woken && self.handle_commands() {
                return;
            }
        }
    }

    fn show(&mut self) {
        self.counters.open = self.connections.len() as u64;
        *self.shown.lock().expect("no holder of the lock panics") = self.counters;
    }

    fn wait(&self) -> Vec<(Source, PollFlags)> {
        let now = Instant::now();
        let mut sources = vec![Source::Waker];
        let mut fds = vec![PollFd::new(&*self.waker, PollFlags::IN)];
        if let Listener::Open(listener) = &self.listener {
            sources.push(Source::Listener);
            fds.push(PollFd::new(listener, PollFlags::IN));
        }
        if let Some(listener) = &self.local_port {
            sources.push(Source::LocalPort);
            fds.push(PollFd::new(listener, PollFlags::IN));
        }
        let mut until = now + IDLE;
        for (id, connection) in &self.connections {
            for (end, looked_at) in connection.interest(now, &self.switches) {
                if let Some((stream, flags)) = looked_at {
                    sources.push(Source::Connection(*id, end));
                    fds.push(PollFd::from_borrowed_fd(stream.as_fd(), flags));
                }
            }
            if let Some(at) = connection.wakes_at(now, &self.switches) {
                until = until.min(at);
            }
        }
        let timeout = Timespec::try_from(until - now).expect("a second or less");
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => panic!("poll of {} sockets: {errno}", fds.len()),
        }
        let ready = sources.iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty());
        ready.map(|(source, fd)| (*source, fd.revents())).collect()
    }

    fn accept(&mut self) {
        let Listener::Open(listener) = &self.listener else {
            return;
        };
        // An error means that the client has gone again, or that the system is out of descriptors. The next poll
        // retries.
        let Ok((client, _)) = listener.accept() else { return };
        self.admit(Connection::new(client, &self.switches));
    }

    fn accept_locally(&mut self) {
        if let Some(Ok((client, _))) = self.local_port.as_ref().map(UnixListener::accept) {
            self.admit(Connection::local(client, self.target, &self.switches));
        }
    }

    fn admit(&mut self, connection: io::Result<Connection>) {
        self.counters.accepted += 1;
        if self.connections.len() >= PROXY_CONNECTIONS_MAX {
            self.counters.too_many += 1;
            return;
        }
        let Ok(connection) = connection else {
            return;
        };
        if connection.is_silent() {
            self.counters.half_open += 1;
        }
        let id = self.accepted;
        self.accepted += 1;
        self.connections.insert(id, connection);
        self.begin(id);
    }

    fn begin(&mut self, id: u64) {
        let connection = self.connections.get_mut(&id).expect("its caller has it");
        if connection.begin(self.target, &self.switches).is_err() {
            self.counters.unreachable += 1;
            self.end(id, Fate::Reset);
        }
    }

    fn step(&mut self, id: u64, end: End, flags: PollFlags) {
        // An event at the other end may have closed the connection in the same round.
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let mut context = Context {
            now: Instant::now(),
            switches: &self.switches,
            rng: &mut self.rng,
            counters: &mut self.counters,
        };
        let fate = connection.ready(end, flags, &mut context);
        self.end(id, fate);
    }

    fn end(&mut self, id: u64, fate: Fate) {
        match fate {
            Fate::GoOn => {}
            Fate::Close => drop(self.connections.remove(&id)),
            Fate::Reset => {
                if let Some(connection) = self.connections.remove(&id) {
                    connection.reset();
                }
            }
        }
    }

    /// Executes the pending commands. Returns whether one of them ends the thread.
    fn handle_commands(&mut self) -> bool {
        let mut count = [0; 8];
        // Clear the wake-up event. It is harmless if that was already read.
        let _ = rustix::io::read(&*self.waker, &mut count);
        while let Ok(Request { order, done }) = self.requests.try_recv() {
            let end = matches!(order, Order::End);
            let result = match order {
                Order::Set(fault) => self.set(fault),
                Order::Heal => self.heal(),
                Order::Count => Ok(()),
                Order::End => {
                    self.drop_all();
                    self.listener = Listener::None;
                    Ok(())
                }
            };
            self.show();
            // The sender of the command may have gone.
            let _ = done.send(result);
            if end {
                return true;
            }
        }
        false
    }

    fn set(&mut self, fault: Fault) -> io::Result<()> {
        self.switches.switch_on(fault);
        match fault {
            Fault::Drop => self.counters.dropped += self.drop_all(),
            Fault::Silence => {
                for connection in self.connections.values_mut().filter(|one| !one.is_silent()) {
                    connection.silence();
                    self.counters.silenced += 1;
                }
            }
            Fault::ResetAfter { bytes } => {
                for connection in self.connections.values_mut() {
                    connection.reset_after(Some(bytes));
                }
            }
            Fault::Corrupt { .. } if self.local_port.is_none() && !self.switches.refuse => {
                self.local_port
                    .insert(listen_local(self.address)?)
                    .set_nonblocking(true)?;
            }
            Fault::Refuse => return self.shut(),
            _ => {}
        }
        Ok(())
    }

    fn heal(&mut self) -> io::Result<()> {
        self.switches = Switches::default();
        self.local_port = None;
        self.connections.retain(|_, connection| !connection.is_local);
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.reset_after(None);
            }
            self.begin(id);
        }
        self.open()
    }

    fn drop_all(&mut self) -> u64 {
        let all = std::mem::take(&mut self.connections);
        let count = all.len() as u64;
        all.into_values().for_each(Connection::reset);
        count
    }

    fn shut(&mut self) -> io::Result<()> {
        self.local_port = None;
        if matches!(self.listener, Listener::Shut(_)) {
            return Ok(());
        }
        // Close the listener first: two sockets may share an address only while neither listens.
        self.listener = Listener::None;
        self.listener = Listener::Shut(bound(self.address)?);
        Ok(())
    }

    fn open(&mut self) -> io::Result<()> {
        let socket = match std::mem::replace(&mut self.listener, Listener::None) {
            Listener::Open(listener) => {
                self.listener = Listener::Open(listener);
                return Ok(());
            }
            Listener::Shut(socket) => socket,
            Listener::None => bound(self.address)?,
        };
        listen(&socket, BACKLOG)?;
        self.listener = Listener::Open(TcpListener::from(socket));
        Ok(())
    }
}

fn bound(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, SocketType::STREAM, flags, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &address)?;
    Ok(socket)
}
