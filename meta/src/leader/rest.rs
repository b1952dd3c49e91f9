//! Brings a volume to rest for the start and for the undoing of a restore in place (rule RW4). The snapshot scheduler
//! does the same for rollbacks, and `mirrors/requests.rs` for the members of a mirror.

use cairn_proto::ids::VolumeId;

use crate::leader::{Context, Leader};

impl Leader {
    /// Has the repair worker of volume `id` leave as soon as the replicas are equal, or requests one to make them so.
    /// Does nothing while another client holds the volume.
    pub(super) fn request_rest(&mut self, cx: &Context<'_>, id: VolumeId) {
        let Some(volume) = cx.state.volumes().get(&id) else {
            return;
        };
        match &volume.holder {
            Some(holder) if holder.repair_worker => self.snapshot_jobs.settle(id),
            None if !volume.replicas_equal => self.term.observations.request_holder(id, cx.now),
            Some(_) | None => {}
        }
    }

    /// Cuts short the work of the repair workers for which the rollback of an abandoned import waits.
    pub(super) fn settle_abandoned_imports(&mut self, cx: &Context<'_>) {
        let awaits_rollback = |id: &VolumeId| {
            let volume = cx.state.volumes().get(id).filter(|it| it.trash.is_none());
            volume.and_then(|it| it.history.import?.undo).is_some()
                && !cx.state.is_restore_target(*id)
                && self.view(cx).check_may_delete(*id).is_ok()
        };
        let assigned = self.term.observations.tasks.keys().copied();
        for id in Vec::from_iter(assigned.filter(awaits_rollback)) {
            self.request_rest(cx, id);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::Code;
    use cairn_proto::ids::NodeId;
    use cairn_proto::tasks::Step;

    use crate::leader::testing::Rig;
    use crate::state::backups::tests::restore;
    use crate::state::command::{Attach, CancelJob, FlattenVolume, QueueRestoreInPlace};
    use crate::state::history::RequestId;
    use crate::state::history::tests::{V, W, clone};
    use crate::state::tests::{GIB, attach, by_name, create};

    /// Returns a cluster with the clone `w`, which is to be flattened.
    fn flattening() -> Rig {
        let mut rig = Rig::new(3);
        rig.apply(create("v", GIB));
        let layer = rig.fixture.take(V, "base");
        rig.apply(clone(V, layer, "w"));
        rig.apply(FlattenVolume { volume: by_name("w") });
        rig
    }

    fn overwrite() -> QueueRestoreInPlace {
        QueueRestoreInPlace {
            request: RequestId([1; 16]),
            spec: Box::new(restore("w", "w")),
            volume: W,
            size_bytes: GIB,
        }
    }

    fn start_worker(rig: &mut Rig) {
        rig.apply_unprepared(Attach {
            repair_worker: true,
            ..attach("w", 1, false)
        });
    }

    fn has_settle_task(rig: &mut Rig) -> bool {
        rig.tasks.clear();
        rig.pass(2);
        rig.tasks.iter().any(|it| (it.volume, it.step) == (W, Step::Settle))
    }

    #[test]
    fn restore_in_place_interrupts_a_repair_worker() {
        let mut rig = flattening();
        rig.pass(2);
        start_worker(&mut rig);
        assert!(!has_settle_task(&mut rig));
        assert_eq!(rig.try_apply(overwrite()).unwrap_err().code, Code::Busy);
        assert!(has_settle_task(&mut rig));
    }

    #[test]
    fn restore_in_place_gets_a_repair_worker_while_a_node_is_down() {
        let mut rig = Rig::new(3);
        rig.apply(create("v", GIB));
        rig.apply(create("w", GIB));
        rig.stop_node(3);
        rig.pass(6);
        rig.apply(attach("w", 1, false));
        rig.fixture.release(W, false);
        let has_worker = |rig: &mut Rig| {
            rig.pass(2);
            (1..=2).any(|node| !rig.leader.repair_tasks(NodeId(node)).is_empty())
        };
        assert!(!has_worker(&mut rig));
        assert_eq!(rig.try_apply(overwrite()).unwrap_err().code, Code::Busy);
        assert!(has_worker(&mut rig));
    }

    #[test]
    fn rollback_of_a_cancelled_restore_interrupts_a_repair_worker() {
        let mut rig = flattening();
        rig.apply(overwrite());
        rig.pass(2);
        start_worker(&mut rig);
        assert!(!has_settle_task(&mut rig));
        let id = rig.state().backups.last_job;
        rig.apply(CancelJob { id });
        assert!(has_settle_task(&mut rig));
    }
}
