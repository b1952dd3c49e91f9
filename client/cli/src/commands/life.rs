//! `cairn node maintenance` and `cairn node remove`.

use cairn_api::v1;
use cairn_cli::config::Span;
use cairn_ops::Failure;
use serde::Serialize;
use serde_json::json;

use super::{call, call_confirmed, explain, node, status, utc};
use crate::args::{Global, MaintainNode, RemoveNode};
use crate::output;

pub(crate) fn maintenance(global: &Global, args: &MaintainNode) -> Result<(), Failure> {
    let found = node::find_named(global, &args.node)?;
    let doing = format!(
        "{} the maintenance of node `{}`",
        if args.end { "end" } else { "begin" },
        found.name
    );
    if !args.end {
        call(global, &doing, status::known)?;
        explain::preview(global, explain::of_nodes(vec![found.id]))?;
    }
    let request = v1::SetMaintenanceRequest {
        node_id: found.id,
        duration_ms: args.time.map_or(0, Span::as_ms),
        force: args.force,
    };
    let record = MaintenanceRecord::from(call(global, &doing, async |meta| meta.set_maintenance(request).await)?);
    output::show(global.json, &record, || record.line())
}

pub(crate) fn remove(global: &Global, args: &RemoveNode) -> Result<(), Failure> {
    let node::Named { id, name, .. } = node::find_named(global, &args.node)?;
    explain::preview(global, explain::of_nodes(vec![id]))?;
    let question = format!("Remove node {name} and its devices for good?");
    let request = v1::RemoveNodeRequest { node_id: id };
    call_confirmed(
        global,
        &format!("remove node `{name}`"),
        (&question, args.yes),
        async |meta| meta.remove_node(request).await,
    )?;
    output::show(global.json, &json!({ "node": name, "node_id": id }), || {
        format!("removed node {name}: its credential stays valid until `cairn access revoke`\n")
    })
}

/// The maintenance of a node, for programs.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub(super) struct MaintenanceRecord {
    node: String,
    node_id: u64,
    until_unix_ms: Option<u64>,
}

impl From<v1::Maintenance> for MaintenanceRecord {
    fn from(found: v1::Maintenance) -> MaintenanceRecord {
        MaintenanceRecord {
            node: found.node,
            node_id: found.node_id,
            until_unix_ms: found.until_unix_ms,
        }
    }
}

impl MaintenanceRecord {
    pub(super) fn line(&self) -> String {
        let node = &self.node;
        match self.until_unix_ms.map(utc) {
            Some(until) => format!("node {node} is in maintenance until it starts again, or until {until}\n"),
            None => format!("node {node} is not in maintenance\n"),
        }
    }
}
