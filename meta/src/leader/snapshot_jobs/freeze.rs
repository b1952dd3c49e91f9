//! Orders hosts to freeze their guests' file systems during a snapshot attempt.
//!
//! 1. The leader never has to thaw a guest. A host thaws it when its order disappears, and in any case after 10 s.
//! 2. A snapshot counts as frozen only if the host confirms, after the snapshot's cut (the point that fixes its
//!    content), that the guest was still frozen. Otherwise: the guest is frozen, but the cut is late. The host thaws on
//!    its timeout, and the guest writes before the cut.
//! 3. A guest that cannot be frozen still gets its snapshot, which records the reason.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestTurn, VolumeId};
use cairn_proto::time::Time;

use crate::limits::FREEZE_RESPONSE_MS;
use crate::state::State;
use crate::state::history::RequestId;

/// A host's response to an order to freeze a guest's file systems.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FreezeResponse {
    Frozen,
    /// The guest's file systems stayed frozen until the leader ordered the thaw, so they were frozen when the snapshot
    /// was taken.
    Thawed,
    Failed(String),
}

/// An order to a host to freeze, and later thaw, one guest's file systems.
#[derive(Debug)]
pub(crate) struct FreezeOrder {
    /// Unique id of this order to freeze a guest's file systems. A new leader generates a different id for the same
    /// snapshot request, so responses to the old leader's order are ignored.
    pub(crate) id: String,
    /// Authenticated name of the client that has attached the VM's volume. Only this principal receives the order to
    /// freeze the VM's file systems, or may respond to it.
    pub(crate) principal: String,
    pub(crate) guest: Guest,
    pub(crate) thaws: bool,
    volumes: Vec<(VolumeId, GuestTurn)>,
    pub(crate) response: Option<FreezeResponse>,
}

impl FreezeOrder {
    fn is_open(&self) -> bool {
        matches!(self.response, None | Some(FreezeResponse::Frozen))
    }

    fn fail(&mut self, why: &str) {
        self.response = Some(FreezeResponse::Failed(why.to_string()));
    }

    pub(crate) fn handle_response(&mut self, news: FreezeResponse) {
        if self.is_open() && (self.thaws || news != FreezeResponse::Thawed) {
            self.response = Some(news);
        }
    }
}

/// The orders to freeze guests' file systems for one snapshot request. Each guest is frozen only once, however many
/// attempts the snapshot takes.
#[derive(Debug)]
pub(super) struct Freeze {
    orders: Vec<FreezeOrder>,
    without_order: BTreeMap<VolumeId, String>,
    /// Deadline for the hosts to report that they have frozen, or later thawed, their guests' file systems.
    until: Time,
}

impl Freeze {
    pub(super) fn new(state: &State, now: Time, request: RequestId, names: &[(VolumeId, String)]) -> Freeze {
        let mut orders = BTreeMap::new();
        let mut without_order = BTreeMap::new();
        let request = u128::from_be_bytes(request.0);
        let nanos = now.saturating_since(Time::ZERO).as_nanos();
        for (id, _) in names {
            let volume = &state.volumes()[id];
            let holder = volume.holder.as_ref().filter(|_| volume.is_held_for_guest());
            let guest = volume.guests.named().filter(|guest| guest.process.is_some());
            let Some((holder, guest)) = holder.zip(guest) else {
                let why = holder.map_or(
                    "no guest is using the volume",
                    |_| "the process id of the volume's guest is unknown",
                );
                without_order.insert(*id, why.to_string());
                continue;
            };
            let order = orders
                .entry((&holder.principal, guest.name))
                .or_insert_with(|| FreezeOrder {
                    id: format!("{request:x}-{id}-{nanos:x}"),
                    principal: holder.principal.clone(),
                    guest: guest.clone(),
                    thaws: false,
                    volumes: Vec::new(),
                    response: None,
                });
            order.volumes.push((*id, volume.guests.turn));
        }
        Freeze {
            orders: orders.into_values().collect(),
            without_order,
            until: now + Duration::from_millis(FREEZE_RESPONSE_MS),
        }
    }

    pub(super) fn open_orders(&mut self) -> impl Iterator<Item = &mut FreezeOrder> {
        self.orders.iter_mut().filter(|order| order.is_open())
    }

    /// Whether any host has yet to respond to an order to freeze or thaw a guest's file systems. Once the deadline has
    /// passed, marks the unanswered orders as failed.
    pub(super) fn is_waiting(&mut self, now: Time) -> bool {
        let is_late = now >= self.until;
        let mut outstanding = self
            .open_orders()
            .filter(|order| order.response.is_none() || order.thaws);
        if is_late {
            outstanding
                .by_ref()
                .for_each(|order| order.fail("the guest or its host did not respond in time"));
        }
        outstanding.next().is_some()
    }

    /// Orders the hosts to thaw their guests' file systems. Call it once the content of every volume's snapshot is
    /// fixed. Returns the volumes whose file systems were not frozen, with the reasons, or `None` while responses are
    /// outstanding.
    pub(super) fn thaw(&mut self, state: &State, now: Time) -> Option<BTreeMap<VolumeId, String>> {
        for order in self.orders.iter_mut().filter(|order| !order.thaws) {
            (order.thaws, self.until) = (true, now + Duration::from_millis(FREEZE_RESPONSE_MS));
        }
        if self.is_waiting(now) {
            return None;
        }
        let mut unfrozen = self.without_order.clone();
        for order in &self.orders {
            for (id, turn) in &order.volumes {
                if let Some(FreezeResponse::Failed(why)) = &order.response {
                    unfrozen.insert(*id, why.clone());
                } else if state.volumes().get(id).is_none_or(|volume| volume.guests.turn != *turn) {
                    unfrozen.insert(
                        *id,
                        "a guest attached the volume while the snapshot was being taken".to_string(),
                    );
                }
            }
        }
        Some(unfrozen)
    }

    /// Handles a failed snapshot attempt. Marks guests that were already told to thaw as not frozen, because the next
    /// attempt will capture their volumes at a later point, when their file systems are running again.
    pub(super) fn attempt_ended(&mut self) {
        for order in &mut self.orders {
            if order.thaws && !matches!(order.response, Some(FreezeResponse::Failed(_))) {
                order.fail("the snapshot had to be retried after the guest's file systems were thawed");
            }
        }
    }
}
