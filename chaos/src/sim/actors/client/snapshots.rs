//! Snapshot-related traffic between a simulated client's core and the metadata servers: the leader's tasks, amendments,
//! and lookups of the snapshots that the client reads.

use cairn_client::core::api::{Amendment, ChainEnd, Event, Lineage, MetaReply, Source};
use cairn_meta::state::command::{CloseSpans, Command, ConfirmQuorum, EndAttempt, EndOrigin, VolumeRef};
use cairn_meta::state::model::{Group, Volume};
use cairn_proto::ids::{ClientId, Generation, Layer, VolumeId};
use cairn_proto::tasks::{Reply, Step, Task, TaskResponse};
use cairn_proto::units::ByteSize;

use super::{ClientActor, Ctx, Output, entries};
use crate::sim::keys::Signer;
use crate::sim::msg::{Msg, Placed};
use crate::sim::process::Process;

impl ClientActor {
    /// Passes a snapshot task of the leader to the client core. Ignores a task for an earlier run of this process, or
    /// from servers that the process knows a metadata recovery to have replaced.
    pub(super) fn take_task(&mut self, ctx: &mut Ctx<'_>, from: Process, client: ClientId, task: Task) {
        if client != self.client || ctx.following.sender != ctx.following.incarnation() {
            return;
        }
        if let Some(card) = ctx.following.card.as_deref() {
            self.core.handle(ctx.now, Event::Incarnation(card.clone()));
        }
        ctx.note(format_args!("has {task:?}"));
        self.leader = from;
        if matches!(task.step, Step::Resume) {
            self.hold_news.push(Output::LetsGo(task.volume, task.views.last_number));
        }
        let views = self.signer.views(task.volume, task.generation, task.views);
        self.core.handle(ctx.now, Event::Task(Task { views, ..task }));
    }

    pub(super) fn report_tasks(&mut self, ctx: &mut Ctx<'_>, answer: TaskResponse) {
        self.hold_news.extend(match answer.reply {
            Reply::Prepared => None,
            Reply::Closed => Some(Output::HoldsBack(answer.volume, answer.number)),
            Reply::Ready { .. } | Reply::HoldExpired | Reply::Aborted { .. } => {
                Some(Output::LetsGo(answer.volume, answer.number))
            }
        });
        ctx.send(self.leader, Msg::TaskAnswer(answer));
    }

    pub(super) fn sources(&self, ctx: &Ctx<'_>, chain: &[(Placed, Layer)], end: ChainEnd) -> MetaReply {
        let source = |(placed, layer): &(Placed, Layer)| {
            let snapshot = &placed.volume.history.snapshots[layer];
            Source {
                volume: placed.id,
                layer: *layer,
                cut: snapshot.cut,
                size: ByteSize(snapshot.size_bytes),
                encryption: Default::default(),
                capability: self
                    .signer
                    .right_to_read(placed.id, *layer, ctx.me, ctx.following.sender),
                layout: placed.volume.layout,
                groups: placed.groups.iter().map(Group::config).collect(),
                devices: entries(&self.signer, &placed.devices),
            }
        };
        MetaReply::Sources {
            chain: chain.iter().map(source).collect(),
            end,
        }
    }
}

pub(super) fn lineage(signer: &Signer, id: VolumeId, volume: &Volume, ignores_limits: bool) -> Lineage {
    Lineage {
        views: signer.views(id, volume.generation, volume.views()),
        origin_size: volume.history.origin.map(|origin| ByteSize(origin.size_bytes)),
        flattens: volume.history.flatten,
        on_full: volume.on_full,
        room: Vec::new(),
        policy: Some(volume.replica_policy()),
        rates: if ignores_limits {
            Default::default()
        } else {
            volume.qos.effective().rates
        },
    }
}

pub(super) fn amend(volume: VolumeRef, generation: Generation, amendment: &Amendment) -> Command {
    match amendment.clone() {
        Amendment::EndAttempt(number) => EndAttempt {
            volume,
            generation,
            number,
        }
        .into(),
        Amendment::CloseSpans(table_revision) => CloseSpans {
            volume,
            generation,
            table_revision,
        }
        .into(),
        Amendment::ConfirmQuorum(revision) => ConfirmQuorum {
            volume,
            generation,
            revision,
            is_damaged: false,
        }
        .into(),
        Amendment::EndOrigin(epochs) => EndOrigin {
            volume,
            generation,
            epochs,
        }
        .into(),
    }
}
