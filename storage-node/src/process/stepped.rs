//! Lets a test interrupt a node's main loop, to inject faults that it can't cause from outside.

use std::net::SocketAddr;
use std::time::Duration;

use super::Node;
use super::device::Phase;
use crate::config::NodeConfig;
use crate::heartbeat::Reporter;
use crate::store::Identity;

/// A node with one device, whose main loop runs only during [`serve_until`](Self::serve_until).
pub struct SteppedNode(Node);

impl SteppedNode {
    /// Starts the node, and runs it until its device is served.
    pub async fn start(config: NodeConfig) -> SteppedNode {
        let mut node = SteppedNode(Node::start(config).await.expect("the node starts"));
        node.serve_until(|_| true).await;
        node
    }

    /// Runs the node until its device is served, and `is_expected` accepts the number of the device's failures. Panics
    /// if the node exits, or if that takes too long.
    pub async fn serve_until(&mut self, is_expected: impl Fn(u32) -> bool) {
        let node = &mut self.0;
        let mut reporter = Reporter::new(&node.config, 1, node.meta.clone(), node.repair_tasks.clone());
        for _ in 0..200 {
            let ended = tokio::time::timeout(Duration::from_millis(300), node.serve(&mut reporter)).await;
            assert!(ended.is_err(), "{ended:?}");
            if matches!(&node.devices[..], [device] if device.is_running() && is_expected(device.failures)) {
                return;
            }
        }
        panic!("the device never reaches the expected state: {:?}", node.devices);
    }

    /// Returns the node's listening address.
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// Returns the identity of the device.
    pub fn identity(&self) -> Option<Identity> {
        self.0.devices[0].identity
    }

    /// Makes the device's thread panic, to simulate a bug.
    pub fn panic_device_thread(&self) {
        let Phase::Running(thread) = &self.0.devices[0].phase else {
            panic!("the device is not served")
        };
        thread.panic();
    }

    /// Acts as if the metadata service had rejected the device.
    pub fn refuse_device(&mut self, reason: &str) {
        self.0.devices[0].refuse(reason.to_string());
    }

    /// Stops the node, and releases its device.
    pub async fn stop(mut self) {
        self.0.stop().await;
    }
}
