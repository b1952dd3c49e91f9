//! The channels to clients and callers that wait for the leader's output. They live here because the leader does no
//! I/O.

use std::collections::BTreeMap;

use cairn_meta::state::history::RequestId;
use cairn_proto::ids::ClientId;
use cairn_proto::tasks::Task;
use tokio::sync::{mpsc, watch};

use crate::api::internal::processes::DiagnosticsRequests;

/// The streams and callers that are waiting on this server.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    /// The newest `Watch` stream of each client process, by client id and principal name.
    streams: BTreeMap<(ClientId, String), mpsc::Sender<Task>>,
    /// One channel for each pending snapshot or rollback request. Dropping the sender wakes the callers that wait for
    /// the request.
    callers: BTreeMap<RequestId, watch::Sender<()>>,
    pub(crate) diagnostics: DiagnosticsRequests,
}

impl Waiters {
    pub(crate) fn add_stream(&mut self, client: ClientId, principal: String, stream: mpsc::Sender<Task>) {
        self.streams.insert((client, principal), stream);
    }

    /// Removes the streams whose clients have disconnected, and returns those clients with their principals.
    pub(crate) fn take_closed_streams(&mut self) -> Vec<(ClientId, String)> {
        let mut closed = Vec::new();
        self.streams.retain(|client, stream| {
            let is_closed = stream.is_closed();
            closed.extend(is_closed.then(|| client.clone()));
            !is_closed
        });
        closed
    }

    pub(crate) fn send_task(&self, client: ClientId, principal: String, task: Task) {
        if let Some(stream) = self.streams.get(&(client, principal)) {
            // If the channel is full, the snapshot scheduler sends the task again later.
            let _ = stream.try_send(task);
        }
    }

    /// Returns a receiver that wakes when the request `id` ends or the leader changes.
    pub(crate) fn subscribe(&mut self, id: RequestId) -> watch::Receiver<()> {
        self.callers.entry(id).or_default().subscribe()
    }

    pub(crate) fn wake(&mut self, id: RequestId) {
        self.callers.remove(&id);
    }

    pub(crate) fn wake_all(&mut self) {
        self.callers.clear();
    }
}
