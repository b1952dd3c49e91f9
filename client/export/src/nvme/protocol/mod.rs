//! The NVMe/TCP target as state machines without I/O: bytes go in; operations, events and bytes come out.
//!
//! The code follows the NVMe Base Specification 1.4, NVMe over Fabrics 1.1, and for authentication the Base
//! Specification 2.0.
//!
//! Reading order: `command` (commands and their status), `pdu` and `queue` (one TCP connection), `handshake` and `chap`
//! (Connect and authentication), `controller` (all queues of one host), `identify` and `logs` (data structures).

mod chap;
mod command;
mod controller;
mod handshake;
mod identify;
pub mod limits;
mod logs;
mod pdu;
mod queue;
#[cfg(test)]
mod tests;

pub use self::controller::{Controller, ControllerEvent, RequestToken, Subsystem};
pub use self::handshake::{ConnectRefusal, ConnectRequest, Handshake, HandshakeEvent};
pub use self::logs::DiscoveryEntry;
pub use self::pdu::Termination;
pub use self::queue::Queue;

/// The well-known name of the subsystem that lists the other subsystems.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
