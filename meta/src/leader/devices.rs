//! The leader's record of each device, from heartbeats: whether it is up, its usage, scrub status and inventory
//! (its list of replicas). Decides which reports are committed to the Raft log, and when an inventory is read again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::{DeviceCompression, DeviceMemory, DevicePerformance, DeviceScrub, WriteCache};
use cairn_api::internal::DeviceHeartbeat;
use cairn_proto::ids::{CommitSeq, DeviceId, NodeId};
use cairn_proto::time::Time;

use crate::convert::single_line;
use crate::leader::Leader;
use crate::leader::heal::Observations;
use crate::leader::heal::cursor::Cursor;
use crate::limits::{
    COMMIT_REPORT_INTERVAL_MS, EAGER_DEVICES_MAX, LISTED_AHEAD_MS, LISTED_PER_SECOND_MAX, NODE_HEARTBEAT_MS,
    RELEASE_INTERVAL_MS, REPORT_INTERVAL_MS, REPORTS_MAX, TEXT_BYTES_MAX,
};
use crate::state::Refusal;
use crate::state::collections::watchlist::SweepCursor;
use crate::state::command::DeviceReport;
use crate::state::model::{DeviceState, State};

/// A device's latest heartbeat data, and the leader's progress in reading its inventory (its list of replicas).
#[derive(Clone, Debug)]
struct DeviceStatus {
    report: DeviceReport,
    write_cache: WriteCache,
    /// The name of the I/O engine; empty until it is reported.
    io_engine: String,
    scrub: Option<DeviceScrub>,
    memory: Option<DeviceMemory>,
    performance: Option<DevicePerformance>,
    compression: Option<DeviceCompression>,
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
    /// Returns the current values of the counters that tell the leader when to reread the list of replicas on `device`,
    /// in order to find replicas that the device can drop. `digest` is the device's hash of that list. In a small
    /// cluster, any deletion triggers a reread of every device. In a large one, only a device that was removed from a
    /// group is reread promptly.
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

/// The latest heartbeat data of all devices, and what the leader still has to do about it.
#[derive(Debug, Default)]
pub(super) struct DeviceReports {
    all: BTreeMap<DeviceId, DeviceStatus>,
    /// Devices that report having failed or recovered, while the replicated state still says otherwise.
    urgent: BTreeSet<DeviceId>,
    /// Position of the scan for reports that are due to be committed.
    cursor: SweepCursor<DeviceId>,
    /// Position of the scan for devices with new commits, and the time of its next step.
    commit_cursor: SweepCursor<DeviceId>,
    commits_due_at: Time,
    /// Devices for which an operator has requested a scrub that has not started yet. The value is the number of the
    /// device's latest scrub pass at the time of the request; a higher number shows that the requested scrub has
    /// started.
    requested_scrubs: BTreeMap<DeviceId, u64>,
    /// Cached list of unavailable devices for volume creation, with the time at which it was computed.
    cached_unresponsive: Option<(Time, Vec<DeviceId>)>,
}

impl Leader {
    /// Whether `device` appears to be served by a node, judging by recent heartbeats.
    pub fn is_served(&self, device: &DeviceId, now: Time) -> bool {
        self.term.observations.is_served(device, now)
    }

    /// Whether `node` appears to be alive, judging by recent heartbeats.
    pub(crate) fn is_alive(&self, node: NodeId, now: Time) -> bool {
        self.term.observations.is_alive(node, now)
    }

    /// Returns the milliseconds since the last heartbeat of `node`, or `None` if this leader has received none.
    pub(crate) fn last_seen_ms_ago(&self, node: NodeId, now: Time) -> Option<u64> {
        self.term.observations.last_seen_ms_ago(node, now)
    }

    /// Records a device's heartbeat `report`. Returns whether the leader should ask for the device's list of replicas,
    /// which it decides by comparing `stamp` (the list's digest and the change counters) with their values at the last
    /// read.
    pub(crate) fn record_device(&mut self, report: DeviceReport, stamp: InventoryStamp, now: Time) -> bool {
        let count = self.term.devices.all.len();
        let device = self.term.devices.all.entry(report.id).or_insert_with(|| DeviceStatus {
            report: report.clone(),
            write_cache: WriteCache::Unspecified,
            io_engine: String::new(),
            scrub: None,
            memory: None,
            performance: None,
            compression: None,
            inventory: None,
            pages: (0, stamp),
            written: Time::ZERO,
        });
        // A device that was reopened reports the commit with which it started, before its registration is checked.
        let commit_seq = device.report.commit_seq.max(report.commit_seq);
        device.report = DeviceReport { commit_seq, ..report };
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
        (was.digest, was.deletions) != (stamp.digest, stamp.deletions) || (was != stamp && is_old)
    }

    /// Returns the highest commit that `device` is known to have reached, by the replicated state and the heartbeats.
    pub fn known_commit(&self, state: &State, device: &DeviceId) -> CommitSeq {
        let recorded = state.devices().get(device).map(|it| it.commit_seq);
        let reported = self.report(device).map(|it| it.commit_seq);
        recorded.max(reported).unwrap_or_default()
    }

    /// Returns the commit against which a holder has `device` checked (rule FD3).
    pub fn commit_for_holder(&self, state: &State, device: &DeviceId) -> CommitSeq {
        match state.devices().get(device).is_some_and(|it| it.lost_writes) {
            true => CommitSeq::UNPROVABLE,
            false => self.known_commit(state, device),
        }
    }

    /// Lowers the commit from the heartbeats of `device`, which has lost all after `kept` and counts on from there.
    pub(crate) fn forget_commits_after(&mut self, device: &DeviceId, kept: CommitSeq) {
        if let Some(device) = self.term.devices.all.get_mut(device) {
            device.report.commit_seq = device.report.commit_seq.min(kept);
        }
    }

    /// Records the write cache mode, the I/O engine and the statistics from the heartbeat of a known device.
    pub(crate) fn record_details(&mut self, device: &DeviceId, heartbeat: &DeviceHeartbeat) {
        let Some(device) = self.term.devices.all.get_mut(device) else {
            return;
        };
        device.write_cache = heartbeat.write_cache();
        if device.io_engine != heartbeat.io_engine {
            device.io_engine = single_line(&heartbeat.io_engine, TEXT_BYTES_MAX);
        }
        device.memory = heartbeat.memory;
        device.performance = heartbeat.performance;
        device.compression = heartbeat.compression;
    }

    /// The name of a device's I/O engine, if it has reported one to this leader.
    pub(crate) fn io_engine(&self, device: &DeviceId) -> Option<&str> {
        Some(self.term.devices.all.get(device)?.io_engine.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns the performance that `device` last reported.
    pub(crate) fn performance(&self, device: &DeviceId) -> Option<DevicePerformance> {
        self.term.devices.all.get(device)?.performance
    }

    /// Returns the state of compression that `device` last reported.
    pub(crate) fn device_compression(&self, device: &DeviceId) -> Option<DeviceCompression> {
        self.term.devices.all.get(device)?.compression
    }

    /// Returns the memory usage that `device` last reported.
    pub(crate) fn memory(&self, device: &DeviceId) -> Option<DeviceMemory> {
        self.term.devices.all.get(device)?.memory
    }

    /// Records an operator's request to scrub `device`.
    pub fn request_scrub(&mut self, device: DeviceId) {
        let pass = self.scrub(&device).map_or(0, |scrub| scrub.pass);
        self.term.devices.requested_scrubs.insert(device, pass);
    }

    /// Records the scrub status that a known device reports. Returns whether the device should be told to start a
    /// scrub.
    pub(crate) fn record_scrub(&mut self, device: &DeviceId, scrub: Option<DeviceScrub>) -> bool {
        if let Some(known) = self.term.devices.all.get_mut(device) {
            known.scrub = scrub;
        }
        let Some(pass) = self.term.devices.requested_scrubs.get(device) else {
            return false;
        };
        let has_begun = scrub.is_some_and(|scrub| scrub.under_way || scrub.pass > *pass);
        if has_begun {
            self.term.devices.requested_scrubs.remove(device);
        }
        !has_begun
    }

    /// Returns the scrub status that `device` last reported.
    pub(crate) fn scrub(&self, device: &DeviceId) -> Option<DeviceScrub> {
        self.term.devices.all.get(device)?.scrub
    }

    /// Returns the write cache mode that `device` last reported.
    pub(crate) fn write_cache(&self, device: &DeviceId) -> WriteCache {
        self.term
            .devices
            .all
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
        stamp: InventoryStamp,
        now: Time,
    ) {
        let Some(device) = self.term.devices.all.get_mut(&device) else {
            return;
        };
        if page == 0 {
            device.pages = (0, stamp);
        }
        if device.pages.0 != page {
            return;
        }
        device.pages.0 += 1;
        if last {
            let digest = stamp.digest;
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
        if let Some(device) = self.term.devices.all.get_mut(device) {
            // The real counter never reaches this value, so it always appears to have changed.
            device.pages.1.releases = u64::MAX;
            if let Some((stamp, _)) = &mut device.inventory {
                stamp.releases = u64::MAX;
            }
        }
    }

    /// Returns the latest heartbeat report of `device`.
    pub(crate) fn report(&self, device: &DeviceId) -> Option<&DeviceReport> {
        self.term.devices.all.get(device).map(|device| &device.report)
    }

    /// Like `unresponsive`, returns the devices that should get no new replicas, but only once this leader knows
    /// whether each device is up. A new leader initially assumes that all are.
    ///
    /// # Errors
    /// This leader does not know the status of every device yet.
    pub fn known_unresponsive(&self, state: &State, now: Time) -> Result<Vec<DeviceId>, Refusal> {
        let mut unheard = self
            .term
            .observations
            .device_liveness(state, now)
            .filter(|(_, device, is_live)| !is_live && device.state == DeviceState::Active);
        unheard.try_for_each(|(id, ..)| self.check_known(id, now))?;
        Ok(self.unresponsive(state, now))
    }

    /// Returns the devices of `unresponsive` that are really down or failed, and not only in maintenance. A drain
    /// decides by itself which of the others it may use (rule HO8).
    pub(crate) fn without_resting(&self, mut unresponsive: Vec<DeviceId>, now: Time) -> Vec<DeviceId> {
        unresponsive.retain(|id| !self.is_served(id, now) || self.report(id).is_some_and(|it| it.failed));
        unresponsive
    }

    /// Like [`known_unresponsive`](Self::known_unresponsive), but a large cluster caches the result for a second across
    /// volume creations. A device that fails within that second is no different from one that fails just after the
    /// creation.
    pub(crate) fn recently_unresponsive(&mut self, state: &State, now: Time) -> Result<Vec<DeviceId>, Refusal> {
        if let Some((at, unresponsive)) = &self.term.devices.cached_unresponsive
            && state.devices().len() > EAGER_DEVICES_MAX
            && now.saturating_since(*at) < Duration::from_millis(NODE_HEARTBEAT_MS.into())
        {
            return Ok(unresponsive.clone());
        }
        Ok(self
            .term
            .devices
            .cached_unresponsive
            .insert((now, self.known_unresponsive(state, now)?))
            .1
            .clone())
    }

    /// Fails with `Busy` while this leader is too new to know whether `device` is up.
    pub fn check_known(&self, device: &DeviceId, now: Time) -> Result<(), Refusal> {
        if self.term.observations.is_unknown(device, now) {
            return Err(Refusal::new(
                Code::Busy,
                "a newly elected leader is still checking which devices are up: try again",
            ));
        }
        Ok(())
    }

    /// Returns the active devices that should get no new replicas: those that are unresponsive, report a failure, or
    /// are in maintenance.
    pub fn unresponsive(&self, state: &State, now: Time) -> Vec<DeviceId> {
        let resting = state
            .nodes()
            .iter()
            .filter(|(_, node)| node.maintenance_until_ms.is_some());
        let resting = BTreeSet::from_iter(resting.map(|(id, _)| id));
        let mut reports = Cursor::new(&self.term.devices.all);
        let unresponsive = self
            .term
            .observations
            .device_liveness(state, now)
            .filter(|(id, device, is_live)| {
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
            self.term.devices.urgent.insert(report.id);
        }
    }

    pub(crate) fn has_urgent_report(&self) -> bool {
        !self.term.devices.urgent.is_empty()
    }

    /// Returns the devices whose new commits are to be recorded now. They share one timer, and so one log entry.
    fn due_for_commits(&mut self, now: Time) -> BTreeSet<DeviceId> {
        let devices = &mut self.term.devices;
        if now < devices.commits_due_at {
            return BTreeSet::new();
        }
        devices.commits_due_at = now + Duration::from_millis(COMMIT_REPORT_INTERVAL_MS);
        let all = &devices.all;
        BTreeSet::from_iter(devices.commit_cursor.next(|from| all.range(from..).map(|(id, _)| *id)))
    }

    /// Returns the device reports to commit now. A report is due immediately if the device has failed or recovered, or
    /// its fill level has changed by a percentage point. New commits are recorded within seconds, and smaller changes
    /// in usage less often.
    pub(crate) fn due_reports(&mut self, state: &State, now: Time) -> Vec<DeviceReport> {
        let mut ids = std::mem::take(&mut self.term.devices.urgent);
        let mut due = Vec::new();
        let due_for_commits = self.due_for_commits(now);
        ids.extend(&due_for_commits);
        ids.extend(
            self.term
                .devices
                .cursor
                .next(|from| self.term.devices.all.range(from..).map(|(id, _)| *id)),
        );
        for id in &ids {
            // Discard the last reports of a node whose credential was revoked.
            let device = state
                .devices()
                .get(id)
                .filter(|device| !state.is_device_revoked(device));
            let (Some(device), Some(tracked)) = (device, self.term.devices.all.get_mut(id)) else {
                self.term.devices.all.remove(id);
                continue;
            };
            let report = &tracked.report;
            let failed = device.state == DeviceState::Failed;
            let in_use = matches!(device.state, DeviceState::Active | DeviceState::Failed);
            let urgent = in_use && (failed != report.failed || device.is_outdated_by(report));
            let has_new_commits = device.commit_seq < report.commit_seq;
            let moved = device.used_bytes != report.used_bytes
                || device.capacity_bytes != report.capacity_bytes
                || has_new_commits
                || (!device.lost_writes && device.problem != report.stored_error());
            let waited = now.saturating_since(tracked.written) >= Duration::from_millis(REPORT_INTERVAL_MS);
            let is_due = urgent || (moved && waited) || (has_new_commits && due_for_commits.contains(id));
            if is_due && due.len() < REPORTS_MAX {
                tracked.written = now;
                due.push(report.clone());
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::testing::Rig;
    use crate::limits::NODE_SILENCE_MS;
    use crate::state::tests::device;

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
            error: String::new(),
        }
    }

    #[test]
    fn new_leader_assumes_nodes_and_devices_are_alive_until_the_heartbeat_timeout() {
        let mut tracked = Leader::default();
        tracked.term.observations.reset(at(1000));
        assert!(tracked.is_alive(NodeId(1), at(2000)));
        assert!(!tracked.is_alive(NodeId(1), at(1000 + NODE_SILENCE_MS)));
        tracked.term.observations.handle_heartbeat(NodeId(1), at(9000));
        assert!(tracked.is_alive(NodeId(1), at(9001)));
        assert_eq!(tracked.last_seen_ms_ago(NodeId(1), at(9001)), Some(1));
        let device = DeviceId::default();
        assert!(tracked.is_served(&device, at(2000)) && !tracked.is_served(&device, at(9001)));
        tracked.term.observations.record_device(device, at(9000));
        assert!(tracked.is_served(&device, at(9001)));
    }

    #[test]
    fn the_growth_of_an_empty_device_is_recorded_at_once() {
        let mut rig = Rig::new(3);
        rig.pass(2);
        let capacity = |rig: &Rig, number| rig.state().devices()[&device(number)].capacity_bytes;
        let before = capacity(&rig, 1);
        rig.disk(1).capacity_bytes = 2 * before;
        rig.disk(2).capacity_bytes = before + 4096;
        rig.pass(3);
        assert_eq!([capacity(&rig, 1), capacity(&rig, 2)], [2 * before, before]);
    }

    #[test]
    fn commits_of_busy_devices_are_recorded_within_seconds_and_share_log_entries() {
        let mut rig = Rig::new(3);
        rig.pass(10);
        let mut steps = BTreeSet::new();
        for second in 1..=20 {
            (1..=3).for_each(|number| rig.disk(number).commit_seq = 1000 + second);
            rig.pass(1);
            let recorded = [1, 2, 3].map(|number| rig.state().devices()[&device(number)].commit_seq.0);
            if second >= 3 {
                assert!(recorded[0] >= 1000 + second - 2, "{recorded:?} after {second} s");
                assert_eq!(recorded, [recorded[0]; 3], "one log entry has all devices");
                steps.insert(recorded[0]);
            }
        }
        assert!(steps.len() <= 10, "{steps:?}");
    }

    #[test]
    fn inventory_listings_are_rate_limited() {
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
            tracked.term.observations.follow(state, now);
            let requested = state.devices().keys().filter(|id| {
                let stamp = InventoryStamp::at(id, 0, state, &tracked.term.observations);
                let is_requested = tracked.record_device(DeviceReport { id: **id, ..report() }, stamp, now);
                if is_requested {
                    tracked.record_inventory(**id, 0, true, stamp, now);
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
    fn inventory_is_requested_again_after_a_digest_change_deletion_or_release() {
        let mut tracked = Leader::default();
        let id = DeviceId::default();
        let stamp = |digest, deletions, releases| InventoryStamp {
            digest,
            deletions,
            releases,
        };
        let first = stamp(7, 0, 0);
        assert!(tracked.record_device(report(), first, at(1)));
        tracked.record_inventory(id, 0, false, first, at(2));
        assert!(
            tracked.record_device(report(), first, at(3)),
            "only a page of it was seen"
        );
        tracked.record_inventory(id, 1, true, first, at(4));
        assert!(!tracked.record_device(report(), first, at(5)));
        assert!(
            tracked.record_device(report(), stamp(7, 1, 0), at(6)),
            "a volume was deleted"
        );
        assert!(
            tracked.record_device(report(), stamp(8, 0, 0), at(7)),
            "the device holds something else"
        );
        assert!(
            !tracked.record_device(report(), stamp(7, 0, 1), at(8)),
            "what is superfluous can wait"
        );
        assert!(tracked.record_device(report(), stamp(7, 0, 1), at(4 + RELEASE_INTERVAL_MS)));
        tracked.record_inventory(id, 0, true, stamp(7, 0, 1), at(8));
        tracked.schedule_inventory(&id);
        assert!(!tracked.record_device(report(), stamp(7, 0, 1), at(9)));
        assert!(
            tracked.record_device(report(), stamp(7, 0, 1), at(8 + RELEASE_INTERVAL_MS)),
            "some of it was only kept for now"
        );
        // A deletion between two pages: the first page was answered without it.
        tracked.record_inventory(id, 0, false, stamp(7, 1, 0), at(9));
        tracked.record_inventory(id, 1, true, stamp(7, 2, 0), at(10));
        assert!(tracked.record_device(report(), stamp(7, 2, 0), at(11)));
    }
}
