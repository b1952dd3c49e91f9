//! Edits `devices` under `[node]` in the text of a configuration file, and keeps the rest of the text.

use std::ops::Range;
use std::path::Path;

use cairn_cli::config::{Config, DeviceSection};
use cairn_ops::Failure;
use serde::Deserialize;
use toml::Spanned;

/// A change of the list of devices.
pub(super) enum ListEdit {
    /// Appends this entry.
    Add(DeviceSection),
    /// Deletes the entry with this index.
    Remove(usize),
}

#[derive(Deserialize)]
struct FileSpans {
    node: NodeSpans,
}

#[derive(Deserialize)]
struct NodeSpans {
    devices: Spanned<Vec<Spanned<toml::Value>>>,
}

/// Returns `text`, the content of the file `path`, after `edit`. Comments are lost only if the list is not written as
/// an inline array.
pub(super) fn apply(path: &Path, text: &str, edit: &ListEdit) -> Result<String, Failure> {
    let mut expected = Config::parse(path, text)?;
    let devices = &mut expected.node.get_or_insert_default().devices;
    match edit {
        ListEdit::Add(device) => devices.push(device.clone()),
        ListEdit::Remove(index) => drop(devices.remove(*index)),
    }
    let is_right = |edited: &String| Config::parse(path, edited).is_ok_and(|found| found == expected);
    Ok(splice(text, edit)
        .filter(is_right)
        .unwrap_or_else(|| expected.to_toml()))
}

fn splice(text: &str, edit: &ListEdit) -> Option<String> {
    let list = toml::from_str::<FileSpans>(text).ok()?.node.devices;
    let entries: Vec<Range<usize>> = list.get_ref().iter().map(Spanned::span).collect();
    let end = text.get(..list.span().end)?.strip_suffix(']')?.len();
    let mut edited = text.to_string();
    match edit {
        ListEdit::Add(device) => {
            let entry = toml::Value::try_from(device).ok()?;
            let line = match text[..end].ends_with('\n') {
                true => format!("  {entry},\n"),
                false => format!(" {entry}"),
            };
            edited.insert_str(end, &line);
            if let Some(last) = entries.last().filter(|last| comma_after(text, last.end).is_none()) {
                edited.insert(last.end.min(end), ',');
            }
        }
        ListEdit::Remove(index) => {
            let entry = entries.get(*index)?;
            if let Some(comma) = comma_after(text, entry.end) {
                let rest = text[comma + 1..].trim_start_matches(' ');
                edited.replace_range(comma..text.len() - rest.len(), "");
            }
            edited.replace_range(entry.clone(), "");
            // The last entry of `["a", "b"]` takes the separator before it along.
            if entry.end == end && text[..entry.start].ends_with(", ") {
                edited.replace_range(entry.start - 2..entry.start, "");
            }
        }
    }
    Some(edited)
}

/// Returns the position of the comma that follows position `from`, after any white space and comments.
fn comma_after(text: &str, from: usize) -> Option<usize> {
    let mut rest = text.get(from..)?.trim_start();
    while rest.starts_with('#') {
        rest = rest.split_once('\n')?.1.trim_start();
    }
    rest.starts_with(',').then_some(text.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use cairn_cli::config::WriteCache;

    use super::*;

    fn file(list: &str) -> String {
        format!("version = 1 # first\n[node]\n# disks\ndevices = {list} # last\nrack = 'r'\n")
    }

    fn add(path: &str) -> ListEdit {
        ListEdit::Add(PathBuf::from(path).into())
    }

    #[test]
    fn an_edit_keeps_comments_and_other_entries() {
        let cached = ListEdit::Add(DeviceSection {
            path: "/b".into(),
            write_cache: Some(WriteCache::None),
        });
        for (before, edit, after) in [
            ("['/a']", add("/b"), "['/a', \"/b\"]"),
            ("['/a']", cached, "['/a', { path = \"/b\", write_cache = \"none\" }]"),
            ("[\n  '/a' # x, y\n]", add("/b"), "[\n  '/a', # x, y\n  \"/b\",\n]"),
            ("[\n  '/a', # x\n]", add("/b"), "[\n  '/a', # x\n  \"/b\",\n]"),
            ("['/a', '/b']", ListEdit::Remove(0), "['/b']"),
            ("['/a', '/b']", ListEdit::Remove(1), "['/a']"),
            ("[{ path = '/a' }, '/b']", ListEdit::Remove(0), "['/b']"),
            (
                "[\n'/a', # x\n'/b', # y\n]",
                ListEdit::Remove(0),
                "[\n# x\n'/b', # y\n]",
            ),
        ] {
            assert_eq!(apply(Path::new("c"), &file(before), &edit).unwrap(), file(after));
        }
    }

    #[test]
    fn adding_a_device_works_when_the_list_is_a_toml_array_of_tables() {
        let path = Path::new("c");
        let text = "version = 1\n[[node.devices]]\npath = '/a'\nwrite_cache = 'none'\n";
        let edited = apply(path, text, &add("/b")).unwrap();
        let devices = Config::parse(path, &edited).unwrap().node.unwrap().devices;
        assert_eq!(devices[0].write_cache, Some(WriteCache::None));
        assert_eq!(devices[1], PathBuf::from("/b").into());
    }
}
