//! `Attend`: the stream on which the leader tells a process of revoked keys, and where the metadata servers are.

use std::convert::Infallible;
use std::time::Duration;

use cairn_proto::control::Code;
use cairn_proto::control::v1::AttendRequest;
use cairn_proto::control::v1::control_client::ControlClient;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::Fingerprint;

use super::{Boxed, ClientError, MetaClient, PAUSES, lock};
use crate::limits::ATTEND_INTERVAL_MS;

/// How long the stream may be silent before another leader is searched.
const SILENCE_MAX: Duration = Duration::from_millis(3 * ATTEND_INTERVAL_MS);

impl MetaClient {
    /// Keeps the revoked keys of this client's identity up to date, and its list of servers. It never ends: drop it.
    #[inline(never)]
    pub fn attend(&self) -> Boxed<'_, Infallible> {
        Box::pin(self.keep_listening())
    }

    async fn keep_listening(&self) -> Infallible {
        let mut key = self.identity().watch_key();
        let (mut known, mut logged) = (AttendRequest::default(), None);
        loop {
            let ended = tokio::select! {
                (ended, ()) = async { tokio::join!(self.listen(&mut known), self.survey()) } => ended,
                // The next stream shows the new key, which tells meta that the key is in use.
                _ = key.changed() => continue,
            };
            let refusal = ended.as_ref().err().filter(|error| error.is_about_access());
            let code: Option<Code> = refusal.map(|error| error.code);
            if let Some(error) = refusal.filter(|_| logged != code) {
                tracing::error!(code = error.code.as_str(), "{error}");
            }
            logged = code;
            tokio::time::sleep(if ended.is_ok() { PAUSES.0 } else { PAUSES.1 }).await;
        }
    }

    /// Follows one stream to its end. The error says why none could be opened.
    async fn listen(&self, known: &mut AttendRequest) -> Result<(), ClientError> {
        let open = |channel, request| async move { ControlClient::new(channel).attend(request).await };
        let mut stream = self.call(true, *known, open).await?;
        let leader = lock(&self.shared.state).leader.clone().unwrap_or_default();
        loop {
            match tokio::time::timeout(SILENCE_MAX, stream.message()).await {
                Ok(Ok(Some(notice))) => {
                    self.identity()
                        .revoke(notice.revoked.iter().filter_map(|key| Fingerprint::from_slice(key)));
                    if !notice.more {
                        self.identity().set_revoked_known();
                    }
                    known.revoked_count = notice.revoked_count;
                    if let Some(card) = IncarnationCard::from_bytes(&notice.incarnation) {
                        known.incarnation = card.incarnation().0;
                        self.hear_of(card);
                    }
                    if self
                        .incarnation()
                        .is_some_and(|card| card.incarnation().0 > known.incarnation)
                    {
                        // The next call tells this server that it is superseded.
                        return Ok(());
                    }
                    self.set_endpoints(notice.members);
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
