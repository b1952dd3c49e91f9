#![doc = include_str!("../DESIGN.md")]

pub mod batch;
pub mod checker;
pub mod faults;
pub mod fuzz;
pub mod initiators;
pub mod live;
pub mod model;
pub mod sim;
pub mod store;
