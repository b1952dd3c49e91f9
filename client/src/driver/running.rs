//! Starts the threads of a client, and tells how they have ended.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::{fmt, io};

use mio::{Poll, Waker};
use tokio::sync::{oneshot, watch};

use super::host::Host;
use super::mailbox::{Command, Mailbox, RepairEnded};
use super::peers::Peers;
use super::thread::{Driver, Ended, Settings, WAKER};
use super::{Core, Listener, control, meta};
use crate::core::api::VolumeDescription;

/// A driver's thread has ended without being told to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Died(String);

impl fmt::Display for Died {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a thread that serves I/O has ended: {}; start the process again",
            self.0
        )
    }
}

impl std::error::Error for Died {}

/// How the threads have ended so far.
struct Ends {
    running: usize,
    sum: Result<Ended, Died>,
}

impl Ends {
    /// One death is the end of all: the volumes of that thread are served only after a restart.
    fn are_known(&self) -> bool {
        self.running == 0 || self.sum.is_err()
    }
}

/// Tells the end of a thread when it is dropped, also by a panic.
struct End {
    ends: watch::Sender<Ends>,
    result: Result<Ended, Died>,
}

impl End {
    fn tell(mut self, result: io::Result<Ended>) {
        self.result = result.map_err(|error| Died(error.to_string()));
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.ends.send_modify(|ends| {
            ends.running -= 1;
            match (&mut ends.sum, &self.result) {
                (Ok(sum), Ok(ended)) => {
                    sum.unfinished += ended.unfinished;
                    sum.unreleased += ended.unreleased;
                }
                (Ok(_), Err(died)) => ends.sum = Err(died.clone()),
                (Err(_), _) => {}
            }
        });
    }
}

/// The running threads of a client. Dropping this tells them to end, and does not wait.
pub(crate) struct Running {
    pub(super) identity: cairn_trust::Identity,
    /// Of the first thread.
    mailbox: Arc<Mailbox>,
    threads: Vec<JoinHandle<()>>,
    ends: watch::Receiver<Ends>,
}

/// The ends of the channels of questions: a thread asks, [`meta::answer_jobs`] answers.
pub(crate) struct Questions {
    pub(super) jobs: meta::Jobs,
    pub(super) mailbox: Arc<Mailbox>,
}

/// Starts a thread for each core. The caller answers the questions of each thread.
pub(crate) fn start<C: Core>(
    cores: Vec<C>,
    identity: cairn_trust::Identity,
    settings: &Settings,
    listeners: Vec<Listener>,
) -> io::Result<(Running, Vec<Questions>)> {
    let polls: Vec<Poll> = cores.iter().map(|_| Poll::new()).collect::<io::Result<_>>()?;
    let mailbox = |poll: &Poll| Ok(Arc::new(Mailbox::new(Waker::new(poll.registry(), WAKER)?)));
    let mailboxes: Vec<Arc<Mailbox>> = polls.iter().map(mailbox).collect::<io::Result<_>>()?;
    let host = Host::of(&listeners)?;
    let (mut drivers, mut questions) = (Vec::new(), Vec::new());
    for ((core, poll), peers) in cores.into_iter().zip(polls).zip(Peers::of(&mailboxes)) {
        let ((asked, jobs), mailbox) = (meta::lanes(), peers.own_mailbox().clone());
        questions.push(Questions { jobs, mailbox });
        let host = host.part(|volume| peers.elsewhere(volume).is_none());
        drivers.push(Driver::new(
            core,
            identity.clone(),
            poll,
            peers,
            asked,
            settings.clone(),
            host,
        ));
    }
    drivers[0].listen(listeners)?;
    let (sender, ends) = watch::channel(Ends {
        running: drivers.len(),
        sum: Ok(Ended::default()),
    });
    let mut running = Running {
        identity,
        mailbox: mailboxes[0].clone(),
        threads: Vec::new(),
        ends,
    };
    for driver in drivers {
        let end = End {
            ends: sender.clone(),
            result: Err(Died("it panicked, see the log".to_string())),
        };
        let thread = std::thread::Builder::new().name(format!("cairn-driver-{}", driver.peers.own.number()));
        running.threads.push(thread.spawn(move || end.tell(driver.run()))?);
    }
    Ok((running, questions))
}

impl Running {
    /// Waits until all threads have ended, or one has died.
    pub(crate) fn ended(&self) -> impl Future<Output = Result<Ended, Died>> + use<> {
        let mut ends = self.ends.clone();
        async move {
            let ends = ends.wait_for(Ends::are_known).await;
            ends.expect("each thread tells its end").sum.clone()
        }
    }

    /// Lets what is in flight end, releases the attachments, and ends the threads.
    pub(crate) async fn shut_down(mut self) -> Result<Ended, Died> {
        self.stop();
        let ended = self.ended().await?;
        // They have nothing left to do but return.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        Ok(ended)
    }

    /// Sends a command to the first thread. Only exports have more than one.
    pub(super) fn send(&self, command: Command) {
        self.mailbox.send(command);
    }

    /// Whether the threads have ended.
    pub(crate) fn is_over(&self) -> bool {
        self.ends.borrow().are_known()
    }

    /// Tells the threads to end in order, and does not wait.
    pub(crate) fn stop(&self) {
        self.send(Command::Shutdown);
    }

    /// Answers `cairn attach` and `cairn detach` at this socket, until the threads have ended. Must be called within a
    /// tokio runtime.
    pub(crate) fn serve_control(&self, socket: Listener) -> io::Result<()> {
        let serving = control::serve(socket.for_tokio()?, self.mailbox.clone());
        let ended = self.ended();
        tokio::spawn(async move {
            tokio::select! {
                _ = ended => drop(socket),
                () = serving => {}
            }
        });
        Ok(())
    }

    /// Repairs a volume, until it is whole or somebody else holds it.
    pub(crate) async fn repair(&self, description: VolumeDescription) -> RepairEnded {
        let (reply, ended) = oneshot::channel();
        self.send(Command::Repair { description, reply });
        ended.await.unwrap_or(RepairEnded { granted: None })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").finish_non_exhaustive()
    }
}
