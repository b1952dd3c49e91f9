//! Device faults, network faults and operator actions. `FAULTS` in each file lists the faults that it defines; `drain`
//! is part of `operation`.

pub mod access;
pub mod device;
pub mod disk;
mod drain;
pub mod network;
pub mod operation;
