//! Quoting for commands that Cairn prints and that people paste into a shell.

use std::path::Path;

/// Quotes one word for a POSIX shell. A word without special characters is returned unchanged.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@=+,".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_string(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Like [`quote`], for a path. Bytes that are not UTF-8 are replaced.
pub fn quote_path(path: impl AsRef<Path>) -> String {
    quote(&path.as_ref().to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_arguments_with_special_characters_are_quoted() {
        assert_eq!(quote_path("/tmp/c/cairn.toml"), "/tmp/c/cairn.toml");
        assert_eq!(quote_path("/my disks/$HOME"), "'/my disks/$HOME'");
        assert_eq!(quote("it's"), r"'it'\''s'");
        assert_eq!(quote(""), "''");
    }
}
