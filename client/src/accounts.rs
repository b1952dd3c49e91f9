//! Resolves the names of this host's users and groups to numeric ids.

use nix::unistd::{Group, User};

/// Returns the id of the Unix group `name`. A numeric name is taken as the id itself.
///
/// # Errors
/// This host has no such group. The message includes a hint for the user.
pub fn group_id(name: &str) -> Result<u32, String> {
    let id = number(name).or_else(|| Some(Group::from_name(name).ok()??.gid.as_raw()));
    id.ok_or_else(|| format!("group `{name}` not found on this host: see `getent group`"))
}

/// Returns the id of the Unix user `name`. A numeric name is taken as the id itself.
///
/// # Errors
/// This host has no such user. The message includes a hint for the user.
pub fn user_id(name: &str) -> Result<u32, String> {
    let id = number(name).or_else(|| Some(User::from_name(name).ok()??.uid.as_raw()));
    id.ok_or_else(|| format!("user `{name}` not found on this host: see `getent passwd`"))
}

/// Parses a numeric user or group id. Rejects `u32::MAX`, which `chown` treats as "leave unchanged".
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_found_by_their_full_name_or_by_number() {
        assert_eq!(
            (user_id("root"), group_id("root"), group_id("77")),
            (Ok(0), Ok(0), Ok(77))
        );
        for wrong in ["roo", "", "4294967295"] {
            let error = group_id(wrong).unwrap_err();
            assert!(error.contains(&format!("group `{wrong}` not found")), "{error}");
        }
    }
}
