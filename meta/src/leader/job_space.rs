//! Makes the snapshots of backups yield to guests on full devices (rule RM3).

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::WaitReason;
use cairn_proto::ids::{DeviceId, Layer, VolumeId};
use cairn_proto::time::Time;

use super::{ClusterView, Context, Leader, waits};
use crate::limits::{JOB_RELEASE_MS, JOB_YIELD_PERCENT, RETENTION_COMMANDS_MAX};
use crate::state::backups::{FinishJob, Job, JobResult};
use crate::state::command::Command;
use crate::state::model::Group;
use crate::state::{Refusal, State};

/// The devices on which a job is giving up space, each with the time by which that should show.
#[derive(Debug, Default)]
pub(super) struct Releases(BTreeMap<DeviceId, Time>);

impl Releases {
    /// Records that a job is about to free data of volume `id`.
    pub(super) fn expect(&mut self, state: &State, id: VolumeId, now: Time) {
        let devices = state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
        let until = now + Duration::from_millis(JOB_RELEASE_MS);
        self.0.extend(devices.map(|device| (*device, until)));
    }
}

/// Returns the snapshot that `job` reads, if the end of the job would free its data.
fn own_snapshot(state: &State, job: &Job) -> Option<(VolumeId, Layer)> {
    let (id, layer) = job.spec.owner.zip(job.snapshot)?;
    let snapshot = state.volumes().get(&id)?.snapshot(layer).ok()?;
    (snapshot.lock.is_none() && !snapshot.is_cloned()).then_some((id, layer))
}

impl ClusterView<'_> {
    /// Returns whether a write that `group` of volume `id` has refused may succeed once a job has given up space.
    pub(super) fn may_job_yield(&self, id: VolumeId, group: &Group) -> bool {
        let state = self.state;
        let volume = &state.volumes()[&id];
        if state.tenants().get(&volume.tenant).is_some_and(|it| it.is_full) {
            return false;
        }
        let releases = &self.leader.term.releases.0;
        let is_freeing = |device: &DeviceId| releases.get(device).is_some_and(|until| self.now < *until);
        let has_point = || {
            let mirror = state.mirror_of(volume);
            mirror.is_some_and(|it| it.points.iter().any(|point| !point.is_bookmark))
        };
        let is_backed_up = || {
            let mut jobs = state.backups.open.values();
            jobs.any(|job| job.spec.owner == Some(id) && own_snapshot(state, job).is_some())
        };
        group.in_sync.iter().any(is_freeing)
            || (!volume.history.snapshots.is_empty() && (has_point() || is_backed_up()))
    }

    /// Returns the volume of `job` if its snapshot is in the way of guests: on a device that is almost full, it keeps
    /// replaced data, or keeps the volume's guest from overwriting.
    fn obstructed_by(&self, job: &Job) -> Option<VolumeId> {
        let (id, layer) = own_snapshot(self.state, job)?;
        if self.state.fullest_percent(id) < JOB_YIELD_PERCENT {
            return None;
        }
        let usage = &self.leader.observations().usage;
        // A guest that was already waiting loses nothing by the snapshot, and its data must be saved.
        let age_ms = self.clocks().stamp_ms().saturating_sub(job.created_ms);
        let has_blocked =
            waits::of_volume(self, id).is_some_and(|it| it.reason() == WaitReason::Space && it.waited_ms <= age_ms);
        (has_blocked || usage.keeps_replaced_data(self.state, id, layer)).then_some(id)
    }
}

impl Leader {
    /// Returns the commands that fail the backups whose snapshots are in the way of guests, and records where jobs are
    /// about to free space.
    pub(super) fn yield_backups(&mut self, cx: &Context<'_>) -> Vec<Command> {
        self.term.releases.0.retain(|_, until| cx.now < *until);
        // Such an import is about to be undone. Its volume's guest then returns before the nodes have learned that.
        for id in cx.state.stopped_imports() {
            self.term.releases.expect(cx.state, id, cx.now);
        }
        let cluster = self.view(cx);
        let jobs = cx.state.backups.open.iter();
        let obstructing = jobs.filter_map(|(number, job)| Some((*number, cluster.obstructed_by(job)?)));
        let certain = obstructing.filter(|(_, id)| cluster.check_may_delete(*id).is_ok());
        let mut commands = Vec::new();
        for (number, id) in Vec::from_iter(certain.take(RETENTION_COMMANDS_MAX)) {
            self.term.releases.expect(cx.state, id, cx.now);
            let message = format!(
                "the devices of volume `{}` are full, and its guest needs the space that the job's snapshot kept: \
                 pause or stop the guest, or free up space, and try again",
                cx.state.volumes()[&id].name
            );
            let end = JobResult {
                failure: Some(Refusal::new(Code::NoSpace, message).into()),
                ..JobResult::default()
            };
            commands.push(Command::from(FinishJob {
                id: number,
                end: Box::new(end),
                ..FinishJob::default()
            }));
        }
        commands
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::internal::{ReportAttachmentsRequest, WaitReport};
    use cairn_proto::ids::{GroupId, GroupIndex};
    use cairn_proto::replication::Room;
    use cairn_trust::Role;

    use super::*;
    use crate::leader::retention::ViewBytes;
    use crate::leader::testing::Rig;
    use crate::state::backups::tests::backup;
    use crate::state::history::tests::V;
    use crate::state::tests::{GIB, create, device};

    fn fill(rig: &mut Rig, number: u8, percent: u64) {
        let disk = rig.disk(number);
        disk.used_bytes = disk.capacity_bytes / 100 * percent;
    }

    /// Returns a cluster whose devices are `percent` % full, and which has then begun a backup of `v`.
    fn backing_up(percent: u64) -> Rig {
        let mut rig = Rig::new(3);
        rig.apply(create("v", GIB));
        (1..=3).for_each(|number| fill(&mut rig, number, percent));
        rig.pass(5);
        rig.apply(backup(rig.state(), &[V]));
        rig.pass(10);
        assert_eq!(rig.state().backups.open.len(), 1);
        rig
    }

    fn room(rig: &mut Rig) -> Room {
        rig.call(|leader, cx| leader.view(cx).room_of(V)[0])
    }

    #[test]
    fn backup_on_full_devices_yields_only_to_a_write_that_began_to_wait_after_it() {
        for (waited_ms, yields) in [(60_000, false), (6000, true)] {
            let mut rig = backing_up(95);
            assert_eq!(room(&mut rig), Room::Unknown, "no write fails at once");
            let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
            let request = ReportAttachmentsRequest {
                waits: vec![WaitReport {
                    volume_id: V.0,
                    waited_ms,
                    reason: WaitReason::Space.into(),
                    progress_percent: None,
                }],
                ..ReportAttachmentsRequest::default()
            };
            rig.call_as(&hypervisor, |leader, cx, access| {
                leader.handle_attachment_reports(cx, access, request)
            })
            .unwrap();
            rig.pass(2);
            assert_eq!(rig.state().volumes()[&V].history.snapshots.is_empty(), yields);
            assert_eq!(room(&mut rig), Room::Unknown);
            rig.pass(JOB_RELEASE_MS / 1000);
            assert_eq!(room(&mut rig) == Room::Exhausted, yields);
        }
    }

    #[test]
    fn backup_that_keeps_replaced_data_yields_before_the_devices_are_full() {
        // A report with only one view is older than the snapshot.
        for (percent, view_count, yields) in [(93, 2, false), (94, 2, true), (94, 1, false)] {
            let mut rig = backing_up(percent);
            let group = GroupId {
                volume: V,
                index: GroupIndex(0),
            };
            let bytes = ViewBytes {
                new: 4096,
                exclusive: 4096,
            };
            let views = Vec::from_iter((0..view_count).map(|number| (Layer(number), bytes)));
            rig.call(|leader, cx| {
                let usage = &mut leader.term.observations.usage;
                for (index, _) in cx.state.groups_of(V) {
                    usage.record(
                        cx.state,
                        &device(1),
                        GroupId { index, ..group },
                        views.clone(),
                        None,
                        cx.now,
                    );
                }
            });
            rig.pass(2);
            let end = rig.state().backups.job(1).unwrap().end.as_ref();
            let failure = end.and_then(|it| it.failure.as_ref());
            assert_eq!(failure.is_some_and(|it| it.is(Code::NoSpace)), yields, "{percent}");
        }
    }
}
