//! Follows changes of the volume's number of replicas and write quorum while it is attached (rules RC1 to RC4).

use super::{Coordinator, Timer};
use crate::coverage::{self, Mark};
use crate::ids::Revision;
use crate::planted::Planted;
use crate::replication::group::{Group, Step};
use crate::replication::limits::QUORUM_CHECK_INTERVAL;
use crate::replication::{Amendment, ReplicaPolicy, VolumeSettings};
use crate::time::Time;

/// The progress of adopting and confirming the replica policy that the metadata service has sent last.
#[derive(Default)]
pub(super) struct PolicyState {
    /// Revision of the newest policy that was received. Responses may be reordered.
    revision: Revision,
    /// A policy that was received and can't be adopted yet.
    pending: Option<ReplicaPolicy>,
    /// True from a recovery of the metadata until the first policy after it is adopted.
    is_recovered: bool,
    /// Revision of the adopted policy, while the metadata service waits for its confirmation.
    unconfirmed: Option<Revision>,
    /// Earliest time of the next attempt to confirm it.
    check_at: Time,
}

impl PolicyState {
    /// Returns true if no policy waits to be adopted or confirmed.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none() && self.unconfirmed.is_none()
    }
}

impl Coordinator {
    /// Returns the settings in effect. They follow changes of the volume's number of replicas and write quorum.
    pub fn settings(&self) -> VolumeSettings {
        self.cx.settings
    }

    /// Replaces the settings from the time at which the volume was opened with those of the grant (rule RC1).
    pub(super) fn start_with_policy(&mut self, policy: ReplicaPolicy) {
        if !self.cx.has_bug(Planted::QuorumOfOpen) {
            self.policy.revision = policy.revision;
            self.install_policy(policy);
        }
    }

    /// Records a policy from a response of the metadata service. Revisions restart after a recovery of the metadata.
    pub(super) fn receive_policy(&mut self, policy: ReplicaPolicy, is_recovered: bool) {
        if is_recovered || policy.revision >= self.policy.revision {
            self.policy.revision = policy.revision;
            self.policy.pending = Some(policy);
            self.policy.is_recovered |= is_recovered;
            // A recovery keeps no announcement. The confirmation would then be refused forever, and its retries
            // would keep this holder from fetching the recovered configurations.
            let dropped = self.policy.unconfirmed.take_if(|_| is_recovered);
            coverage::hit_if(dropped.is_some(), Mark::RecoveryDropsConfirmation);
        }
    }

    /// Adopts and confirms the newest policy, as far as that is possible now.
    pub(super) fn follow_policy(&mut self) {
        if self.policy.is_idle() || !self.cx.is_active() {
            return;
        }
        if let Some(policy) = self.policy.pending {
            self.try_adopt_policy(policy);
        }
        if let Some(revision) = self.policy.unconfirmed.filter(|_| self.cx.now >= self.policy.check_at) {
            self.try_confirm_policy(revision);
        }
    }

    fn try_adopt_policy(&mut self, policy: ReplicaPolicy) {
        let before = self.cx.settings;
        if policy.quorums != before.quorums {
            // A proposal is retried unchanged until its outcome is known, and so are the quorums that justified it.
            let mut steps = self.groups.values().filter_map(|group| group.change_step());
            if steps.any(|step| step != Step::Planned) {
                return;
            }
            // A comparison has chosen its members by the former quorums, so a new attachment starts it over.
            if !self.groups.values().all(|group| group.is_serving()) {
                self.policy.pending = None;
                self.policy.unconfirmed = None;
                return self.leave_to_next_attachment();
            }
            // Rule RC4: a recovery lowers the quorum without a confirmation, so the devices may not know it yet.
            if self.policy.is_recovered && !self.is_described_since_recovery() {
                return;
            }
        }
        self.policy.pending = None;
        self.policy.is_recovered = false;
        self.install_policy(policy);
        if self.cx.settings != before {
            for g in self.groups.keys() {
                self.groups[g].handle_new_settings(&mut self.cx);
            }
        }
    }

    /// Returns true if a quorum of each group has a descriptor and a configuration from the recovered metadata.
    fn is_described_since_recovery(&self) -> bool {
        let cx = &self.cx;
        let incarnation = cx.views.incarnation;
        let is_current = |group: &Group| group.config().origin.incarnation >= incarnation && group.is_described(cx);
        self.descriptor().is_some_and(|it| it.order_key().0 >= incarnation) && self.groups.values().all(is_current)
    }

    fn install_policy(&mut self, policy: ReplicaPolicy) {
        self.cx.settings.replicas = policy.replicas;
        self.cx.settings.quorums = policy.quorums;
        self.policy.unconfirmed = policy.needs_confirmation.then_some(policy.revision);
        if let Some(change) = &mut self.cx.settings.quorums.change
            && self.cx.limits.planted.is(Planted::RaisedQuorumIgnored)
        {
            change.highest = change.lowest;
        }
    }

    /// Sends the confirmation if all groups allow it. The check repeats until a response shows that it was committed.
    fn try_confirm_policy(&mut self, revision: Revision) {
        self.policy.check_at = self.cx.now + QUORUM_CHECK_INTERVAL;
        self.cx.timers.set(Timer::Policy, self.policy.check_at);
        let cx = &self.cx;
        let has_descriptor = self.descriptor().is_some_and(|it| it.revision() >= revision);
        // Rule RC4.
        let is_described = has_descriptor && self.groups.values().all(|group| group.is_described(cx));
        coverage::hit_if(!is_described, Mark::ConfirmationAwaitsDescriptor);
        // Rule RC3.
        let has_writes = self.groups.values().all(|group| group.has_writes_on_quorum(cx));
        coverage::hit_if(is_described && !has_writes, Mark::ConfirmationAwaitsWrites);
        if (is_described || cx.has_bug(Planted::ConfirmedUndescribed))
            && (has_writes || cx.has_bug(Planted::ConfirmedUncopied))
        {
            self.cx
                .views
                .amendment
                .get_or_insert(Amendment::ConfirmQuorum(revision));
        }
    }
}
