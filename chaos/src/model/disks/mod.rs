//! Model of a group with one faulty disk, combined with crashes and power cuts (`proto/RULES.md`, FD1 to FD9,
//! FD14 and FD15).
//!
//! The model has one group with one block, on the devices `a`, `b` and `c`. The write quorum is two, and the disk of
//! `a` is the faulty one. Any device may go away, or lose power in the middle of a write. A new holder may replace the
//! old one after any step. The main model verifies take-overs, late messages and changes of members, so here only one
//! holder runs at a time, and a request or a change of members is a single step.
//!
//! Reading order: `world` (state and steps), `device`, `holder`, `behind`, `memory`, `promises`, [`rules`], [`search`].

mod behind;
mod device;
mod holder;
mod memory;
mod promises;
pub mod rules;
pub mod search;
mod story;
mod world;
