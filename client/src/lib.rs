//! The Cairn client library: presents volumes and snapshots as block devices, to programs and to exports.
//!
//! ```no_run
//! use cairn_client::{Client, Credential};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::start(&Credential::load("host.cairn")?, "my program").await?;
//! let volume = client.open("demo").await?;
//! volume.write(0, vec![7; 4096].into()).await?; // Durable from here on.
//! assert_eq!(volume.read(0, 2).await?, [7, 7][..]);
//! volume.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! A program needs only [`Client`] and [`Volume`]. A protocol for serving guests is implemented as a [`frontend`]; the
//! existing ones (NBD and vhost-user) are in `cairn-export`, not in this crate.
//!
//! Reading order: [`volume`] (operations on a volume), [`core`] (attachments and device connections) and [`fencing`]
//! (ensures that only one guest uses a disk), all without I/O; then [`frontend`], [`driver`] (the thread that performs
//! the I/O) and [`repair_worker`]. `DESIGN.md` lists the invariants.

#![warn(missing_docs)]

pub mod accounts;
pub mod core;
pub mod driver;
pub mod fencing;
pub mod frontend;
pub mod keys;
pub mod paths;
pub mod planted;
pub mod repair_worker;
pub mod volume;

pub use cairn_api::MetaClient;
pub use cairn_trust::Credential;
pub use driver::library::{ChangeBase, Changes, Client, Volume, merge_changes};
