//! The commands that create, copy, rename and delete volumes.

use super::{Draw, Entry, Sequence, default_guards};
use crate::live::random_operator::limits::{BLOCK_BYTES, BLOCKS_MAX, BLOCKS_MIN, RANGE_BLOCKS_MAX, VOLUMES_MAX};
use crate::live::random_operator::protection::Guard;
use crate::live::random_operator::step::{Action, Effect, IMAGE_FILE, NewVolume, Source, Step};
use crate::live::random_operator::view::Volume;

pub(super) const ENTRIES: &[Entry] = &[
    Entry("volume create", 6, create),
    Entry("volume import", 4, import),
    Entry("volume export", 3, export),
    Entry("volume copy", 8, copy),
    Entry("volume clone", 8, clone),
    Entry("volume flatten", 8, flatten),
    Entry("volume compact", 2, compact),
    Entry("volume resize", 3, resize),
    Entry("volume rename", 2, rename),
    Entry("volume delete", 12, delete),
    Entry("trash restore", 4, restore),
    Entry("trash purge", 6, purge),
];

/// Draws the options of a volume that has no source.
fn options(draw: &mut Draw) -> (String, Vec<Guard>) {
    let (mut options, mut guards) = (String::new(), default_guards());
    if draw.one_in(4) {
        options += " --encrypt";
        guards.push(Guard::Encrypted);
    }
    if draw.view.has_profile && draw.one_in(3) {
        options += &format!(" --profile {}", draw.user);
    }
    (options, guards)
}

fn create(draw: &mut Draw) -> Option<Sequence> {
    let (name, blocks) = (draw.new_name()?, draw.within(BLOCKS_MIN, BLOCKS_MAX));
    let (options, guards) = options(draw);
    let line = format!("volume create {name} {}{options}", blocks * BLOCK_BYTES);
    Some(draw.creating(line, NewVolume::new(&name, Source::Filled(blocks, 0), guards)))
}

fn import(draw: &mut Draw) -> Option<Sequence> {
    let name = draw.new_name()?;
    let source = Source::Filled(draw.within(BLOCKS_MIN, BLOCKS_MAX), draw.stamp());
    let (options, guards) = options(draw);
    let line = format!("volume import {IMAGE_FILE} {name}{options}");
    Some(draw.creating(line, NewVolume::new(&name, source, guards)))
}

/// Picks `volume` itself, or one of its snapshots. Returns also its path and its size in blocks.
fn state_of(draw: &mut Draw, volume: &Volume) -> (Source, String, usize) {
    match draw.pick(draw.view.snapshots_of(volume.id)).filter(|_| draw.one_in(2)) {
        Some(it) => {
            let blocks = it.size_bytes as usize / BLOCK_BYTES;
            (Source::Snapshot(volume.id, it.layer), it.path(), blocks)
        }
        None => (Source::Volume(volume.id), volume.name.clone(), volume.blocks()),
    }
}

fn export(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume()?;
    let (source, path, _) = state_of(draw, volume);
    let step = draw.run(format!("volume export {path} --output {IMAGE_FILE}"));
    Some(vec![step.with([Effect::Exports(source)])])
}

fn copy(draw: &mut Draw) -> Option<Sequence> {
    let (volume, name) = (draw.volume()?, draw.new_name()?);
    let (source, path, blocks) = state_of(draw, volume);
    let settings = draw.maybe(4, " --no-settings");
    let is_whole = matches!(source, Source::Volume(_));
    let mut new = NewVolume::new(&name, source, draw.inherited(volume, is_whole && settings.is_empty()));
    let option = match (draw.within(0, 5), &volume.key) {
        (0, None) => {
            new.guards.push(Guard::Encrypted);
            " --encrypt".to_string()
        }
        (0, Some(_)) => {
            new.guards.retain(|it| !matches!(it, Guard::Encrypted | Guard::Kek(_)));
            " --decrypt".to_string()
        }
        (1, _) => {
            let blocks = draw.within(BLOCKS_MIN, blocks + RANGE_BLOCKS_MAX);
            new.blocks = Some(blocks);
            format!(" --size {}", blocks * BLOCK_BYTES)
        }
        (2, None) => " --no-wait".to_string(),
        _ => String::new(),
    };
    Some(draw.creating(format!("volume copy {path} {name}{settings}{option}"), new))
}

fn clone(draw: &mut Draw) -> Option<Sequence> {
    let sources = draw.view.volumes.iter().filter(|it| it.is_usable() || it.retained);
    let snapshots = sources.flat_map(|volume| draw.view.snapshots_of(volume.id).map(move |it| (volume, it)));
    let (volume, snapshot) = draw.pick(Vec::from_iter(snapshots.filter(|(_, it)| !it.mirror_point)))?;
    let name = draw.new_name()?;
    let source = Source::Snapshot(volume.id, snapshot.layer);
    let mut new = NewVolume::new(&name, source, draw.inherited(volume, false));
    let mut line = format!("volume clone {} {name}", snapshot.path());
    if draw.one_in(4) {
        let blocks = snapshot.size_bytes as usize / BLOCK_BYTES + draw.within(1, RANGE_BLOCKS_MAX);
        new.blocks = Some(blocks);
        line += &format!(" --size {}", blocks * BLOCK_BYTES);
    }
    Some(draw.creating(line, new))
}

fn flatten(draw: &mut Draw) -> Option<Sequence> {
    let name = &draw.volume_where(|it| it.origin.is_some())?.name;
    let line = format!("volume flatten {name}{}", draw.maybe(3, " --no-wait"));
    Some(draw.then_read(draw.run(line), name))
}

fn compact(draw: &mut Draw) -> Option<Sequence> {
    let name = &draw.volume_where(|it| it.key.is_none())?.name;
    let line = format!("volume compact {name}{}", draw.maybe(2, " --no-wait"));
    Some(draw.then_read(draw.run(line), name))
}

fn resize(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume_where(|it| it.blocks() <= BLOCKS_MAX)?;
    let blocks = volume.blocks() + draw.within(1, RANGE_BLOCKS_MAX);
    let step = draw.run(format!("volume resize {} {}", volume.name, blocks * BLOCK_BYTES));
    Some(draw.then_read(step.with([Effect::Grows(volume.id, blocks)]), &volume.name))
}

fn rename(draw: &mut Draw) -> Option<Sequence> {
    let (volume, name) = (draw.volume()?, draw.name());
    Some(draw.then_read(draw.run(format!("volume rename {} {name}", volume.name)), &name))
}

fn delete(draw: &mut Draw) -> Option<Sequence> {
    // The fewer volumes there are, the rarer is a deletion.
    if draw.view.live().count() < draw.within(3, VOLUMES_MAX) {
        return None;
    }
    let volume = draw.pick(draw.view.live().filter(|it| !it.follower))?;
    let has_clones = draw.view.snapshots_of(volume.id).any(|it| it.clones > 0);
    let option = match draw.within(0, 3) {
        0 => " --when-unused",
        1 | 2 if has_clones => " --when-unused",
        1 | 2 => " --now",
        _ => "",
    };
    let mut step = draw.run(format!("volume delete {}{option}", volume.name));
    step.effects.push(Effect::Deletes(volume.id, option == " --now"));
    let last_read = Step::new(draw.site, Action::Read(volume.name.clone()));
    let is_read = volume.is_usable() && draw.one_in(2);
    Some(if is_read {
        vec![last_read, step.undo()]
    } else {
        vec![step]
    })
}

fn restore(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.pick(
        draw.view
            .volumes
            .iter()
            .filter(|it| !it.is_live() && !it.is_unfinished()),
    )?;
    let name = draw.new_name()?;
    let step = draw.run(format!("trash restore --id {} --name {name}", volume.id));
    Some(draw.then_read(step.with([Effect::Asks(volume.id, Guard::Live)]), &name))
}

fn purge(draw: &mut Draw) -> Option<Sequence> {
    let id = draw
        .pick(draw.view.volumes.iter().filter(|it| !it.is_live() && !it.retained))?
        .id;
    Some(vec![
        draw.run(format!("trash purge --id {id}"))
            .with([Effect::Deletes(id, true)]),
    ])
}
