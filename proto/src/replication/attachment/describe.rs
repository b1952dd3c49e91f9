//! Distributes the volume's descriptor (the signed record of its name, size, key and settings) to the devices, so that
//! lost metadata can be recovered from them (rule 63). A device receives it after recording the holder's generation,
//! and joins its groups only once it has stored it.

use super::Coordinator;
use super::members::MemberId;
use super::requests::DeviceQuery;
use crate::descriptor::Descriptor;
use crate::ids::TableNumber;
use crate::message::{Describe, Message};
use crate::planted::Planted;
use crate::views::{StampedTable, TableStamp};
use crate::volume_report::VolumeReport;

/// Progress of delivering the volume's descriptor (the signed record of its name, size, key and settings) to a device,
/// on the current connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DescriptorSync {
    /// The volume's current metadata record has not been sent to the device yet.
    Due,
    /// An older revision of the volume's metadata record is in flight to the device. The current one is sent after the
    /// response.
    SentOlder,
    /// The volume's current metadata record is in flight to the device.
    Sent,
    /// The device has durably stored the volume's current metadata record.
    Done,
}

impl Coordinator {
    /// Returns the signed record of the volume's name, size, key and settings, which is sent to its devices so that
    /// lost metadata can be recovered.
    pub fn descriptor(&self) -> Option<&Descriptor> {
        self.descriptor.as_deref()
    }

    /// Builds the report of what this client knows about its attached volume, for rebuilding the metadata service's
    /// state after it was lost (rule 66).
    pub fn recovery_report(&self) -> VolumeReport {
        let views = &self.cx.views;
        let stamp = TableStamp {
            generation: self.cx.holder.generation,
            number: views.number,
        };
        VolumeReport {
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

    /// Installs a volume descriptor (the signed record of its name, size, key and settings). If it has changed, no
    /// member counts towards quorums until it has stored the new one.
    pub(super) fn set_descriptor(&mut self, descriptor: Box<Descriptor>) {
        let is_known = self.descriptor.as_ref() == Some(&descriptor);
        self.descriptor = Some(descriptor);
        if is_known || self.cx.has_bug(Planted::WriteBeforeDescribe) {
            return;
        }
        for m in self.cx.members.keys() {
            let describing = &mut self.cx.members[m].descriptor_sync;
            *describing = match *describing {
                DescriptorSync::Due | DescriptorSync::Done => DescriptorSync::Due,
                DescriptorSync::SentOlder | DescriptorSync::Sent => DescriptorSync::SentOlder,
            };
            self.send_descriptor(m);
        }
        for g in self.groups.keys() {
            self.groups[g].forget_informed();
        }
    }

    /// Sends the signed record of the volume's name, size, key and settings to a device that lacks it, provided that
    /// the device has already recorded this client's fencing token.
    pub(super) fn send_descriptor(&mut self, m: MemberId) {
        let may_send = self.cx.may_inform();
        let member = &mut self.cx.members[m];
        if !member.sealed || member.descriptor_sync != DescriptorSync::Due || !may_send {
            return;
        }
        let Some(descriptor) = self.descriptor.clone() else {
            member.descriptor_sync = DescriptorSync::Done;
            return;
        };
        member.descriptor_sync = DescriptorSync::Sent;
        let holder = self.cx.holder;
        self.cx.send_to_device(
            m,
            Message::Describe(Describe { holder, descriptor }),
            DeviceQuery::Describe,
        );
    }

    /// Handles a device's confirmation that it has stored the revision of the volume's metadata record that was last
    /// sent to it.
    pub(super) fn handle_described(&mut self, m: MemberId) {
        let describing = &mut self.cx.members[m].descriptor_sync;
        *describing = match *describing {
            DescriptorSync::Sent => DescriptorSync::Done,
            _ => DescriptorSync::Due,
        };
        self.join_groups(m);
    }
}
