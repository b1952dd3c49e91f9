//! Cairn's volumes and snapshots as block devices, for programs and for exports.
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
//! A program needs only [`Client`] and [`Volume`]. A new protocol for guests is a [`frontend`]; this crate knows none,
//! and `cairn-export` has those of today.
//!
//! Reading order: [`volume`] (what a volume can do), [`core`] (attachments and device connections) and [`fencing`]
//! (one disk, one guest), all without I/O; then [`frontend`], [`driver`] (the thread that moves the bytes) and
//! [`repair_worker`]. `DESIGN.md` has the invariants.

pub mod accounts;
pub mod core;
pub mod driver;
pub mod fencing;
pub mod frontend;
pub mod keys;
pub mod planted;
pub mod repair_worker;
pub mod volume;

pub use cairn_api::MetaClient;
pub use cairn_trust::Credential;
pub use driver::library::{Changes, Client, Volume};
