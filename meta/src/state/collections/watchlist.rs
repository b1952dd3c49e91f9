//! Sets of the records that periodic work and `Status` must visit, so that they need not scan all records. Derived from
//! the state, and not encoded.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{ClientId, DeviceId, Layer, VolumeId};

use crate::limits::SWEEP_MAX;
use crate::state::collections::map::{Map, Set};
use crate::state::model::{State, Volume};

/// A client id together with the name of the principal (authenticated identity) that uses it. The id alone is not
/// enough, because clients choose their own ids, and another principal may claim the same one.
pub(crate) type Client = (ClientId, String);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Watchlist {
    /// The volumes that each client has attached. Excludes repair workers (storage nodes that attach a volume only to
    /// repair it).
    pub(crate) clients: Map<Client, ClientAttachments>,
    /// Volumes with pending background work, for which a storage node may have to attach them even though no replica is
    /// missing and no VM has died. The work is to compare replicas, copy a clone's shared data, deliver snapshot
    /// changes to devices, fence an evicted VM, or allow an import to be undone.
    pub(crate) unsettled: Set<VolumeId>,
    /// Volumes held by a repair worker: a storage node that has attached the volume only to repair it.
    pub(crate) in_repair: Set<VolumeId>,
    /// Volumes that an import, copy or restore is filling, or that it or a metadata recovery has left incomplete.
    pub(crate) unfinished: Set<VolumeId>,
    pub(crate) unclaimed: Set<VolumeId>,
    /// Volumes whose number of replicas or write quorum is changing.
    pub(crate) changing: Set<VolumeId>,
    /// Volumes that are in the trash, or have expiring or scheduled snapshots.
    pub(crate) ageing: Set<VolumeId>,
    /// Volumes with a locked snapshot.
    pub(crate) locked: Set<VolumeId>,
    /// Volumes with a snapshot that the devices have not yet confirmed as frozen, that is, complete and closed to new
    /// content.
    pub(crate) unconfirmed: Set<VolumeId>,
    /// Volumes with a public snapshot.
    pub(crate) public: Set<VolumeId>,
    /// Volumes outside the trash.
    pub(crate) live: Set<VolumeId>,
    /// Volumes with schedules of their own.
    pub(crate) scheduled: Set<VolumeId>,
    /// Volumes with schedules of their own, or with labels that a schedule could select.
    pub(crate) schedulable: Set<VolumeId>,
    /// Volume ids of the clones of each snapshot, keyed by (volume id, snapshot number).
    pub(crate) clones: Map<(VolumeId, Layer), BTreeSet<VolumeId>>,
    /// Principals that have two keys because a key rotation is in progress.
    pub(crate) rotating: Set<String>,
}

/// The volumes that one client has attached.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ClientAttachments {
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// Number of the client's attached volumes for each tenant.
    pub(crate) tenants: BTreeMap<String, u64>,
}

type Change<'a> = (&'a VolumeId, Option<&'a Volume>, Option<&'a Volume>);

impl Watchlist {
    pub(super) fn apply_change(&mut self, change: Change<'_>) {
        let follow = |set: &mut Set<VolumeId>, belongs| super::lookup::update_set(set, change, belongs);
        follow(&mut self.unsettled, |it| {
            let has_work = !it.replicas_equal || it.history.flatten || it.history.is_table_pending();
            it.is_evicted() || it.history.import.is_some() || (has_work && !it.is_held_for_guest())
        });
        follow(&mut self.in_repair, |it| {
            it.holder.as_ref().is_some_and(|holder| holder.repair_worker)
        });
        follow(&mut self.unfinished, |it| {
            it.trash.is_none() && (it.history.import.is_some() || it.is_partial() || it.losses.any())
        });
        follow(&mut self.unclaimed, |it| it.unclaimed);
        follow(&mut self.ageing, |it| {
            let mut snapshots = it.history.snapshots.values();
            it.trash.is_some() || snapshots.any(|it| it.expires_ms.is_some() || !it.schedule.is_empty())
        });
        follow(&mut self.locked, |it| it.history.locked_until_ms().is_some());
        follow(&mut self.unconfirmed, |it| {
            it.history.snapshots.values().any(|it| it.is_unconfirmed())
        });
        follow(&mut self.changing, |it| it.replica_change.is_some());
        follow(&mut self.public, Volume::has_public);
        follow(&mut self.live, |it| it.trash.is_none());
        follow(&mut self.scheduled, |it| !it.attributes.schedules.is_empty());
        follow(&mut self.schedulable, |it| {
            !it.attributes.schedules.is_empty() || !it.attributes.labels.is_empty()
        });
        self.update_clones(change);
        self.update_clients(change);
    }

    fn update_clones(&mut self, (id, old, new): Change<'_>) {
        let [old, new] = [old, new].map(|volume| volume?.history.origin.map(|it| (it.volume, it.layer)));
        if old == new {
            return;
        }
        if let Some(origin) = old
            && self
                .clones
                .get_mut(&origin)
                .is_some_and(|all| all.remove(id) && all.is_empty())
        {
            self.clones.remove(&origin);
        }
        if let Some(origin) = new {
            self.clones.get_or_insert_with(origin, BTreeSet::new).insert(*id);
        }
    }

    fn update_clients(&mut self, (id, old, new): Change<'_>) {
        let [old, new] = [old, new].map(|volume| Some((volume?.client()?, &volume?.tenant)));
        if old == new {
            return;
        }
        if let Some((client, tenant)) = old {
            let held = self.clients.get_mut(&client).expect("the volume was added");
            held.volumes.remove(id);
            let left = held.tenants.remove_entry(tenant).filter(|(_, count)| *count > 1);
            held.tenants.extend(left.map(|(tenant, count)| (tenant, count - 1)));
            if held.volumes.is_empty() {
                self.clients.remove(&client);
            }
        }
        if let Some((client, tenant)) = new {
            let held = self.clients.get_or_insert_with(client, ClientAttachments::default);
            held.volumes.insert(*id);
            *held.tenants.entry(tenant.clone()).or_default() += 1;
        }
    }
}

impl Volume {
    /// Returns the client id and principal name of the client that has the volume attached. `None` if the volume is not
    /// attached, or is attached by a storage node only for repair.
    pub(crate) fn client(&self) -> Option<Client> {
        let holder = self.holder.as_ref().filter(|holder| !holder.repair_worker)?;
        Some((holder.client, holder.principal.clone()))
    }

    /// Returns whether the volume has the temporary name that a copy, restore or import uses while it fills a new
    /// volume.
    pub(crate) fn is_partial(&self) -> bool {
        self.name.ends_with(".copying")
            || self.name.ends_with(cairn_api::names::RESTORING)
            || self.name.contains(".importing-")
    }
}

impl State {
    pub(crate) fn watchlist(&self) -> &Watchlist {
        &self.lookup().watchlist
    }

    /// Returns whether the principal that serves `device` is in the middle of a key rotation.
    pub(crate) fn is_rotating(&self, device: &DeviceId) -> bool {
        let rotating = &self.watchlist().rotating;
        !rotating.is_empty() && rotating.contains(&self.devices[device].principal)
    }
}

/// A cursor that cycles through an ordered collection, [`SWEEP_MAX`] keys at a time. A smaller collection is visited
/// completely each time.
#[derive(Debug, Default)]
pub(crate) struct SweepCursor<K>(K);

impl<K: Ord + Copy + Default> SweepCursor<K> {
    /// Returns the next page of keys, and advances the cursor. `from` must iterate over the keys at or above its
    /// argument.
    pub(crate) fn next<I: Iterator<Item = K>>(&mut self, from: impl FnOnce(K) -> I) -> Vec<K> {
        let mut keys = from(self.0).fuse();
        let page = keys.by_ref().take(SWEEP_MAX).collect();
        self.0 = keys.next().unwrap_or_default();
        page
    }

    pub(crate) fn next_of(&mut self, set: &Set<K>) -> Vec<K> {
        self.next(|from| set.range(from..).copied())
    }
}
