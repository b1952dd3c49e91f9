//! Takes and releases the points of a primary, and disposes of the snapshots that a mirror no longer needs.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_api::limits::MIRROR_POINTS_MAX;
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::planted::Planted;

use super::{LastPoint, Mirror, MirrorRef, MirrorRole, Point, SkippedVolumes};
use crate::limits::{MIRROR_PACE_MS, SNAPSHOT_FREE_PERCENT_MIN, UNDONE_KEPT_MS};
use crate::state::backups::JobSpec;
use crate::state::codec::record;
use crate::state::history::{OmittedVolumes, POINT_SCHEDULE, RequestId, SnapshotOptions, utc_stamp};
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal, invalid};

/// Prefix of the snapshots that are deleted with their point.
const POINT_PREFIX: &str = "mirror-";
/// Prefix of the snapshots that outlive their point until an operator deletes them (MR10).
pub(crate) const SPLIT_PREFIX: &str = "split-";
/// Prefix of the snapshots of a taken offer. They outlive their point by a day, because the peer is not trusted.
pub(super) const HANDOVER_PREFIX: &str = "handover-";

record! {
    /// Command that adds the volumes that a primary's label or VM selects, before the leader takes a point.
    pub struct PreparePoint {
        pub mirror: MirrorRef,
    }
}

record! {
    /// Command that deletes points of a primary at the peer's request. Any other side ignores it (MR13).
    pub struct ReleasePoints {
        pub mirror: MirrorRef,
        /// The ids of the points.
        pub points: Vec<u64>,
        /// The id of the follower's last point; 0 if unknown.
        pub committed: u64,
        /// The volumes that the follower lacks in that point (MR19).
        pub skipped: SkippedVolumes,
    }
}

record! {
    /// Command that turns the points of a primary into bookmarks, because its devices are nearly full (MR3).
    #[derive(Default)]
    pub struct BookmarkPoints {
        pub mirror: MirrorRef,
    }
}

pub(super) fn point_name(id: u64) -> String {
    format!("{POINT_PREFIX}{id:016x}")
}

/// Returns the id of the point in a request id from [`State::point_request`].
fn point_of(request: RequestId) -> u64 {
    u128::from_be_bytes(request.0) as u64
}

impl Volume {
    /// Renames the snapshot of the last point to `prefix` and its time, which decides how long it is kept.
    pub(super) fn keep_last_point_as(&mut self, prefix: &str) {
        let Some(last) = self.last_point() else { return };
        let name = self.history.free_name(&format!("{prefix}{}", utc_stamp(last.taken_ms)));
        if let Some(snapshot) = self
            .history
            .snapshots
            .get_mut(&last.layer)
            .filter(|it| !it.name.starts_with(prefix))
        {
            snapshot.name = name;
        }
    }
}

impl State {
    pub(in crate::state) fn prepare_point(&mut self, time_ms: u64, command: &PreparePoint) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            mirror.check_primary()?;
            // The point names a volume that can't join, and the members go on (MR18).
            let added = state.add_selected(time_ms, mirror);
            if !mirror.members.is_empty() {
                return Ok(());
            }
            // The follower of an empty mirror lacks nothing (MR11). The pace bounds the peer's share of the Raft log.
            if mirror.replicated.is_none() || mirror.lag_ms(time_ms) >= MIRROR_PACE_MS {
                mirror.replicated = Some((0, time_ms));
            }
            mirror.skipped.clear();
            added
        })
    }

    /// Returns the names and options of the snapshots that form the new point `point` of mirror `name`.
    ///
    /// # Errors
    /// The mirror is not a primary, or has no member that can take a snapshot.
    pub fn point_request(&self, name: &str, point: u64) -> Result<(Vec<(VolumeId, String)>, SnapshotOptions), Refusal> {
        self.point_request_without(name, point, self.omitted_members(self.mirror(name)?, &[])?)
    }

    /// Like [`point_request`](Self::point_request), for all members but the `omitted` ones.
    pub(crate) fn point_request_without(
        &self,
        name: &str,
        point: u64,
        omitted: OmittedVolumes,
    ) -> Result<(Vec<(VolumeId, String)>, SnapshotOptions), Refusal> {
        let mirror = self.mirror(name)?;
        mirror.check_primary()?;
        if mirror.members.is_empty() {
            return Err(invalid(format!("mirror `{name}` has no volumes to take snapshots of")));
        }
        let taken = mirror.members.values().filter(|id| !omitted.contains_key(id));
        let names = taken.map(|id| (*id, point_name(point))).collect();
        let details = SnapshotOptions {
            id: RequestId((u128::from(mirror.epoch) << 64 | u128::from(point)).to_be_bytes()),
            schedule: POINT_SCHEDULE.to_string(),
            omitted,
            ..SnapshotOptions::default()
        };
        Ok((names, details))
    }

    /// Checks that a request from [`point_request`](Self::point_request) is still current, and within the limits.
    pub(in crate::state) fn check_point(
        &self,
        names: &[(VolumeId, String)],
        details: &SnapshotOptions,
    ) -> Result<(), Refusal> {
        let changed = || {
            Refusal::new(
                Code::Busy,
                "the mirror was changed while its point was being taken: try again",
            )
        };
        let mirror = self.mirror_of(&self.volumes[&names[0].0]).ok_or_else(changed)?;
        let (current_names, current) =
            self.point_request_without(&mirror.name, point_of(details.id), details.omitted.clone())?;
        if current_names != names || current.id != details.id {
            return Err(changed());
        }
        // The last place is for the point of an offer or a demotion.
        if mirror.points.len() + 1 >= MIRROR_POINTS_MAX {
            let message = format!(
                "mirror `{}` has too many points: the follower must release some",
                mirror.name
            );
            return Err(Refusal::new(Code::TooMany, message));
        }
        // Points share the reserved places of manual backups (LK4).
        names
            .iter()
            .try_for_each(|(id, _)| self.check_free_place(*id, Some(&JobSpec::default())))
    }

    /// Records the snapshots `taken`, which have passed [`check_point`](Self::check_point), as a point.
    pub(in crate::state) fn record_point(
        &mut self,
        time_ms: u64,
        details: &SnapshotOptions,
        taken: &[(VolumeId, Layer)],
    ) {
        let mut mirror = self
            .mirror_of(&self.volumes[&taken[0].0])
            .expect("the request was checked")
            .clone();
        let members = mirror
            .members
            .iter()
            .filter(|(_, id)| !details.omitted.contains_key(id));
        let layers = members
            .zip(taken)
            .map(|((key, _), (_, layer))| (*key, *layer))
            .collect();
        let skipped = self.skipped_by_primary(time_ms, &mirror, &details.omitted);
        mirror.points_taken += 1;
        mirror.points.push(Point {
            id: point_of(details.id),
            taken_ms: time_ms,
            layers,
            is_bookmark: false,
            skipped,
        });
        self.store_mirror(time_ms, mirror);
    }

    /// Takes the snapshots of `point` on `members`, which must be at rest, and makes it their last point (MR5).
    pub(super) fn take_last_point(
        &mut self,
        point: &mut Point,
        members: &BTreeMap<u64, VolumeId>,
        is_unreplicated: bool,
    ) -> Result<(), Refusal> {
        for (key, id) in members {
            let is_skipped =
                self.planted.is(Planted::MirrorPartialCommit) && !is_unreplicated && !point.layers.is_empty();
            let keeps_fallback = !self.planted.is(Planted::MirrorNoFallback);
            let volume = self.member_mut(*id);
            let layer = match volume.last_point().filter(|_| is_skipped) {
                Some(old) => old.layer,
                None => volume.take_point_at_rest(&point_name(point.id), point.taken_ms)?,
            };
            point.layers.insert(*key, layer);
            // An operator has given up an unreplicated state, so no recovery may return to it.
            volume.membership_mut().fallback = volume.last_point().filter(|it| keeps_fallback && !it.is_unreplicated);
            volume.membership_mut().last = Some(LastPoint {
                id: point.id,
                layer,
                size_bytes: volume.size_bytes,
                taken_ms: point.taken_ms,
                volumes: members.len() as u32,
                skipped: 0,
                is_unreplicated,
            });
        }
        Ok(())
    }

    /// Keeps the last points that the peer may lack as `split-TIME`, before a round replaces them (MR10).
    pub(super) fn keep_unreplicated(&mut self, mirror: &Mirror) {
        for id in mirror.members.values() {
            if self.volumes[id].last_point().is_some_and(|it| it.is_unreplicated)
                && !self.planted.is(Planted::MirrorSplitDropped)
            {
                self.member_mut(*id).keep_last_point_as(SPLIT_PREFIX);
            }
        }
    }

    pub(in crate::state) fn release_points(
        &mut self,
        time_ms: u64,
        command: &ReleasePoints,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            if mirror.role != MirrorRole::Primary && !state.planted.is(Planted::MirrorFollowerReleases) {
                return Ok(());
            }
            let position = |id| mirror.points.iter().position(|it| it.id == id);
            let known = mirror.replicated.and_then(|(id, _)| position(id));
            if let Some(index) = position(command.committed).filter(|index| Some(*index) > known) {
                let point = &mirror.points[index];
                mirror.replicated = Some((point.id, point.taken_ms));
                mirror.skipped.clone_from(&command.skipped);
                mirror
                    .skipped
                    .retain(|key, _| mirror.members.contains_key(key) || point.skipped.contains_key(key));
            }
            mirror.points.retain(|it| !command.points.contains(&it.id));
            Ok(())
        })
    }

    /// Returns the command that frees the space of a primary's points, if one of its devices is nearly full.
    pub(crate) fn due_bookmarks(&self, mirror: &Mirror) -> Option<BookmarkPoints> {
        let is_due = mirror.role == MirrorRole::Primary
            && mirror.points.iter().any(|it| !it.is_bookmark)
            && mirror
                .members
                .values()
                .any(|id| self.check_space(*id, SNAPSHOT_FREE_PERCENT_MIN).is_err());
        is_due.then(|| BookmarkPoints {
            mirror: mirror.to_ref(),
        })
    }

    pub(in crate::state) fn bookmark_points(
        &mut self,
        time_ms: u64,
        command: &BookmarkPoints,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            mirror.check_primary()?;
            for point in &mut mirror.points {
                point.is_bookmark = true;
                for (key, layer) in &point.layers {
                    let id = mirror.members[key];
                    if state.volumes[&id]
                        .snapshot(*layer)
                        .is_ok_and(|it| it.name.starts_with(POINT_PREFIX))
                    {
                        state.bookmark_point_snapshot(id, *layer);
                    }
                }
            }
            Ok(())
        })
    }

    /// Restores invariant 3 for volume `id`, which is or was a member of `mirror`. The name of each snapshot says
    /// whether it is deleted, stays, or expires after a day.
    pub(super) fn release_unused_snapshots(&mut self, time_ms: u64, mirror: &Mirror, id: VolumeId) {
        let volume = &self.volumes[&id];
        let is_used = |layer: &Layer| {
            volume.mirror.as_ref().is_some_and(|member| {
                member.last.iter().chain(&member.fallback).any(|it| it.layer == *layer)
                    || mirror
                        .points
                        .iter()
                        .any(|point| point.layers.get(&member.key) == Some(layer))
            })
        };
        let unused = volume
            .history
            .snapshots
            .iter()
            .filter(|(layer, it)| it.is_point() && !is_used(layer));
        for layer in Vec::from_iter(unused.map(|(layer, _)| *layer)) {
            let snapshot = self
                .member_mut(id)
                .history
                .snapshots
                .get_mut(&layer)
                .expect("it was just listed");
            if snapshot.name.starts_with(POINT_PREFIX) {
                self.delete_point_snapshot(id, layer);
            } else {
                snapshot.schedule.clear();
                snapshot.expires_ms =
                    (!snapshot.name.starts_with(SPLIT_PREFIX)).then(|| time_ms.saturating_add(UNDONE_KEPT_MS));
            }
        }
    }
}
