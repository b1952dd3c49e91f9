//! False reports from the compromised node and holder to the metadata servers (rules T2 and T3). Their requests are
//! altered as they reach the leader.
//!
//! The node serves its device honestly, because it could forge its own replicas anyway. The holder asks for every
//! joining member to be admitted immediately. The leader evaluates that request and has the devices compare their
//! indexes, but proposes nothing, because the joiner may lack writes to the head, which no rule protects.

use std::collections::BTreeMap;

use cairn_api::internal::{self, FoundVolume, HeartbeatRequest, HeldGroup, ReportInventoryRequest};
use cairn_meta::convert;
use cairn_meta::leader::{Context, Leader};
use cairn_meta::state::access::Access;
use cairn_meta::state::command::{Command, ConfigureGroups, ConfirmSnapshots, GroupChange, ReplicaCommand, VolumeRef};
use cairn_meta::state::model::State;
use cairn_proto::ids::{DeviceId, Generation, GroupId, NodeId, Version};
use cairn_proto::marks::Mark;
use cairn_testkit::rng::Rng;

use super::{Ctx, Output};
use crate::sim::msg::Request;
use crate::sim::process::Process;

/// Maximum number of falsified requests that one run of a metadata server receives. The limit lets the cluster converge
/// afterwards.
const LIES_MAX: u32 = 60;

/// State of the lying node and holder, and the ground truth needed to check the leader's decisions.
pub struct Lies {
    rng: Rng,
    node: Process,
    left: u32,
    said: BTreeMap<(GroupId, DeviceId), Said>,
    /// For each joining member of a group: the snapshot version (cut) that it must have reached to be admitted. This is
    /// the lowest cut that an in-sync member has reported since the join.
    owed: BTreeMap<(GroupId, DeviceId), Version>,
}

/// What a device has reported about one replica: the latest and the highest version up to which its snapshots are
/// complete and immutable (frozen).
#[derive(Default)]
struct Said {
    last: Version,
    highest: Version,
}

impl Lies {
    /// Creates the lying node and holder for one run of the metadata server `index`.
    pub fn new(seed: u64, index: u8, run: u32) -> Lies {
        Lies {
            rng: Rng::stream(seed, &format!("lies-{index}-{run}")),
            node: Process::Node((seed % 3) as u8),
            left: LIES_MAX,
            said: BTreeMap::new(),
            owed: BTreeMap::new(),
        }
    }

    /// Inspects a request before the leader handles it, and sometimes falsifies it if it comes from the lying node or
    /// is a holder's report.
    pub(super) fn intercept(
        &mut self,
        ctx: &mut Ctx<'_>,
        leader: &mut Leader,
        cx: &Context<'_>,
        access: &Access,
        from: Process,
        request: &mut Request,
    ) {
        self.admit_all(ctx, leader, cx, access);
        let is_liar = from == self.node || matches!(request, Request::Attachments(_));
        if is_liar && self.left > 0 && self.rng.permille(400) && self.falsify(leader, cx, access, request) {
            self.left -= 1;
            ctx.note(format_args!("receives a lie from {from}: {request:?}"));
            ctx.out.push(Output::Attacked(None));
        }
        if let Request::Heartbeat(heartbeat) = request {
            self.record(cx.state, &heartbeat.request);
        }
    }

    fn falsify(&mut self, leader: &mut Leader, cx: &Context<'_>, access: &Access, request: &mut Request) -> bool {
        let rng = &mut self.rng;
        match request {
            Request::Heartbeat(heartbeat) => false_heartbeat(rng, cx.state, &mut heartbeat.request),
            Request::Attachments(request) if !request.reports.is_empty() => {
                request.reports.iter_mut().for_each(|report| false_report(rng, report));
            }
            // The node claims to have a replica of every group, backs that with an empty volume record, and ignores the
            // response.
            Request::Inventory(honest) => {
                let claim = |group: &GroupId| HeldGroup {
                    volume_id: group.volume.0,
                    index: group.index.0.into(),
                    epoch: *rng.pick(&[0, 1, 1_000_000, u64::MAX]),
                    ..HeldGroup::default()
                };
                let page = ReportInventoryRequest {
                    groups: cx.state.groups().keys().map(claim).collect(),
                    last: false,
                    ..honest.as_ref().clone()
                };
                let proof = convert::found_volume(&FoundVolume {
                    volume_id: 1,
                    ..Default::default()
                })
                .expect("an empty record is valid");
                drop(leader.handle_inventory(cx, access, &page, Some(&proof)));
            }
            _ => return false,
        }
        true
    }

    fn record(&mut self, state: &State, heartbeat: &HeartbeatRequest) {
        for (device, mark) in heartbeat.marks.iter().filter_map(internal::Mark::to_mark) {
            let said = self.said.entry((mark.group, device)).or_default();
            said.highest = said.highest.max(mark.frozen);
            // The leader ignores heartbeats from an earlier run of a node, so they must not update `last` either.
            let is_heard = state
                .nodes()
                .get(&NodeId(heartbeat.node_id))
                .is_some_and(|it| it.run[..] == heartbeat.run_id);
            if mark.range.is_none() && is_heard {
                said.last = mark.frozen;
            }
        }
        self.lower_owed(state);
    }

    fn lower_owed(&mut self, state: &State) {
        for (id, group) in state.groups() {
            let cuts = group
                .in_sync
                .iter()
                .filter_map(|member| Some(self.said.get(&(*id, *member))?.last));
            let Some(lowest) = cuts.min() else { continue };
            // A lying node can report a future version. Round it down to the cut of an existing snapshot, because the
            // report proves nothing about snapshots that are taken later.
            let lowest = state.volumes()[&id.volume].history.table.cut_up_to(lowest);
            for joiner in &group.joining {
                let owed = self.owed.entry((*id, *joiner)).or_insert(lowest);
                *owed = lowest.min(*owed);
            }
        }
    }

    /// Asks the leader to admit all joining members to the in-sync sets, without proposing the result. Reports a
    /// violation if the leader would admit one that lacks a snapshot which all in-sync members have (rule T3).
    fn admit_all(&mut self, ctx: &mut Ctx<'_>, leader: &mut Leader, cx: &Context<'_>, access: &Access) {
        let state = cx.state;
        self.lower_owed(state);
        for (id, group) in state.groups().iter().filter(|(_, group)| !group.joining.is_empty()) {
            let volume = &state.volumes()[&id.volume];
            if volume.holder.is_none() || state.is_recovering() {
                continue;
            }
            let change = GroupChange {
                index: id.index,
                epoch: group.epoch,
                in_sync: [&group.in_sync[..], &group.joining[..]].concat(),
                joining: Vec::new(),
                cause: String::new(),
            };
            let mut command = Command::from(ConfigureGroups {
                volume: VolumeRef::Id(id.volume),
                generation: volume.generation,
                changes: vec![change],
            });
            let is_admitted = leader.prepare_command(cx, access, &mut command).is_ok()
                && matches!(&command, Command::Replica(ReplicaCommand::ConfigureGroups(it)) if it.changes[0].joining.is_empty());
            if !is_admitted {
                continue;
            }
            for joiner in &group.joining {
                let key = (*id, *joiner);
                let cut = volume
                    .history
                    .table
                    .cut_up_to(self.owed.get(&key).copied().unwrap_or_default());
                if cut.generation() != Generation::NONE && self.said.get(&key).is_some_and(|said| said.highest < cut) {
                    ctx.out.push(Output::Attacked(Some(format!(
                        "group {id} admits {joiner}, which is not whole up to {cut}"
                    ))));
                }
            }
        }
    }

    /// Checks that a write quorum of each group has reported having each snapshot that `command` confirms. The lying
    /// node must not be able to confirm a snapshot alone (rule T2).
    pub(super) fn check(&self, state: &State, command: &ConfirmSnapshots) -> Output {
        let wrong = command.cuts.iter().find_map(|&(volume, cut)| {
            let quorum = usize::from(state.volumes()[&volume].write_quorum);
            state.groups_of(volume).find_map(|(index, group)| {
                let id = GroupId { volume, index };
                let said = group.in_sync.iter().filter_map(|member| self.said.get(&(id, *member)));
                let count = said.filter(|said| said.highest >= cut).count();
                (count < quorum.min(group.in_sync.len()))
                    .then(|| format!("{count} members of group {id} confirm the cut {cut}"))
            })
        });
        Output::Attacked(wrong)
    }
}

fn false_heartbeat(rng: &mut Rng, state: &State, heartbeat: &mut HeartbeatRequest) {
    let device = convert::device_id(heartbeat.devices[0].id.as_ref()).expect("the node has named its device");
    let requested = heartbeat
        .marks
        .iter()
        .filter_map(internal::Mark::to_mark)
        .map(|(_, mark)| mark);
    let unrequested = state.groups().keys().map(|&group| Mark {
        group,
        range: None,
        frozen: Version::ZERO,
        digest: None,
        is_obsolete: false,
    });
    let frozen = *rng.pick(&[Version::ZERO, Version::MAX]);
    let marks = requested.chain(unrequested).map(|mark| {
        let digest = rng.permille(500).then_some([0xbb; 32]);
        internal::Mark::new(device, &Mark { frozen, digest, ..mark })
    });
    heartbeat.marks = marks.collect();
    heartbeat.damaged.extend(
        state
            .volumes()
            .keys()
            .filter(|_| rng.permille(100))
            .map(|volume| volume.0),
    );
}

fn false_report(rng: &mut Rng, report: &mut internal::AttachmentReport) {
    report.mark = 0;
    for group in &mut report.groups {
        group.epoch = *rng.pick(&[group.epoch, 0, u64::MAX]);
        for member in &mut group.members {
            [member.connected, member.complete, member.comparing] = [(); 3].map(|()| rng.permille(500));
            [member.lacking_blocks, member.copied_blocks] = [(); 2].map(|()| *rng.pick(&[0, 1, u64::MAX]));
        }
    }
}
