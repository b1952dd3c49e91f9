//! The export server, which serves volumes to hypervisors and other programs over NBD, vhost-user-blk and NVMe/TCP.
//!
//! Each listener and each connection is a [`Frontend`](cairn_client::frontend::Frontend) that runs on an I/O thread of
//! `cairn-client`. `DESIGN.md` lists the invariants and explains how to add a frontend.
//!
//! Reading order: `server` (startup), then [`nbd`], [`vhost`] or [`nvme`]. `access` decides who may open a volume,
//! `listen` creates the sockets, and `control` handles requests from `cairn attach`. `guests` manages libvirt VMs.
//! [`block`] exposes volumes as block devices of the host. [`takeover`] hands a running export over to a new process.

pub mod block;
pub mod limits;
pub mod nbd;
pub mod nvme;
pub mod takeover;
pub mod vhost;

mod acceptor;
mod access;
mod control;
mod guests;
mod listen;
mod server;
mod shared;
#[cfg(test)]
mod tests;

pub use access::{Access, SocketAccess};
pub use cairn_client::driver::{ShutdownSummary, ThreadDied};
pub use control::{AttachError, CONTROL_SOCKET, attach, detach, stalled_volumes};
pub use guests::Libvirt;
pub use listen::{ListenAddress, ListenError};
pub use server::{ExportConfig, ExportError, ExportServer};
