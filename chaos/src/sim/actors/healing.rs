//! Simulates the healing logic of the metadata leader's service: collects the reports of nodes and holders, and lets
//! the production [`heal::decide()`] choose what to do. The gRPC service that does this in production is not simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_client::core::api::{Advice, AttachmentReport};
use cairn_client::repair_worker::Task;
use cairn_meta::leader::heal::{self, HealSettings, Observations};
use cairn_meta::leader::retention::ViewBytes;
use cairn_meta::limits::{HEAL_INTERVAL_MS, REPORT_INTERVAL_MS};
use cairn_meta::raft::Ticket;
use cairn_meta::state::command::{Command, DeviceReport, ReportDevices};
use cairn_meta::state::model::{DeviceState, State};
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::ids::{DeviceId, GroupId, Layer, NodeId, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::replication::{GroupStatus, MemberRole};
use cairn_proto::time::Time;

use crate::sim::msg::{Answer, Heartbeat, Request};

/// The metadata leader's healing state: the reports that it has received, and its proposals in flight.
pub struct Healing {
    pub(super) view: Observations,
    settings: HealSettings,
    /// How devices are, as they have said.
    reports: BTreeMap<DeviceId, DeviceReport>,
    due: Time,
    /// From when on it commits that a full device has room again.
    space_due: Time,
    /// What was proposed and is not answered yet.
    under_way: BTreeSet<Ticket>,
}

impl Healing {
    /// Of a member that has just started.
    pub fn new(settings: HealSettings, planted: Planted) -> Healing {
        let mut view = Observations::default();
        view.planted = planted;
        Healing {
            view,
            settings,
            reports: BTreeMap::new(),
            due: Time::ZERO,
            space_due: Time::ZERO,
            under_way: BTreeSet::new(),
        }
    }

    /// The leader is known anew.
    pub fn reset(&mut self, now: Time) {
        self.view.reset(now);
        self.reports.clear();
        self.space_due = now + Duration::from_millis(REPORT_INTERVAL_MS);
    }

    /// When a leader looks next.
    pub fn due(&self) -> Time {
        self.due
    }

    /// What is to be proposed now, if it is time to look.
    pub fn decide(&mut self, state: &State, now: Time) -> Vec<Command> {
        if self.due > now {
            return Vec::new();
        }
        self.due = now + Duration::from_millis(HEAL_INTERVAL_MS);
        if state.cluster().is_none() || !self.under_way.is_empty() {
            return Vec::new();
        }
        let mut commands = heal::decide(state, &mut self.view, now, &self.settings);
        let news = |report: &&DeviceReport| {
            // Production commits each change of the space. Most seeds commit only that a full device has room.
            let has_room = now >= self.space_due && report.used_bytes < report.capacity_bytes;
            state.devices().get(&report.id).is_some_and(|known| match known.state {
                DeviceState::Active if self.view.usage.has_full_report(&report.id) => {
                    report.failed
                        || (known.used_bytes, known.capacity_bytes) != (report.used_bytes, report.capacity_bytes)
                }
                DeviceState::Active => report.failed || (has_room && known.used_bytes >= known.capacity_bytes),
                DeviceState::Failed => !report.failed,
                DeviceState::Replaced | DeviceState::Removed => false,
            })
        };
        let devices: Vec<DeviceReport> = self.reports.values().filter(news).cloned().collect();
        if !devices.is_empty() {
            commands.push(ReportDevices { devices }.into());
        }
        commands
    }

    /// A command of [`decide`](Self::decide) is under way.
    pub fn proposed(&mut self, ticket: Ticket) {
        self.under_way.insert(ticket);
    }

    /// Whether it was one of those that has ended.
    pub fn ended(&mut self, ticket: Ticket) -> bool {
        self.under_way.remove(&ticket)
    }

    /// What the leader answers by itself, without its log; `None` for everything else.
    pub fn heard(&mut self, state: &State, now: Time, request: &Request) -> Option<Answer> {
        match request {
            Request::Heartbeat(heartbeat) => Some(self.heartbeat(state, now, heartbeat)),
            Request::Report(node, reports) => {
                let advice = reports.iter().map(|report| self.report(state, now, *node, report));
                Some(Answer::Advice(advice.collect()))
            }
            Request::Digest(client, sum) => Some(Answer::Heard(self.view.handle_digest("", *client, *sum, now))),
            Request::RepairTasks(name) => {
                let node = state.nodes().iter().find(|(_, node)| node.name == *name);
                let node = node.map(|(id, _)| *id);
                let tasks = node.map(|node| self.view.tasks_of(node)).unwrap_or_default();
                let task = |(volume, generation_seen)| Task {
                    volume,
                    generation_seen,
                };
                Some(Answer::RepairTasks(node, tasks.into_iter().map(task).collect()))
            }
            _ => None,
        }
    }

    /// Takes out of an answer about what a device may drop what is kept for now.
    pub fn keep(&mut self, state: &State, now: Time, request: &Request, answer: &mut Answer) {
        if let (Request::Inventory(device, _), Answer::Unneeded(replicas)) = (request, answer) {
            replicas.retain(|held| self.view.is_unneeded(state, held.group, device, held.epoch, now));
        }
    }

    fn heartbeat(&mut self, state: &State, now: Time, heartbeat: &Heartbeat) -> Answer {
        let node = heartbeat.node;
        match state.nodes().get(&node) {
            None => {
                let words = format!("no storage node has the id {node}: register it again");
                return Answer::Refused(Refusal::new(Code::NodeNotFound, words));
            }
            Some(known) if known.run != heartbeat.run => {
                let words = format!("another process has registered as node `{}` since", known.name);
                return Answer::Refused(Refusal::new(Code::NodeSuperseded, words));
            }
            Some(_) => {}
        }
        self.view.handle_heartbeat(node, now);
        let id = heartbeat.device.id;
        if state.devices().get(&id).is_some_and(|known| known.node == node) {
            self.view.record_device(id, now);
            self.reports.insert(id, heartbeat.device.clone());
            if let Some(usage) = &heartbeat.usage {
                self.view.usage.begin_report(id);
                for &(group, new) in usage {
                    self.view.usage.record(
                        state,
                        &id,
                        group,
                        vec![(Layer(0), ViewBytes { new, exclusive: 0 })],
                        now,
                    );
                }
                self.view.usage.end_report(id);
            }
        }
        let digest = self.view.record_held(node, &heartbeat.changes, state, now);
        self.view.record_damaged(node, heartbeat.damaged.iter().copied(), state);
        for held in &heartbeat.held {
            assert!(
                !self.view.rules_out(node, held, now),
                "rule H1: the leader believes that node {node} does not serve {held:?}"
            );
        }
        let (asked, interval_ms) =
            self.view
                .handle_marks(state, node, heartbeat.marks.iter().map(|mark| (id, *mark)), now);
        let asked = Vec::from_iter(asked.into_iter().filter(|(of, _)| *of == id).map(|(_, mark)| mark));
        if state.awaits_replica_report(&id) {
            Answer::SendFound(digest)
        } else if !asked.is_empty() {
            Answer::SendMarks(digest, asked, interval_ms)
        } else {
            Answer::Heard(digest)
        }
    }

    fn report(&mut self, state: &State, now: Time, node: Option<NodeId>, report: &AttachmentReport) -> Advice {
        let repair_worker = node.filter(|_| report.is_repair_worker);
        let said = describe(report, repair_worker);
        let volume = report.id;
        if state.awaits_holder(volume, report.generation) {
            return Advice {
                id: volume,
                should_release: false,
                generation: report.generation,
                should_refresh: false,
                recovering: true,
                revision: Default::default(),
            };
        }
        let newer = said.groups.iter().any(|(index, group)| {
            let known = state.groups().get(&GroupId { volume, index: *index });
            known.is_some_and(|known| known.epoch > group.epoch)
        });
        let is_last = state
            .volumes()
            .get(&volume)
            .is_some_and(|known| known.generation == report.generation);
        if is_last && state.volumes()[&volume].history.flatten {
            self.view.record_flatten_progress(volume, report.flattened_bytes, now);
        }
        self.view
            .record_marked_report(volume, said, (report.mark, report.revision), state, now);
        Advice {
            id: volume,
            should_release: repair_worker.is_some_and(|node| !is_last || !self.view.is_repaired_by(volume, node)),
            should_refresh: newer,
            generation: state
                .volumes()
                .get(&volume)
                .map(|known| known.generation)
                .unwrap_or_default(),
            recovering: false,
            revision: state
                .volumes()
                .get(&volume)
                .map(|known| known.revision)
                .unwrap_or_default(),
        }
    }

    /// What the leader checks before it proposes a caller's command. Returns its answer if it proposes nothing.
    pub fn judge(&mut self, state: &State, now: Time, request: &mut Request) -> Option<Answer> {
        match request {
            Request::Command(Command::ConfigureGroups(command)) => self
                .view
                .defer_admissions(state, command, now)
                .err()
                .map(|_| Answer::Unknown),
            Request::Command(Command::Attach(attach)) if attach.address == super::hostile::INTRUDER => {
                let checked = state
                    .find(&attach.volume)
                    .and_then(|(id, _)| self.view.check_repair_worker(state, id, &attach.address));
                checked.err().map(Answer::Refused)
            }
            _ => None,
        }
    }

    /// Puts into a command what only the leader knows.
    pub fn complete(&self, state: &State, now: Time, mut command: Command) -> Command {
        match &mut command {
            Command::Attach(attach) if attach.repair_worker => {
                if let cairn_meta::state::command::VolumeRef::Id(id) = attach.volume {
                    attach.displace = self.displaceable(state, id, now);
                }
            }
            Command::ClaimVolume(claim) => {
                let id = state.find(&claim.volume).ok().map(|(id, _)| id);
                claim.dead = id.and_then(|id| self.view.dead_guest(id, state, now));
            }
            Command::DrainNode(drain) => {
                // Production refuses while it does not know yet; here no place counts then, and the operator is refused
                // too.
                let is_silent = |id: &&DeviceId| !self.view.is_served(id, now) || self.view.is_unknown(id, now);
                let silent = state.devices().keys().filter(is_silent);
                drain.silent = silent.copied().collect();
            }
            Command::RegisterNode(register) => {
                for device in &mut register.devices {
                    let uuid = device.id.uuid;
                    let mut formats = state.devices().keys().filter(|id| id.uuid == uuid);
                    device.displace = formats.all(|id| !self.view.is_served(id, now));
                }
            }
            _ => {}
        }
        command
    }

    fn displaceable(&self, state: &State, volume: VolumeId, now: Time) -> Option<cairn_proto::ids::Generation> {
        self.view.displaceable(volume, state, now)
    }

    /// An answer goes out: who has registered was heard of, and a reader may need a holder.
    pub fn answered(&mut self, state: &State, answer: &Answer, now: Time) {
        if let Answer::Sources { chain, .. } = answer {
            chain
                .iter()
                .for_each(|(placed, _)| self.view.record_reader(state, placed.id, now));
        }
        if let Answer::Done {
            outcome: Outcome::Registered { node, devices },
            ..
        } = answer
        {
            self.view.handle_heartbeat(*node, now);
            let served = devices.iter().filter(|device| device.refusal.is_none());
            let served: BTreeSet<DeviceId> = served.map(|device| device.id).collect();
            self.view.handle_start(*node, &served, state, now);
        }
    }
}

fn describe(report: &AttachmentReport, repair_worker: Option<NodeId>) -> heal::AttachmentReport {
    let sum = |count: fn(&GroupStatus) -> u64| report.groups.iter().map(count).sum();
    heal::AttachmentReport {
        generation: report.generation,
        repair_worker,
        groups: report
            .groups
            .iter()
            .map(|group| (group.group, describe_group(group)))
            .collect(),
        damaged_blocks: sum(|group| group.damage_found),
        repaired_blocks: sum(|group| group.damage_repaired),
    }
}

fn describe_group(group: &GroupStatus) -> heal::GroupReport {
    let member = |member: &cairn_proto::replication::MemberStatus| {
        let progress = heal::Progress {
            connected: member.connected,
            complete: member.complete,
            lacking_blocks: member.lacking_blocks,
            copied_blocks: member.copied_blocks,
            comparing: member.comparing,
            refuses: member.refuses,
            is_outside: member.role != MemberRole::InSync,
        };
        (member.device, progress)
    };
    heal::GroupReport {
        compared_percent: 0,
        epoch: group.epoch,
        phase: group.phase,
        members: group.members.iter().map(member).collect(),
    }
}
