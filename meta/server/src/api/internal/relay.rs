//! Heartbeat relay: in a large cluster, Raft followers collect the heartbeats of storage nodes and forward them to the
//! leader in batches.
//!
//! A relay stores nothing and makes no decisions. On any failure, the node sends the heartbeat directly to the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::internal::{HeartbeatRequest, HeartbeatResponse, RelayRequest, RelayResponse, RelayedHeartbeat};
use cairn_api::{Code, MetaClient};
use cairn_meta::convert::{self, invalid};
use cairn_meta::limits::{RELAY_BATCH_MAX, RELAY_INTERVAL_MS, RELAY_SHARE_MAX, RELAY_TIMEOUT_MS, RELAY_TURN_MAX};
use cairn_meta::state::Refusal;
use cairn_meta::state::access::{Caller, Rpc};
use cairn_meta::state::codec::Codec as _;
use cairn_proto::keys::Fingerprint;
use cairn_trust::Identity;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::driver::Handle;
use crate::process::lock;

/// The follower's side of the heartbeat relay: collects heartbeats into a batch and forwards it to the leader.
pub(crate) struct Relay {
    leader: MetaClient,
    batch: Mutex<Batch>,
}

#[derive(Default)]
struct Batch {
    request: RelayRequest,
    waiting: Vec<oneshot::Sender<HeartbeatResponse>>,
    bytes: usize,
    /// For each sender's key fingerprint, the number of heartbeats and of bytes that the sender has in the batch. Used
    /// to keep one sender from filling the batch.
    shares: BTreeMap<Fingerprint, (usize, usize)>,
}

impl Batch {
    /// Accounts for a heartbeat of `bytes` bytes from `key`. Returns false if the batch is full or the key would exceed
    /// its share.
    fn admit(&mut self, key: Fingerprint, bytes: usize) -> bool {
        let own = self
            .shares
            .get(&key)
            .map_or((1, bytes), |own| (own.0 + 1, own.1 + bytes));
        let is_full = self.waiting.len() >= RELAY_BATCH_MAX.0 || self.bytes >= RELAY_BATCH_MAX.1;
        if is_full || own.0 > RELAY_SHARE_MAX.0 || own.1 > RELAY_SHARE_MAX.1 {
            return false;
        }
        self.bytes += bytes;
        self.shares.insert(key, own);
        true
    }
}

impl Relay {
    pub(crate) fn new(identity: Identity) -> Relay {
        Relay {
            leader: MetaClient::new(Vec::new(), identity),
            batch: Mutex::default(),
        }
    }

    /// Collects heartbeats for `RELAY_INTERVAL_MS`, sends the batch to the leader and passes each response to its node.
    /// Drops the batch if `RELAY_TIMEOUT_MS` has passed since its start at `begun`, because its nodes have timed out by
    /// then.
    async fn send(self: Arc<Self>, mut handle: Handle, begun: Instant) -> Option<()> {
        // The batch must not wait behind the other calls of its first node.
        handle.caller = None;
        tokio::time::sleep(Duration::from_millis(RELAY_INTERVAL_MS)).await;
        let batch = std::mem::take(&mut *lock(&self.batch));
        self.leader.set_endpoints(
            handle
                .read_local(|leader, cx| Ok(convert::addresses(&leader.view(cx))))
                .await
                .ok()?,
        );
        let left = Duration::from_millis(RELAY_TIMEOUT_MS).checked_sub(begun.elapsed())?;
        let mut responses = self
            .leader
            .clone()
            .with_deadline(left)
            .relay(batch.request)
            .await
            .ok()?
            .answers;
        for (place, node) in (0..).zip(batch.waiting) {
            if let Some(response) = responses.remove(&place) {
                // The node may have timed out.
                let _ = node.send(response);
            }
        }
        Some(())
    }
}

/// Adds a heartbeat to the next batch, and waits for the leader's response.
pub(super) async fn forward(call: Call, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
    let failed = || {
        refusal_status(Refusal::new(
            Code::Busy,
            "the heartbeat could not be relayed: send it directly to the leader",
        ))
    };
    let mut relayed = RelayedHeartbeat {
        caller: Vec::new(),
        request: Some(request),
    };
    relayed.caller = call.caller.encode_with_level();
    let relay = &call.calls.relay;
    let (sender, response) = oneshot::channel();
    {
        let mut batch = lock(&relay.batch);
        if !batch.admit(call.caller.key, relayed.encoded_len()) {
            return Err(failed());
        }
        if batch.waiting.is_empty() {
            tokio::spawn(relay.clone().send(call.calls.handle.clone(), Instant::now()));
        }
        batch.request.heartbeats.push(relayed);
        batch.waiting.push(sender);
    }
    response.await.map_err(|_| failed())
}

/// Processes, on the leader, a batch of node heartbeats that a Raft follower has forwarded. Hands at most
/// `RELAY_TURN_MAX` at a time to the Raft driver thread, so that other work is not delayed.
pub(super) async fn process_batch(call: Call, request: RelayRequest) -> Result<RelayResponse, Status> {
    if request.heartbeats.len() > RELAY_BATCH_MAX.0 {
        return Err(refusal_status(invalid(format!(
            "a batch may contain at most {} heartbeats",
            RELAY_BATCH_MAX.0
        ))));
    }
    let mut rest = (0..).zip(request.heartbeats).peekable();
    let mut response = RelayResponse::default();
    loop {
        let part: Vec<(u32, RelayedHeartbeat)> = rest.by_ref().take(RELAY_TURN_MAX).collect();
        let card = call.calls.succession().card_bytes();
        let responses = call.update_leader(move |leader, cx, _| {
            cx.check_leader()?;
            Ok(Vec::from_iter(part.into_iter().filter_map(|(place, relayed)| {
                let access = leader
                    .admit(cx, &Caller::decode_with_level(&relayed.caller).ok()?)
                    .ok()?;
                access.check(Rpc::Heartbeat).ok()?;
                Some((
                    place,
                    leader
                        .handle_heartbeat(cx, &access, &relayed.request?, card.clone())
                        .ok()?,
                ))
            })))
        });
        response.answers.extend(responses.await?);
        if rest.peek().is_none() {
            metrics::counter!("cairn_meta_heartbeats_relayed_total").increment(response.answers.len() as u64);
            return Ok(response);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sender_is_limited_to_its_share_of_a_relay_batch() {
        let mut batch = Batch::default();
        let mut flood = |key, bytes| (0..5000).filter(|_| batch.admit(Fingerprint([key; 32]), bytes)).count();
        assert_eq!(
            [flood(1, 200 << 10), flood(2, 16 << 10), flood(3, 100)],
            [0, 8, RELAY_SHARE_MAX.0]
        );
    }
}
