//! Maps the names in CSI requests to valid Cairn volume and snapshot names (rule C8).

use cairn_proto::ids::ClientId;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use ring::digest::{SHA256, digest};
use tonic::Status;

use crate::errors::required;
use crate::limits::NAME_BYTES_MAX;

/// Substrings that a volume name chosen by the plugin must not contain. Cairn uses them to name the temporary volume of
/// an unfinished copy, import or restore, and would mistake a CSI volume for one.
const RESERVED: [&str; 3] = [".copying", ".importing-", ".restoring"];
/// Name of the temporary snapshot from which a volume is cloned. A snapshot requested through CSI never gets this name.
pub(super) const CLONE_SNAPSHOT: &str = "csi.copying";

/// Rejects a name that the CSI specification forbids: empty, too long or containing control characters.
pub(super) fn check(name: &str) -> Result<(), Status> {
    let is_banned = |it: char| it.is_control() && !matches!(it, '\t' | '\n' | '\r');
    if required("name", name)?.len() <= NAME_BYTES_MAX && !name.contains(is_banned) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "the name must be at most {NAME_BYTES_MAX} bytes long and must not contain control characters"
    )))
}

/// Returns `prefix` followed by `name`, if that is a valid Cairn name. Otherwise `name` is sanitised, truncated and
/// suffixed with its hash.
pub(super) fn clean(prefix: &str, name: &str) -> String {
    let room = VOLUME_NAME_BYTES_MAX.saturating_sub(prefix.len());
    let is_plain = |it: char| it.is_ascii_alphanumeric();
    let is_valid = name.starts_with(is_plain) && name.chars().all(|it| is_plain(it) || "-_.".contains(it));
    if is_valid && name.len() <= room && !RESERVED.iter().any(|it| name.contains(it)) {
        return format!("{prefix}{name}");
    }
    let parts = name.split(|it| !is_plain(it)).filter(|word| !word.is_empty());
    let parts = String::from_iter(parts.flat_map(|word| [word, "-"]));
    let hash = hash(name) >> 64;
    format!("{prefix}{parts:.*}{hash:016x}", room.saturating_sub(16))
}

/// Derives a deterministic request id from a CSI snapshot `name`. The metadata servers record this id with the
/// snapshots, so a retried call can find them across all volumes.
pub(super) fn request_id(tenants: &[String], noun: &str, name: &str) -> String {
    let text = format!("csi/{}/{noun}/{name}", tenants.join(","));
    ClientId(hash(&text).to_be_bytes()).to_string()
}

fn hash(text: &str) -> u128 {
    let digest = digest(&SHA256, text.as_bytes());
    u128::from_be_bytes(std::array::from_fn(|index| digest.as_ref()[index]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With other names, the next version would not find what a repeated call has made.
    #[test]
    fn generated_names_are_stable_and_within_length_limit() {
        assert_eq!(clean("", "pvc-1.a_b"), "pvc-1.a_b");
        assert_eq!(clean("alpha/", "db[0]"), "alpha/db-0-f8fb9985507e5ae6");
        assert_eq!(clean("", "/ä"), "325e06d160ffb27b");
        assert_eq!(clean("", CLONE_SNAPSHOT), "csi-copying-0334afa99a35d559");
        assert_eq!(request_id(&[], "snapshot", "s"), "e2529389-2daa-a5a8-16e9-d3940d648f0f");
        let [first, second] = ["1", "2"].map(|end| clean("alpha/", &format!("{end:a>128}")));
        assert!(first != second && first.len() == VOLUME_NAME_BYTES_MAX);
    }
}
