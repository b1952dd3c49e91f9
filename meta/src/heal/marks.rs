//! Verifies with the devices two claims for which the leader must not trust a holder: that a snapshot is frozen (rule
//! T2), and that a joining member has all snapshots (rule T3). Queries and responses travel with heartbeats. Only the
//! confirmation of a snapshot is durable.
//!
//! Admitting a joining member takes three steps:
//! 1. The members and the joiner report the cut up to which they are frozen.
//! 2. Each scans its index to compute a digest of the versions between the joiner's cut and the members' highest cut.
//! 3. If the joiner's digest matches that of a frozen member, the joiner freezes these views and reports that.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, NodeId, Version, VolumeId};
use cairn_proto::limits::MARKS_MAX;
use cairn_proto::marks::{Digest, Mark, Walk};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::view::View;
use crate::limits::{
    CONFIRMING_GROUPS_PER_NODE, CONFIRMING_MS, MARK_HURRY_MS, MARK_WANTED_MS, MARKS_HURRIED_MAX, NODE_HEARTBEAT_MS,
    NODE_SILENCE_MS, SWEEP_MAX,
};
use crate::state::command::{ConfigureGroups, ConfirmSnapshots};
use crate::state::{Refusal, State};

const WANTED: Duration = Duration::from_millis(MARK_WANTED_MS);

/// The leader's pending queries to devices about frozen snapshots. Has a few entries for each replica of a group that
/// awaits a snapshot confirmation or an admission.
#[derive(Debug, Default)]
pub(super) struct Marks {
    questions: BTreeMap<Key, Question>,
    admissions: BTreeMap<GroupId, BTreeMap<DeviceId, Admission>>,
    sweep_at: Time,
    /// Volumes whose devices are being queried about unconfirmed snapshots, with the deadline for each.
    confirming: BTreeMap<VolumeId, Time>,
    /// Volume id at which the scan for more unconfirmed snapshots resumes.
    confirming_from: VolumeId,
}

type Key = (DeviceId, GroupId, Option<Walk>);

#[derive(Debug, Default)]
struct Question {
    wanted: Time,
    sent: Time,
    /// Time at which a caller began to wait for the query, or its response last changed.
    moved: Time,
    /// Whether a caller is waiting for the response, in which case the node is told to send heartbeats faster.
    is_awaited: bool,
    expected: Option<Digest>,
    answer: Option<Mark>,
}

#[derive(Clone, Copy, Debug)]
struct Admission {
    since: Time,
    wanted: Time,
    /// Version range over which the replicas compute digests. Stays fixed while new snapshots are taken, which could
    /// otherwise outrun every scan.
    walk: Option<Walk>,
    /// Whether a warning about differing digests has already been logged.
    is_logged: bool,
}

impl Marks {
    fn ask(&mut self, key: Key, now: Time) -> &mut Question {
        let question = self.questions.entry(key).or_default();
        if !std::mem::replace(&mut question.is_awaited, true) {
            question.moved = now;
        }
        question.wanted = now;
        question
    }

    fn frozen(&mut self, device: DeviceId, group: GroupId, now: Time) -> Option<Version> {
        Some(self.ask((device, group, None), now).answer?.frozen)
    }

    fn sweep(&mut self, now: Time) {
        if self.sweep_at <= now {
            self.sweep_at = now + WANTED / 4;
            self.questions.retain(|_, it| now < it.wanted + WANTED);
            self.admissions.retain(|_, joiners| {
                joiners.retain(|_, it| now < it.wanted + WANTED);
                !joiners.is_empty()
            });
        }
    }
}

/// Returns, for each in-sync replica of `volume`, the key of the query for the cut up to which it is frozen.
fn members_of(state: &State, volume: VolumeId) -> impl Iterator<Item = Key> {
    state.groups_of(volume).flat_map(move |(index, group)| {
        group
            .in_sync
            .iter()
            .map(move |device| (*device, GroupId { volume, index }, None))
    })
}

impl View {
    /// Returns the highest snapshot cut up to which a write quorum of every group of volume `id` has reported being
    /// frozen (rule T2).
    pub fn frozen_cut(&self, state: &State, id: VolumeId) -> Version {
        let volume = &state.volumes()[&id];
        let quorum = if self.planted.is(Planted::ConfirmedByOne) {
            1
        } else {
            usize::from(volume.write_quorum)
        };
        let cuts = state.groups_of(id).map(|(index, group)| {
            let answer = |device| {
                self.marks
                    .questions
                    .get(&(device, GroupId { volume: id, index }, None))?
                    .answer
            };
            let mut cuts = Vec::from_iter(
                group
                    .in_sync
                    .iter()
                    .map(|it| answer(*it).map_or(Version::ZERO, |it| it.frozen)),
            );
            cuts.sort_unstable();
            cuts.get(cuts.len().saturating_sub(quorum)).copied().unwrap_or_default()
        });
        volume.history.table.cut_up_to(cuts.min().unwrap_or_default())
    }

    /// Records that a caller is waiting for the devices to confirm a snapshot of volume `id`, and starts querying them.
    pub fn want_frozen(&mut self, state: &State, id: VolumeId, now: Time) {
        for key in members_of(state, id) {
            self.marks.ask(key, now);
        }
        self.marks
            .confirming
            .insert(id, now + Duration::from_millis(CONFIRMING_MS));
        self.heard_reader(state, id, now);
    }

    /// Queries the devices about unconfirmed snapshots, a few volumes at a time. Returns a command that records new
    /// confirmations, if there are any.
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
                members_of(state, *id).for_each(|key| marks.questions.entry(key).or_default().wanted = now);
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

    /// Removes from a holder's `command` the admissions of joining members that the devices have not yet confirmed
    /// (rule T3).
    ///
    /// Such a change keeps the membership but still raises the epoch. *Why it is not rejected:* 1. The holder sends the
    /// request twice. 2. One copy is rejected, so the holder stops waiting for the joiner's writes. 3. The other copy
    /// arrives late and succeeds.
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
                    format!("group {id} has no epoch {} yet: try again", change.epoch),
                ));
            }
            let mut are_whole = true;
            for joiner in group.joining.iter().filter(|device| change.in_sync.contains(device)) {
                let new = Admission {
                    since: now,
                    wanted: now,
                    walk: None,
                    is_logged: false,
                };
                let known = self.marks.admissions.get(&id).and_then(|joiners| joiners.get(joiner));
                let admission = Admission {
                    wanted: now,
                    ..known.copied().unwrap_or(new)
                };
                are_whole &= self.go_on_admitting(state, (id, *joiner), admission, now);
            }
            if !are_whole && !self.planted.is(Planted::AdmittedUnconfirmed) {
                (change.in_sync, change.joining) = (group.in_sync.clone(), group.joining.clone());
            }
        }
        Ok(())
    }

    /// Advances the admission check of `joiner`. Returns whether it has every snapshot that was frozen on a member when
    /// the admission began.
    fn go_on_admitting(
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
        let is_whole = is_joining && self.judge_joiner(state, (id, joiner), &mut admission, now) == Some(true);
        let joiners = self.marks.admissions.entry(id).or_default();
        match is_joining {
            true => joiners.insert(joiner, admission),
            false => joiners.remove(&joiner),
        };
        is_whole
    }

    /// Queries the devices and decides whether `joiner` has the same frozen snapshots as the members. Returns `None`
    /// while a response is missing.
    fn judge_joiner(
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
        let walk = *admission.walk.get_or_insert(Walk { above, cut });
        if walk.cut <= walk.above {
            return Some(true);
        }
        let answers = members
            .iter()
            .filter_map(|member| self.marks.ask((*member, id, Some(walk)), now).answer);
        let digests = Vec::from_iter(
            answers
                .filter(|answer| answer.frozen >= walk.cut)
                .filter_map(|answer| answer.digest),
        );
        let question = self.marks.ask((joiner, id, Some(walk)), now);
        let answer = question.answer?;
        question.expected = Some(answer.digest?).filter(|digest| digests.contains(digest));
        let differs = question.expected.is_none() && !digests.is_empty() && now >= question.moved + WANTED;
        if differs && !std::mem::replace(&mut admission.is_logged, true) {
            let client = state.volumes()[&id.volume]
                .holder
                .as_ref()
                .map(|holder| holder.principal.as_str());
            tracing::warn!(group = %id, device = %joiner, client, "a new replica differs from the snapshots: check the client");
        }
        Some(question.expected.is_some() && answer.frozen >= walk.cut)
    }

    /// Records a node's responses to queries about frozen snapshots. Returns the next queries for the node, and the
    /// interval in milliseconds until its next heartbeat.
    pub fn heard_marks(
        &mut self,
        state: &State,
        node: NodeId,
        answers: impl IntoIterator<Item = (DeviceId, Mark)>,
        now: Time,
    ) -> (Vec<(DeviceId, Mark)>, u32) {
        self.marks.sweep(now);
        if self.marks.questions.is_empty() {
            return (Vec::new(), NODE_HEARTBEAT_MS);
        }
        for (device, mark) in answers.into_iter().take(MARKS_MAX) {
            if let Some(question) = self.marks.questions.get_mut(&(device, mark.group, mark.walk)) {
                if question.answer.replace(mark) != Some(mark) {
                    question.moved = now;
                }
                for (joiner, admission) in self.marks.admissions.get(&mark.group).cloned().unwrap_or_default() {
                    self.go_on_admitting(state, (mark.group, joiner), admission, now);
                }
            }
        }
        let questions = &mut self.marks.questions;
        let first = GroupId {
            volume: VolumeId(0),
            index: GroupIndex(0),
        };
        let of_device = |id: DeviceId| {
            questions
                .range((id, first, None)..)
                .take_while(move |(key, _)| key.0 == id)
        };
        let mut due = Vec::from_iter(
            state
                .devices_of(node)
                .flat_map(|(id, _)| of_device(*id))
                .map(|(key, it)| (it.sent, *key)),
        );
        due.sort_unstable();
        let mut asked = Vec::new();
        let mut hurries = false;
        for (_, key @ (device, group, walk)) in due.into_iter().take(MARKS_MAX) {
            let question = questions.get_mut(&key).expect("it was just listed");
            question.sent = now;
            hurries |= question.is_awaited && now < question.moved + Duration::from_millis(MARK_HURRY_MS.1);
            asked.push((
                device,
                Mark {
                    group,
                    walk,
                    frozen: Version::ZERO,
                    digest: question.expected,
                },
            ));
        }
        hurries &= questions.len() <= MARKS_HURRIED_MAX;
        (asked, if hurries { MARK_HURRY_MS.0 } else { NODE_HEARTBEAT_MS })
    }
}
