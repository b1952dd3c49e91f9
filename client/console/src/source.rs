//! The last answer to each question. All browsers share it, and nothing is asked while nobody looks.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::admin::ClusterStatus;
use cairn_api::client::Boxed;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_ops::{Failure, Kind};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::limits::{ANSWERS_MAX, FRESH, LONG_WAIT, REST_FACTOR, REST_MAX, SHORT_WAIT};
use crate::params::Params;
use crate::{Console, calls, lock};

/// An answer, or why there is none.
pub(crate) type Known<T> = Result<Arc<T>, Failure>;
type Value = Arc<dyn Any + Send + Sync>;
type Question = Boxed<'static, Result<Value, ClientError>>;

const STATUS: &str = "see how the cluster is";

#[derive(Default)]
pub(crate) struct Source {
    /// By what the question does, with the time of the last use.
    slots: Mutex<BTreeMap<String, (Instant, watch::Sender<Slot>)>>,
    /// Counts what outdates all answers: actions, and refusals of the credential.
    changes: Arc<AtomicU64>,
}

#[derive(Clone, Default)]
struct Slot {
    value: Option<(Value, Instant)>,
    failure: Option<Failure>,
    asking_since: Option<Instant>,
    rests_until: Option<Instant>,
    /// The changes before the last question that has ended.
    changes: u64,
}

impl Source {
    /// The next page must show what an action has done.
    pub(crate) fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    fn slot(&self, doing: &str) -> watch::Sender<Slot> {
        let mut slots = lock(&self.slots);
        let slot = slots.remove(doing).map(|(_, slot)| slot).unwrap_or_default();
        if slots.len() >= ANSWERS_MAX {
            let oldest = slots.values().map(|(used, _)| *used).min();
            slots.retain(|_, (used, _)| Some(*used) != oldest);
        }
        slots.insert(doing.to_string(), (Instant::now(), slot.clone()));
        slot
    }
}

impl Slot {
    /// Whether the caller shall ask now.
    fn begin(&mut self, changes: u64) -> bool {
        let now = Some(Instant::now());
        let is_due = self.asking_since.is_none() && (self.changes < changes || self.rests_until <= now);
        if is_due {
            self.asking_since = now;
        }
        is_due
    }

    fn end(&mut self, changes: u64, answer: Result<Value, Failure>) {
        let (now, mut rest) = (Instant::now(), FRESH);
        let took = now - self.asking_since.take().unwrap_or(now);
        self.failure = answer.as_ref().err().cloned();
        match answer {
            Ok(value) => {
                self.value = Some((value, now));
                rest = (took * REST_FACTOR).clamp(FRESH, REST_MAX);
            }
            Err(failure) if failure.kind == Kind::Unreachable => {}
            // A deleted volume or a revoked credential must not live on here.
            Err(_) => self.value = None,
        }
        (self.changes, self.rests_until) = (changes, Some(now + rest));
    }
}

/// One request for a page.
pub(crate) struct Visit<'a> {
    pub(crate) console: &'a Console,
    pub(crate) params: Params,
    pub(crate) status: Known<ClusterStatus>,
    /// Why the page has only old answers.
    pub(crate) away: Option<Failure>,
    began: Instant,
    /// When the oldest answer on this page came.
    oldest: Mutex<Instant>,
}

fn no_answer() -> Failure {
    Failure::new(Kind::Unreachable, "the metadata servers have not answered yet")
}

impl<'a> Visit<'a> {
    pub(crate) async fn begin(console: &'a Console, params: Params) -> Visit<'a> {
        let began = Instant::now();
        let mut visit = Visit {
            console,
            params,
            status: Err(no_answer()),
            away: None,
            began,
            oldest: Mutex::new(began),
        };
        let slot = console.source.slot(STATUS);
        // The status is cheap. If it was slow there was an election, which is no time for a long rest.
        slot.send_modify(|it| it.rests_until = it.value.as_ref().map(|(_, at)| *at + FRESH));
        visit.status = visit.ask(STATUS, calls::status).await;
        let Slot {
            failure, asking_since, ..
        } = slot.borrow().clone();
        let is_late = asking_since.is_some_and(|since| since.elapsed() + SHORT_WAIT >= LONG_WAIT);
        visit.away = failure.or(is_late.then(no_answer));
        visit
    }

    /// Whether the roles allow a call.
    pub(crate) fn may(&self, call: &str) -> bool {
        self.console.config.allowed.contains(call)
    }

    /// The age of the oldest answer that the page has used.
    pub(crate) fn age(&self) -> Duration {
        lock(&self.oldest).elapsed()
    }

    /// The answer to a question. `doing` tells it from all others, and completes "can't …".
    pub(crate) async fn ask<T, F>(&self, doing: &str, call: impl FnOnce(MetaClient) -> F) -> Known<T>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let call = call(self.console.config.meta.clone());
        let question = Box::pin(async move { call.await.map(|answer| Arc::new(answer) as Value) });
        let value = self.answer(doing, question).await?;
        Ok(value.downcast().expect("a question has one type of answer"))
    }

    async fn answer(&self, doing: &str, question: Question) -> Result<Value, Failure> {
        let slot = self.console.source.slot(doing);
        match &self.away {
            None => self.renew(&slot, doing.to_string(), question).await,
            Some(failure) if failure.kind == Kind::Denied => return Err(failure.clone()),
            Some(_) => {}
        }
        let Slot { value, failure, .. } = slot.borrow().clone();
        let (value, at) = value.ok_or_else(|| failure.unwrap_or_else(no_answer))?;
        let mut oldest = lock(&self.oldest);
        *oldest = at.min(*oldest);
        Ok(value)
    }

    /// Asks if that is due. An answer that is too late for this page serves the next one.
    async fn renew(&self, slot: &watch::Sender<Slot>, doing: String, question: Question) {
        let (old, changes) = (
            slot.borrow().clone(),
            self.console.source.changes.load(Ordering::SeqCst),
        );
        // After a pause an answer is too old to pass for the present.
        let is_recent = old.value.is_some() && old.rests_until.is_some_and(|due| due.elapsed() < LONG_WAIT);
        let can_do_without = old.changes >= changes && (is_recent || old.failure.is_some());
        let end = self.began + if can_do_without { SHORT_WAIT } else { LONG_WAIT };
        let mut watcher = slot.subscribe();
        if old.changes < changes {
            // A question from before the action does not count.
            let _ = timeout_at(end, watcher.wait_for(|it| it.asking_since.is_none())).await;
        }
        if slot.send_if_modified(|it| it.begin(changes)) {
            let (slot, endpoints) = (slot.clone(), self.console.config.meta.endpoints());
            let all_changes = self.console.source.changes.clone();
            tokio::spawn(async move {
                let answer = question.await.map_err(|error| {
                    if error.code == Code::Unauthenticated {
                        // Other pages must not go on showing what a revoked credential has fetched.
                        all_changes.fetch_add(1, Ordering::SeqCst);
                    }
                    // A question changes nothing, whatever became of it.
                    let error = ClientError {
                        outcome_unknown: false,
                        ..error
                    };
                    Failure::of_meta(&doing, &endpoints, &error)
                });
                slot.send_modify(|it| it.end(changes, answer));
            });
        }
        let _ = timeout_at(end, watcher.wait_for(|it| it.asking_since.is_none())).await;
    }
}
