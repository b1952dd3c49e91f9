//! Multiplexes sessions with several devices over one connection to their node, with a flow-control window per channel.
//! Performs no I/O. `proto/DESIGN.md`, "Channels", specifies the protocol.

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::frame::{ChannelId, EncodedFrame, window_cost};
use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::limits::{CHANNEL_WINDOW_BYTES, CHANNELS_MAX};
use cairn_proto::message::{Empty, Envelope, Message};
use cairn_wire::outbox::Outbox;

use super::limits::{DEVICE_OUTBOX_BYTES_MAX, SHARED_OUTBOX_BYTES_MAX};
use crate::core::api::ConnId;

/// A logical connection to one device, which the core sees as an ordinary connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Session {
    pub(super) conn: ConnId,
    pub(super) device: DeviceId,
}

/// Whether the node multiplexes this connection among its devices, as revealed by its first frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Sharing {
    /// The node has not sent a frame yet, so it is unknown whether it multiplexes devices on this connection. Only the
    /// device session that opened the connection may send.
    #[default]
    Unknown,
    Shared,
    /// The node does not multiplex: the connection serves only the device session that opened it, and needs no
    /// flow-control window.
    Exclusive,
}

struct Channel {
    session: Session,
    /// Whether the node has confirmed this channel, by responding to its `Hello` with a flow-control credit message.
    is_confirmed: bool,
    window_used: usize,
    /// Frames held back because the flow-control window is full. `held_bytes` is their total size.
    held: VecDeque<EncodedFrame>,
    held_bytes: u64,
}

/// The channels multiplexed over one connection to a node.
#[derive(Default)]
pub(super) struct Channels {
    pub(super) sharing: Sharing,
    open: BTreeMap<ChannelId, Channel>,
    next: u32,
    /// Whether the connection may be dead: the storage node has not confirmed a newly opened multiplexed channel in
    /// time, and has sent nothing since.
    pub(super) is_suspect: bool,
}

impl Channels {
    /// Returns whether a new session with `device` should use this connection.
    pub(super) fn admits(&self, device: DeviceId) -> bool {
        let has_room = self.open.len() < CHANNELS_MAX && self.next < u32::MAX;
        has_room
            && match self.sharing {
                // Wait for the first frame only for a different device: the node may have just one, and then waiting
                // would be useless.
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

    /// Determines from the node's `first` frame whether it multiplexes several devices on this connection. Returns the
    /// device sessions that were added while that was unknown. If the node does not multiplex, they are removed from
    /// this connection.
    pub(super) fn detect_sharing(&mut self, first: &Message) -> Vec<Session> {
        let waiting = self.sessions().skip(1).collect();
        if matches!(first, Message::Credit(_)) {
            self.sharing = Sharing::Shared;
        } else {
            self.sharing = Sharing::Exclusive;
            self.open.retain(|id, _| *id == ChannelId::FIRST);
        }
        waiting
    }

    /// Queues a frame on the channel `id`, or holds it back while the channel's flow-control window is full.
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

    /// Adds a credit of `bytes` to the channel's window, and queues the held frames that now fit.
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

    /// Removes a channel that the node has closed.
    pub(super) fn closed(&mut self, id: ChannelId) {
        self.open.remove(&id);
    }

    /// Closes a channel, and notifies the node.
    pub(super) fn close(&mut self, id: ChannelId, outbox: &mut Outbox) {
        let closed = self.open.remove(&id).filter(|_| self.sharing == Sharing::Shared);
        // The node does not know a channel on which no `Hello` was sent.
        if let Some(channel) = closed.filter(|it| it.is_confirmed || it.window_used > 0) {
            self.is_suspect |= !channel.is_confirmed;
            outbox.push_frame(
                Envelope::new(Correlation(0), Message::Close(Empty))
                    .encode()
                    .on_channel(id),
            );
        }
    }

    /// Returns whether this connection to a storage node still carries traffic for any of its devices.
    pub(super) fn is_used(&self) -> bool {
        match self.sharing {
            Sharing::Shared => !self.open.is_empty(),
            Sharing::Unknown | Sharing::Exclusive => self.open.contains_key(&ChannelId::FIRST),
        }
    }

    /// Returns whether the unsent data on this connection exceeds its size limit. Flow control keeps a working
    /// connection below that limit.
    pub(super) fn is_overfull(&self, unsent_bytes: u64) -> bool {
        if self.sharing != Sharing::Shared {
            return unsent_bytes > DEVICE_OUTBOX_BYTES_MAX;
        }
        unsent_bytes > SHARED_OUTBOX_BYTES_MAX || self.open.values().any(|it| it.held_bytes > DEVICE_OUTBOX_BYTES_MAX)
    }
}
