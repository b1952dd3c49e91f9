//! Adds storage nodes to a running development cluster (`cairn dev --nodes N`). The second `cairn dev` writes a request
//! file into the cluster's directory. The running instance starts the nodes as its own children, so that they exit with
//! it.

use std::fs;
use std::time::Instant;

use cairn_api::admin;
use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use cairn_storage_node::process::memory::host_memory;
use cairn_trust::Credential;
use serde::{Deserialize, Serialize};

use super::args::Dev;
use super::children::write_configs;
use super::credentials::OPERATOR;
use super::layout::{ChildId, Layout};
use super::state::DevState;
use super::{Cluster, DEVICE_SIZE, counts, node_memory, say};
use crate::commands::block_on;
use crate::context::client_of;
use crate::limits::{POLL_INTERVAL, START_BOUND};
use crate::output::{self, count};

#[derive(Serialize, Deserialize)]
struct Request {
    nodes: u32,
    device_bytes: u64,
    node_memory_bytes: u64,
}

/// Requests more storage nodes from the `cairn dev` that is already running, and waits until they are up. If there are
/// no nodes to add, returns `occupied`, the caller's error saying that the cluster's directory is in use.
pub(super) fn request(layout: &Layout, args: &Dev, occupied: Failure) -> Result<(), Failure> {
    let memory = DevState::load(&layout.state())?;
    let before = memory.counts().1;
    let nodes = counts(&memory, args)?.1;
    if !memory.was_ready() || nodes == before || args.recover {
        return Err(occupied);
    }
    let request = Request {
        nodes,
        device_bytes: args.device_size.unwrap_or(DEVICE_SIZE).0,
        node_memory_bytes: node_memory(args.memory, host_memory(), nodes)?.0,
    };
    let path = layout.growth();
    let text = toml::to_string(&request).expect("numbers are TOML");
    let draft = path.with_extension("new");
    let written = fs::write(&draft, text).and_then(|()| fs::rename(&draft, &path));
    written.map_err(|error| Failure::unwritable(&path, &error))?;
    let added = count((nodes - before).into(), "storage node");
    say!("adding {added} to the running cluster; only --device-size and --memory apply");
    let meta = client_of(&Credential::load(layout.credential(OPERATOR))?);
    let mut missing: Vec<String> = (before + 1..=nodes).map(|k| ChildId::Node(k).to_string()).collect();
    block_on(async {
        let end = Instant::now() + START_BOUND;
        while Instant::now() < end {
            for node in meta.all_nodes().await.into_iter().flat_map(|list| list.nodes) {
                let is_up = node.devices.iter().any(|device| device.state() == admin::State::Up);
                missing.retain(|name| !is_up || *name != node.name);
            }
            if missing.is_empty() {
                return output::print("cluster ready\n");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        withdraw(layout);
        let what = format!(
            "{} did not come up within {} s",
            missing.join(", "),
            START_BOUND.as_secs()
        );
        Err(Failure::failed(what).hint("Check the output and the logs of the running `cairn dev`."))
    })
}

/// Cancels a pending request to add storage nodes to a running `cairn dev` cluster, by deleting the request file if it
/// exists.
pub(super) fn withdraw(layout: &Layout) {
    let _ = fs::remove_file(layout.growth());
}

impl Cluster<'_> {
    /// Starts the additional storage nodes that another `cairn dev` invocation has requested, if any.
    pub(super) fn grow(&mut self) -> Result<(), Failure> {
        let text = fs::read_to_string(self.layout.growth()).unwrap_or_default();
        let Ok(request) = toml::from_str::<Request>(&text) else {
            return Ok(());
        };
        withdraw(self.layout);
        let added = self.state.add_nodes(request.nodes)?;
        self.state.store(&self.layout.state())?;
        self.settings.device_size = ByteSize(request.device_bytes);
        self.settings.node_memory = ByteSize(request.node_memory_bytes);
        write_configs(self.layout, self.state, &added, &self.settings)?;
        for part in added {
            self.parts.start(part)?;
            say!("added {part}");
        }
        Ok(())
    }
}
