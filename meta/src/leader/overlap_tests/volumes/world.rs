//! One or two clusters, and the virtual clock by which their movers and operators run. Those are futures, which are
//! polled once in each virtual second.

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::{ClientId, Generation, VolumeId};

use super::mover::Mover;
use super::site::Site;
use crate::leader::mirrors::MirrorPlan;
use crate::limits::{FULL_PERCENT, MOVERS_KNOWN_MS};
use crate::state::access::Caller;
use crate::state::command::Command;
use crate::state::mirrors::tests::NAME;
use crate::state::{Refusal, State};

/// Seconds after which a test counts as stuck. This is less than the lifetime of a ticket and the interval of a mirror,
/// so that no timeout resolves a deadlock.
const STUCK_SECONDS: u64 = 100;

/// A kind of work whose duration grows with the amount of data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Flatten,
    /// Copying or verifying replicas.
    Replicas,
    Compaction,
    Import,
    /// The data of a backup, a restore or another job of a store.
    Job,
    Round,
}

/// Stops one kind of work, as if it took hours.
#[derive(Default)]
pub(super) struct Pace {
    pub(super) stopped: Cell<Option<Work>>,
    /// Whether such work has begun.
    pub(super) has_begun: Cell<bool>,
}

impl Pace {
    /// Returns whether `work`, which is in progress, may finish.
    pub(super) fn allows(&self, work: Work) -> bool {
        let is_stopped = self.stopped.get() == Some(work);
        self.has_begun.update(|it| it || is_stopped);
        !is_stopped
    }

    pub(super) fn resume(&self) {
        self.stopped.set(None);
    }
}

#[derive(Default)]
pub(super) struct World {
    sites: Vec<RefCell<Site>>,
    pub(super) pace: Pace,
    pub(super) seconds: Cell<u64>,
    /// The hints that the operators have followed.
    pub(super) hints: RefCell<Vec<String>>,
}

/// A volume that a command or a job has attached. Dropping it releases the volume.
pub(super) struct Attachment<'a> {
    world: &'a World,
    site: usize,
    id: VolumeId,
    generation: Generation,
}

/// Polls `future` once.
pub(super) fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl World {
    /// Returns `sites` empty clusters.
    pub(super) fn new(sites: usize) -> World {
        World {
            sites: (0..sites).map(|_| RefCell::new(Site::new())).collect(),
            ..World::default()
        }
    }

    /// Returns a copy of this idle world, whose leaders know the nodes and the movers.
    pub(super) fn fork(&self) -> World {
        let world = World {
            sites: self.sites.iter().map(|it| RefCell::new(it.borrow().fork())).collect(),
            ..World::default()
        };
        for site in world.sites() {
            world.site(site).rig.now += Duration::from_millis(MOVERS_KNOWN_MS);
            world.site(site).rig.unix_ms += MOVERS_KNOWN_MS;
            Mover::new(&world, site).step();
            world.site(site).pass(Duration::ZERO, &world.pace);
        }
        world
    }

    pub(super) fn sites(&self) -> std::ops::Range<usize> {
        0..self.sites.len()
    }

    pub(super) fn site(&self, site: usize) -> RefMut<'_, Site> {
        self.sites[site].borrow_mut()
    }

    pub(super) fn state(&self, site: usize) -> State {
        self.site(site).state().clone()
    }

    /// Runs the clusters until `script` has ended. Returns `None` if it is stuck.
    pub(super) fn run<T>(&self, script: impl Future<Output = T>) -> Option<T> {
        let mut movers = Vec::from_iter(self.sites().map(|site| Mover::new(self, site)));
        let mut script = pin!(script);
        for _ in 0..STUCK_SECONDS {
            if let Poll::Ready(result) = poll(script.as_mut()) {
                return Some(result);
            }
            movers.iter_mut().for_each(Mover::step);
            for site in self.sites() {
                self.site(site).run_holders(&self.pace);
                self.site(site).pass(Duration::from_secs(1), &self.pace);
            }
            self.seconds.update(|it| it + 1);
        }
        None
    }

    /// Waits until `is_done` returns true.
    pub(super) async fn until(&self, mut is_done: impl FnMut() -> bool) {
        let done = poll_fn(|cx| {
            // A round has futures within streams, which poll only those that have been woken.
            cx.waker().wake_by_ref();
            if is_done() { Poll::Ready(()) } else { Poll::Pending }
        });
        done.await;
    }

    pub(super) async fn sleep(&self, seconds: u64) {
        let end = self.seconds.get() + seconds;
        self.until(|| self.seconds.get() >= end).await;
    }

    /// Calls `check` once a second until it has a result.
    pub(super) async fn watch<T, E>(&self, mut check: impl FnMut() -> Result<Option<T>, E>) -> Result<T, E> {
        loop {
            if let Some(result) = check()? {
                return Ok(result);
            }
            self.sleep(1).await;
        }
    }

    /// Waits while `work` stands still.
    pub(super) async fn perform(&self, work: Work) {
        self.until(|| self.pace.allows(work)).await;
    }

    /// Fills or empties all devices of `site`, and waits until the replicated state shows that.
    pub(super) async fn set_full(&self, site: usize, is_full: bool) {
        let state = self.state(site);
        self.site(site).full = state.devices().keys().copied().filter(|_| is_full).collect();
        let is_known = || {
            let site = self.site(site);
            let mut devices = site.state().devices().iter();
            devices.all(|(id, it)| (it.used_percent() >= FULL_PERCENT) == site.full.contains(id))
        };
        self.until(is_known).await;
    }

    pub(super) fn attach(
        &self,
        site: usize,
        caller: &Caller,
        (id, client): (VolumeId, ClientId),
        description: &str,
    ) -> Result<Attachment<'_>, Refusal> {
        let generation = self.site(site).attach(caller, id, client, description)?;
        Ok(Attachment {
            world: self,
            site,
            id,
            generation,
        })
    }

    /// Applies `command` to the mirror as the server does, once the leader has brought the members to rest.
    pub(super) async fn change_mirror(&self, site: usize, caller: &Caller, command: Command) -> Result<(), Refusal> {
        let attempt = || {
            let rig = &mut self.site(site).rig;
            let plan = rig.call_as(caller, |leader, cx, access| {
                leader.drive_mirror_command(cx, (caller, access), NAME, &command)
            });
            let (command, result) = match plan? {
                MirrorPlan::Done => return Ok(Some(())),
                MirrorPlan::Wait(_) => return Ok(None),
                MirrorPlan::Fence(fence) => (fence.into(), None),
                MirrorPlan::Propose => (command.clone(), Some(())),
            };
            rig.try_apply_as(caller, command)?;
            rig.call(|leader, cx| leader.handle_mirror_changed(cx));
            Ok(result)
        };
        self.watch(|| unless_busy(attempt()).map(Option::flatten)).await
    }
}

/// Turns the error `busy`, which clients retry by themselves, into `None`.
pub(super) fn unless_busy<T>(result: Result<T, Refusal>) -> Result<Option<T>, Refusal> {
    match result {
        Err(refusal) if refusal.code == Code::Busy => Ok(None),
        result => result.map(Some),
    }
}

impl Attachment<'_> {
    pub(super) fn is_held(&self) -> bool {
        self.world.site(self.site).holds(self.id, self.generation)
    }

    /// Writes the data of `work`.
    pub(super) async fn write(&self, work: Work) -> Result<(), Refusal> {
        self.world.perform(work).await;
        if !self.is_held() {
            return Err(Refusal::new(Code::Busy, "the client was fenced: try again"));
        }
        let has_room = self.world.site(self.site).has_room(self.id);
        let no_space = || Refusal::new(Code::NoSpace, "the devices are full: free up space");
        has_room.ok_or_else(no_space)
    }
}

impl Drop for Attachment<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.world.site(self.site).release(self.id, self.generation);
        }
    }
}
