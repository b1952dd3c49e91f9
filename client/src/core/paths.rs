//! Watches the network paths to the devices of attached volumes, and reports the failing ones to the metadata servers
//! (rule NP1).
//!
//! No timer is needed: status reports wake the core every 2 s, and so do attempts to reach a device that is down.

use std::collections::BTreeSet;

use cairn_api::internal::{PathFailure, PathFault, ReportPathsRequest};
use cairn_api::limits::PATH_FAILURES_MAX;
use cairn_proto::ids::DeviceId;
use cairn_proto::message::{Envelope, Message, Padding};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::{Action, ConnId, VolumeHandle};
use super::device::{Device, Link};
use super::phase::Phase;
use crate::paths::history::PathHistory;
use crate::paths::limits::{ECHO_INTERVAL, REPORT_INTERVAL_MIN};

/// The schedule of the client's reports about its paths.
#[derive(Default)]
pub(super) struct PathReporter {
    next_at: Time,
    /// Whether the last report had a failure, so that an empty one must follow.
    has_reported: bool,
    /// The devices whose paths were failing when a volume renewed its attachment, and have not worked since.
    watched: BTreeSet<(VolumeHandle, DeviceId)>,
}

impl PathReporter {
    /// Whether the client keeps connecting to `device` even if no attachment uses it.
    pub(super) fn is_watching(&self, device: DeviceId) -> bool {
        self.watched.iter().any(|(_, watched)| *watched == device)
    }
}

/// The state of the network path to one device.
#[derive(Default)]
pub(super) struct DevicePath {
    pub(super) history: PathHistory,
    /// Time of the next large message; `None` if the device does not support it.
    echo_at: Option<Time>,
    /// The cause of the current attempt's failure, if the driver or the handshake has shown one.
    pub(super) cause: Option<PathFault>,
}

impl Device {
    /// Records the loss of the connection, or the failure of an attempt. Call it before the link is reset.
    pub(super) fn record_path_failure(&mut self, now: Time, is_timeout: bool) {
        let fault = match self.link {
            // The hellos have passed, and the large message that follows an outage has not.
            Link::Up { .. } if is_timeout && self.path.history.is_down() => PathFault::LargePackets,
            Link::Up { .. } => PathFault::NoResponse,
            Link::Connecting { .. } | Link::Down => PathFault::NoConnection,
        };
        let fault = self.path.cause.take().unwrap_or(fault);
        self.path.history.record_failure(now, fault);
    }
}

impl ClientCore {
    /// Starts watching a connection whose hellos were just exchanged. After an outage its first request is a large
    /// one, and only the response to that ends the outage.
    pub(super) fn watch_path(&mut self, id: DeviceId, may_echo: bool) {
        let path = &mut self.devices.get_mut(&id).expect("the caller has it").path;
        path.cause = None;
        path.echo_at = may_echo.then_some(self.now + ECHO_INTERVAL);
        if may_echo && path.history.is_down() {
            self.send_echo(id);
        } else {
            path.history.record_success(self.now);
        }
    }

    fn send_echo(&mut self, id: DeviceId) {
        let envelope = Envelope::new(self.correlation(), Message::Echo(Padding::LARGE));
        let device = self.devices.get_mut(&id).expect("the caller has it");
        device.path.echo_at = Some(self.now + ECHO_INTERVAL);
        if let Some(conn) = device.admit(self.now, None, &envelope) {
            let to = [conn].into();
            self.actions.push_back(Action::Send { to, envelope });
        }
    }

    /// Records a fault that the driver has observed on the socket of `conn`.
    pub(super) fn handle_path_fault(&mut self, conn: ConnId, fault: PathFault) {
        let Some(device) = self.conns.get(&conn).and_then(|id| self.devices.get_mut(id)) else {
            return;
        };
        match fault {
            PathFault::PacketLoss => device.path.history.record_packet_loss(self.now),
            _ => device.path.cause = device.path.cause.max(Some(fault)),
        }
    }

    /// Keeps watching the failing paths of the volume `handle`, whose attachment is about to be renewed. The next one
    /// does not know the former members, and the leader would choose them as spares once they are not reported any more
    /// (rule NP4).
    pub(super) fn keep_watching(&mut self, handle: VolumeHandle) {
        if let Phase::Attached(attachment) = &self.volumes[&handle].phase {
            let failing = attachment
                .devices
                .iter()
                .filter(|id| self.devices[*id].path.history.is_down());
            self.paths.watched.extend(failing.map(|id| (handle, *id)));
        }
    }

    /// Stops watching the paths that work again, or whose volume has given up its attachment.
    fn prune_watched(&mut self) {
        for (handle, id) in self.paths.watched.clone() {
            let (is_held, is_used) = match self.volumes.get(&handle).map(|volume| &volume.phase) {
                Some(Phase::Attached(attachment)) => (true, attachment.devices.contains(&id)),
                Some(Phase::Attaching(_)) => (true, false),
                _ => (false, false),
            };
            if is_held && !is_used && self.devices[&id].path.history.is_down() {
                continue;
            }
            self.paths.watched.remove(&(handle, id));
            if !is_used {
                self.leave_devices(handle, &[id]);
            }
        }
    }

    /// Sends the large messages and the report that are due.
    pub(super) fn paths_due(&mut self) {
        self.prune_watched();
        let now = self.now;
        if now < self.paths.next_at {
            return;
        }
        self.paths.next_at = now + REPORT_INTERVAL_MIN;
        let is_due = |device: &&Device| device.is_up() && device.path.echo_at.is_some_and(|at| at <= now);
        if !self.config.limits.replication.planted.is(Planted::IdlePathUnwatched) {
            for id in Vec::from_iter(self.devices.values().filter(is_due).map(|device| device.id)) {
                self.send_echo(id);
            }
        }
        let mut failures = Vec::new();
        let mut reached = BTreeSet::new();
        for device in self.devices.values() {
            match self.failure_of(device) {
                Some(failure) => failures.push(failure),
                None => reached.extend(device.entry.addresses.first().filter(|_| device.is_up())),
            }
        }
        failures.truncate(PATH_FAILURES_MAX);
        let nodes_reached = reached.len() as u32;
        let had_failures = std::mem::replace(&mut self.paths.has_reported, !failures.is_empty());
        if had_failures || !failures.is_empty() {
            self.actions.push_back(Action::Paths(Box::new(ReportPathsRequest {
                client_ids: vec![self.config.client.0.to_vec()],
                failures,
                nodes_reached,
                ..ReportPathsRequest::default()
            })));
        }
    }

    fn failure_of(&self, device: &Device) -> Option<PathFailure> {
        let failure = device.path.history.failure(self.now, device.entry.addresses.first()?)?;
        let is_member = || {
            self.volumes.values().any(|volume| match &volume.phase {
                Phase::Attached(attachment) => attachment.coordinator.is_configured(device.id),
                _ => false,
            })
        };
        // The keys of a former member are not looked up again, so they are outdated after a rotation.
        if failure.fault() == PathFault::WrongPeer && !is_member() {
            return None;
        }
        Some(PathFailure {
            device: Some(device.id.into()),
            ..failure
        })
    }
}
