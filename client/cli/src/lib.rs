//! Library that exposes the configuration file format of the `cairn` command, for the command itself and for tools that
//! generate such files.

pub mod config;
