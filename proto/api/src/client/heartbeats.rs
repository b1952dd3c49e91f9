//! Routes a node's heartbeats: through the relay (a metadata server that the leader assigned to forward them), or else
//! directly to the leader.

use std::time::Duration;

use prost::Message as _;

use super::{Attempt, ClientError, MetaClient, encoded, lock};
use crate::held::HeldSender;
use crate::internal::{HeartbeatRequest, HeartbeatResponse};
use crate::limits::{RELAY_FALLBACK_MS, RELAY_SHUNNED_HEARTBEATS, RELAY_TIMEOUT_MS, RELAYED_BYTES_MAX};

/// Sends the heartbeats of one node.
#[derive(Debug, Default)]
pub struct Heartbeats {
    /// Tracks which clients currently have volumes attached on this storage node, so that each heartbeat carries only
    /// the changes to that list.
    pub held: HeldSender,
    relay: Option<String>,
    /// Number of upcoming heartbeats to send directly to the leader, because the relay (the metadata server that
    /// normally forwards them) has failed.
    direct: u32,
}

impl Heartbeats {
    /// Sends a storage node's heartbeat, after filling in `request.held` with the changes to the list of clients that
    /// have volumes attached on the node. If the metadata server assigned to relay the heartbeat does not respond,
    /// immediately resends it to the leader.
    pub async fn send(
        &mut self,
        client: &MetaClient,
        mut request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, ClientError> {
        request.held = Some(self.held.changes());
        self.direct = self.direct.saturating_sub(1);
        let is_relayed = self.direct == 0 && request.encoded_len() <= RELAYED_BYTES_MAX;
        let response = match self.relay.take().filter(|_| is_relayed) {
            None => client.heartbeat(request).await?,
            Some(relay) => match relayed(client, &relay, request.clone()).await {
                Some(response) => response,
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
        self.held.handle_response(response.held_digest);
        self.relay = Some(response.relay.clone()).filter(|relay| !relay.is_empty());
        Ok(response)
    }
}

async fn relayed(client: &MetaClient, relay: &str, request: HeartbeatRequest) -> Option<HeartbeatResponse> {
    let request = bytes::Bytes::from(HeartbeatRequest { relay: true, ..request }.encode_to_vec());
    let send = |channel, request| encoded::send(channel, "/cairn.internal.v1.StorageNodes/Heartbeat", request);
    let Attempt::Done(response) = client
        .attempt(relay, Duration::from_millis(RELAY_TIMEOUT_MS), &request, &send)
        .await
    else {
        return None;
    };
    let response: HeartbeatResponse = encoded::decode(response).ok()?;
    // A relay hides leader changes. Without this update the node would later wait for a former leader.
    lock(&client.shared.state).leader = Some(response.leader.clone()).filter(|leader| !leader.is_empty());
    Some(response)
}
