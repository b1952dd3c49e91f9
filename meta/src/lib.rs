#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

#[cfg(feature = "server")]
pub mod backup;
pub mod client;
#[cfg(feature = "server")]
pub mod conductor;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "server")]
pub mod heal;
pub mod limits;
#[cfg(feature = "server")]
pub mod log;
#[cfg(feature = "server")]
pub mod raft;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
pub mod state;
#[cfg(feature = "server")]
pub mod upkeep;

#[cfg(feature = "server")]
pub use service::Founding;
#[cfg(feature = "server")]
pub use service::MetaError;
#[cfg(feature = "server")]
pub use service::run;
#[cfg(feature = "server")]
pub use service::run_on;
