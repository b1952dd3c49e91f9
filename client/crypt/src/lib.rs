#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod wrap;
mod xts;

pub use wrap::{Kek, Owner, TICKET_BYTES_MAX, Wrapping};
pub use xts::VolumeKey;
