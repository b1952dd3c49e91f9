//! `cairn serve linger`: delays a host's shutdown until no guest depends on its storage node or metadata server.

use std::time::Instant;

use cairn_api::internal::LeaveRequest;
use cairn_api::{ClientError, MetaClient};
use cairn_cli::config::Span;
use cairn_ops::{Failure, FailureKind};
use clap::Args;

use crate::args::Global;
use crate::commands::block_on;
use crate::limits::{LINGER_LEADERLESS, LINGER_PAUSE, LINGER_PAUSE_FACTOR};
use crate::{context, output};

/// Wait until this host's storage node and metadata server can stop without interrupting guest I/O.
#[derive(Args, Debug)]
#[command(after_help = "\
cairn-linger.service runs this command at shutdown. Stop the storage node and the metadata server immediately
afterwards, because other hosts assume that you do. Exits with code 6 on timeout.

Example:
  cairn serve linger --timeout 5m")]
pub(crate) struct Linger {
    /// Maximum time to wait
    #[arg(long, value_name = "TIME", default_value = "5m")]
    timeout: Span,
}

pub(crate) fn run(global: &Global, args: &Linger) -> Result<(), Failure> {
    let mut config = context::command_config(global)?;
    let own = if config.meta.is_some() {
        "meta.cairn"
    } else {
        "node.cairn"
    };
    let own = config.path.as_ref().map(|path| path.with_file_name(own));
    config.cluster.credential = config.cluster.credential.or(own.filter(|path| path.exists()));
    let meta = context::client_of(&context::credential(global, &config)?.credential).with_deadline(LINGER_LEADERLESS);
    let node = config.node.map(|node| node.name.unwrap_or_else(super::host_name));
    let request = LeaveRequest {
        node: node.unwrap_or_default(),
        member_id: config.meta.map_or(0, |meta| meta.id.unwrap_or(1)),
    };
    let waited = block_on(async { tokio::time::timeout(args.timeout.0, wait(&meta, request)).await });
    let Ok(response) = waited else {
        let what = format!(
            "timed out after {}: running guests may still depend on this host",
            args.timeout
        );
        return Err(Failure::new(FailureKind::Refused, what)
            .hint("If this host shuts down, their I/O blocks until it is back online."));
    };
    let message = match response
        .map_err(|error| Failure::of_meta("check which guests depend on this host", &meta.endpoints(), &error))
    {
        Ok(()) => "no running guest depends on this host",
        // A majority of the metadata servers stays up until the last guest has stopped, so having no leader means that
        // no guest is left.
        Err(failure) if failure.kind == FailureKind::Unreachable => {
            "no metadata leader is responding: assuming that the cluster has shut down"
        }
        Err(failure) => return Err(failure),
    };
    output::show(global.json, &serde_json::json!({ "message": message }), || {
        format!("{message}\n")
    })
}

async fn wait(meta: &MetaClient, request: LeaveRequest) -> Result<(), ClientError> {
    let mut reported = String::new();
    loop {
        let requested_at = Instant::now();
        let Some(needed) = meta.leave(request.clone()).await?.needed else {
            return Ok(());
        };
        if needed != reported {
            output::print_stderr(format_args!("cairn: waiting: {needed}"));
            reported = needed;
        }
        tokio::time::sleep((requested_at.elapsed() * LINGER_PAUSE_FACTOR).clamp(LINGER_PAUSE.0, LINGER_PAUSE.1)).await;
    }
}
