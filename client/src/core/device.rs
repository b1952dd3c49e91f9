//! One device: its connection, which all volumes of the client share, and the requests on their way there.

use std::collections::VecDeque;

use cairn_proto::collections::Map;
use cairn_proto::frame::Class;
use cairn_proto::ids::{CommitSeq, Correlation, DeviceId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::message::{Envelope, Hello, Message, PeerLimits, WriteData, features};
use cairn_proto::replication::{self, RequestId};
use cairn_proto::time::Time;

use super::api::{ConnId, DeviceEntry, VolumeHandle};
use super::backoff::Backoff;
use super::limits::CoreLimits;

/// How far the connection is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Link {
    /// None; the next attempt is at `Device::retry_at`.
    Down,
    /// It is being opened, or waits for the device's hello.
    Connecting { conn: ConnId, until: Time },
    /// Both hellos were exchanged.
    Up { conn: ConnId },
}

/// A request without an answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    /// The volume and the request id of its coordinator; `None` for a ping.
    pub(super) asker: Option<(VolumeHandle, RequestId)>,
    bytes: u64,
    pub(super) sent: Time,
}

/// A device that some volume uses.
pub(super) struct Device {
    pub(super) id: DeviceId,
    /// What meta has said of it.
    pub(super) entry: DeviceEntry,
    /// The client's key on the last connection.
    pub(super) key: Option<Fingerprint>,
    pub(super) link: Link,
    /// When to connect next, while the link is down.
    pub(super) retry_at: Time,
    pub(super) backoff: Backoff,
    /// When meta may be asked again where the device is, and the pause after that.
    pub(super) locate_at: Time,
    pub(super) locating: Backoff,
    /// What its last hello said.
    pub(super) commit: CommitSeq,
    pub(super) recovered: CommitSeq,
    features: u64,
    limits: PeerLimits,
    in_flight: Map<Correlation, InFlight>,
    bytes_in_flight: u64,
    /// Requests that wait until the device's limits allow them. Coordinators bound their number.
    queue: VecDeque<(Option<(VolumeHandle, RequestId)>, Envelope)>,
    /// Since when requests are unanswered and nothing has arrived.
    waiting_since: Option<Time>,
    /// Whether a ping was due already during this silence.
    pinged: bool,
    /// The last reason that was logged for a lost connection.
    pub(super) told: Option<String>,
}

impl Device {
    pub(super) fn new(id: DeviceId, now: Time) -> Device {
        Device {
            id,
            entry: DeviceEntry {
                device: id,
                ..DeviceEntry::default()
            },
            key: None,
            link: Link::Down,
            retry_at: now,
            backoff: Backoff::default(),
            locate_at: Time::ZERO,
            locating: Backoff::default(),
            commit: CommitSeq(0),
            recovered: CommitSeq(0),
            features: features::NONE,
            limits: PeerLimits::default(),
            in_flight: Map::default(),
            bytes_in_flight: 0,
            queue: VecDeque::new(),
            waiting_since: None,
            pinged: false,
            told: None,
        }
    }

    pub(super) fn conn(&self) -> Option<ConnId> {
        match self.link {
            Link::Down => None,
            Link::Connecting { conn, .. } | Link::Up { conn } => Some(conn),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.link, Link::Up { .. })
    }

    /// Checks the device's hello against ours. An error says in words for a log what is wrong.
    pub(super) fn greet(&mut self, conn: ConnId, ours: &Hello, theirs: &Hello) -> Result<(), String> {
        if theirs.cluster != ours.cluster {
            return Err(format!(
                "it belongs to cluster {}, this client to {}: check the addresses",
                theirs.cluster, ours.cluster
            ));
        }
        if theirs.device != self.id {
            return Err(format!("at its address {} answered instead", theirs.device));
        }
        if ours.common_version(theirs).is_none() {
            return Err(format!(
                "it speaks feature levels {} to {}, this client {} to {}: upgrade the older one",
                theirs.version_min, theirs.version_max, ours.version_min, ours.version_max
            ));
        }
        let least = PeerLimits::default();
        let limits = theirs.limits;
        if limits.control_bytes < least.control_bytes
            || limits.data_bytes < least.data_bytes
            || limits.request_bytes_in_flight < u64::from(least.data_bytes)
            || limits.requests_in_flight == 0
        {
            return Err("it takes shorter messages than version 1 has".to_string());
        }
        self.limits = limits;
        (self.commit, self.recovered) = (theirs.commit, theirs.recovered);
        self.features = theirs.features;
        self.link = Link::Up { conn };
        self.backoff.reset();
        (self.locate_at, self.locating) = (Time::ZERO, Backoff::default());
        self.told = None;
        Ok(())
    }

    /// What coordinators are told once the device is connected.
    pub(super) fn greetings(&self) -> [replication::Event; 2] {
        let connected = replication::Event::Connected {
            device: self.id,
            commit: self.commit,
            recovered: self.recovered,
        };
        [connected, self.located()]
    }

    /// Tells coordinators where other devices reach this one, and whether it can read from them.
    pub(super) fn located(&self) -> replication::Event {
        replication::Event::Located {
            device: self.id,
            card: self.entry.card.clone(),
            can_fetch: self.features & features::FETCH != 0,
        }
    }

    /// The attachment of a volume is over. Its waiting requests are dropped, and answers to the others are ignored: the
    /// next attachment numbers its requests from the start, and would take the answers for its own.
    pub(super) fn forget(&mut self, volume: VolumeHandle) {
        self.queue
            .retain(|(asker, _)| asker.is_none_or(|(other, _)| other != volume));
        for request in self.in_flight.values_mut() {
            request.asker = request.asker.filter(|(other, _)| *other != volume);
        }
    }

    /// Forgets everything about the connection.
    pub(super) fn reset(&mut self, retry_at: Time) {
        self.link = Link::Down;
        self.retry_at = retry_at;
        self.in_flight.clear();
        self.queue.clear();
        self.bytes_in_flight = 0;
        self.waiting_since = None;
        self.pinged = false;
    }

    /// Takes a request. If it may be sent at once, returns the connection to send it on. Otherwise it waits here.
    pub(super) fn admit(
        &mut self,
        now: Time,
        asker: Option<(VolumeHandle, RequestId)>,
        envelope: &Envelope,
    ) -> Option<ConnId> {
        let Link::Up { conn } = self.link else { return None };
        if self.queue.is_empty() && self.has_room(data_bytes(&envelope.message)) {
            self.note(now, asker, envelope);
            return Some(conn);
        }
        self.queue.push_back((asker, envelope.clone()));
        None
    }

    /// The next request that may be sent now.
    pub(super) fn next_queued(&mut self, now: Time) -> Option<Envelope> {
        let (_, envelope) = self.queue.front()?;
        if !self.has_room(data_bytes(&envelope.message)) {
            return None;
        }
        let (asker, envelope) = self.queue.pop_front()?;
        self.note(now, asker, &envelope);
        Some(envelope)
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.in_flight.len() < self.limits.requests_in_flight as usize
            && self.bytes_in_flight + bytes <= self.limits.request_bytes_in_flight
    }

    fn note(&mut self, now: Time, asker: Option<(VolumeHandle, RequestId)>, envelope: &Envelope) {
        let bytes = data_bytes(&envelope.message);
        let before = self.in_flight.insert(
            envelope.correlation,
            InFlight {
                asker,
                bytes,
                sent: now,
            },
        );
        assert!(before.is_none(), "correlation {} is used twice", envelope.correlation);
        self.bytes_in_flight += bytes;
        self.waiting_since.get_or_insert(now);
    }

    /// An answer came. `None` if no request has this number.
    pub(super) fn answered(&mut self, now: Time, correlation: Correlation) -> Option<InFlight> {
        let request = self.in_flight.remove(&correlation)?;
        self.bytes_in_flight -= request.bytes;
        self.pinged = false;
        self.waiting_since = (!self.in_flight.is_empty()).then_some(now);
        Some(request)
    }

    /// When to send a ping, or to give the connection up.
    pub(super) fn silence_timeout(&self, limits: &CoreLimits) -> Option<Time> {
        let since = self.waiting_since?;
        let span = if self.pinged {
            limits.silence_timeout
        } else {
            limits.ping_interval.min(limits.silence_timeout)
        };
        Some(since + span)
    }

    /// Whether the device has been silent for too long.
    pub(super) fn is_silent(&self, now: Time, limits: &CoreLimits) -> bool {
        self.waiting_since
            .is_some_and(|since| since + limits.silence_timeout <= now)
    }

    /// A ping, if one is due.
    pub(super) fn ping(
        &mut self,
        now: Time,
        limits: &CoreLimits,
        correlation: Correlation,
    ) -> Option<(ConnId, Envelope)> {
        let Link::Up { conn } = self.link else { return None };
        let due = self
            .waiting_since
            .is_some_and(|since| since + limits.ping_interval <= now);
        if !due || self.pinged {
            return None;
        }
        self.pinged = true;
        if self.in_flight.len() >= self.limits.requests_in_flight as usize {
            // There is no room for a ping. It is not needed: other requests wait for an answer.
            return None;
        }
        let envelope = Envelope::new(correlation, Message::Ping(Default::default()));
        self.note(now, None, &envelope);
        Some((conn, envelope))
    }

    /// How many requests are unanswered, and how many wait.
    pub(super) fn load(&self) -> (usize, usize) {
        (self.in_flight.len(), self.queue.len())
    }
}

/// Bytes of data that a message carries.
fn data_bytes(message: &Message) -> u64 {
    match message {
        Message::Write(write) => match &write.data {
            WriteData::Data { bytes, .. } => bytes.len() as u64,
            WriteData::Zero | WriteData::Discard => 0,
        },
        Message::Copy(copy) => copy.bytes.len() as u64,
        _ => 0,
    }
}

/// A message of a class.
pub(super) fn envelope(correlation: Correlation, class: Class, message: Message) -> Envelope {
    Envelope {
        class,
        ..Envelope::new(correlation, message)
    }
}
