//! Secondary indexes over the state, so that no command has to scan all records.
//!
//! The indexes keep a cheap copy of each map and update themselves from the differences to it, so no change can bypass
//! them. They are up to date between commands; a command that needs to see its own changes calls
//! [`State::update_lookup`].

use std::ops::Bound;

use cairn_proto::ids::{DeviceId, DiskUuid, NodeId, VolumeId};
use cairn_proto::keys::Fingerprint;

use crate::state::access::principals::Principal;
use crate::state::cluster::exports::Export;
use crate::state::collections::map::{Map, Set};
use crate::state::history::{RequestId, Snapshot};
use crate::state::model::{Device, Node, State, Volume};
use crate::state::policy::profiles::Medium;
use crate::state::policy::tenants::QuotaUsage;
use crate::state::recovery::DiscoveredVolume;
use crate::state::targets::Target;

/// The secondary indexes over the state, with copies of the state's maps as of the last index update, which are
/// compared with the current maps to find what changed. Derived data that Raft snapshots do not encode.
#[derive(Clone, Default)]
pub(crate) struct Lookup {
    volumes: Map<VolumeId, Volume>,
    discovered: Map<VolumeId, DiscoveredVolume>,
    devices: Map<DeviceId, Device>,
    promises: Map<DeviceId, u128>,
    nodes: Map<NodeId, Node>,
    exports: Map<String, Export>,
    targets: Map<VolumeId, Target>,
    principals: Map<String, Principal>,
    tables: Tables,
}

/// The secondary indexes and counters derived from the state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tables {
    pub(crate) watchlist: super::watchlist::Watchlist,
    /// Total number of snapshots and bookmarks of all volumes.
    pub(crate) snapshots: usize,
    /// Number of public snapshots, including those of volumes in the trash.
    pub(crate) public_snapshots: usize,
    /// Resource usage of each tenant that has at least one volume.
    pub(crate) quota_usage: Map<String, QuotaUsage>,

    pub listings: Listings,
    /// Attached volumes, indexed by the principal name of the client that has attached them.
    pub(crate) volumes_by_holder: Table<String, VolumeId>,
    /// Volumes that a VM uses, indexed by the export process that serves them to the VM. Each volume is listed under
    /// both the export id recorded for the VM and the client id of the process that last served it.
    pub(crate) volumes_by_export: Table<[u8; 16], VolumeId>,
    pub(crate) volumes_by_uuid: Table<DiskUuid, VolumeId>,
    pub(crate) volumes_by_origin: Table<VolumeId, VolumeId>,
    /// The clones that have a locked snapshot or clones of their own, by origin. A search for locks visits only these,
    /// so it is cheap even for an image with thousands of clones.
    pub(crate) locked_or_cloned_by_origin: Table<VolumeId, VolumeId>,
    /// Volumes, indexed by the ids of the requests that took their snapshots.
    pub volumes_by_request: Table<RequestId, VolumeId>,
    /// Volumes, indexed by a hash of the tenant, key and value of each of their labels.
    pub(crate) volumes_by_label: Table<u64, VolumeId>,
    /// Volumes, indexed by the VM that last used them.
    pub(crate) volumes_by_vm: Table<cairn_proto::ids::Family, VolumeId>,
    pub(crate) discovered_by_origin: Table<VolumeId, VolumeId>,
    pub(crate) discovered_by_name: Table<String, VolumeId>,
    /// Volumes outside the trash by (profile name, replica count). Omits those without a profile that have at least the
    /// default number of replicas.
    pub(crate) volumes_by_replicas: Table<(String, u8), VolumeId>,
    /// Number of volumes for each (profile name, replica count).
    pub(crate) volumes_per_profile: Map<(String, u8), u64>,
    pub(crate) commitments: crate::state::nodes::space::Commitments,
    /// Devices indexed by storage medium. Excludes replaced and removed devices.
    pub(crate) devices_by_medium: Table<Medium, DeviceId>,
    pub(crate) devices_by_node: Table<NodeId, DeviceId>,
    pub devices_by_principal: Table<String, DeviceId>,
    pub nodes_by_name: Table<String, NodeId>,
    pub(crate) nodes_by_principal: Table<String, NodeId>,
    pub(crate) exports_by_identity: Table<[String; 3], String>,
    pub(crate) exports_by_principal: Table<String, String>,
    /// Names of the exports, by their principal and each of their ids.
    pub(crate) exports_by_id: Table<(String, [u8; 16]), String>,
    /// Volumes, indexed by the NQNs of their allowed initiators.
    pub(crate) targets_by_nqn: Table<String, VolumeId>,
    /// Volumes with initiators, indexed by the exports that are their paths.
    pub(crate) targets_by_path: Table<String, VolumeId>,
    /// Number of volumes for each export that is a path.
    pub(crate) targets_per_path: Map<String, u64>,
    pub(crate) targets_with_denials: Set<VolumeId>,
    /// Volumes with an allowed initiator, all of whose exports were removed.
    pub(crate) targets_without_paths: Set<VolumeId>,
    /// Volumes with an allowed initiator whose entry predates a metadata recovery.
    pub(crate) unconfirmed_targets: Set<VolumeId>,
    pub(crate) principals_by_key: Table<Fingerprint, String>,
    /// Names of the principals with role `hypervisor`, by each tenant to which they are restricted.
    pub(crate) hypervisors_by_tenant: Table<String, String>,
}

impl Tables {
    fn apply_target_change(&mut self, change: Change<'_, VolumeId, Target>) {
        self.targets_by_nqn
            .apply_change(change, |it| Vec::from_iter(it.allowed().map(|it| it.nqn.clone())));
        self.targets_by_path.apply_change(change, |it| it.paths.clone());
        update_counts(&mut self.targets_per_path, change, |it| it.paths.clone());
        update_set(&mut self.targets_with_denials, change, |it| {
            it.denied().next().is_some()
        });
        update_set(&mut self.targets_without_paths, change, |it| {
            it.paths.is_empty() && it.allowed().next().is_some()
        });
        update_set(&mut self.unconfirmed_targets, change, |it| {
            it.allowed().any(|it| it.is_unconfirmed)
        });
    }
}

/// A secondary index from a key to the ids of the records with that key. `None` is never stored; it only serves as the
/// lower bound of a range search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table<K: Ord, I: Ord>(Set<(K, Option<I>)>);

impl<K: Ord + Clone, I: Ord + Clone> Table<K, I> {
    /// Iterates in order over the ids of the records with `key`.
    pub fn of<Q: Into<K>>(&self, key: Q) -> impl Iterator<Item = &I> + use<'_, K, I, Q> {
        let key = key.into();
        let later = self.0.range((key.clone(), None)..);
        later.map_while(move |(found, id)| id.as_ref().filter(|_| *found == key))
    }

    fn apply_change<V, L: IntoIterator<Item = K>>(&mut self, (id, old, new): Change<'_, I, V>, keys: impl Fn(&V) -> L) {
        let of = |record: Option<&V>| record.map(&keys).into_iter().flatten();
        if of(old).ne(of(new)) {
            for key in of(old) {
                self.0.remove(&(key, Some(id.clone())));
            }
            self.0.extend(of(new).map(|key| (key, Some(id.clone()))));
        }
    }
}

impl<K: Ord, I: Ord> Default for Table<K, I> {
    fn default() -> Self {
        Table(Set::new())
    }
}

/// Sorted indexes that the volume-listing RPCs page through.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listings {
    pub live: Listing<String>,
    pub scheduled: Listing<String>,
    pub with_snapshots: Listing<VolumeId>,
    pub trash: Listing<VolumeId>,
}

/// A class of callers that may see a volume in listings.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Audience {
    All,
    Public,
    Tenant(String),
}

/// A subset of the volumes, sorted by a key for paginated listing. Kept separately for each `Audience`: the class of
/// callers, such as one tenant, that may see the volumes.
#[derive(Clone, Debug)]
pub struct Listing<K: Ord> {
    /// Computes a volume's sort key, or `None` if the volume is not in this listing. Keys are unique.
    pub(crate) key: fn(VolumeId, &Volume) -> Option<K>,
    /// The sorted keys of the volumes that each class of callers may see. Each key is paired with the volume id, so
    /// that two entries stay distinct during an update in which one volume takes over another's key, such as its name.
    keys: Map<Audience, Set<(K, VolumeId)>>,
}

impl Default for Listings {
    fn default() -> Listings {
        Listings {
            live: Listing::new(|_, it| it.trash.is_none().then(|| it.name.clone())),
            scheduled: Listing::new(|_, it| {
                (it.trash.is_none() && !it.attributes.schedules.is_empty()).then(|| it.name.clone())
            }),
            with_snapshots: Listing::new(|id, it| {
                (it.offers_snapshots() && !it.history.snapshots.is_empty()).then_some(id)
            }),
            trash: Listing::new(|id, it| it.trash.is_some().then_some(id)),
        }
    }
}

impl Listings {
    fn apply_change(&mut self, change: Change<'_, VolumeId, Volume>) {
        self.live.apply_change(change);
        self.scheduled.apply_change(change);
        self.with_snapshots.apply_change(change);
        self.trash.apply_change(change);
    }
}

impl<K: Ord + Clone> Listing<K> {
    fn new(key: fn(VolumeId, &Volume) -> Option<K>) -> Self {
        Listing {
            key,
            keys: Map::default(),
        }
    }

    pub(crate) fn keys(&self, audience: Audience, from: Bound<K>) -> impl Iterator<Item = &K> {
        let id = VolumeId(if matches!(from, Bound::Included(_)) {
            0
        } else {
            u64::MAX
        });
        let range = (from.map(|key| (key, id)), Bound::Unbounded);
        self.keys
            .get(&audience)
            .map(|keys| keys.range(range))
            .into_iter()
            .flatten()
            .map(|(key, _)| key)
    }

    fn apply_change(&mut self, (id, old, new): Change<'_, VolumeId, Volume>) {
        let place = |it: &Volume| {
            let key = ((self.key)(*id, it)?, *id);
            let tenant = (!it.tenant.is_empty()).then(|| Audience::Tenant(it.tenant.clone()));
            Some((
                key,
                [Some(Audience::All), it.has_public().then_some(Audience::Public), tenant],
            ))
        };
        let old = old.and_then(place);
        let new = new.and_then(place);
        if old == new {
            return;
        }
        if let Some((key, audiences)) = old {
            for audience in audiences.iter().flatten() {
                let keys = self.keys.get_mut(audience).expect("the volume was listed");
                keys.remove(&key);
                if keys.is_empty() {
                    self.keys.remove(audience);
                }
            }
        }
        if let Some((key, audiences)) = new {
            for audience in audiences.into_iter().flatten() {
                self.keys.get_or_insert_with(audience, Set::new).insert(key.clone());
            }
        }
    }
}

impl<K: Ord> PartialEq for Listing<K> {
    fn eq(&self, other: &Self) -> bool {
        self.keys == other.keys
    }
}

impl<K: Ord> Eq for Listing<K> {}

type Change<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

fn apply_diff<K: Ord + Clone, V: Clone + Eq>(
    seen: &mut Map<K, V>,
    now: &Map<K, V>,
    note: impl FnMut(Change<'_, K, V>),
) {
    now.changes_since(seen).for_each(note);
    *seen = now.clone();
}

pub(super) fn update_set<V>(set: &mut Set<VolumeId>, (id, old, new): Change<'_, VolumeId, V>, belongs: fn(&V) -> bool) {
    match (old.is_some_and(belongs), new.is_some_and(belongs)) {
        (false, true) => set.insert(*id),
        (true, false) => set.remove(id),
        _ => None,
    };
}

fn update_counts<K: Ord + Clone, V, L: IntoIterator<Item = K>>(
    counts: &mut Map<K, u64>,
    (_, old, new): Change<'_, VolumeId, V>,
    keys: fn(&V) -> L,
) {
    for key in new.into_iter().flat_map(keys) {
        *counts.get_or_insert_with(key, || 0) += 1;
    }
    for key in old.into_iter().flat_map(keys) {
        if let Some(count @ 2..) = counts.remove(&key) {
            counts.insert(key, count - 1);
        }
    }
}

impl State {
    /// Returns the secondary indexes of the state.
    pub fn lookup(&self) -> &Tables {
        &self.lookup.tables
    }

    /// Iterates over the devices of `node`, including replaced and removed ones.
    pub fn devices_of(&self, node: NodeId) -> impl Iterator<Item = (&DeviceId, &Device)> {
        self.lookup().devices_by_node.of(node).map(|id| (id, &self.devices[id]))
    }

    pub(in crate::state) fn update_lookup(&mut self) {
        let promises = self.promises().clone();
        let seen = &mut self.lookup;
        let origin = |it: &Volume| Some(it.history.origin?.volume);
        let tables = &mut seen.tables;
        apply_diff(&mut seen.volumes, &self.volumes, |change| {
            let count = |volume: Option<&Volume>| volume.map_or(0, |it| it.history.snapshots.len());
            tables.snapshots = tables.snapshots + count(change.2) - count(change.1);
            let public = |it: &Volume| it.history.snapshots.values().filter(|it| it.public).count();
            tables.public_snapshots = tables.public_snapshots + change.2.map_or(0, public) - change.1.map_or(0, public);
            QuotaUsage::apply_change(&mut tables.quota_usage, change.1, change.2);

            tables
                .volumes_by_holder
                .apply_change(change, |it| Some(it.holder.as_ref()?.principal.clone()));
            tables.volumes_by_uuid.apply_change(change, |it| [it.identity.uuid]);
            tables.volumes_by_origin.apply_change(change, origin);
            tables.volumes_by_label.apply_change(change, Volume::label_hashes);
            tables.volumes_by_vm.apply_change(change, Volume::last_vm);
            tables.locked_or_cloned_by_origin.apply_change(change, |it| {
                let mut snapshots = it.history.snapshots.values();
                origin(it).filter(|_| snapshots.any(|it| it.lock.is_some() || it.is_cloned()))
            });
            tables.volumes_by_request.apply_change(change, |it| {
                Vec::from_iter(it.history.snapshots.values().filter_map(Snapshot::open_request))
            });
            tables.volumes_by_export.apply_change(change, |it| {
                let owner = it.guests.guest.as_ref().filter(|_| it.trash.is_none());
                let ids = owner.map(|owner| [owner.guest.export.0, owner.last.run.0]);
                ids.into_iter().flatten().filter(|id| *id != [0; 16])
            });
            tables.volumes_by_replicas.apply_change(change, |it| {
                let may_be_few = !it.profile.is_empty() || it.replicas < crate::limits::DEFAULT_REPLICAS;
                (may_be_few && it.trash.is_none()).then(|| (it.profile.clone(), it.replicas))
            });
            update_counts(&mut tables.volumes_per_profile, change, |it| {
                (!it.profile.is_empty()).then(|| (it.profile.clone(), it.replicas))
            });
            tables.watchlist.apply_change(change);
            tables.listings.apply_change(change);
        });
        apply_diff(&mut seen.discovered, &self.recovery.discovered, |change| {
            tables
                .discovered_by_origin
                .apply_change(change, |it| origin(it.record.as_ref()?));
            tables
                .discovered_by_name
                .apply_change(change, |it| it.name().map(String::from));
        });
        // Apply the changed promises against the old device records first, then the changed devices.
        apply_diff(&mut seen.promises, &promises, |(id, old, new)| {
            tables
                .commitments
                .apply_change([old, new].map(|promise| (seen.devices.get(id), promise)));
        });
        apply_diff(&mut seen.devices, &self.devices, |change| {
            tables
                .commitments
                .apply_change([change.1, change.2].map(|device| (device, promises.get(change.0))));
            tables.devices_by_node.apply_change(change, |it| [it.node]);
            tables
                .devices_by_medium
                .apply_change(change, |it| it.medium().filter(|_| it.is_in_use()));
            tables
                .devices_by_principal
                .apply_change(change, |it| [it.principal.clone()]);
        });
        apply_diff(&mut seen.nodes, &self.nodes, |change| {
            tables.nodes_by_name.apply_change(change, |it| [it.name.clone()]);
            tables
                .nodes_by_principal
                .apply_change(change, |it| [it.principal.clone()]);
        });
        apply_diff(&mut seen.exports, &self.exports, |change| {
            tables.exports_by_identity.apply_change(change, |it| [it.identity()]);
            tables.exports_by_id.apply_change(change, |it| {
                Vec::from_iter(it.ids.iter().map(|id| (it.principal.clone(), *id)))
            });
            tables
                .exports_by_principal
                .apply_change(change, |it| [it.principal.clone()]);
        });
        apply_diff(&mut seen.targets, self.targets.by_volume(), |change| {
            tables.apply_target_change(change)
        });
        apply_diff(&mut seen.principals, &self.principals, |change| {
            tables.principals_by_key.apply_change(change, Principal::keys);
            tables.hypervisors_by_tenant.apply_change(change, |it| {
                match it.profile.roles.has(cairn_trust::Role::Hypervisor) {
                    true => it.profile.tenants.clone(),
                    false => Vec::new(),
                }
            });
            match change.2.is_some_and(|it| it.old_key.is_some()) {
                true => tables.watchlist.rotating.insert(change.0.clone()),
                false => tables.watchlist.rotating.remove(change.0),
            };
        });
    }
}

/// Compares only the indexes. The map copies are skipped, because `State` compares the original maps.
impl PartialEq for Lookup {
    fn eq(&self, other: &Lookup) -> bool {
        self.tables == other.tables
    }
}

impl Eq for Lookup {}

impl std::fmt::Debug for Lookup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.tables.fmt(f)
    }
}
