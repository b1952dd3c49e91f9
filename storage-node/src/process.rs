//! The process of a storage node: it opens its devices, serves each on a thread of its own, and tells meta about them.
//! What serves data needs no meta.

pub(crate) mod device;
mod error;
pub mod format;
mod late;
pub mod memory;
mod reload;
mod swap;

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_http::{MetricsServer, serve_metrics};
use cairn_proto::ids::{Generation, VolumeId};
use device::{Device, Phase};
pub use error::NodeError;
use late::Prepared;
pub use reload::check_change;
use tokio::sync::{mpsc, watch};

use crate::config::{DEVICES_MAX, NodeConfig};
use crate::driver::Port;
use crate::heartbeat::Reporter;

/// How often the node looks at a device that is being opened.
const OPENING_PAUSE: Duration = Duration::from_millis(200);
/// How long one call of meta may take.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// How long the threads may take to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// What meta wants a node to repair, as it said last.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RepairTasks {
    /// The node, as meta calls it; 0 before it is registered.
    pub node_id: u64,
    /// Volumes, each with the last generation that was granted when it was given; at most 4.
    pub volumes: Vec<(VolumeId, Generation)>,
}

/// A storage node that has its devices and its port, and serves nothing yet.
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    meta: MetaClient,
    devices: Vec<Device>,
    port: Port,
    /// Where devices come that could not be used at the start or not be opened, or have failed.
    late: mpsc::Receiver<Device>,
    found: mpsc::Sender<Device>,
    changes: reload::Changes,
    metrics: Option<MetricsServer>,
    repair_tasks: watch::Sender<RepairTasks>,
}

/// Runs a storage node until `shutdown` ends.
///
/// # Errors
/// It can't start, or no device is left that it may serve; in words that say what to do.
pub async fn run(config: NodeConfig, shutdown: impl Future<Output = ()>) -> Result<(), NodeError> {
    Node::start(config).await?.run(shutdown).await
}

impl Node {
    /// Opens the devices and binds the port. Connections wait until [`run`](Self::run). A device that can't be used is
    /// tried again while the others are served.
    ///
    /// # Errors
    /// No device can be used, one is a copy of another, an address is taken, the configuration is invalid, or its I/O
    /// engine is not available. In the last two cases no device was opened.
    pub async fn start(mut config: NodeConfig) -> Result<Node, NodeError> {
        check(&config)?;
        let metrics = match config.metrics_listen.clone() {
            Some(port) => Some(
                serve_metrics(port, config.meta.identity())
                    .await
                    .map_err(NodeError::Metrics)?,
            ),
            None => None,
        };
        let meta = config.meta.clone().with_deadline(CALL_DEADLINE);
        let Prepared { devices, late, found } = late::prepare_all(&config).await?;
        let wanted = config.clone();
        let bound = tokio::task::spawn_blocking(move || device::bind_port(&wanted));
        let port = bound.await.expect("the port is bound, or there is an error")?;
        if config.advertise.is_empty() {
            config.advertise = port.address().to_string();
        }
        let (address, advertised) = (port.address(), &config.advertise);
        tracing::info!(node = config.name, devices = devices.len(), %address, advertised, "storage node starts");
        Ok(Node {
            config,
            meta,
            devices,
            port,
            late,
            found,
            changes: reload::Changes::default(),
            metrics,
            repair_tasks: watch::Sender::new(RepairTasks::default()),
        })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// What meta wants this node to repair. Whoever has a client for that does it: a node only serves devices.
    pub fn repair_tasks(&self) -> watch::Receiver<RepairTasks> {
        self.repair_tasks.subscribe()
    }

    /// Where metrics are served, if anywhere.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(MetricsServer::local_addr)
    }

    /// Serves until `shutdown` ends, then lets what is in flight end.
    ///
    /// # Errors
    /// No device is left that it may serve.
    pub async fn run(mut self, shutdown: impl Future<Output = ()>) -> Result<(), NodeError> {
        let meta = self.meta.clone();
        let mut reporter = Reporter::new(&self.config, self.meta.clone(), self.repair_tasks.clone());
        let outcome = tokio::select! {
            biased;
            () = shutdown => Ok(()),
            never = meta.watch() => match never {},
            error = self.serve(&mut reporter) => Err(error),
        };
        tokio::join!(reporter.goodbye(), self.stop());
        outcome
    }

    /// Ends only when nothing is left to serve.
    async fn serve(&mut self, reporter: &mut Reporter) -> NodeError {
        loop {
            self.take_in_late();
            if self.reload() {
                reporter.register_anew();
            }

            for device in &mut self.devices {
                device.start(&self.config, &self.port);
            }
            self.port.serve(self.places().len());
            for device in &mut self.devices {
                device.look().await;
            }
            self.open_failed();
            if let Some(error) = device::nothing_left(&mut self.devices) {
                return error;
            }
            self.set_aside_failed();
            reporter.report(&mut self.devices).await;
            memory::share_out(self.config.memory, self.places().len(), &mut self.devices);
            let pause = if self.devices.iter().any(Device::is_opening) {
                OPENING_PAUSE
            } else {
                reporter.interval()
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Devices that can be used only now are served from now on.
    fn take_in_late(&mut self) {
        while let Ok(device) = self.late.try_recv() {
            tracing::info!(path = %device.path.display(), "the device can be used now");
            // It takes the place of what has failed.
            self.devices.retain(|known| known.index != device.index);
            self.devices.push(device);
            if let Err(error) = device::check_together(&self.devices) {
                tracing::error!("{error}");
                self.devices.pop();
            }
        }
    }

    /// Devices that have failed while they were served are opened anew. Until then meta hears of them that they have
    /// failed.
    fn open_failed(&mut self) {
        for device in self.devices.iter_mut().filter(|device| device.has_failed_in_use()) {
            late::open_again(&self.config, device, &self.found);
            device.phase = Phase::Ended(None);
        }
    }

    /// Devices that could not be opened, or that meta has refused, are tried again while the others are served.
    fn set_aside_failed(&mut self) {
        for device in self.devices.extract_if(.., |device| device.has_failed_to_open()) {
            late::open_again(&self.config, &device, &self.found);
        }
    }

    async fn stop(&mut self) {
        self.port.close();
        for device in &self.devices {
            if let Phase::Running(thread) | Phase::Opening(thread, _) = &device.phase {
                thread.stop();
            }
        }
        let ended = async {
            for device in &mut self.devices {
                if let Phase::Running(thread) | Phase::Opening(thread, _) = &mut device.phase
                    && let Err(error) = thread.ended().await
                {
                    tracing::warn!(path = %device.path.display(), %error, "the device's thread");
                }
            }
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!("a device does not end what it does: leaving it");
        }
        tracing::info!(node = self.config.name, "storage node has stopped");
    }
}

fn check(config: &NodeConfig) -> Result<(), NodeError> {
    let refuse = |words: String| Err(NodeError::Config(words));
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if config.name.is_empty() || config.name.len() > 128 || !config.name.chars().all(is_name_char) {
        return refuse(format!(
            "`{}` is no name for a node: write 1 to 128 of letters, digits, `-`, `_` and `.`",
            config.name
        ));
    }
    if config.devices.is_empty() || config.devices.len() > DEVICES_MAX {
        return refuse(format!(
            "a node has 1 to {DEVICES_MAX} devices, {} are given",
            config.devices.len()
        ));
    }
    memory::check(config.memory, config.devices.len(), memory::of_host()).map_err(NodeError::Config)?;
    config.limits.driver.io_engine.probe().map_err(NodeError::Engine)?;
    if config.meta.endpoints().is_empty() {
        return refuse("no metadata server is given: give the address of at least one".to_string());
    }
    if config.listen.ip().is_unspecified() && config.advertise.is_empty() {
        return refuse(format!(
            "it listens on every address of the machine ({}): say at which one clients reach it",
            config.listen
        ));
    }
    if !config.advertise.is_empty() && device::split_address(&config.advertise).is_none() {
        return refuse(format!("`{}` is no address: write host:port", config.advertise));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
