//! What a volume asks of meta, how its phase changes, and how it is closed.

use std::collections::VecDeque;

use cairn_proto::ids::{DeviceId, Generation, Revision, TableRevision};
use cairn_proto::planted::Planted;
use cairn_proto::replication::{self, Coordinator, MetaQuery, MetaTold, OpToken, Operation, Renewal};
use cairn_proto::units::ByteSize;

use super::api::{
    Action, Described, DeviceEntry, Grant, GroupConfig, Holding, Lineage, MetaAnswer, MetaCall, MetaError, MetaReply,
    MetaRequest, MetaRequestId, Notice, VolumeHandle,
};
use super::backoff::Backoff;
use super::keys::Capabilities;
use super::limits::GRANT_TIMEOUT;
use super::phase::{Asker, Asking, Attachment, Phase};
use super::recovery::Reported;
use super::volume::{Closing, ClosingStep};
use super::{ClientCore, Device};
use crate::fencing::Gate;
use crate::volume::api::VolumeError;

impl ClientCore {
    /// Changes the phase of a volume. Connections that only the former phase used are closed.
    pub(super) fn enter(&mut self, handle: VolumeHandle, phase: Phase) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let former = std::mem::replace(&mut volume.phase, phase);
        self.leave(handle, former);
    }

    /// Closes the connections that only this phase of the volume used. The volume is in another one by now.
    fn leave(&mut self, handle: VolumeHandle, former: Phase) {
        match former {
            Phase::Attached(attachment) => {
                self.leave_devices(handle, &attachment.devices);
                self.release_ruling(handle, false);
            }
            Phase::Probing(_) => self.close_probes(|volume, _| volume == handle),
            _ => {}
        }
    }

    pub(super) fn ask_meta(&mut self, handle: VolumeHandle, question: MetaCall) -> MetaRequestId {
        let request = self.meta_request_id();
        let id = self.volumes[&handle].description.id;
        self.actions.push_back(Action::Meta(MetaRequest {
            request,
            volume: handle,
            id,
            question,
        }));
        request
    }

    /// Asks for the attachment: a new generation each time (rule 1). These operations wait for it.
    pub(super) fn ask_attach(&mut self, handle: VolumeHandle, held: VecDeque<(OpToken, Operation)>) {
        let question = match self.volumes[&handle].is_repair {
            true => MetaCall::AttachForRepair,
            false => MetaCall::Attach,
        };
        self.ask_attach_with(handle, question, held, None);
    }

    pub(super) fn ask_attach_with(
        &mut self,
        handle: VolumeHandle,
        question: MetaCall,
        held: VecDeque<(OpToken, Operation)>,
        former: Option<Box<Holding>>,
    ) {
        let request = Some(self.ask_meta(handle, question.clone()));
        let asking = Asking {
            question,
            request,
            retry_at: self.now,
            backoff: Backoff::default(),
            former,
            held,
        };
        self.enter(handle, Phase::Asking(asking));
    }

    pub(super) fn meta_answered(&mut self, answer: MetaAnswer) {
        let mut volumes = self.volumes.iter_mut();
        let asker = volumes.find_map(|(handle, volume)| Some((*handle, volume.phase.take_request(answer.request)?)));
        let Some((handle, asker)) = asker else {
            return self.sources_answered(answer);
        };
        self.touched.insert(handle);
        let result = self.believe(answer.result);
        match asker {
            Asker::Attach => self.attach_answered(handle, result),
            Asker::Refresh => {
                let is_described = matches!(
                    result,
                    Ok(MetaReply::Refreshed {
                        descriptor: Some(_),
                        ..
                    })
                );
                self.refreshed(handle, result);
                self.release_ruling(handle, is_described);
            }
            Asker::Coordinator => self.told_coordinator(handle, result),
            Asker::Probe => self.told_probe(handle, result),
            // Whatever the answer is: the members are released, and the next grant does not depend on it.
            Asker::Detach => self.closed(handle),
        }
    }

    fn attach_answered(&mut self, handle: VolumeHandle, result: Result<MetaReply, MetaError>) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Phase::Asking(asking) = &mut volume.phase else {
            unreachable!("the answer is to a question for the attachment")
        };
        match result {
            Ok(MetaReply::Attached { grant, .. }) if volume.closing.is_some() => {
                self.detach(handle, grant.generation, None, None);
            }
            Ok(MetaReply::Attached {
                grant,
                described,
                lineage,
                groups,
                devices,
            }) => {
                let held = std::mem::take(&mut asking.held);
                self.attached(handle, (grant, described, *lineage, groups, devices), held);
            }
            Err(MetaError::Refused(why) | MetaError::NotFound(why) | MetaError::KeyUnavailable(why)) => {
                self.refused(handle, why)
            }
            Err(MetaError::Superseded(seen)) => match (&asking.question, asking.former.clone()) {
                // Meta refuses the report too, unless it had only forgotten the holder (rule 66). Each further recovery
                // forgets it again.
                (MetaCall::Renew, Some(former)) => {
                    (asking.question, asking.retry_at) = (MetaCall::Holding(former), self.now);
                }
                _ => self.notice(handle, Notice::Fenced { seen }),
            },
            Ok(MetaReply::Noted) => (asking.question, asking.retry_at) = (MetaCall::Renew, self.now),
            Err(MetaError::Unreachable(_) | MetaError::Recovering(_) | MetaError::UnknownKey(_)) | Ok(_) => {
                asking.retry_at = asking.backoff.next(self.now, &self.config.limits);
            }
        }
    }

    /// The volume ends for this reason.
    pub(super) fn refused(&mut self, handle: VolumeHandle, why: String) {
        let error = VolumeError::Gone(why.clone());
        self.tell_gate(handle, |gate| gate.fail(&error));
        self.end_attachment(handle, Phase::Gone(why), &error);
    }

    /// The attachment was granted. It begins with the operations that waited for it.
    pub(super) fn attached(
        &mut self,
        handle: VolumeHandle,
        (grant, described, lineage, groups, entries): (Grant, Described, Lineage, Vec<GroupConfig>, Vec<DeviceEntry>),
        held: VecDeque<(OpToken, Operation)>,
    ) {
        let now = self.now;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        // Meta knows of the size that this client has seen. So if the volume is smaller now, it was rolled back.
        if lineage.views.extent_bytes >= volume.layer.size() {
            volume.layer.shrink(described.size.0);
        }
        // The target of a migration has opened the volume long before, and its guest may know of a growth.
        volume.layer.grow(described.size.0);
        volume.layer.attached();
        volume.layer.wait_when_full(lineage.waits_when_full);
        volume.layer.limit(now, lineage.rates);
        let (settings, lineage) = (volume.settings(), volume.feasible(lineage));
        let mut coordinator = match Coordinator::new(settings, grant, groups, self.config.limits.replication) {
            Ok(coordinator) => coordinator.with_lineage(lineage),
            Err(why) => {
                let why = format!("what the metadata servers say of it can't be used: {why}");
                return self.refused(handle, why);
            }
        };
        coordinator.handle(now, replication::Event::Descriptor(Box::new(described.descriptor)));
        let size = ByteSize(self.volumes[&handle].layer.size());
        let capabilities = Capabilities::new(grant.capability, described.size, size);
        let mut attachment = Box::new(Attachment::new(now, coordinator, capabilities));
        for device in &attachment.devices {
            let device = self.devices.entry(*device).or_insert_with(|| Device::new(*device, now));
            // The volume waits for it: try to connect now.
            device.retry_at = device.retry_at.min(now);
            if device.is_up() {
                for event in device.greetings() {
                    attachment.coordinator.handle(now, event);
                }
            }
        }
        self.enter(handle, Phase::Attached(attachment));
        for (op, operation) in held {
            self.start(handle, op, operation);
        }
        self.tell_gate(handle, Gate::attached);
        self.want_capability(handle);
        let notice = Notice::Attached(grant.generation);
        self.actions.push_back(Action::Notice { volume: handle, notice });
        self.take_addresses(entries);
        self.connect_due();
    }

    fn refreshed(&mut self, handle: VolumeHandle, result: Result<MetaReply, MetaError>) {
        let now = self.now;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Phase::Attached(attachment) = &mut volume.phase else {
            unreachable!("the answer is to a question of an attachment")
        };
        match result {
            Ok(MetaReply::Refreshed {
                size,
                devices,
                generation,
                capability,
                descriptor,
                groups,
                lineage,
            }) => {
                attachment.refresh.reported = Reported::NotAsked;
                volume.layer.wait_when_full(lineage.waits_when_full);
                volume.layer.grow(size.0);
                if volume.closing.is_none() {
                    volume.layer.limit(now, lineage.rates);
                }
                for answer in attachment.doubts.resolve() {
                    attachment.coordinator.handle(now, answer);
                }
                let described = descriptor.map(|descriptor| Described { descriptor, size });
                self.regranted(handle, generation, capability, described, &groups);
                self.take_lineage(handle, generation, &groups, *lineage);
                // New groups may bring new devices, and only known devices take an address.
                self.more_devices(handle);
                self.take_addresses(devices);
                self.connect_due();
                self.renew(handle);
            }
            Ok(MetaReply::Noted) => {
                let refresh = &mut attachment.refresh;
                (refresh.reported, refresh.is_wanted, refresh.asked_at) = (Reported::At(now), true, None);
            }
            Err(MetaError::Recovering(_)) => attachment.meta_recovers(now),
            Err(MetaError::Superseded(seen)) => self.notice(handle, Notice::Fenced { seen }),
            // If no device has dropped its replica, the volume was not deleted: meta may have been restored from an old
            // backup, and the volume is served on.
            Err(MetaError::NotFound(why)) if attachment.doubts.are_open() => self.refused(handle, why),
            Err(MetaError::Unreachable(_)) => attachment.refresh.is_wanted = true,
            other => {
                if attachment.refresh.reported == Reported::Due {
                    // Meta has refused the report. That must not keep the holder from asking for its groups.
                    attachment.refresh.reported = Reported::At(now);
                }
                attachment.refresh.is_wanted |= attachment.doubts.are_open() || attachment.wants_renewal;
                if self.want_capability(handle)
                    && let Err(MetaError::NotFound(why)) = other
                {
                    self.refused(handle, why);
                }
            }
        }
    }

    /// Replaces the attachment by another one, as after a restart, if its coordinator wants that and meta has just
    /// answered. If the guest does not wait for the next attachment, the change must cost the guest nothing: all replicas
    /// have to be equal. DESIGN.md, "Write numbers".
    fn renew(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let question = match volume.is_repair {
            true => MetaCall::AttachForRepair,
            false => MetaCall::Renew,
        };
        let is_closing = volume.closing.is_some();
        let Some(attachment) = volume.attachment().filter(|attachment| attachment.wants_renewal) else {
            return;
        };
        if is_closing {
            return;
        }
        let can_renew = match attachment.coordinator.renewal() {
            Some(Renewal::MembersReturned | Renewal::Required) => true,
            Some(Renewal::NumbersEnd) => attachment.can_renew_at_once(),
            None => {
                attachment.wants_renewal = false;
                return;
            }
        };
        if !can_renew {
            attachment.refresh.is_wanted = true;
            return;
        }
        let former = (question == MetaCall::Renew).then(|| attachment.holding(false));
        self.leave_attachment(handle);
        self.ask_attach_with(handle, question, VecDeque::new(), former);
    }

    /// Ends the attachment, but not its operations: the volume's layer starts them once more in the next phase.
    pub(super) fn leave_attachment(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        volume.layer.repeat();
        self.reset_resolver(handle);
        self.touched.insert(handle);
        self.enter(handle, Phase::Idle);
    }

    /// The coordinator asks meta.
    pub(super) fn ask_for_coordinator(&mut self, handle: VolumeHandle, ask: MetaQuery) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Some(coordinator) = volume.coordinator() else {
            return;
        };
        let generation = coordinator.generation();
        let question = match ask {
            MetaQuery::Look => MetaCall::Refresh,
            MetaQuery::Amend(amendment) => MetaCall::Amend { generation, amendment },
            MetaQuery::Change(changes) => MetaCall::Configure { generation, changes },
        };
        let request = self.ask_meta(handle, question);
        let volume = self.volumes.get_mut(&handle).expect("it was there");
        volume.attachment().expect("it has a coordinator").asked = Some(request);
    }

    /// Meta has answered the coordinator, or could not be reached.
    fn told_coordinator(&mut self, handle: VolumeHandle, result: Result<MetaReply, MetaError>) {
        let now = self.now;
        let mut entries = Vec::new();
        let is_recovering = matches!(result, Err(MetaError::Recovering(_)));
        let told = match result {
            Ok(MetaReply::Refreshed {
                generation,
                groups,
                devices,
                lineage,
                ..
            }) => {
                self.take_lineage(handle, generation, &groups, *lineage);
                entries = devices;
                MetaTold::Looked { generation, groups }
            }
            Ok(MetaReply::Configured(outcomes)) => MetaTold::Changed(outcomes),
            Err(MetaError::Superseded(generation)) => MetaTold::Superseded(generation),
            // The question may have been sent twice. That the second was refused does not say what became of the first.
            Ok(_) | Err(_) => MetaTold::Unreachable,
        };
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Some(attachment) = volume.attachment() {
            if is_recovering {
                attachment.meta_recovers(now);
            }
            attachment.coordinator.handle(now, replication::Event::Meta(told));
        }
        self.take_addresses(entries);
        self.connect_due();
    }

    /// The coordinator needs connections to more devices than before.
    pub(super) fn more_devices(&mut self, handle: VolumeHandle) {
        let now = self.now;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Some(attachment) = volume.attachment() else {
            return;
        };
        let devices: Vec<DeviceId> = attachment.coordinator.devices().collect();
        let before = std::mem::replace(&mut attachment.devices, devices.clone());
        for id in devices.into_iter().filter(|id| !before.contains(id)) {
            let device = self.devices.entry(id).or_insert_with(|| Device::new(id, now));
            if device.is_up() {
                for event in device.greetings() {
                    attachment.coordinator.handle(now, event);
                }
            }
        }
        self.connect_due();
    }

    fn take_addresses(&mut self, entries: Vec<DeviceEntry>) {
        let now = self.now;
        for entry in entries {
            let Some(device) = self.devices.get_mut(&entry.device) else {
                continue;
            };
            if device.entry != entry {
                device.entry = entry;
                device.backoff.reset();
                device.retry_at = device.retry_at.min(now);
                if device.is_up() {
                    let (id, event) = (device.id, device.located());
                    self.tell_volumes(id, &event);
                }
            }
        }
    }

    /// Does what is due for a volume.
    pub(super) fn volume_timeout(&mut self, handle: VolumeHandle) {
        let now = self.now;
        let limits = self.config.limits;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if volume.closing.as_ref().is_some_and(|closing| closing.by <= now) {
            return self.closed(handle);
        }
        if volume.timeout(&limits).is_none_or(|at| at > now) {
            return;
        }
        self.touched.insert(handle);
        if volume.retry_at.take_if(|at| *at <= now).is_some() {
            // The next guest waits for the writes of the last one, and may be about to make room.
            let is_gone = |session: &_| self.gates.is_orphaned(volume.description.id, *session);
            let is_abandoned = |op| volume.closing.is_some() || volume.guest_writes.get(&op).is_some_and(is_gone);
            volume.layer.retry_parked(now, is_abandoned);
        }
        if volume.layer.throttled_until().is_some_and(|at| at <= now) {
            volume.layer.resume(now);
            self.waits.watch(now);
        }
        if volume.scan_at.take_if(|at| *at <= now).is_some() {
            volume.layer.age_scan();
        }
        match &mut volume.phase {
            Phase::Attached(attachment) => {
                attachment.coordinator.handle_timeout(now);
                if attachment.refresh_due(&limits).is_some_and(|at| at <= now) {
                    self.ask_refresh(handle);
                }
            }
            Phase::Probing(probing) => probing.probe.handle_timeout(now),
            Phase::Asking(asking) if asking.request.is_none() && asking.retry_at <= now => {
                let question = asking.question.clone();
                let request = self.ask_meta(handle, question);
                let volume = self.volumes.get_mut(&handle).expect("the caller has it");
                if let Phase::Asking(asking) = &mut volume.phase {
                    asking.request = Some(request);
                }
            }
            _ => {}
        }
    }

    fn ask_refresh(&mut self, handle: VolumeHandle) {
        let volume = &self.volumes[&handle];
        let Phase::Attached(attachment) = &volume.phase else {
            return;
        };
        let request = self.ask_meta(handle, attachment.refresh_question(volume.is_repair));
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Some(attachment) = volume.attachment() {
            attachment.refresh.request = Some(request);
            (attachment.refresh.is_wanted, attachment.refresh.asked_at) = (false, Some(self.now));
        }
    }

    /// The volume is to be closed in order.
    pub(super) fn close(&mut self, handle: VolumeHandle) {
        let Some(volume) = self.volumes.get_mut(&handle) else {
            return;
        };
        if volume.closing.is_none() {
            volume.closing = Some(Closing {
                by: self.now + self.config.limits.close_timeout,
                step: ClosingStep::FinishOperations,
            });
            if matches!(volume.phase, Phase::Attached(_)) {
                // Under a low limit the last operations would not end in time.
                volume.layer.limit(self.now, Default::default());
            }
            self.tell_gate(handle, Gate::detached);
            self.touched.insert(handle);
        }
    }

    /// Takes the next step of closing a volume, if it is to be closed and the step can be taken.
    ///
    /// Only an attached volume finishes its operations. Without an attachment they end with an error: whoever asked for
    /// them has gone, and may be at work elsewhere. An attachment granted now would take the volume from there, for the
    /// sake of an old write.
    pub(super) fn check_close(&mut self, handle: VolumeHandle) {
        let now = self.now;
        let Some(volume) = self.volumes.get_mut(&handle) else {
            return;
        };
        let Some(closing) = &mut volume.closing else {
            return;
        };
        match &mut volume.phase {
            Phase::Attached(_) if !volume.layer.is_idle() => {}
            Phase::Attached(attachment) => {
                if closing.step != ClosingStep::Release && attachment.awaits_equal_replicas() {
                    let until = match closing.step {
                        ClosingStep::EqualizeReplicas { until } => until,
                        _ => now + self.config.limits.equal_replicas_timeout,
                    };
                    closing.step = ClosingStep::EqualizeReplicas { until };
                    if now < until {
                        return;
                    }
                }
                closing.step = ClosingStep::Release;
                attachment.coordinator.handle(now, replication::Event::Release);
                while self.step(handle) {}
            }
            // Meta may grant it. Then the volume would count as held, and nobody would look after it for a while.
            Phase::Asking(asking) if asking.request.is_some() => {
                closing.by = closing.by.min(now + GRANT_TIMEOUT);
                asking.held.clear();
                volume.layer.close(&VolumeError::Shutdown);
                while self.step(handle) {}
            }
            Phase::Detaching { .. } => {}
            Phase::Idle | Phase::Probing(_) | Phase::Asking(_) | Phase::Fenced | Phase::Gone(_) => {
                self.closed(handle);
            }
        }
    }

    /// The members are released: tell meta.
    pub(super) fn released(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Some(attachment) = volume.attachment() else {
            return;
        };
        let generation = attachment.coordinator.generation();
        let told = attachment.coordinator.told();
        let replicas_equal =
            attachment.has_equal_replicas() || self.config.limits.replication.planted.is(Planted::SettledUnseen);
        let equal_at = replicas_equal.then(|| attachment.revision());
        self.detach(handle, generation, equal_at, told);
    }

    /// Tells meta that a grant is over. `equal_at` is the revision of the descriptor, if the copies are equal.
    fn detach(
        &mut self,
        handle: VolumeHandle,
        generation: Generation,
        equal_at: Option<Revision>,
        told: Option<TableRevision>,
    ) {
        let attachment = self.volumes.get_mut(&handle).and_then(|volume| volume.attachment());
        let question = MetaCall::Detach {
            next_write: attachment.and_then(|attachment| attachment.coordinator.next_cut()),
            generation,
            replicas_equal: equal_at.is_some(),
            revision: equal_at.unwrap_or_default(),
            told,
        };
        let request = self.ask_meta(handle, question);
        self.enter(handle, Phase::Detaching { request });
    }

    /// The volume is closed; whatever has no reply yet gets one.
    fn closed(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let former = std::mem::replace(&mut volume.phase, Phase::Idle);
        volume.layer.close(&VolumeError::Shutdown);
        self.drop_resolver(handle);
        while self.step(handle) {}
        self.leave(handle, former);
        let id = self.volumes.remove(&handle).expect("it was there").description.id;
        self.timers.cancel(handle);
        self.report_closed(id, handle);
    }
}
