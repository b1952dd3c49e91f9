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

/// The line with a name in its field `device`, and the short UUID that commands take. `None` if no name is known.
pub fn apply(line: &str) -> Option<String> {
    let (before, rest) = line.rsplit_once("device=")?;
    let (id, after) = rest.split_at(rest.find(' ').unwrap_or(rest.len()));
    let device: DeviceUuid = id.split('#').next()?.parse().ok()?;
    let names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    Some(format!("{before}device={} uuid={id:.8}{after}", names.get(&device)?))
}
