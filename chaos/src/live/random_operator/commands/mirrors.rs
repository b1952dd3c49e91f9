//! The commands of `cairn mirror`. Each user has at most one mirror, which has the user's name.

use super::{Draw, Entry, Sequence};
use crate::live::random_operator::limits::VOLUMES_MAX;
use crate::live::random_operator::protection::Guard;
use crate::live::random_operator::step::{Effect, Step};
use crate::live::random_operator::view::Role::{Follower, Primary, Recovered};
use crate::live::random_operator::view::{Member, Site, View, Volume};

pub(super) const ENTRIES: &[Entry] = &[
    Entry("mirror create", 12, create),
    Entry("mirror follow", 20, follow),
    Entry("mirror sync", 14, sync),
    Entry("mirror set", 4, set),
    Entry("mirror add", 5, add),
    Entry("mirror remove", 3, remove),
    Entry("mirror remove", 10, remove_retired),
    Entry("mirror test", 3, drill),
    Entry("mirror promote", 7, switch_over),
    Entry("mirror promote", 2, fail_over),
    Entry("mirror promote", 30, promote_alone),
    Entry("mirror demote", 30, demote),
    Entry("mirror delete", 1, delete),
];

/// Picks a volume to mirror. In rare cases the other site has one of the same name.
fn new_member<'a>(draw: &mut Draw<'a>) -> Option<&'a Volume> {
    let (peer, may_clash) = (draw.peer, draw.one_in(10));
    draw.volume_where(|it| it.mirror.is_none() && (may_clash || peer.named(&it.name).is_none()))
}

fn is_following(draw: &Draw) -> Option<()> {
    (draw.view.role() == Some(Follower) && draw.peer.role() == Some(Primary)).then_some(())
}

fn create(draw: &mut Draw) -> Option<Sequence> {
    let volume = new_member(draw).filter(|_| draw.view.mirror.is_none() && draw.peer.mirror.is_none())?;
    let line = format!(
        "mirror create {} {} --peer {} --every 1m",
        draw.user,
        volume.name,
        draw.site.other()
    );
    Some(vec![draw.run(line).with([Effect::Asks(volume.id, Guard::Mirror)])])
}

fn follow(draw: &mut Draw) -> Option<Sequence> {
    // Without a key, the follower can't take an encrypted member until `mirror set` gives it one.
    let key = if draw.one_in(3) { "" } else { " --kek default" };
    let step = draw.run(format!("mirror follow {} --peer {}{key}", draw.user, draw.site.other()));
    let may_follow = draw.view.mirror.is_none() && draw.peer.role() == Some(Primary);
    may_follow.then(|| vec![step.with([Effect::Syncs(draw.site)])])
}

fn sync(draw: &mut Draw) -> Option<Sequence> {
    is_following(draw)?;
    Some(vec![match draw.one_in(5) {
        true => draw.run(format!("mirror sync {} --no-wait", draw.user)),
        false => draw
            .run(format!("mirror sync {}", draw.user))
            .with([Effect::Syncs(draw.site)]),
    }])
}

fn set(draw: &mut Draw) -> Option<Sequence> {
    let user = draw.user;
    let option = match (draw.view.role()?, draw.within(0, 3)) {
        (Primary, 0) => format!("--label {user}-remote=yes"),
        (_, 1) => "--rate 50MiB".to_string(),
        _ => "--kek default".to_string(),
    };
    Some(vec![draw.run(format!("mirror set {user} {option}"))])
}

fn add(draw: &mut Draw) -> Option<Sequence> {
    let volume = new_member(draw).filter(|_| draw.view.role() == Some(Primary))?;
    let step = draw.run(format!("mirror add {} {}", draw.user, volume.name));
    Some(vec![step.with([Effect::Asks(volume.id, Guard::Mirror)])])
}

/// Removes a member by its present name. The mirror is listed less often than the volumes, and may have a former one.
fn removing(draw: &Draw, member: &Member) -> Option<Sequence> {
    let volume = draw.view.volume(member.volume_id).filter(|it| it.is_live())?;
    let step = draw.run(format!("mirror remove {} {}", draw.user, volume.name));
    Some(vec![step.with([Effect::Ends(volume.id, Guard::Mirror)])])
}

fn remove(draw: &mut Draw) -> Option<Sequence> {
    let member = draw
        .pick(draw.view.members())
        .filter(|_| draw.view.role() == Some(Primary))?;
    removing(draw, member)
}

fn remove_retired(draw: &mut Draw) -> Option<Sequence> {
    let member = draw.pick(draw.view.mirror.as_ref()?.volumes.iter().filter(|it| it.retired))?;
    removing(draw, member)
}

fn drill(draw: &mut Draw) -> Option<Sequence> {
    is_following(draw)?;
    let member = draw
        .pick(draw.view.members())
        .filter(|_| draw.view.live().count() <= VOLUMES_MAX)?;
    let suffix = format!("-d{}", draw.number());
    let step = draw.run(format!("mirror test {} --suffix={suffix}", draw.user));
    let clone = format!("{}{suffix}", member.name);
    Some(draw.then_read(step.with([Effect::Drills(suffix)]), &clone))
}

fn switch_over(draw: &mut Draw) -> Option<Sequence> {
    is_following(draw)?;
    Some(vec![
        draw.run(format!("mirror promote {}", draw.user))
            .with([Effect::SwitchesOver]),
    ])
}

fn fail_over(draw: &mut Draw) -> Option<Sequence> {
    is_following(draw)?;
    Some(vec![draw.run(format!("mirror promote {} --force", draw.user))])
}

/// Makes this side the primary of a mirror that has none.
fn promote_alone(draw: &mut Draw) -> Option<Sequence> {
    let is_needed = matches!(
        (draw.view.role()?, draw.peer.role()),
        (Recovered, None | Some(Follower)) | (Follower, None | Some(Follower))
    );
    is_needed.then(|| vec![draw.run(format!("mirror promote {} --force", draw.user))])
}

fn demote(draw: &mut Draw) -> Option<Sequence> {
    let is_needed = matches!((draw.view.role()?, draw.peer.role()?), (Primary | Recovered, Primary));
    let step = draw.run(format!("mirror demote {}", draw.user));
    is_needed.then(|| vec![step.with([Effect::Syncs(draw.site)])])
}

fn delete(draw: &mut Draw) -> Option<Sequence> {
    let deleting = |site: Site, view: &View| {
        let ends = view.volumes.iter().map(|it| Effect::Ends(it.id, Guard::Mirror));
        let name = &view.mirror.as_ref()?.name;
        Some(Step::run(site, format!("mirror delete {name}")).with(ends))
    };
    let own = deleting(draw.site, draw.view)?;
    Some(
        [own]
            .into_iter()
            .chain(deleting(draw.site.other(), draw.peer))
            .collect(),
    )
}
