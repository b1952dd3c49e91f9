#![doc = include_str!("../DESIGN.md")]

pub mod accounts;
pub mod core;
pub mod driver;
pub mod export;
pub mod fencing;
pub mod keys;
pub mod nbd;
pub mod planted;
pub mod repair_worker;
pub mod vhost;
pub mod volume;

pub use cairn_trust::Credential;
pub use driver::library::{Changes, Client, Volume};
