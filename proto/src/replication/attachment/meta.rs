//! The coordinator's requests to meta. Only one is in flight at a time, batched over all groups.

use std::time::Duration;

use super::context::Context;
use super::{Coordinator, Timer};
use crate::ids::{Generation, GroupIndex};
use crate::replication::api::{Action, MetaQuery, MetaTold};
use crate::replication::group::Step;
use crate::time::Time;

/// State of the communication with meta that is shared with the groups.
#[derive(Default)]
pub(crate) struct MetaContact {
    /// True if the group configurations should be queried from meta.
    pub(crate) is_wanted: bool,
    /// False only if no group has a configuration change in progress. Avoids scanning all groups on every event.
    pub(crate) may_change: bool,
    /// Time of meta's last response; `None` if the last request got none.
    seen: Option<Time>,
}

/// The in-flight request to meta, and the backoff before the next one.
#[derive(Default)]
pub(super) struct Questions {
    open: Option<Question>,
    retry_at: Time,
    pause: Duration,
}

#[derive(PartialEq, Eq, Debug)]
enum Question {
    /// A request that is answered with the current group configurations.
    Look,
    /// A request to commit configuration changes of these groups.
    Change(Vec<GroupIndex>),
}

impl Context {
    /// Returns true if meta has responded within the last `meta_fresh` interval.
    pub(crate) fn is_meta_fresh(&self) -> bool {
        let fresh = |at: Time| self.now.saturating_since(at) < self.limits.meta_fresh;
        self.meta.seen.is_some_and(fresh)
    }
}

impl Coordinator {
    /// Sends the next request to meta, if one is needed and none is in flight.
    pub(super) fn ask_meta(&mut self) {
        self.cx.meta.may_change = self.cx.meta.may_change && self.groups.values().any(|group| group.is_changing());
        let is_idle = self.questions.open.is_none() && self.cx.is_active();
        let wants = || self.cx.meta.is_wanted || self.cx.views.amendment.is_some() || self.cx.meta.may_change;
        if !is_idle || self.cx.now < self.questions.retry_at || !wants() {
            return;
        }
        let mut asked = self.groups_at(Step::Unknown);
        if asked.is_empty() {
            asked = self.groups_at(Step::Wanted);
            asked.iter().for_each(|g| self.groups[*g].ask_left(&mut self.cx));
            asked.retain(|g| self.groups[*g].is_ready(&self.cx));
        }
        if !asked.is_empty() {
            let changes = asked.iter().map(|g| self.groups[*g].propose(&self.cx)).collect();
            self.questions.open = Some(Question::Change(asked));
            self.cx.actions.push_back(Action::Meta(MetaQuery::Change(changes)));
        } else if let Some(amendment) = self.cx.views.amendment.take() {
            self.questions.open = Some(Question::Look);
            self.cx.actions.push_back(Action::Meta(MetaQuery::Amend(amendment)));
        } else if std::mem::take(&mut self.cx.meta.is_wanted) {
            self.questions.open = Some(Question::Look);
            self.cx.actions.push_back(Action::Meta(MetaQuery::Look));
        }
    }

    fn groups_at(&self, step: Step) -> Vec<GroupIndex> {
        let groups = self
            .groups
            .iter()
            .filter(|(_, group)| group.change_step() == Some(step));
        groups.map(|(g, _)| g).collect()
    }

    /// Handles meta's response, or the report that meta was unreachable.
    pub(super) fn meta_told(&mut self, told: MetaTold) {
        let Some(question) = self.questions.open.take() else {
            return;
        };
        if self.cx.fenced.is_some() {
            return;
        }
        match told {
            MetaTold::Unreachable => return self.meta_unreachable(question),
            MetaTold::Superseded(seen) => return self.superseded(seen),
            MetaTold::Looked { generation, .. } if generation > self.cx.holder.generation => {
                return self.superseded(generation);
            }
            MetaTold::Looked { groups, .. } => {
                self.meta_answered();
                for (g, config) in self.groups.keys().zip(groups) {
                    self.groups[g].config_told(&mut self.cx, config);
                }
            }
            MetaTold::Changed(outcomes) => {
                self.meta_answered();
                let Question::Change(asked) = question else { return };
                if asked.len() != outcomes.len() {
                    return self.meta_unreachable(Question::Change(asked));
                }
                for (g, outcome) in asked.into_iter().zip(outcomes) {
                    self.groups[g].change_answered(&mut self.cx, outcome);
                }
            }
        }
        for g in self.groups.keys() {
            self.groups[g].meta_answered(&mut self.cx);
        }
    }

    fn meta_answered(&mut self) {
        self.cx.meta.seen = Some(self.cx.now);
        self.questions.pause = Duration::ZERO;
    }

    fn meta_unreachable(&mut self, question: Question) {
        let limits = &self.cx.limits;
        let questions = &mut self.questions;
        questions.pause = (questions.pause * 2).clamp(limits.meta_retry_min, limits.meta_retry_max);
        questions.retry_at = self.cx.now + questions.pause;
        self.cx.timers.set(Timer::Meta, questions.retry_at);
        self.cx.meta.seen = None;
        match question {
            Question::Look => self.cx.meta.is_wanted = true,
            Question::Change(asked) => asked.into_iter().for_each(|g| self.groups[g].outcome_unknown()),
        }
        for g in self.groups.keys() {
            // A planned change makes writes wait for two quorums, which is too costly while meta is unreachable.
            self.groups[g].give_change_up(&mut self.cx);
        }
    }

    /// Fences this attachment, because meta has granted a newer one. Even if the new holder is dead, meta commits no
    /// more changes for this one (rule 18).
    fn superseded(&mut self, seen: Generation) {
        self.become_fenced(seen.max(self.cx.holder.generation));
    }
}
