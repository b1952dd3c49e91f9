//! Executes the requests of clients for a backup (IR4).

use std::sync::Arc;

use cairn_backup::origin::{page, read_response, unavailable};
use cairn_proto::frame::Class;
use cairn_proto::message::{Envelope, Message};
use tokio::time::timeout;

use super::origin::Origin;
use crate::limits::ORIGIN_RESPONSE_BOUND;

/// Responds to an authorized request. `origin` is `None` if the leader has not named the volume's backup.
pub(super) async fn respond(origin: Option<Arc<Origin>>, request: &Envelope) -> Message {
    let mut response = None;
    if let Some(origin) = &origin {
        match timeout(ORIGIN_RESPONSE_BOUND, execute(origin, request)).await {
            Ok(executed) => response = executed,
            Err(_) if request.class == Class::Guest && origin.error().is_none() => {
                origin.record_error("the store does not respond: check it, and the log of the mover".to_string());
            }
            Err(_) => {}
        }
    }
    count(if response.is_some() { "served" } else { "waiting" });
    response.unwrap_or_else(unavailable)
}

pub(super) fn count(result: &'static str) {
    metrics::counter!("cairn_mover_origin_requests_total", "result" => result).increment(1);
}

async fn execute(origin: &Arc<Origin>, request: &Envelope) -> Option<Message> {
    match &request.message {
        Message::ReadSnapshot(read) => {
            let blocks = origin.read(read.range, request.class != Class::Guest).await?;
            Some(Message::ReadAnswer(read_response(
                read.capability.volume,
                read.range,
                blocks,
            )))
        }
        Message::CollectSnapshot(list) => Some(Message::Collected(page(
            &origin.list(list.from.chunk).await?,
            list.from,
        ))),
        _ => None,
    }
}
