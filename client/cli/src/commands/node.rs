//! `cairn node`: lists, shows, labels, scrubs, drains and removes storage nodes, and puts them into maintenance.

use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_api::{Json, MetaClient};
use cairn_cli::config::Span;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::{ByteSize, utc};
use clap::{Args, Subcommand};

use super::{ago, call, call_confirmed, explain, health, label, labels, or_dash, percent, status};
use crate::args::Global;
use crate::output::{self, Table, count};

#[derive(Subcommand, Debug)]
pub(crate) enum NodeCommand {
    /// List all storage nodes
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn node list")]
    List,
    /// Show details of a storage node and its devices
    Show(ShowNode),
    /// Change a node's labels, which placement profiles use to select nodes
    Set(SetNode),
    /// Scrub a node's devices now: read all data and verify its checksums
    Scrub(ScrubNode),
    /// Drain a node while it stays online: move its replicas elsewhere, and place no new ones on it
    Drain(DrainNode),
    /// Cancel a drain, so that the node accepts replicas again
    Undrain(UndrainNode),
    /// Put only a node into maintenance mode; `cairn host maintenance` covers all services of a host
    Maintenance(MaintainNode),
    /// Remove an empty node and its devices from the cluster
    Remove(RemoveNode),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn node show node-1")]
pub(crate) struct ShowNode {
    /// Node name or ID
    pub(crate) node: String,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Every device is also scrubbed periodically. This command starts a scrub now, at the normal \
         rate.\n\nExample:\n  cairn node scrub node-1\n  cairn node scrub node-1 --device 3f2a"
)]
pub(crate) struct ScrubNode {
    /// Node name or ID
    pub(crate) node: String,
    /// Scrub only the device with this UUID or UUID prefix; may be repeated
    #[arg(long = "device", value_name = "UUID")]
    pub(crate) devices: Vec<String>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Redundancy is never reduced during a drain. The drain is refused if a replica can't be placed on \
        another node.\nWhen `cairn status` shows that the node is empty, stop it and run `cairn node \
        remove`.\n\nExample:\n  cairn node drain node-1 --yes"
)]
pub(crate) struct DrainNode {
    /// Node name or ID
    pub(crate) node: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Balancing then moves replicas back onto the node.\n\nExample:\n  cairn node undrain node-1")]
pub(crate) struct UndrainNode {
    /// Node name or ID
    pub(crate) node: String,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Maintenance ends when the node has restarted and is back online, or when the time expires. The command exits with
code 6 if a volume would be unavailable without the node. Other nodes in maintenance are counted as stopped.

Examples:
  cairn node maintenance node-1 2h
  cairn node maintenance node-1 --end")]
pub(crate) struct MaintainNode {
    /// Node name or ID
    pub(crate) node: String,
    /// Maximum duration of the maintenance, such as 30m or 2h; up to 7d
    #[arg(required_unless_present = "end")]
    pub(crate) time: Option<Span>,
    /// End maintenance mode now
    #[arg(long, conflicts_with_all = ["time", "force"])]
    pub(crate) end: bool,
    /// Enter maintenance even if stopping the node would make a volume unavailable
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Drain the node first. Its devices must be reformatted before they can be used again.

Example:
  cairn node remove node-1 --yes")]
pub(crate) struct RemoveNode {
    /// Node name or ID
    pub(crate) node: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
#[command(
    after_help = "Replicas whose profile requires a removed label are moved to other nodes.\n\nExample:\n  cairn \
        node set node-1 --label tier=gold"
)]
pub(crate) struct SetNode {
    /// Node name or ID
    pub(crate) node: String,
    /// Add or replace a label; may be repeated
    #[arg(long = "label", group = "change", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long = "remove-label", group = "change", value_name = "KEY")]
    pub(crate) remove_labels: Vec<String>,
}

pub(crate) fn run(global: &Global, command: &NodeCommand) -> Result<(), Failure> {
    let all = all(global)?;
    let named = |wanted| find(&all.nodes, wanted);
    match command {
        NodeCommand::List => output::show(global.json, &Json(&all), || table(&all.nodes)),
        NodeCommand::Show(args) => {
            named(&args.node).and_then(|node| output::show(global.json, &Json(node), || describe(node)))
        }
        NodeCommand::Set(args) => set(global, named(&args.node)?, args),
        NodeCommand::Scrub(args) => scrub(global, named(&args.node)?, &args.devices),
        NodeCommand::Drain(args) => drain(global, named(&args.node)?, true, args.yes),
        NodeCommand::Undrain(args) => drain(global, named(&args.node)?, false, true),
        NodeCommand::Maintenance(args) => maintain(global, named(&args.node)?, args),
        NodeCommand::Remove(args) => remove(global, named(&args.node)?, args.yes),
    }
}

/// Fetches all storage nodes, sorted by name.
pub(super) fn all(global: &Global) -> Result<ListNodesResponse, Failure> {
    let mut all = call(global, "list the nodes", MetaClient::all_nodes)?;
    all.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

/// Finds the node named `wanted`, falling back to matching `wanted` as a numeric node id.
pub(super) fn find<'a>(nodes: &'a [Node], wanted: &str) -> Result<&'a Node, Failure> {
    let by_name = nodes.iter().find(|node| node.name == wanted);
    let by_id = || nodes.iter().find(|node| wanted.parse() == Ok(node.id));
    by_name.or_else(by_id).ok_or_else(|| {
        Failure::new(FailureKind::NotFound, format!("node `{wanted}` not found"))
            .hint("Run `cairn node list` to list the nodes.")
    })
}

/// Iterates over the devices of `node` that have neither failed nor been superseded by reformatting.
fn in_use(node: &Node) -> impl Iterator<Item = &Device> {
    node.devices
        .iter()
        .filter(|device| matches!(device.state(), State::Up | State::Down | State::Unknown))
}

fn set(global: &Global, node: &Node, args: &SetNode) -> Result<(), Failure> {
    let request = UpdateNodeRequest {
        node_id: node.id,
        set_labels: args.labels.iter().cloned().collect(),
        remove_labels: args.remove_labels.clone(),
    };
    let changed = call(global, &format!("change node `{}`", node.name), async |meta| {
        meta.update_node(request).await
    })?;
    output::show(global.json, &Json(&changed), || {
        format!("labels of node {}: {}\n", node.name, labels(&changed.labels))
    })
}

fn scrub(global: &Global, node: &Node, wanted: &[String]) -> Result<(), Failure> {
    let request = ScrubDevicesRequest {
        devices: to_scrub(node, wanted)?,
    };
    let result = call(global, "start the scrub", async |meta| {
        meta.scrub_devices(request).await
    })?;
    output::show(global.json, &Json(&result), || describe_scrub(node, &result.devices))
}

/// Says that a scrub of the devices `uuids` of `node` was requested, and which of them can't begin it yet.
fn describe_scrub(node: &Node, uuids: &[String]) -> String {
    let (name, devices) = (&node.name, count(uuids.len() as u64, "device"));
    let mut text =
        format!("scrub requested for {devices} of node {name}: run `cairn node show {name}` to see its progress\n");
    let down = in_use(node).filter(|device| device.state() == State::Down && uuids.contains(&device.uuid));
    let down = match node.state() {
        State::Down => vec![format!("node {name}")],
        _ => down.map(|device| format!("device {:.8}", device.uuid)).collect(),
    };
    // Only the leader's memory has the request.
    text.extend(down.iter().map(|what| {
        format!(
            "{what} is down, so its scrub begins only when it returns. If the metadata leader changes before that, \
             run this command again\n"
        )
    }));
    text
}

/// Returns the UUIDs of the in-use devices of `node` that match the UUID prefixes in `wanted`, or of all in-use devices
/// if `wanted` is empty. Each prefix must match exactly one device.
fn to_scrub(node: &Node, wanted: &[String]) -> Result<Vec<String>, Failure> {
    let name = &node.name;
    let uuids = || in_use(node).map(|device| device.uuid.clone());
    for wanted in wanted {
        let message = match uuids().filter(|uuid| uuid.starts_with(wanted)).count() {
            0 => "no device",
            1 => continue,
            _ => "more than one device",
        };
        let what = format!("node `{name}` has {message} in use whose UUID begins with `{wanted}`");
        return Err(Failure::new(FailureKind::NotFound, what).hint(format!(
            "Run `cairn node show {name} --json` to see the full device UUIDs."
        )));
    }
    let uuids =
        Vec::from_iter(uuids().filter(|uuid| wanted.is_empty() || wanted.iter().any(|it| uuid.starts_with(it))));
    match uuids.is_empty() {
        true => Err(Failure::new(
            FailureKind::NotFound,
            format!("node `{name}` has no devices in use"),
        )),
        false => Ok(uuids),
    }
}

fn drain(global: &Global, node: &Node, drain: bool, yes: bool) -> Result<(), Failure> {
    let name = &node.name;
    let node_id = node.id;
    if drain && !node.draining {
        explain::preview(global, explain::stop_request(vec![node_id]))?;
    }
    let doing = format!("{} node `{name}`", if drain { "drain" } else { "undrain" });
    let replicas = count(node.devices.iter().map(|device| device.groups).sum(), "replica");
    let prompt =
        format!("Drain node {name}? This moves its {replicas} to other nodes, and places no new replicas on it.");
    let result = call_confirmed(global, &doing, (&prompt, yes || node.draining), async |meta| {
        meta.drain_node(DrainNodeRequest { node_id, drain }).await
    })?;
    output::show(global.json, &Json(&result), || match drain {
        true => format!(
            "draining node {name} ({} to move): run `cairn status` to see the progress\n",
            count(result.replicas, "replica")
        ),
        false => format!("node {name} is no longer draining and accepts replicas again\n"),
    })
}

fn maintain(global: &Global, node: &Node, args: &MaintainNode) -> Result<(), Failure> {
    let doing = format!(
        "{} maintenance mode for node `{}`",
        if args.end { "end" } else { "start" },
        node.name
    );
    if !args.end {
        call(global, &doing, status::wait_for_known_health)?;
        explain::preview(global, explain::stop_request(vec![node.id]))?;
    }
    let request = SetMaintenanceRequest {
        node_id: node.id,
        duration_ms: args.time.map_or(0, Span::as_ms),
        force: args.force,
    };
    let maintenance = call(global, &doing, async |meta| meta.set_maintenance(request).await)?;
    output::show(global.json, &Json(&maintenance), || maintenance_line(&maintenance))
}

pub(super) fn maintenance_line(
    Maintenance {
        node, until_unix_ms, ..
    }: &Maintenance,
) -> String {
    match until_unix_ms.map(utc) {
        Some(until) => format!("node {node} is in maintenance until it restarts, or until {until} at the latest\n"),
        None => format!("node {node} is not in maintenance\n"),
    }
}

fn remove(global: &Global, Node { id, name, .. }: &Node, yes: bool) -> Result<(), Failure> {
    explain::preview(global, explain::stop_request(vec![*id]))?;
    let doing = format!("remove node `{name}`");
    let prompt = format!("Permanently remove node {name} and its devices from the cluster?");
    let removed = call_confirmed(global, &doing, (&prompt, yes), async |meta| {
        meta.remove_node(RemoveNodeRequest { node_id: *id }).await
    })?;
    output::show(global.json, &Json(&removed), || {
        format!(
            "removed node {name}: its credential remains valid until you revoke it with `cairn access revoke` or \
             `cairn host remove`\n"
        )
    })
}

fn state(node: &Node) -> String {
    let down = node.heard_ms_ago.filter(|_| node.state() == State::Down);
    let down = down.map_or(String::new(), |ms| format!(" for {}", ago(ms)));
    let draining = if node.draining { ", draining" } else { "" };
    let maintenance = node.maintenance_until_unix_ms.map_or("", |_| ", in maintenance");
    format!("{}{down}{draining}{maintenance}", health::state(node.state()))
}

pub(super) fn device_state(device: &Device) -> String {
    health::state(device.state()) + if device.draining { ", draining" } else { "" }
}

/// Formats a location as `ROOM/RACK/HOST`, omitting levels that are not set.
pub(super) fn location(location: &Option<Location>) -> String {
    let levels = location.iter().flat_map(|it| [it.room.as_str(), &it.rack, &it.host]);
    Vec::from_iter(levels.filter(|level| !level.is_empty())).join("/")
}

fn table(nodes: &[Node]) -> String {
    if nodes.is_empty() {
        return "no storage nodes: see `cairn serve node --help` for how to start one\n".to_string();
    }
    let mut table = Table::new(&[
        "NAME", "STATE", "DEVICES", "SIZE", "USED", "GROUPS", "LOCATION", "VERSION",
    ])
    .right(&[2, 3, 4, 5]);
    for node in nodes {
        let sum = |of: fn(&Device) -> u64| in_use(node).map(of).sum::<u64>();
        table.row([
            node.name.clone(),
            state(node),
            sum(|_| 1).to_string(),
            ByteSize(sum(|it| it.capacity_bytes)).to_string(),
            percent(sum(|it| it.used_bytes), sum(|it| it.capacity_bytes)),
            sum(|it| it.groups).to_string(),
            location(&node.location),
            node.version.clone(),
        ]);
    }
    table.render()
}

fn describe(node: &Node) -> String {
    let mut facts = Table::pairs();
    facts.row(["name", &node.name]);
    facts.row(["id", &node.id.to_string()]);
    facts.row(["state", &state(node)]);
    facts.row(["location", &location(&node.location)]);
    if !node.labels.is_empty() {
        facts.row(["labels", &labels(&node.labels)]);
    }
    facts.row(["version", &node.version]);
    let engines = BTreeSet::from_iter(in_use(node).filter_map(|device| device.io_engine.as_deref()));
    if !engines.is_empty() {
        facts.row(["I/O engine", &Vec::from_iter(engines).join(" and ")]);
    }
    let headings = "DEVICE,STATE,SIZE,USED,GROUPS,WRITE CACHE,SCRUB,DAMAGED,ADDRESS,PATH,SERIAL,ERROR";
    let mut table = Table::new(&Vec::from_iter(headings.split(','))).right(&[2, 3, 4]);
    for device in &node.devices {
        table.row([
            format!("{:.8}", device.uuid).as_str(),
            &device_state(device),
            &ByteSize(device.capacity_bytes).to_string(),
            &percent(device.used_bytes, device.capacity_bytes),
            &device.groups.to_string(),
            match device.write_cache() {
                WriteCache::Unspecified => "?",
                WriteCache::Volatile => "volatile",
                WriteCache::None => "none",
                WriteCache::VolatileByOperator => "volatile (configured)",
                // In capitals to draw attention: flushes are skipped only because the operator declared that there is
                // no volatile cache.
                WriteCache::NoneByOperator => "NONE (configured)",
            },
            &device.scrub.map_or("?".into(), scrub_progress),
            &device.scrub.map_or("?".into(), damage),
            &device.addresses.join(" "),
            or_dash(&device.path),
            or_dash(&device.serial),
            device.error(),
        ]);
    }
    format!("{}\n{}", facts.render(), table.render())
}

fn scrub_progress(scrub: DeviceScrub) -> String {
    match (scrub.pass, scrub.under_way) {
        (0, _) => "never run".to_string(),
        (pass, false) => format!("pass {pass} done"),
        (pass, true) => format!(
            "pass {pass} {}",
            percent(scrub.checked_blocks.min(scrub.data_blocks), scrub.data_blocks)
        ),
    }
}

fn damage(scrub: DeviceScrub) -> String {
    match (scrub.damaged_blocks, scrub.damaged_metadata) {
        (0, 0) => "none".to_string(),
        (blocks, 0) => format!("{blocks} blocks"),
        (blocks, metadata) => format!("{blocks} data blocks, {metadata} metadata"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, name: &str, state: State) -> Node {
        let scrub = DeviceScrub {
            pass: 3,
            under_way: true,
            checked_blocks: 25,
            data_blocks: 100,
            damaged_blocks: 2,
            ..Default::default()
        };
        Node {
            id,
            name: name.to_string(),
            state: state.into(),
            location: Some(Location {
                room: String::new(),
                rack: "r1".to_string(),
                host: name.to_string(),
            }),
            heard_ms_ago: Some(400_000),
            version: "0.1.0".to_string(),
            devices: vec![Device {
                uuid: "01010101-0101".to_string(),
                state: state.into(),
                addresses: vec!["127.0.0.1:7402".to_string()],
                capacity_bytes: 8 << 30,
                used_bytes: 2 << 30,
                groups: 5,
                write_cache: WriteCache::Volatile.into(),
                scrub: Some(scrub),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn nodes_are_formatted_as_table() {
        insta::assert_snapshot!(table(&[node(1, "node-1", State::Up), node(2, "node-2", State::Down)]), @"
        NAME    STATE           DEVICES   SIZE  USED  GROUPS  LOCATION   VERSION
        node-1  up                    1  8 GiB  25 %       5  r1/node-1  0.1.0
        node-2  down for 6 min        1  8 GiB  25 %       5  r1/node-2  0.1.0
        ");
    }

    #[test]
    fn a_node_is_found_by_name_or_number_and_shown_with_its_devices() {
        let nodes = [node(1, "node-1", State::Up), node(2, "1", State::Up)];
        assert_eq!(find(&nodes, "1").unwrap().id, 2, "a name goes before a number");
        assert_eq!(find(&nodes, "2").unwrap().id, 2);
        assert_eq!(find(&nodes, "node-9").unwrap_err().kind, FailureKind::NotFound);
        insta::assert_snapshot!(describe(&nodes[0]), @"
        name      node-1
        id        1
        state     up
        location  r1/node-1
        version   0.1.0

        DEVICE    STATE   SIZE  USED  GROUPS  WRITE CACHE  SCRUB        DAMAGED   ADDRESS         PATH  SERIAL  ERROR
        01010101  up     8 GiB  25 %       5  volatile     pass 3 25 %  2 blocks  127.0.0.1:7402  -     -
        ");
    }

    #[test]
    fn scrub_of_a_node_or_device_that_is_down_says_when_it_begins() {
        let text = |node: &Node| describe_scrub(node, &to_scrub(node, &[]).unwrap());
        assert!(text(&node(1, "node-1", State::Down)).contains("node node-1 is down, so its scrub begins only"));
        let mut up = node(1, "node-1", State::Up);
        assert!(!text(&up).contains("is down"));
        up.devices[0].set_state(State::Down);
        assert!(text(&up).contains("device 01010101 is down"));
    }

    #[test]
    fn scrub_selects_devices_by_uuid_prefix() {
        let node = node(1, "node-1", State::Up);
        assert_eq!(to_scrub(&node, &[]).unwrap().len(), 1);
        assert_eq!(to_scrub(&node, &["0101".into()]).unwrap().len(), 1);
        let failure = to_scrub(&node, &["02".into()]).unwrap_err();
        assert!(
            failure.kind == FailureKind::NotFound && failure.message.contains("begins with `02`"),
            "{failure}"
        );
    }

    #[test]
    fn node_json_has_stable_keys() {
        insta::assert_snapshot!(output::keys(&Json(&node(1, "node-1", State::Up))), @"
        devices draining heard_ms_ago id labels location maintenance_until_unix_ms name principal state version
        addresses by_id capacity_bytes compression disks draining error floor_iops floor_iops_max groups incarnation io_engine iops location measured_iops medium memory model node node_id path performance scrub serial size_bytes state used_bytes uuid weight write_cache
        begun_unix_ms checked_blocks compacted_bytes damaged_blocks damaged_metadata data_blocks finished_pass finished_unix_ms overdue pass under_way

        host rack room
        ");
    }
}
