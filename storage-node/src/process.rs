//! The main loop of a storage node. It opens the devices, serves each on its own thread, and reports on them to the
//! metadata service. Serving data does not depend on that service.

pub mod aliases;
pub(crate) mod device;
mod error;
pub mod format;
pub mod memory;
mod opener;
mod reload;
mod size;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub(crate) mod stepped;
mod swap;

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_http::{MetricsServer, serve_metrics};
use cairn_proto::ids::{Generation, VolumeId};
use device::{Device, Phase};
pub use error::NodeError;
use opener::PreparedDevices;
pub use reload::check_change;
use tokio::sync::{mpsc, watch};

use crate::config::{DEVICES_MAX, NodeConfig};
use crate::driver::Port;
use crate::heartbeat::Reporter;

/// Interval at which the node polls a device that is being opened.
const OPENING_PAUSE: Duration = Duration::from_millis(200);
/// Deadline for one call to the metadata service.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for the device threads to exit at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The latest repair assignments that the metadata service has given to this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RepairTasks {
    /// Id that the metadata service assigned to the node, or 0 before registration.
    pub node_id: u64,
    /// Up to 4 volumes for this node to repair, each with the fencing token of the last client that had attached it
    /// when the task was assigned.
    pub volumes: Vec<(VolumeId, Generation)>,
}

/// A storage node that has locked its devices and bound its port, but serves nothing until `run` is called.
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    meta: MetaClient,
    devices: Vec<Device>,
    /// Devices that have left the configuration, but whose threads may still write to their disks.
    closing: Vec<Device>,
    port: Port,
    /// Receives devices once they become usable, after being unusable at startup, failing to open, or failing in
    /// service.
    late_devices: mpsc::Receiver<Device>,
    late_sender: mpsc::Sender<Device>,
    changes: reload::ReloadState,
    metrics: Option<MetricsServer>,
    repair_tasks: watch::Sender<RepairTasks>,
}

/// Runs a storage node until the `shutdown` future completes.
///
/// # Errors
/// The node cannot start, or has no device left to serve. The error message tells the operator what to do.
pub async fn run(config: NodeConfig, shutdown: impl Future<Output = ()>) -> Result<(), NodeError> {
    Node::start(config).await?.run(shutdown).await
}

impl Node {
    /// Opens the devices and binds the port. Connections wait until [`run`](Self::run) is called. An unusable device is
    /// retried while the others are served.
    ///
    /// # Errors
    /// No device is usable, one is a copy of another, an address is in use, the configuration is invalid, or its I/O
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
        let PreparedDevices {
            devices,
            late_devices: late,
            late_sender: found,
        } = opener::prepare_all(&config).await?;
        let wanted = config.clone();
        let bound = tokio::task::spawn_blocking(move || device::bind_port(&wanted));
        let port = bound.await.expect("the port is bound, or there is an error")?;
        if config.advertise.is_empty() {
            config.advertise = port.address().to_string();
        }
        let address = port.address();
        let advertised = &config.advertise;
        tracing::info!(node = config.name, devices = devices.len(), %address, advertised, "storage node is starting");
        Ok(Node {
            config,
            meta,
            devices,
            closing: Vec::new(),
            port,
            late_devices: late,
            late_sender: found,
            changes: reload::ReloadState::default(),
            metrics,
            repair_tasks: watch::Sender::new(RepairTasks::default()),
        })
    }

    /// Returns the node's listening address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Subscribes to the repair tasks assigned to this node. The caller performs them with its own volume client,
    /// because the node itself only serves devices.
    pub fn repair_tasks(&self) -> watch::Receiver<RepairTasks> {
        self.repair_tasks.subscribe()
    }

    /// Returns the address of the metrics endpoint, if it is enabled.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(MetricsServer::local_addr)
    }

    /// Serves the devices until the `shutdown` future completes, then lets the requests in flight finish.
    ///
    /// # Errors
    /// The node has no device left to serve.
    pub async fn run(mut self, shutdown: impl Future<Output = ()>) -> Result<(), NodeError> {
        let meta = self.meta.clone();
        let instance_id = cairn_api::instance::of_listener(self.address());
        let mut reporter = Reporter::new(&self.config, instance_id, self.meta.clone(), self.repair_tasks.clone());
        let outcome = tokio::select! {
            biased;
            () = shutdown => Ok(()),
            never = meta.watch() => match never {},
            error = self.serve(&mut reporter) => Err(error),
        };
        tokio::join!(reporter.notify_shutdown(), self.stop());
        outcome
    }

    /// Supervises the devices and sends heartbeats. Returns only when no device is left to serve.
    async fn serve(&mut self, reporter: &mut Reporter) -> NodeError {
        loop {
            self.add_late_devices();
            if self.reload() {
                reporter.reset_registration();
            }

            for device in &mut self.devices {
                device.start(&self.config, &self.port);
            }
            self.port.serve(self.occupied_indexes().len());
            for device in &mut self.devices {
                device.poll().await;
            }
            self.reopen_failed();
            if let Some(error) = device::error_if_all_failed(&mut self.devices) {
                return error;
            }
            self.remove_failed();
            reporter.report(&mut self.devices).await;
            memory::distribute(self.config.memory, self.occupied_indexes().len(), &mut self.devices);
            let pause = if self.devices.iter().any(Device::is_opening) {
                OPENING_PAUSE
            } else {
                reporter.interval()
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Adds the devices that have become usable since the last call.
    fn add_late_devices(&mut self) {
        while let Ok(device) = self.late_devices.try_recv() {
            self.add_late_device(device);
        }
    }

    /// Adds `device`, or schedules another attempt if the node has its disk open through another path.
    fn add_late_device(&mut self, device: Device) {
        // Replace the failed entry for this configuration slot.
        self.devices.retain(|known| known.index != device.index);
        self.closing.retain_mut(|closing| !closing.close());
        match aliases::admit(&device, self.devices.iter().chain(&self.closing)) {
            Ok(()) => {
                tracing::info!(path = %device.path.display(), "the device is now online");
                self.devices.push(device);
            }
            Err(error) => {
                tracing::error!("{error}");
                opener::schedule_reopen(&self.config, &device, &self.late_sender);
            }
        }
    }

    /// Schedules the reopening of devices that failed in service. Until they are reopened, heartbeats report them as
    /// failed.
    fn reopen_failed(&mut self) {
        for device in self.devices.iter_mut().filter(|device| device.has_failed_in_use()) {
            opener::schedule_reopen(&self.config, device, &self.late_sender);
            device.phase = Phase::Stopped(None);
        }
    }

    /// Removes the devices that failed to open or that the metadata service rejected, and schedules a retry for each.
    fn remove_failed(&mut self) {
        for device in self.devices.extract_if(.., |device| device.has_failed_to_open()) {
            opener::schedule_reopen(&self.config, &device, &self.late_sender);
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
                    && let Err(error) = thread.join().await
                {
                    tracing::warn!(
                        path = %device.path.display(), %error,
                        "the device's I/O thread exited with an error"
                    );
                }
            }
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!("timed out waiting for a device to finish its I/O; shutting down without it");
        }
        tracing::info!(node = self.config.name, "storage node has stopped");
    }
}

fn check(config: &NodeConfig) -> Result<(), NodeError> {
    let refuse = |message: String| Err(NodeError::Config(message));
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if config.name.is_empty() || config.name.len() > 128 || !config.name.chars().all(is_name_char) {
        return refuse(format!(
            "`{}` is not a valid node name: use 1 to 128 letters, digits, `-`, `_` or `.`",
            config.name
        ));
    }
    if config.devices.is_empty() || config.devices.len() > DEVICES_MAX {
        return refuse(format!(
            "a node must have 1 to {DEVICES_MAX} devices, but {} are configured",
            config.devices.len()
        ));
    }
    memory::check(config.memory, config.devices.len(), memory::host_memory()).map_err(NodeError::Config)?;
    config.limits.driver.io_engine.probe().map_err(NodeError::Engine)?;
    if config.meta.endpoints().is_empty() {
        return refuse("no metadata server is configured: specify at least one address".to_string());
    }
    if config.listen.ip().is_unspecified() && config.advertise.is_empty() {
        return refuse(format!(
            "the node listens on a wildcard address ({}): set `advertise` to the address that clients should connect \
             to",
            config.listen
        ));
    }
    if !config.advertise.is_empty() && device::split_address(&config.advertise).is_none() {
        return refuse(format!("`{}` is not a valid address: use host:port", config.advertise));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
