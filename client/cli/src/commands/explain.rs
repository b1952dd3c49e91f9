//! `cairn explain stop`, and the same explanation before commands that take nodes or devices away.

use cairn_api::{ClientError, MetaClient, v1};
use cairn_ops::{Failure, Kind};
use serde::Serialize;

use super::{call, node, status};
use crate::args::{ExplainCommand, Global};
use crate::output::{
    Table, {self},
};

const DOING: &str = "find out what would stop";

pub(crate) fn run(global: &Global, command: &ExplainCommand) -> Result<(), Failure> {
    let ExplainCommand::Stop { nodes, more } = command;
    let known = node::listing(global)?.nodes;
    let ids = nodes.iter().map(|name| node::find(&known, name).map(|node| node.id));
    let request = v1::ExplainStopRequest {
        more: *more,
        ..of_nodes(ids.collect::<Result<_, _>>()?)
    };
    let answer = call(global, DOING, async |meta| {
        status::known(meta).await?;
        meta.explain_stop(request).await
    });
    let record = StopRecord::new(answer?, *more);
    output::show(global.json, &record, || record.describe())?;
    let what = match (record.stopped.count, record.metadata_stops) {
        (0, false) => return Ok(()),
        (0, true) => "the metadata servers".to_string(),
        (count, _) => output::count(count, "volume"),
    };
    Err(Failure::new(Kind::Refused, format!("{what} would stop"))
        .hint("Stop fewer nodes, or wait until `cairn status` shows no problem and no maintenance."))
}

/// The question about these nodes.
pub(super) fn of_nodes(node_ids: Vec<u64>) -> v1::ExplainStopRequest {
    v1::ExplainStopRequest {
        node_ids,
        ..Default::default()
    }
}

/// Tells people on standard error what would stop. With `--json` that stream has only the failure.
pub(super) fn preview(global: &Global, request: v1::ExplainStopRequest) -> Result<(), Failure> {
    match global.json {
        true => Ok(()),
        false => call(global, DOING, async |meta| tell(meta, request).await),
    }
}

/// The same for the nodes of a principal, if it has any.
pub(super) async fn preview_principal(meta: &MetaClient, name: &str) -> Result<(), ClientError> {
    let nodes = match node::all(meta).await {
        // The command itself is refused too, and its refusal names the right role.
        Err(error) if error.is_about_access() => return Ok(()),
        nodes => nodes?,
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

async fn tell(meta: &MetaClient, request: v1::ExplainStopRequest) -> Result<(), ClientError> {
    let record = StopRecord::new(meta.explain_stop(request).await?, false);
    output::say(format_args!("If it stopped now:\n{}", record.describe()));
    Ok(())
}

#[derive(Serialize)]
struct StopRecord {
    stopped: Volumes,
    one_copy_left: Volumes,
    member_ids: Vec<u64>,
    metadata_stops: bool,
    in_maintenance: Vec<String>,
    more: Option<Vec<String>>,
    not_known_yet: bool,
}

#[derive(Serialize)]
struct Volumes {
    count: u64,
    names: Vec<String>,
}

impl StopRecord {
    fn new(answer: v1::ExplainStopResponse, more: bool) -> StopRecord {
        let volumes = |volumes: Option<v1::VolumeNames>| {
            let v1::VolumeNames { count, names } = volumes.unwrap_or_default();
            Volumes { count, names }
        };
        StopRecord {
            stopped: volumes(answer.stopped),
            one_copy_left: volumes(answer.one_copy_left),
            member_ids: answer.member_ids,
            metadata_stops: answer.metadata_stops,
            in_maintenance: answer.in_maintenance,
            more: more.then_some(answer.more),
            not_known_yet: answer.not_known_yet,
        }
    }

    fn describe(&self) -> String {
        let mut table = Table::pairs();
        table.row(["volumes that would stop", &self.stopped.words()]);
        table.row(["volumes with one copy left", &self.one_copy_left.words()]);
        if !self.member_ids.is_empty() {
            let ids: Vec<String> = self.member_ids.iter().map(u64::to_string).collect();
            let rest = if self.metadata_stops { "NO" } else { "a" };
            table.row([
                "metadata servers there",
                &format!("{} (the others are {rest} majority)", list(&ids)),
            ]);
        }
        if !self.in_maintenance.is_empty() {
            table.row(["in maintenance, so counted too", &list(&self.in_maintenance)]);
        }
        if let Some(more) = &self.more {
            table.row(["nodes that may stop too", &list(more)]);
        }
        if self.not_known_yet {
            table.row([
                "not known yet",
                "devices that the new leader has not heard count as stopped",
            ]);
        }
        table.render()
    }
}

impl Volumes {
    fn words(&self) -> String {
        match self.count.saturating_sub(self.names.len() as u64) {
            0 => list(&self.names),
            rest if self.names.is_empty() => format!("{rest} of other tenants"),
            rest => format!("{} and {rest} more", list(&self.names)),
        }
    }
}

fn list(names: &[String]) -> String {
    if names.is_empty() {
        "none".to_string()
    } else {
        names.join(", ")
    }
}
