//! Takes a device of this host out of service: finds it, drains it, removes it, and deletes its entry.

use std::path::Path;
use std::time::Instant;

use cairn_api::admin::{Device, DrainState, State};
use cairn_ops::{Failure, FailureKind};

use super::node::LocalNode;
use super::refused;
use crate::limits::{DRAIN_POLL_INTERVAL, DRAIN_REPORT_INTERVAL};
use crate::output::{self, count};
use crate::setup::plan::is_same;

/// Finds the device that `wanted` names by UUID prefix, serial number or path. A path can name several devices: one
/// that is in use comes before a removed one, and the device `successor` on the new disk comes last.
pub(super) fn find<'a>(known: &'a [Device], wanted: &str, successor: &str) -> Result<&'a Device, Failure> {
    let path = std::path::absolute(wanted).unwrap_or_default();
    let is_meant = |device: &&Device| {
        let mut paths = [&device.path, &device.by_id].into_iter().flatten();
        device.uuid.starts_with(wanted) || device.serial() == wanted || paths.any(|it| is_same(Path::new(it), &path))
    };
    let rank = |device: &Device| (device.uuid == successor, device.state() == State::Removed);
    let mut found = Vec::from_iter(known.iter().filter(|_| !wanted.is_empty()).filter(is_meant));
    found.sort_by_key(|device| rank(device));
    let failure = match found[..] {
        [] => Failure::new(FailureKind::NotFound, format!("this host has no device `{wanted}`")),
        [first, second, ..] if rank(first) == rank(second) && first.state() != State::Removed => {
            Failure::usage(format!("`{wanted}` matches more than one device"))
        }
        [first, ..] => return Ok(first),
    };
    let in_use = known.iter().filter(|device| device.state() != State::Removed);
    let names = Vec::from_iter(in_use.map(|device| format!("{:.8} ({})", device.uuid, device.path())));
    Err(failure.hint(format!(
        "Run this command on the host that `cairn device list` shows for the device. This host has: {}.",
        if names.is_empty() {
            "none".into()
        } else {
            names.join(", ")
        }
    )))
}

/// Drains `old`, waits until the cluster needs none of its data, and removes it from the cluster.
pub(super) async fn drain_and_remove(node: &LocalNode, old: &Device) -> Result<(), Failure> {
    if old.state() == State::Removed {
        return Ok(());
    }
    node.retire(old, false).await?;
    let mut last_line = String::new();
    let mut next_report = Instant::now();
    loop {
        let line = match drain_progress(node, old).await {
            Ok(None) => return node.retire(old, true).await,
            Ok(Some(line)) => line,
            // A drain can take hours, and outlasts an outage of the metadata servers.
            Err(failure) if failure.kind == FailureKind::Unreachable => failure.message,
            Err(failure) => return Err(failure),
        };
        if line != last_line && Instant::now() >= next_report {
            output::print_stderr(&line);
            last_line = line;
            next_report = Instant::now() + DRAIN_REPORT_INTERVAL;
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// Describes the progress of the drain of `old`. Returns `None` once it is complete.
async fn drain_progress(node: &LocalNode, old: &Device) -> Result<Option<String>, Failure> {
    let records = node.records().await?;
    let name = format!("device {:.8}", old.uuid);
    let is_current = |device: &&Device| device.uuid == old.uuid && device.state() != State::Removed;
    let Some(current) = records.devices.iter().find(is_current) else {
        return Ok(None);
    };
    if !current.draining {
        return Err(refused(format!("the drain of {name} has been cancelled")));
    }
    let drain_of = |device: Option<&String>| records.drains.iter().find(|drain| drain.device.as_ref() == device);
    let Some(drain) = drain_of(Some(&old.uuid)).or_else(|| drain_of(None)) else {
        return Ok(Some(format!(
            "draining {name}: waiting for the cluster; see `cairn status`"
        )));
    };
    let left = count(drain.replicas_left, "replica");
    Ok(match drain.state() {
        DrainState::Empty => None,
        DrainState::NoPlace => Some(format!(
            "draining {name}: no device can take {left}; see `cairn status`"
        )),
        _ => Some(format!(
            "draining {name}: {left} to move; `cairn status` has the details"
        )),
    })
}

/// Deletes the entry of the removed device `uuid` from the configuration, and makes the node close its disk. Returns
/// the path if it was listed.
pub(super) async fn release(node: &LocalNode, uuid: &str) -> Result<Option<String>, Failure> {
    let known = node.records().await?.devices;
    let Some(path) = released_path(&known, uuid) else {
        return Ok(None);
    };
    let is_removed = node.remove_entry(Path::new(path))?;
    // An interrupted run may have changed the file without the reload.
    node.reload();
    Ok(is_removed.then(|| path.to_string()))
}

/// Returns the path of the removed device `uuid`, unless a device that is in use has that path now, or may have it.
fn released_path<'a>(known: &'a [Device], uuid: &str) -> Option<&'a str> {
    let (removed, in_use): (Vec<&Device>, Vec<&Device>) = known.iter().partition(|it| it.state() == State::Removed);
    let mut records = removed.into_iter().filter(|device| device.uuid == uuid);
    let path = records.find_map(|device| device.path.as_deref())?;
    let has_path = |device: &&Device| match &device.path {
        Some(own) => own == path,
        None => device.state() == State::Up,
    };
    (!in_use.iter().any(has_path)).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(uuid: &str, path: &str, state: State) -> Device {
        Device {
            uuid: uuid.to_string(),
            path: Some(path.to_string()),
            state: state.into(),
            ..Device::default()
        }
    }

    #[test]
    fn path_resolves_to_the_old_device_even_if_its_replacement_has_the_same_path() {
        let mut known = [
            device("a1", "/dev/x", State::Removed),
            device("a2", "/dev/x", State::Down),
            device("b1", "/dev/x", State::Up),
            device("b2", "/dev/y", State::Up),
        ];
        let found = |known: &[Device], wanted| {
            find(known, wanted, "b1")
                .map(|it| it.uuid.clone())
                .map_err(|it| it.kind)
        };
        assert_eq!(found(&known, "/dev/x"), Ok("a2".into()));
        assert_eq!(found(&known, "/dev/y"), Ok("b2".into()));
        assert_eq!(found(&known, "a1"), Ok("a1".into()));
        assert_eq!(found(&known, "c"), Err(FailureKind::NotFound));
        assert_eq!(found(&known, ""), Err(FailureKind::NotFound));
        assert_eq!(find(&known, "/dev/x", "").unwrap_err().kind, FailureKind::Usage);
        known[1].set_state(State::Removed);
        assert_eq!(found(&known, "/dev/x"), Ok("a1".into()), "a repeated run");
    }

    #[test]
    fn config_entry_of_removed_device_is_kept_while_another_device_uses_its_path() {
        let old = device("a", "/dev/x", State::Removed);
        let unreported = Device {
            path: None,
            ..device("b", "", State::Up)
        };
        for (other, expected) in [
            (device("b", "/dev/y", State::Up), Some("/dev/x")),
            (device("b", "/dev/x", State::Up), None),
            (device("b", "/dev/x", State::Down), None),
            (unreported, None),
        ] {
            let known = [old.clone(), other];
            assert_eq!(released_path(&known, "a"), expected);
            assert_eq!(released_path(&known, "b"), None);
        }
    }
}
