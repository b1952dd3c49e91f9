//! The control plane's API: its messages and services, generated from `proto/*.proto`, and [`MetaClient`].

#![forbid(unsafe_code)]

pub mod client;
mod code;
mod convert;
pub mod limits;

pub use client::{ClientError, MetaClient};
pub use code::*;
pub use convert::UuidLength;

/// Package `cairn.control.v1`.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::unwrap_used,
    clippy::disallowed_types
)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/cairn.control.v1.rs"));
}
