//! One cluster around the real leader. Its nodes and holders store no data, and do only what the leader asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::internal::{
    self, AttachmentReport, CompactionProgress, ReportAttachmentsRequest, ReportUsageRequest, VerificationProgress,
    VerifyReplica,
};
use cairn_proto::ids::{ClientId, DeviceId, Generation, Layer, NodeId, Seq, Version, VolumeId};
use cairn_proto::marks::Mark;
use cairn_proto::tasks::{Reply, Step, Task, TaskResponse};
use cairn_trust::Role;

use super::super::repairs::next_change;
use super::world::{Pace, Work};
use crate::leader::testing::Rig;
use crate::state::access::Caller;
use crate::state::command::{Attach, Command, ConfigureGroups, ConfirmQuorum, Detach, EndOrigin, VolumeRef};
use crate::state::history::RequestId;
use crate::state::model::Process;
use crate::state::tests::{attach, device};
use crate::state::{Outcome, Refusal, State};

/// A client that has attached a volume.
#[derive(Clone)]
struct Holder {
    caller: Caller,
    client: ClientId,
    generation: Generation,
    /// The number of the node, if the client is its repair worker.
    node: Option<u8>,
}

pub(super) struct Site {
    pub(super) rig: Rig,
    pub(super) operator: Caller,
    pub(super) mover: Caller,
    /// The devices that are 96 % full.
    pub(super) full: BTreeSet<DeviceId>,
    hosts: u8,
    holders: BTreeMap<VolumeId, Holder>,
    /// The repair tasks for which a worker has attached, as the volume and the generation that the leader had seen.
    started: BTreeSet<(u64, u32)>,
    /// For each volume, the cut of the newest snapshot that a holder has sent to the devices.
    distributed: BTreeMap<VolumeId, Version>,
    serial: u64,
}

impl Site {
    /// Returns an empty cluster of three hosts.
    pub(super) fn new() -> Site {
        let mut rig = Rig::new(3);
        Site {
            operator: rig.add_principal("admin", 250, Role::Operator),
            mover: rig.add_principal("mover", 251, Role::Mover),
            rig,
            full: BTreeSet::new(),
            hosts: 3,
            holders: BTreeMap::new(),
            started: BTreeSet::new(),
            distributed: BTreeMap::new(),
            serial: 0,
        }
    }

    /// Returns a copy of this cluster, which must be idle. Its leader has just been elected.
    pub(super) fn fork(&self) -> Site {
        assert!(self.holders.is_empty());
        Site {
            rig: self.rig.fork(),
            operator: self.operator.clone(),
            mover: self.mover.clone(),
            full: self.full.clone(),
            holders: BTreeMap::new(),
            started: BTreeSet::new(),
            distributed: self.distributed.clone(),
            ..*self
        }
    }

    pub(super) fn state(&self) -> &State {
        self.rig.state()
    }

    /// Returns a number that no request, client or name has had.
    pub(super) fn serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(super) fn new_request(&mut self) -> RequestId {
        RequestId(u128::from(self.serial()).to_be_bytes())
    }

    pub(super) fn new_client(&mut self) -> ClientId {
        ClientId(self.new_request().0)
    }

    pub(super) fn add_host(&mut self) {
        self.hosts += 1;
        self.rig.add_node(self.hosts);
    }

    fn running_nodes(&mut self) -> Vec<u8> {
        (1..=self.hosts).filter(|it| self.rig.node(*it).is_running).collect()
    }

    /// Returns whether the devices of volume `id` accept the data of a job (rule RM1).
    pub(super) fn has_room(&self, id: VolumeId) -> bool {
        let mut members = self.state().groups_of(id).flat_map(|(_, group)| &group.in_sync);
        members.all(|it| !self.full.contains(it))
    }

    /// Returns whether the devices serve snapshot `layer` of volume `id`. If not, tells the leader of a reader.
    pub(super) fn serves_snapshot(&mut self, id: VolumeId, layer: Layer) -> bool {
        let volume = self.state().volumes().get(&id);
        let cut = volume.and_then(|it| it.history.snapshots.get(&layer)).map(|it| it.cut);
        let is_served = cut <= self.distributed.get(&id).copied();
        if !is_served {
            self.rig
                .call(|leader, cx| leader.term.observations.record_reader(cx.state, id, cx.now));
        }
        is_served
    }

    /// Lets `duration` pass, after one heartbeat of each node.
    pub(super) fn pass(&mut self, duration: Duration, pace: &Pace) {
        for number in self.running_nodes() {
            self.prepare_heartbeat(number, pace);
            self.report_compactions(number, pace);
        }
        self.rig.pass_in_one_tick(duration);
    }

    fn prepare_heartbeat(&mut self, number: u8, pace: &Pace) {
        let id = device(number);
        let marks = self.state().groups_on(&id).iter().filter_map(|group| {
            self.state()
                .watchlist()
                .unconfirmed
                .contains(&group.volume)
                .then_some(())?;
            let mark = Mark {
                group: *group,
                range: None,
                frozen: *self.distributed.get(&group.volume)?,
                digest: None,
                is_obsolete: false,
            };
            Some(internal::Mark::new(id, &mark))
        });
        let marks = marks.collect();
        let percent = if self.full.contains(&id) { 96 } else { 1 };
        let node = self.rig.node(number);
        node.heartbeat.marks = marks;
        let progress = |task: &VerifyReplica| VerificationProgress {
            volume_id: task.volume_id,
            index: task.index,
            revision: task.revision,
            intact: pace.allows(Work::Replicas),
            ..VerificationProgress::default()
        };
        let disk = &mut node.heartbeat.devices[0];
        disk.verifications = node.response.verify.iter().map(progress).collect();
        disk.used_bytes = disk.capacity_bytes / 100 * percent;
    }

    fn report_compactions(&mut self, number: u8, pace: &Pace) {
        let running = self.state().compression.running.iter();
        let compactions = Vec::from_iter(running.map(|(volume, id)| CompactionProgress {
            volume_id: volume.0,
            id: *id,
            done: pace.allows(Work::Compaction),
            ..CompactionProgress::default()
        }));
        if compactions.is_empty() {
            return;
        }
        let node = self.rig.node(number).clone();
        let request = ReportUsageRequest {
            node_id: node.heartbeat.node_id,
            run_id: node.heartbeat.run_id,
            device: Some(device(number).into()),
            compactions,
            ..ReportUsageRequest::default()
        };
        self.rig
            .call_as(&node.caller, |leader, cx, access| {
                leader.handle_usage(cx, access, &request)
            })
            .unwrap();
    }

    /// Attaches volume `id` for the command or the job that `description` names.
    pub(super) fn attach(
        &mut self,
        caller: &Caller,
        id: VolumeId,
        client: ClientId,
        description: &str,
    ) -> Result<Generation, Refusal> {
        let command = Attach {
            volume: VolumeRef::Id(id),
            client,
            address: description.into(),
            process: Process {
                is_command: true,
                ..Process::default()
            },
            ..attach("", 0, false)
        };
        self.add_holder(caller.clone(), id, command, None)
    }

    fn add_holder(
        &mut self,
        caller: Caller,
        id: VolumeId,
        command: Attach,
        node: Option<u8>,
    ) -> Result<Generation, Refusal> {
        let client = command.client;
        self.rig.try_apply_as(&caller, command)?;
        let generation = self.state().volumes()[&id].generation;
        let holder = Holder {
            caller,
            client,
            generation,
            node,
        };
        self.holders.insert(id, holder);
        Ok(generation)
    }

    /// Returns whether the client with `generation` still holds volume `id`.
    pub(super) fn holds(&self, id: VolumeId, generation: Generation) -> bool {
        let holder = self.state().volumes().get(&id).and_then(|it| it.holder.as_ref());
        holder.is_some_and(|it| it.generation == generation)
    }

    /// Ends the client that has attached volume `id` with `generation`.
    pub(super) fn release(&mut self, id: VolumeId, generation: Generation) {
        if self.holders.get(&id).is_none_or(|it| it.generation != generation) {
            return;
        }
        let holder = self.holders.remove(&id).unwrap();
        if !self.holds(id, generation) {
            return;
        }
        self.repair(id, generation, |_| false);
        let volume = &self.rig.state().volumes()[&id];
        self.distributed.insert(id, volume.history.table.last_cut());
        let detach = Detach {
            volume: VolumeRef::Id(id),
            generation,
            replicas_equal: true,
            revision: volume.revision,
            table_revision: Some(volume.history.table.revision()),
            next_write: None,
        };
        // A mover may have lost the right to the volume with its job. The leader then finds that it is silent.
        let _ = self.rig.try_apply_as(&holder.caller, detach);
    }

    /// Starts the repair workers that the leader has assigned, and lets each holder take its steps.
    pub(super) fn run_holders(&mut self, pace: &Pace) {
        self.rig.tick();
        for number in self.running_nodes() {
            self.start_workers(number);
        }
        let tasks = std::mem::take(&mut self.rig.tasks);
        for (id, holder) in self.holders.clone() {
            let is_own = |task: &&Task| (task.volume, task.generation) == (id, holder.generation);
            let steps = Vec::from_iter(tasks.iter().filter(is_own).map(|it| it.step));
            if !self.holds(id, holder.generation) || !self.run_holder(id, &holder, &steps, pace) {
                self.release(id, holder.generation);
            }
        }
        self.rig.tick();
    }

    fn start_workers(&mut self, number: u8) {
        let node = NodeId(self.rig.node(number).heartbeat.node_id);
        for task in self.rig.leader.repair_tasks(node) {
            let (id, key) = (VolumeId(task.volume_id), (task.volume_id, task.generation_seen));
            if self.started.contains(&key) {
                continue;
            }
            let command = Attach {
                volume: VolumeRef::Id(id),
                client: self.new_client(),
                repair_worker: true,
                ..attach("", 0, false)
            };
            let caller = self.rig.node(number).caller.clone();
            if self.add_holder(caller, id, command, Some(number)).is_ok() {
                self.started.insert(key);
            }
        }
    }

    /// Returns whether the holder stays.
    fn run_holder(&mut self, id: VolumeId, holder: &Holder, steps: &[Step], pace: &Pace) -> bool {
        let is_worker = holder.node.is_some();
        if self.report(id, holder) || (is_worker && steps.contains(&Step::Settle)) {
            return false;
        }
        let generation = holder.generation;
        let volume = self.state().volumes()[&id].clone();
        self.distributed.insert(id, volume.history.table.last_cut());
        let is_in_attempt = self.respond(id, holder, steps);
        if volume.replica_policy().needs_confirmation {
            self.rig.apply_unprepared(ConfirmQuorum {
                volume: VolumeRef::Id(id),
                generation,
                revision: volume.revision,
                is_damaged: false,
            });
        }
        let full = self.full.clone();
        let is_repairing = self.repair(id, generation, |it| pace.allows(Work::Replicas) && !full.contains(it));
        // Storage nodes have no keys.
        let may_flatten = volume.history.flatten && !(is_worker && volume.key.is_some());
        let is_flattening = may_flatten && !self.flatten(id, generation, pace);
        !is_worker || is_in_attempt || is_repairing || is_flattening
    }

    /// Sends the holder's periodic report, and returns whether the leader wants it to leave.
    fn report(&mut self, id: VolumeId, holder: &Holder) -> bool {
        let report = AttachmentReport {
            volume_id: id.0,
            generation: holder.generation.get(),
            repair_worker: holder.node.is_some(),
            node_id: holder.node.map_or(0, |it| self.rig.node(it).heartbeat.node_id),
            ..AttachmentReport::default()
        };
        let request = ReportAttachmentsRequest {
            reports: vec![report],
            client_id: holder.client.0.to_vec(),
            ..ReportAttachmentsRequest::default()
        };
        let response = self.rig.call_as(&holder.caller, |leader, cx, access| {
            leader.handle_attachment_reports(cx, access, request)
        });
        response.unwrap().advice[0].give_way
    }

    /// Responds to the `steps` of a snapshot, and returns whether there were any.
    fn respond(&mut self, id: VolumeId, holder: &Holder, steps: &[Step]) -> bool {
        let volume = &self.state().volumes()[&id];
        let (number, size_bytes) = (volume.history.last_number, volume.size_bytes);
        let cut = Version::new(holder.generation, Seq::new(u64::from(number.0) + 1).unwrap());
        let reply = steps.iter().rev().find_map(|step| match step {
            Step::Prepare => Some(Reply::Prepared),
            Step::Close { hold: Some(_) } => Some(Reply::Closed),
            Step::Close { hold: None } | Step::Resume => Some(Reply::Ready { cut, size_bytes }),
            Step::Refresh | Step::Settle => None,
        });
        let Some(reply) = reply else { return false };
        let response = TaskResponse {
            volume: id,
            generation: holder.generation,
            number,
            reply,
        };
        self.rig.call_as(&holder.caller, |leader, cx, access| {
            leader.handle_task_response(cx, access, response)
        });
        true
    }

    /// Changes the members of the groups as far as possible. Returns whether a member is still joining.
    fn repair(&mut self, id: VolumeId, generation: Generation, is_copied: impl Fn(&DeviceId) -> bool) -> bool {
        let running = Vec::from_iter(self.running_nodes().into_iter().map(device));
        loop {
            let replicas = self.state().volumes()[&id].desired_replicas().into();
            let groups = self.state().groups_of(id);
            let changes = Vec::from_iter(groups.filter_map(|(index, group)| {
                next_change(index, group, replicas, |it| running.contains(it), &is_copied)
            }));
            if changes.is_empty() {
                return self.state().groups_of(id).any(|(_, it)| !it.joining.is_empty());
            }
            let command = Command::from(ConfigureGroups {
                volume: VolumeRef::Id(id),
                generation,
                changes,
            });
            let outcome = self.rig.apply_unprepared(command.clone());
            let is_applied = matches!(&outcome, Outcome::Configured(all) if all.iter().all(|it| it.2.is_none()));
            assert!(is_applied, "{command:?}: {outcome:?}");
        }
    }

    /// Copies the origin of clone `id` if that is possible now, and returns whether it was.
    fn flatten(&mut self, id: VolumeId, generation: Generation, pace: &Pace) -> bool {
        let origin = self.state().volumes()[&id].history.origin.unwrap();
        let is_readable = origin.is_backup() || self.serves_snapshot(origin.volume, origin.layer);
        let is_done = is_readable && pace.allows(Work::Flatten) && self.has_room(id);
        if is_done {
            let epochs = self.state().groups_of(id).map(|(_, group)| group.epoch).collect();
            self.rig.apply_unprepared(EndOrigin {
                volume: VolumeRef::Id(id),
                generation,
                epochs,
            });
        }
        is_done
    }
}
