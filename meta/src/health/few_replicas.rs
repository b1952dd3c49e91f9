//! Reports volumes that have fewer replicas than their profile or the cluster's default, if more would fit.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::limits::{DEFAULT_REPLICAS, UNHEALTHY_MAX};
use crate::state::State;
use crate::state::access::{Access, Rpc};
use crate::state::model::Spread;
use crate::state::placement::Site;

/// Returns a notice for each such volume that the caller may see, and for each that is still getting more replicas.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let state = cluster.state;
    let is_visible = |id: &VolumeId| cluster.may_access(access, Rpc::GetVolume, *id);
    let changing = state.changing_volumes().filter(is_visible);
    let mut problems = Vec::from_iter(changing.filter_map(|id| being_raised(state, id)).take(UNHEALTHY_MAX));
    let profiles = state.settings().profiles.iter();
    let standards = profiles.map(|(name, profile)| (name.as_str(), profile.replicas));
    for (profile, expected) in standards.chain([("", DEFAULT_REPLICAS)]) {
        // The count is made only for a failure domain that some volume has.
        let mut possible_by_spread = BTreeMap::new();
        let table = &state.lookup().volumes_by_replicas;
        let ids = (1..expected).flat_map(|replicas| table.of((profile.to_string(), replicas)));
        for id in ids.copied().filter(is_visible) {
            let volume = &state.volumes()[&id];
            let spread = state.spread_of(volume);
            let possible = *possible_by_spread
                .entry(spread)
                .or_insert_with(|| count_domains(state, spread, expected));
            if problems.len() >= UNHEALTHY_MAX {
                return problems;
            }
            problems.extend(too_few(state, id, expected, possible));
        }
    }
    problems
}

/// Returns the notice that [`check`] has for volume `id`.
pub(super) fn of_volume(state: &State, id: VolumeId) -> Option<Problem> {
    let volume = &state.volumes()[&id];
    being_raised(state, id).or_else(|| {
        let expected = match volume.profile.as_str() {
            "" => DEFAULT_REPLICAS,
            profile => state.settings().profiles.get(profile)?.replicas,
        };
        let possible = (volume.replicas < expected).then(|| count_domains(state, state.spread_of(volume), expected))?;
        too_few(state, id, expected, possible)
    })
}

fn being_raised(state: &State, id: VolumeId) -> Option<Problem> {
    let volume = &state.volumes()[&id];
    let target = volume.target_redundancy().replicas;
    let name = &volume.name;
    let message = format!(
        "volume `{name}` is going from {} to {target} replicas: `cairn explain heal` shows the progress",
        volume.replicas
    );
    let is_raised = target > volume.replicas && volume.trash.is_none();
    is_raised.then(|| Problem::new(ProblemCode::FewReplicas, message).about(name))
}

fn too_few(state: &State, id: VolumeId, expected: u8, possible: u8) -> Option<Problem> {
    let volume = &state.volumes()[&id];
    if volume.replicas >= possible || volume.target_redundancy().replicas > volume.replicas {
        return None;
    }
    let name = &volume.name;
    let standard = match volume.profile.as_str() {
        "" => "the cluster's default".to_string(),
        profile => format!("its profile `{profile}`"),
    };
    let message = format!(
        "volume `{name}` has {} of the {expected} replicas of {standard}: run `cairn volume set {name} --replicas \
         {possible}`, or give it a profile with fewer replicas",
        volume.replicas
    );
    Some(Problem::new(ProblemCode::FewReplicas, message).about(name))
}

/// Counts the failure domains that have a device which may get new replicas, up to `limit`.
fn count_domains(state: &State, spread: Spread, limit: u8) -> u8 {
    let mut seen = BTreeSet::new();
    let devices = state.devices().iter();
    let usable = devices.filter(|(id, device)| device.is_in_use() && device.weight() > 0 && !state.is_draining(id));
    let sites = usable.filter_map(|(id, _)| Site::of(state, id));
    let distinct = sites.filter(|site| seen.insert(site.domain(spread)));
    distinct.take(limit.into()).count() as u8
}
