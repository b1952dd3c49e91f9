//! The channels that relays lead to a device. The host takes each for a connection.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::message::{Envelope, Message, Write, WriteData};
use cairn_proto::time::Time;
use cairn_trust::pool::{Charge, Share};

use super::limits::CREDIT_BYTES_MIN;
use super::mailbox::{ReturnPath, ToDevice, ToRelay};
use super::serve::Serving;
use crate::host::{ConnId, HostEvent};

/// One session with a client.
pub(super) struct Channel {
    back: ReturnPath,
    /// Who it is, for logs.
    pub(super) address: String,
    /// Its key's share of the budget.
    share: Share,
    /// Frames that wait for the budget, or for the client to take its answers. The window bounds them.
    waiting: VecDeque<(Box<Envelope>, Charge)>,
    /// The cost of the frames that the host has got since the last credit.
    taken: usize,
    /// Bytes of answers that the connection has not taken.
    unsent: usize,
    /// While the host holds back its requests for that: when the connection last made progress.
    congested: Option<Time>,
}

impl Serving {
    pub(super) fn hear_mail(&mut self) {
        for mail in self.mail.0.take() {
            match mail {
                ToDevice::Accepted(_) | ToDevice::Opened(..) if self.end_by.is_some() => {}
                ToDevice::Accepted(accepted) => self.network.admit(accepted),
                ToDevice::Opened(back, remote, address, _charge) => {
                    let conn = back.id;
                    let share = self.network.budget.share(remote.map(|it| it.key));
                    let channel = Channel {
                        back,
                        address,
                        share,
                        waiting: VecDeque::new(),
                        taken: 0,
                        unsent: 0,
                        congested: None,
                    };
                    self.channels.insert(conn, channel);
                    self.host.handle(self.now, HostEvent::Connected { conn, remote });
                }
                ToDevice::Frame(conn, envelope, charge) => {
                    let Some(channel) = self.channels.get_mut(&conn) else {
                        continue;
                    };
                    channel.waiting.push_back((envelope, charge));
                    self.take_frames(conn);
                }
                ToDevice::Taken(conn, bytes) => {
                    let Some(channel) = self.channels.get_mut(&conn) else {
                        continue;
                    };
                    channel.unsent -= bytes;
                    self.unsent -= bytes;
                    channel.congested = channel.congested.and(Some(self.now));
                    if channel.unsent < self.limits.send_bytes_low && channel.congested.take().is_some() {
                        self.host.set_congested(conn, false);
                        self.take_frames(conn);
                    }
                }
                ToDevice::Closed(conn) => self.break_channel(conn),
            }
        }
    }

    /// Gives the host the frames that the budget has room for, and the client credit for them.
    pub(super) fn take_frames(&mut self, conn: ConnId) {
        while let Some(channel) = self.channels.get_mut(&conn)
            && let Some((envelope, _)) = channel.waiting.front_mut()
        {
            if channel.congested.is_some() || self.end_by.is_some() {
                return self.network.budget.leave(conn);
            }
            if let Some(data) = data_of(&mut envelope.message) {
                let Some(charge) = self.network.budget.reserve(conn, &channel.share, data.len()) else {
                    return;
                };
                *data = Bytes::from_owner(charge.attach(std::mem::take(data)));
            }
            let (envelope, cost) = channel.waiting.pop_front().expect("it has a front");
            channel.taken += cost.amount();
            if channel.taken >= CREDIT_BYTES_MIN {
                self.batch.push(
                    &channel.back.relay,
                    ToRelay::Taken(conn, std::mem::take(&mut channel.taken)),
                );
            }
            self.frame(conn, *envelope);
        }
    }

    /// Queues an answer. Returns whether the channel has become congested; `None` if `conn` is no channel.
    pub(super) fn send_on_channel(&mut self, conn: ConnId, envelope: &Envelope) -> Option<bool> {
        let channel = self.channels.get_mut(&conn)?;
        if matches!(envelope.message, Message::Sealed(_)) {
            self.batch.push(&channel.back.relay, ToRelay::Sealed(conn));
        }
        let frame = envelope.encode().on_channel(channel.back.channel);
        channel.unsent += frame.len();
        self.unsent += frame.len();
        self.batch.push(&channel.back.relay, ToRelay::Frame(conn, frame));
        let congests = channel.congested.is_none() && self.limits.is_congested(channel.unsent, self.unsent);
        channel.congested = channel.congested.or(congests.then_some(self.now));
        Some(congests)
    }

    /// The requests of a congested channel wait, with their data. It must not keep that memory from others for long.
    pub(super) fn sweep_channels(&mut self) {
        let others_wait = self.network.budget.waiting() > 0;
        let is_slow = |since| others_wait && since + self.limits.stall_timeout <= self.now;
        let slow = self.channels.iter().filter(|(_, it)| it.congested.is_some_and(is_slow));
        for conn in slow.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            let address = self.address(conn);
            tracing::warn!(device = %self.device, %conn, address, "closing the channel: it does not take its answers");
            self.network.count_closed("slow");
            self.break_channel(conn);
        }
    }

    /// Ends a channel that the host has not closed.
    pub(super) fn break_channel(&mut self, conn: ConnId) {
        if self.close_channel(conn) {
            self.host.handle(self.now, HostEvent::Disconnected { conn });
        }
    }

    /// Returns whether it was open. The relay still sends what was queued.
    pub(super) fn close_channel(&mut self, conn: ConnId) -> bool {
        let Some(channel) = self.channels.remove(&conn) else {
            return false;
        };
        self.unsent -= channel.unsent;
        self.network.budget.leave(conn);
        true
    }
}

/// The data that a request brings.
pub(super) fn data_of(message: &mut Message) -> Option<&mut Bytes> {
    match message {
        Message::Write(Write {
            data: WriteData::Data { bytes, .. },
            ..
        }) => Some(bytes),
        Message::Copy(copy) if !copy.bytes.is_empty() => Some(&mut copy.bytes),
        _ => None,
    }
}
