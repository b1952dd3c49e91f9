//! Container Storage Interface (CSI) plugin, through which Kubernetes and Nomad create and mount volumes. Its design
//! rules (C1, C2, …) are in `DESIGN.md`.
//!
//! Suggested reading order: [`ids`], [`capability`], [`locks`], [`server`], and then the services.

#![allow(clippy::disallowed_methods, reason = "calls wait for a real cluster in real time")]

mod authority;
pub mod capability;
mod controller;
pub mod errors;
mod identity;
pub mod ids;
pub mod kubernetes;
mod limits;
pub mod locks;
mod mount_options;
pub mod node;
pub mod server;

/// Driver name by which storage classes and volumes refer to the plugin.
pub const PLUGIN_NAME: &str = "cairn.csi";

/// Package `csi.v1`, generated from `csi.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::unwrap_used)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));
}
