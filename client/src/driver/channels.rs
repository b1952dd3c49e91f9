//! The sessions with devices that share one connection to a node, and their windows. Nothing here does I/O.
//! `proto/DESIGN.md`, "Channels", has the rules.

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::frame::{ChannelId, EncodedFrame, window_cost};
use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::limits::{CHANNEL_WINDOW_BYTES, CHANNELS_MAX};
use cairn_proto::message::{Empty, Envelope, Message};
use cairn_wire::outbox::Outbox;

use super::limits::{DEVICE_OUTBOX_BYTES_MAX, SHARED_OUTBOX_BYTES_MAX};
use crate::core::api::ConnId;

/// What the core takes for a connection to a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Session {
    pub(super) conn: ConnId,
    pub(super) device: DeviceId,
}

/// Whether the node shares this connection among its devices. Its first frame tells.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Sharing {
    /// Only the first session speaks.
    #[default]
    Unknown,
    Shared,
    /// It belongs to the first session, which needs no window.
    Exclusive,
}

struct Channel {
    session: Session,
    /// Whether the node has answered its hello with a credit.
    is_confirmed: bool,
    window_used: usize,
    /// Frames beyond the window, and their bytes.
    held: VecDeque<EncodedFrame>,
    held_bytes: u64,
}

/// The channels of one connection.
#[derive(Default)]
pub(super) struct Channels {
    pub(super) sharing: Sharing,
    open: BTreeMap<ChannelId, Channel>,
    next: u32,
    /// The node has not confirmed a channel in time, and has said nothing since. The connection may be dead.
    pub(super) is_suspect: bool,
}

impl Channels {
    /// Whether a session with this device should use the connection.
    pub(super) fn admits(&self, device: DeviceId) -> bool {
        let has_room = self.open.len() < CHANNELS_MAX && self.next < u32::MAX;
        has_room
            && match self.sharing {
                // The node may have no other device. Then the wait would be in vain.
                Sharing::Unknown => self
                    .session(ChannelId::FIRST)
                    .is_some_and(|first| first.device != device),
                Sharing::Shared => !self.is_suspect,
                Sharing::Exclusive => false,
            }
    }

    pub(super) fn add(&mut self, session: Session) -> ChannelId {
        let id = ChannelId(self.next);
        self.next += 1;
        let channel = Channel {
            session,
            is_confirmed: false,
            window_used: 0,
            held: VecDeque::new(),
            held_bytes: 0,
        };
        self.open.insert(id, channel);
        id
    }

    pub(super) fn session(&self, id: ChannelId) -> Option<Session> {
        self.open.get(&id).map(|channel| channel.session)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = Session> {
        self.open.values().map(|channel| channel.session)
    }

    /// Takes the node's first frame. Returns the sessions that waited for it. They have left, unless it is shared.
    pub(super) fn learn(&mut self, first: &Message) -> Vec<Session> {
        let waiting = self.sessions().skip(1).collect();
        if matches!(first, Message::Credit(_)) {
            self.sharing = Sharing::Shared;
        } else {
            self.sharing = Sharing::Exclusive;
            self.open.retain(|id, _| *id == ChannelId::FIRST);
        }
        waiting
    }

    /// Queues a frame, or holds it back while the window is full.
    #[inline]
    pub(super) fn send(&mut self, id: ChannelId, frame: EncodedFrame, outbox: &mut Outbox) {
        if self.sharing == Sharing::Exclusive {
            return outbox.push_frame(frame);
        }
        let Some(channel) = self.open.get_mut(&id) else { return };
        let frame = frame.on_channel(id);
        if self.sharing == Sharing::Shared && channel.window_used >= CHANNEL_WINDOW_BYTES {
            channel.held_bytes += frame.len() as u64;
            channel.held.push_back(frame);
        } else {
            channel.window_used += window_cost(frame.len());
            outbox.push_frame(frame);
        }
    }

    /// Takes a credit, and queues what fits the window now.
    pub(super) fn credit(&mut self, id: ChannelId, bytes: u64, outbox: &mut Outbox) {
        let Some(channel) = self.open.get_mut(&id) else { return };
        channel.is_confirmed = true;
        channel.window_used = channel.window_used.saturating_sub(bytes as usize);
        while channel.window_used < CHANNEL_WINDOW_BYTES
            && let Some(frame) = channel.held.pop_front()
        {
            channel.held_bytes -= frame.len() as u64;
            channel.window_used += window_cost(frame.len());
            outbox.push_frame(frame);
        }
    }

    /// The node has closed a channel.
    pub(super) fn closed(&mut self, id: ChannelId) {
        self.open.remove(&id);
    }

    /// Closes a channel, and tells the node.
    pub(super) fn close(&mut self, id: ChannelId, outbox: &mut Outbox) {
        let closed = self.open.remove(&id).filter(|_| self.sharing == Sharing::Shared);
        // Without a hello the node does not know it.
        if let Some(channel) = closed.filter(|it| it.is_confirmed || it.window_used > 0) {
            self.is_suspect |= !channel.is_confirmed;
            outbox.push_frame(
                Envelope::new(Correlation(0), Message::Close(Empty))
                    .encode()
                    .on_channel(id),
            );
        }
    }

    /// Whether the connection still serves a session.
    pub(super) fn is_used(&self) -> bool {
        match self.sharing {
            Sharing::Shared => !self.open.is_empty(),
            Sharing::Unknown | Sharing::Exclusive => self.open.contains_key(&ChannelId::FIRST),
        }
    }

    /// Whether more waits to be sent than any device may ask for.
    pub(super) fn is_overfull(&self, outbox: &Outbox) -> bool {
        if self.sharing != Sharing::Shared {
            return outbox.bytes() > DEVICE_OUTBOX_BYTES_MAX;
        }
        outbox.bytes() > SHARED_OUTBOX_BYTES_MAX || self.open.values().any(|it| it.held_bytes > DEVICE_OUTBOX_BYTES_MAX)
    }
}
