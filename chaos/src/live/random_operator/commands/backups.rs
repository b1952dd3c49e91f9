//! The commands of `cairn backup`.

use super::{Draw, Entry, Sequence};
use crate::live::random_operator::step::{Action, Effect, IMAGE_FILE, LAST_JOB, NewVolume, Source, Step};
use crate::live::random_operator::view::{Backup, Volume};

pub(super) const ENTRIES: &[Entry] = &[
    Entry("backup create", 8, create),
    Entry("backup restore", 8, restore),
    Entry("backup restore", 3, restore_in_place),
    Entry("backup restore", 2, |draw| replace(draw, |_| true)),
    Entry("backup restore", 6, |draw| replace(draw, |it| it.mirror.is_some())),
    Entry("backup restore", 2, restore_after_reuse_of_name),
    Entry("backup export", 3, export),
    Entry("backup verify", 2, verify),
    Entry("backup delete", 3, delete),
    Entry("backup sweep", 1, sweep),
    Entry("backup cancel", 3, cancel),
];

/// Picks a backup. Returns the arguments that name it, whatever names the volumes have had.
fn pick<'a>(draw: &mut Draw<'a>) -> Option<(&'a Backup, String, Source)> {
    let backup = draw.pick(&draw.view.backups)?;
    let arguments = format!("{}@{} --series {}", backup.volume, backup.name, backup.series);
    Some((
        backup,
        arguments,
        Source::Backup(backup.series.clone(), backup.name.clone()),
    ))
}

pub(super) fn backing_up(draw: &Draw, volume: &Volume, options: &str) -> Step {
    let was_replaced = |it: &Backup| it.former_volume.is_some() && it.series.ends_with(&format!("-{}", volume.id));
    let take_back = draw.view.backups.iter().any(was_replaced).then_some(" --take-back");
    let line = format!(
        "backup create {}{options}{}",
        volume.name,
        take_back.unwrap_or_default()
    );
    draw.run(line).with([Effect::BacksUp(volume.id)])
}

fn create(draw: &mut Draw) -> Option<Sequence> {
    let first = draw.volume()?;
    if let Some(second) = draw.volume_where(|it| it.id != first.id).filter(|_| draw.one_in(4)) {
        let step = draw.run(format!("backup create {} {}", first.name, second.name));
        return Some(vec![step.with([Effect::BacksUp(first.id), Effect::BacksUp(second.id)])]);
    }
    let options = draw.maybe(6, " --full");
    Some(vec![backing_up(draw, first, options)])
}

fn restore(draw: &mut Draw) -> Option<Sequence> {
    let (backup, mut arguments, mut source) = pick(draw)?;
    if draw.one_in(3) {
        (arguments, source) = (
            format!("{}@latest", backup.volume),
            Source::Latest(backup.volume.clone()),
        );
    }
    let name = draw.new_name()?;
    let options = [draw.maybe(2, " --now"), draw.maybe(4, " --settings")].concat();
    let line = format!("backup restore {arguments} {name}{options}");
    Some(draw.creating(line, NewVolume::new(&name, source, Vec::new())))
}

fn restore_in_place(draw: &mut Draw) -> Option<Sequence> {
    let (backup, arguments, source) = pick(draw)?;
    let own = draw.volume_where(|it| it.id == backup.volume_id);
    let volume = own.or_else(|| draw.volume())?;
    let step = draw.run(format!("backup restore {arguments} {} --in-place", volume.name));
    Some(draw.then_read(step.with([Effect::Overwrites(volume.id, source)]), &volume.name))
}

/// Replaces a volume with its backup, as the guide describes it.
fn replace(draw: &mut Draw, is_wanted: fn(&Volume) -> bool) -> Option<Sequence> {
    let (old, aside) = (draw.volume_where(is_wanted)?, draw.new_name()?);
    let name = &old.name;
    let new = NewVolume {
        replaces: Some(old.id),
        // The backup was made just before, so it has the old volume's contents.
        ..NewVolume::new(name, Source::Volume(old.id), draw.inherited(old, false))
    };
    let line = format!(
        "backup restore {name}@latest {name} --take-over{}",
        draw.maybe(3, " --now")
    );
    Some(vec![
        backing_up(draw, old, ""),
        draw.run(format!("volume rename {name} {aside}")),
        draw.run(line).with([Effect::Creates(new)]),
        // From here on the two volumes differ, so a mirror that copies the wrong one is noticed.
        draw.write(old),
    ])
}

/// Gives the name of one volume to another one, and restores by that name. Both have backups.
fn restore_after_reuse_of_name(draw: &mut Draw) -> Option<Sequence> {
    let former = draw.volume_where(|it| it.mirror.is_none())?;
    let present = draw.volume_where(|it| it.mirror.is_none() && it.id != former.id)?;
    let (name, aside, target) = (&former.name, draw.name(), draw.new_name()?);
    let new = NewVolume::new(&target, Source::Latest(name.clone()), Vec::new());
    Some(vec![
        backing_up(draw, former, ""),
        backing_up(draw, present, ""),
        draw.run(format!("volume rename {name} {aside}")),
        draw.run(format!("volume rename {} {name}", present.name)),
        draw.run(format!("backup restore {name}@latest {target}"))
            .with([Effect::Creates(new)]),
        Step::new(draw.site, Action::Read(target)),
    ])
}

fn export(draw: &mut Draw) -> Option<Sequence> {
    let (_, arguments, source) = pick(draw)?;
    let step = draw.run(format!("backup export {arguments} --output {IMAGE_FILE}"));
    Some(vec![step.with([Effect::Exports(source)])])
}

fn verify(draw: &mut Draw) -> Option<Sequence> {
    let (_, arguments, _) = pick(draw)?;
    let option = draw.maybe(3, " --against-volume");
    Some(vec![draw.run(format!("backup verify {arguments}{option}"))])
}

fn delete(draw: &mut Draw) -> Option<Sequence> {
    let (backup, mut arguments, _) = pick(draw)?;
    let name = (!draw.one_in(3)).then(|| backup.name.clone());
    if name.is_none() {
        arguments = format!("{} --all --series {}", backup.volume, backup.series);
    }
    let step = draw.run(format!("backup delete {arguments}"));
    Some(vec![step.with([Effect::DeletesBackups(backup.series.clone(), name)])])
}

fn sweep(draw: &mut Draw) -> Option<Sequence> {
    let option = draw.maybe(2, " --grace 0s");
    Some(vec![draw.run(format!("backup sweep{option}"))])
}

/// Queues a backup or a restore, and cancels it. The job may end first.
fn cancel(draw: &mut Draw) -> Option<Sequence> {
    let queue = if draw.one_in(2) {
        let name = &draw.volume()?.name;
        draw.run(format!("backup create {name} --full --no-wait"))
    } else {
        let ((_, arguments, source), name) = (pick(draw)?, draw.new_name()?);
        let step = draw.run(format!("backup restore {arguments} {name} --no-wait"));
        step.with([Effect::Creates(NewVolume {
            is_deferred: true,
            ..NewVolume::new(&name, source, Vec::new())
        })])
    };
    Some(vec![queue, draw.run(format!("backup cancel {LAST_JOB}"))])
}
