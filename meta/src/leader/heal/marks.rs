//! Verifies with the devices two claims for which the leader must not trust a holder: that a snapshot is frozen (rule
//! T2), and that a joining member has all snapshots (rule T3). A snapshot's cut is the last write version that it
//! includes. A replica is frozen up to a cut if it has all data up to that version and accepts no changes to it.
//! Queries and responses travel with heartbeats. Only the confirmation of a snapshot is durable.
//!
//! Admitting a joining member takes three steps:
//! 1. The members and the joiner report the cut up to which they are frozen.
//! 2. Each scans its index to compute a digest of the versions between the joiner's cut and the members' highest cut.
//! 3. If the joiner's digest matches that of a frozen member, the joiner freezes these snapshots and reports that.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, NodeId, Version, VolumeId};
use cairn_proto::limits::MARKS_MAX;
use cairn_proto::marks::{Digest, DigestRange, Mark};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::observations::Observations;
use crate::limits::{
    CONFIRMING_GROUPS_PER_NODE, CONFIRMING_MS, LATE_COPIES_MAX, MARK_HURRY_MS, MARK_WANTED_MS, MARKS_HURRIED_MAX,
    NODE_HEARTBEAT_MS, NODE_SILENCE_MS, SWEEP_MAX,
};
use crate::state::command::{ConfigureGroups, ConfirmSnapshots};
use crate::state::{Refusal, State};

const WANTED: Duration = Duration::from_millis(MARK_WANTED_MS);

/// The leader's pending queries that ask devices which snapshots they have frozen (stored completely and made
/// immutable). Has a few entries for each replica of a group in which a snapshot awaits confirmation or a joining
/// member awaits admission to the in-sync set.
#[derive(Debug, Default)]
pub(super) struct MarkQueries {
    queries: BTreeMap<Key, MarkQuery>,
    admissions: BTreeMap<GroupId, BTreeMap<DeviceId, Admission>>,
    sweep_at: Time,
    /// Volumes whose devices are being asked to confirm that they have stored a new snapshot completely and made it
    /// immutable, with the time at which to stop asking.
    confirming: BTreeMap<VolumeId, Time>,
    /// Volume id at which the round-robin scan for volumes with snapshots that their devices have not yet confirmed
    /// resumes.
    confirming_from: VolumeId,
}

type Key = (DeviceId, GroupId, Option<DigestRange>);

#[derive(Debug, Default)]
struct MarkQuery {
    needed_at: Time,
    sent_at: Time,
    /// Time at which a caller began to wait for this query to a device, or at which the device's response last changed.
    /// Used to detect that the query is making no progress.
    progress_at: Time,
    /// Whether a caller is waiting for the device's response to this query. If so, the device's node is told to send
    /// its heartbeats, which carry the response, more often.
    is_awaited: bool,
    expected: Option<Digest>,
    /// Whether the replica must start empty. See [`Mark::is_obsolete`].
    is_obsolete: bool,
    response: Option<Mark>,
}

#[derive(Clone, Copy, Debug)]
struct Admission {
    since: Time,
    needed_at: Time,
    /// Range of write sequence numbers over which a joining replica and the in-sync members each hash their blocks, to
    /// verify that the joining replica has the same snapshot data. Stays fixed while new snapshots are taken, because
    /// otherwise the computation might never finish.
    walk: Option<DigestRange>,
    /// Whether the warning that the joining replica's snapshot digest differs from the members' has already been
    /// logged.
    is_logged: bool,
}

impl MarkQueries {
    fn query(&mut self, key: Key, now: Time) -> &mut MarkQuery {
        let query = self.queries.entry(key).or_default();
        if !std::mem::replace(&mut query.is_awaited, true) {
            query.progress_at = now;
        }
        query.needed_at = now;
        query
    }

    fn frozen(&mut self, device: DeviceId, group: GroupId, now: Time) -> Option<Version> {
        Some(self.query((device, group, None), now).response?.frozen)
    }

    fn sweep(&mut self, now: Time) {
        if self.sweep_at <= now {
            self.sweep_at = now + WANTED / 4;
            self.queries.retain(|_, it| now < it.needed_at + WANTED);
            self.admissions.retain(|_, joiners| {
                joiners.retain(|_, it| now < it.needed_at + WANTED);
                !joiners.is_empty()
            });
        }
    }
}

/// Returns one query key for each in-sync replica of `volume`. Each identifies the query that asks the replica for the
/// newest snapshot that it has frozen (stored completely and made immutable).
fn members_of(state: &State, volume: VolumeId) -> impl Iterator<Item = Key> {
    state.groups_of(volume).flat_map(move |(index, group)| {
        group
            .in_sync
            .iter()
            .map(move |device| (*device, GroupId { volume, index }, None))
    })
}

impl Observations {
    /// Returns the sequence number of the last write in the newest snapshot of volume `id` that a write quorum of every
    /// replica group has reported as completely stored and immutable (rule T2).
    pub fn frozen_cut(&self, state: &State, id: VolumeId) -> Version {
        let volume = &state.volumes()[&id];
        let quorum = if self.planted.is(Planted::ConfirmedByOne) {
            1
        } else {
            // After a recovery has cancelled a lowering, the guaranteed quorum is below the volume's until a holder
            // confirms it (rule RC4). A hostile holder never does, and must not get by with fewer devices.
            usize::from(volume.write_quorum.max(volume.quorums().write_quorum))
        };
        let cuts = state.groups_of(id).map(|(index, group)| {
            let response = |device| {
                self.marks
                    .queries
                    .get(&(device, GroupId { volume: id, index }, None))?
                    .response
            };
            let mut cuts = Vec::from_iter(
                group
                    .in_sync
                    .iter()
                    .map(|it| response(*it).map_or(Version::ZERO, |it| it.frozen)),
            );
            cuts.sort_unstable();
            cuts.get(cuts.len().saturating_sub(quorum)).copied().unwrap_or_default()
        });
        volume.history.table.cut_up_to(cuts.min().unwrap_or_default())
    }

    /// Records that a caller is waiting for the devices of volume `id` to confirm that they have stored a snapshot
    /// completely and made it immutable, and starts querying them.
    pub fn request_frozen(&mut self, state: &State, id: VolumeId, now: Time) {
        for key in members_of(state, id) {
            self.marks.query(key, now);
        }
        self.marks
            .confirming
            .insert(id, now + Duration::from_millis(CONFIRMING_MS));
        self.record_reader(state, id, now);
    }

    /// Asks devices, a few volumes at a time, to confirm that they have stored new snapshots completely and made them
    /// immutable. Returns a command that records new confirmations, if there are any.
    pub fn confirm_snapshots(&mut self, state: &State, now: Time) -> Option<ConfirmSnapshots> {
        let due = &state.watchlist().unconfirmed;
        let marks = &mut self.marks;
        marks.confirming.retain(|id, until| now < *until && due.contains(id));
        let groups_of = |id: &VolumeId| usize::from(state.volumes()[id].group_count());
        let from = marks.confirming_from;
        let mut groups = marks.confirming.keys().map(groups_of).sum::<usize>();
        for id in due.range(from..).chain(due.range(..from)) {
            if marks.confirming.len() >= SWEEP_MAX || groups >= CONFIRMING_GROUPS_PER_NODE * state.nodes().len() {
                marks.confirming_from = *id;
                break;
            }
            marks.confirming.entry(*id).or_insert_with(|| {
                groups += groups_of(id);
                members_of(state, *id).for_each(|key| marks.queries.entry(key).or_default().needed_at = now);
                now + Duration::from_millis(CONFIRMING_MS)
            });
        }
        let cuts = self
            .marks
            .confirming
            .keys()
            .map(|id| (*id, self.frozen_cut(state, *id)));
        let news = cuts.filter(|(id, cut)| {
            let mut snapshots = state.volumes()[id].history.snapshots.values();
            snapshots.any(|it| it.is_unconfirmed() && it.cut <= *cut)
        });
        let cuts = Vec::from_iter(news.take(SWEEP_MAX));
        (!cuts.is_empty()).then_some(ConfirmSnapshots { cuts })
    }

    /// Keeps joining members out of the in-sync set until the devices have confirmed that they have the same snapshots
    /// as the other members (rule T3). Rewrites each change in the client's `command` that would admit an unconfirmed
    /// joiner, so that it keeps the current membership and only raises the group's configuration epoch.
    ///
    /// Rejecting the change instead would be unsafe: 1. The client sends the request twice. 2. One copy is rejected, so
    /// the client stops waiting for the joiner's writes. 3. The other copy arrives late and succeeds, although the
    /// joiner now lacks writes. Raising the epoch makes the late copy fail.
    ///
    /// # Errors
    /// `busy`, if the request is based on a configuration that this server has not applied.
    pub fn defer_admissions(&mut self, state: &State, command: &mut ConfigureGroups, now: Time) -> Result<(), Refusal> {
        let Ok((volume, record)) = state.find(&command.volume) else {
            return Ok(());
        };
        if record.history.table.committed().is_empty() || command.generation < record.generation {
            return Ok(());
        }
        for change in &mut command.changes {
            let id = GroupId {
                volume,
                index: change.index,
            };
            let Some(group) = state.groups().get(&id).filter(|group| group.epoch <= change.epoch) else {
                continue;
            };
            if group.epoch < change.epoch {
                return Err(Refusal::new(
                    Code::Busy,
                    format!("group {id} has not reached epoch {} yet: try again", change.epoch),
                ));
            }
            let mut are_synced = true;
            for joiner in group.joining.iter().filter(|device| change.in_sync.contains(device)) {
                let new = Admission {
                    since: now,
                    needed_at: now,
                    walk: None,
                    is_logged: false,
                };
                let known = self.marks.admissions.get(&id).and_then(|joiners| joiners.get(joiner));
                let admission = Admission {
                    needed_at: now,
                    ..known.copied().unwrap_or(new)
                };
                are_synced &= self.advance_admission(state, (id, *joiner), admission, now);
            }
            if !are_synced && !self.planted.is(Planted::AdmittedUnconfirmed) {
                (change.in_sync, change.joining) = (group.in_sync.clone(), group.joining.clone());
            }
        }
        Ok(())
    }

    /// Advances the check that must pass before `joiner` is admitted to the in-sync set of group `id`. Returns whether
    /// the joiner has every snapshot that a member had frozen (stored completely and made immutable) when the check
    /// began.
    fn advance_admission(
        &mut self,
        state: &State,
        (id, joiner): (GroupId, DeviceId),
        mut admission: Admission,
        now: Time,
    ) -> bool {
        let is_joining = state
            .groups()
            .get(&id)
            .is_some_and(|group| group.joining.contains(&joiner));
        let is_synced = is_joining && self.verify_joiner(state, (id, joiner), &mut admission, now) == Some(true);
        let joiners = self.marks.admissions.entry(id).or_default();
        match is_joining {
            true => joiners.insert(joiner, admission),
            false => joiners.remove(&joiner),
        };
        is_synced
    }

    /// Queries the devices and decides, by comparing digests, whether the joining replica `joiner` has the same
    /// snapshot data as the in-sync members of group `id`. Returns `None` while a response is missing.
    fn verify_joiner(
        &mut self,
        state: &State,
        (id, joiner): (GroupId, DeviceId),
        admission: &mut Admission,
        now: Time,
    ) -> Option<bool> {
        let group = &state.groups()[&id];
        let history = &state.volumes()[&id.volume].history;
        let members = Vec::from_iter(
            group
                .in_sync
                .iter()
                .copied()
                .filter(|it| self.is_served(it, now) || self.is_unknown(it, now)),
        );
        let cuts = Vec::from_iter(members.iter().map(|member| self.marks.frozen(*member, id, now)));
        let own = self.marks.frozen(joiner, id, now)?;
        if cuts.contains(&None) && now < admission.since + Duration::from_millis(NODE_SILENCE_MS) {
            return None;
        }
        let cut = history.table.cut_up_to(cuts.into_iter().flatten().max()?);
        // Do not trust the joiner's own cut here: a holder can leave a false one on a device that was not a member, and
        // flattening adds blocks below every cut.
        let is_doubted = group.rebuilding.contains(&joiner) || own.generation() <= history.rewritten;
        let lowest = history.origin.map_or(Version::ZERO, |_| Version::OF_ORIGIN);
        let above = if is_doubted { lowest } else { own };
        admission
            .walk
            .take_if(|walk| walk.cut > cut || walk.above > above || history.table.cut_up_to(walk.cut) != walk.cut);
        let walk = *admission.walk.get_or_insert(DigestRange { above, cut });
        if walk.cut <= walk.above {
            return Some(true);
        }
        let responses = members
            .iter()
            .filter_map(|member| self.marks.query((*member, id, Some(walk)), now).response);
        let digests = Vec::from_iter(
            responses
                .filter(|response| response.frozen >= walk.cut)
                .filter_map(|response| response.digest),
        );
        // A replica that may have the only good copy of a block is worth more than its admission.
        let may_be_obsolete = own > Version::ZERO
            && own.generation() <= history.rewritten
            && !self.is_damage_reported(state, id, &joiner);
        // A digest covers versions, not data. An only member may have damage that nobody has found, and a group that
        // waits may lack writes that the joiner has. A member that has not reported may know of lost blocks.
        let is_source_unverified = self.verifications.unverified_only_replica(state, id).is_some();
        let is_awaited = self.open_wait(id, state).is_some() || self.has_unheard_member(state, group, now);
        let query = self.marks.query((joiner, id, Some(walk)), now);
        let response = query.response?;
        query.expected = Some(response.digest?).filter(|digest| digests.contains(digest));
        let differs = query.expected.is_none() && !digests.is_empty() && now >= query.progress_at + WANTED;
        query.is_obsolete = differs && may_be_obsolete && !is_awaited && !is_source_unverified;
        if differs && may_be_obsolete && is_source_unverified && self.late.len() < LATE_COPIES_MAX {
            // The record of a late replica starts the verification of the only member.
            self.late.entry((id, joiner)).or_insert(true);
        }
        let is_news = differs && !std::mem::replace(&mut admission.is_logged, true);
        if is_news && may_be_obsolete {
            tracing::info!(group = %id, device = %joiner, "the snapshots on a returning replica have writes that the \
                 volume has given up: refilling it from the other replicas");
        } else if is_news {
            let client = state.volumes()[&id.volume]
                .holder
                .as_ref()
                .map(|holder| holder.principal.as_str());
            tracing::warn!(group = %id, device = %joiner, client, "snapshot data on a new replica does not match the \
                 other replicas: check the client that copied it");
        }
        Some(query.expected.is_some() && response.frozen >= walk.cut)
    }

    /// Records the `responses` in a node's heartbeat, which say which snapshots its replicas have frozen (stored
    /// completely and made immutable) and carry any requested digests. Returns the next such queries for the node, and
    /// the interval in milliseconds until its next heartbeat.
    pub fn handle_marks(
        &mut self,
        state: &State,
        node: NodeId,
        responses: impl IntoIterator<Item = (DeviceId, Mark)>,
        now: Time,
    ) -> (Vec<(DeviceId, Mark)>, u32) {
        self.marks.sweep(now);
        if self.marks.queries.is_empty() {
            return (Vec::new(), NODE_HEARTBEAT_MS);
        }
        for (device, mark) in responses.into_iter().take(MARKS_MAX) {
            if let Some(query) = self.marks.queries.get_mut(&(device, mark.group, mark.range)) {
                if query.response.replace(mark) != Some(mark) {
                    query.progress_at = now;
                }
                for (joiner, admission) in self.marks.admissions.get(&mark.group).cloned().unwrap_or_default() {
                    self.advance_admission(state, (mark.group, joiner), admission, now);
                }
            }
        }
        let queries = &mut self.marks.queries;
        let first = GroupId {
            volume: VolumeId(0),
            index: GroupIndex(0),
        };
        let of_device = |id: DeviceId| {
            queries
                .range((id, first, None)..)
                .take_while(move |(key, _)| key.0 == id)
        };
        let mut due = Vec::from_iter(
            state
                .devices_of(node)
                .flat_map(|(id, _)| of_device(*id))
                .map(|(key, it)| (it.sent_at, *key)),
        );
        due.sort_unstable();
        let mut to_send = Vec::new();
        let mut hurries = false;
        for (_, key @ (device, group, walk)) in due.into_iter().take(MARKS_MAX) {
            let query = queries.get_mut(&key).expect("it was just listed");
            query.sent_at = now;
            hurries |= query.is_awaited && now < query.progress_at + Duration::from_millis(MARK_HURRY_MS.1);
            to_send.push((
                device,
                Mark {
                    group,
                    range: walk,
                    frozen: Version::ZERO,
                    digest: query.expected,
                    is_obsolete: std::mem::take(&mut query.is_obsolete),
                },
            ));
        }
        hurries &= queries.len() <= MARKS_HURRIED_MAX;
        (to_send, if hurries { MARK_HURRY_MS.0 } else { NODE_HEARTBEAT_MS })
    }
}
