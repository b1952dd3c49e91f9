#![doc = include_str!("../DESIGN.md")]
// Without the test support of the product's crates, this crate is empty.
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
