//! Tracks guests whose I/O has been blocked for over 5 s, as their clients report them (promise 9), and turns these
//! waits into events and health problems.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin::{GuestWait, WaitReason};
use cairn_api::internal::WaitReport;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use crate::convert::live_devices;
use crate::health::devices::is_full;
use crate::leader::guest_errors::{Reporter, is_limited_by_quota};
use crate::leader::{ClusterView, Context, Leader, replica_waits};
use crate::limits::{
    REPORTERS_PER_VOLUME_MAX, UNFOUND_WAITS_MAX, WAIT_EVENTS_MAX, WAIT_EVENTS_PAUSE_MS, WAIT_SILENCE_MS,
};
use crate::state::access::{Access, Rpc};
use crate::state::command::{Command, NoteWaits};
use crate::state::model::{State, Volume};

/// The latest reports of guests with blocked I/O, by volume and sender. Contains only volumes that had a [`Subject`]
/// when they were reported.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    reports: BTreeMap<(VolumeId, Reporter), (WaitReport, Time)>,
    /// The volumes in `reports` that a metadata recovery had not found when they were reported.
    unfound: BTreeSet<VolumeId>,
    /// Events about newly blocked guests, which have yet to be proposed.
    pending_events: NoteWaits,
    events_at: Time,
}

impl Waits {
    /// Returns a command that records cluster events about guests whose I/O has newly become blocked, if one is due.
    /// Rate-limited, so that an outage of thousands of volumes does not push out all other events.
    pub(crate) fn due(&mut self, now: Time, unix_ms: u64) -> Option<Command> {
        self.reports.retain(|_, (_, at)| is_fresh(*at, now));
        let still_blocked = self.unfound.iter().filter(|id| self.about(**id, now).next().is_some());
        self.unfound = still_blocked.copied().collect();
        if self.pending_events.volumes.is_empty() || now < self.events_at {
            return None;
        }
        self.events_at = now + Duration::from_millis(WAIT_EVENTS_PAUSE_MS);
        self.pending_events.time_ms = unix_ms;
        Some(std::mem::take(&mut self.pending_events).into())
    }

    /// Returns the number of volumes with blocked I/O, and the longest time for which one has been waiting.
    pub(crate) fn totals(&self) -> (usize, Duration) {
        let longest = self.reports.values().map(|(report, _)| report.waited_ms).max();
        let volumes = BTreeSet::from_iter(self.reports.keys().map(|(id, _)| id));
        (volumes.len(), Duration::from_millis(longest.unwrap_or(0)))
    }

    /// Iterates over the reports about volume `id` that have not expired. Several clients can wait for one volume,
    /// and the end of one wait must not hide the others.
    fn about(&self, id: VolumeId, now: Time) -> impl Iterator<Item = (Reporter, &WaitReport)> {
        let later = self.reports.range((id, Reporter::default())..);
        later
            .take_while(move |((volume, _), _)| *volume == id)
            .filter(move |(_, (_, at))| is_fresh(*at, now))
            .map(|((_, reporter), (report, _))| (*reporter, report))
    }
}

fn is_fresh(received_at: Time, now: Time) -> bool {
    now.saturating_since(received_at) < Duration::from_millis(WAIT_SILENCE_MS)
}

impl Leader {
    /// Records a client's `report` that a guest's I/O is blocked, or is no longer blocked.
    pub(super) fn record_wait(&mut self, cx: &Context<'_>, access: &Access, reporter: Reporter, report: WaitReport) {
        let id = VolumeId(report.volume_id);
        // Movers and repair workers use the same client, but are no guests. Their jobs raise other problems.
        if !Subject::of(cx.state, id).is_some_and(|it| access.may_serve_guests(it.tenant)) {
            return;
        }
        let is_new = self.term.waits.about(id, cx.now).next().is_none();
        self.term.waits.reports.remove(&(id, reporter));
        let others = self
            .term
            .waits
            .about(id, cx.now)
            .filter(|(other, _)| other.is_tenant == reporter.is_tenant);
        if others.count() >= REPORTERS_PER_VOLUME_MAX || report.reason() == WaitReason::Unspecified {
            return;
        }
        if known_record(cx.state, id).is_none() {
            // Nothing else limits the number of ids that a client can make up.
            let unfound = &mut self.term.waits.unfound;
            if unfound.len() >= UNFOUND_WAITS_MAX && !unfound.contains(&id) {
                return;
            }
            unfound.insert(id);
        }
        self.term.waits.reports.insert((id, reporter), (report, cx.now));
        if is_new {
            let message = of_volume(&self.view(cx), id)
                .map(|wait| wait.message)
                .unwrap_or_default();
            let news = &mut self.term.waits.pending_events;
            match news.volumes.len() < WAIT_EVENTS_MAX {
                true => drop(news.volumes.insert(id, message)),
                false => news.more += 1,
            }
        }
    }
}

/// The volume that a report of a wait is about.
pub(crate) struct Subject<'a> {
    /// The volume's name, or its id if a metadata recovery has not found its record.
    pub(crate) name: String,
    /// Empty if the volume has no tenant, or if its tenant is unknown.
    pub(crate) tenant: &'a str,
}

impl<'a> Subject<'a> {
    /// Describes volume `id`, even if a metadata recovery has not found it or not put it back into service. Guests
    /// wait for such a volume too. Returns `None` if it was deleted, or never existed.
    pub(crate) fn of(state: &'a State, id: VolumeId) -> Option<Self> {
        match known_record(state, id) {
            Some(record) => Some(Subject {
                name: record.display_name(),
                tenant: &record.tenant,
            }),
            None => state.may_have_been_lost(id).then(|| Subject {
                name: id.to_string(),
                tenant: "",
            }),
        }
    }
}

fn known_record(state: &State, id: VolumeId) -> Option<&Volume> {
    let served = state.volumes().get(&id);
    served.or_else(|| state.discovered().get(&id)?.record.as_ref())
}

fn may_see(cluster: &ClusterView<'_>, access: &Access, id: VolumeId) -> bool {
    let subject = Subject::of(cluster.state, id);
    subject.is_some_and(|it| access.permits(Rpc::GetVolume, it.tenant, cluster.repairs(access, id)))
}

/// Returns why and for how long the I/O of a guest of volume `id` has been blocked, or `None` if none is blocked. Of
/// several waits it returns the longest critical one.
pub(crate) fn of_volume(cluster: &ClusterView<'_>, id: VolumeId) -> Option<GuestWait> {
    let reports = cluster.leader.term.waits.about(id, cluster.now);
    let waits = reports.filter_map(|(reporter, report)| describe(cluster, reporter, report));
    waits.max_by_key(|wait| (wait.critical, wait.waited_ms))
}

/// Whether the tenant of volume `id` can make its own guest wait for `reason` (rule E3).
fn is_self_inflicted(cluster: &ClusterView<'_>, id: VolumeId, tenant: &str, reason: WaitReason) -> bool {
    match reason {
        WaitReason::Space => is_limited_by_quota(cluster, id),
        // The tenant starts a second guest, or one during an import, or names a key that the export lacks.
        WaitReason::Attachment | WaitReason::Key => !tenant.is_empty(),
        // The tenant attaches the origin, and keeps a new snapshot from the devices.
        WaitReason::Origin => cluster.state.runs_own_exports(tenant),
        _ => false,
    }
}

fn describe(cluster: &ClusterView<'_>, reporter: Reporter, report: &WaitReport) -> Option<GuestWait> {
    let id = VolumeId(report.volume_id);
    let Subject { name: volume, tenant } = Subject::of(cluster.state, id)?;
    let is_tenant_full = cluster.state.tenants().get(tenant).is_some_and(|it| it.is_full);
    let is_about_replicas = matches!(
        report.reason(),
        WaitReason::Replicas | WaitReason::Comparison | WaitReason::Devices
    );
    let awaited = replica_waits::awaited_by_guest(cluster, id).filter(|_| is_about_replicas);
    let reason = match report.reason() {
        _ if awaited.is_some() => WaitReason::Replicas,
        // A write that only some replicas have refused is resent to them until it has its quorum.
        WaitReason::Comparison | WaitReason::Devices
            if is_tenant_full || live_devices(cluster, id).iter().any(is_full) =>
        {
            WaitReason::Space
        }
        reason => reason,
    };
    let progress_percent = report
        .progress_percent
        .filter(|_| awaited.is_none())
        .map(|percent| percent.min(100));
    let progress = progress_percent.map_or(String::new(), |percent| format!(" ({percent} % done)"));
    let seconds = report.waited_ms / 1000;
    let for_reader = matches!(reason, WaitReason::Origin | WaitReason::Devices)
        .then(|| replica_waits::awaited_by_reader(cluster, id))
        .flatten();
    let what = match reason {
        WaitReason::Attachment => "the volume to be attached",
        WaitReason::Replicas => awaited.as_deref().unwrap_or("enough replicas to become reachable"),
        WaitReason::Comparison => "the volume's replicas to be compared",
        WaitReason::Space if is_limited_by_quota(cluster, id) => "free space within its tenant's quota",
        WaitReason::Space => "free space on a full device",
        WaitReason::Metadata => "the metadata servers to commit a change of the volume's replicas or size",
        WaitReason::Key => "the volume's encryption key",
        WaitReason::Export => "its export to copy or encrypt the data",
        WaitReason::Origin => for_reader
            .as_deref()
            .unwrap_or("the snapshot that the volume reads from"),
        WaitReason::Devices | WaitReason::Unspecified => {
            for_reader.as_deref().unwrap_or("the volume's devices to respond")
        }
    };
    Some(GuestWait {
        volume_id: id.0,
        message: format!(
            "guest I/O on volume `{volume}` has been blocked for {seconds} s, waiting for {what}{progress}"
        ),
        volume,
        waited_ms: report.waited_ms,
        reason: reason.into(),
        progress_percent,
        critical: !reporter.is_tenant && !is_self_inflicted(cluster, id, tenant, reason),
    })
}

/// Returns the volumes with blocked guest I/O that the caller may see.
pub(crate) fn volumes(cluster: &ClusterView<'_>, access: &Access) -> BTreeSet<VolumeId> {
    let reports = cluster.leader.term.waits.reports.iter();
    let ids = reports
        .filter(|(_, (_, at))| is_fresh(*at, cluster.now))
        .map(|((id, _), _)| *id);
    ids.filter(|id| may_see(cluster, access, *id)).collect()
}

/// Returns the blocked guests of the volumes that the caller may see, longest wait first.
pub(crate) fn all(cluster: &ClusterView<'_>, access: &Access) -> Vec<GuestWait> {
    let ids = volumes(cluster, access).into_iter();
    let mut waits: Vec<GuestWait> = ids.filter_map(|id| of_volume(cluster, id)).collect();
    waits.sort_by_key(|wait| std::cmp::Reverse(wait.waited_ms));
    waits
}
