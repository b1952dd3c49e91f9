//! The network between the hosts. The connections of an interface take turns, and each keeps its order.

use std::collections::VecDeque;

use cairn_proto::message::{Envelope, Message, Write, WriteData};

use super::agenda::Agenda;
use super::cluster::{Actor, Due};
use super::script::Setup;
use super::{MICROSECOND, Nanos};

/// Bytes that a connection sends in one turn.
const SEGMENT_BYTES: u64 = 64 << 10;
/// Bytes that a frame takes on the wire beside its data.
const FRAME_OVERHEAD_BYTES: u64 = 200;
/// Time that a frame takes between two processes of one host.
const LOCAL_DELAY: Nanos = 5 * MICROSECOND;
const CLIENT_HOSTS: usize = 2;

/// A message on its way over the connection `conn`, whose number is the same at both ends.
pub(super) struct Frame {
    pub(super) to: Actor,
    pub(super) conn: u64,
    pub(super) envelope: Envelope,
}

#[derive(Default)]
struct Interface {
    /// For each connection that has frames, these with the bytes that they still have to send.
    backlogs: VecDeque<VecDeque<(u64, Frame)>>,
    is_scheduled: bool,
    sends_until: Nanos,
    receives_until: Nanos,
}

pub(super) struct Network {
    interfaces: Vec<Interface>,
    setup: Setup,
}

impl Network {
    pub(super) fn new(setup: &Setup) -> Network {
        let hosts = CLIENT_HOSTS + 2 * usize::from(setup.nodes);
        Network {
            interfaces: (0..hosts).map(|_| Interface::default()).collect(),
            setup: setup.clone(),
        }
    }

    fn host_of(&self, actor: Actor) -> usize {
        match actor {
            Actor::Client(_) if self.setup.hosts == 1 => 0,
            Actor::Client(client) => client,
            Actor::Node(0) if self.setup.local => 0,
            Actor::Node(node) => CLIENT_HOSTS + 2 * node,
            Actor::Copier(node) => CLIENT_HOSTS + 2 * node + 1,
        }
    }

    pub(super) fn send(&mut self, agenda: &mut Agenda<Due>, from: Actor, frame: Frame) {
        let host = self.host_of(from);
        if host == self.host_of(frame.to) {
            return agenda.schedule(agenda.now + LOCAL_DELAY, Due::Arrive(frame));
        }
        let bytes = FRAME_OVERHEAD_BYTES + data_bytes(&frame.envelope);
        let interface = &mut self.interfaces[host];
        let mut backlogs = interface.backlogs.iter_mut();
        match backlogs.find(|backlog| backlog[0].1.to == frame.to && backlog[0].1.conn == frame.conn) {
            Some(backlog) => backlog.push_back((bytes, frame)),
            None => interface.backlogs.push_back([(bytes, frame)].into()),
        }
        if !interface.is_scheduled {
            self.transmit(agenda, host);
        }
    }

    /// Sends the next segment of `host` if its interface is idle, and schedules the one after it.
    pub(super) fn transmit(&mut self, agenda: &mut Agenda<Due>, host: usize) {
        if self.interfaces[host].sends_until <= agenda.now {
            self.send_segment(agenda, host);
        }
        let interface = &mut self.interfaces[host];
        interface.is_scheduled = !interface.backlogs.is_empty();
        if interface.is_scheduled {
            agenda.schedule(interface.sends_until, Due::Transmit(host));
        }
    }

    fn send_segment(&mut self, agenda: &mut Agenda<Due>, host: usize) {
        let Some(mut backlog) = self.interfaces[host].backlogs.pop_front() else {
            return;
        };
        let bytes = backlog[0].0.min(SEGMENT_BYTES);
        let wire_time = bytes * 8 / u64::from(self.setup.gbit);
        let first_byte = agenda.now + u64::from(self.setup.rtt) * MICROSECOND / 2;
        let receiver = self.host_of(backlog[0].1.to);
        let arrival = self.interfaces[receiver].receives_until.max(first_byte) + wire_time;
        self.interfaces[receiver].receives_until = arrival;
        self.interfaces[host].sends_until = agenda.now + wire_time;
        backlog[0].0 -= bytes;
        if backlog[0].0 == 0 {
            let (_, frame) = backlog.pop_front().expect("a backlog has a frame");
            agenda.schedule(arrival, Due::Arrive(frame));
        }
        if !backlog.is_empty() {
            self.interfaces[host].backlogs.push_back(backlog);
        }
    }
}

/// Returns the time that a thread takes to send or receive a frame with TLS.
pub(super) fn frame_cost(envelope: &Envelope) -> Nanos {
    2 * MICROSECOND + data_bytes(envelope) * 500 / 1024
}

fn data_bytes(envelope: &Envelope) -> u64 {
    let bytes = match &envelope.message {
        Message::Write(Write {
            data: WriteData::Data { bytes, .. },
            ..
        }) => bytes.len(),
        Message::Copy(copy) => copy.bytes.len(),
        Message::ReadAnswer(response) => response.bytes.iter().map(|bytes| bytes.len()).sum(),
        _ => 0,
    };
    bytes as u64
}
