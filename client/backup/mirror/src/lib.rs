#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod batch;
mod block_set;
mod copy;
mod error;
pub mod limits;
mod local_disk;
mod peer;
mod responder;
mod round;
mod traits;

pub use error::{Error, Result};
pub use limits::Tuning;
pub use peer::probe;
pub use responder::Responder;
pub use round::Round;
pub use traits::{Disk, Link, Site};
