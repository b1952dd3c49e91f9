//! The names of volumes.

/// Stands for the cluster's metadata where backups name a volume. No volume can have this name.
pub const METADATA: &str = "_metadata";
/// Ends the name of a volume until its restore is complete.
pub const RESTORING: &str = ".restoring";
/// Stands for the newest backup of a series.
pub const LATEST: &str = "latest";

/// The full name for a new or renamed volume. A name without a `/` gets `tenant`, unless that is empty.
pub fn full_name(tenant: &str, name: &str) -> String {
    match tenant.is_empty() || name.contains('/') {
        true => name.to_string(),
        false => format!("{tenant}/{name}"),
    }
}

/// The name that a deleted volume had. A retained one is called `NAME~ID`.
pub fn former_name(name: &str) -> &str {
    name.split_once('~').map_or(name, |(former, _)| former)
}
