//! Read-only requests that need the leader's soft state. Each is a pure function from a
//! [`ClusterView`](crate::leader::ClusterView) to a message of the API.

pub mod affected_volumes;
pub mod backups;
pub mod exports;
pub mod hosts;
pub mod load;
pub mod mirrors;
pub mod own_devices;
pub mod slow;
pub mod snapshots;
pub mod space;
pub mod stop;
pub mod targets;
pub mod tenants;
pub mod upgrade;
pub mod volumes;
