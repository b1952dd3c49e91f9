//! Asks returning devices whether they have writes that their groups have discarded, and describes what they have found
//! (rule FD11 in `proto/RULES.md`). Requests and results travel with heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::admin::LateWrites;
use cairn_api::internal::{HeartbeatRequest, WriteCheck, WriteCheckResult, WriteInDoubt};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::convert::{device_id, group_index, single_line};
use crate::leader::nodes::is_own;
use crate::leader::{Context, Leader};
use crate::limits::{TEXT_BYTES_MAX, WRITE_CHECKS_MAX};
use crate::state::State;
use crate::state::access::Access;
use crate::state::command::NoteWriteChecks;
use crate::state::model::DeviceState;
use crate::state::replicas::late_writes::CheckResult;
use crate::state::replicas::waits::{AffectedRanges, groups_of};

/// The results of pending checks that have yet to be proposed. Nodes repeat them until they are committed.
#[derive(Debug, Default)]
pub(super) struct CheckResults(BTreeMap<(DeviceId, GroupId), CheckResult>);

impl CheckResults {
    /// Returns the command that records the next results, and ends the checks of devices that will never return.
    pub(super) fn take_due(&mut self, state: &State) -> Option<NoteWriteChecks> {
        let is_gone = |device: &DeviceId| {
            let known = state.devices().get(device);
            known.is_none_or(|it| matches!(it.state, DeviceState::Replaced | DeviceState::Removed))
        };
        let void = state.write_checks().iter().filter(|((device, _), _)| is_gone(device));
        let void = void.map(|(key, check)| {
            (
                *key,
                CheckResult {
                    id: check.id,
                    ..CheckResult::default()
                },
            )
        });
        let reported = std::iter::from_fn(|| self.0.pop_first());
        let results = Vec::from_iter(reported.chain(void).take(WRITE_CHECKS_MAX));
        (!results.is_empty()).then_some(NoteWriteChecks { results })
    }
}

/// Converts a node's result. `None` if it is malformed.
fn check_result(result: &WriteCheckResult) -> Option<((DeviceId, GroupId), CheckResult)> {
    let id = GroupId {
        volume: VolumeId(result.volume_id),
        index: group_index(result.index).ok()?,
    };
    let found = WriteInDoubt::to_doubts(&result.found).ok()?;
    let converted = CheckResult {
        id: result.id,
        ranges: AffectedRanges::new(found.iter().map(|write| write.range), result.blocks),
        directory: single_line(&result.directory, TEXT_BYTES_MAX),
        error: single_line(&result.error, TEXT_BYTES_MAX),
    };
    Some(((device_id(result.device.as_ref()).ok()?, id), converted))
}

impl Leader {
    /// Records the results in a node's heartbeat, and returns the checks that its devices have yet to finish.
    pub(super) fn exchange_write_checks(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: &HeartbeatRequest,
    ) -> Vec<WriteCheck> {
        let pending = cx.state.write_checks();
        if pending.is_empty() {
            return Vec::new();
        }
        let served = request.devices.iter().filter_map(|it| device_id(it.id.as_ref()).ok());
        let own = BTreeSet::from_iter(served.filter(|id| is_own(&self.view(cx), access, NodeId(request.node_id), id)));
        for (key, result) in request
            .checked_writes
            .iter()
            .take(WRITE_CHECKS_MAX)
            .filter_map(check_result)
        {
            // Only the first failure is committed, so that a failing check causes no stream of commands.
            let is_news = pending
                .get(&key)
                .is_some_and(|it| it.id == result.id && (it.error.is_empty() || result.error.is_empty()));
            if is_news && own.contains(&key.0) {
                self.term.write_checks.0.insert(key, result);
            }
        }
        let of_device = |device: DeviceId| {
            let later = pending.range((device, GroupId::default())..);
            later.take_while(move |((of, _), _)| *of == device)
        };
        let checks = own.iter().copied().flat_map(of_device);
        // Failing checks come last, so that they do not hold up the others.
        let fresh = checks.clone().filter(|(_, check)| check.error.is_empty());
        let failing = checks.filter(|(_, check)| !check.error.is_empty());
        let requests = fresh
            .chain(failing)
            .take(WRITE_CHECKS_MAX)
            .map(|((device, id), check)| WriteCheck {
                id: check.id,
                device: Some((*device).into()),
                volume_id: id.volume.0,
                index: id.index.0.into(),
                writes: check.writes.iter().map(Into::into).collect(),
                unlisted_from: check.unlisted_from.map(|version| version.to_bits()),
                generation: check.generation.get(),
            });
        requests.collect()
    }
}

/// Returns the volumes in service for which [`of_volume`] returns something.
pub(crate) fn volumes(state: &State) -> BTreeSet<VolumeId> {
    let failed = state.write_checks().iter().filter(|(_, check)| !check.error.is_empty());
    let groups = failed.map(|((_, id), _)| id).chain(state.salvaged_writes().keys());
    groups
        .map(|id| id.volume)
        .chain(state.kept_replicas().map(|(id, ..)| id.volume))
        .filter(|id| state.volumes().contains_key(id))
        .collect()
}

/// Describes the kept replicas and the failing checks of `volume`, which must exist, and then its writes that were saved.
pub fn of_volume(state: &State, volume: VolumeId) -> Vec<LateWrites> {
    let name = state.volumes()[&volume].display_name();
    let accept = state.accept_loss_command(volume);
    let kept = state.kept_replicas_of(volume).map(|(group, device, id)| {
        let on = state.describe_device(&device);
        LateWrites {
            id,
            group: group.index.0.into(),
            device: device.uuid.to_string(),
            directory: String::new(),
            error: String::new(),
            message: format!(
                "volume `{name}` serves older data: only {on} has acknowledged writes that the other replicas have lost"
            ),
            remedy: format!(
                "Its replica is kept. Check the guest's data, and copy that disk if you need it. Then run {accept}"
            ),
            at_stake: format!("group {}: the newer data on {on} is erased", group.index),
        }
    });
    let checks = state.write_checks().iter();
    let failed = checks.filter(|((_, id), check)| id.volume == volume && !check.error.is_empty());
    let failed = failed.map(|((device, id), check)| {
        let on = state.describe_device(device);
        LateWrites {
            id: check.id,
            group: id.index.0.into(),
            device: device.uuid.to_string(),
            directory: String::new(),
            error: check.error.clone(),
            message: format!(
                "{on} may have writes that volume `{name}` discarded while the device was down, and they can't be \
                 saved: {}",
                check.error
            ),
            remedy: format!("Its replica is kept until that is resolved, or until you run {accept}"),
            at_stake: format!("group {}: the writes that only {on} may have are erased", id.index),
        }
    });
    let salvages = state.salvaged_writes().range(groups_of(volume));
    let saved = salvages
        .flat_map(|(id, all)| all.iter().map(move |it| (id, it)))
        .map(|(id, salvage)| {
            let (on, ranges) = (state.describe_device(&salvage.device), &salvage.ranges);
            let directory = &salvage.directory;
            let discarded = if salvage.is_superset {
                "may have discarded"
            } else {
                "discarded"
            };
            LateWrites {
                id: salvage.id,
                group: id.index.0.into(),
                device: salvage.device.uuid.to_string(),
                directory: directory.clone(),
                error: String::new(),
                message: format!(
                    "{on} has returned with writes that volume `{name}` {discarded} while the device was down: \
                 {ranges}. They are saved in {directory} on its host"
                ),
                remedy: format!("Check the guest's data, then run {accept}"),
                at_stake: format!(
                    "group {}: the saved writes to {ranges} are not applied. Their files stay in {directory} until you \
                 delete them",
                    id.index
                ),
            }
        });
    kept.chain(failed).chain(saved).collect()
}
