//! Forwards queries for a store's list of backups to a mover, and returns the responses. The caller repeats its query
//! until it gets the response, so a slow store may take longer than one RPC.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{CatalogQuery, FinishQueryRequest};
use cairn_proto::time::Time;

use super::movers::MoverId;
use crate::limits::{JOB_REQUEST_TTL_MS, MOVER_ATTENTIVE_MS, QUERIES_MAX};
use crate::state::Refusal;
use crate::state::access::Caller;

#[derive(Debug, Default)]
pub(crate) struct Queries(BTreeMap<u64, Query>);

#[derive(Debug)]
struct Query {
    by: Caller,
    request: CatalogQuery,
    polled_at: Time,
    /// The mover (a process with access to the backup store) that was assigned this request to list backups, and the
    /// time at which that mover last polled. `None` if unassigned.
    mover: Option<(MoverId, Time)>,
    response: Option<FinishQueryRequest>,
}

impl Queries {
    pub(crate) fn expire(&mut self, now: Time) {
        self.0
            .retain(|_, it| now.saturating_since(it.polled_at) < Duration::from_millis(JOB_REQUEST_TTL_MS));
    }

    /// Submits `request`, a query for the backups in a store. If the caller `by` has already submitted it and the
    /// response has arrived, returns that response; otherwise returns `None`, and the caller polls again. A new query
    /// gets `new_id`, which must be random so that a late response to an earlier leader's query matches nothing.
    pub(crate) fn submit(
        &mut self,
        by: Caller,
        request: CatalogQuery,
        new_id: u64,
        now: Time,
    ) -> Result<Option<FinishQueryRequest>, Refusal> {
        if let Some((&id, known)) = self.0.iter_mut().find(|(_, it)| it.by == by && it.request == request) {
            known.polled_at = now;
            let response = known.response.take();
            if response.is_some() {
                self.0.remove(&id);
            }
            return Ok(response);
        }
        // The limits apply to each store, because the queries of a hanging store stay here for long.
        let pending = || self.0.values().filter(|it| it.request.store == request.store);
        if pending().count() >= QUERIES_MAX.0 || pending().filter(|it| it.by.name == by.name).count() >= QUERIES_MAX.1 {
            return Err(Refusal::new(
                Code::Busy,
                "too many backup list requests are in progress: try again",
            ));
        }
        self.0.insert(
            new_id,
            Query {
                by,
                request,
                polled_at: now,
                mover: None,
                response: None,
            },
        );
        Ok(None)
    }

    /// Assigns to the backup worker `mover` the pending requests to list the backups in one of its `stores`, and
    /// returns them. Includes requests taken over from an unresponsive worker.
    pub(crate) fn assign(&mut self, mover: &MoverId, stores: &BTreeSet<String>, now: Time) -> Vec<CatalogQuery> {
        let is_free = |(other, last_seen): &(MoverId, Time)| {
            other == mover || now.saturating_since(*last_seen) >= Duration::from_millis(MOVER_ATTENTIVE_MS)
        };
        let mut own = Vec::new();
        for (id, query) in &mut self.0 {
            if query.response.is_none()
                && stores.contains(&query.request.store)
                && query.mover.as_ref().is_none_or(is_free)
            {
                query.mover = Some((mover.clone(), now));
                own.push(CatalogQuery {
                    id: *id,
                    ..query.request.clone()
                });
            }
        }
        own
    }

    pub(crate) fn request(&self, id: u64) -> Option<&CatalogQuery> {
        self.0.get(&id).map(|query| &query.request)
    }

    pub(crate) fn record_response(&mut self, response: FinishQueryRequest) {
        if let Some(query) = self.0.get_mut(&response.id) {
            query.response.get_or_insert(response);
        }
    }
}
