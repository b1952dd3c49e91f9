//! The leader's soft state: what it knows from heartbeats and reports about nodes, devices, clients and metadata
//! servers. It is not in the Raft log. A new leader starts with almost none, and gives every process time to report
//! before it considers any dead.
//!
//! `Leader` owns:
//! - the healing `Observations` (liveness, holders' reports, repair tasks), and each device's latest heartbeat and
//!   inventory progress;
//! - the snapshot scheduler, retention and backup state, and the streams and callers that wait for them;
//! - the reports of exports, guests and snapshot readers, and the load statistics;
//! - the progress of key and root rotations, health problems, and evidence that the replicated state is an old copy.
//!
//! Only the driver thread accesses it, and request handlers reach it through `Context`. The driver and the handlers use
//! it in this order:
//! 1. `reset` whenever the leader changes.
//! 2. `handle_heartbeat` and the `record_*` methods, as heartbeats and reports arrive. Some return what to request from
//!    the node next.
//! 3. Queries such as `unresponsive` and `is_alive`, whose results become arguments of commands or parts of responses.
//! 4. `due_reports` and the `due` methods of its parts, periodically, for the facts that must be committed to the log.
//!
//! Example, a device fails:
//! 1. Its node's heartbeat has `failed` set. `mark_if_urgent` marks the device as urgent, and `record_device` stores
//!    the report.
//! 2. From then on `unresponsive` includes the device, so new volumes avoid it.
//! 3. The driver's housekeeping calls `due_reports` and proposes `ReportDevices`.
//! 4. Once that is applied, healing sees the failed device in the replicated state and replaces its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::{DeviceMemory, DeviceScrub, WriteCache};
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::time::Time;

use super::disks::Disks;
use super::guests::GuestReports;
use super::key_use::KeyUse;
use super::readers::Readers;
use super::stale_state::Evidence;
use super::waits::Waits;
use crate::api::backups::monitor::BackupMonitor;
use crate::api::internal::tasks::Listeners;
use crate::heal::Observations;
use crate::heal::cursor::Cursor;
use crate::limits::{
    EAGER_DEVICES_MAX, LISTED_AHEAD_MS, LISTED_PER_SECOND_MAX, MEMBER_SILENCE_MS, NODE_HEARTBEAT_MS,
    RELEASE_INTERVAL_MS, REPORT_INTERVAL_MS, REPORTS_MAX,
};
use crate::retention::Retention;
use crate::snapshot_jobs::SnapshotJobs;
use crate::state::Refusal;
use crate::state::command::DeviceReport;
use crate::state::devices::is_address;
use crate::state::model::{DeviceState, State};
use crate::state::upgrade::Program;
use crate::state::watchlist::SweepCursor;

/// A device's latest heartbeat data, and the leader's progress in reading its inventory (its list of replicas).
#[derive(Clone, Debug)]
struct DeviceStatus {
    report: DeviceReport,
    write_cache: WriteCache,
    /// The name of the I/O engine; empty until it is reported.
    io_engine: String,
    scrub: Option<DeviceScrub>,
    memory: Option<DeviceMemory>,
    /// The digest and change counters as of the leader's last complete read of the device's list of replicas, and the
    /// time of that read. Compared with the current values to decide when to read the list again.
    inventory: Option<(InventoryStamp, Time)>,
    /// Progress of the paged read of the device's list of replicas: the number of the next expected page, and the
    /// digest and change counters as of the first page.
    pages: (u32, InventoryStamp),
    written: Time,
}

/// Change indicators for a device's inventory (its list of replicas). If any has changed, the leader should read the
/// inventory again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct InventoryStamp {
    /// Digest of the list of replicas on the device.
    pub(crate) digest: u64,
    /// Counter that increases when a deletion or a membership change has probably left this device with a replica that
    /// it can drop.
    pub(crate) deletions: u64,
    /// Counter that increases when replicas anywhere in the cluster may have become unneeded.
    pub(crate) releases: u64,
}

impl InventoryStamp {
    /// Returns the current values of the counters that tell the leader when to reread the list of replicas on `device`;
    /// `digest` is the device's hash of that list. In a small cluster every deletion counts for every device. In a
    /// large one, only a device that was removed from a group is reread promptly.
    pub(crate) fn at(device: &DeviceId, digest: u64, state: &State, view: &Observations) -> InventoryStamp {
        let is_small = state.devices().len() <= EAGER_DEVICES_MAX;
        InventoryStamp {
            digest,
            deletions: if is_small {
                state.deletions()
            } else {
                view.removal_count(device)
            },
            releases: state.releases() + state.deletions(),
        }
    }
}

/// Rate limiter for the leader's requests that devices list their replicas and space usage. Without it a new leader
/// would receive all devices' lists at once, and be too busy to send Raft heartbeats in time.
#[derive(Debug, Default)]
pub(crate) struct ListingLimiter {
    busy_until: Time,
}

impl ListingLimiter {
    pub(crate) fn has_capacity(&self, now: Time) -> bool {
        self.busy_until.saturating_since(now) <= Duration::from_millis(LISTED_AHEAD_MS)
    }

    pub(crate) fn charge(&mut self, replicas: usize, now: Time) {
        self.busy_until = self.busy_until.max(now) + Duration::from_secs(replicas as u64) / LISTED_PER_SECOND_MAX;
    }
}

/// Information from the latest Raft message of another metadata server.
#[derive(Clone, Debug)]
pub(crate) struct SeenMember {
    pub(crate) address: String,
    pub(crate) directory: u64,
    pub(crate) last_seen: Time,
    /// The server's wall clock at the time `last_seen`, as Unix time in milliseconds.
    pub(crate) unix_ms: u64,
    pub(crate) program: Program,
}

#[derive(Debug, Default)]
pub(crate) struct Leader {
    pub(crate) evidence: Evidence,
    /// Liveness information and reports on which healing bases its decisions.
    pub(crate) heal: Observations,
    pub(crate) snapshot_jobs: SnapshotJobs,
    pub(crate) listeners: Listeners,
    pub(crate) readers: Readers,
    /// Time of each export's last report, by export name.
    pub(crate) exports: BTreeMap<String, Time>,
    pub(crate) diagnostics: crate::api::internal::processes::DiagnosticsRequests,
    pub(crate) guests: GuestReports,
    pub(crate) disks: Disks,

    pub(crate) retention: Retention,
    pub(crate) backups: BackupMonitor,
    pub(crate) hosts: crate::api::internal::hosts::HostApprovals,
    pub(crate) load: crate::load::Load,
    pub(crate) keys: KeyUse,
    pub(crate) root_steps: super::root_steps::RootSteps,
    pub(crate) waits: Waits,
    pub(crate) problems: crate::api::problems::ProblemTracker,
    pub(crate) listings: ListingLimiter,
    /// Cached list of unavailable devices for volume creation, with the time at which it was computed.
    cached_unresponsive: Option<(Time, Vec<DeviceId>)>,
    devices: BTreeMap<DeviceId, DeviceStatus>,
    /// Devices that report having failed or recovered, while the replicated state still says otherwise.
    urgent: BTreeSet<DeviceId>,
    reports: SweepCursor<DeviceId>,
    /// Devices for which an operator has requested a scrub that has not started yet. The value is the number of the
    /// device's latest scrub pass at the time of the request; a higher number shows that the requested scrub has
    /// started.
    requested_scrubs: BTreeMap<DeviceId, u64>,
    pub(crate) members: BTreeMap<u64, SeenMember>,
    /// Host name, version and feature level of this server process.
    pub(crate) program: Program,
    /// Registration times of the nodes that have registered recently.
    pub(crate) registered: BTreeMap<NodeId, Time>,
    /// Address at which other processes reach this server.
    own_address: String,
}

impl Leader {
    pub(crate) fn new(own_address: String) -> Leader {
        Leader {
            own_address,
            ..Leader::default()
        }
    }

    /// Returns the addresses of all metadata servers. The address that a live member advertises takes precedence over
    /// the replicated state.
    ///
    /// *Why:* 1. All servers get new addresses. 2. The new leader responds to a node before it has corrected the
    /// state. 3. The node writes the old addresses back into its credential file, and commands on its host reach no
    /// server.
    pub(crate) fn addresses(&self, state: &State, own_id: u64, now: Time) -> Vec<String> {
        let said = |id: u64| match id == own_id {
            true => Some(&self.own_address),
            false => self
                .members
                .get(&id)
                .filter(|_| self.is_member_alive(id, now))
                .map(|seen| &seen.address),
        };
        let members = state.members().iter();
        members
            .map(|(id, member)| {
                said(*id)
                    .filter(|said| is_address(said))
                    .unwrap_or(&member.address)
                    .clone()
            })
            .collect()
    }

    /// Clears the leader's soft state. Called when this server becomes the leader or stops being the leader.
    pub(crate) fn reset(&mut self, now: Time) {
        // Freeing the reports of a million volumes is slow, so do it on another thread. If that fails to start, they
        // are freed here.
        let old = (
            std::mem::take(&mut self.heal),
            std::mem::take(&mut self.load),
            std::mem::take(&mut self.backups),
        );
        drop(std::thread::Builder::new().spawn(move || drop(old)));
        self.heal.reset(now);
        self.keys = KeyUse::default();
        self.root_steps = Default::default();
        self.waits = Waits::default();
        self.problems.reset();
        self.devices.clear();
        self.evidence = Evidence::default();
        self.disks = Disks::default();

        self.retention = Retention::new(now);
        self.backups = BackupMonitor::new(now);
        self.requested_scrubs.clear();
        self.exports.clear();
        self.listeners.callers.clear();
    }

    pub(crate) fn handle_heartbeat(&mut self, node: NodeId, now: Time) {
        self.heal.handle_heartbeat(node, now);
    }

    /// Records that a node has reported that it serves `device`.
    pub(crate) fn record_served(&mut self, device: DeviceId, now: Time) {
        self.heal.record_device(device, now);
    }

    /// Whether `device` appears to be served by a node, judging by recent heartbeats.
    pub(crate) fn is_served(&self, device: &DeviceId, now: Time) -> bool {
        self.heal.is_served(device, now)
    }

    /// Whether `node` appears to be alive, judging by recent heartbeats.
    pub(crate) fn is_alive(&self, node: NodeId, now: Time) -> bool {
        self.heal.is_alive(node, now)
    }

    /// Returns the milliseconds since the last heartbeat of `node`, or `None` if this leader has received none.
    pub(crate) fn last_seen_ms_ago(&self, node: NodeId, now: Time) -> Option<u64> {
        self.heal.last_seen_ms_ago(node, now)
    }

    pub(crate) fn is_member_alive(&self, id: u64, now: Time) -> bool {
        let last_seen = self.members.get(&id).map(|seen| seen.last_seen);
        last_seen.is_some_and(|last_seen| now.saturating_since(last_seen) < Duration::from_millis(MEMBER_SILENCE_MS))
    }

    /// Whether this server has been the leader long enough to have received a message from every running metadata
    /// server.
    pub(crate) fn knows_members(&self, now: Time) -> bool {
        now.saturating_since(self.heal.leader_since) >= Duration::from_millis(MEMBER_SILENCE_MS)
    }

    /// Records a device's heartbeat `report`. Returns whether the leader should ask for the device's list of replicas,
    /// which it decides by comparing `now_is` (the list's digest and the change counters) with their values at the last
    /// read.
    pub(crate) fn record_device(&mut self, report: DeviceReport, now_is: InventoryStamp, now: Time) -> bool {
        let count = self.devices.len();
        let device = self.devices.entry(report.id).or_insert_with(|| DeviceStatus {
            report: report.clone(),
            write_cache: WriteCache::Unspecified,
            io_engine: String::new(),
            scrub: None,
            memory: None,
            inventory: None,
            pages: (0, now_is),
            written: Time::ZERO,
        });
        device.report = report;
        let Some((was, at)) = device.inventory else {
            return true;
        };
        // Unneeded replicas only take up space, so there is no hurry. Without a sign that a device has any, a large
        // cluster queries about one device per second.
        let is_old = now.saturating_since(at)
            >= match count <= EAGER_DEVICES_MAX || was.releases == u64::MAX {
                true => Duration::from_millis(RELEASE_INTERVAL_MS),
                false => Duration::from_secs(count as u64),
            };
        (was.digest, was.deletions) != (now_is.digest, now_is.deletions) || (was != now_is && is_old)
    }

    /// Records the write cache mode that a known device reports.
    pub(crate) fn record_write_cache(&mut self, device: &DeviceId, write_cache: WriteCache) {
        if let Some(device) = self.devices.get_mut(device) {
            device.write_cache = write_cache;
        }
    }

    /// Records the I/O engine that a known device reports.
    pub(crate) fn set_io_engine(&mut self, device: &DeviceId, io_engine: String) {
        if let Some(device) = self.devices.get_mut(device) {
            device.io_engine = io_engine;
        }
    }

    /// The name of a device's I/O engine, if it has reported one to this leader.
    pub(crate) fn io_engine(&self, device: &DeviceId) -> Option<&str> {
        Some(self.devices.get(device)?.io_engine.as_str()).filter(|name| !name.is_empty())
    }

    /// Records the memory usage that a known device reports.
    pub(crate) fn record_memory(&mut self, device: &DeviceId, memory: Option<DeviceMemory>) {
        if let Some(device) = self.devices.get_mut(device) {
            device.memory = memory;
        }
    }

    /// Returns the memory usage that `device` last reported.
    pub(crate) fn memory(&self, device: &DeviceId) -> Option<DeviceMemory> {
        self.devices.get(device)?.memory
    }

    /// Records an operator's request to scrub `device`.
    pub(crate) fn request_scrub(&mut self, device: DeviceId) {
        let pass = self.scrub(&device).map_or(0, |scrub| scrub.pass);
        self.requested_scrubs.insert(device, pass);
    }

    /// Records the scrub status that a known device reports. Returns whether the device should be told to start a
    /// scrub.
    pub(crate) fn record_scrub(&mut self, device: &DeviceId, scrub: Option<DeviceScrub>) -> bool {
        if let Some(known) = self.devices.get_mut(device) {
            known.scrub = scrub;
        }
        let Some(pass) = self.requested_scrubs.get(device) else {
            return false;
        };
        let has_begun = scrub.is_some_and(|scrub| scrub.under_way || scrub.pass > *pass);
        if has_begun {
            self.requested_scrubs.remove(device);
        }
        !has_begun
    }

    /// Returns the scrub status that `device` last reported.
    pub(crate) fn scrub(&self, device: &DeviceId) -> Option<DeviceScrub> {
        self.devices.get(device)?.scrub
    }

    /// Returns the write cache mode that `device` last reported.
    pub(crate) fn write_cache(&self, device: &DeviceId) -> WriteCache {
        self.devices
            .get(device)
            .map_or(WriteCache::Unspecified, |device| device.write_cache)
    }

    /// Records the receipt of one page of a device's inventory (its list of replicas). Pages that arrive out of order
    /// do not count towards a complete read of the inventory.
    pub(crate) fn record_inventory(
        &mut self,
        device: DeviceId,
        page: u32,
        last: bool,
        now_is: InventoryStamp,
        now: Time,
    ) {
        let Some(device) = self.devices.get_mut(&device) else {
            return;
        };
        if page == 0 {
            device.pages = (0, now_is);
        }
        if device.pages.0 != page {
            return;
        }
        device.pages.0 += 1;
        if last {
            let digest = now_is.digest;
            device.inventory = Some((
                InventoryStamp {
                    digest,
                    ..device.pages.1
                },
                now,
            ));
        }
    }

    /// Schedules a later reread of the list of replicas on `device`. Called when the device has a replica that its
    /// group no longer lists but that it may not drop yet, so that the leader checks that replica again.
    pub(crate) fn schedule_inventory(&mut self, device: &DeviceId) {
        if let Some(device) = self.devices.get_mut(device) {
            // The real counter never reaches this value, so it always appears to have changed.
            device.pages.1.releases = u64::MAX;
            if let Some((looked, _)) = &mut device.inventory {
                looked.releases = u64::MAX;
            }
        }
    }

    /// Returns the latest heartbeat report of `device`.
    pub(crate) fn report(&self, device: &DeviceId) -> Option<&DeviceReport> {
        self.devices.get(device).map(|device| &device.report)
    }

    /// Like `unresponsive`, returns the devices that should get no new replicas, but only once this leader knows whether each
    /// device is up. A new leader initially assumes that all are.
    ///
    /// # Errors
    /// This leader does not know the status of every device yet.
    pub(crate) fn known_unresponsive(&self, state: &State, now: Time) -> Result<Vec<DeviceId>, Refusal> {
        let mut unheard = self
            .heal
            .device_liveness(state, now)
            .filter(|(_, device, is_live)| !is_live && device.state == DeviceState::Active);
        unheard.try_for_each(|(id, ..)| self.check_known(id, now))?;
        Ok(self.unresponsive(state, now))
    }

    /// Like [`known_unresponsive`](Self::known_unresponsive), but a large cluster caches the result for a second across volume
    /// creations. A device that fails within that second is no different from one that fails just after the creation.
    pub(crate) fn recently_unresponsive(&mut self, state: &State, now: Time) -> Result<Vec<DeviceId>, Refusal> {
        if let Some((at, unresponsive)) = &self.cached_unresponsive
            && state.devices().len() > EAGER_DEVICES_MAX
            && now.saturating_since(*at) < Duration::from_millis(NODE_HEARTBEAT_MS.into())
        {
            return Ok(unresponsive.clone());
        }
        Ok(self
            .cached_unresponsive
            .insert((now, self.known_unresponsive(state, now)?))
            .1
            .clone())
    }

    /// Fails with `Busy` while this leader is too new to know whether `device` is up.
    pub(crate) fn check_known(&self, device: &DeviceId, now: Time) -> Result<(), Refusal> {
        if self.heal.is_unknown(device, now) {
            return Err(Refusal::new(
                Code::Busy,
                "a new leader is just finding out which devices are there: try again",
            ));
        }
        Ok(())
    }

    /// Returns the active devices that should get no new replicas: those that are unresponsive, report a failure, or
    /// are in maintenance.
    pub(crate) fn unresponsive(&self, state: &State, now: Time) -> Vec<DeviceId> {
        let resting = state
            .nodes()
            .iter()
            .filter(|(_, node)| node.maintenance_until_ms.is_some());
        let resting = BTreeSet::from_iter(resting.map(|(id, _)| id));
        let mut reports = Cursor::new(&self.devices);
        let unresponsive = self.heal.device_liveness(state, now).filter(|(id, device, is_live)| {
            let failed = reports.seek(id).is_some_and(|tracked| tracked.report.failed);
            device.state == DeviceState::Active
                && (failed || !(*is_live || self.is_served(id, now)) || resting.contains(&device.node))
        });
        unresponsive.map(|(id, ..)| *id).collect()
    }

    /// Marks a device's heartbeat `report` to be committed to the Raft log immediately if it says that the device has
    /// failed or recovered, and the replicated state says otherwise.
    pub(crate) fn mark_if_urgent(&mut self, report: &DeviceReport, state: &State) {
        let before = if report.failed {
            DeviceState::Active
        } else {
            DeviceState::Failed
        };
        if state
            .devices()
            .get(&report.id)
            .is_some_and(|device| device.state == before)
        {
            self.urgent.insert(report.id);
        }
    }

    pub(crate) fn has_urgent_report(&self) -> bool {
        !self.urgent.is_empty()
    }

    /// Returns the device reports to commit now. A report is due immediately if the device has failed or recovered, or
    /// its fill level has changed by a percentage point. Smaller changes in usage or commit sequence are committed
    /// periodically.
    pub(crate) fn due_reports(&mut self, state: &State, now: Time) -> Vec<DeviceReport> {
        let mut ids = std::mem::take(&mut self.urgent);
        let mut due = Vec::new();
        ids.extend(self.reports.next(|from| self.devices.range(from..).map(|(id, _)| *id)));
        for id in &ids {
            // Discard the last reports of a node whose credential was revoked.
            let device = state
                .devices()
                .get(id)
                .filter(|device| !state.is_device_revoked(device));
            let (Some(device), Some(tracked)) = (device, self.devices.get_mut(id)) else {
                self.devices.remove(id);
                continue;
            };
            let report = &tracked.report;
            let failed = device.state == DeviceState::Failed;
            let in_use = matches!(device.state, DeviceState::Active | DeviceState::Failed);
            let urgent = in_use && (failed != report.failed || device.is_outdated_by(report));
            let moved = device.used_bytes != report.used_bytes
                || device.capacity_bytes != report.capacity_bytes
                || device.commit_seq < report.commit_seq
                || (!device.lost_writes && device.problem != report.trouble);
            let waited = now.saturating_since(tracked.written) >= Duration::from_millis(REPORT_INTERVAL_MS);
            if (urgent || (moved && waited)) && due.len() < REPORTS_MAX {
                tracked.written = now;
                due.push(report.clone());
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::CommitSeq;

    use super::*;
    use crate::limits::NODE_SILENCE_MS;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    fn report() -> DeviceReport {
        DeviceReport {
            id: DeviceId::default(),
            capacity_bytes: 10,
            used_bytes: 1,
            commit_seq: CommitSeq(1),
            failed: false,
            trouble: String::new(),
        }
    }

    #[test]
    fn new_addresses_are_reported_before_the_state_has_them() {
        let member = |id| {
            (
                id,
                crate::state::model::Member {
                    address: format!("old:{id}"),
                    directory: id,
                },
            )
        };
        let state = State::new([1, 2, 3].map(member).into());
        let mut tracked = Leader::new("new:1".into());
        tracked.members.insert(
            2,
            SeenMember {
                unix_ms: 0,
                program: Program::default(),
                address: "new:2".into(),
                directory: 2,
                last_seen: at(1),
            },
        );
        assert_eq!(tracked.addresses(&state, 1, at(2)), ["new:1", "new:2", "old:3"]);
    }

    #[test]
    fn a_new_leader_gives_every_process_time_to_report() {
        let mut tracked = Leader::default();
        tracked.reset(at(1000));
        assert!(tracked.is_alive(NodeId(1), at(2000)));
        assert!(!tracked.is_alive(NodeId(1), at(1000 + NODE_SILENCE_MS)));
        tracked.handle_heartbeat(NodeId(1), at(9000));
        assert!(tracked.is_alive(NodeId(1), at(9001)));
        assert_eq!(tracked.last_seen_ms_ago(NodeId(1), at(9001)), Some(1));
        let device = DeviceId::default();
        assert!(tracked.is_served(&device, at(2000)) && !tracked.is_served(&device, at(9001)));
        tracked.record_served(device, at(9000));
        assert!(tracked.is_served(&device, at(9001)));
    }

    #[test]
    fn lists_are_requested_at_a_bounded_rate() {
        let mut listings = ListingLimiter::default();
        let mut requested = 0;
        for heartbeat in 0..5000 {
            if listings.has_capacity(at(heartbeat / 5)) {
                listings.charge(1000, at(heartbeat / 5));
                requested += 1000;
            }
        }
        assert!(LISTED_PER_SECOND_MAX.abs_diff(requested) <= 3000, "{requested}");
    }

    #[test]
    fn a_deletion_in_a_large_cluster_queries_only_the_devices_of_the_volume() {
        use crate::state::tests::{Fixture, GIB, by_name, create};
        let mut fixture = Fixture::new(100);
        let mut tracked = Leader::default();
        let mut requested = |state: &State, now| {
            tracked.heal.follow(state, now);
            let requested = state.devices().keys().filter(|id| {
                let looked = InventoryStamp::at(id, 0, state, &tracked.heal);
                let is_requested = tracked.record_device(DeviceReport { id: **id, ..report() }, looked, now);
                if is_requested {
                    tracked.record_inventory(**id, 0, true, looked, now);
                }
                is_requested
            });
            requested.count()
        };
        fixture.apply(create("v", GIB)).unwrap();
        assert_eq!(requested(&fixture.0, at(0)), 100);
        fixture
            .apply(crate::state::command::DeleteVolume {
                force: false,
                volume: by_name("v"),
            })
            .unwrap();
        assert_eq!(requested(&fixture.0, at(2 * RELEASE_INTERVAL_MS)), 3);
        assert_eq!(
            requested(&fixture.0, at(100_000)),
            97,
            "they may remember its generation"
        );
    }

    #[test]
    fn a_scrub_request_is_repeated_until_the_device_starts_it() {
        let mut tracked = Leader::default();
        let id = DeviceId::default();
        tracked.record_device(report(), InventoryStamp::default(), at(1));
        let scrub = |pass, under_way| DeviceScrub {
            pass,
            under_way,
            ..DeviceScrub::default()
        };
        assert!(!tracked.record_scrub(&id, Some(scrub(3, false))), "nobody wants it");
        tracked.request_scrub(id);
        assert!(tracked.record_scrub(&id, Some(scrub(3, false))));
        assert!(
            tracked.record_scrub(&id, Some(scrub(3, false))),
            "the answer may have been lost"
        );
        assert!(!tracked.record_scrub(&id, Some(scrub(4, true))));
        tracked.request_scrub(id);
        // So short that it was over before the next heartbeat.
        assert!(!tracked.record_scrub(&id, Some(scrub(5, false))));
        assert!(!tracked.record_scrub(&id, Some(scrub(5, false))));
    }

    #[test]
    fn an_inventory_is_requested_again_when_it_or_what_is_needed_of_it_has_changed() {
        let mut tracked = Leader::default();
        let id = DeviceId::default();
        let looked = |digest, deletions, releases| InventoryStamp {
            digest,
            deletions,
            releases,
        };
        let first = looked(7, 0, 0);
        assert!(tracked.record_device(report(), first, at(1)));
        tracked.record_inventory(id, 0, false, first, at(2));
        assert!(
            tracked.record_device(report(), first, at(3)),
            "only a page of it was seen"
        );
        tracked.record_inventory(id, 1, true, first, at(4));
        assert!(!tracked.record_device(report(), first, at(5)));
        assert!(
            tracked.record_device(report(), looked(7, 1, 0), at(6)),
            "a volume was deleted"
        );
        assert!(
            tracked.record_device(report(), looked(8, 0, 0), at(7)),
            "the device holds something else"
        );
        assert!(
            !tracked.record_device(report(), looked(7, 0, 1), at(8)),
            "what is superfluous can wait"
        );
        assert!(tracked.record_device(report(), looked(7, 0, 1), at(4 + RELEASE_INTERVAL_MS)));
        tracked.record_inventory(id, 0, true, looked(7, 0, 1), at(8));
        tracked.schedule_inventory(&id);
        assert!(!tracked.record_device(report(), looked(7, 0, 1), at(9)));
        assert!(
            tracked.record_device(report(), looked(7, 0, 1), at(8 + RELEASE_INTERVAL_MS)),
            "some of it was only kept for now"
        );
        // A deletion between two pages: the first page was answered without it.
        tracked.record_inventory(id, 0, false, looked(7, 1, 0), at(9));
        tracked.record_inventory(id, 1, true, looked(7, 2, 0), at(10));
        assert!(tracked.record_device(report(), looked(7, 2, 0), at(11)));
    }
}
