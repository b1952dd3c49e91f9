//! Routes a node's heartbeats: through the relay server that the leader assigned, or else directly to the leader.

use std::time::Duration;

use prost::Message as _;

use super::{Attempt, ClientError, MetaClient, encoded, lock};
use crate::held::HeldSender;
use crate::internal::{HeartbeatRequest, HeartbeatResponse};
use crate::limits::{RELAY_ANSWER_MS, RELAY_FALLBACK_MS, RELAY_SHUNNED_HEARTBEATS, RELAYED_BYTES_MAX};

/// Sends the heartbeats of one node.
#[derive(Debug, Default)]
pub struct Heartbeats {
    /// Tracks the node's live attachments, so that each heartbeat carries only the changes.
    pub held: HeldSender,
    relay: Option<String>,
    /// Number of upcoming heartbeats to send directly to the leader, because a relay has failed.
    direct: u32,
}

impl Heartbeats {
    /// Fills in `request.held` and sends the heartbeat. If the relay does not respond, immediately resends it to the
    /// leader.
    pub async fn send(
        &mut self,
        client: &MetaClient,
        mut request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, ClientError> {
        request.held = Some(self.held.changes());
        self.direct = self.direct.saturating_sub(1);
        let is_relayed = self.direct == 0 && request.encoded_len() <= RELAYED_BYTES_MAX;
        let answer = match self.relay.take().filter(|_| is_relayed) {
            None => client.heartbeat(request).await?,
            Some(relay) => match relayed(client, &relay, request.clone()).await {
                Some(answer) => answer,
                None => {
                    self.direct = RELAY_SHUNNED_HEARTBEATS;
                    // Use a short timeout: the leader itself may be hung, and the relay attempt has already used part
                    // of the node's heartbeat deadline.
                    let attempt_timeout = Duration::from_millis(RELAY_FALLBACK_MS);
                    MetaClient {
                        attempt_timeout,
                        ..client.clone()
                    }
                    .heartbeat(request)
                    .await?
                }
            },
        };
        self.held.answered(answer.held_digest);
        self.relay = Some(answer.relay.clone()).filter(|relay| !relay.is_empty());
        Ok(answer)
    }
}

async fn relayed(client: &MetaClient, relay: &str, request: HeartbeatRequest) -> Option<HeartbeatResponse> {
    let request = bytes::Bytes::from(HeartbeatRequest { relay: true, ..request }.encode_to_vec());
    let send = |channel, request| encoded::send(channel, "/cairn.internal.v1.StorageNodes/Heartbeat", request);
    let Attempt::Done(answer) = client
        .attempt(relay, Duration::from_millis(RELAY_ANSWER_MS), &request, &send)
        .await
    else {
        return None;
    };
    let answer: HeartbeatResponse = encoded::decode(answer).ok()?;
    // A relay hides leader changes. Without this update the node would later wait for a former leader.
    lock(&client.shared.state).leader = Some(answer.leader.clone()).filter(|leader| !leader.is_empty());
    Some(answer)
}
