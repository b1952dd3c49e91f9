//! `cairn host`: lists and shows hosts, assigns credentials to them, and puts them into maintenance.
//! `host_removal.rs` removes them.

use cairn_api::admin::*;
use cairn_api::{Json, MetaClient};
use cairn_cli::config::Span;
use cairn_ops::Failure;
use cairn_proto::units::{ByteSize, utc};
use clap::{Args, Subcommand};

use super::host_removal::{self, RemoveHost};
use super::{call, health, percent};
use crate::args::Global;
use crate::output::{self, Table, count};

#[derive(Subcommand, Debug)]
pub(crate) enum HostCommand {
    /// List all hosts
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn host list")]
    List,
    /// Show the services, credentials and guests of a host
    #[command(after_help = "Example:\n  cairn host show host2")]
    Show {
        /// Name of the host, or of one of its nodes or credentials
        host: String,
    },
    /// Plan a downtime of a host: it triggers no rebuilds or alerts
    Maintenance(MaintainHost),
    /// Remove a running or dead host: drain it, revoke its credentials, and remove its services
    Remove(RemoveHost),
    /// Record that credentials belong to a host, so that its removal revokes them
    #[command(after_help = "\
`cairn setup` does this for the credentials of its services.

Example:
  cairn host assign host2 backup-script")]
    Assign {
        /// Name of the host
        host: String,
        /// Names of the credentials
        #[arg(required = true, value_name = "CREDENTIAL")]
        credentials: Vec<String>,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "\
Covers all services of the host. Maintenance ends when they have restarted and the replicas have caught up, or when
the time expires. The command exits with code 6 if a volume or the metadata service would be unavailable without the
host. Other hosts in maintenance are counted as stopped.

Examples:
  cairn host maintenance host2 2h
  cairn host maintenance host2 --end")]
pub(crate) struct MaintainHost {
    /// Name of the host, or of one of its nodes or credentials
    host: String,
    /// Maximum duration of the maintenance, such as 30m or 2h; up to 7d
    #[arg(required_unless_present = "end")]
    time: Option<Span>,
    /// End the maintenance now
    #[arg(long, conflicts_with_all = ["time", "force"])]
    end: bool,
    /// Enter maintenance even if a volume or the metadata service would be unavailable
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(global: &Global, command: &HostCommand) -> Result<(), Failure> {
    match command {
        HostCommand::List => {
            let all = call(global, "list the hosts", MetaClient::all_hosts)?;
            output::show(global.json, &Json(&all), || table(&all.hosts))
        }
        HostCommand::Show { host } => {
            let request = GetHostRequest { name: host.clone() };
            let doing = format!("show host `{host}`");
            let host = call(global, &doing, async |meta| meta.get_host(request).await)?;
            output::show(global.json, &Json(&host), || describe(&host))
        }
        HostCommand::Maintenance(args) => maintain(global, args),
        HostCommand::Remove(args) => host_removal::run(global, args),
        HostCommand::Assign { host, credentials } => assign(global, host, credentials),
    }
}

fn assign(global: &Global, host: &str, credentials: &[String]) -> Result<(), Failure> {
    let request = RegisterHostRequest {
        name: host.to_string(),
        credentials: credentials.to_vec(),
    };
    let doing = format!("assign credentials to host `{host}`");
    let response = call(global, &doing, async |meta| meta.register_host(request).await)?;
    output::show(global.json, &Json(&response), || {
        format!("assigned to host {host}: {}\n", credentials.join(", "))
    })
}

fn maintain(global: &Global, args: &MaintainHost) -> Result<(), Failure> {
    let verb = if args.end { "end" } else { "start" };
    let doing = format!("{verb} the maintenance of host `{}`", args.host);
    let request = SetHostMaintenanceRequest {
        name: args.host.clone(),
        duration_ms: args.time.map_or(0, Span::as_ms),
        force: args.force,
    };
    let host = call(global, &doing, async |meta| {
        super::status::wait_for_known_health(meta).await?;
        meta.set_host_maintenance(request).await
    })?;
    output::show(global.json, &Json(&host), || match host.maintenance_until_unix_ms {
        None => format!("host {} is not in maintenance\n", host.name),
        Some(until) if host.volume_count == 0 => maintenance_line(&host.name, until),
        Some(until) => format!(
            "{}migrate or stop its guests before you shut it down:\n{}",
            maintenance_line(&host.name, until),
            guests_table(&host)
        ),
    })
}

fn maintenance_line(host: &str, until_unix_ms: u64) -> String {
    let until = utc(until_unix_ms);
    format!("host {host} is in maintenance until it has restarted and caught up, or until {until} at the latest\n")
}

/// Returns the lines of `cairn status` about hosts and nodes in maintenance, and about hosts that are being removed.
pub(super) fn status_lines(status: &ClusterStatus) -> String {
    let hosts = &status.hosts_in_maintenance;
    let is_alone = |node: &&Maintenance| !hosts.iter().any(|host| host.nodes.contains(&node.node));
    let nodes = status
        .maintenance
        .iter()
        .filter(is_alone)
        .map(super::node::maintenance_line);
    let removals = status.hosts_in_removal.iter();
    let removals = removals.map(|host| format!("host {host} is being removed: see `cairn host show {host}`\n"));
    let hosts = hosts.iter().map(|it| maintenance_line(&it.host, it.until_unix_ms));
    hosts.chain(nodes).chain(removals).collect()
}

fn state(host: &Host) -> String {
    let has_down = host.services.iter().any(|service| service.state() == State::Down);
    let state = match host.state() {
        _ if host.services.is_empty() => "no services".to_string(),
        State::Up if has_down => "partly down".to_string(),
        state => health::state(state),
    };
    let maintenance = host.maintenance_until_unix_ms.map_or("", |_| ", in maintenance");
    let removal = host.removal.as_ref().map_or("", |_| ", being removed");
    format!("{state}{maintenance}{removal}")
}

fn dash_if_empty(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

fn table(hosts: &[Host]) -> String {
    let headings = ["NAME", "STATE", "SERVICES", "DEVICES", "SIZE", "USED", "VOLUMES"];
    let mut table = Table::new(&headings).right(&[3, 4, 5, 6]);
    for host in hosts {
        let mut kinds = Vec::from_iter(host.services.iter().map(|service| service.kind.as_str()));
        kinds.dedup();
        table.row([
            host.name.clone(),
            state(host),
            dash_if_empty(&kinds.join(",")).to_string(),
            host.devices.to_string(),
            ByteSize(host.capacity_bytes).to_string(),
            percent(host.used_bytes, host.capacity_bytes),
            host.volume_count.to_string(),
        ]);
    }
    table.render()
}

/// Formats a host with its services, credentials and guests.
pub(super) fn describe(host: &Host) -> String {
    let mut facts = Table::pairs();
    facts.row(["name", &host.name]);
    facts.row(["state", &state(host)]);
    if let Some(until) = host.maintenance_until_unix_ms {
        facts.row(["maintenance until", &utc(until)]);
    }
    if let Some(removal) = &host.removal {
        facts.row(["removal", &removal.waits_for]);
    }
    let storage = format!(
        "{}, {}, {} used of {}",
        count(host.devices, "device"),
        count(host.replicas, "replica"),
        ByteSize(host.used_bytes),
        ByteSize(host.capacity_bytes)
    );
    facts.row(["storage", &storage]);
    facts.row(["cluster key", if host.has_cluster_key { "yes" } else { "no" }]);
    let mut services = Table::new(&["SERVICE", "NAME", "STATE", "ADDRESS", "CREDENTIAL", "VERSION"]);
    for it in &host.services {
        let state = health::state(it.state());
        let cells = [&it.kind, &it.name, &state, &it.address, &it.credential, &it.version];
        services.row(cells.map(|cell| dash_if_empty(cell)));
    }
    let mut credentials = Table::new(&["CREDENTIAL", "ROLES", "SHARED WITH"]);
    for it in &host.credentials {
        credentials.row([
            it.name.as_str(),
            &it.roles.join(","),
            dash_if_empty(&it.shared_with.join(",")),
        ]);
    }
    let mut parts = vec![facts.render()];
    parts.extend((!host.services.is_empty()).then(|| services.render()));
    parts.extend((!host.credentials.is_empty()).then(|| credentials.render()));
    parts.extend((host.volume_count > 0).then(|| guests_table(host)));
    parts.join("\n")
}

fn guests_table(host: &Host) -> String {
    let mut table = Table::new(&["VOLUME", "GUEST"]);
    for it in &host.guests {
        table.row([it.volume.as_str(), super::or_dash(&it.guest)]);
    }
    match host.volume_count.saturating_sub(host.guests.len() as u64) {
        0 => table.render(),
        more => format!("{}and {more} more: see `cairn volume list`\n", table.render()),
    }
}
