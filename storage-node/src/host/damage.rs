//! Tracks which holders are connected, and notifies them of damaged blocks on this device.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::frame::Class;
use cairn_proto::ids::ClientId;
use cairn_proto::ids::{Correlation, VolumeId};
use cairn_proto::limits::DAMAGED_RUNS_MAX;
use cairn_proto::limits::{PING_LISTED_MS, PINGING_CLIENTS_MAX};
use cairn_proto::message::{Damaged, Envelope, Holder, Message};

use super::limits::{DAMAGE_INTERVAL, DAMAGED_VOLUMES_MAX, HELD_MAX};
use super::{ConnId, DeviceHost, HostAction, ReplicaStore};

impl<S: ReplicaStore> DeviceHost<S> {
    /// Returns up to `HELD_MAX` volumes that are in active use, each with its client's fencing token. A volume counts
    /// if the client with the newest token is connected and has not released it.
    pub(super) fn live_attachments(&self) -> Vec<Holder> {
        let mut held: BTreeSet<Holder> = BTreeSet::new();
        for connection in self.guests() {
            let live = connection.1.holds();
            held.extend(live.filter(|holder| self.rules.seen(holder.volume) == holder.generation));
            if held.len() >= HELD_MAX {
                break;
            }
        }
        held.into_iter().take(HELD_MAX).collect()
    }

    /// Returns up to `PINGING_CLIENTS_MAX` clients that hold a volume and have sent a ping within `PING_LISTED_MS`.
    pub(super) fn pinging_clients(&self) -> Vec<ClientId> {
        let is_recent = |at| self.now.saturating_since(at) < Duration::from_millis(PING_LISTED_MS);
        let connections = self.guests().map(|(_, connection)| connection);
        let pinging = connections.filter(|it| it.last_ping_at.is_some_and(is_recent) && it.holds().next().is_some());
        pinging
            .filter_map(|it| Some(it.peer?.client))
            .take(PINGING_CLIENTS_MAX)
            .collect()
    }

    /// Returns up to `DAMAGED_VOLUMES_MAX` volumes that have known damaged or lost blocks on this device, or a
    /// replica that has lost part of its index.
    pub(super) fn damaged_volumes(&self) -> Vec<VolumeId> {
        let damaged = self.store.damage().map(|(group, ..)| group.volume);
        let damaged = damaged.chain(self.store.lost_replicas().map(|group| group.volume));
        let volumes = BTreeSet::from_iter(damaged.chain(self.store.volumes_with_lost_blocks()));
        volumes.into_iter().take(DAMAGED_VOLUMES_MAX).collect()
    }

    fn guests(&self) -> impl Iterator<Item = (&ConnId, &super::Connection)> {
        self.connections.iter().filter(|(_, c)| c.is_guest())
    }

    /// Returns the time at which clients are next notified of damaged blocks in their volumes, or `None` if there is no
    /// damage or no connection.
    pub(super) fn damage_wake(&self) -> Option<cairn_proto::time::Time> {
        let has_damage = self.store.damaged_blocks() > 0 || self.store.may_have_lost_replicas();
        (has_damage && !self.connections.is_empty()).then_some(self.next_damage)
    }

    /// Notifies each connected client of the damaged blocks that this device has in the client's attached volumes. The
    /// list of damage is bounded, so it is sent in full every time.
    pub(super) fn notify_damage(&mut self) {
        self.next_damage = self.now + DAMAGE_INTERVAL;
        let mut holders: BTreeMap<VolumeId, (ConnId, Holder)> = BTreeMap::new();
        for (conn, connection) in self.guests().filter(|(_, c)| !c.congested) {
            for holder in connection.holds().filter(|holder| self.rules.admit(*holder).is_ok()) {
                // Later entries overwrite earlier ones, because a client that has connected twice listens on the newer
                // connection.
                holders.insert(holder.volume, (*conn, holder));
            }
        }
        let mut notices: Vec<(ConnId, Damaged)> = Vec::new();
        for (group, layer, range) in self.store.damage() {
            let Some((conn, holder)) = holders.get(&group.volume) else {
                continue;
            };
            let open = notices.last_mut().filter(|(to, damaged)| {
                (*to, damaged.holder.group(damaged.group)) == (*conn, group) && damaged.runs.len() < DAMAGED_RUNS_MAX
            });
            match open {
                Some((_, damaged)) => damaged.runs.push((layer, range)),
                None => {
                    let holder = *holder;
                    let runs = vec![(layer, range)];
                    let group = group.index;
                    notices.push((*conn, Damaged { holder, group, runs }));
                }
            }
        }
        for group in self.store.lost_replicas() {
            if let Some((conn, holder)) = holders.get(&group.volume) {
                notices.push((*conn, Damaged::lost_index(*holder, group.index)));
            }
        }
        for (conn, damaged) in notices {
            let envelope = Envelope {
                class: Class::Repair,
                ..Envelope::new(Correlation(0), Message::Damaged(damaged))
            };
            self.actions.push_back(HostAction::Send { conn, envelope });
        }
    }
}
