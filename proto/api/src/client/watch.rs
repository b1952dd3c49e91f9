//! Client side of the `Watch` stream, on which the leader notifies a process of tasks, revoked keys and the current
//! metadata servers.

use std::convert::Infallible;
use std::time::Duration;

use cairn_proto::ids::ClientId;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::{Fingerprint, Roots};
use cairn_proto::tasks::Task;
use cairn_trust::{Certificate, RootStep};
use tokio::sync::mpsc;

use super::{Boxed, ClientError, MetaClient, PAUSES, lock};
use crate::Code;
use crate::admin::RefreshCredentialRequest;
use crate::internal::WatchRequest;
use crate::internal::clients_client::ClientsClient;
use crate::limits::WATCH_INTERVAL_MS;

/// Maximum time without a message on the `Watch` stream before the client searches for another leader.
const SILENCE_MAX: Duration = Duration::from_millis(3 * WATCH_INTERVAL_MS);

impl MetaClient {
    /// Keeps this client's lists of revoked keys and of metadata servers up to date. The future never completes; drop
    /// it to stop.
    #[inline(never)]
    pub fn watch(&self) -> Boxed<'_, Infallible> {
        Box::pin(self.keep_listening(Vec::new(), None))
    }

    /// Keeps the lists of revoked keys and metadata servers up to date, like [`watch`](Self::watch). Also forwards to
    /// `tasks` the work that the leader assigns to `client` for the volumes that it has attached.
    #[inline(never)]
    pub fn watch_as(&self, client: ClientId, tasks: mpsc::Sender<Vec<Task>>) -> Boxed<'_, Infallible> {
        Box::pin(self.keep_listening(client.0.to_vec(), Some(tasks)))
    }

    /// Subscribes to the names of the processes from which the leader requests diagnostics for a support bundle.
    /// Updated only while this client [watches](Self::watch).
    pub fn diagnostics_requests(&self) -> tokio::sync::watch::Receiver<Vec<String>> {
        self.shared.diagnostics_requests.subscribe()
    }

    /// Takes part in a rotation of the cluster's root key: reports to the leader which step this process has reached,
    /// and installs the trusted root keys and the certificate from the response. `client_id` may be empty.
    pub async fn follow_root(&self, client_id: &[u8]) -> Result<(), ClientError> {
        let identity = self.identity();
        let request = RefreshCredentialRequest {
            public_key: identity.key().public().0.to_vec(),
            stored: identity.has_file_component(),
            root_step: identity.step_reached().0,
            client_id: client_id.to_vec(),
        };
        let response = self.refresh_credential(request).await?;
        identity.refresh(
            &Roots::from_bytes(&response.roots),
            response.certificate.map(Certificate).as_ref(),
            response.cluster_name.as_deref(),
        );
        self.set_endpoints(response.members);
        Ok(())
    }

    async fn keep_listening(&self, client_id: Vec<u8>, tasks: Option<mpsc::Sender<Vec<Task>>>) -> Infallible {
        let mut key = self.identity().watch_key();
        let mut known = WatchRequest {
            client_id,
            ..WatchRequest::default()
        };
        let mut logged = None;
        loop {
            let ended = tokio::select! {
                (ended, ()) = async { tokio::join!(self.listen(&mut known, tasks.as_ref()), self.discover_incarnation()) } => ended,
                // Reopen the stream with the new key, so that meta learns that the key is in use.
                _ = key.changed() => continue,
            };
            let refusal = ended.as_ref().err().filter(|error| error.is_access_error());
            let code: Option<Code> = refusal.map(|error| error.code);
            if let Some(error) = refusal.filter(|_| logged != code) {
                tracing::error!(code = error.code.as_str(), "{error}");
            }
            logged = code;
            tokio::time::sleep(if ended.is_ok() { PAUSES.0 } else { PAUSES.1 }).await;
        }
    }

    /// Opens one `Watch` stream, on which the leader pushes updates such as revoked keys, and processes them until the
    /// stream ends. Returns an error if the stream can't be opened or a credential refresh fails.
    async fn listen(
        &self,
        known: &mut WatchRequest,
        tasks: Option<&mpsc::Sender<Vec<Task>>>,
    ) -> Result<(), ClientError> {
        let open = |channel, request| async move { ClientsClient::new(channel).watch(request).await };
        let mut stream = self.call(true, known.clone(), open).await?;
        let leader = lock(&self.shared.state).leader.clone().unwrap_or_default();
        let mut reported = None;
        loop {
            match tokio::time::timeout(SILENCE_MAX, stream.message()).await {
                Ok(Ok(Some(notice))) => {
                    // Update the roots first, because the revocation list omits keys that belong to a former root.
                    let is_behind = !self.identity().key().step.reaches(RootStep(notice.root_step));
                    let news = Some((notice.root_step, notice.root_term, self.identity().step_reached()));
                    if (is_behind || notice.root_term != 0) && reported != news {
                        self.follow_root(&known.client_id).await?;
                        reported = news;
                    }
                    self.identity()
                        .revoke(notice.revoked.iter().filter_map(|key| Fingerprint::from_slice(key)));
                    if !notice.more {
                        self.identity().set_revoked_known();
                    }
                    known.revoked_count = notice.revoked_count;
                    if let Some(card) = IncarnationCard::from_bytes(&notice.incarnation) {
                        known.incarnation = card.incarnation().0;
                        self.observe_incarnation(card);
                    }
                    if self
                        .incarnation()
                        .is_some_and(|card| card.incarnation().0 > known.incarnation)
                    {
                        // The next request carries the newer card, which notifies this server that it is superseded.
                        return Ok(());
                    }
                    self.set_endpoints(notice.members);
                    if !notice.diagnostics_wanted.is_empty() {
                        self.shared.diagnostics_requests.send_replace(notice.diagnostics_wanted);
                    }
                    if let Some(tasks) = tasks.filter(|_| !notice.tasks.is_empty()) {
                        // If the channel is full, the leader resends the tasks later. Tasks that this version can't
                        // decode are skipped.
                        let _ = tasks.try_send(notice.tasks.iter().filter_map(|task| task.try_into().ok()).collect());
                    }
                }
                Ok(_) => return Ok(()),
                Err(_) => {
                    lock(&self.shared.state).channels.remove(&leader);
                    self.forget_leader(&leader);
                    return Ok(());
                }
            }
        }
    }
}
