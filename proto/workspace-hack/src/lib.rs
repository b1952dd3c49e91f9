//! An empty crate, whose manifest enables the union of the features that the workspace needs from its dependencies.
//!
//! Cargo resolves features for the selected packages only. Without this crate, each selection with `-p` would compile
//! its own variant of some dependencies, and of all crates above them.
