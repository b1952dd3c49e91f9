//! Raises the process's limit on open file descriptors.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Raises the soft limit on open file descriptors to the hard limit. The soft limit is usually 1024, for compatibility
/// with `select`, but a storage node needs one descriptor per connection.
pub(super) fn raise_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let given = limit.current;
    limit.current = limit.maximum;
    let count = |limit: Option<u64>| limit.map_or("unlimited".to_string(), |limit| limit.to_string());
    match setrlimit(Resource::Nofile, limit) {
        Ok(()) => tracing::info!("open file limit (RLIMIT_NOFILE): {}", count(limit.maximum)),
        Err(error) => {
            tracing::warn!(%error, "can't raise the open file limit (RLIMIT_NOFILE), it remains {}", count(given))
        }
    }
}
