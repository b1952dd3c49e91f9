//! Sends notifications and heartbeats to their receivers. The leader's core decides what is due.
//!
//! Each delivery runs on its own task with a timeout, so a receiver that hangs delays nothing else. Error texts become
//! part of the status and of events. They therefore contain no URL, no password, and no text from the receiver, which
//! could repeat either.

mod http;
mod mail;
mod text;

use std::error::Error;
use std::time::Duration;

use cairn_meta::leader::deliveries::{Delivery, DeliveryError};
use cairn_meta::limits::{DELIVERY_POLL_MS, DELIVERY_TIMEOUT_MS};
use cairn_meta::state::notifications::ReceiverKind;
use tokio::task::JoinSet;

pub(crate) use self::http::{check_certificates, origin_of};
pub(crate) use self::mail::check_settings as check_mail;
use crate::driver::Handle;

/// Starts the deliveries that are due, until this server is superseded by a recovery of the metadata.
pub(crate) async fn run(handle: Handle) {
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = running.join_next() => {}
            () = tokio::time::sleep(Duration::from_millis(DELIVERY_POLL_MS)) => {}
        }
        if handle.succession.is_superseded() {
            return;
        }
        // If the driver is overloaded, the next poll tries again.
        let due = handle.read_local(|leader, cx| Ok(leader.due_deliveries(cx))).await;
        for delivery in due.unwrap_or_default() {
            let handle = handle.clone();
            running.spawn(async move { deliver(&handle, delivery).await });
        }
    }
}

/// Sends `delivery`, and passes the result to the leader's core too.
pub(crate) async fn deliver(handle: &Handle, delivery: Delivery) -> Result<(), String> {
    let timeout = Duration::from_millis(DELIVERY_TIMEOUT_MS);
    let result = tokio::time::timeout(timeout, send(&delivery)).await;
    let result = result.unwrap_or_else(|_| Err(format!("no response within {} s", timeout.as_secs()).into()));
    let kind = delivery.destination.kind.as_str();
    let label = if result.is_ok() { "sent" } else { "failed" };
    metrics::counter!("cairn_meta_deliveries_total", "kind" => kind, "result" => label).increment(1);
    if let Err(error) = &result {
        tracing::warn!(receiver = delivery.name, "a delivery failed: {}", error.message);
    }
    let reported = result.clone();
    let recorded = handle.read_local(move |leader, cx| {
        leader.handle_delivery_result(cx, &delivery, reported);
        Ok(())
    });
    // If the result is lost, the delivery is repeated.
    let _ = recorded.await;
    result.map_err(|error| error.message)
}

async fn send(delivery: &Delivery) -> Result<(), DeliveryError> {
    let destination = &delivery.destination;
    let notifications = &delivery.notifications;
    match destination.kind {
        ReceiverKind::Heartbeat => http::send(destination, None).await,
        ReceiverKind::Slack => http::send(destination, Some(text::slack(notifications))).await,
        ReceiverKind::Mail => mail::send(destination, notifications).await,
        ReceiverKind::Webhook => {
            for notification in notifications {
                http::send(destination, Some(text::json(notification))).await?;
            }
            Ok(())
        }
    }
}

/// Runs `prepare` on a thread that may block, because setting up TLS reads the certificates of the system.
async fn blocking<T: Send + 'static>(
    prepare: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let prepared = tokio::task::spawn_blocking(prepare).await;
    prepared.map_err(|_| "the connection could not be prepared".to_string())?
}

/// Returns the innermost cause of `error`, such as a refused connection or an invalid certificate, without `host`.
/// Some services put their token into the host name.
fn root_cause(mut error: &dyn Error, host: &str) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string().replace(&format!("\"{host}\""), "of the receiver")
}
