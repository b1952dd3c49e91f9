//! The commands of `cairn snapshot`.

use super::{Draw, Entry, Sequence};
use crate::live::random_operator::limits::SNAPSHOTS_MAX;
use crate::live::random_operator::protection::Guard;
use crate::live::random_operator::step::{Effect, Source};
use crate::live::random_operator::view::Snapshot;

pub(super) const ENTRIES: &[Entry] = &[
    Entry("snapshot create", 14, create),
    Entry("snapshot rollback", 6, roll_back),
    Entry("snapshot lock", 2, lock),
    Entry("snapshot unlock", 5, unlock),
    Entry("snapshot set", 1, set),
    Entry("snapshot delete", 6, delete),
    Entry("snapshot delete", 1, delete_all),
];

/// Picks a snapshot of a volume that takes guests.
fn pick<'a>(draw: &mut Draw<'a>, is_wanted: impl Fn(&Snapshot) -> bool) -> Option<&'a Snapshot> {
    let view = draw.view;
    let all = view
        .live()
        .filter(|it| it.is_usable())
        .flat_map(|it| view.snapshots_of(it.id));
    draw.pick(all.filter(|it| is_wanted(it)))
}

fn create(draw: &mut Draw) -> Option<Sequence> {
    let view = draw.view;
    let first = draw.volume_where(|it| view.snapshots_of(it.id).count() < SNAPSHOTS_MAX)?;
    let second = draw.volume_where(|it| it.id != first.id).filter(|_| draw.one_in(4));
    let name = format!("s{}", draw.number());
    let volumes = || [first].into_iter().chain(second);
    let paths = Vec::from_iter(volumes().map(|it| format!("{}@{name}", it.name)));
    let step = draw.run(format!("snapshot create {}", paths.join(" ")));
    Some(vec![
        step.with(volumes().map(|it| Effect::Snapshots(it.id, name.clone()))),
    ])
}

fn roll_back(draw: &mut Draw) -> Option<Sequence> {
    let snapshot = pick(draw, |it| !it.mirror_point)?;
    let line = format!("snapshot rollback {}{}", snapshot.path(), draw.maybe(3, " --no-undo"));
    let effect = Effect::Overwrites(snapshot.volume_id, Source::Snapshot(snapshot.volume_id, snapshot.layer));
    Some(draw.then_read(draw.run(line).with([effect]), &snapshot.volume))
}

fn lock(draw: &mut Draw) -> Option<Sequence> {
    let snapshot = pick(draw, Snapshot::is_manual)?;
    let step = draw.run(format!("snapshot lock {} --until 1h", snapshot.path()));
    Some(vec![
        step.with([Effect::Asks(snapshot.volume_id, Guard::Lock(snapshot.layer))]),
    ])
}

fn unlock(draw: &mut Draw) -> Option<Sequence> {
    let snapshot = pick(draw, |it| it.locked_until_unix_ms.is_some())?;
    let step = draw.run(format!("snapshot unlock {}", snapshot.path()));
    Some(vec![
        step.with([Effect::Ends(snapshot.volume_id, Guard::Lock(snapshot.layer))]),
    ])
}

fn set(draw: &mut Draw) -> Option<Sequence> {
    let path = pick(draw, Snapshot::is_manual)?.path();
    let is_public = draw.one_in(2);
    Some(vec![draw.run(format!("snapshot set {path} --public={is_public}"))])
}

/// Also tries locked snapshots, which must stay.
fn delete(draw: &mut Draw) -> Option<Sequence> {
    let view = draw.view;
    let volumes = view.volumes.iter().filter(|it| it.is_usable() || it.retained);
    let snapshot = draw.pick(
        volumes
            .flat_map(|it| view.snapshots_of(it.id))
            .filter(|it| !it.mirror_point),
    )?;
    let option = match snapshot.clones {
        0 => draw.maybe(4, " --keep-bookmark"),
        _ => " --when-unused",
    };
    let step = draw.run(format!("snapshot delete {}{option}", snapshot.path()));
    Some(vec![step.with([Effect::Ends(
        snapshot.volume_id,
        Guard::Snapshot(snapshot.layer),
    )])])
}

fn delete_all(draw: &mut Draw) -> Option<Sequence> {
    let Snapshot { volume, volume_id, .. } = pick(draw, |_| true)?;
    let ends = draw
        .view
        .snapshots_of(*volume_id)
        .map(|it| Effect::Ends(*volume_id, Guard::Snapshot(it.layer)));
    Some(vec![draw.run(format!("snapshot delete --all {volume}")).with(ends)])
}
