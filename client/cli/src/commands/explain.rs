//! `cairn explain stop`, and the same explanation before commands that take nodes or devices away.

use cairn_api::{ClientError, Json, MetaClient, admin};
use cairn_ops::{Failure, Kind};
use clap::Subcommand;

use super::{call, node, status};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ExplainCommand {
    /// Say what would stop without the hosts of these nodes; exit with code 6 if anything would
    #[command(after_help = "Example:\n  cairn explain stop node-1 node-2")]
    Stop {
        /// Their names or numbers
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Name further nodes that may stop together with these
        #[arg(long)]
        more: bool,
    },
}

const DOING: &str = "find out what would stop";

pub(crate) fn run(global: &Global, command: &ExplainCommand) -> Result<(), Failure> {
    let ExplainCommand::Stop { nodes, more } = command;
    let known = node::all(global)?.nodes;
    let ids = nodes.iter().map(|name| node::find(&known, name).map(|node| node.id));
    let request = admin::ExplainStopRequest {
        more: *more,
        ..of_nodes(ids.collect::<Result<_, _>>()?)
    };
    let answer = call(global, DOING, async |meta| {
        status::known(meta).await?;
        meta.explain_stop(request).await
    });
    let answer = answer?;
    output::show(global.json, &Json(&answer), || describe(&answer, *more))?;
    let what = match (answer.stopped.map_or(0, |it| it.count), answer.metadata_stops) {
        (0, false) => return Ok(()),
        (0, true) => "the metadata servers".to_string(),
        (count, _) => output::count(count, "volume"),
    };
    Err(Failure::new(Kind::Refused, format!("{what} would stop"))
        .hint("Stop fewer nodes, or wait until `cairn status` shows no problem and no maintenance."))
}

/// The question about these nodes.
pub(super) fn of_nodes(node_ids: Vec<u64>) -> admin::ExplainStopRequest {
    admin::ExplainStopRequest {
        node_ids,
        ..Default::default()
    }
}

/// Tells people on standard error what would stop. With `--json` that stream has only the failure.
pub(super) fn preview(global: &Global, request: admin::ExplainStopRequest) -> Result<(), Failure> {
    match global.json {
        true => Ok(()),
        false => call(global, DOING, async |meta| tell(meta, request).await),
    }
}

/// The same for the nodes of a principal, if it has any.
pub(super) async fn preview_principal(meta: &MetaClient, name: &str) -> Result<(), ClientError> {
    let nodes = match meta.all_nodes().await {
        // The command itself is refused too, and its refusal names the right role.
        Err(error) if error.is_about_access() => return Ok(()),
        nodes => nodes?.nodes,
    };
    let ids: Vec<u64> = nodes
        .iter()
        .filter(|node| node.principal == name)
        .map(|node| node.id)
        .collect();
    if ids.is_empty() {
        Ok(())
    } else {
        tell(meta, of_nodes(ids)).await
    }
}

async fn tell(meta: &MetaClient, request: admin::ExplainStopRequest) -> Result<(), ClientError> {
    let answer = meta.explain_stop(request).await?;
    output::say(format_args!("If it stopped now:\n{}", describe(&answer, false)));
    Ok(())
}

fn describe(answer: &admin::ExplainStopResponse, more: bool) -> String {
    let mut table = Table::pairs();
    table.row(["volumes that would stop", &volumes(&answer.stopped)]);
    table.row(["volumes with one replica left", &volumes(&answer.one_replica_left)]);
    if !answer.member_ids.is_empty() {
        let ids = Vec::from_iter(answer.member_ids.iter().map(u64::to_string));
        let rest = if answer.metadata_stops { "NO" } else { "a" };
        table.row([
            "metadata servers there",
            &format!("{} (the others are {rest} majority)", list(&ids)),
        ]);
    }
    if !answer.in_maintenance.is_empty() {
        table.row(["in maintenance, so counted too", &list(&answer.in_maintenance)]);
    }
    if more {
        table.row(["nodes that may stop too", &list(&answer.more)]);
    }
    if answer.some_unknown {
        table.row(["unknown", "devices that the new leader has not heard count as stopped"]);
    }
    table.render()
}

fn volumes(volumes: &Option<admin::VolumeNames>) -> String {
    let admin::VolumeNames { count, names } = volumes.clone().unwrap_or_default();
    match count.saturating_sub(names.len() as u64) {
        0 => list(&names),
        rest if names.is_empty() => format!("{rest} of other tenants"),
        rest => format!("{} and {rest} more", list(&names)),
    }
}

pub(super) fn list(names: &[String]) -> String {
    if names.is_empty() {
        "none".to_string()
    } else {
        names.join(", ")
    }
}
