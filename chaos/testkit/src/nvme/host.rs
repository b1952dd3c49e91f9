//! A multipath host, which selects paths, retries commands and reconnects as Linux does.
//!
//! Invariant: a command is retried only after it has completed with a path error, or after its whole controller was
//! closed. Rule NV5 relies on that.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use super::limits::{COMMAND_TIMEOUT, RECONNECT_DELAY, RETRY_DELAY};
use super::{Command, ConnectOptions, Controller, Error, Response, Status};
use crate::wait::wait_until;

/// A host with several paths to one subsystem. It runs one command, or one fused pair, at a time.
pub struct Host {
    paths: Vec<Path>,
    current: usize,
    retries: u64,
}

struct Path {
    controller: Option<Controller>,
    connected: mpsc::Receiver<Controller>,
    /// The thread that reconnects. It ends when the target refuses the host for good.
    connector: Option<JoinHandle<()>>,
    /// The connector has a weak reference, so it also ends with the path.
    _sender: Arc<mpsc::Sender<Controller>>,
}

impl Host {
    /// Connects to all `targets`. Without an optimized path, the first command goes to the first of them.
    pub fn connect(options: &ConnectOptions, targets: &[SocketAddr]) -> Result<Host, Error> {
        let mut host = Host {
            paths: targets
                .iter()
                .map(|target| Path::new(options.clone(), *target))
                .collect(),
            current: 0,
            retries: 0,
        };
        host.wait_for_paths().map(|()| host)
    }

    /// Waits until all paths are connected.
    pub fn wait_for_paths(&mut self) -> Result<(), Error> {
        for path in &mut self.paths {
            if !wait_until(COMMAND_TIMEOUT, || {
                path.controller().is_some() || path.connector.is_none()
            }) {
                return Err(Error::TimedOut);
            }
            path.connector.as_ref().ok_or(Error::NoPath)?;
        }
        Ok(())
    }

    /// Returns the controller of the path with this index, if the path is connected.
    pub fn controller(&mut self, path: usize) -> Option<&mut Controller> {
        self.paths[path].controller()
    }

    /// Returns the index of the path that has completed the last command.
    pub fn current_path(&self) -> usize {
        self.current
    }

    /// Returns how often a command was sent again so far.
    pub fn retries(&self) -> u64 {
        self.retries
    }

    /// Reads whole sectors.
    pub fn read(&mut self, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        Ok(self
            .execute_all(&[Command::read(offset, bytes)])?
            .remove(0)
            .checked()?
            .data)
    }

    /// Writes whole sectors.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.execute_all(&[Command::write(offset, data)])?
            .remove(0)
            .checked()
            .map(drop)
    }

    /// Writes `data` if the sectors hold `expected`, and returns whether they did. After a retry, a mismatch may be due
    /// to the first attempt's own write.
    pub fn compare_and_write(&mut self, offset: u64, expected: &[u8], data: &[u8]) -> Result<bool, Error> {
        let pair = self.execute_all(&Command::compare_and_write(offset, expected, data))?;
        match (pair[0].status.code(), pair[1].status.code()) {
            (Status::SUCCESS, Status::SUCCESS) => Ok(true),
            (Status::MISMATCH, Status::FUSED_FAILED) => Ok(false),
            (Status::SUCCESS, status) | (status, _) => Err(Error::Failed(status)),
        }
    }

    fn execute_all(&mut self, commands: &[Command]) -> Result<Vec<Response>, Error> {
        let began = Instant::now();
        let mut failed_path = None;
        while began.elapsed() < COMMAND_TIMEOUT {
            let paths = self.paths.iter_mut().enumerate();
            let connected = paths.filter_map(|(index, path)| Some((index, path.controller()?)));
            let best = connected
                .min_by_key(|(index, it)| (failed_path == Some(*index), !it.is_optimized(), *index != self.current));
            if let Some((index, controller)) = best {
                match controller.io.execute_all(commands) {
                    Ok(responses) if responses.iter().any(|it| it.status.is_path_error()) => {}
                    Err(Error::Disconnected) => self.paths[index].controller = None,
                    outcome => {
                        self.current = index;
                        return outcome;
                    }
                }
                failed_path = Some(index);
                self.retries += 1;
            } else if self.paths.iter().all(|path| path.connector.is_none()) {
                return Err(Error::NoPath);
            }
            thread::sleep(RETRY_DELAY);
        }
        Err(Error::TimedOut)
    }
}

impl Path {
    fn new(options: ConnectOptions, target: SocketAddr) -> Path {
        let (sender, connected) = mpsc::channel();
        let sender = Arc::new(sender);
        let weak = Arc::downgrade(&sender);
        Path {
            controller: None,
            connected,
            connector: Some(thread::spawn(move || keep_connected(&options, target, &weak))),
            _sender: sender,
        }
    }

    fn controller(&mut self) -> Option<&mut Controller> {
        if let Some(connector) = self.connector.take_if(|it| it.is_finished()) {
            connector.join().expect("the target follows the protocol");
        }
        let newest = self.connected.try_iter().last().or(self.controller.take());
        self.controller = newest.filter(|it| !it.is_closed());
        self.controller.as_mut()
    }
}

fn keep_connected(options: &ConnectOptions, target: SocketAddr, path: &Weak<mpsc::Sender<Controller>>) {
    while path.strong_count() > 0 {
        match Controller::connect(options, target) {
            Ok(controller) => {
                let state = controller.state.clone();
                if path.upgrade().is_none_or(|path| path.send(controller).is_err()) {
                    return;
                }
                while !state.is_closed.load(SeqCst) {
                    thread::sleep(RECONNECT_DELAY / 10);
                }
            }
            Err(Error::Failed(status)) if status.is_final() => return,
            Err(Error::Unauthenticated) => return,
            Err(_) => {}
        }
        thread::sleep(RECONNECT_DELAY);
    }
}
