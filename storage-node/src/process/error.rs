//! Why a storage node can't start or go on.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_http::MetricsError;

use crate::driver::{DeviceError, DriverError, EngineError};
use crate::store::OpenError;

/// Why a storage node can't start or go on.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration makes no sense.
    #[error("{0}")]
    Config(String),
    /// The configured I/O engine is not available.
    #[error(transparent)]
    Engine(EngineError),
    /// A device can't be opened.
    #[error("can't use the device {}: {error}", path.display())]
    Device {
        /// Which one.
        path: PathBuf,
        /// Why.
        #[source]
        error: DeviceError,
    },
    /// What is on a device can't be used.
    #[error("can't use the device {}: {error}", path.display())]
    Store {
        /// Which one.
        path: PathBuf,
        /// Why.
        #[source]
        error: OpenError,
    },
    /// Two of the devices can't be served together.
    #[error("{0}")]
    Together(String),
    /// An address can't be listened on.
    #[error("can't listen on {address} ({error}): choose another address, or end what uses it")]
    Listen {
        /// Which one.
        address: SocketAddr,
        /// Why.
        #[source]
        error: io::Error,
    },
    /// Metrics can't be served.
    #[error("{0}")]
    Metrics(#[source] MetricsError),
    /// A device's thread has ended, and no other is left.
    #[error("the device {} is not served any more: {error}", path.display())]
    Ended {
        /// Which one.
        path: PathBuf,
        /// Why.
        #[source]
        error: DriverError,
    },
    /// Meta does not let the device be served. The node logs this and goes on.
    #[error("the metadata servers refuse the device {}: {words}", path.display())]
    Refused {
        /// Which one.
        path: PathBuf,
        /// What meta said.
        words: String,
    },
    /// The operating system gives no randomness or no thread.
    #[error("the operating system refuses what a node needs: {0}")]
    System(#[source] io::Error),
}
