//! Where servers have last seen the metadata servers: the files `SERVICE/members` below `state_dir`.
//!
//! *Why:* 1. The first host's credentials list only its own metadata server, and its services can't change these files.
//! 2. That server breaks. 3. Node and export restart, and find no cluster. An address is only a hint: TLS checks it.

use std::io::{self, Read as _};
use std::path::Path;

use cairn_api::MetaClient;
use cairn_meta::limits::META_MEMBERS_MAX;
use cairn_trust::{Credential, whole_file};
use rustix::fs::{Mode, OFlags};

use crate::args::host_port;
use crate::limits::MEMBERS_FILE_BYTES_MAX;

/// Root reads what a service has written, so this follows no link and waits for no pipe.
fn read(path: &Path) -> io::Result<String> {
    let file = rustix::fs::open(
        path,
        OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    io::read_to_string(std::fs::File::from(file).take(MEMBERS_FILE_BYTES_MAX))
}

/// Writes the client's addresses, if they have changed.
pub(crate) fn remember(state_dir: &Path, service: &str, client: &MetaClient) -> io::Result<()> {
    let (path, mut addresses) = (state_dir.join(service).join("members"), client.endpoints());
    addresses.sort();
    let text = format!("{}\n{}\n", client.identity().cluster(), addresses.join("\n"));
    match read(&path) {
        Ok(old) if old == text => Ok(()),
        _ => whole_file::write(&path, 0o600, &text),
    }
}

/// Adds the addresses of all such files that this user can read.
pub(crate) fn recall(state_dir: &Path, credential: &mut Credential) {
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
