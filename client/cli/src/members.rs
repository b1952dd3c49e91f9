//! Caches the last known addresses of the metadata servers in the files `SERVICE/members` under `state_dir`.
//!
//! The cache prevents this failure: 1. The credential files on the cluster's first host list only that host's metadata
//! server, and the helper that updates these files when more servers join is not running. 2. That metadata server
//! fails. 3. The host's storage node and export restart, and cannot find the remaining metadata servers.
//!
//! A cached address is only a hint: TLS still authenticates the server.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;

use cairn_api::MetaClient;
use cairn_meta::limits::META_MEMBERS_MAX;
use cairn_trust::{Credential, atomic_file};
use rustix::fs::{Mode, OFlags};

use crate::args::host_port;
use crate::limits::MEMBERS_FILE_BYTES_MAX;

/// Reads a `members` file (a cache of metadata server addresses) without following symbolic links or blocking on a
/// pipe, because root may be reading a file that an unprivileged service wrote.
fn read(path: &Path) -> io::Result<String> {
    let file = rustix::fs::open(
        path,
        OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    io::read_to_string(std::fs::File::from(file).take(MEMBERS_FILE_BYTES_MAX))
}

/// Saves the metadata server addresses known to `client` in the `members` file of `service`, if they have changed.
pub(crate) fn save(state_dir: &Path, service: &str, client: &MetaClient) -> io::Result<()> {
    let path = state_dir.join(service).join("members");
    let mut addresses = client.endpoints();
    addresses.sort();
    let text = format!("{}\n{}\n", client.identity().cluster(), addresses.join("\n"));
    match read(&path) {
        Ok(old) if old == text => Ok(()),
        _ => atomic_file::write(&path, 0o600, &text),
    }
}

/// Adds the cached metadata server addresses from every readable `members` file under `state_dir` to `credential`.
/// Ignores files of other clusters.
pub(crate) fn load_cached(state_dir: &Path, credential: &mut Credential) {
    for service in ["meta", "node", "export", "block", "mover"] {
        let text = read(&state_dir.join(service).join("members")).unwrap_or_default();
        let lines = text
            .strip_prefix(&format!("{}\n", credential.cluster))
            .unwrap_or_default()
            .lines();
        for address in lines.flat_map(host_port).take(META_MEMBERS_MAX) {
            if !credential.meta.contains(&address) {
                credential.meta.push(address);
            }
        }
    }
}

/// Returns the addresses for a credential file that lists `listed`, now that the metadata servers are at `members`, or
/// `None` if the file is current. DNS names stay, because the operator has chosen them.
pub(crate) fn updated(listed: &[String], members: &[String]) -> Option<Vec<String>> {
    let is_name = |address: &&String| address.parse::<SocketAddr>().is_err() && !members.contains(address);
    let next = Vec::from_iter(
        members
            .iter()
            .chain(listed.iter().filter(is_name).take(META_MEMBERS_MAX))
            .cloned(),
    );
    let differs = BTreeSet::from_iter(&next) != BTreeSet::from_iter(listed);
    (differs && !members.is_empty()).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_file_tracks_members_and_keeps_dns_names() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(String::from));
        let next = |listed, members| updated(&list(listed), &list(members));
        assert_eq!(next("10.0.0.1:1 meta:1", "10.0.0.2:1"), Some(list("10.0.0.2:1 meta:1")));
        assert_eq!(next("meta:1 10.0.0.2:1 10.0.0.1:1", "10.0.0.1:1 10.0.0.2:1"), None);
        assert_eq!(next("10.0.0.1:1", ""), None);
    }
}
