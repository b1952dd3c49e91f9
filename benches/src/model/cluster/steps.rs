//! Executes steps on a cluster, and measures them.

use anyhow::bail;
use cairn_client::core::api::Event;
use cairn_proto::tasks::{self, Reply};
use cairn_storage_node::host::{HeldReplica, HostEvent};

use super::{Cluster, Due};
use crate::model::figures::{Figures, Frees};
use crate::model::load::Load;
use crate::model::meta::{self, EPOCH};
use crate::model::step::{Step, StepKind, Stream, StreamKind};
use crate::model::{MILLISECOND, Nanos, SECOND, client};

/// The streams that write every volume once, one after the other.
const FILL_STREAMS: [&str; 4] = [
    "sw:1m:8:x=1",
    "sw:1m:8:x=1:vol=1",
    "sw:1m:8:x=1:vol=2",
    "copy:256k:8:x=1",
];
/// Idle time after filling, so that no volume still counts as busy.
const FILL_REST: Nanos = 2 * SECOND;
/// Time that the holder of a volume gets for a task, before it is sent again.
const TASK_PAUSE: Nanos = 20 * MILLISECOND;
const TASK_ATTEMPTS_MAX: u32 = 500;

/// The state at the start of a measurement.
struct Baseline {
    time: Nanos,
    moved_blocks: u64,
}

impl Cluster {
    /// Runs `step` until all of its requests have completed.
    pub(in crate::model) fn run(&mut self, step: &Step) -> anyhow::Result<Figures> {
        let baseline = self.begin_measurement();
        match &step.kind {
            StepKind::Load(streams) => return self.run_load(streams),
            StepKind::Fill => self.fill()?,
            StepKind::Rest(time) => self.run_for(*time)?,
            StepKind::TakeSnapshot => self.take_snapshot()?,
            StepKind::DeleteSnapshot => {
                self.meta.delete_oldest_snapshot()?;
                self.send_task(tasks::Step::Refresh)?;
            }
            StepKind::DeleteVolume => self.delete_volume()?,
            StepKind::SwitchDevices(kind) => self.nodes.iter_mut().for_each(|node| node.device.switch_to(*kind)),
        }
        Ok(Figures {
            streams: Vec::new(),
            ..self.end_measurement(&baseline)
        })
    }

    fn run_load(&mut self, streams: &[Stream]) -> anyhow::Result<Figures> {
        let now = self.agenda.now;
        for stream in streams {
            self.nodes[0].device.stall_until(now + stream.stall);
        }
        for request in self.load.start(now, &self.setup, streams)? {
            self.emit(request.time, Due::Issue(request))?;
        }
        let is_timed = streams[0].passes.is_none();
        if is_timed {
            self.run_for(u64::from(self.setup.warm) * MILLISECOND)?;
        }
        let baseline = self.begin_measurement();
        if streams.iter().any(|stream| stream.kind == StreamKind::Trim) {
            self.frees = Some(Frees::new(self.nodes[0].host.store().counters().blocks_freed));
        }
        if is_timed {
            self.run_for(u64::from(self.setup.time) * MILLISECOND)?;
        } else {
            self.run_until(Load::has_first_stream_ended)?;
        }
        let figures = self.end_measurement(&baseline);
        self.load.stop();
        self.run_until(Load::is_idle)?;
        Ok(figures)
    }

    fn fill(&mut self) -> anyhow::Result<()> {
        for text in FILL_STREAMS {
            self.run_load(&[text.parse()?])?;
        }
        self.run_for(FILL_REST)
    }

    fn take_snapshot(&mut self) -> anyhow::Result<()> {
        self.meta.begin_snapshot();
        let mut step = tasks::Step::Prepare;
        for _ in 0..TASK_ATTEMPTS_MAX {
            match self.send_task(step)? {
                None => {}
                Some(Reply::Prepared) => step = tasks::Step::Close { hold: None },
                Some(Reply::Ready { cut, .. }) => {
                    self.meta.commit_snapshot(cut)?;
                    return self.send_task(tasks::Step::Refresh).map(drop);
                }
                Some(other) => bail!("the snapshot has failed: {other:?}"),
            }
        }
        bail!("the holder of volume 0 takes no snapshot: write to the volume first")
    }

    /// Sends a task to the holder of volume 0, and returns the response that follows within a pause.
    fn send_task(&mut self, step: tasks::Step) -> anyhow::Result<Option<Reply>> {
        let holder = client::holder_of(0);
        self.deliver_to_client(holder, Event::Task(self.meta.task(step)));
        self.run_for(TASK_PAUSE)?;
        Ok(self.clients[holder].task_reply.take())
    }

    fn delete_volume(&mut self) -> anyhow::Result<()> {
        let volume = client::handle_of(0);
        self.deliver_to_client(client::holder_of(0), Event::CloseVolume { volume });
        self.run_for(SECOND)?;
        for node in 0..self.nodes.len() {
            let replicas = vec![HeldReplica {
                group: meta::group_of(meta::volume_id(0)),
                epoch: EPOCH,
            }];
            self.deliver_to_node(node, HostEvent::Drop { replicas });
        }
        self.run_for(SECOND)
    }

    fn begin_measurement(&mut self) -> Baseline {
        self.load.take_figures();
        self.clients[0].thread.busy = 0;
        for node in &mut self.nodes {
            node.thread.busy = 0;
            node.device.take_counts();
        }
        Baseline {
            time: self.agenda.now,
            moved_blocks: self.nodes[0].host.store().counters().blocks_moved,
        }
    }

    fn end_measurement(&mut self, baseline: &Baseline) -> Figures {
        let devices = self.nodes.iter_mut().map(|node| node.device.take_counts()).collect();
        let node = &self.nodes[0];
        let counters = node.host.store().counters();
        Figures {
            time: self.agenda.now - baseline.time,
            streams: self.load.take_figures(),
            devices,
            moved_blocks: counters.blocks_moved - baseline.moved_blocks,
            data_blocks: node.host.store().space().data,
            frees: self.frees.take(),
            mapped_blocks: node.device.mapped_blocks(),
            long_run_part: counters.long_run_blocks as f64 / node.device.geometry().blocks as f64,
            thread_times: [self.clients[0].thread.busy, node.thread.busy],
        }
    }
}
