#![doc = include_str!("../DESIGN.md")]
//! # Reading order
//!
//! - [`targets`] starts the systems under test, and [`ceph`] the most elaborate of the systems that Cairn is compared
//!   with.
//! - [`matrix`] runs the fio cases. [`cost`] and [`calls`] measure their CPU time and system calls, [`report`] prints
//!   the table and the JSON, and [`aims`] checks the results against the performance goals.
//! - [`guest`] puts a load on any of these systems, and [`library`] on Cairn's client library.
//! - [`floor`] is a target that does only the work that no replicated store can avoid.
//! - [`counts`] counts what real processes do for a request, and [`ratchet`] keeps such counts from rising.
//! - [`ceilings`] measures the threads that limit the rate of one volume and of one device.
//! - [`scale`] measures the cost of an idle cluster, and the cost per I/O as the cluster's workload grows.
//! - [`stall`] and [`rebuild`] measure how failures and their repair affect guests, and [`degraded`] how they affect
//!   commands.
//! - [`neighbours`] measures how volumes share one device, and [`quiet_guest`] how they share a real cluster.
//! - [`store`] compares the store of one device with the raw device.
//! - [`path`] measures all computation for an I/O, in one process and without real I/O.
//! - [`model`] runs the client, the hosts and the stores in virtual time, over models of devices and of a network.
//! - [`size`] measures a cluster with a terabyte on each device.

// Without the test support of the product's crates, this crate is empty.
#![cfg(any(debug_assertions, feature = "testing"))]
#![allow(clippy::disallowed_methods, reason = "this crate measures real time")]

pub mod aims;
pub mod attach;
pub mod backups;
pub mod calls;
pub mod ceilings;
pub mod ceph;
pub mod compression;
pub mod cost;
pub mod counts;
pub mod degraded;
pub mod floor;
pub mod guest;
pub mod library;
pub mod limits;
pub mod link;
pub mod matrix;
pub mod meta;
pub mod migrate;
pub mod mirror;
pub mod model;
mod namespace;
pub mod neighbours;
pub mod nvme;
pub mod path;
pub mod quiet_guest;
pub mod ratchet;
pub mod rebuild;
mod rebuilding;
pub mod report;
pub mod scale;
pub mod size;
pub mod snapshots;
pub mod stall;
pub mod store;
pub mod targets;
pub mod threads;
pub mod vitastor;
