//! The error type of a storage node.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_http::MetricsError;

use crate::driver::{DeviceError, DriverError, EngineError};
use crate::store::OpenError;

/// Error that prevents a storage node from starting, or from serving a device.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The configured I/O engine is not available.
    #[error(transparent)]
    Engine(EngineError),
    /// A device can't be opened.
    #[error("can't use the device {}: {error}", path.display())]
    Device {
        path: PathBuf,
        #[source]
        error: DeviceError,
    },
    /// The device's content is not a store that this node can use.
    #[error("can't use the device {}: {error}", path.display())]
    Store {
        path: PathBuf,
        #[source]
        error: OpenError,
    },
    /// Two of the node's devices have the same UUID, so one is a copy of the other.
    #[error("{0}")]
    DuplicateDevice(String),
    /// Listening on an address failed.
    #[error("can't listen on {address} ({error}): choose another address, or stop the process that uses it")]
    Listen {
        address: SocketAddr,
        #[source]
        error: io::Error,
    },
    /// The metrics endpoint could not be started.
    #[error("{0}")]
    Metrics(#[source] MetricsError),
    /// A device's thread has exited. The node returns this error only if no other device is left.
    #[error("device {} is no longer being served: {error}", path.display())]
    ThreadExited {
        path: PathBuf,
        #[source]
        error: DriverError,
    },
    /// The metadata service refused to register the device. The node logs this and continues.
    #[error("the metadata servers rejected device {}: {reason}", path.display())]
    Refused {
        path: PathBuf,
        /// Reason given by the metadata service.
        reason: String,
    },
    /// The operating system failed to provide random bytes or a thread.
    #[error("the storage node can't get a required resource from the operating system: {0}")]
    System(#[source] io::Error),
}
