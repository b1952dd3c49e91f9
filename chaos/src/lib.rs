#![doc = include_str!("../DESIGN.md")]
// This crate needs the test support of the product's crates, so it is empty in a release build without the `testing`
// feature.
#![cfg(any(debug_assertions, feature = "testing"))]

pub mod batch;
pub mod checker;
pub mod faults;
pub mod fuzz;
pub mod initiators;
pub mod live;
pub mod model;
pub mod sim;
pub mod store;
