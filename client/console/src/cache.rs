//! Cache of the latest response to each admin API query, for one credential. A query is sent only when a page needs
//! it, so an idle console sends no requests.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::admin::ClusterStatus;
use cairn_api::client::Boxed;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_ops::{Failure, FailureKind};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::limits::{CACHED_RESPONSES_MAX, FRESH, LONG_WAIT, REST_FACTOR, REST_MAX, SHORT_WAIT};
use crate::params::Params;
use crate::{Console, calls, lock};

/// Result of a cached admin API query: the shared response, or the reason why none is available.
pub(crate) type QueryResult<T> = Result<Arc<T>, Failure>;
type Value = Arc<dyn Any + Send + Sync>;
type QueryFuture = Boxed<'static, Result<Value, ClientError>>;

const STATUS: &str = "get the cluster status";

#[derive(Default)]
pub(crate) struct ResponseCache {
    /// Cache entries with the time of their last use, for LRU eviction. Keyed by the query's description, such as "list
    /// the nodes".
    slots: Mutex<BTreeMap<String, (Instant, watch::Sender<CacheEntry>)>>,
    /// Counter that is incremented to invalidate all cached responses: after a user has changed the cluster through the
    /// console, and when the metadata servers reject the console's credential.
    changes: Arc<AtomicU64>,
}

#[derive(Clone, Default)]
struct CacheEntry {
    value: Option<(Value, Instant)>,
    failure: Option<Failure>,
    in_flight_since: Option<Instant>,
    next_refresh_at: Option<Instant>,
    /// Value of the invalidation counter `ResponseCache::changes` when this entry's last completed query started. The
    /// entry is outdated if the counter has grown since.
    changes: u64,
}

impl ResponseCache {
    /// Marks all cached responses as outdated, so that the next page shows the change that a user has just made through
    /// the console.
    pub(crate) fn invalidate(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    fn slot(&self, doing: &str) -> watch::Sender<CacheEntry> {
        let mut slots = lock(&self.slots);
        let slot = slots.remove(doing).map(|(_, slot)| slot).unwrap_or_default();
        if slots.len() >= CACHED_RESPONSES_MAX {
            let oldest = slots.values().map(|(used, _)| *used).min();
            slots.retain(|_, (used, _)| Some(*used) != oldest);
        }
        slots.insert(doing.to_string(), (Instant::now(), slot.clone()));
        slot
    }
}

impl CacheEntry {
    /// Decides whether the caller must refresh this cache entry. Returns true, and marks a query as in flight, if none
    /// is in flight and the cached response has expired or been invalidated. `changes` is the current value of the
    /// cache's invalidation counter.
    fn begin(&mut self, changes: u64) -> bool {
        let now = Some(Instant::now());
        let is_due = self.in_flight_since.is_none() && (self.changes < changes || self.next_refresh_at <= now);
        if is_due {
            self.in_flight_since = now;
        }
        is_due
    }

    fn end(&mut self, changes: u64, response: Result<Value, Failure>) {
        let now = Instant::now();
        let mut rest = FRESH;
        let took = now - self.in_flight_since.take().unwrap_or(now);
        self.failure = response.as_ref().err().cloned();
        match response {
            Ok(value) => {
                self.value = Some((value, now));
                rest = (took * REST_FACTOR).clamp(FRESH, REST_MAX);
            }
            Err(failure) if failure.kind == FailureKind::Unreachable => {}
            // Drop the cached response, so that data of a deleted volume or fetched by a revoked credential is no
            // longer shown.
            Err(_) => self.value = None,
        }
        (self.changes, self.next_refresh_at) = (changes, Some(now + rest));
    }
}

/// Context of one HTTP request for a page: its parameters, the cluster status, and access to the response cache.
pub(crate) struct PageContext<'a> {
    pub(crate) console: &'a Console,
    pub(crate) params: Params,
    pub(crate) status: QueryResult<ClusterStatus>,
    /// Set if the cluster status query failed or has been in flight too long, which suggests that the metadata servers
    /// are unavailable. The page then sends no further queries and uses only cached responses.
    pub(crate) outage: Option<Failure>,
    began: Instant,
    /// Time at which the oldest response used by this page was received.
    oldest: Mutex<Instant>,
}

pub(crate) fn no_response() -> Failure {
    Failure::new(FailureKind::Unreachable, "the metadata servers have not responded yet")
}

impl<'a> PageContext<'a> {
    pub(crate) async fn begin(console: &'a Console, params: Params) -> PageContext<'a> {
        let began = Instant::now();
        let mut visit = PageContext {
            console,
            params,
            status: Err(no_response()),
            outage: None,
            began,
            oldest: Mutex::new(began),
        };
        let slot = console.cache.slot(STATUS);
        // The status query is cheap, so always refresh it after `FRESH`. A slow response indicates an election, which
        // is the wrong time to back off.
        slot.send_modify(|it| it.next_refresh_at = it.value.as_ref().map(|(_, at)| *at + FRESH));
        visit.status = visit.query(STATUS, calls::status).await;
        let CacheEntry {
            failure,
            in_flight_since,
            ..
        } = slot.borrow().clone();
        let is_late = in_flight_since.is_some_and(|since| since.elapsed() + SHORT_WAIT >= LONG_WAIT);
        visit.outage = failure.or(is_late.then(no_response));
        visit
    }

    /// Returns whether the credential's roles allow the admin API `call`.
    pub(crate) fn is_allowed(&self, call: &str) -> bool {
        self.console.config.allowed.contains(call)
    }

    /// Returns the age of the oldest cached response that this page has used.
    pub(crate) fn age(&self) -> Duration {
        lock(&self.oldest).elapsed()
    }

    /// Returns the response to the admin API query `call`, from the cache or freshly fetched. `doing` describes the
    /// query, such as "list the nodes". It serves as the unique cache key and appears in error messages ("can't list
    /// the nodes").
    pub(crate) async fn query<T, F>(&self, doing: &str, call: impl FnOnce(MetaClient) -> F) -> QueryResult<T>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let call = call(self.console.config.meta.clone());
        let query = Box::pin(async move { call.await.map(|response| Arc::new(response) as Value) });
        let value = self.query_untyped(doing, query).await?;
        Ok(value.downcast().expect("a question has one type of answer"))
    }

    async fn query_untyped(&self, doing: &str, query: QueryFuture) -> Result<Value, Failure> {
        let slot = self.console.cache.slot(doing);
        match &self.outage {
            None => self.refresh(&slot, doing.to_string(), query).await,
            Some(failure) if failure.kind == FailureKind::Denied => return Err(failure.clone()),
            Some(_) => {}
        }
        let CacheEntry { value, failure, .. } = slot.borrow().clone();
        let (value, at) = value.ok_or_else(|| failure.unwrap_or_else(no_response))?;
        let mut oldest = lock(&self.oldest);
        *oldest = at.min(*oldest);
        Ok(value)
    }

    /// Sends the query if the cache entry `slot` is due for a refresh, and waits a limited time for the response. A
    /// response that arrives too late for this page is cached for the next one.
    async fn refresh(&self, slot: &watch::Sender<CacheEntry>, doing: String, query: QueryFuture) {
        let old = slot.borrow().clone();
        let changes = self.console.cache.changes.load(Ordering::SeqCst);
        // After an idle period, the cached response is too old to be shown as current.
        let is_recent = old.value.is_some() && old.next_refresh_at.is_some_and(|due| due.elapsed() < LONG_WAIT);
        let can_do_without = old.changes >= changes && (is_recent || old.failure.is_some());
        let end = self.began + if can_do_without { SHORT_WAIT } else { LONG_WAIT };
        let mut watcher = slot.subscribe();
        if old.changes < changes {
            // A query that started before the action may return stale data, so let it finish and then send a new one.
            let _ = timeout_at(end, watcher.wait_for(|it| it.in_flight_since.is_none())).await;
        }
        if slot.send_if_modified(|it| it.begin(changes)) {
            let slot = slot.clone();
            let endpoints = self.console.config.meta.endpoints();
            let all_changes = self.console.cache.changes.clone();
            tokio::spawn(async move {
                let response = query.await.map_err(|error| {
                    if error.code == Code::Unauthenticated {
                        // Invalidate the cache, so that other pages stop showing data fetched with the revoked
                        // credential.
                        all_changes.fetch_add(1, Ordering::SeqCst);
                    }
                    // A read-only query changes nothing, so its outcome is never in doubt.
                    let error = ClientError {
                        outcome_unknown: false,
                        ..error
                    };
                    Failure::of_meta(&doing, &endpoints, &error)
                });
                slot.send_modify(|it| it.end(changes, response));
            });
        }
        let _ = timeout_at(end, watcher.wait_for(|it| it.in_flight_since.is_none())).await;
    }
}
