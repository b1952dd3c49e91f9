//! The changes of a group's members that a holder proposes.

use cairn_proto::ids::{DeviceId, GroupIndex};

use crate::state::command::GroupChange;
use crate::state::model::Group;

/// Returns the next change of `group`, which is to have `replicas` members. A joining member is admitted once its data
/// `is_copied`.
pub(super) fn next_change(
    index: GroupIndex,
    group: &Group,
    replicas: usize,
    works: impl Fn(&DeviceId) -> bool,
    is_copied: impl Fn(&DeviceId) -> bool,
) -> Option<GroupChange> {
    let (mut in_sync, mut joining) = (group.in_sync.clone(), group.joining.clone());
    in_sync.retain(&works);
    joining.retain(&works);
    let moving = group.moving.as_ref();
    if let Some(at) = joining.iter().position(is_copied) {
        in_sync.push(joining.remove(at));
    } else if joining.is_empty() {
        let is_wanted = |it: &DeviceId| in_sync.len() < replicas || moving.is_some_and(|moving| moving.to == *it);
        joining.extend(group.stale.iter().find(|it| works(it) && is_wanted(it)));
    }
    match moving {
        _ if in_sync.len() <= replicas => {}
        Some(moving) if in_sync.contains(&moving.to) => in_sync.retain(|it| *it != moving.from),
        None if in_sync == group.in_sync => in_sync.truncate(in_sync.len() - 1),
        _ => {}
    }
    ((&in_sync, &joining) != (&group.in_sync, &group.joining)).then_some(GroupChange {
        index,
        epoch: group.epoch,
        in_sync,
        joining,
        cause: String::new(),
    })
}
