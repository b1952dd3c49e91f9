//! The life cycle of a volume's attachment: requests to the metadata servers, phase transitions, and closing.

use std::collections::VecDeque;

use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{DeviceId, Generation, Revision, TableRevision};
use cairn_proto::planted::Planted;
use cairn_proto::replication::{self, Coordinator, MetaQuery, MetaQueryResult, OpToken, Operation, Renewal};
use cairn_proto::time::Time;
use cairn_proto::units::ByteSize;

use super::api::{
    Action, DeviceEntry, Grant, GroupConfig, HolderState, Lineage, MetaCall, MetaError, MetaReply, MetaRequest,
    MetaRequestId, MetaResponse, Notice, SizedDescriptor, VolumeHandle,
};
use super::backoff::Backoff;
use super::held_responses::HeldResponses;
use super::keys::Capabilities;
use super::limits::GRANT_TIMEOUT;
use super::phase::{Attachment, PendingAttach, Phase, Requester};
use super::recovery::RecoveryReport;
use super::space::Forecast;
use super::volume::{CloseState, ClosingStep};
use super::{ClientCore, Device};
use crate::fencing::Gate;
use crate::volume::api::{VolumeError, Waiver};

impl ClientCore {
    /// Changes the state of this client's access to a volume to `phase`, and closes the device connections that only
    /// the previous state used.
    pub(super) fn enter_phase(&mut self, handle: VolumeHandle, phase: Phase) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let former = std::mem::replace(&mut volume.phase, phase);
        self.leave_phase(handle, former);
    }

    /// Closes the device connections that a volume used only in its previous access state, `former`. The volume must
    /// already be in its new state.
    fn leave_phase(&mut self, handle: VolumeHandle, former: Phase) {
        match former {
            Phase::Attached(attachment) => {
                if let Some(volume) = self.volumes.get_mut(&handle) {
                    volume.written_configs.add(&attachment.coordinator);
                }
                self.leave_devices(handle, &attachment.devices);
                self.release_ruling(handle, false);
            }
            Phase::Probing(_) => self.close_probes(|volume, _| volume == handle),
            _ => {}
        }
    }

    pub(super) fn send_meta_request(&mut self, handle: VolumeHandle, call: MetaCall) -> MetaRequestId {
        let request = self.meta_request_id();
        let id = self.volumes[&handle].description.id;
        self.actions.push_back(Action::Meta(MetaRequest {
            request,
            volume: handle,
            id,
            call,
        }));
        request
    }

    /// Requests exclusive write access to the volume from the metadata servers. Every grant has a new generation number
    /// (rule 1). The operations in `held` wait for the grant.
    pub(super) fn request_attach(&mut self, handle: VolumeHandle, held: VecDeque<(OpToken, Operation)>) {
        let call = match self.volumes[&handle].is_repair {
            true => MetaCall::AttachForRepair,
            false => MetaCall::Attach,
        };
        self.request_attach_with(handle, call, held, None);
    }

    pub(super) fn request_attach_with(
        &mut self,
        handle: VolumeHandle,
        call: MetaCall,
        held: VecDeque<(OpToken, Operation)>,
        former: Option<Box<HolderState>>,
    ) {
        let request = Some(self.send_meta_request(handle, call.clone()));
        let attaching = PendingAttach {
            call,
            request,
            retry_at: self.now,
            backoff: Backoff::default(),
            former,
            held,
        };
        self.enter_phase(handle, Phase::Attaching(attaching));
    }

    pub(super) fn handle_meta_response(&mut self, response: MetaResponse) {
        let mut volumes = self.volumes.iter_mut();
        let requester =
            volumes.find_map(|(handle, volume)| Some((*handle, volume.phase.take_request(response.request)?)));
        let Some((handle, requester)) = requester else {
            return self.handle_sources_response(response);
        };
        self.touched.insert(handle);
        let result = self.filter_stale_reply(response.result);
        match requester {
            Requester::Attach => self.handle_attach_response(handle, result),
            Requester::Refresh => {
                let is_described = matches!(
                    result,
                    Ok(MetaReply::Refreshed {
                        descriptor: Some(_),
                        ..
                    })
                );
                self.handle_refresh_response(handle, result);
                self.release_ruling(handle, is_described);
            }
            Requester::Coordinator => self.reply_to_coordinator(handle, result),
            Requester::Probe => self.handle_probe_reply(handle, result),
            // The result doesn't matter: the members are already released, and the next grant does not depend on it.
            Requester::Detach => self.finish_close(handle),
        }
    }

    fn handle_attach_response(&mut self, handle: VolumeHandle, result: Result<MetaReply, MetaError>) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Phase::Attaching(attaching) = &mut volume.phase else {
            unreachable!("the answer is to a question for the attachment")
        };
        match result {
            Ok(MetaReply::Attached { grant, .. }) if volume.closing.is_some() => {
                self.detach(handle, grant.generation, None, None);
            }
            Ok(MetaReply::Attached {
                grant,
                descriptor: described,
                lineage,
                groups,
                devices,
            }) => {
                let held = std::mem::take(&mut attaching.held);
                self.handle_attached(handle, (grant, described, *lineage, groups, devices), held);
            }
            Err(MetaError::Refused(why) | MetaError::NotFound(why) | MetaError::KeyUnavailable(why)) => {
                self.handle_refusal(handle, why)
            }
            Err(MetaError::Superseded(seen)) => match (&attaching.call, attaching.former.clone()) {
                // Report the former attachment. This is refused too, unless a recovery had merely lost the record of
                // the holder (rule 66). Each further recovery loses it again.
                (MetaCall::Renew, Some(former)) => {
                    (attaching.call, attaching.retry_at) = (MetaCall::ReportHolder(former), self.now);
                }
                _ => self.notice(handle, Notice::Fenced { seen }),
            },
            Ok(MetaReply::HolderRecorded) => (attaching.call, attaching.retry_at) = (MetaCall::Renew, self.now),
            Err(MetaError::Unreachable(_) | MetaError::Recovering(_) | MetaError::UnknownKey(_)) | Ok(_) => {
                attaching.retry_at = attaching.backoff.next(self.now, &self.config.limits);
            }
        }
    }

    /// Fails the volume permanently, with `why` as the error message.
    pub(super) fn handle_refusal(&mut self, handle: VolumeHandle, why: String) {
        let error = VolumeError::Gone(why.clone());
        self.notify_gate(handle, |gate| gate.fail(&error));
        self.end_attachment(handle, Phase::Gone(why), &error);
    }

    /// Sets up replication for a volume to which this client has just been granted write access, and starts the
    /// operations in `held` that waited for the grant.
    pub(super) fn handle_attached(
        &mut self,
        handle: VolumeHandle,
        (grant, described, lineage, groups, entries): (
            Grant,
            SizedDescriptor,
            Lineage,
            Vec<GroupConfig>,
            Vec<DeviceEntry>,
        ),
        held: VecDeque<(OpToken, Operation)>,
    ) {
        let now = self.now;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Some(group) = volume.written_configs.missed_by(&groups)
            && !self.config.limits.replication.planted.is(Planted::MissedWritesIgnored)
        {
            let why = format!(
                "the metadata was recovered without the devices that have this host's latest writes to group {group}, \
                 so the volume has older data. Stop the guest, bring those devices online, and see `cairn meta recover \
                 status`"
            );
            return self.handle_refusal(handle, why);
        }
        // The metadata servers know of the size that this client has seen, so a smaller size now means a rollback.
        if lineage.views.extent_bytes >= volume.layer.size() {
            volume.layer.shrink(described.size.0);
        }
        // The target of a migration opened the volume long ago, and its guest may already know that the volume has
        // grown.
        volume.layer.grow(described.size.0);
        volume.layer.attached();
        volume.layer.join_window(&self.window, grant.capability.share);
        volume.space.on_full = lineage.on_full;
        volume.layer.limit(now, lineage.rates);
        let settings = volume.settings();
        let lineage = volume.feasible(lineage);
        let seen_commits = std::mem::take(&mut volume.seen_commits);
        let held_responses = HeldResponses::new(grant.generation, &groups);
        let mut coordinator = match Coordinator::new(settings, grant, groups, self.config.limits.replication) {
            Ok(coordinator) => coordinator.with_lineage(lineage),
            Err(why) => {
                let why = format!("the metadata servers returned an invalid configuration for the volume: {why}");
                return self.handle_refusal(handle, why);
            }
        };
        coordinator.inherit_commits(seen_commits);
        let known_commits = entries.iter().map(|entry| (entry.device, entry.known_commit));
        coordinator.handle(now, replication::Event::KnownCommits(known_commits.collect()));
        coordinator.handle(now, replication::Event::Descriptor(Box::new(described.descriptor)));
        let size = ByteSize(self.volumes[&handle].layer.size());
        let capabilities = Capabilities::new(grant.capability, described.size, size);
        let mut attachment = Box::new(Attachment::new(now, coordinator, capabilities, held_responses));
        for device in &attachment.devices {
            let device = self.devices.entry(*device).or_insert_with(|| Device::new(*device, now));
            // The volume needs this device, so skip the backoff.
            device.retry_at = device.retry_at.min(now);
            if device.is_up() {
                for event in device.connected_events() {
                    attachment.coordinator.handle(now, event);
                }
            }
        }
        self.enter_phase(handle, Phase::Attached(attachment));
        for (op, operation) in held {
            self.start(handle, op, operation);
        }
        self.notify_gate(handle, Gate::attached);
        self.want_capability(handle);
        let notice = Notice::Attached(grant.generation);
        self.actions.push_back(Action::Notice { volume: handle, notice });
        self.take_addresses(entries);
        self.connect_due();
    }

    fn handle_refresh_response(&mut self, handle: VolumeHandle, result: Result<MetaReply, MetaError>) {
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
                mut lineage,
            }) => {
                attachment.refresh.recovery_report = RecoveryReport::NotRequested;
                let requested_at = attachment.refresh.requested_at.unwrap_or(Time::ZERO);
                volume.layer.grow(size.0);
                if let Some(capability) = &capability {
                    volume.layer.join_window(&self.window, capability.share);
                }
                if volume.closing.is_none() {
                    volume.layer.limit(now, lineage.rates);
                }
                for response in attachment.held_responses.resolve() {
                    attachment.coordinator.handle(now, response);
                }
                let forecast = Forecast {
                    groups: std::mem::take(&mut lineage.room),
                    requested_at,
                    received_at: now,
                };
                volume.take_forecast(lineage.on_full, forecast);
                let described = descriptor.map(|descriptor| SizedDescriptor { descriptor, size });
                self.handle_refreshed_grant(handle, generation, capability, described, &groups);
                self.take_lineage(handle, generation, &groups, *lineage);
                // New groups may add devices. Register them first, because `take_addresses` ignores unknown devices.
                self.update_devices(handle);
                self.take_addresses(devices);
                self.connect_due();
                self.renew(handle);
            }
            Ok(MetaReply::HolderRecorded) => {
                let refresh = &mut attachment.refresh;
                (refresh.recovery_report, refresh.is_wanted, refresh.requested_at) =
                    (RecoveryReport::AckedAt(now), true, None);
            }
            Err(MetaError::Recovering(_)) => attachment.schedule_recovery_report(now),
            Err(MetaError::Superseded(seen)) => self.notice(handle, Notice::Fenced { seen }),
            // If no device has dropped its replica, the volume was not deleted: the metadata may have been restored
            // from an old backup, so keep serving the volume.
            Err(MetaError::NotFound(why)) if attachment.held_responses.is_holding() => self.handle_refusal(handle, why),
            Err(MetaError::Unreachable(_)) => attachment.refresh.is_wanted = true,
            other => {
                if attachment.refresh.recovery_report == RecoveryReport::Due {
                    // The report was refused. That must not stop the holder from fetching its group configurations.
                    attachment.refresh.recovery_report = RecoveryReport::AckedAt(now);
                }
                attachment.refresh.is_wanted |= attachment.held_responses.is_holding() || attachment.wants_renewal;
                if self.want_capability(handle)
                    && let Err(MetaError::NotFound(why)) = other
                {
                    self.handle_refusal(handle, why);
                }
            }
        }
    }

    /// Renews this client's write access to the volume under a new generation number, if the replication protocol has
    /// requested that. Called just after a successful metadata response.
    ///
    /// If the only reason is that write sequence numbers are running out, waits until all in-sync replicas are
    /// reachable and have identical content, so that the switch does not stall the guest. See DESIGN.md, "Write
    /// numbers".
    fn renew(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let call = match volume.is_repair {
            true => MetaCall::AttachForRepair,
            false => MetaCall::Renew,
        };
        let (is_closing, is_idle) = (volume.closing.is_some(), volume.layer.is_idle());
        let Some(attachment) = volume.attachment().filter(|attachment| attachment.wants_renewal) else {
            return;
        };
        let renewal = attachment.coordinator.renewal();
        // A closing volume needs no new generation, unless its operations are blocked without one. They would wait for
        // the whole close timeout. A renewal fails them at once instead, and its grant is released (`check_close`).
        if is_closing && (is_idle || renewal != Some(Renewal::Required)) {
            return;
        }
        let can_renew = match renewal {
            Some(Renewal::MembersReturned | Renewal::Required) => true,
            Some(Renewal::SeqRunningOut) => attachment.can_renew_at_once(),
            None => {
                attachment.wants_renewal = false;
                return;
            }
        };
        if !can_renew {
            attachment.refresh.is_wanted = true;
            return;
        }
        let former = (call == MetaCall::Renew).then(|| attachment.holder_state(false));
        self.keep_watching(handle);
        self.leave_attachment(handle);
        self.request_attach_with(handle, call, VecDeque::new(), former);
    }

    /// Stops using this client's write access to the volume, without failing the unfinished operations. They are
    /// resubmitted once access is granted again, or as reads that need no write access.
    pub(super) fn leave_attachment(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Some(coordinator) = volume.coordinator() {
            volume.seen_commits = coordinator.seen_commits();
        }
        volume.layer.repeat();
        self.reset_resolver(handle);
        self.touched.insert(handle);
        self.enter_phase(handle, Phase::Idle);
    }

    /// Forwards a request of the volume's replication state machine to the metadata servers.
    pub(super) fn forward_meta_query(&mut self, handle: VolumeHandle, query: MetaQuery) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Some(coordinator) = volume.coordinator() else {
            return;
        };
        let generation = coordinator.generation();
        let call = match query {
            MetaQuery::GetConfigs => MetaCall::Refresh,
            MetaQuery::Amend(amendment) => MetaCall::Amend { generation, amendment },
            MetaQuery::Change(changes) => MetaCall::Configure { generation, changes },
        };
        let request = self.send_meta_request(handle, call);
        let volume = self.volumes.get_mut(&handle).expect("it was there");
        volume.attachment().expect("it has a coordinator").meta_request = Some(request);
    }

    /// Passes the metadata servers' response, or their failure to respond, to the volume's replication state machine.
    fn reply_to_coordinator(&mut self, handle: VolumeHandle, result: Result<MetaReply, MetaError>) {
        let now = self.now;
        let mut entries = Vec::new();
        let is_recovering = matches!(result, Err(MetaError::Recovering(_)));
        let reply = match result {
            Ok(MetaReply::Refreshed {
                generation,
                groups,
                devices,
                lineage,
                ..
            }) => {
                self.take_lineage(handle, generation, &groups, *lineage);
                entries = devices;
                MetaQueryResult::Configs { generation, groups }
            }
            Ok(MetaReply::Configured(outcomes)) => MetaQueryResult::Changed(outcomes),
            Err(MetaError::Superseded(generation)) => MetaQueryResult::Superseded(generation),
            // The request may have been sent twice, and a refusal of the second says nothing about the outcome of the
            // first.
            Ok(_) | Err(_) => MetaQueryResult::Unreachable,
        };
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Some(attachment) = volume.attachment() {
            if is_recovering {
                attachment.schedule_recovery_report(now);
            }
            let stored_commits = entries.iter().map(|entry| (entry.device, entry.stored_commit));
            let stored_commits = replication::Event::StoredCommits(stored_commits.collect());
            attachment.coordinator.handle(now, stored_commits);
            attachment.coordinator.handle(now, replication::Event::Meta(reply));
        }
        self.take_addresses(entries);
        self.connect_due();
    }

    /// Updates the list of devices that an attached volume uses from its current replica sets, and connects to the new
    /// devices.
    pub(super) fn update_devices(&mut self, handle: VolumeHandle) {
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
                for event in device.connected_events() {
                    attachment.coordinator.handle(now, event);
                }
            }
        }
        self.connect_due();
    }

    fn take_addresses(&mut self, entries: Vec<DeviceEntry>) {
        let now = self.now;
        for mut entry in entries {
            let Some(device) = self.devices.get_mut(&entry.device) else {
                continue;
            };
            // The commits change with each write, and say nothing about how to reach the device.
            (entry.known_commit, entry.stored_commit) = Default::default();
            if device.entry != entry {
                device.entry = entry;
                device.backoff.reset();
                device.retry_at = device.retry_at.min(now);
                if device.is_up() {
                    let id = device.id;
                    let event = device.location_event();
                    self.notify_volumes(id, &event);
                }
            }
        }
    }

    /// Runs the expired timers of a volume.
    pub(super) fn volume_timeout(&mut self, handle: VolumeHandle) {
        let now = self.now;
        let limits = self.config.limits;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if volume.closing.as_ref().is_some_and(|closing| closing.deadline <= now) {
            return self.finish_close(handle);
        }
        if volume.timeout(&limits).is_none_or(|at| at > now) {
            return;
        }
        self.touched.insert(handle);
        if volume.retry_at.take_if(|at| *at <= now).is_some() {
            self.retry_parked(handle);
        }
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if volume.layer.throttled_until().is_some_and(|at| at <= now) {
            volume.layer.resume(now);
            self.waits.watch(now);
        }
        if volume.aging_at.take_if(|at| *at <= now).is_some() {
            volume.layer.age_buffers();
        }
        match &mut volume.phase {
            Phase::Attached(attachment) => {
                let connections = |device| Some(self.devices.get(&device)?.read_times);
                attachment.coordinator.handle_timeout(now, &connections);
                if attachment.refresh_due(&limits).is_some_and(|at| at <= now) {
                    self.request_refresh(handle);
                }
            }
            Phase::Probing(probing) => probing.probe.handle_timeout(now),
            Phase::Attaching(attaching) if attaching.request.is_none() && attaching.retry_at <= now => {
                let call = attaching.call.clone();
                let request = self.send_meta_request(handle, call);
                let volume = self.volumes.get_mut(&handle).expect("the caller has it");
                if let Phase::Attaching(attaching) = &mut volume.phase {
                    attaching.request = Some(request);
                }
            }
            _ => {}
        }
    }

    fn request_refresh(&mut self, handle: VolumeHandle) {
        let volume = &self.volumes[&handle];
        let Phase::Attached(attachment) = &volume.phase else {
            return;
        };
        let request = self.send_meta_request(handle, attachment.next_refresh_call(volume.is_repair));
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Some(attachment) = volume.attachment() {
            attachment.refresh.request = Some(request);
            attachment.refresh.requested_at = Some(self.now);
            attachment.refresh.is_wanted = false;
            attachment.refresh.is_urgent = false;
        }
    }

    /// Starts a graceful close of the volume.
    pub(super) fn close(&mut self, handle: VolumeHandle) {
        let Some(volume) = self.volumes.get_mut(&handle) else {
            return;
        };
        if volume.closing.is_none() {
            volume.closing = Some(CloseState {
                deadline: self.now + self.config.limits.close_timeout,
                step: ClosingStep::FinishOperations,
            });
            if matches!(volume.phase, Phase::Attached(_)) {
                coverage::hit_if(volume.layer.throttled_until().is_some(), Mark::LimitsWaived);
                // Lift the rate limits and the window, or the remaining operations might not finish in time.
                volume.layer.limit(self.now, Default::default());
                volume.layer.waive_limits(self.now, Waiver::Free);
            }
            volume.layer.withdraw_parked(|_| true);
            let id = volume.description.id;
            self.report_errors(Some(id));
            self.notify_gate(handle, Gate::detached);
            self.touched.insert(handle);
        }
    }

    /// Advances the closing of a volume by one step, if it is being closed and the step is possible.
    ///
    /// Pending operations are finished only if this client already has write access; otherwise they fail. The VM that
    /// submitted them has disconnected and may now be running on another host, and acquiring access would take the
    /// volume from it for the sake of a stale write.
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
            // The attachment may still be granted. Wait and release it, or the volume would count as held and go
            // unrepaired for a while.
            Phase::Attaching(attaching) if attaching.request.is_some() => {
                closing.deadline = closing.deadline.min(now + GRANT_TIMEOUT);
                attaching.held.clear();
                self.abort_operations(handle);
            }
            Phase::Detaching { .. } => {}
            Phase::Idle | Phase::Probing(_) | Phase::Attaching(_) | Phase::Fenced | Phase::Gone(_) => {
                self.finish_close(handle);
            }
        }
    }

    /// Notifies the metadata servers that this client has given up write access to the volume, once it has released the
    /// volume on its devices.
    pub(super) fn handle_released(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let Some(attachment) = volume.attachment() else {
            return;
        };
        let generation = attachment.coordinator.generation();
        let reply = attachment.coordinator.applied_revision();
        let replicas_equal =
            attachment.has_equal_replicas() || self.config.limits.replication.planted.is(Planted::SettledUnseen);
        let equal_at = replicas_equal.then(|| attachment.revision());
        self.detach(handle, generation, equal_at, reply);
    }

    /// Notifies the metadata servers that this client has given up the write access granted under `generation`.
    /// `equal_at` is `None` if the replicas may differ and so need a repair; otherwise it is the revision of the
    /// volume's settings that they all store. `reply` is the revision of the snapshot table that all replicas have
    /// applied, if any.
    fn detach(
        &mut self,
        handle: VolumeHandle,
        generation: Generation,
        equal_at: Option<Revision>,
        reply: Option<TableRevision>,
    ) {
        let attachment = self.volumes.get_mut(&handle).and_then(|volume| volume.attachment());
        let call = MetaCall::Detach {
            next_write: attachment.and_then(|attachment| attachment.coordinator.next_cut()),
            generation,
            replicas_equal: equal_at.is_some(),
            revision: equal_at.unwrap_or_default(),
            table_revision: reply,
        };
        let request = self.send_meta_request(handle, call);
        self.enter_phase(handle, Phase::Detaching { request });
    }

    /// Fails all operations of a volume that is being closed. A clone's resolver has its own record of them, and would
    /// start them when the origins arrive, so it is dropped too.
    fn abort_operations(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        volume.layer.close(&VolumeError::Shutdown);
        self.drop_resolver(handle);
        while self.step(handle) {}
    }

    /// Finishes closing a volume: fails all remaining operations and removes its state.
    fn finish_close(&mut self, handle: VolumeHandle) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let former = std::mem::replace(&mut volume.phase, Phase::Idle);
        self.abort_operations(handle);
        self.leave_phase(handle, former);
        let id = self.volumes.remove(&handle).expect("it was there").description.id;
        self.timers.cancel(handle);
        self.report_closed(id, handle);
    }
}
