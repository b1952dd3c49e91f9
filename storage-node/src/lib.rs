#![doc = include_str!("../DESIGN.md")]

pub mod config;
pub mod driver;
mod hardware;
mod heartbeat;
pub mod host;
pub mod process;
pub mod smart;
pub mod store;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub mod testing;
