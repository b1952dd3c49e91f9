//! Plans early purges from the trash, so that deleted volumes do not block the requests of a platform (rule TR1).
//!
//! Kubernetes, Nomad and Proxmox VE delete with `when_unused`, and know nothing of the trash. Without early purges:
//!
//! 1. A user clones a volume, deletes the clone and writes, 240 times. Or a user deletes a claim that fills a quota.
//! 2. Each deleted volume keeps its quota, its share of the overcommit limit, and the hidden snapshot that it was
//!    cloned from.
//! 3. Further requests are refused for a day, and the platform shows nothing that the user could delete.
//!
//! Invariants:
//!
//! 1. Only volumes that were deleted with `when_unused` are purged early. Never one with a locked or usable snapshot,
//!    with a clone that must stay, or that a metadata recovery has found in the trash.
//! 2. A plan has only volumes of the request's own tenants, which the caller could purge with `PurgeVolume`. So an
//!    early purge gives a stolen credential no new right.
//! 3. A plan is empty unless the request succeeds after it. It has no volume that the request does not need, and
//!    prefers those that were deleted first.
//! 4. Each purge is an ordinary [`PurgeVolume`], which a concurrent restore invalidates.
//!
//! The planner knows no limits. It tries the request on copies of the state, so it covers every limit that a purge
//! relieves.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use crate::limits::RECLAIM_CANDIDATES_MAX;
use crate::state::access::Caller;
use crate::state::command::{CloneHead, CloneVolume, Command, Logged, PurgeVolume, RollBack, VolumeCommand, VolumeRef};
use crate::state::history::SnapshotOptions;
use crate::state::model::State;

/// A request that may need resources which volumes in the trash hold.
#[derive(Clone, Debug)]
pub enum Demand {
    /// A command that creates, clones or grows a volume.
    Command(Box<Command>),
    /// Snapshots, each with its volume and its name.
    Snapshots(Vec<(VolumeId, String)>, SnapshotOptions),
    /// A rollback, which keeps the undone state as a snapshot.
    RollBack(RollBack),
}

/// Selects the volumes to purge early for one refused request.
pub struct ReclaimPlanner<'a> {
    /// The refused request.
    pub demand: &'a Demand,
    /// The sender of the request, whose rights limit the plan. `None` for the leader's scheduled snapshots.
    pub by: Option<Caller>,
    /// Current Unix time in milliseconds.
    pub time_ms: u64,
    /// The bug that the simulator has planted, if any.
    pub planted: Planted,
}

/// Returns whether a purge may help a request that was refused with `code`.
pub fn is_shortage(code: Code) -> bool {
    use Code::{FloorTooHigh, NotEnoughDevices, Overcommitted, QuotaExceeded, TooMany};
    matches!(
        code,
        QuotaExceeded | TooMany | Overcommitted | FloorTooHigh | NotEnoughDevices
    )
}

impl Demand {
    /// Returns the existing volumes that the request snapshots, clones or changes.
    fn volumes(&self, state: &State) -> Vec<VolumeId> {
        match self {
            Demand::Command(command) => match &**command {
                Command::Volume(VolumeCommand::CloneVolume(clone)) => vec![clone.source.0],
                Command::Volume(VolumeCommand::CloneHead(clone)) => vec![clone.source],
                Command::Volume(VolumeCommand::GrowVolume(grow)) => {
                    Vec::from_iter(state.find(&grow.volume).ok().map(|(id, _)| id))
                }
                _ => Vec::new(),
            },
            Demand::Snapshots(names, _) => names.iter().map(|(id, _)| *id).collect(),
            Demand::RollBack(rollback) => rollback.targets.iter().map(|it| it.volume).collect(),
        }
    }

    /// Returns the tenants to which the requested resources would be charged.
    fn tenants<'a>(&'a self, state: &'a State) -> BTreeSet<&'a str> {
        if let Demand::Command(command) = self
            && let Command::Volume(VolumeCommand::CreateVolume(volume))
            | Command::Volume(VolumeCommand::CloneVolume(CloneVolume { volume, .. }))
            | Command::Volume(VolumeCommand::CloneHead(CloneHead { volume, .. })) = &**command
        {
            return BTreeSet::from([volume.tenant.as_str()]);
        }
        let volumes = self.volumes(state).into_iter().filter_map(|id| state.volumes.get(&id));
        volumes.map(|it| it.tenant.as_str()).collect()
    }
}

impl State {
    /// Returns whether volume `id` is in the trash, and may be purged early once no snapshot retains it.
    pub fn is_reclaimable(&self, id: VolumeId) -> bool {
        let is_released = self.volumes.get(&id).is_some_and(|volume| {
            !volume.unclaimed && volume.trash.is_some_and(|it| it.when_unused && it.until_ms.is_some())
        });
        is_released && !self.is_protected(id)
    }
}

impl ReclaimPlanner<'_> {
    /// Returns the purges to propose. The list is empty if the request needs none, or if no purge is enough.
    ///
    /// A volume that its deleted clones retain can't be purged until they are gone. So apply the purges, repeat the
    /// request, and plan again if it is still refused.
    pub fn plan(&self, state: &State) -> Vec<PurgeVolume> {
        if self.is_satisfied(state) {
            return Vec::new();
        }
        let candidates = self.candidates(state);
        // Doubling keeps the cost low in the usual case, in which the oldest volume is enough.
        let mut trial = state.clone();
        let mut count = 0;
        while !self.is_satisfied(&trial) {
            if count == candidates.len() {
                return Vec::new();
            }
            let end = (2 * count).clamp(1, candidates.len());
            trial = self.after_purging(&trial, &candidates[count..end]);
            count = end;
        }
        let needed = self.needed(state, &candidates[..count]);
        if !self.is_satisfied(&self.after_purging(state, &needed)) {
            return Vec::new();
        }
        let mut all = state.clones_of(needed.iter().copied());
        all.extend(needed);
        all.into_iter()
            .filter(|id| !state.volumes[id].is_retained())
            .map(|id| self.purge(state, id))
            .collect()
    }

    fn may_purge(&self, state: &State, id: VolumeId) -> bool {
        let is_in_trash = || state.volumes.get(&id).is_some_and(|it| it.trash.is_some());
        state.is_reclaimable(id) || (self.planted.is(Planted::ReclaimsAnyTrash) && is_in_trash())
    }

    /// Returns the volumes to consider, in the order of their deletion.
    fn candidates(&self, state: &State) -> Vec<VolumeId> {
        let tenants = self.demand.tenants(state);
        let oldest = |ids: &mut dyn Iterator<Item = VolumeId>| {
            let own = ids.filter(|id| self.may_purge(state, *id) && tenants.contains(&*state.volumes[id].tenant));
            let sorted = BTreeSet::from_iter(own.filter_map(|id| Some((state.volumes[&id].trash?.since_ms, id))));
            sorted.into_iter().take(RECLAIM_CANDIDATES_MAX)
        };
        let mut all = BTreeSet::from_iter(oldest(&mut state.watchlist().ageing.iter().copied()));
        // Only a volume's own clones hold its snapshots, however many older volumes the trash has.
        all.extend(oldest(&mut state.clones_of(self.demand.volumes(state)).into_iter()));
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns a minimal subset of `candidates` whose purge satisfies the request, provided that the purge of all does.
    /// Earlier candidates are preferred. This is Junker's QuickXplain algorithm.
    fn needed(&self, state: &State, candidates: &[VolumeId]) -> Vec<VolumeId> {
        if self.is_satisfied(state) {
            return Vec::new();
        }
        if candidates.len() <= 1 {
            return candidates.to_vec();
        }
        let (older, newer) = candidates.split_at(candidates.len() / 2);
        let of_newer = self.needed(&self.after_purging(state, older), newer);
        let of_older = self.needed(&self.after_purging(state, &of_newer), older);
        [of_older, of_newer].concat()
    }

    /// Returns a copy of `state` without those volumes among `ids` that can be purged.
    fn after_purging(&self, state: &State, ids: &[VolumeId]) -> State {
        ids.iter().fold(state.clone(), |state, id| {
            self.after_purging_with_clones(&state, *id).unwrap_or(state)
        })
    }

    /// Returns a copy of `state` without volume `id` and its clones, or `None` if one of them must stay.
    fn after_purging_with_clones(&self, state: &State, id: VolumeId) -> Option<State> {
        let tenant = &state.volumes.get(&id)?.tenant;
        let mut trial = state.clone();
        // A clone has a higher id than its origin.
        for id in state.clones_of([id]).into_iter().rev().chain([id]) {
            if !self.may_purge(&trial, id) || trial.volumes[&id].tenant != *tenant {
                return None;
            }
            trial.apply(&self.logged(self.purge(&trial, id).into())).ok()?;
        }
        Some(trial)
    }

    /// Returns whether the request would succeed in `state`.
    pub fn is_satisfied(&self, state: &State) -> bool {
        let apply = |command: Command| state.clone().apply(&self.logged(command));
        match self.demand {
            Demand::Command(command) => match (apply((**command).clone()), &**command) {
                // A purge may remove the hidden snapshot that the clone would have shared. The caller then takes one.
                (Err(refusal), Command::Volume(VolumeCommand::CloneHead(clone)))
                    if refusal.code == Code::SnapshotNotFound =>
                {
                    clone.taken.is_none() && apply(clone.volume.clone().into()).is_ok()
                }
                (result, _) => result.is_ok(),
            },
            Demand::Snapshots(names, details) => state.check_snapshots(names, details).is_ok(),
            Demand::RollBack(rollback) => state.check_rollback(rollback).is_ok(),
        }
    }

    fn purge(&self, state: &State, id: VolumeId) -> PurgeVolume {
        let purpose = match self.demand {
            Demand::Command(_) => "a new or larger volume",
            Demand::Snapshots(..) => "a snapshot",
            Demand::RollBack(_) => "a rollback",
        };
        PurgeVolume {
            volume: VolumeRef::Id(id),
            trash_record: state.volumes[&id].trash,
            cause: format!("it was deleted with --when-unused, and {purpose} needed its resources"),
        }
    }

    fn logged(&self, command: Command) -> Logged {
        Logged {
            time_ms: self.time_ms,
            by: self.by.clone(),
            command,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::ORDINARY_SNAPSHOTS_MAX;
    use crate::state::command::{CreateVolume, DeleteSnapshots, LockSnapshot, RestoreVolume, SetTenant};
    use crate::state::history::tests::{V, clone, delete};
    use crate::state::policy::tenants::Quotas;
    use crate::state::tests::{Fixture, GIB, create};
    use crate::state::volumes::trash::tests::{retain, trash};

    fn volume(name: &str, size_gib: u64) -> CreateVolume {
        CreateVolume {
            tenant: name.split_once('/').unwrap().0.into(),
            ..create(name, size_gib * GIB)
        }
    }

    /// The tenants `a` and `b` may each provision 8 GiB. The volumes get the ids 1, 2 and so on.
    fn cluster(volumes: &[(&str, u64)]) -> Fixture {
        let mut fixture = Fixture::new(3);
        for name in ["a", "b"] {
            let quotas = Quotas {
                provisioned_bytes: Some(8 * GIB),
                ..Quotas::default()
            };
            let tenant = SetTenant {
                name: name.into(),
                create: true,
                qos: None,
                quotas,
                max_lock_ms: None,
            };
            fixture.apply(tenant).unwrap();
        }
        for (name, size_gib) in volumes {
            fixture.apply(volume(name, *size_gib)).unwrap();
        }
        fixture
    }

    fn plan(fixture: &Fixture, demand: &Demand) -> Vec<PurgeVolume> {
        let planner = ReclaimPlanner {
            demand,
            by: None,
            time_ms: 5,
            planted: Planted::Nothing,
        };
        planner.plan(&fixture.0)
    }

    fn demand(command: impl Into<Command>) -> Demand {
        Demand::Command(Box::new(command.into()))
    }

    fn victims(fixture: &Fixture, demand: &Demand) -> Vec<u64> {
        let purges = plan(fixture, demand).into_iter();
        purges.map(|it| fixture.0.find(&it.volume).unwrap().0.0).collect()
    }

    #[test]
    fn reclaim_picks_the_oldest_deleted_volumes_needed_or_none_if_they_do_not_suffice() {
        let mut fixture = cluster(&[("b/x", 4), ("a/manual", 1), ("a/x", 1), ("a/y", 3), ("a/z", 2)]);
        fixture.apply(trash("a/manual", false)).unwrap();
        for name in ["b/x", "a/x", "a/y", "a/z"] {
            fixture.apply(retain(name)).unwrap();
        }
        let expected: [(u64, &[u64]); 6] = [(1, &[]), (2, &[3]), (3, &[4]), (5, &[3, 4]), (7, &[3, 4, 5]), (8, &[])];
        for (size_gib, ids) in expected {
            assert_eq!(victims(&fixture, &demand(volume("a/new", size_gib))), ids, "{size_gib}");
        }
    }

    #[test]
    fn volume_restored_from_trash_or_found_by_recovery_is_not_reclaimed() {
        let mut fixture = cluster(&[("a/x", 8)]);
        let new = demand(volume("a/new", 1));
        fixture.apply(retain("a/x")).unwrap();
        let mut recovered = Fixture(fixture.0.clone());
        let record = recovered.0.volumes.get_mut(&V).unwrap().trash.as_mut();
        record.unwrap().until_ms = None;
        assert!(!recovered.0.is_reclaimable(V));

        let late = plan(&fixture, &new).remove(0);
        let restore = RestoreVolume {
            volume: VolumeRef::Id(V),
            name: None,
        };
        fixture.apply(restore).unwrap();
        fixture.apply(trash("a/x", false)).unwrap();
        assert_eq!(fixture.refused(late), Code::InvalidArgument);
        assert!(plan(&fixture, &new).is_empty());
    }

    #[test]
    fn deleted_volume_with_a_manual_or_locked_snapshot_is_not_reclaimed() {
        for is_locked in [false, true] {
            let mut fixture = cluster(&[("a/x", 8)]);
            let mut take = fixture.ready(V, "s");
            let layer = take.snapshots[0].head;
            // A scheduled snapshot does not retain its volume, so only the lock protects it.
            take.details.schedule = if is_locked { "hourly" } else { "" }.into();
            fixture.apply(take).unwrap();
            if is_locked {
                let lock = LockSnapshot {
                    snapshot: (V, layer),
                    length_ms: 60_000,
                };
                fixture.apply(lock).unwrap();
            }
            fixture.apply(retain("a/x")).unwrap();
            assert!(plan(&fixture, &demand(volume("a/new", 1))).is_empty());
        }
    }

    #[test]
    fn deleted_origin_is_reclaimed_after_its_deleted_clones() {
        let mut fixture = cluster(&[("a/x", 4)]);
        let layer = fixture.take(V, "s");
        let head = CloneHead {
            source: V,
            taken: Some(layer),
            volume: volume("a/clone", 4),
        };
        fixture.apply(head).unwrap();
        fixture.apply(retain("a/x")).unwrap();
        let new = demand(volume("a/new", 8));
        assert!(plan(&fixture, &new).is_empty());
        fixture.apply(retain("a/clone")).unwrap();
        for id in [2, 1] {
            assert_eq!(victims(&fixture, &new), [id]);
            fixture.apply(plan(&fixture, &new).remove(0)).unwrap();
        }
        fixture.apply(volume("a/new", 8)).unwrap();
    }

    #[test]
    fn oldest_deleted_clone_is_reclaimed_when_the_snapshot_limit_is_reached() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(create("unrelated", GIB)).unwrap();
        fixture.apply(retain("unrelated")).unwrap();
        for _ in 0..ORDINARY_SNAPSHOTS_MAX {
            let layer = fixture.take(V, "s");
            let mut clone = clone(V, layer, "clone");
            clone.volume.force = true;
            fixture.apply(clone).unwrap();
            let hide = DeleteSnapshots {
                when_unused: true,
                ..delete(layer)
            };
            fixture.apply(hide).unwrap();
            fixture.apply(retain("clone")).unwrap();
        }
        let snapshot = Demand::Snapshots(vec![(V, "s".into())], SnapshotOptions::default());
        assert_eq!(victims(&fixture, &snapshot), [3]);
        fixture.apply(plan(&fixture, &snapshot).remove(0)).unwrap();
        fixture.take(V, "s");
    }
}
