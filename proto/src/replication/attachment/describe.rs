//! The volume's descriptor (rule 63). A device gets it after its seal, and joins its groups only when it has it.

use super::Coordinator;
use super::members::MemberId;
use super::requests::DeviceQuery;
use crate::descriptor::Descriptor;
use crate::found::FoundVolume;
use crate::ids::TableNumber;
use crate::message::{Describe, Message};
use crate::views::{StampedTable, TableStamp};

/// How far a device is with the current descriptor, on the current connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Describing {
    /// It has to be sent.
    Due,
    /// An older one is on its way. The current one follows the answer.
    SentOlder,
    /// It is on its way.
    Sent,
    /// The device has it durably.
    Done,
}

impl Coordinator {
    /// The descriptor that members get.
    pub fn descriptor(&self) -> Option<&Descriptor> {
        self.descriptor.as_deref()
    }

    /// What the holder knows of its volume, for metadata servers that recover (rule 66).
    pub fn holding(&self) -> FoundVolume {
        let views = &self.cx.views;
        let stamp = TableStamp {
            generation: self.cx.holder.generation,
            number: views.number,
        };
        FoundVolume {
            volume: self.cx.holder.volume,
            sealed: self.cx.holder.generation,
            descriptor: self.descriptor().cloned(),
            groups: self
                .groups
                .iter()
                .map(|(g, group)| (g, group.config().clone()))
                .collect(),
            table: (views.number > TableNumber(0)).then(|| StampedTable {
                stamp,
                table: views.table.clone(),
                proof: views.lineage.views.proof.clone().into(),
            }),
        }
    }

    /// Takes a descriptor. If it has changed, no member counts until it has the new one.
    pub(super) fn take_descriptor(&mut self, descriptor: Box<Descriptor>) {
        let is_known = self.descriptor.as_ref() == Some(&descriptor);
        self.descriptor = Some(descriptor);
        if is_known || self.cx.limits.write_before_describe() {
            return;
        }
        for m in self.cx.members.keys() {
            let describing = &mut self.cx.members[m].describing;
            *describing = match *describing {
                Describing::Due | Describing::Done => Describing::Due,
                Describing::SentOlder | Describing::Sent => Describing::SentOlder,
            };
            self.describe(m);
        }
        for g in self.groups.keys() {
            self.groups[g].forget_informed();
        }
    }

    /// Sends the descriptor to a sealed device that lacks it.
    pub(super) fn describe(&mut self, m: MemberId) {
        let may_ask = self.cx.may_inform();
        let member = &mut self.cx.members[m];
        if !member.sealed || member.describing != Describing::Due || !may_ask {
            return;
        }
        let Some(descriptor) = self.descriptor.clone() else {
            member.describing = Describing::Done;
            return;
        };
        member.describing = Describing::Sent;
        let holder = self.cx.holder;
        self.cx.ask(
            m,
            Message::Describe(Describe { holder, descriptor }),
            DeviceQuery::Describe,
        );
    }

    /// A device has the descriptor that it was sent.
    pub(super) fn described(&mut self, m: MemberId) {
        let describing = &mut self.cx.members[m].describing;
        *describing = match *describing {
            Describing::Sent => Describing::Done,
            _ => Describing::Due,
        };
        self.join_groups(m);
    }
}
