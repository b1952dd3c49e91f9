//! The names of volumes.

/// The full name for a new or renamed volume. A name without a `/` gets `tenant`, unless that is empty.
pub fn full_name(tenant: &str, name: &str) -> String {
    match tenant.is_empty() || name.contains('/') {
        true => name.to_string(),
        false => format!("{tenant}/{name}"),
    }
}
