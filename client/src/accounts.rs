//! Users and groups of this host, by name.

use std::process::Command;

/// The id of a group. A number stands for itself.
///
/// # Errors
/// This host knows no such group. The words say what to do.
pub fn group_id(name: &str) -> Result<u32, String> {
    look_up("group", name).ok_or_else(|| format!("this host has no group `{name}`: `getent group` lists its groups"))
}

/// The id of a user. A number stands for itself.
///
/// # Errors
/// This host knows no such user. The words say what to do.
pub fn user_id(name: &str) -> Result<u32, String> {
    look_up("passwd", name).ok_or_else(|| format!("this host has no user `{name}`: `getent passwd` lists its users"))
}

/// `getent` also knows the accounts of LDAP and systemd. A small container may have only the files.
fn look_up(database: &str, name: &str) -> Option<u32> {
    if let Ok(id) = name.parse() {
        // To `chown` the highest number means "change nothing".
        return (id != u32::MAX).then_some(id);
    }
    let entries = match Command::new("getent").args(["--", database, name]).output() {
        Ok(output) if output.status.success() => output.stdout,
        _ => std::fs::read(format!("/etc/{database}")).ok()?,
    };
    id_in(&String::from_utf8_lossy(&entries), name)
}

/// Lines of both databases begin with `NAME:PASSWORD:ID`.
fn id_in(entries: &str, name: &str) -> Option<u32> {
    let entry = entries.lines().find(|line| line.split(':').next() == Some(name))?;
    entry.split(':').nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_found_by_their_whole_name_or_by_number() {
        assert_eq!(id_in("kvm2:x:5:kvm\nkvm:x:104:\n", "kvm"), Some(104));
        assert_eq!(
            (user_id("root"), group_id("root"), group_id("77")),
            (Ok(0), Ok(0), Ok(77))
        );
        for wrong in ["roo", "", "--help", "4294967295"] {
            assert!(group_id(wrong).unwrap_err().contains("has no group"), "{wrong}");
        }
    }
}
