//! Reserved names and naming conventions for volumes and backups.

/// Name used in place of a volume name for backups of the cluster's metadata. No volume can have this name.
pub const METADATA: &str = "_metadata";
/// Suffix of a volume's name until its restore from a backup is complete.
pub const RESTORING: &str = ".restoring";
/// Reserved backup name that refers to the newest backup of a volume.
pub const LATEST: &str = "latest";

/// Returns the full name for a new or renamed volume: `tenant/name`, unless `name` already contains a `/` or `tenant`
/// is empty.
pub fn full_name(tenant: &str, name: &str) -> String {
    match tenant.is_empty() || name.contains('/') {
        true => name.to_string(),
        false => format!("{tenant}/{name}"),
    }
}

/// Returns the original name of a deleted volume. A deleted volume that is still retained is named `NAME~ID`.
pub fn former_name(name: &str) -> &str {
    name.split_once('~').map_or(name, |(former, _)| former)
}
