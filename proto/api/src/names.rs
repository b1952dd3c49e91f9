//! Reserved names and naming conventions for volumes and backups.

/// Name used in place of a volume name for backups of the cluster's metadata. No volume can have this name.
pub const METADATA: &str = "_metadata";
/// Name used in place of a series id for damage to the key objects or the marker of a backup store.
pub const KEY_DAMAGE: &str = "key";
/// Suffix of a volume's name until its restore from a backup is complete.
pub const RESTORING: &str = ".restoring";
/// Reserved backup name that refers to the newest backup of a volume.
pub const LATEST: &str = "latest";
/// Reserved backup name with which a deletion gives up the backups whose catalogs the store has lost.
pub const LOST: &str = "lost";
/// Key and value of the label which says that a volume needs no scheduled backups.
pub const NO_BACKUP_LABEL: (&str, &str) = ("cairn/backup", "none");
/// Key and value of the label which says that a volume needs no scheduled snapshots.
pub const NO_SNAPSHOTS_LABEL: (&str, &str) = ("cairn/snapshots", "none");
/// Key and value of the label which says that the scheduled snapshots of a volume need no locks.
pub const NO_LOCKS_LABEL: (&str, &str) = ("cairn/locks", "none");
/// In the message of a successful dry run, precedes the description of the protection that the request would end.
pub const PROTECTION_ENDS: &str = "; protection would end: ";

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

/// Returns the message of the error `is-follower`, which both the metadata servers and clients raise.
pub fn follower_message(volume: &str, mirror: &str) -> String {
    format!(
        "volume `{volume}` follows mirror `{mirror}`, so only the mirror may use or change it: run `cairn mirror test \
         {mirror}` for a writable copy, or `cairn mirror promote {mirror}` to fail over"
    )
}
