//! Test harness for the store. It drives the store on a [`MemoryDevice`](super::MemoryDevice), cuts the power at every
//! operation, and compares the recovered content with a simple reference model.
//!
//! The harness uses only the store's public interface, so it does not depend on the store's internal layout.

pub mod blocks;
pub mod compression;
pub mod containers;
pub mod content;
pub mod crash;
pub mod crash_format;
pub mod crash_growth;
pub mod dense;
pub mod formats;
pub mod image;
pub mod model;
pub mod rig;
mod views;
pub mod workload;
