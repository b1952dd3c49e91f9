//! `cairn explain`: reports what would become unavailable if nodes stopped (`stop`), what repairs are waiting for
//! (`heal`) and why I/O is slow (`slow`). Commands that take nodes or devices out of service first print the `explain
//! stop` report as a preview.

use cairn_api::load::latency_text;
use cairn_api::{ClientError, Json, MetaClient, admin};
use cairn_ops::{Failure, FailureKind};
use clap::Subcommand;

use super::{call, node, owner, status};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ExplainCommand {
    /// Show the impact of stopping hosts; exit with code 6 if anything would become unavailable
    #[command(after_help = "Example:\n  cairn explain stop node-1 node-2")]
    Stop {
        /// Names of nodes or exports, or node IDs, whose hosts would be stopped
        #[arg(required = true, value_name = "NAME")]
        nodes: Vec<String>,
        /// Also list other nodes that can safely be stopped at the same time
        #[arg(long)]
        more: bool,
    },
    /// Explain why replicas are unhealthy or waiting to be moved, most urgent first
    #[command(after_help = "Example:\n  cairn explain heal\n  cairn explain heal vm1")]
    Heal {
        /// Show only this volume
        volume: Option<String>,
    },
    /// Break down the I/O latency of volumes, and show what slows them down
    #[command(after_help = "Example:\n  cairn explain slow\n  cairn explain slow vm1")]
    Slow {
        /// Show only this volume, even if it is not slow
        volume: Option<String>,
    },
}

const DOING: &str = "check the impact of stopping";

pub(crate) fn run(global: &Global, command: &ExplainCommand) -> Result<(), Failure> {
    match command {
        ExplainCommand::Stop { nodes, more } => stop(global, nodes, *more),
        ExplainCommand::Heal { volume } => heal(global, volume.as_deref()),
        ExplainCommand::Slow { volume } => slow(global, volume.as_deref()),
    }
}

fn slow(global: &Global, volume: Option<&str>) -> Result<(), Failure> {
    let volume = volume.and_then(admin::VolumeSelector::name);
    let response = call(global, "diagnose slow I/O", async |meta| {
        meta.explain_slow(admin::ExplainSlowRequest { volume }).await
    })?;
    output::show(global.json, &Json(&response), || {
        match (response.volumes.len(), response.examined) {
            (0, 0) => "No reads or writes were reported in the last few seconds. If guest I/O is blocked, see `cairn \
                 status`.\n"
                .to_string(),
            (0, count) => format!(
                "No cause of slow I/O found in {} with active I/O. Specify a volume to see its latency breakdown.\n",
                output::count(count.into(), "volume")
            ),
            _ => Vec::from_iter(response.volumes.iter().map(describe_slow)).join("\n"),
        }
    })
}

/// Column headings for the components of an I/O request's latency (rate limiting, client, network and so on), in the
/// order returned by [`stages_us`].
pub(super) const STAGES: [&str; 6] = ["LIMIT", "CLIENT", "NETWORK", "QUEUE", "DEVICE", "FLUSH"];

pub(super) fn stages_us(stages: Option<admin::Stages>) -> [u64; 6] {
    let it = stages.unwrap_or_default();
    [
        it.limit_us,
        it.client_us,
        it.network_us,
        it.queue_us,
        it.device_us,
        it.flush_us,
    ]
}

fn describe_slow(volume: &admin::SlowVolume) -> String {
    let load = volume.load.clone().unwrap_or_default();
    let mut text = format!("{}: {}.\n", load.volume, volume.message);
    for cause in &volume.causes {
        text += &format!("  - {}.\n", cause.message.replace(". ", ".\n    "));
    }
    let kinds = [
        ("  reads", load.read, load.read_stages),
        ("  writes", load.write, load.write_stages),
    ];
    let kinds = Vec::from_iter(
        kinds
            .into_iter()
            .filter_map(|(name, io, stages)| Some((name, io.filter(|io| io.iops > 0)?, stages))),
    );
    if kinds.is_empty() {
        return text;
    }
    if volume.causes.is_empty() {
        text += "  No cause of slow I/O found. The stages below show where the time is spent.\n";
    }
    let mut table = Table::new(&[&["", "IOPS", "P99", "MEAN"][..], &STAGES].concat()).right(&Vec::from_iter(1..10));
    for (name, io, stages) in kinds {
        let times = [io.p99_us, io.mean_us]
            .into_iter()
            .chain(stages_us(stages))
            .map(latency_text);
        table.row([name.to_string(), io.iops.to_string()].into_iter().chain(times));
    }
    format!("{text}\n{}", table.render())
}

fn heal(global: &Global, volume: Option<&str>) -> Result<(), Failure> {
    let volume = volume.and_then(admin::VolumeSelector::name);
    let response = call(global, "get the status of pending repairs", async |meta| {
        status::wait_for_known_health(meta).await?;
        meta.explain_heal(admin::ExplainHealRequest { volume }).await
    })?;
    output::show(global.json, &Json(&response), || describe_heal(&response))
}

fn describe_heal(response: &admin::ExplainHealResponse) -> String {
    // Merge replicas that differ only in their group number: a large volume often has the same explanation for many
    // groups.
    let mut alike: Vec<(admin::ReplicaExplanation, Vec<String>)> = Vec::new();
    for replica in &response.replicas {
        let common = admin::ReplicaExplanation {
            group: 0,
            ..replica.clone()
        };
        match alike.iter_mut().find(|(other, _)| *other == common) {
            Some((_, groups)) => groups.push(replica.group.to_string()),
            None => alike.push((common, vec![replica.group.to_string()])),
        }
    }
    let mut text = String::new();
    for (it, groups) in alike {
        text += &format!(
            "volume {}, group {}, on node {}, device {:.8} ({} of {} replicas reachable):\n  {}.\n",
            it.volume,
            groups.join(","),
            it.node,
            it.device,
            it.replicas_reachable,
            it.replicas_wanted,
            it.message
        );
        text.extend(it.advice.map(|advice| format!("  {advice}.\n")));
    }
    if response.more {
        text += "More replicas are pending: specify a volume, or run the command again when these are done.\n";
    } else if response.some_unknown {
        text += "The metadata leader has just changed and has not received all status reports yet: retry in 5 s.\n";
    } else if text.is_empty() {
        text += "No replicas are waiting to be repaired, drained, or moved to match their profile.\n";
    }
    let mut pools = Table::pairs();
    super::balance::add_rows(&mut pools, &response.pools, true);
    format!("{text}\n{}", pools.render())
}

fn stop(global: &Global, nodes: &[String], more: bool) -> Result<(), Failure> {
    let known = node::all(global)?.nodes;
    let mut request = admin::ExplainStopRequest {
        more,
        ..Default::default()
    };
    for name in nodes {
        match node::find(&known, name) {
            Ok(node) => request.node_ids.push(node.id),
            Err(_) => request.exports.push(name.clone()),
        }
    }
    let response = call(global, DOING, async |meta| {
        status::wait_for_known_health(meta).await?;
        meta.explain_stop(request).await
    });
    let response = response?;
    output::show(global.json, &Json(&response), || describe(&response, more))?;
    let what = match (response.stopped.map_or(0, |it| it.count), response.metadata_stops) {
        (0, false) if response.guest_count == 0 => return Ok(()),
        (0, false) => {
            let what = format!(
                "the guests (VMs) using {} would lose access to their disks",
                output::count(response.guest_count, "volume")
            );
            return Err(Failure::new(FailureKind::Refused, what)
                .hint("Migrate these VMs to other hosts, or shut them down first."));
        }
        (0, true) => "the metadata service".to_string(),
        (count, _) => output::count(count, "volume"),
    };
    Err(
        Failure::new(FailureKind::Refused, format!("{what} would become unavailable"))
            .hint("Stop fewer nodes, or wait until `cairn status` shows no problems and no nodes in maintenance."),
    )
}

/// Builds an `ExplainStopRequest` that asks what would become unavailable if the nodes `node_ids` stopped.
pub(super) fn stop_request(node_ids: Vec<u64>) -> admin::ExplainStopRequest {
    admin::ExplainStopRequest {
        node_ids,
        ..Default::default()
    }
}

/// Prints to stderr what would become unavailable if the nodes or device in `request` stopped. Does nothing with
/// `--json`, where stderr is reserved for the error.
pub(super) fn preview(global: &Global, request: admin::ExplainStopRequest) -> Result<(), Failure> {
    match global.json {
        true => Ok(()),
        false => call(global, DOING, async |meta| print_stop_impact(meta, request).await),
    }
}

/// Prints to stderr what would become unavailable if the storage nodes that use the credential `name` stopped. Prints
/// nothing if there are no such nodes.
pub(super) async fn preview_principal(meta: &MetaClient, name: &str) -> Result<(), ClientError> {
    let nodes = match meta.all_nodes().await {
        // Skip the preview: the actual command will be denied too, with an error that names the required role.
        Err(error) if error.is_access_error() => return Ok(()),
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
        print_stop_impact(meta, stop_request(ids)).await
    }
}

async fn print_stop_impact(meta: &MetaClient, request: admin::ExplainStopRequest) -> Result<(), ClientError> {
    let response = meta.explain_stop(request).await?;
    output::print_stderr(format_args!(
        "Impact if it were stopped now:\n{}",
        describe(&response, false)
    ));
    Ok(())
}

fn describe(response: &admin::ExplainStopResponse, more: bool) -> String {
    let mut table = Table::pairs();
    table.row(["volumes that would be unavailable", &volumes(&response.stopped)]);
    table.row(["volumes with one replica left", &volumes(&response.one_replica_left)]);
    let guests = response
        .guests
        .iter()
        .map(|it| match it.guest.as_deref().map(owner::guest) {
            Some((guest, host)) => (format!("{}: {guest}", it.volume), format!("host: {host}")),
            None => (format!("{}: all guests", it.volume), String::new()),
        });
    let rest = response.guest_count.saturating_sub(response.guests.len() as u64);
    let others = (rest > 0).then(|| {
        (
            format!("guests of {}", output::count(rest, "other volume")),
            String::new(),
        )
    });
    for (index, (guest, host)) in guests.chain(others).enumerate() {
        table.row([
            if index == 0 {
                "guests that would lose their disk"
            } else {
                ""
            },
            &guest,
            &host,
        ]);
    }
    if !response.member_ids.is_empty() {
        let ids = Vec::from_iter(response.member_ids.iter().map(u64::to_string));
        let rest = if response.metadata_stops { "NO" } else { "yes" };
        table.row([
            "metadata servers affected",
            &format!("{} (quorum without them: {rest})", list(&ids)),
        ]);
    }
    if !response.in_maintenance.is_empty() {
        table.row(["in maintenance (counted as stopped)", &list(&response.in_maintenance)]);
    }
    if more {
        table.row(["other nodes that are safe to stop", &list(&response.more)]);
    }
    if response.some_unknown {
        table.row([
            "unknown",
            "devices that have not yet reported to the new metadata leader are counted as stopped",
        ]);
    }
    table.render()
}

fn volumes(volumes: &Option<admin::VolumeNames>) -> String {
    let admin::VolumeNames { count, names } = volumes.clone().unwrap_or_default();
    match count.saturating_sub(names.len() as u64) {
        0 => list(&names),
        rest if names.is_empty() => format!("{rest} belonging to other tenants"),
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
