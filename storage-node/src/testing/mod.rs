//! Deterministic fakes and test harnesses, for tests and the simulator. None of this runs in production.

mod block_map;
mod engines;
mod memory_device;
pub mod node;
mod prng;
mod reader;
pub mod store;

pub use engines::has_io_uring;
pub use memory_device::{Fault, MemoryDevice, PowerCut};
pub use prng::Prng;
