//! Caches the last known addresses of the metadata servers in the files `SERVICE/members` under `state_dir`.
//!
//! The cache prevents this failure: 1. The credential files on the cluster's first host list only that host's metadata
//! server, and the services there are not allowed to update these files when more servers join. 2. That metadata server
//! fails. 3. The host's storage node and export restart, and cannot find the remaining metadata servers.
//!
//! A cached address is only a hint: TLS still authenticates the server.

use std::io::{self, Read as _};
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
