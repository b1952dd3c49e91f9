//! Finds out whether a volume's guest is alive when another guest claims the volume (rule D10).
//!
//! The new guest repeats its claim until the finding is certain. The old guest is alive once it shows a sign of life
//! well after the first claim, and dead once it has shown none for [`GUEST_SILENCE_MS`]. A deadline in place of the
//! first condition would be wrong: (1) All hosts lose power. (2) A VM starts, and waits for the metadata servers.
//! (3) They return after the deadline, and can't know yet that its predecessor is dead. (4) The VM is refused.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::guests::{Claim, ClaimKind};
use cairn_proto::ids::{ClientId, GuestName, GuestTurn, NodeId, VolumeId};
use cairn_proto::limits::PINGING_CLIENTS_MAX;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::observations::Observations;
use crate::limits::{
    CONTENDER_SILENCE_MS, CONTENDERS_MAX, FOLLOWER_CLAIM_WAIT_MS, GUEST_CONFIRM_MS, GUEST_GONE_VALID_MS,
    GUEST_SILENCE_MS,
};
use crate::state::guests::Liveness;
use crate::state::model::{State, Volume};

const GUEST_SILENCE: Duration = Duration::from_millis(GUEST_SILENCE_MS);
const CONTENDER_SILENCE: Duration = Duration::from_millis(CONTENDER_SILENCE_MS);

/// Facts about a volume's guest that come from the periodic reports of its export.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExportEvidence {
    /// Time of the last report from an export process that would notice the end of the guest.
    pub(crate) reported_at: Option<Time>,
    /// Whether the export has reported that the guest's process has exited.
    pub(crate) has_exited: bool,
}

/// A guest that is waiting for a volume that another guest has.
#[derive(Clone, Copy, Debug)]
struct Contender {
    first_claim_at: Time,
    last_claim_at: Time,
}

#[derive(Debug, Default)]
struct Contest {
    contenders: BTreeMap<(GuestName, ClientId), Contender>,
    /// The turn and the time of the export's last report that the guest has neither a process nor a connection.
    gone: Option<(GuestTurn, Time)>,
}

/// The volumes for which new guests are waiting, and the clients that show signs of life only to devices.
#[derive(Debug, Default)]
pub(super) struct Contests {
    by_volume: BTreeMap<VolumeId, Contest>,
    /// For each node, the time at which it last reported a ping from a client.
    pings: BTreeMap<NodeId, BTreeMap<ClientId, Time>>,
    prune_at: Time,
}

impl Contests {
    fn prune(&mut self, now: Time) {
        if now < self.prune_at {
            return;
        }
        self.prune_at = now + Duration::from_secs(1);
        self.by_volume.retain(|_, contest| {
            let contenders = &mut contest.contenders;
            contenders.retain(|_, it| now < it.last_claim_at + CONTENDER_SILENCE);
            !contenders.is_empty()
        });
        self.pings.retain(|_, clients| {
            clients.retain(|_, at| now < *at + GUEST_SILENCE);
            !clients.is_empty()
        });
    }

    /// Records `claim`, and returns the time since which its guest has been waiting.
    fn enter(&mut self, id: VolumeId, claim: &Claim, now: Time) -> Time {
        let contenders = &mut self.by_volume.entry(id).or_default().contenders;
        let key = (claim.guest.name, claim.run);
        if contenders.len() >= CONTENDERS_MAX && !contenders.contains_key(&key) {
            return now;
        }
        let contender = contenders.entry(key).or_insert(Contender {
            first_claim_at: now,
            last_claim_at: now,
        });
        contender.last_claim_at = now;
        contender.first_claim_at
    }

    fn is_gone(&self, id: VolumeId, turn: GuestTurn, now: Time) -> bool {
        let gone = self.by_volume.get(&id).and_then(|contest| contest.gone);
        gone.is_some_and(|(gone_in, at)| gone_in == turn && now < at + Duration::from_millis(GUEST_GONE_VALID_MS))
    }

    fn pinged_at(&self, client: ClientId) -> Option<Time> {
        self.pings.values().filter_map(|it| it.get(&client)).max().copied()
    }
}

impl Observations {
    /// Records the clients that have recently pinged the devices of `node`.
    pub(crate) fn record_pings(&mut self, node: NodeId, clients: impl Iterator<Item = ClientId>, now: Time) {
        self.contests.prune(now);
        for client in clients {
            let known = self.contests.pings.entry(node).or_default();
            if known.len() < 2 * PINGING_CLIENTS_MAX || known.contains_key(&client) {
                known.insert(client, now);
            }
        }
    }

    /// Iterates over the volumes for which a new guest is waiting.
    pub(crate) fn contested_volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.contests.by_volume.keys().copied()
    }

    /// Records an export's report that the guest of `turn` has neither a process nor a connection.
    pub(crate) fn record_guest_gone(&mut self, id: VolumeId, turn: GuestTurn, now: Time) {
        if let Some(contest) = self.contests.by_volume.get_mut(&id) {
            contest.gone = Some((turn, now));
        }
    }

    /// Returns the finding about the guest of volume `id` that decides `claim`, and records that the claiming guest
    /// waits. The volume must exist.
    pub(crate) fn guest_liveness(
        &mut self,
        state: &State,
        id: VolumeId,
        claim: &Claim,
        export: ExportEvidence,
        now: Time,
    ) -> Liveness {
        self.contests.prune(now);
        let volume = &state.volumes()[&id];
        if claim.kind.is_leaving() || !volume.guests.is_contested_by(claim) {
            return Liveness::Unknown;
        }
        let is_recent = |at: Time| now.saturating_since(at) < GUEST_SILENCE;
        let sign_of_life = export.reported_at.max(self.holder_seen_at(id, volume));
        let is_dead = match claim.kind {
            // D7 has its own time. A guest that has no holder may still have a process.
            ClaimKind::Plug if self.dead_guest(id, state, now).is_none() => {
                let awaits_follower = volume.guests.is_passing_to_kin(claim)
                    && now < self.contests.enter(id, claim, now) + Duration::from_millis(FOLLOWER_CLAIM_WAIT_MS);
                return if awaits_follower {
                    Liveness::Unknown
                } else {
                    Liveness::Alive
                };
            }
            ClaimKind::Plug => !export.reported_at.is_some_and(is_recent),
            _ if self.planted.is(Planted::GuestTakesAtOnce) => true,
            // A command such as `volume export` yields to any guest.
            _ if volume.is_guest_held() && volume.holder.as_ref().is_some_and(|it| it.process.is_command) => true,
            _ => !sign_of_life.is_some_and(is_recent) && self.could_have_seen_guest(state, id, now),
        };
        if is_dead || export.has_exited || self.contests.is_gone(id, volume.guests.turn, now) {
            return Liveness::Dead;
        }
        let confirmed_from = self.contests.enter(id, claim, now) + Duration::from_millis(GUEST_CONFIRM_MS);
        match sign_of_life >= Some(confirmed_from) {
            true => Liveness::Alive,
            false => Liveness::Unknown,
        }
    }

    /// Returns the time at which the client that holds the volume for its guest last reached this leader or a device.
    /// An open connection to a device is not enough: it outlasts a frozen process, and for a while a dead host.
    fn holder_seen_at(&self, id: VolumeId, volume: &Volume) -> Option<Time> {
        let holder = volume.holder.as_ref().filter(|_| volume.is_guest_held())?;
        self.reported_at(id).max(self.contests.pinged_at(holder.client))
    }

    /// Returns whether a sign of life from the guest would have reached this leader for the last `GUEST_SILENCE_MS`.
    /// The time restarts with each grant, each release and each leader.
    fn could_have_seen_guest(&self, state: &State, id: VolumeId, now: Time) -> bool {
        let volume = &state.volumes()[&id];
        let since = match volume.guests.is_displaced {
            true => Some(self.leader_since),
            false => self.guest_known_since(id, volume),
        };
        let may_be_cut_off = volume.is_guest_held()
            && state
                .groups_of(id)
                .any(|(_, group)| self.may_be_partitioned(state, volume, group, GUEST_SILENCE_MS, now));
        self.planted.is(Planted::NoNewsIsDeath)
            || (since.is_some_and(|since| now.saturating_since(since) >= GUEST_SILENCE) && !may_be_cut_off)
    }
}
