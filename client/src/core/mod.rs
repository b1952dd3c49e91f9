//! The client's core: volumes, their attachments and the connections to devices, without I/O.
//!
//! Reading order: [`api`] (the seam to the driver), this file (where events go), `attachment` (what is asked of meta),
//! `link` (connections), `probe` and `probing` (reads beside another holder), `pace` (of copies), `volume` and `device`
//! (state), `keys` (capabilities and rotation), `recovery` (lost metadata), `fencing` (which guest is served),
//! `tasks` (snapshots of a held volume), `waits` (guests that wait for long), `trips` (where time goes).
//! `snapshot` reads snapshots and the origins of clones.

pub mod api;
mod attachment;
mod backoff;
mod device;
mod doubt;
mod fencing;
mod keys;
pub mod limits;
mod link;
pub mod pace;
mod phase;
mod probe;
mod probing;
mod recovery;
mod report;
mod snapshot;
mod tasks;
mod trips;
mod volume;
mod waits;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter;

use cairn_proto::collections::Todo;
use cairn_proto::frame::Class;
use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::message::Message;
use cairn_proto::replication::{self, OpToken, Operation};
use cairn_proto::time::Time;
use cairn_proto::timers::Timers;

use self::api::{Action, ConnId, CoreConfig, Event, MetaRequestId, Notice, VolumeHandle, VolumeStatus};
use self::device::{Device, Link, envelope};
use self::pace::Pacing;
use self::phase::Phase;
pub use self::trips::Trips;
use self::volume::{Closing, ClosingStep, Volume};
use crate::fencing::Gate;
use crate::volume::Output;
use crate::volume::api::{AheadBytes, OpId, VolumeError, VolumeOp};
use crate::volume::limits::SPACE_RETRY_INTERVAL;

/// The state machine of a client process: every volume that it serves, over one guest session per device.
pub struct ClientCore {
    config: CoreConfig,
    now: Time,
    volumes: BTreeMap<VolumeHandle, Volume>,
    devices: BTreeMap<DeviceId, Device>,
    conns: BTreeMap<ConnId, DeviceId>,
    /// Connections of probes: each reads one volume from one device.
    probes: BTreeMap<ConnId, (VolumeHandle, DeviceId)>,
    snapshots: snapshot::Snapshots,
    next_conn: u64,
    next_meta_request: u64,
    next_correlation: u64,
    /// Volumes that may have something to do.
    touched: Todo<VolumeHandle>,
    /// When each volume has something to do.
    timers: Timers<VolumeHandle>,
    actions: VecDeque<Action>,
    pacing: Pacing,
    gates: fencing::Gates,
    rotation: keys::Rotation,
    waits: waits::Waits,
    digests: report::Digests,
    /// See [`ClientCore::take_written_back_blocks`].
    written_back_blocks: u64,
    /// The highest incarnation of the cluster that the client has heard of.
    card: Option<IncarnationCard>,
}

impl ClientCore {
    /// A client without volumes.
    pub fn new(config: CoreConfig) -> ClientCore {
        ClientCore {
            pacing: Pacing::new(config.limits.pace),
            gates: fencing::Gates::default(),
            rotation: keys::Rotation::default(),
            waits: waits::Waits::default(),
            digests: report::Digests::default(),
            written_back_blocks: 0,
            card: None,
            snapshots: snapshot::Snapshots::new(&config.limits),
            config,
            now: Time::ZERO,
            volumes: BTreeMap::new(),
            devices: BTreeMap::new(),
            conns: BTreeMap::new(),
            probes: BTreeMap::new(),
            next_conn: 1,
            next_meta_request: 1,
            next_correlation: 1,
            touched: Todo::default(),
            timers: Timers::default(),
            actions: VecDeque::new(),
        }
    }

    /// Takes an event.
    pub fn handle(&mut self, now: Time, event: Event) {
        self.advance(now);
        // I/O changes only the timers of volumes that it touches. Other events are rare, so after them all timers are
        // set.
        let is_io = matches!(
            event,
            Event::Frame { .. } | Event::Submit { .. } | Event::Probe { .. } | Event::Request { .. }
        );
        match event {
            Event::Connected { conn } => self.greet(conn),
            Event::Disconnected { conn, refused } => self.conn_ended(conn, refused),
            Event::Frame { conn, envelope } => self.frame(conn, envelope),
            Event::OpenVolume { volume, description } => {
                let opened = Volume::new(volume, description, &self.config.limits);
                let before = self.volumes.insert(volume, opened);
                assert!(before.is_none(), "{volume:?} is open already");
            }
            Event::RepairVolume { volume, description } => self.repair_volume(volume, description),
            Event::Advice(advice) => self.advised(&advice),
            Event::Digest(sum) => self.digests.answered(sum),
            Event::Task(task) => self.take_task(&task),
            Event::CloseVolume { volume } => self.close(volume),
            Event::Grown { volume, size } => {
                if let Some(volume) = self.volumes.get_mut(&volume) {
                    volume.layer.grow(size.0);
                }
                self.want_capability(volume);
            }
            Event::Incarnation(card) => self.hear_of(card),
            Event::Rotated(key) => self.rotated(key),
            Event::RootRetires(root) => self.root_retires(root),
            Event::Revoked(why) => self.revoked(&why),
            Event::Unlocked { volume: handle, key } => {
                if let Some(volume) = self.volumes.get_mut(&handle) {
                    volume.layer.unlock(key);
                    self.touched.insert(handle);
                }
            }
            Event::Plugged(volume, session, arrival) => self.plugged(volume, session, *arrival),
            Event::Guest(id, event) => self.guest_event(id, *event),
            Event::Request {
                volume,
                session,
                op,
                request,
                is_probe,
            } => self.request(session, (volume, op, request), is_probe),
            Event::Submit { volume, op, request } => self.submit(volume, op, request, false),
            Event::Probe { volume, op, request } => self.submit(volume, op, request, true),
            Event::Meta(answer) => self.meta_answered(answer),
        }
        self.run_touched();
        if !is_io {
            self.set_all_timers();
        }
    }

    /// Does what was to be done by now.
    pub fn handle_timeout(&mut self, now: Time) {
        self.advance(now);
        let devices: Vec<DeviceId> = self.devices.keys().copied().collect();
        for device in devices {
            self.device_timeout(device);
        }
        self.rotate_due();
        // A lost device may have given volumes something to do at once.
        self.set_all_timers();
        let due: BTreeSet<VolumeHandle> = iter::from_fn(|| self.timers.pop_due(now)).collect();
        for volume in due {
            self.volume_timeout(volume);
        }
        self.snapshots.handle_timeout();
        self.gates_due();
        self.report_due();
        self.waits_due();
        self.pace_due();
        self.run_touched();
        self.set_all_timers();
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) wants to be called.
    pub fn poll_timeout(&self) -> Option<Time> {
        let limits = &self.config.limits;
        let volumes = self.timers.next_at();
        debug_assert_eq!(
            volumes,
            self.volumes.values().filter_map(|volume| volume.timeout(limits)).min(),
            "a volume's time has changed and nobody has said so"
        );
        let devices = self.devices.values().filter_map(|device| match device.link {
            Link::Down => Some(device.retry_at),
            Link::Connecting { until, .. } => Some(until),
            Link::Up { .. } => device.silence_timeout(limits),
        });
        devices
            .chain(volumes)
            .chain(self.gates.timers.next_at())
            .chain(self.snapshots.timeout())
            .chain(self.pacing.tick_at)
            .chain(self.rotation.tick_at)
            .chain(self.waits.timeout(!self.volumes.is_empty()))
            .min()
    }

    /// A volume as metrics and logs see it.
    pub fn status(&self, volume: VolumeHandle) -> Option<VolumeStatus> {
        self.volumes.get(&volume).map(Volume::status)
    }

    /// Whether an export should submit more. If it submits more without asking, that is served too, but takes memory.
    pub fn has_room(&self, volume: VolumeHandle) -> bool {
        self.volumes.get(&volume).is_none_or(|volume| volume.layer.has_room())
    }

    /// The size of an open volume in bytes, as far as the client has heard of its growth.
    pub fn size(&self, volume: VolumeHandle) -> Option<u64> {
        self.volumes.get(&volume).map(|volume| volume.layer.size())
    }

    /// Whether the volume's attachment has ended for good: it was taken over, or refused. It can be opened anew, under
    /// another handle.
    pub fn is_over(&self, volume: VolumeHandle) -> bool {
        let phase = self.volumes.get(&volume).map(|volume| &volume.phase);
        matches!(phase, Some(Phase::Fenced | Phase::Gone(_)))
    }

    /// For each device: whether it is connected, how many requests are unanswered, and how many wait for room.
    pub fn device_load(&self) -> impl Iterator<Item = (DeviceId, bool, usize, usize)> {
        self.devices.values().map(|device| {
            let (in_flight, queued) = device.load();
            (device.id, device.is_up(), in_flight, queued)
        })
    }

    /// How much the open volumes have read ahead and used since the last call.
    pub fn take_ahead_bytes(&mut self) -> AheadBytes {
        let each = self.volumes.values_mut().map(|volume| volume.layer.take_ahead_bytes());
        each.fold(AheadBytes::default(), |sum, more| AheadBytes {
            read: sum.read + more.read,
            used: sum.used + more.used,
        })
    }

    /// How many operations the limits of the open volumes have delayed since the last call.
    pub fn take_throttled(&mut self) -> u64 {
        self.volumes
            .values_mut()
            .map(|volume| volume.layer.take_throttled())
            .sum()
    }

    /// Blocks that early reads have written back (rule 70) since the last call, as far as reports have counted them.
    pub fn take_written_back_blocks(&mut self) -> u64 {
        std::mem::take(&mut self.written_back_blocks)
    }

    fn advance(&mut self, now: Time) {
        assert!(now >= self.now, "time went back from {:?} to {now:?}", self.now);
        self.now = now;
        self.snapshots.advance(now);
    }

    fn submit(&mut self, handle: VolumeHandle, op: OpId, request: VolumeOp, is_probe: bool) {
        let result = match self.volumes.get_mut(&handle) {
            Some(volume) if volume.description.kind.snapshot().is_some() && request.writes() => {
                Err(VolumeError::Invalid("a snapshot can only be read: clone it"))
            }
            Some(volume) if volume.closing.is_none() => {
                let before = volume.layer.operations();
                volume.layer.set_time(self.now);
                volume.layer.submit(op, request);
                // A flush or a refused operation has ended already. It does not show whether the client wants the
                // volume.
                if volume.layer.operations() > before {
                    self.choose_phase(handle, is_probe);
                    self.waits.watch(self.now);
                }
                self.touched.insert(handle);
                return;
            }
            Some(_) | None => Err(VolumeError::Shutdown),
        };
        self.actions.push_back(Action::Reply {
            volume: handle,
            op,
            result,
        });
    }

    /// Passes actions between the parts of each touched volume, until none has any left.
    fn run_touched(&mut self) {
        self.run_volumes();
        while self.step_snapshots() {
            self.run_volumes();
        }
    }

    fn run_volumes(&mut self) {
        self.run_gates();
        while let Some(handle) = self.touched.pop_first() {
            while self.step(handle) {
                self.run_gates();
            }
            self.check_settled(handle);
            self.check_close(handle);
            self.set_timer(handle);
            self.run_gates();
        }
    }

    fn set_timer(&mut self, handle: VolumeHandle) {
        let limits = &self.config.limits;
        let at = self.volumes.get_mut(&handle).and_then(|volume| {
            if volume.layer.has_parked() {
                volume.retry_at.get_or_insert(self.now + SPACE_RETRY_INTERVAL);
            }
            if volume.layer.is_scanning() {
                volume.scan_at.get_or_insert(self.now + limits.volume.ahead.timeout);
            }
            volume.timeout(limits)
        });
        self.timers.update(handle, at);
    }

    fn set_all_timers(&mut self) {
        for (handle, volume) in &self.volumes {
            self.timers.update(*handle, volume.timeout(&self.config.limits));
        }
    }

    /// Passes one action on. False if there was none.
    fn step(&mut self, handle: VolumeHandle) -> bool {
        let Some(volume) = self.volumes.get_mut(&handle) else {
            return false;
        };
        if let Some(step) = volume.resolver.as_mut().and_then(|resolver| resolver.poll(self.now)) {
            self.do_for_resolver(handle, step);
            return true;
        }
        if let Some(output) = volume.layer.poll() {
            match output {
                Output::Start(token, operation) if volume.resolver.is_some() => self.resolve(handle, token, operation),
                Output::Start(token, operation) => self.start(handle, token, operation),
                Output::Reply(op, result) => {
                    if let Some(session) = volume.guest_writes.remove(&op) {
                        self.gates.written(volume.description.id, session);
                    } else if !volume.guest_probes.is_empty()
                        && let Some(request) = volume.guest_probes.remove(&op)
                        && matches!(result, Err(VolumeError::Fenced))
                    {
                        self.submit(handle, op, request, true);
                        return true;
                    }
                    self.actions.push_back(Action::Reply {
                        volume: handle,
                        op,
                        result,
                    });
                }
            }
            return true;
        }
        if let Phase::Probing(probing) = &mut volume.phase {
            let action = probing.probe.poll_action();
            let is_one = action.is_some();
            action.into_iter().for_each(|action| self.do_for_probe(handle, action));
            return is_one;
        }
        let Some(action) = volume.coordinator().and_then(|coordinator| coordinator.poll_action()) else {
            return false;
        };
        match action {
            replication::Action::Send {
                to,
                request,
                class,
                mut message,
            } => {
                // A seal goes to one device, whose connection may still have an older key.
                if let Message::Seal(seal) = &mut message
                    && let Some(device) = self.devices.get(&to[0])
                    && let Some(fitting) = volume.attachment().and_then(|it| it.capabilities.of(device.key))
                {
                    *seal.capability = fitting;
                }
                // Guests come before repairs.
                let class = if volume.is_repair { Class::Repair } else { class };
                let correlation = self.correlation();
                let envelope = envelope(correlation, class, message);
                self.send(&to, (handle, request), envelope);
            }
            replication::Action::Done { op, result } => {
                volume.trips.ended(self.now);
                volume.layer.set_time(self.now);
                self.done(handle, op, result);
            }
            replication::Action::Notice(notice) => self.notice(handle, notice),
            replication::Action::Released => self.released(handle),
            replication::Action::Meta(ask) => self.ask_for_coordinator(handle, ask),
            replication::Action::Answer(answer) => self.actions.push_back(Action::Answer(answer)),
            replication::Action::ReadOrigin { read, range } => self.read_origin(handle, read, range),
            replication::Action::Devices => self.more_devices(handle),
            replication::Action::Copying => self.copying(handle),
            // The answer to the refresh starts the renewal.
            replication::Action::Renew => {
                if let Some(attachment) = volume.attachment() {
                    (attachment.wants_renewal, attachment.refresh.is_wanted) = (true, true);
                }
            }
        }
        true
    }

    fn start(&mut self, handle: VolumeHandle, op: OpToken, operation: Operation) {
        let now = self.now;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        if volume.layer.refuses(op) {
            return self.done(handle, op, Err(replication::OpError::NoSpace));
        }
        match &mut volume.phase {
            Phase::Idle => self.ask_attach(handle, [(op, operation)].into()),
            Phase::Probing(probing) => probing.probe.submit(now, op, operation),
            Phase::Asking(asking) => asking.held.push_back((op, operation)),
            Phase::Attached(attachment) => attachment.submit(now, op, operation),
            Phase::Detaching { .. } | Phase::Fenced | Phase::Gone(_) => {
                unreachable!("the layer of a volume that has ended starts no operation")
            }
        }
    }

    fn notice(&mut self, handle: VolumeHandle, notice: Notice) {
        let fenced = matches!(notice, Notice::Fenced { .. });
        if let Notice::Phase {
            phase: replication::GroupPhase::Serving,
            ..
        } = notice
        {
            self.report_soon(handle);
        }
        self.actions.push_back(Action::Notice { volume: handle, notice });
        if fenced && self.attach_again_for_device(handle) {
            return;
        }
        let has_guests = fenced && self.tell_gate(handle, Gate::detached);
        let volume = &self.volumes[&handle];
        if fenced && volume.only_probes && !volume.is_repair {
            self.probe_again(handle);
        } else if has_guests {
            self.start_over(handle);
        } else if fenced {
            self.end_attachment(handle, Phase::Fenced, &VolumeError::Fenced);
        }
    }

    /// The attachment is over, and everything submitted ends with this error.
    fn end_attachment(&mut self, handle: VolumeHandle, phase: Phase, error: &VolumeError) {
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        volume.layer.close(error);
        if volume.is_repair {
            // Another client holds the volume now, and repairs it.
            volume.closing.get_or_insert(Closing {
                by: self.now,
                step: ClosingStep::FinishOperations,
            });
        }
        self.touched.insert(handle);
        match phase {
            Phase::Idle => self.reset_resolver(handle),
            _ => self.drop_resolver(handle),
        }
        self.enter(handle, phase);
    }

    fn correlation(&mut self) -> Correlation {
        self.next_correlation += 1;
        Correlation(self.next_correlation)
    }

    fn meta_request_id(&mut self) -> MetaRequestId {
        self.next_meta_request += 1;
        MetaRequestId(self.next_meta_request)
    }
}

#[cfg(test)]
mod tests;
