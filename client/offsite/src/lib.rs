//! Backups in object stores.
