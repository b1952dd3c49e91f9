//! The cluster key's file.

use std::path::Path;

use cairn_client::config::Config;
use cairn_proto::capability::ClusterKey;

use super::required;
use crate::args::Key;
use crate::failure::Failure;
use cairn_trust::{secret_file, whole_file};

/// Digits of a key: two for each byte.
const DIGITS: usize = 64;

/// The key that a flag or the configuration names.
pub(crate) fn of(flag: &Key, config: &Config) -> Result<ClusterKey, Failure> {
    let path = flag.file.clone().or_else(|| config.cluster.key_file.clone());
    let path = required(path, "the cluster key", "--cluster-key FILE", "key_file = \"FILE\"")?;
    read(&path)
}

/// Reads a key: 64 hexadecimal digits.
fn read(path: &Path) -> Result<ClusterKey, Failure> {
    let text = secret_file::read(path)?;
    parse(text.trim_ascii()).ok_or_else(|| {
        Failure::usage(format!("{} is no cluster key", path.display())).hint(format!(
            "It must be {DIGITS} hexadecimal digits, the same on all metadata servers and storage nodes."
        ))
    })
}

/// Makes a new key, for its owner's eyes only. A file that exists is left as it is.
pub(crate) fn create(path: &Path) -> Result<(), Failure> {
    let what = |error| Failure::failed(format!("can't make the cluster key {}: {error}", path.display()));
    if path.exists() {
        return Ok(());
    }
    let mut key = [0; DIGITS / 2];
    getrandom::fill(&mut key).map_err(|error| Failure::failed(format!("the system gives no random bytes: {error}")))?;
    let text: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    // A key that was cut short by a crash would lock everybody out.
    whole_file::write(path, 0o600, &format!("{text}\n")).map_err(what)
}

fn parse(digits: &[u8]) -> Option<ClusterKey> {
    if digits.len() != DIGITS {
        return None;
    }
    let mut key = [0; DIGITS / 2];
    for (byte, pair) in key.iter_mut().zip(digits.chunks_exact(2)) {
        let digit = |c: u8| char::from(c).to_digit(16);
        *byte = (digit(pair[0])? * 16 + digit(pair[1])?) as u8;
    }
    Some(ClusterKey(key))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_new_key_is_private_random_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        create(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let key = read(&path).unwrap();
        create(&path).unwrap();
        assert_eq!(read(&path).unwrap().0, key.0);
        let other = dir.path().join("other.key");
        create(&other).unwrap();
        assert_ne!(read(&other).unwrap().0, key.0);
    }

    #[test]
    fn a_file_without_a_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        assert!(read(&path).unwrap_err().what.contains("can't read"));
        create(&path).unwrap();
        fs::write(&path, "too short\n").unwrap();
        assert!(read(&path).unwrap_err().what.contains("is no cluster key"));
    }
}
