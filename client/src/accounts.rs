//! Users and groups of this host, by name.

use nix::unistd::{Group, User};

/// The id of a group. A number stands for itself.
///
/// # Errors
/// This host knows no such group. The words say what to do.
pub fn group_id(name: &str) -> Result<u32, String> {
    let id = number(name).or_else(|| Some(Group::from_name(name).ok()??.gid.as_raw()));
    id.ok_or_else(|| format!("this host has no group `{name}`: `getent group` lists its groups"))
}

/// The id of a user. A number stands for itself.
///
/// # Errors
/// This host knows no such user. The words say what to do.
pub fn user_id(name: &str) -> Result<u32, String> {
    let id = number(name).or_else(|| Some(User::from_name(name).ok()??.uid.as_raw()));
    id.ok_or_else(|| format!("this host has no user `{name}`: `getent passwd` lists its users"))
}

/// The highest number is no id: to `chown` it means "change nothing".
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_found_by_their_whole_name_or_by_number() {
        assert_eq!(
            (user_id("root"), group_id("root"), group_id("77")),
            (Ok(0), Ok(0), Ok(77))
        );
        for wrong in ["roo", "", "4294967295"] {
            assert!(group_id(wrong).unwrap_err().contains("has no group"), "{wrong}");
        }
    }
}
