//! The checkers themselves: the model, the simulator, and what real clusters need.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "some of these tests watch real processes in real time, and a panic is how a test fails"
)]

mod faulty_disk;
mod initiators;
mod mirrors;
mod model;
mod netns;
mod overload;
mod shim;
mod sim;
mod stop;
