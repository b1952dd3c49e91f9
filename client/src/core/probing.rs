//! Integrates probes (reads without an attachment) into the client core: decides whether a volume is probed or
//! attached, and manages the probes' connections.

use std::collections::VecDeque;

use cairn_proto::frame::Class;
use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::message::{Envelope, Hello, Message, Purpose};
use cairn_proto::planted::Planted;
use cairn_proto::replication::{OpToken, Operation};

use super::ClientCore;
use super::api::{Action, ConnId, DeviceEntry, MetaCall, MetaError, MetaReply, VolumeHandle};
use super::phase::{Phase, ProbeState};
use super::probe::{Probe, ProbeAction};

impl ClientCore {
    /// Decides whether a newly accepted operation makes this client request write access to the volume. Reads marked
    /// `is_probe` are served without taking that access from another client. The first other operation requests it, and
    /// any such reads still pending then continue as ordinary reads.
    pub(super) fn choose_phase(&mut self, handle: VolumeHandle, is_probe: bool) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        volume.only_probes &= is_probe;
        match (&volume.phase, is_probe) {
            _ if volume.description.kind.snapshot().is_some() => {}
            (Phase::Idle, true) => {
                let probe = Probe::new(volume.settings());
                volume.phase = Phase::Probing(Box::new(ProbeState {
                    probe,
                    meta_request: None,
                }));
            }
            (Phase::Probing(_), false) => self.attach_instead(handle),
            // The key arrives with the grant, and the volume layer starts no write without it. A clone likewise waits
            // for its origins.
            (Phase::Idle, false) if volume.layer.lacks_key() || volume.resolver.is_some() => {
                self.request_attach(handle, VecDeque::new())
            }
            _ => {}
        }
    }

    fn attach_instead(&mut self, handle: VolumeHandle) {
        let held = self.stop_probing(handle);
        self.request_attach(handle, held);
    }

    /// Stops reading the volume without write access, and returns the pending reads so that they can be resubmitted
    /// once this client has attached the volume.
    fn stop_probing(&mut self, handle: VolumeHandle) -> VecDeque<(OpToken, Operation)> {
        let probe = self.probe(handle).expect("the caller checked the phase");
        let held = probe.take_operations().collect();
        self.enter_phase(handle, Phase::Idle);
        held
    }

    /// Goes back to reading the volume without write access, after another client has taken that access over. Used if
    /// this client had attached the volume only to serve reads.
    pub(super) fn probe_again(&mut self, handle: VolumeHandle) {
        self.leave_attachment(handle);
        self.choose_phase(handle, true);
    }

    /// Closes the connections used for reading volumes without write access, if their volume and device match the
    /// predicate `which`.
    pub(super) fn close_probes(&mut self, which: impl Fn(VolumeHandle, DeviceId) -> bool) {
        self.probes.retain(|conn, (volume, device)| {
            let is_over = which(*volume, *device);
            if is_over {
                self.actions.push_back(Action::Disconnect { conn: *conn });
            }
            !is_over
        });
    }

    pub(super) fn apply_probe_action(&mut self, handle: VolumeHandle, action: ProbeAction) {
        match action {
            ProbeAction::QueryHolder => self.send_probe_query(handle, MetaCall::Probe),
            ProbeAction::Attach => self.send_probe_query(handle, MetaCall::AttachFree),
            ProbeAction::Connect(DeviceEntry {
                device,
                addresses,
                keys,
                ..
            }) => {
                let own_key = self.probe(handle).and_then(|probe| Some(probe.capability()?.key));
                let conn = ConnId(self.next_conn);
                self.next_conn += 1;
                self.probes.insert(conn, (handle, device));
                self.actions.push_back(Action::Connect {
                    conn,
                    device,
                    purpose: Purpose::Repair,
                    addresses,
                    keys,
                    own_key,
                    is_bulk: false,
                });
            }
            ProbeAction::Disconnect(device) => self.close_probes(|volume, of| (volume, of) == (handle, device)),
            ProbeAction::Send(device, id, message) => {
                let conns = self.probes.iter().filter(|(_, of)| **of == (handle, device));
                let to = conns.map(|(conn, _)| *conn).collect();
                // Use the repair class, so that devices serve the holder's guest first.
                let envelope = Envelope {
                    class: Class::Repair,
                    ..Envelope::new(Correlation(id), message)
                };
                self.actions.push_back(Action::Send { to, envelope });
            }
            ProbeAction::Done(op, result) => self.complete_op(handle, op, result),
        }
    }

    fn send_probe_query(&mut self, handle: VolumeHandle, call: MetaCall) {
        let request = self.send_meta_request(handle, call);
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if let Phase::Probing(probing) = &mut volume.phase {
            probing.meta_request = Some(request);
        }
    }

    /// Handles the result of a metadata request that was made in order to read the volume without taking write access
    /// from another client.
    pub(super) fn handle_probe_reply(&mut self, handle: VolumeHandle, mut result: Result<MetaReply, MetaError>) {
        let now = self.now;
        if let Ok(MetaReply::Probed(Some(held))) = &mut result
            && self.config.limits.replication.planted.is(Planted::ProbeKeepsQuorum)
        {
            held.quorums = self.volumes[&handle].description.quorums;
        }
        let Some(probe) = self.probe(handle) else { return };
        match result {
            Ok(MetaReply::Probed(held)) => probe.handle_holder(now, held),
            Ok(MetaReply::Attached {
                grant,
                descriptor: described,
                lineage,
                groups,
                devices,
            }) => {
                let held = self.stop_probing(handle);
                self.handle_attached(handle, (grant, described, *lineage, groups, devices), held);
            }
            // The attach request will be refused too, which fails all operations with the reason.
            Err(MetaError::NotFound(_) | MetaError::Refused(_)) => self.attach_instead(handle),
            Err(MetaError::KeyUnavailable(why)) => self.handle_refusal(handle, why),
            // The probe retries later.
            Ok(_)
            | Err(
                MetaError::Unreachable(_)
                | MetaError::Recovering(_)
                | MetaError::UnknownKey(_)
                | MetaError::Superseded(_),
            ) => probe.handle_query_failure(),
        }
    }

    fn probe(&mut self, handle: VolumeHandle) -> Option<&mut Probe> {
        match &mut self.volumes.get_mut(&handle)?.phase {
            Phase::Probing(probing) => Some(&mut probing.probe),
            _ => None,
        }
    }

    /// Sends the `Hello` handshake on a new connection for reading a volume that another client has attached for
    /// writing. The message carries a read-only access token, as it does when one device reads from another for a
    /// repair.
    pub(super) fn send_probe_hello(&mut self, conn: ConnId) {
        let Some((handle, device)) = self.probes.get(&conn).copied() else {
            return;
        };
        let hello = Hello {
            purpose: Purpose::Repair,
            capability: self.probe(handle).and_then(|probe| probe.capability()).map(Box::new),
            ..self.hello(device)
        };
        self.actions.push_back(Action::Send {
            to: [conn].into(),
            envelope: Envelope::new(Correlation(0), Message::Hello(hello)),
        });
    }

    pub(super) fn handle_probe_frame(&mut self, conn: ConnId, mut envelope: Envelope) {
        let Some((handle, device)) = self.probes.get(&conn).copied() else {
            return;
        };
        let now = self.now;
        let ours = self.hello(device);
        if let Message::ReadAnswer(response) = &mut envelope.message {
            response.is_in_doubt &= !self.config.limits.replication.planted.is(Planted::ProbeIgnoresDoubt);
        }
        let Some(probe) = self.probe(handle) else { return };
        match envelope.message {
            Message::Hello(theirs) => {
                let is_it = theirs.cluster == ours.cluster && theirs.device == device;
                if is_it && ours.common_version(&theirs).is_some() {
                    probe.connected(now, device);
                }
            }
            message => probe.handle_response(now, device, envelope.correlation.0, message),
        }
        self.touched.insert(handle);
    }

    pub(super) fn probe_conn_ended(&mut self, conn: ConnId) {
        let Some((handle, device)) = self.probes.remove(&conn) else {
            return;
        };
        if let Some(probe) = self.probe(handle) {
            probe.disconnected(device);
            self.touched.insert(handle);
        }
    }
}
