//! Records that inform operators: I/O errors of guests, load history, audit events, and mutes of health problems.

pub(super) mod audit_events;
pub mod guest_errors;
pub mod load_archive;
pub mod mutes;
pub mod severity;
