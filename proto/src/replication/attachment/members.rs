//! The devices of an attachment: connection, seal, latency and read grant of each. Their roles are the groups'
//! business.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::describe::Describing;
use super::requests::{DeviceQuery, Purpose};
use super::views::Viewing;
use super::{Coordinator, Timer};
use crate::capability::Capability;
use crate::card::DeviceCard;
use crate::frame::Class;
use crate::ids::{CommitSeq, DeviceId, GroupIndex};
use crate::message::{Confirm, Failed, Message, Seal};
use crate::replication::GroupConfig;
use crate::replication::api::{Notice, RequestId};
use crate::replication::group::{Mask, Slot};
use crate::replication::limits::{CUT_PAIRS_MAX, ReplicationLimits};
use crate::table::{Key, Table};
use crate::time::Time;

/// The number of a device in an attachment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MemberId(u32);

impl Key for MemberId {
    fn at(place: usize) -> MemberId {
        MemberId(u32::try_from(place).expect("a volume has few devices"))
    }

    fn place(self) -> usize {
        self.0 as usize
    }
}

/// All devices that are, or were, members of some group.
#[derive(Default)]
pub(crate) struct Members {
    table: Table<MemberId, Member>,
    by_device: BTreeMap<DeviceId, MemberId>,
    /// Whether devices were added since the driver was told.
    pub(super) have_changed: bool,
    /// Pairs (source, reader) that could not connect, and when to try again.
    cut: BTreeMap<(MemberId, MemberId), Time>,
}

impl Members {
    /// The member that this device is, if there is one.
    pub(crate) fn find(&self, device: DeviceId) -> Option<MemberId> {
        self.by_device.get(&device).copied()
    }

    /// The same, and adds the device if it is new.
    pub(crate) fn add(&mut self, device: DeviceId, now: Time) -> MemberId {
        self.find(device).unwrap_or_else(|| {
            let member = self.table.push(Member::new(device, now));
            self.by_device.insert(device, member);
            self.have_changed = true;
            member
        })
    }

    /// Whether this pair (source, reader) could not connect a short while ago.
    pub(crate) fn is_cut(&self, pair: (MemberId, MemberId), now: Time) -> bool {
        self.cut.get(&pair).is_some_and(|until| now < *until)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = MemberId> + use<> {
        self.table.keys()
    }

    pub(super) fn values(&self) -> std::slice::Iter<'_, Member> {
        self.table.values()
    }

    /// Drops all read grants.
    pub(super) fn stop(&mut self) {
        for member in self.table.values_mut() {
            member.grant_until = Time::ZERO;
        }
    }
}

impl std::ops::Index<MemberId> for Members {
    type Output = Member;

    fn index(&self, member: MemberId) -> &Member {
        &self.table[member]
    }
}

impl std::ops::IndexMut<MemberId> for Members {
    fn index_mut(&mut self, member: MemberId) -> &mut Member {
        &mut self.table[member]
    }
}

/// A device that is a member of at least one group of the volume.
pub(crate) struct Member {
    pub(crate) device: DeviceId,
    /// The groups that know it, and its slot in each.
    pub(crate) groups: Vec<(GroupIndex, Slot)>,
    /// The last configuration that has named it, for its seal.
    pub(crate) named_in: Option<Box<(GroupIndex, GroupConfig)>>,
    /// In how many groups it is joining.
    pub(crate) joining: usize,
    pub(crate) connected: bool,
    /// When `connected` changed last.
    pub(crate) since: Time,
    /// Whether the last attempt to connect failed at once.
    pub(crate) refused: bool,
    /// Whether our generation is durable on it, as it said on the current connection.
    pub(crate) sealed: bool,
    pub(crate) describing: Describing,
    pub(crate) viewing: Viewing,
    /// The highest commit sequence that was seen of it.
    pub(crate) commit: CommitSeq,
    /// The commit sequence that it recovered at its start, by its last hello.
    pub(crate) recovered: Option<CommitSeq>,
    /// We may read by its grant until then (rule 8).
    pub(crate) grant_until: Time,
    /// Its card for other devices, from the current connection or an earlier one.
    pub(crate) card: Option<Arc<DeviceCard>>,
    /// Whether it can fetch, as said on the current connection.
    pub(crate) can_fetch: bool,
    /// The latest request that it answered at our generation (rule 17).
    pub(crate) confirmed: Option<RequestId>,
    /// The open request that asks it to confirm our generation.
    pub(crate) confirming: Option<RequestId>,
    /// Of its reads.
    pub(crate) latency: Latency,
    /// Of its confirmations.
    pub(crate) confirm_latency: Latency,
    /// Of its writes.
    pub(crate) write_latency: Latency,
    /// When it last answered a write.
    pub(crate) write_sampled: Option<Time>,
    /// When it last gave an answer that shows its disk at work.
    pub(crate) progressed: Time,
}

impl Member {
    pub(crate) fn new(device: DeviceId, now: Time) -> Member {
        Member {
            device,
            groups: Vec::new(),
            named_in: None,
            joining: 0,
            connected: false,
            since: now,
            refused: false,
            sealed: false,
            describing: Describing::Due,
            viewing: Viewing::default(),
            commit: CommitSeq(0),
            recovered: None,
            grant_until: Time::ZERO,
            card: None,
            can_fetch: false,
            confirmed: None,
            confirming: None,
            latency: Latency::default(),
            confirm_latency: Latency::default(),
            write_latency: Latency::default(),
            write_sampled: None,
            progressed: Time::ZERO,
        }
    }

    /// Notes what a hello says. `Some(expected)` if the device has forgotten something that it had acknowledged (rule
    /// 27).
    ///
    /// After a restart the commit sequence that it *recovered* counts. The current one would hide that a device has
    /// forgotten something, if it has committed for others since.
    pub(crate) fn hello(&mut self, commit: CommitSeq, recovered: CommitSeq) -> Option<CommitSeq> {
        let expected = self.commit;
        let has = match self.recovered {
            Some(before) if before != recovered => recovered,
            _ => commit,
        };
        self.recovered = Some(recovered);
        if has < expected {
            self.commit = commit;
            return Some(expected);
        }
        self.commit = commit.max(expected);
        None
    }

    /// It has answered this request at our generation, perhaps with a read grant that lasts until then (rule 8).
    pub(super) fn confirm(&mut self, request: RequestId, grant_until: Option<Time>) {
        self.confirmed = self.confirmed.max(Some(request));
        self.grant_until = grant_until.map_or(self.grant_until, |until| self.grant_until.max(until));
    }

    /// It has answered a write after so long.
    pub(crate) fn wrote(&mut self, now: Time, took: Duration) {
        self.write_latency.sample(took);
        self.write_sampled = Some(now);
    }

    pub(crate) fn saw_commit(&mut self, commit: CommitSeq) {
        self.commit = self.commit.max(commit);
    }

    /// Whether it confirms a read that began with this request number (rule 17).
    pub(crate) fn vouches(&self, now: Time, began: RequestId) -> bool {
        self.has_grant(now) || self.confirmed.is_some_and(|confirmed| confirmed >= began)
    }

    pub(crate) fn has_grant(&self, now: Time) -> bool {
        self.grant_until > now
    }
}

/// How long a member takes to answer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Latency {
    mean_ns: u64,
    deviation_ns: u64,
}

impl Latency {
    pub(crate) fn sample(&mut self, took: Duration) {
        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX / 16);
        if self.mean_ns == 0 {
            (self.mean_ns, self.deviation_ns) = (took, took / 2);
            return;
        }
        let off = took.abs_diff(self.mean_ns);
        self.deviation_ns = self.deviation_ns - self.deviation_ns / 4 + off / 4;
        self.mean_ns = self.mean_ns - self.mean_ns / 8 + took / 8;
    }

    /// It has not answered for that long.
    pub(crate) fn silent_for(&mut self, span: Duration) {
        self.mean_ns = self
            .mean_ns
            .max(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX / 16));
    }

    /// Whether anything was measured.
    pub(crate) fn is_known(&self) -> bool {
        self.mean_ns > 0
    }

    /// Members are ordered by this, fastest first.
    pub(crate) fn expected_ns(&self) -> u64 {
        self.mean_ns
    }

    /// How long to wait for an answer before another member is asked.
    pub(crate) fn hedge_after(&self, limits: &ReplicationLimits) -> Duration {
        if self.mean_ns == 0 {
            return limits.hedge_max;
        }
        let usual = Duration::from_nanos(self.mean_ns.saturating_add(self.deviation_ns.saturating_mul(4)));
        usual.clamp(limits.hedge_min, limits.hedge_max)
    }
}

impl Context {
    /// A device refused something: the log gets its words.
    pub(crate) fn refused(&mut self, m: MemberId, words: String) {
        let device = self.members[m].device;
        self.notice(Notice::Refused { device, words });
    }

    /// Asks a device as a whole.
    pub(super) fn ask(&mut self, m: MemberId, message: Message, ask: DeviceQuery) -> RequestId {
        let devices = vec![self.members[m].device];
        self.send(
            devices,
            Mask::one(Slot::default()),
            Class::Guest,
            message,
            Purpose::Device(m, ask),
        )
    }

    /// A member could not connect to another one, so for a while it is not told to fetch from it. The number of such
    /// pairs is bounded: of too many, the one that would be tried again first is dropped.
    pub(crate) fn note_cut(&mut self, pair: (MemberId, MemberId), failed: &Failed) {
        let (now, pause) = (self.now, self.limits.fetch_pause);
        let cut = &mut self.members.cut;
        let known = cut.insert(pair, now + pause);
        if cut.len() > CUT_PAIRS_MAX {
            let first = cut.iter().min_by_key(|(pair, until)| (**until, **pair));
            let first = *first.expect("there are many").0;
            cut.remove(&first);
        }
        if known.is_none_or(|until| until + pause < now) {
            self.notice(Notice::NotFetched {
                device: self.members[pair.1].device,
                from: self.members[pair.0].device,
                words: failed.words.clone(),
            });
        }
    }

    fn seal(&mut self, m: MemberId) {
        let seal = Seal {
            named_in: self.members[m].named_in.clone(),
            ..Seal::new(self.grant.capability)
        };
        self.ask(m, Message::Seal(seal), DeviceQuery::Seal);
    }

    /// Asks a device whether it is still at our generation.
    pub(crate) fn confirm(&mut self, m: MemberId) {
        let message = Message::Confirm(Confirm { holder: self.holder });
        self.members[m].confirming = Some(self.ask(m, message, DeviceQuery::Confirm));
    }

    /// A device is asked again after a while for what it refused.
    pub(crate) fn arm_member(&mut self, m: MemberId) {
        if self.members[m].connected {
            self.timers
                .set_if_earlier(Timer::Member(m), self.now + self.limits.retry_pause);
        }
    }
}

impl Coordinator {
    /// The groups that know a device, and its slots: a copy, because calling the groups may change the list.
    fn groups_of(&self, m: MemberId) -> Vec<(GroupIndex, Slot)> {
        self.cx.members[m].groups.clone()
    }

    /// A device is connected: asks it for its seal.
    pub(super) fn connected(&mut self, device: DeviceId, commit: CommitSeq, recovered: CommitSeq) {
        let Some(m) = self.cx.members.find(device) else { return };
        let now = self.cx.now;
        let member = &mut self.cx.members[m];
        assert!(!member.connected, "{device} is connected twice");
        (member.connected, member.since) = (true, now);
        (member.refused, member.can_fetch) = (false, false);
        if !self.cx.is_active() {
            return;
        }
        if let Some(expected) = self.cx.members[m].hello(commit, recovered) {
            let found = commit.min(recovered);
            self.cx.notice(Notice::Forgot {
                device,
                expected,
                found,
            });
            self.forgot(m);
        }
        self.cx.seal(m);
    }

    /// Shows a new capability to all connected devices (rule 50). They stay sealed and joined meanwhile.
    pub(super) fn show_capability(&mut self, capability: Capability) {
        assert_eq!(capability.generation, self.cx.grant.generation);
        self.cx.grant.capability = capability;
        for m in self.cx.members.keys() {
            if self.cx.is_active() && self.cx.members[m].connected {
                self.cx.seal(m);
            }
        }
    }

    /// Our generation is durable on a device. Only now may it join its groups.
    pub(super) fn sealed(&mut self, m: MemberId) {
        if self.cx.fenced.is_some() {
            return;
        }
        self.cx.members[m].sealed = true;
        self.bring_table(m);
        self.describe(m);
        for (group, slot) in self.groups_of(m) {
            self.groups[group].member_sealed(&mut self.cx, slot);
        }
        self.watch();
    }

    /// Asks a device again for what it refused.
    pub(super) fn retry_member(&mut self, m: MemberId) {
        let member = &self.cx.members[m];
        if !member.connected || !self.cx.may_inform() {
            return;
        }
        if !member.sealed {
            let is_seal = |purpose| purpose == Purpose::Device(m, DeviceQuery::Seal);
            if !self.cx.requests.is_asked(is_seal) {
                self.cx.seal(m);
            }
            return;
        }
        self.join_groups(m);
    }

    /// Sends a sealed device what it lacks: first the table and the descriptor, then the configurations of its groups.
    pub(super) fn join_groups(&mut self, m: MemberId) {
        self.bring_table(m);
        self.describe(m);
        for (group, slot) in self.groups_of(m) {
            self.groups[group].join(&mut self.cx, slot);
        }
    }

    /// A device has less than it had acknowledged (rule 27).
    pub(super) fn forgot(&mut self, m: MemberId) {
        for (group, slot) in self.groups_of(m) {
            self.groups[group].member_forgot(&mut self.cx, slot);
        }
    }

    /// A device has confirmed our generation: reads may have waited for that.
    pub(super) fn member_vouched(&mut self, m: MemberId) {
        if !self.cx.may_hold_reads {
            return;
        }
        for i in 0..self.cx.members[m].groups.len() {
            let (group, _) = self.cx.members[m].groups[i];
            self.groups[group].finish_held_reads(&mut self.cx);
        }
        self.cx.may_hold_reads = self.groups.values().any(|group| group.holds_reads());
    }

    /// An attempt to connect to a device failed at once: nothing answers there.
    pub(super) fn unreachable(&mut self, device: DeviceId) {
        let Some(m) = self.cx.members.find(device) else { return };
        let member = &mut self.cx.members[m];
        if member.connected || std::mem::replace(&mut member.refused, true) {
            return;
        }
        for (group, _) in self.groups_of(m) {
            self.groups[group].update_phase(&mut self.cx);
        }
    }

    /// Notes a device's card for other devices, and whether it can fetch.
    pub(super) fn located(&mut self, device: DeviceId, card: Option<Arc<DeviceCard>>, can_fetch: bool) {
        if let Some(m) = self.cx.members.find(device) {
            self.cx.members[m].card = card.filter(|card| card.device() == device);
            self.cx.members[m].can_fetch = can_fetch;
        }
    }

    /// The connection to a device is over.
    pub(super) fn disconnected(&mut self, device: DeviceId) {
        let Some(m) = self.cx.members.find(device) else { return };
        let now = self.cx.now;
        let member = &mut self.cx.members[m];
        (member.connected, member.since) = (false, now);
        member.grant_until = member.grant_until.min(now);
        self.unjoin(m);
    }

    /// A device can't be used until it is sealed and joined again.
    pub(super) fn unjoin(&mut self, m: MemberId) {
        self.cx.members[m].sealed = false;
        self.cx.members[m].describing = Describing::Due;
        self.cx.members[m].viewing.forget();
        for (group, slot) in self.groups_of(m) {
            self.groups[group].member_unjoined(slot);
        }
        self.forget_requests(m);
        self.cx.members[m].confirming = None;
        for (group, slot) in self.groups_of(m) {
            self.groups[group].member_left(&mut self.cx, slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_forgot_is_noticed_even_if_it_has_committed_for_others_since() {
        let mut member = Member::new(DeviceId::default(), Time::ZERO);
        assert_eq!(member.hello(CommitSeq(40), CommitSeq(10)), None);
        member.saw_commit(CommitSeq(100));
        assert_eq!(
            member.hello(CommitSeq(120), CommitSeq(10)),
            None,
            "it has not restarted"
        );
        assert_eq!(
            member.hello(CommitSeq(125), CommitSeq(120)),
            None,
            "it recovered everything"
        );
        assert_eq!(
            member.hello(CommitSeq(200), CommitSeq(90)),
            Some(CommitSeq(125)),
            "it recovered less than it had answered with"
        );
        assert_eq!(member.hello(CommitSeq(150), CommitSeq(90)), Some(CommitSeq(200)));
    }

    #[test]
    fn hedging_follows_what_was_measured() {
        let limits = ReplicationLimits::DEFAULT;
        let mut latency = Latency::default();
        assert_eq!(latency.hedge_after(&limits), limits.hedge_max);
        for _ in 0..100 {
            latency.sample(Duration::from_millis(10));
        }
        assert!(latency.hedge_after(&limits) < Duration::from_millis(15));
        latency.silent_for(Duration::from_secs(5));
        assert_eq!(latency.hedge_after(&limits), limits.hedge_max);
    }
}
