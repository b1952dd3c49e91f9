//! The back end of vhost-user-blk, without I/O. The hypervisor shares the guest's memory, and the
//! guest puts its requests into *rings* there.
//!
//! Sources: `docs/interop/vhost-user.rst` of QEMU, and sections 2.7 (split virtqueues) and 5.2 (block device) of
//! VIRTIO 1.2. `DESIGN.md` has the invariants.
//!
//! Reading order: `memory` (what is shared), `ring` and `marks` (taking and answering requests), `block` (what a request
//! means), `message` (what the hypervisor says), `device` (all of it for one connection).

mod block;
mod device;
pub mod limits;
mod marks;
mod memory;
mod message;
mod ring;

pub use block::Disk;
pub use device::{Action, Device, Token};
pub use memory::{Fault, Memory};
pub use message::{HEADER_BYTES, Header, Message, Violation, Window};
