//! The commands that change the settings of volumes, their schedules and profiles, and who may use them.

use super::backups::backing_up;
use super::{Draw, Entry, Sequence};
use crate::live::random_operator::limits::REPLICAS;
use crate::live::random_operator::protection::Guard;
use crate::live::random_operator::step::{Action, Effect, Step};
use crate::live::random_operator::view::Volume;

pub(super) const ENTRIES: &[Entry] = &[
    Entry("volume set", 8, set),
    Entry("volume set", 4, lower),
    Entry("volume set", 100, raise),
    Entry("volume limit", 1, limit),
    Entry("volume rekey", 4, rekey),
    Entry("volume allow", 1, allow_and_deny),
    Entry("volume deny", 1, allow_and_deny),
    Entry("volume evict", 1, |draw| plain(draw, "volume evict", "")),
    Entry("volume adopt", 1, |draw| {
        plain(draw, "volume adopt", " --acknowledge schedules")
    }),
    Entry("attach", 1, attach_and_detach),
    Entry("detach", 1, attach_and_detach),
    Entry("schedule set", 5, set_own_schedule),
    Entry("schedule set", 3, set_label_schedule),
    Entry("schedule remove", 2, remove_schedule),
    Entry("schedule cancel-expiry", 10, cancel_expiry),
    Entry("schedule cancel-expiry", 2, purge_and_cancel_expiry),
    Entry("profile create", 1, create_profile),
    Entry("profile set", 2, set_profile),
    Entry("profile delete", 1, delete_profile),
];

fn plain(draw: &mut Draw, command: &str, options: &str) -> Option<Sequence> {
    let name = &draw.volume()?.name;
    Some(vec![draw.run(format!("{command} {name}{options}"))])
}

fn set(draw: &mut Draw) -> Option<Sequence> {
    let (volume, user) = (draw.volume()?, draw.user);
    let option = match draw.within(0, 7) {
        // The schedules that this ends are not its purpose, so the command must name them.
        0 if volume.labels.contains_key(user) => format!("--remove-label {user}"),
        0..=2 => format!("--label {user}=gold"),
        3 => format!("--label {user}-remote=yes"),
        4 if volume.profile.is_some() => "--no-profile".to_string(),
        4 | 5 if draw.view.has_profile => format!("--profile {user}"),
        4..=6 => format!("--compression {}", draw.pick(["on", "off", "auto"])?),
        _ => format!("--description d{}", draw.number()),
    };
    Some(vec![draw.run(format!("volume set {} {option}", volume.name))])
}

fn raising(draw: &Draw, id: u64, name: &str) -> Step {
    let step = draw.run(format!("volume set {name} --replicas {REPLICAS}"));
    step.with([Effect::Asks(id, Guard::Replicas(REPLICAS))])
}

/// Lowers the replicas, uses the volume, and raises them again. With two replicas it could not bear a host's outage.
fn lower(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw
        .volume_where(|it| it.profile.is_none())
        .filter(|_| draw.may_lower)?;
    let lower = draw.run(format!("volume set {} --replicas {}", volume.name, REPLICAS - 1));
    Some(vec![
        lower.with([Effect::Ends(volume.id, Guard::Replicas(REPLICAS))]),
        draw.write(volume),
        Step::new(draw.site, Action::Read(volume.name.clone())),
        raising(draw, volume.id, &volume.name).undo(),
    ])
}

fn raise(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume_where(|it| it.wanted_replicas() < REPLICAS)?;
    Some(vec![match &volume.profile {
        Some(profile) => draw.run(format!("profile set {profile} --replicas {REPLICAS}")),
        None => raising(draw, volume.id, &volume.name),
    }])
}

fn limit(draw: &mut Draw) -> Option<Sequence> {
    let options = draw.pick([" --iops 5000 --mib 100", " --weight 200", " --none"])?;
    plain(draw, "volume limit", options)
}

fn rekey(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume_where(|it| it.key.is_some())?;
    let old = volume.key.as_ref()?.kek.clone();
    // `cairn dev` creates these two keys.
    let new = if old == "default" { "backup" } else { "default" };
    let step = draw.run(format!("volume rekey {} --kek {new}", volume.name)).with([
        Effect::Ends(volume.id, Guard::Kek(old)),
        Effect::Asks(volume.id, Guard::Kek(new.to_string())),
    ]);
    Some(draw.then_read(step, &volume.name))
}

fn allow_and_deny(draw: &mut Draw) -> Option<Sequence> {
    let name = &draw.volume()?.name;
    let host = "--host nqn.2014-08.com.example:host --no-secret --from 192.0.2.1/32";
    let allow = draw.run(format!("volume allow {name} {host}"));
    Some(vec![allow, draw.run(format!("volume deny {name} --all")).undo()])
}

fn attach_and_detach(draw: &mut Draw) -> Option<Sequence> {
    let name = &draw.volume()?.name;
    Some(vec![
        draw.run(format!("attach {name}")),
        draw.run(format!("detach {name}")).undo(),
    ])
}

fn set_own_schedule(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume()?;
    let (name, options) = draw.pick([
        ("often", ""),
        ("safe", " --lock 1h"),
        ("stored", " --to local --expire-deleted 1d"),
        ("stored", " --to local --expire-deleted 2d"),
    ])?;
    let line = format!(
        "schedule set {name} --volume {} --every 1m --keep 2{options}",
        volume.name
    );
    Some(vec![
        draw.run(line)
            .with([Effect::Asks(volume.id, Guard::Schedule(name.to_string()))]),
    ])
}

fn set_label_schedule(draw: &mut Draw) -> Option<Sequence> {
    let user = draw.user;
    let line =
        format!("schedule set {user}-gold --label {user}=gold --every 1m --keep 2 --to local --expire-deleted 1d");
    let covered = draw
        .view
        .live()
        .filter(|it| it.is_usable() && it.labels.contains_key(user));
    let asks = covered.map(|it| Effect::Asks(it.id, Guard::Schedule(format!("{user}-gold"))));
    draw.view.schedules.is_empty().then(|| vec![draw.run(line).with(asks)])
}

fn remove_schedule(draw: &mut Draw) -> Option<Sequence> {
    if let Some(schedule) = draw.view.schedules.first().filter(|_| draw.one_in(4)) {
        let ends = draw
            .view
            .volumes
            .iter()
            .map(|it| Effect::Ends(it.id, Guard::Schedule(schedule.name.clone())));
        return Some(vec![draw.run(format!("schedule remove {}", schedule.name)).with(ends)]);
    }
    let volume = draw.volume_where(|it| !it.schedules.is_empty())?;
    let name = &draw.pick(&volume.schedules)?.name;
    let step = draw.run(format!("schedule remove {name} --volume {}", volume.name));
    Some(vec![
        step.with([Effect::Ends(volume.id, Guard::Schedule(name.clone()))]),
    ])
}

fn cancel_expiry(draw: &mut Draw) -> Option<Sequence> {
    let name = draw.pick(&draw.view.expiries)?;
    Some(vec![draw.run(format!("schedule cancel-expiry {name}"))])
}

/// Purges a volume that has backups and a schedule with an expiry. Independent steps rarely get there.
fn purge_and_cancel_expiry(draw: &mut Draw) -> Option<Sequence> {
    let view = draw.view;
    let is_free = |it: &Volume| it.locked_until_unix_ms.is_none() && view.snapshots_of(it.id).all(|it| it.clones == 0);
    let volume = draw.volume_where(is_free).filter(|_| view.live().count() > 2)?;
    let (id, name) = (volume.id, &volume.name);
    let schedule = format!("schedule set stored --volume {name} --every 1m --keep 2 --to local --expire-deleted 1d");
    Some(vec![
        backing_up(draw, volume, ""),
        draw.run(schedule)
            .with([Effect::Asks(id, Guard::Schedule("stored".to_string()))]),
        draw.run(format!("volume delete {name} --now"))
            .with([Effect::Deletes(id, true)]),
        draw.run(format!("schedule cancel-expiry {name}")),
    ])
}

fn create_profile(draw: &mut Draw) -> Option<Sequence> {
    (!draw.view.has_profile).then(|| vec![draw.run(format!("profile create {}", draw.user))])
}

fn set_profile(draw: &mut Draw) -> Option<Sequence> {
    let user = draw.view.has_profile.then_some(draw.user)?;
    let ids = Vec::from_iter(
        draw.view
            .volumes
            .iter()
            .filter(|it| it.profile.is_some())
            .map(|it| it.id),
    );
    if ids.is_empty() || !draw.may_lower || draw.one_in(2) {
        let compression = draw.pick(["on", "off"])?;
        return Some(vec![
            draw.run(format!("profile set {user} --compression {compression}")),
        ]);
    }
    let set = |replicas: u32| draw.run(format!("profile set {user} --replicas {replicas}"));
    let ends = ids.iter().map(|id| Effect::Ends(*id, Guard::Replicas(REPLICAS)));
    Some(vec![set(REPLICAS - 1).with(ends), set(REPLICAS).undo()])
}

fn delete_profile(draw: &mut Draw) -> Option<Sequence> {
    let is_unused = draw.view.has_profile && draw.view.volumes.iter().all(|it| it.profile.is_none());
    is_unused.then(|| vec![draw.run(format!("profile delete {}", draw.user))])
}
