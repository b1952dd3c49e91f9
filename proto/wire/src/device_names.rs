//! Replaces device UUIDs in log lines with readable names (node and path). Only the outer layer of a process knows
//! these names; the rest of the code uses UUIDs.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use cairn_proto::ids::DeviceUuid;

use crate::limits::{DEVICE_NAME_CHARS_MAX, DEVICE_NAMES_MAX};

static NAMES: Mutex<BTreeMap<DeviceUuid, String>> = Mutex::new(BTreeMap::new());

/// Formats a device name as `NODE:PATH`, truncated to the length limit.
pub fn name(node: &str, path: &str) -> String {
    let full_name = format!("{node}:{path}");
    full_name
        .trim_end_matches(':')
        .chars()
        .take(DEVICE_NAME_CHARS_MAX)
        .collect()
}

/// Remembers the [`name`] of `device` for use in log lines.
pub fn register(device: DeviceUuid, name: &str) {
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if !name.is_empty() && names.get(&device).is_none_or(|known| known != name) {
        if names.len() >= DEVICE_NAMES_MAX {
            names.pop_first();
        }
        names.insert(device, name.chars().take(DEVICE_NAME_CHARS_MAX).collect());
    }
}

/// Returns `line` with the UUID in each `UUID#INCARNATION` and `device=UUID` replaced by `NAME[SHORT UUID]`, if the
/// device's name is known. Other UUIDs are kept, because they may be part of a command.
pub fn apply(line: &str) -> String {
    let is_border = |c: char| !c.is_ascii_alphanumeric() && !"-#".contains(c);
    let mut out = String::new();
    for piece in line.split_inclusive(is_border) {
        let word = piece.trim_end_matches(is_border);
        let uuid = word
            .split_once('#')
            .map(|(uuid, _)| uuid)
            .or(out.ends_with("device=").then_some(word));
        let device = uuid.and_then(|uuid| uuid.parse::<DeviceUuid>().ok());
        match device.and_then(|device| NAMES.lock().ok()?.get(&device).cloned()) {
            Some(name) => out += &format!("{name}[{word:.8}]{}", &piece[word.len()..]),
            None => out += piece,
        }
    }
    out
}
