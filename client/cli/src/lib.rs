//! The configuration file of the `cairn` command, for the command itself and for tools that write such files.

pub mod config;
