//! Says which protection a command ends as a side effect, so that a dry run can announce it (rule PC3).

use cairn_proto::ids::VolumeId;

use super::replicas_text;
use crate::limits::ENDINGS_NAMED_MAX;
use crate::state::model::{State, Volume};

impl State {
    /// Returns sentences about the protection that volumes had in the state `before`, and have lost in this one. `None`
    /// if there is none. Covers only the volumes for which `is_visible` holds.
    pub fn ended_protection(&self, before: &State, is_visible: impl Fn(&Volume) -> bool) -> Option<String> {
        let changes = self.volumes.changes_since(&before.volumes);
        let endings = changes.flat_map(|(id, old, new)| {
            let Some(old) = old.filter(|it| it.trash.is_none() && is_visible(it)) else {
                return Vec::new();
            };
            match new.filter(|it| it.trash.is_none()) {
                None => before.ended_by_deletion(*id, new.is_some_and(Volume::is_retained)),
                Some(new) => {
                    let mut endings = self.ended_schedules(before, old, new);
                    endings.extend(self.weakened_clones(*id, old, new));
                    endings
                }
            }
        });
        Some(Vec::from_iter(endings.take(ENDINGS_NAMED_MAX)).join(" ")).filter(|text| !text.is_empty())
    }

    fn ended_by_deletion(&self, id: VolumeId, is_retained: bool) -> Vec<String> {
        let volume = &self.volumes[&id];
        let name = &volume.name;
        let backups = self.open_backups_of(id).map(|(number, job)| {
            let store = &job.spec.store;
            // The snapshots of a retained volume stay readable for a while.
            let verb = if is_retained { "may" } else { "will" };
            format!("The backup of `{name}` to store `{store}` (job {number}) {verb} fail.")
        });
        let mirror = volume.mirror.iter().filter(|it| !it.is_follower);
        let mirror = mirror.map(|it| format!("`{name}` will leave mirror `{}`.", it.mirror.name));
        backups.chain(mirror).collect()
    }

    /// Describes the schedules of the cluster that no longer select a volume.
    fn ended_schedules(&self, before: &State, old: &Volume, new: &Volume) -> Vec<String> {
        let remaining = self.configured_schedules(new);
        let ended = before.configured_schedules(old).into_iter();
        let ended =
            ended.filter(|(name, _)| !remaining.contains_key(name) && !old.attributes.schedules.contains_key(*name));
        let describe = |name: &str, what: &str| format!("Schedule `{name}` will no longer {what} `{}`.", new.name);
        ended
            .map(|(name, it)| {
                describe(
                    name,
                    if it.store.is_some() {
                        "back up"
                    } else {
                        "take snapshots of"
                    },
                )
            })
            .collect()
    }

    fn weakened_clones(&self, id: VolumeId, old: &Volume, new: &Volume) -> Option<String> {
        let left = Some(new.lasting_replicas()).filter(|left| *left < old.lasting_replicas())?;
        let clones = self.clones_of([id]).into_iter().map(|clone| &self.volumes[&clone]);
        let count = clones
            .filter(|it| it.trash.is_none() && !it.is_partial() && it.target_redundancy().replicas > left)
            .count();
        let (name, left) = (&new.name, replicas_text(left));
        (count > 0).then(|| format!("The data that {count} of its clones read from `{name}` will have only {left}."))
    }
}
