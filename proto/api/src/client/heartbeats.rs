//! The way of a node's heartbeats: through the relay that the leader has named, else to the leader.

use std::time::Duration;

use prost::Message as _;

use super::{Attempt, ClientError, MetaClient, encoded, lock};
use crate::held::HeldSender;
use crate::internal::{HeartbeatRequest, HeartbeatResponse};
use crate::limits::{RELAY_ANSWER_MS, RELAY_FALLBACK_MS, RELAY_SHUNNED_HEARTBEATS, RELAYED_BYTES_MAX};

/// Sends the heartbeats of one node.
#[derive(Debug, Default)]
pub struct Heartbeats {
    /// The node's living attachments.
    pub held: HeldSender,
    relay: Option<String>,
    /// So many more heartbeats go to the leader, because a relay has failed.
    direct: u32,
}

impl Heartbeats {
    /// Sends a heartbeat, and fills in its `held`. If the relay brings no answer, the leader gets it at once.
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
                    // The leader may be the one that is frozen, and a part of the node's time is used up.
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
    // A relay hides a change of leader. The node would later wait for a server that is long gone.
    lock(&client.shared.state).leader = Some(answer.leader.clone()).filter(|leader| !leader.is_empty());
    Some(answer)
}
