//! One path to a subsystem: an I/O queue, and an admin queue that a thread serves as the kernel of a host would.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{Command, ConnectOptions, Error, Queue, Response, SECTOR_BYTES, number};

const FEATURE_QUEUE_COUNT: u8 = 0x07;
const FEATURE_EVENTS: u8 = 0x0b;
/// Notices of namespace attribute changes and of ANA changes.
const EVENTS: u32 = (1 << 8) | (1 << 11);
const LOG_CHANGED_NAMESPACES: u8 = 0x04;
const LOG_ANA: u8 = 0x0c;
/// The header, and one group with one namespace.
const LOG_ANA_BYTES: usize = 16 + 32 + 4;
const ANA_OPTIMIZED: u8 = 1;

/// A connected controller. It sends Keep Alive commands, and always has one Asynchronous Event Request posted. Both
/// connections are closed when the admin queue fails, and when the value is dropped.
pub struct Controller {
    /// The I/O queue 1.
    pub io: Queue,
    /// The controller id.
    pub id: u16,
    pub(super) state: Arc<State>,
    admin_thread: Option<JoinHandle<()>>,
}

pub(super) struct State {
    sockets: [TcpStream; 2],
    pub(super) is_closed: AtomicBool,
    is_silent: AtomicBool,
    is_optimized: AtomicBool,
    size_bytes: AtomicU64,
}

impl Controller {
    /// Connects both queues, and reads the namespace's size and ANA state.
    pub fn connect(options: &ConnectOptions, target: SocketAddr) -> Result<Controller, Error> {
        let (mut queue, id) = options.connect_admin(target)?;
        queue.execute(Command::set_feature(FEATURE_QUEUE_COUNT, 0x0001_0001))?;
        queue.execute(Command::set_feature(FEATURE_EVENTS, EVENTS))?;
        let (io, _) = options.connect_queue(target, id, 1)?;
        let state = Arc::new(State {
            sockets: [queue.stream.try_clone()?, io.stream.try_clone()?],
            is_closed: false.into(),
            is_silent: false.into(),
            is_optimized: false.into(),
            size_bytes: 0.into(),
        });
        let mut admin = Admin {
            queue,
            state: state.clone(),
            in_flight: BTreeMap::new(),
        };
        for request in [Request::Namespace, Request::AnaLog] {
            let response = admin.queue.execute(request.command())?;
            admin.handle(request, &response)?;
        }
        admin.submit(Request::Event)?;
        let keep_alive = options.keep_alive;
        let admin_thread = thread::spawn(move || match admin.serve(keep_alive) {
            Ok(()) => {}
            Err(Error::Disconnected | Error::TimedOut) => admin.state.close(),
            Err(error) => panic!("the admin queue to {target} has failed: {error}"),
        });
        Ok(Controller {
            io,
            id,
            state,
            admin_thread: Some(admin_thread),
        })
    }

    /// Returns whether the admin queue has ended, or a Keep Alive command has timed out.
    pub fn is_closed(&self) -> bool {
        self.state.is_closed.load(SeqCst)
    }

    /// Returns whether the last ANA log had the state `optimized`. The log is read again only after a notice.
    pub fn is_optimized(&self) -> bool {
        self.state.is_optimized.load(SeqCst)
    }

    /// Returns the size of the namespace. The size is read again only after a notice.
    pub fn size_bytes(&self) -> u64 {
        self.state.size_bytes.load(SeqCst)
    }

    /// Stops serving the admin queue, but keeps both connections open. That is how a target sees a host that has
    /// abandoned the controller during a network partition.
    pub fn fall_silent(&self) {
        self.state.is_silent.store(true, SeqCst);
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.state.close();
        let has_panicked = self.admin_thread.take().is_some_and(|it| it.join().is_err());
        assert!(!has_panicked || thread::panicking(), "the admin queue has failed");
    }
}

impl State {
    fn close(&self) {
        for socket in &self.sockets {
            // The target may have reset the connection already.
            let _ = socket.shutdown(Shutdown::Both);
        }
        self.is_closed.store(true, SeqCst);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    KeepAlive,
    Event,
    AnaLog,
    ChangedNamespaces,
    Namespace,
}

impl Request {
    fn command(self) -> Command {
        match self {
            Request::KeepAlive => Command::keep_alive(),
            Request::Event => Command::event_request(),
            Request::AnaLog => Command::get_log(LOG_ANA, LOG_ANA_BYTES),
            Request::ChangedNamespaces => Command::get_log(LOG_CHANGED_NAMESPACES, 4096),
            Request::Namespace => Command::identify(0, 1),
        }
    }
}

struct Admin {
    queue: Queue,
    state: Arc<State>,
    in_flight: BTreeMap<u16, Request>,
}

impl Admin {
    /// Serves the queue until it fails or is to fall silent. Like Linux, it sends a Keep Alive command after half of
    /// `keep_alive`, and waits for the response for all of it.
    fn serve(&mut self, keep_alive: Duration) -> Result<(), Error> {
        let mut sent_at = Instant::now();
        loop {
            let is_awaited = self.in_flight.values().any(|it| *it == Request::KeepAlive);
            let interval = if is_awaited { keep_alive } else { keep_alive / 2 };
            match self.queue.receive(interval.saturating_sub(sent_at.elapsed())) {
                _ if self.state.is_silent.load(SeqCst) => return Ok(()),
                Err(Error::TimedOut) if !is_awaited => {
                    sent_at = Instant::now();
                    self.submit(Request::KeepAlive)?;
                }
                received => {
                    let response = received?.checked()?;
                    let request = self.in_flight.remove(&response.id).expect("it was submitted");
                    self.handle(request, &response)?;
                }
            }
        }
    }

    fn submit(&mut self, request: Request) -> Result<(), Error> {
        self.in_flight.insert(self.queue.submit(request.command())?, request);
        Ok(())
    }

    fn handle(&mut self, request: Request, response: &Response) -> Result<(), Error> {
        match request {
            Request::KeepAlive => {}
            Request::Event => {
                // The bytes are the event's type (2 is a notice), its information and its log page.
                self.submit(match response.result.to_le_bytes() {
                    [2, 0, LOG_CHANGED_NAMESPACES, ..] => Request::ChangedNamespaces,
                    [2, 3, LOG_ANA, ..] => Request::AnaLog,
                    event => panic!("the event {event:?} was not enabled"),
                })?;
                self.submit(Request::Event)?;
            }
            Request::AnaLog => self
                .state
                .is_optimized
                .store(response.data[32] == ANA_OPTIMIZED, SeqCst),
            Request::ChangedNamespaces => self.submit(Request::Namespace)?,
            Request::Namespace => {
                let sectors = number(&response.data[..8]);
                self.state.size_bytes.store(sectors * SECTOR_BYTES as u64, SeqCst);
            }
        }
        Ok(())
    }
}
