//! What logs call a device: its node and its path. Only the edge of a process knows these; the rest has a UUID.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use cairn_proto::ids::DeviceUuid;

use crate::limits::{DEVICE_NAME_CHARS_MAX, DEVICE_NAMES_MAX};

static NAMES: Mutex<BTreeMap<DeviceUuid, String>> = Mutex::new(BTreeMap::new());

/// `NODE:PATH`.
pub fn name(node: &str, path: &str) -> String {
    let whole = format!("{node}:{path}");
    whole
        .trim_end_matches(':')
        .chars()
        .take(DEVICE_NAME_CHARS_MAX)
        .collect()
}

/// Notes the [`name`] of a device.
pub fn learn(device: DeviceUuid, name: &str) {
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if !name.is_empty() && names.get(&device).is_none_or(|known| known != name) {
        if names.len() >= DEVICE_NAMES_MAX {
            names.pop_first();
        }
        names.insert(device, name.chars().take(DEVICE_NAME_CHARS_MAX).collect());
    }
}

/// The line with `NAME[SHORT UUID]` for each known `UUID#INCARNATION` and `device=UUID`. Any other UUID stays, for it
/// may be a part of a command.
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
