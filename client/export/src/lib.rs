//! The export: serves volumes to hypervisors and other programs, over NBD and vhost-user-blk.
//!
//! Each listener and each connection is a [`Frontend`](cairn_client::frontend::Frontend) on a thread of
//! `cairn-client`. `DESIGN.md` has the invariants, and says how to add a frontend.
//!
//! Reading order: `server` (what is started), then [`nbd`] or [`vhost`]. `access` says who may open a volume, `listen`
//! makes sockets, and `control` answers `cairn attach`. `guests` looks after the VMs of libvirt. [`block`] makes
//! block devices of the host. [`takeover`] moves an export to a new process.

pub mod block;
pub mod limits;
pub mod nbd;
pub mod takeover;
pub mod vhost;

mod access;
mod control;
mod guests;
mod listen;
mod server;
mod shared;
#[cfg(test)]
mod tests;

pub use access::{Access, SocketAccess};
pub use cairn_client::driver::{Died, Ended};
pub use control::{AttachError, CONTROL_SOCKET, attach, detach};
pub use guests::Libvirt;
pub use listen::{Listen, ListenError};
pub use server::{ExportConfig, ExportError, ExportServer};
