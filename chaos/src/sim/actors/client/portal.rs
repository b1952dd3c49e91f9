//! Lets a simulated client serve remote hosts, as the driver and the NVMe frontend of an export do.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{InitiatorGrant, TargetUpdate};
use cairn_client::core::api::{Action, Event, VolumeDescription, VolumeHandle};
use cairn_client::fencing::api::{GuestAction, GuestEvent, PathEvent, SessionId};
use cairn_proto::ids::{ClusterIncarnation, GuestName};
use cairn_proto::time::Time;

use super::{ClientActor, Ctx, Output};
use crate::initiators::{ExportEvent, ExportMessage, HostMessage, INTRUDER, Portal};
use crate::sim::msg::{Answer, Request};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Frontend {
    portal: Portal,
    /// The handle under which the volume is open, or was last open.
    handle: VolumeHandle,
    is_closing: bool,
    /// The incarnation of the metadata with which the export has registered. A recovery may lose the registration.
    registered_with: Option<ClusterIncarnation>,
    /// The requests in flight that ask the leader whether a remote host may connect, by call. Each has the connection
    /// (path) and the index of the host.
    admissions: BTreeMap<u64, (SessionId, usize)>,
    /// The connections (paths) that the leader has admitted, and that wait until the volume has closed and can be
    /// reopened.
    admitted: BTreeMap<SessionId, (Option<InitiatorGrant>, Box<VolumeDescription>)>,
    /// The call in flight that registers this export or reports its connected hosts: the call's number, its start in
    /// the simulator's time, and the names of those hosts.
    report: Option<(u64, Time, Vec<GuestName>)>,
    report_at: Time,
}

impl Frontend {
    pub(super) fn new(portal: Portal, now: Time) -> Frontend {
        Frontend {
            portal,
            handle: VolumeHandle(0),
            is_closing: false,
            registered_with: None,
            admissions: BTreeMap::new(),
            admitted: BTreeMap::new(),
            report: None,
            report_at: now,
        }
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        self.report.is_none().then_some(self.report_at)
    }

    pub(super) fn has_call(&self, call: u64) -> bool {
        self.admissions.contains_key(&call) || self.report.as_ref().is_some_and(|(own, ..)| *own == call)
    }
}

fn send(ctx: &mut Ctx<'_>, path: SessionId, message: ExportMessage) {
    ctx.out.push(Output::Export(ExportEvent::Sent(path, message)));
}

impl ClientActor {
    fn frontend(&mut self) -> &mut Frontend {
        self.frontend.as_mut().expect("the client serves remote hosts")
    }

    pub(super) fn handle_host_message(&mut self, ctx: &mut Ctx<'_>, path: SessionId, message: HostMessage) {
        let frontend = self.frontend();
        let id = frontend.portal.volume;
        match message {
            HostMessage::Connect(host) => {
                let request = Request::AdmitInitiator(frontend.portal.admission(host));
                let call = self.call(ctx, request);
                self.frontend().admissions.insert(call, (path, host));
            }
            HostMessage::Disconnect => self.close_path(ctx, path),
            _ if !frontend.portal.is_open(path) => {}
            HostMessage::Command(op, io) => {
                let event = Event::Request {
                    volume: frontend.handle,
                    session: path,
                    op,
                    request: io.operation(id),
                    is_probe: false,
                };
                self.core.handle(ctx.now, event);
            }
            HostMessage::Response(challenge) => {
                frontend.portal.note_response(path);
                self.tell_gate(ctx, id, GuestEvent::Path(PathEvent::Responded(path, challenge)))
            }
        }
    }

    fn open_paths(&mut self, ctx: &mut Ctx<'_>) {
        let Some(frontend) = self.frontend.as_mut().filter(|it| !it.is_closing) else {
            return;
        };
        for (path, (grant, description)) in std::mem::take(&mut frontend.admitted) {
            let VolumeDescription { id, turn, .. } = *description;
            if frontend.portal.is_unused() {
                frontend.handle.0 += 1;
                self.core.handle(
                    ctx.now,
                    Event::OpenVolume {
                        volume: frontend.handle,
                        description: *description,
                    },
                );
            }
            let arrival = frontend.portal.open(path, grant.as_ref(), turn);
            send(ctx, path, ExportMessage::Connected(arrival.guest.name));
            self.core
                .handle(ctx.now, Event::Guest(id, Box::new(GuestEvent::Arrived(path, arrival))));
            self.core.handle(ctx.now, Event::HidesNoSpace(id, path));
            frontend.report_at = ctx.now;
        }
    }

    fn close_path(&mut self, ctx: &mut Ctx<'_>, path: SessionId) {
        let Some(frontend) = &mut self.frontend else { return };
        frontend.admissions.retain(|_, (other, _)| *other != path);
        frontend.admitted.remove(&path);
        send(ctx, path, ExportMessage::Closed);
        let Some(event) = frontend.portal.close(path) else {
            return;
        };
        frontend.report_at = ctx.now;
        self.core
            .handle(ctx.now, Event::Guest(frontend.portal.volume, Box::new(event)));
        if frontend.portal.is_unused() {
            frontend.is_closing = true;
            self.wanted.remove(&frontend.handle);
            self.core.handle(
                ctx.now,
                Event::CloseVolume {
                    volume: frontend.handle,
                },
            );
        }
    }

    pub(super) fn report_initiators(&mut self, ctx: &mut Ctx<'_>) {
        let Some(frontend) = self
            .frontend
            .as_mut()
            .filter(|it| it.timeout().is_some_and(|at| at <= ctx.now))
        else {
            return;
        };
        frontend.report_at = ctx.now + REPORT_INTERVAL;
        let names = frontend.portal.names();
        let request = match frontend.registered_with == Some(ctx.following.incarnation()) {
            true => Request::Initiators(frontend.portal.report()),
            false => Request::Command(frontend.portal.registration().into()),
        };
        let call = self.call(ctx, request);
        self.frontend().report = Some((call, ctx.world, names));
    }

    pub(super) fn frontend_call_ended(&mut self, ctx: &mut Ctx<'_>, call: u64, response: Option<Answer>) {
        let frontend = self.frontend();
        if let Some((path, host)) = frontend.admissions.remove(&call) {
            match response {
                Some(Answer::Admission(grant, description)) if grant.is_some() || host == INTRUDER => {
                    frontend.admitted.insert(path, (grant, description));
                }
                _ => send(ctx, path, ExportMessage::Closed),
            }
            return self.open_paths(ctx);
        }
        let (_, sent_at, names) = frontend.report.take().expect("the call is the frontend's");
        match response {
            Some(Answer::Initiators(response)) => {
                ctx.out.push(Output::Export(ExportEvent::Reported(sent_at, names)));
                response
                    .volumes
                    .iter()
                    .for_each(|update| self.apply_update(ctx, update));
            }
            Some(Answer::Done { .. }) => {
                frontend.registered_with = Some(ctx.following.sender);
                frontend.report_at = ctx.now;
            }
            Some(Answer::Refused(refusal)) if refusal.code == Code::Recovering => {}
            Some(other) => ctx
                .out
                .push(Output::Violation(format!("the report of {} ends as {other:?}", ctx.me))),
            None => {}
        }
    }

    fn apply_update(&mut self, ctx: &mut Ctx<'_>, update: &TargetUpdate) {
        let id = self.frontend().portal.volume;
        for event in self.frontend().portal.events_of(update) {
            ctx.note(format_args!("learns {event:?}"));
            self.tell_gate(ctx, id, GuestEvent::Path(event));
        }
        for path in self.frontend().portal.unlisted(update) {
            self.close_path(ctx, path);
        }
    }

    /// Handles the part of a client core's `action` that concerns remote hosts. Returns the action if `act` must handle
    /// it too.
    pub(super) fn act_as_frontend(&mut self, ctx: &mut Ctx<'_>, action: Action) -> Option<Action> {
        let Some(frontend) = &mut self.frontend else {
            return Some(action);
        };
        match action {
            // Other handles belong to the readers of snapshots.
            Action::Reply { volume, op, result } if volume == frontend.handle => {
                ctx.out.push(Output::Export(ExportEvent::Completed(
                    op,
                    result.into(),
                    self.generation(volume),
                )));
                return None;
            }
            Action::Closed { volume } if volume == frontend.handle => {
                frontend.is_closing = false;
                self.open_paths(ctx);
            }
            Action::Guest(_, ref action) => match **action {
                GuestAction::Claim(ref claim, _) => ctx
                    .out
                    .push(Output::Export(ExportEvent::Claimed(claim.run, claim.number))),
                GuestAction::Close(path) => self.close_path(ctx, path),
                GuestAction::Path(path, notice) => {
                    frontend.portal.notify(path, notice);
                    send(ctx, path, ExportMessage::Notice(notice));
                }
                _ => {}
            },
            _ => {}
        }
        Some(action)
    }
}
