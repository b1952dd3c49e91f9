//! How many files and connections a process may have open.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Raises the limit to the most that this process may ask for. What it is given is usually 1024, for the sake of programs that call
/// `select`; a node takes a descriptor for each connection.
pub(super) fn raise_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let given = limit.current;
    limit.current = limit.maximum;
    let count = |limit: Option<u64>| limit.map_or("any number of".to_string(), |limit| limit.to_string());
    match setrlimit(Resource::Nofile, limit) {
        Ok(()) => tracing::info!("{} files and connections may be open", count(limit.maximum)),
        Err(error) => tracing::warn!(%error, "only {} files and connections may be open", count(given)),
    }
}
