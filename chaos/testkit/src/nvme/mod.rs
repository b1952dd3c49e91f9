//! An NVMe/TCP initiator for tests. Unlike the one in Linux, it can send fused commands and malformed PDUs.
//!
//! The code follows the NVMe Base Specification 2.0 and the TCP Transport Specification 1.0. It shares nothing with
//! Cairn's target, and the test `nvme::reference` also runs it against the target of Linux.
//!
//! From the bottom up: a [`Pdu`] is one message, a [`Queue`] is one connection, a [`Controller`] is one path to a
//! subsystem, and a [`Host`] fails over between paths.

mod chap;
mod command;
mod controller;
mod fabrics;
mod host;
pub mod limits;
pub mod pdu;
mod queue;

pub use self::command::{Command, Response, SECTOR_BYTES, Status};
pub use self::controller::Controller;
pub use self::fabrics::{ConnectOptions, DISCOVERY_NQN, DiscoveredPath, NEW_CONTROLLER};
pub use self::host::Host;
pub use self::pdu::Pdu;
pub use self::queue::Queue;

/// Error of the initiator.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The connection was refused, closed or reset.
    #[error("the connection is lost")]
    Disconnected,
    /// The target has not responded in time.
    #[error("the target has not responded in time")]
    TimedOut,
    /// The target has sent a termination request with this fatal error status.
    #[error("the target has terminated the connection with the fatal error status {0}")]
    Terminated(u16),
    /// A command has completed with an error.
    #[error("a command has failed with the status {0:?}")]
    Failed(Status),
    /// The target has rejected the secret, or demands one that the host does not have.
    #[error("the authentication has failed")]
    Unauthenticated,
    /// All paths of a [`Host`] were refused for good.
    #[error("no path is left")]
    NoPath,
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        match error.kind() {
            std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut => Error::TimedOut,
            _ => Error::Disconnected,
        }
    }
}

/// Decodes a little-endian field of up to eight bytes.
pub fn number(field: &[u8]) -> u64 {
    field.iter().rev().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

/// Decodes a text field that is padded with spaces or zeroes.
pub fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(field).trim_end_matches([' ', '\0']).to_string()
}

fn put(bytes: &mut [u8], offset: usize, field: &[u8]) {
    bytes[offset..offset + field.len()].copy_from_slice(field);
}
