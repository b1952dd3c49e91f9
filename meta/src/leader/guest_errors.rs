//! Receives the clients' reports of I/O errors, classifies them, and commits them to the replicated state. A client
//! repeats a report until the leader calls it *settled*: committed, or of no concern (rule E1).

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::{self, GuestErrorCause};
use cairn_api::internal::ErrorReport;
use cairn_api::{Code, FreeText};
use cairn_proto::ids::{ClientId, GuestName, VolumeId};
use cairn_proto::limits::GUEST_MESSAGE_BYTES_MAX;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;
use cairn_proto::units::utc;

use crate::convert::{live_devices, uuid};
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{ERROR_REPORT_SILENCE_MS, ERRORS_PER_COMMAND_MAX, NEARLY_FULL_PERCENT, REPORTERS_PER_VOLUME_MAX};
use crate::state::access::{Access, Rpc};
use crate::state::command::{NoteGuestErrors, VolumeRef};
use crate::state::monitoring::guest_errors::{ErrorCause, GuestError};
use crate::state::nodes::space::percent;

/// The sender of a report about a guest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Reporter {
    /// Whether the credential is restricted to tenants. Such reports are kept apart, so that they can neither end nor
    /// crowd out those of the operator's exports.
    pub(super) is_tenant: bool,
    pub(super) client: ClientId,
}

/// The reports that clients have sent recently, by volume, sender and number.
#[derive(Debug, Default)]
pub(crate) struct ErrorReports(BTreeMap<(VolumeId, Reporter, u64), Received>);

#[derive(Debug)]
struct Received {
    error: GuestError,
    last_seen: Time,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Pending,
    Proposed,
    /// The report stays known for a while, so that a retry does not bring back an error that was just acknowledged.
    Committed,
}

impl ErrorReports {
    /// Returns the command that commits the pending reports, if there are any. [`Self::applied`] must follow.
    pub(super) fn due(&mut self, now: Time) -> Option<NoteGuestErrors> {
        let silence = Duration::from_millis(ERROR_REPORT_SILENCE_MS);
        self.0.retain(|_, it| now.saturating_since(it.last_seen) < silence);
        let mut pending = Vec::from_iter(self.0.iter_mut().filter(|(_, it)| it.stage == Stage::Pending));
        pending.sort_by_key(|(_, it)| !it.error.is_critical);
        let mut errors = Vec::new();
        for ((id, ..), received) in pending.into_iter().take(ERRORS_PER_COMMAND_MAX) {
            received.stage = Stage::Proposed;
            errors.push((*id, received.error.clone()));
        }
        (!errors.is_empty()).then_some(NoteGuestErrors { errors })
    }

    /// Records the outcome of the last command from [`Self::due`].
    pub(super) fn applied(&mut self, is_committed: bool) {
        for received in self.0.values_mut().filter(|it| it.stage == Stage::Proposed) {
            received.stage = if is_committed { Stage::Committed } else { Stage::Pending };
        }
    }

    fn of_volume(&self, id: VolumeId) -> impl Iterator<Item = (Reporter, &Received)> {
        let later = self.0.range((id, Reporter::default(), 0)..);
        later.map_while(move |((volume, reporter, _), received)| (*volume == id).then_some((*reporter, received)))
    }
}

impl Leader {
    /// Records a client's `report` that a guest has received errors. Returns whether the report is settled.
    pub(super) fn record_error(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        reporter: Reporter,
        report: &ErrorReport,
    ) -> bool {
        let id = VolumeId(report.volume_id);
        let key = (id, reporter, report.number);
        if let Err(refusal) = cx.state.find(&VolumeRef::Id(id)) {
            // A metadata recovery may still bring the volume back.
            return refusal.code != Code::Recovering;
        }
        let Some(error) = classify(&self.view(cx), access, reporter, report) else {
            self.term.errors.0.remove(&key);
            return true;
        };
        if let Some(known) = self.term.errors.0.get_mut(&key) {
            known.last_seen = cx.now;
            return known.stage == Stage::Committed;
        }
        let is_open =
            |(other, it): &(Reporter, &Received)| other.is_tenant == reporter.is_tenant && it.stage != Stage::Committed;
        if self.term.errors.of_volume(id).filter(is_open).count() < REPORTERS_PER_VOLUME_MAX {
            let is_skipped = self.planted().is(Planted::ErrorNotCommitted);
            let received = Received {
                error,
                last_seen: cx.now,
                stage: if is_skipped { Stage::Committed } else { Stage::Pending },
            };
            self.term.errors.0.insert(key, received);
        }
        false
    }
}

/// Converts a report to a record of the state. Returns `None` if the errors do not count, if the caller can't serve
/// guests of that volume, or if the report is malformed.
fn classify(
    cluster: &ClusterView<'_>,
    access: &Access,
    reporter: Reporter,
    report: &ErrorReport,
) -> Option<GuestError> {
    let id = VolumeId(report.volume_id);
    let tenant = &cluster.state.volumes().get(&id)?.tenant;
    if !access.may_serve_guests(tenant) {
        return None;
    }
    let cause = match report.cause() {
        GuestErrorCause::Unspecified => return None,
        GuestErrorCause::Damaged => ErrorCause::Damaged,
        GuestErrorCause::Space | GuestErrorCause::Quota if is_limited_by_quota(cluster, id) => ErrorCause::Quota,
        GuestErrorCause::Space | GuestErrorCause::Quota => ErrorCause::Space,
        GuestErrorCause::Fenced => ErrorCause::Fenced,
        GuestErrorCause::Refused => ErrorCause::Refused,
    };
    // A tenant causes a refusal by naming a key-encryption key that the export lacks.
    let is_self_inflicted = cause == ErrorCause::Quota || (cause == ErrorCause::Refused && !tenant.is_empty());
    let now_ms = cluster.clocks().stamp_ms();
    let error = GuestError {
        guest: GuestName(uuid(&report.guest_id, "the guest id").ok()?),
        description: FreeText(&report.guest).truncate(GUEST_MESSAGE_BYTES_MAX).to_line(),
        is_reader: report.reader,
        cause,
        is_critical: !reporter.is_tenant && !is_self_inflicted,
        count: report.count.max(1),
        first_ms: now_ms,
        last_ms: now_ms,
        report: (reporter.client, report.number),
    };
    cluster.state.is_error_relevant(id, &error).then_some(error)
}

/// Whether the tenant's quota is the reason why devices refuse new data of volume `id`.
///
/// The tenant's flag `is_full` is not enough: (1) A tenant at its quota discards some data, and the flag is cleared.
/// (2) The devices learn of that seconds later, and refuse a write meanwhile. (3) The operator is paged.
pub(super) fn is_limited_by_quota(cluster: &ClusterView<'_>, id: VolumeId) -> bool {
    let volume = cluster.state.volumes().get(&id);
    let Some(tenant) = volume.and_then(|volume| cluster.state.tenants().get(&volume.tenant)) else {
        return false;
    };
    let has_room = |device: &admin::Device| percent(device.used_bytes, device.capacity_bytes) < NEARLY_FULL_PERCENT;
    tenant.is_full || (tenant.quotas.used_bytes.is_some() && live_devices(cluster, id).iter().all(has_room))
}

impl ClusterView<'_> {
    /// Iterates over the errors that the guests of volume `id` have received, oldest first.
    pub(crate) fn errors_of(&self, id: VolumeId) -> impl Iterator<Item = &GuestError> {
        self.state.guest_errors().get(&id).into_iter().flatten()
    }

    /// Returns the volumes whose guests have received errors, and that the caller may see, sorted by id.
    pub(crate) fn volumes_with_errors(&self, access: &Access) -> Vec<VolumeId> {
        let ids = self.state.guest_errors().keys().copied();
        ids.filter(|id| self.may_access(access, Rpc::GetVolume, *id)).collect()
    }
}

/// Builds the API messages for the errors that the guests of volume `id` have received, critical ones first.
pub(crate) fn of_volume(cluster: &ClusterView<'_>, id: VolumeId) -> Vec<admin::GuestError> {
    let Some(volume) = cluster.state.volumes().get(&id) else {
        return Vec::new();
    };
    let mut errors = Vec::from_iter(cluster.errors_of(id).map(|error| to_message(&volume.name, error)));
    errors.sort_by_key(|error| !error.critical);
    errors
}

fn to_message(volume: &str, error: &GuestError) -> admin::GuestError {
    let cause = match error.cause {
        ErrorCause::Damaged => GuestErrorCause::Damaged,
        ErrorCause::Space => GuestErrorCause::Space,
        ErrorCause::Quota => GuestErrorCause::Quota,
        ErrorCause::Fenced => GuestErrorCause::Fenced,
        ErrorCause::Refused => GuestErrorCause::Refused,
    };
    let errors = match error.count {
        1 => "an I/O error".to_string(),
        count => format!("{count} I/O errors"),
    };
    admin::GuestError {
        guest: error.description.clone(),
        cause: cause.into(),
        count: error.count,
        first_unix_ms: error.first_ms,
        last_unix_ms: error.last_ms,
        critical: error.is_critical,
        message: format!(
            "{} got {errors} on volume `{volume}` since {}, because {}",
            error.description,
            utc(error.first_ms),
            error.cause.describe()
        ),
    }
}
