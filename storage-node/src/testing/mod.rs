//! Deterministic fakes and test harnesses, for tests and the simulator. None of this runs in production.

mod memory_device;
mod prng;
mod reader;
pub mod store;

pub use memory_device::{Fault, MemoryDevice, PowerCut};
pub use prng::Prng;
