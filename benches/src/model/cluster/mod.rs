//! The modelled cluster, and the loop that passes events between its parts in the order of virtual time.

mod steps;

use anyhow::{bail, ensure};
use cairn_client::core::api::Event;
use cairn_proto::disk::DiskOp;
use cairn_proto::message::Message;
use cairn_proto::time::Time;
use cairn_storage_node::host::{ConnId, HostEvent};

use super::agenda::Agenda;
use super::client::{self, Client};
use super::figures::Frees;
use super::load::{Load, Request};
use super::meta::{Meta, VOLUMES};
use super::network::{Frame, Network};
use super::node::Node;
use super::script::Setup;
use super::{MICROSECOND, MILLISECOND, Nanos, SECOND, copier};

/// Time at which the nodes start. It is fixed, so that the duration of formatting shifts no later event.
pub(super) const START: Nanos = 60 * SECOND;
/// Time after the start at which the nodes no longer wait for the read grants of an earlier life.
const WARM_UP: Nanos = 1500 * MILLISECOND;
/// Time without a completed request after which a load has failed.
const PROGRESS_TIMEOUT: Nanos = 600 * SECOND;
/// Number of turns in a row that may leave a timeout expired. A real thread would spin.
const OVERDUE_TURNS_MAX: u32 = 10_000;

/// A sender or receiver of frames, with its index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Actor {
    Client(usize),
    Node(usize),
    /// The sender of a rebuild's requests to the node with this index. It has no thread.
    Copier(usize),
}

/// A scheduled event.
pub(super) enum Due {
    Issue(Request),
    Complete(u64),
    Send(Actor, Frame),
    /// The interface of this host is free for its next segment.
    Transmit(usize),
    Arrive(Frame),
    /// The node with this index submits an operation to its device.
    Submit(usize, DiskOp),
    Turn(Actor),
    Timer(Actor),
}

/// The scheduling state of the thread of a client or a node.
#[derive(Default)]
pub(super) struct Thread {
    has_turn: bool,
    free_at: Nanos,
    timer: Option<Nanos>,
    overdue_turns: u32,
    /// Time that its turns have taken during the present measurement.
    busy: Nanos,
}

/// Two clients, the nodes with their devices, and the network between them.
pub(super) struct Cluster {
    pub(super) setup: Setup,
    agenda: Agenda<Due>,
    network: Network,
    pub(super) meta: Meta,
    pub(super) clients: Vec<Client>,
    pub(super) nodes: Vec<Node>,
    pub(super) load: Load,
    /// The blocks that node 0 frees, while they are counted.
    pub(super) frees: Option<Frees>,
}

impl Cluster {
    /// Starts a cluster with empty volumes.
    pub(super) fn start(setup: Setup) -> anyhow::Result<Cluster> {
        let nodes = (0..usize::from(setup.nodes)).map(|node| Node::start(&setup, node));
        let mut cluster = Cluster {
            agenda: Agenda::new(START),
            network: Network::new(&setup),
            meta: Meta::new(&setup),
            clients: client::start(&setup),
            nodes: nodes.collect::<Result<_, _>>()?,
            load: Load::new(),
            frees: None,
            setup,
        };
        for volume in 0..VOLUMES {
            let open = Event::OpenVolume {
                volume: client::handle_of(volume),
                description: cluster.meta.description(volume),
            };
            cluster.deliver_to_client(client::holder_of(volume), open);
        }
        for node in 0..cluster.nodes.len() {
            let conn = ConnId(copier::CONN);
            cluster.deliver_to_node(node, HostEvent::Connected { conn, remote: None });
            for envelope in copier::handshake(&cluster.meta, node) {
                cluster.deliver_to_node(node, HostEvent::Frame { conn, envelope });
            }
        }
        cluster.run_for(WARM_UP)?;
        Ok(cluster)
    }

    pub(super) fn time(&self) -> Time {
        Time::from_nanos(self.agenda.now)
    }

    pub(super) fn deliver_to_client(&mut self, client: usize, event: Event) {
        self.clients[client].inbox.push(event);
        self.wake(Actor::Client(client));
    }

    pub(super) fn deliver_to_node(&mut self, node: usize, event: HostEvent) {
        self.nodes[node].inbox.push(event);
        self.wake(Actor::Node(node));
    }

    /// Handles an event at `time`. One that is due now bypasses the agenda, which saves much of the model's CPU time.
    pub(super) fn emit(&mut self, time: Nanos, due: Due) -> anyhow::Result<()> {
        if time == self.agenda.now {
            return self.handle(due);
        }
        self.agenda.schedule(time, due);
        Ok(())
    }

    fn run_for(&mut self, time: Nanos) -> anyhow::Result<()> {
        let end = self.agenda.now + time;
        while self.advance(end)? {}
        self.agenda.now = end;
        Ok(())
    }

    fn run_until(&mut self, has_ended: fn(&Load) -> bool) -> anyhow::Result<()> {
        while !has_ended(&self.load) {
            let has_advanced = self.advance(self.load.last_progress + PROGRESS_TIMEOUT)?;
            ensure!(
                has_advanced,
                "no request has completed for {} s",
                PROGRESS_TIMEOUT / SECOND
            );
        }
        Ok(())
    }

    /// Handles the next event of the agenda or of a device. Returns `false` if there is none up to `end`.
    fn advance(&mut self, end: Nanos) -> anyhow::Result<bool> {
        let mut time = self.agenda.next_time();
        let mut device = None;
        for (index, node) in self.nodes.iter().enumerate() {
            let next = node.device.next_event();
            if next <= time {
                time = next;
                device = Some(index);
            }
        }
        if time > end {
            return Ok(false);
        }
        self.agenda.now = time;
        if let Some(node) = device {
            if let Some(completion) = self.nodes[node].device.advance() {
                self.deliver_to_node(node, HostEvent::Disk(completion));
            }
        } else if let Some(due) = self.agenda.pop() {
            self.handle(due)?;
        }
        Ok(true)
    }

    fn handle(&mut self, due: Due) -> anyhow::Result<()> {
        let now = self.agenda.now;
        match due {
            Due::Issue(request) if request.kind.is_rebuild() => {
                let frame = Frame {
                    to: Actor::Node(request.node),
                    conn: copier::CONN,
                    envelope: copier::envelope(&request),
                };
                self.network.send(&mut self.agenda, Actor::Copier(request.node), frame);
            }
            Due::Issue(request) => {
                self.deliver_to_client(client::holder_of(request.volume), client::submit_event(&request));
            }
            Due::Complete(id) => {
                if let Some(request) = self.load.complete(now, id) {
                    self.emit(request.time, Due::Issue(request))?;
                }
            }
            Due::Send(from, frame) => self.network.send(&mut self.agenda, from, frame),
            Due::Transmit(host) => self.network.transmit(&mut self.agenda, host),
            Due::Arrive(frame) => self.receive(frame)?,
            Due::Submit(node, op) => self.nodes[node].device.submit(now, op),
            Due::Turn(actor) => self.turn(actor)?,
            Due::Timer(actor) => {
                if self.thread(actor).timer.take_if(|time| *time == now).is_some() {
                    self.wake(actor);
                }
            }
        }
        Ok(())
    }

    fn receive(&mut self, frame: Frame) -> anyhow::Result<()> {
        let Frame { to, conn, envelope } = frame;
        match to {
            Actor::Client(client) => self.deliver_to_client(client, client::frame_event(conn, envelope)),
            Actor::Node(node) => {
                if matches!(envelope.message, Message::Read(_)) {
                    self.nodes[node].device.count_read_message();
                }
                let conn = ConnId(conn);
                self.deliver_to_node(node, HostEvent::Frame { conn, envelope });
            }
            Actor::Copier(node) => match envelope.message {
                Message::Failed(failed) => bail!("node {node} has refused a request of the rebuild: {failed:?}"),
                _ => self.handle(Due::Complete(envelope.correlation.0))?,
            },
        }
        Ok(())
    }

    fn thread(&mut self, actor: Actor) -> &mut Thread {
        match actor {
            Actor::Client(client) => &mut self.clients[client].thread,
            Actor::Node(node) => &mut self.nodes[node].thread,
            Actor::Copier(_) => unreachable!("a copier has no thread"),
        }
    }

    /// Schedules a turn behind the events of this instant, so that their inputs share it.
    fn wake(&mut self, actor: Actor) {
        if !std::mem::replace(&mut self.thread(actor).has_turn, true) {
            self.agenda.schedule(self.agenda.now, Due::Turn(actor));
        }
    }

    fn turn(&mut self, actor: Actor) -> anyhow::Result<()> {
        let now = self.agenda.now;
        let free_at = self.thread(actor).free_at;
        if free_at > now {
            self.agenda.schedule(free_at, Due::Turn(actor));
            return Ok(());
        }
        self.thread(actor).has_turn = false;
        let (end, timeout) = match actor {
            Actor::Client(client) => self.client_turn(client)?,
            Actor::Node(node) => self.node_turn(node)?,
            Actor::Copier(_) => unreachable!("a copier has no thread"),
        };
        let timeout = timeout.map_or(Nanos::MAX, Time::as_nanos);
        let thread = self.thread(actor);
        thread.free_at = end;
        thread.busy += end - now;
        thread.overdue_turns = if timeout <= now { thread.overdue_turns + 1 } else { 0 };
        ensure!(
            thread.overdue_turns < OVERDUE_TURNS_MAX,
            "{actor:?} spins: its timeout stays expired"
        );
        let time = timeout.max(now + MICROSECOND);
        if time < thread.timer.unwrap_or(Nanos::MAX) {
            thread.timer = Some(time);
            self.agenda.schedule(time, Due::Timer(actor));
        }
        Ok(())
    }
}
