//! Faults of devices and connections, and what operators do. `FAULTS` in each file lists what it has; `drain` is a part
//! of `operation`.

pub mod access;
pub mod device;
pub mod disk;
mod drain;
pub mod network;
pub mod operation;
