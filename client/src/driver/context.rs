//! What a frontend borrows from its driver.

use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use cairn_proto::guests::Guest;
use cairn_proto::ids::{Family, GuestName, RingPosition, VolumeId};
use cairn_proto::time::Time;
use cairn_trust::Identity;
use mio::Interest;
use mio::unix::SourceFd;
use tokio::sync::oneshot;

use super::frontends::{Slot, file_token};
use super::limits::{GUEST_BYTES_KEPT, GUEST_BYTES_MAX, GUEST_ID_SHOWN_MAX, WARNING_PERIOD, WARNINGS_MAX};
use super::mailbox::{Address, Command};
use super::meta::Job;
use super::meta::snapshots::{select_id, select_name};
use super::snapshots::BasesRequest;
use super::socket::Calls;
use super::thread::{Driver, Phase};
use super::volumes::disk_id;
use crate::core::api::{self, MetaError, VolumeDescription};
use crate::fencing::api::{Carried, ClaimMode, GuestEvent, SessionId};
use crate::frontend::{BlockDevice, Departure, DeviceState, Event, Frontend, Lookup, Tag};
use crate::volume::api::VolumeOp;

/// What a [`Frontend`] borrows from its thread for one event. No call blocks: answers come as later
/// [events](crate::frontend::Event).
pub struct Context<'a> {
    pub(super) driver: &'a mut Driver,
    pub(super) slot: &'a mut Slot,
}

/// The thread and its files.
impl Context<'_> {
    /// When this turn of the thread's loop began.
    #[inline]
    pub fn now(&self) -> Time {
        self.driver.now
    }

    /// Whether the client ends. A frontend then takes no new requests, and closes when it has answered the open ones.
    #[inline]
    pub fn is_draining(&self) -> bool {
        self.driver.phase != Phase::Running
    }

    /// The keys of this process, and those that it knows as revoked.
    pub fn identity(&self) -> &Identity {
        &self.driver.keyring.identity
    }

    /// Where to count system calls.
    #[inline]
    pub fn calls(&mut self) -> &mut Calls {
        &mut self.driver.calls
    }

    /// Whether to log one more warning that a peer can repeat at will. Peers must not fill the disk.
    pub fn may_log(&mut self) -> bool {
        let (count, until) = &mut self.driver.warnings;
        if self.driver.now >= *until {
            (*count, *until) = (0, self.driver.now + WARNING_PERIOD);
        }
        *count = count.saturating_add(1);
        *count <= WARNINGS_MAX
    }

    /// Where this frontend gets messages, until [`open`](Self::open) moves it to another thread.
    pub fn address(&self) -> Address {
        Address::new(self.slot.id, self.driver.peers.own_mailbox().clone())
    }

    /// Starts another frontend on this thread.
    ///
    /// # Errors
    /// Those of its [`start`](Frontend::start).
    pub fn add(&mut self, frontend: impl Frontend) -> io::Result<()> {
        self.driver.add(Box::new(frontend))
    }

    /// Has the kernel report changes of a file (edge-triggered), under a number that the frontend chooses. Another
    /// call changes the interest. The file must stay open until [`unwatch`](Self::unwatch) or the frontend's end.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn watch(&mut self, number: usize, file: impl AsFd, interest: Interest) -> io::Result<()> {
        let (fd, registry) = (file.as_fd().as_raw_fd(), self.driver.poll.registry());
        let token = file_token(self.slot.id.key, number);
        match self.slot.files.contains_key(&number) {
            true => registry.reregister(&mut SourceFd(&fd), token, interest)?,
            false => registry.register(&mut SourceFd(&fd), token, interest)?,
        }
        self.slot.files.insert(number, (fd, interest));
        Ok(())
    }

    /// Ends the reports of a file. Closing it is not enough while another process has it too.
    pub fn unwatch(&mut self, number: usize) {
        if let Some((fd, _)) = self.slot.files.remove(&number) {
            let _ = self.driver.poll.registry().deregister(&mut SourceFd(&fd));
        }
    }

    /// Has [`Frontend::poll`] called while the thread is awake, until [`Frontend::rest`].
    pub fn keep_polling(&mut self) {
        self.driver.polled.insert(self.slot.id.key);
    }
}

/// The way to a volume.
impl Context<'_> {
    /// Finds `VOLUME` or `VOLUME@SNAPSHOT`, checks access, and gets its key.
    pub fn describe(&mut self, name: &str, lookup: Lookup) {
        self.driver.describe(self.slot.id, name, lookup);
    }

    /// Lists all volumes and snapshots, whoever may open them.
    pub fn list(&mut self) {
        self.driver.list(self.slot.id);
    }

    /// Lists the snapshots and bookmarks since which a disk can tell its changes. Without a name it is the open disk.
    ///
    /// # Errors
    /// Too many requests wait for meta. No event follows.
    pub fn list_bases(&mut self, tag: Tag, name: Option<&str>, timeout: Duration) -> Result<(), MetaError> {
        let disk = name.map_or_else(|| select_id(disk_id(self.volume())), select_name);
        let asker = (self.slot.id, tag);
        self.driver.ask(Job::Bases(BasesRequest { disk, asker, timeout }))
    }

    /// Opens a volume as it was described, on that volume's thread. The frontend's next event is the answer, unless
    /// it is closed first. This takes the volume from nobody: the first operation that is no probe does.
    pub fn open(&mut self, volume: Box<VolumeDescription>) {
        assert!(self.slot.volume.is_none(), "a frontend has one volume at a time");
        self.slot.opening = Some(volume);
    }

    /// Whether the opened volume takes operations. It does not while it is still being closed for its former users.
    /// The frontend is resumed after that.
    pub fn is_open(&self) -> bool {
        self.driver.volumes.handle_of_user(self.slot.id.key).is_some()
    }

    /// The size of the open volume now, in bytes.
    pub fn size(&self) -> Option<u64> {
        let handle = self.driver.volumes.handle_of_user(self.slot.id.key)?;
        self.driver.core.size(handle)
    }

    /// Leaves the volume. The last user's going releases its attachment.
    pub fn leave(&mut self) {
        self.leave_volume();
    }

    /// Leaves the volume, and tells when its attachment is released, or at once if others use it.
    pub fn leave_and_tell(&mut self, reply: oneshot::Sender<()>) {
        if let Some(entry) = self.leave_volume() {
            self.driver.volumes.when_closed(entry, reply);
        }
    }

    fn leave_volume(&mut self) -> Option<usize> {
        self.end_session(Departure::Lost);
        self.slot.volume = None;
        self.driver.leave(self.slot.id.key)
    }

    fn volume(&self) -> &VolumeDescription {
        self.slot.volume.as_ref().expect("the frontend has opened a volume")
    }
}

/// One disk, one guest.
impl Context<'_> {
    /// Names a guest by its ID, or else by its process on this host. `peer` describes one that has neither.
    pub fn name_guest(&self, id: Option<&str>, process: Option<u32>, peer: impl Display) -> Guest {
        self.driver.name_guest(id, process, peer)
    }

    /// Tells the fencing who uses the opened volume. The guest must not have sent a request before the volume was
    /// described. `rings` is where its rings begin, if it has some and they have moved (rule D6).
    pub fn begin_session(&mut self, guest: Guest, mode: ClaimMode, rings: Option<RingPosition>) {
        assert!(!self.slot.is_in_session, "a frontend has one session at a time");
        let volume = self.slot.volume.as_ref().expect("the frontend has opened a volume");
        // A snapshot has no guests.
        if volume.kind.snapshot().is_some() {
            return;
        }
        // Rule D4 needs the order in which connections were accepted, so the first session has the frontend's number.
        let session = SessionId(match self.slot.session {
            None => self.slot.id.serial,
            Some(_) => self.driver.peers.next_serial(),
        });
        let arrival = self.driver.arrival(volume, guest, mode, rings);
        if let ClaimMode::Device(_) = mode {
            let handle = self
                .driver
                .volumes
                .handle_of_user(self.slot.id.key)
                .expect("the volume is open");
            self.driver
                .core
                .handle(self.driver.now, api::Event::Plugged(handle, session, Box::new(arrival)));
        } else {
            self.driver.tell_gate(volume.id, GuestEvent::Arrived(session, arrival));
        }
        (self.slot.session, self.slot.is_in_session) = (Some(session), true);
    }

    /// Begins the session of a block device, in place of [`begin_session`](Self::begin_session). It claims and holds
    /// the volume without a request. It begins as [`DeviceState::Waiting`], and [`Event::Device`] tells each change.
    ///
    /// # Panics
    /// The volume is not [open](Self::is_open).
    pub fn begin_device(&mut self, device: &BlockDevice) {
        if self.volume().kind.snapshot().is_some() {
            return self.address().tell(Event::Device(DeviceState::Serving));
        }
        let node = device.node.as_ref().map_or(String::new(), |node| {
            format!(
                " of node {}",
                String::from_iter(node.escape_debug().take(GUEST_ID_SHOWN_MAX))
            )
        });
        let guest = Guest {
            name: device.name,
            family: device.family.as_deref().map(Family::of_id),
            words: format!("a block device{node}"),
            ..Guest::default()
        };
        self.begin_session(guest, ClaimMode::Device(device.plug), None);
    }

    /// What another process must know to go on with the session. `None` if only this one can serve it (rule D5).
    pub fn carried(&self) -> Option<Carried> {
        match self.slot.session.filter(|_| self.slot.is_in_session) {
            Some(session) => self.driver.core.carried(self.volume().id, session),
            None => Some(Carried::default()),
        }
    }

    /// The session that has just begun goes on with one of another process (rule D9).
    pub fn carry_on(&mut self, carried: Carried) {
        if let Some(session) = self.slot.session {
            self.driver
                .tell_gate(self.volume().id, GuestEvent::CarriedIn(session, carried));
        }
    }

    /// Ends the session, if there is one. The end of a frontend that has not called this is [`Departure::Lost`].
    pub fn end_session(&mut self, departure: Departure) {
        let Some(session) = self.slot.session.filter(|_| self.slot.is_in_session) else {
            return;
        };
        self.slot.is_in_session = false;
        let said_goodbye = departure == Departure::Goodbye;
        let event = match departure {
            Departure::Carried => GuestEvent::CarriedOut(session),
            Departure::Lost | Departure::Goodbye => GuestEvent::Left { session, said_goodbye },
            Departure::Stopped { rings, is_handover } => GuestEvent::Stopped {
                session,
                rings,
                is_handover,
            },
        };
        self.driver.tell_gate(self.volume().id, event);
    }

    /// Says the goodbye of a guest that has left without one, to the fencing on whichever thread.
    pub fn guest_ended(&mut self, volume: VolumeId, name: GuestName) {
        match self.driver.peers.elsewhere(volume) {
            Some(home) => self.driver.peers.send(home, Command::GuestEnded(volume, name)),
            None => self.driver.tell_gate(volume, GuestEvent::Ended(name)),
        }
    }
}

/// The data path.
impl Context<'_> {
    /// Whether to take another request from the guest. If not, the frontend is resumed when that may have changed.
    /// `is_idle` says that it has no open request.
    pub fn has_room(&mut self, is_idle: bool) -> bool {
        let (driver, key) = (&mut *self.driver, self.slot.id.key);
        // One request is always let in: what others hold may stay for as long as their volumes can't be served.
        if driver.guest_bytes > GUEST_BYTES_MAX && !is_idle && self.slot.held >= GUEST_BYTES_KEPT {
            driver.starved.insert(key);
            return false;
        }
        // An error would reach the guest as a broken disk. A request that was not taken is repeated at the next export.
        if driver.phase != Phase::Running {
            return false;
        }
        let Some(volume) = driver.volumes.handle_of_user(key) else {
            return self.slot.volume.is_none();
        };
        let has_room = driver.core.has_room(volume);
        if !has_room {
            driver.crowded.insert(key);
        }
        has_room
    }

    /// Tells how many bytes of payload the frontend holds now. [`has_room`](Self::has_room) bounds the thread's sum.
    #[inline]
    pub fn hold(&mut self, bytes: u64) {
        let driver = &mut *self.driver;
        driver.guest_bytes = driver.guest_bytes - std::mem::replace(&mut self.slot.held, bytes) + bytes;
        if driver.guest_bytes <= GUEST_BYTES_MAX {
            driver.resumed.append(&mut driver.starved);
        }
    }

    /// Starts an operation. Its one result comes to [`Frontend::complete`]. A *probe* leaves the volume to its holder.
    ///
    /// # Panics
    /// The volume is not [open](Self::is_open), or no session has begun.
    pub fn submit(&mut self, tag: Tag, op: VolumeOp, is_probe: bool) {
        let id = self.slot.id;
        let volume = self.driver.volumes.handle_of_user(id.key).expect("the volume is open");
        let session = self.slot.session.unwrap_or(SessionId(id.serial));
        self.driver.submit(volume, session, op, is_probe, (id, tag));
    }
}
