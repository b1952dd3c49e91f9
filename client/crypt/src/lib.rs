#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod wrap;
mod xts;

pub use wrap::{Kek, KeyOwner, TICKET_BYTES_MAX, WrappedKey};
pub use xts::VolumeKey;
