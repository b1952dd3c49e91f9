//! The coordinator's requests to meta. Only one is in flight at a time, batched over all groups.

use std::time::Duration;

use super::context::Context;
use super::{Coordinator, Timer};
use crate::ids::{Generation, GroupIndex};
use crate::replication::api::{Action, MetaQuery, MetaQueryResult};
use crate::replication::group::Step;
use crate::time::Time;

/// State of the client's communication with the metadata service, shared with the volume's replica groups.
#[derive(Default)]
pub(crate) struct MetaContact {
    /// True if the replica group configurations should be queried from the metadata service.
    pub(crate) needs_refresh: bool,
    /// False only if no group has a configuration change in progress. Avoids scanning all groups on every event.
    pub(crate) may_change: bool,
    /// Time of the metadata service's last response; `None` if the last request got none.
    seen: Option<Time>,
}

/// The in-flight request to the metadata service, and the backoff before the next one.
#[derive(Default)]
pub(super) struct MetaRequests {
    open: Option<PendingMetaQuery>,
    retry_at: Time,
    pause: Duration,
}

#[derive(PartialEq, Eq, Debug)]
enum PendingMetaQuery {
    /// A request that is answered with the current group configurations.
    GetConfigs,
    /// A request to commit configuration changes of these groups.
    Change(Vec<GroupIndex>),
}

impl Context {
    /// Returns true if the metadata service has responded within the last `meta_fresh` interval.
    pub(crate) fn is_meta_fresh(&self) -> bool {
        let fresh = |at: Time| self.now.saturating_since(at) < self.limits.meta_fresh;
        self.meta.seen.is_some_and(fresh)
    }
}

impl Coordinator {
    /// Sends the next request to the metadata service, if one is needed and none is in flight.
    pub(super) fn send_meta_request(&mut self) {
        self.cx.meta.may_change = self.cx.meta.may_change && self.groups.values().any(|group| group.is_changing());
        let is_idle = self.meta_requests.open.is_none() && self.cx.is_active();
        let wants = || self.cx.meta.needs_refresh || self.cx.views.amendment.is_some() || self.cx.meta.may_change;
        if !is_idle || self.cx.now < self.meta_requests.retry_at || !wants() {
            return;
        }
        let mut to_propose = self.groups_at(Step::Unknown);
        if to_propose.is_empty() {
            to_propose = self.groups_at(Step::Planned);
            to_propose
                .iter()
                .for_each(|g| self.groups[*g].ping_remaining(&mut self.cx));
            to_propose.retain(|g| self.groups[*g].is_ready(&self.cx));
        }
        if !to_propose.is_empty() {
            let changes = to_propose.iter().map(|g| self.groups[*g].propose(&self.cx)).collect();
            self.meta_requests.open = Some(PendingMetaQuery::Change(to_propose));
            self.cx.actions.push_back(Action::Meta(MetaQuery::Change(changes)));
        } else if let Some(amendment) = self.cx.views.amendment.take() {
            self.meta_requests.open = Some(PendingMetaQuery::GetConfigs);
            self.cx.actions.push_back(Action::Meta(MetaQuery::Amend(amendment)));
        } else if std::mem::take(&mut self.cx.meta.needs_refresh) {
            self.meta_requests.open = Some(PendingMetaQuery::GetConfigs);
            self.cx.actions.push_back(Action::Meta(MetaQuery::GetConfigs));
        }
    }

    fn groups_at(&self, step: Step) -> Vec<GroupIndex> {
        let groups = self
            .groups
            .iter()
            .filter(|(_, group)| group.change_step() == Some(step));
        groups.map(|(g, _)| g).collect()
    }

    /// Handles the metadata service's response, or the report that it was unreachable.
    pub(super) fn handle_meta_response(&mut self, response: MetaQueryResult) {
        let Some(pending) = self.meta_requests.open.take() else {
            return;
        };
        if self.cx.fenced.is_some() {
            return;
        }
        match response {
            MetaQueryResult::Unreachable => return self.meta_unreachable(pending),
            MetaQueryResult::Superseded(seen) => return self.superseded(seen),
            MetaQueryResult::Configs { generation, .. } if generation > self.cx.holder.generation => {
                return self.superseded(generation);
            }
            MetaQueryResult::Configs { groups, .. } => {
                self.note_meta_response();
                for (g, config) in self.groups.keys().zip(groups) {
                    self.groups[g].handle_config(&mut self.cx, config);
                }
            }
            MetaQueryResult::Changed(outcomes) => {
                self.note_meta_response();
                let PendingMetaQuery::Change(to_propose) = pending else {
                    return;
                };
                if to_propose.len() != outcomes.len() {
                    return self.meta_unreachable(PendingMetaQuery::Change(to_propose));
                }
                for (g, outcome) in to_propose.into_iter().zip(outcomes) {
                    self.groups[g].handle_change_outcome(&mut self.cx, outcome);
                }
            }
        }
        for g in self.groups.keys() {
            self.groups[g].resume_after_meta(&mut self.cx);
        }
    }

    fn note_meta_response(&mut self) {
        self.cx.meta.seen = Some(self.cx.now);
        self.meta_requests.pause = Duration::ZERO;
    }

    fn meta_unreachable(&mut self, pending: PendingMetaQuery) {
        let limits = &self.cx.limits;
        let meta_requests = &mut self.meta_requests;
        meta_requests.pause = (meta_requests.pause * 2).clamp(limits.meta_retry_min, limits.meta_retry_max);
        meta_requests.retry_at = self.cx.now + meta_requests.pause;
        self.cx.timers.set(Timer::Meta, meta_requests.retry_at);
        self.cx.meta.seen = None;
        match pending {
            PendingMetaQuery::GetConfigs => self.cx.meta.needs_refresh = true,
            PendingMetaQuery::Change(to_propose) => {
                to_propose.into_iter().for_each(|g| self.groups[g].outcome_unknown())
            }
        }
        for g in self.groups.keys() {
            // A planned change makes writes wait for two quorums, which is too costly while meta is unreachable.
            self.groups[g].abandon_change(&mut self.cx);
        }
    }

    /// Ends this client's access to the volume, because the metadata service has granted the newer fencing token
    /// `seen`. Even if the new writer is dead, the service commits no more changes for this client (rule 18).
    fn superseded(&mut self, seen: Generation) {
        self.become_fenced(seen.max(self.cx.holder.generation));
    }
}
