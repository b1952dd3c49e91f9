//! The gRPC API of the metadata servers, generated from `proto/`, and a client for it.
//!
//! - [`admin`] is the public API. Its messages also define the output of `cairn --json`: see [`Json`].
//! - [`internal`] is used by volume clients, storage nodes and metadata servers. It changes between feature levels.
//! - [`MetaClient`] has one method per RPC. It finds the leader, and retries an RPC if its `idempotency_level` allows
//!   that.
//!
//! Connections use TLS 1.3 with certificates on both sides. Every error has a stable [`Code`].

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod checkpoint;
pub mod client;
mod code;
mod compression;
mod convert;
mod disk_health;
pub mod held;
pub mod impairments;
pub mod instance;
mod jobs;
mod json;
pub mod limits;
pub mod load;
mod mirror_text;
pub mod names;
mod nvme;
mod performance;
mod problem;
mod program;
pub mod schedules;
mod settings;
mod text;
mod volume_settings;

pub use client::{ClientError, MetaClient};
pub use code::*;
pub use convert::UuidLengthError;
pub use generated::admin::v1 as admin;
pub use generated::internal::v1 as internal;
pub use json::{Json, descriptors};
pub use mirror_text::MirrorCondition;
pub use problem::ProblemCode;
pub use program::{Program, host_name, program_level, version};
pub use text::FreeText;

#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::unwrap_used,
    clippy::disallowed_types
)]
mod generated {
    pub mod admin {
        /// Package `cairn.admin.v1`.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/cairn.admin.v1.rs"));
        }
    }
    pub mod internal {
        /// Package `cairn.internal.v1`.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/cairn.internal.v1.rs"));
        }
    }
}
