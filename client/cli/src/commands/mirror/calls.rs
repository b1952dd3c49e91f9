//! The calls for mirrors that must be repeated while the leader waits for a mover, the peer or the volumes.

use std::time::Instant;

use cairn_api::admin::*;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_ops::snapshots::request_id;
use cairn_ops::volumes::failed;
use cairn_ops::{Failure, FailureKind};

use crate::commands::run_confirmed;
use crate::limits::{MIRROR_CHANGE_BOUND, PEER_PROBE_BOUND};
use crate::output;

/// Returns the conversion to the error "can't VERB mirror NAME".
pub(super) fn map_error<'a>(
    meta: &'a MetaClient,
    verb: &'a str,
    name: &'a str,
) -> impl Fn(ClientError) -> Failure + 'a {
    move |error| failed(meta, format!("{verb} mirror `{name}`"), &error)
}

pub(super) async fn get(meta: &MetaClient, name: &str) -> Result<Mirror, Failure> {
    let request = GetMirrorRequest { name: name.to_string() };
    meta.get_mirror(request).await.map_err(map_error(meta, "look up", name))
}

/// Repeats `call` until the change is made. With a `prompt`, first checks the change, and asks for confirmation.
pub(super) async fn change(
    meta: &MetaClient,
    verb: &str,
    name: &str,
    prompt: Option<&String>,
    call: impl AsyncFn(&MetaClient) -> Result<MirrorChange, ClientError>,
) -> Result<Mirror, Failure> {
    let repeat = async |meta: &MetaClient| {
        let began = Instant::now();
        let mut shown = None;
        loop {
            let response = call(meta).await?;
            if response.waits_for.is_none() || began.elapsed() >= MIRROR_CHANGE_BOUND {
                return Ok(response);
            }
            if shown != response.waits_for {
                output::print_stderr(format!("waiting for {}", response.waits_for()));
                shown = response.waits_for;
            }
        }
    };
    let doing = format!("{verb} mirror `{name}`");
    let confirmation = (prompt.map_or("", String::as_str), prompt.is_none());
    let response = run_confirmed(meta, &doing, confirmation, repeat).await?;
    match response.waits_for {
        None => Ok(response.mirror.unwrap_or_default()),
        Some(reason) => Err(Failure::new(
            FailureKind::Unreachable,
            format!("can't {doing}: timed out waiting for {reason}"),
        )
        .hint("See `cairn status`, and try again.")),
    }
}

/// Fetches the peer's side of the mirror `name` through a mover. An empty name only tests the connection.
pub(crate) async fn probe(meta: &MetaClient, peer: &str, name: &str) -> Result<ProbeMirrorResponse, Failure> {
    let request = ProbeMirrorRequest {
        name: name.to_string(),
        peer: peer.to_string(),
        id: request_id(),
    };
    let doing = format!("query peer `{peer}`");
    let began = Instant::now();
    loop {
        let response = meta.probe_mirror(request.clone()).await;
        let response = response.map_err(|error| match error.code {
            // That message already names the peer.
            Code::PeerUnreachable => Failure::new(FailureKind::Unreachable, error.message),
            _ => failed(meta, doing.clone(), &error),
        })?;
        let Some(reason) = &response.waits_for else {
            return Ok(response);
        };
        if began.elapsed() >= PEER_PROBE_BOUND {
            let message = format!("can't {doing}: timed out waiting for {reason}");
            return Err(Failure::new(FailureKind::Unreachable, message));
        }
    }
}
