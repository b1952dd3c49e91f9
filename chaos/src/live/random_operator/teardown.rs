//! The end of a user's work: everything is read once more, and then deleted.

use super::step::{Action, Effect, IMAGE_FILE, Source, Step};
use super::view::{Site, View};

/// Returns the steps that read each volume, each manual snapshot, and the newest backup of each series.
pub(super) fn reads(site: Site, view: &View) -> Vec<Step> {
    let mut steps = Vec::new();
    for volume in view.live().filter(|it| it.is_usable()) {
        let snapshots = view.snapshots_of(volume.id).filter(|it| it.is_manual());
        let paths = snapshots.map(|it| it.path()).chain([volume.name.clone()]);
        steps.extend(paths.map(|path| Step::new(site, Action::Read(path))));
    }
    for series in view.backups.chunk_by(|a, b| a.series == b.series) {
        let newest = &series[series.len() - 1];
        let (volume, series, name) = (&newest.volume, &newest.series, &newest.name);
        let line = format!("backup export {volume}@{name} --series {series} --output {IMAGE_FILE}");
        steps.push(Step::run(site, line).with([Effect::Exports(Source::Backup(series.clone(), name.clone()))]));
    }
    steps
}

/// Returns the commands that delete what `user` has in `view`, or none if nothing is left. Some fail until others have
/// taken effect, so the caller lists everything again, and repeats this.
pub(super) fn deletions(user: &str, view: &View) -> Vec<String> {
    let mut lines = Vec::from_iter(view.mirror.iter().map(|it| format!("mirror delete {}", it.name)));
    lines.extend(view.schedules.iter().map(|it| format!("schedule remove {}", it.name)));
    // Clones are younger than their origins.
    let mut volumes = Vec::from_iter(&view.volumes);
    volumes.sort_by_key(|volume| std::cmp::Reverse(volume.id));
    for volume in volumes {
        let (id, name) = (volume.id, &volume.name);
        let is_locked = volume.locked_until_unix_ms.is_some();
        if volume.is_live() {
            lines.extend(is_locked.then(|| format!("snapshot unlock --all {name}")));
            lines.push(format!("volume delete {name} --now --force"));
        } else if is_locked || volume.retained {
            lines.push(format!("trash restore --id {id} --name {user}-last{id}"));
        } else {
            lines.push(format!("trash purge --id {id}"));
        }
    }
    let series = view.backups.chunk_by(|a, b| a.series == b.series).map(|it| &it[0]);
    lines.extend(series.map(|it| format!("backup delete {} --all --series {}", it.volume, it.series)));
    lines.extend((view.has_profile && view.volumes.is_empty()).then(|| format!("profile delete {user}")));
    lines
}
