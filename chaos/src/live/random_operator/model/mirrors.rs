//! The contents of a mirror's copies: between rounds, after a round that a user has waited for, and after a switchover.

use super::{Model, Verdict, VolumeModel};
use crate::live::random_operator::contents::{Expected, Image};
use crate::live::random_operator::protection::{Guard, Loss, guards};
use crate::live::random_operator::step::{Outcome, Source};
use crate::live::random_operator::view::{Member, Site, Volume, mentions};
use crate::live::report::{Failure, FailureKind};

/// The members of a mirror, and the copies that must be equal to them.
#[derive(Debug)]
pub(in crate::live::random_operator) struct Comparison {
    /// The site of the copies.
    pub site: Site,
    /// The id of each copy, and the volume or snapshot to read.
    pub copies: Vec<(u64, String)>,
    members: Vec<Original>,
}

#[derive(Debug)]
struct Original {
    name: String,
    contents: Expected,
    /// After a switchover: the schedules that covered the member, and that the new primary has too.
    schedules: Vec<Guard>,
}

impl Model {
    /// Returns the states that the member of `copy` has had at the other site, from the index `from` of its `offered`.
    pub(super) fn sent_to<'a>(
        &'a self,
        site: Site,
        copy: &'a VolumeModel,
        from: usize,
    ) -> impl Iterator<Item = &'a Expected> {
        let source = &self.sites[site.other() as usize];
        let states = source.offered[from..].iter();
        let own = states.filter(|(id, _)| !source.volumes[id].uuids.is_disjoint(&copy.uuids));
        own.map(|(_, state)| state)
    }

    /// Notes that a volume has become a follower, or has ceased to be one.
    pub(super) fn note_role(&mut self, site: Site, listed: &Volume) {
        let (id, is_follower) = (listed.id, listed.follower);
        let volume = &self.sites[site as usize].volumes[&id];
        if volume.follows_from.is_some() == is_follower {
            return;
        }
        // A copy that has never been complete goes to the trash with a part of a round.
        let is_incomplete = !listed.is_live();
        let received = if is_incomplete {
            Expected::Any
        } else {
            self.expected(site, &Source::Volume(id))
        };
        let sent = Expected::union(self.sent_to(site, volume, 0).chain([&Expected::NONE]));
        let own = &mut self.sites[site as usize];
        let volume = own.volumes.get_mut(&id).expect("the volume was found above");
        volume.follows_from = is_follower.then_some(0);
        if is_follower {
            // A demotion returns to the last point that both sides have.
            volume.contents = volume.history.clone();
        } else {
            // Snapshots that it got as a follower may be listed only now, and have any state that was ever sent.
            volume.history.add(&sent);
            own.set_contents(id, received);
        }
    }

    pub(super) fn request_drill(&mut self, site: Site, suffix: &str) {
        for member in Vec::from_iter(self.view(site).members().cloned()) {
            let name = member.name + suffix;
            let clone = VolumeModel::new(&name, self.expected(site, &Source::Volume(member.volume_id)));
            self.sites[site as usize].requested.insert(name, clone);
        }
    }

    /// Lists the members and their copies, except for those that the command has reported as skipped.
    pub(super) fn comparison(&self, site: Site, is_switchover: bool, outcome: &Outcome) -> Comparison {
        let (view, source) = (self.view(site), &self.sites[site.other() as usize]);
        // The message has the follower's names, which may differ from those of the primary.
        let report = outcome.skipped();
        let is_copied =
            |it: &&Member| report.is_none_or(|text| !mentions(text, &it.name) && !source.view.skips(&it.name));
        let members = source.view.members().filter(is_copied).filter_map(|member| {
            let volume = source.volumes.get(&member.volume_id)?;
            let schedules = view.schedules.iter().map(|it| Guard::Schedule(it.name.clone()));
            Some(Original {
                name: member.name.clone(),
                contents: self.expected(site.other(), &Source::Volume(member.volume_id)),
                schedules: Vec::from_iter(schedules.filter(|it| is_switchover && volume.promised.contains(it))),
            })
        });
        let copies = view
            .members()
            .filter(is_copied)
            .filter_map(|member| match &member.snapshot {
                _ if is_switchover => Some((member.volume_id, member.name.clone())),
                point => Some((member.volume_id, format!("{}@{}", member.name, point.as_ref()?))),
            });
        Comparison {
            site,
            copies: copies.collect(),
            members: members.collect(),
        }
    }

    /// Checks that each member has an equal copy. `data` has the bytes of the comparison's copies.
    ///
    /// A rename applies to one side only. So a member without a copy of its name may have any other copy.
    pub(in crate::live::random_operator) fn compare(
        &mut self,
        comparison: &Comparison,
        data: &[Vec<u8>],
        outcome: &Outcome,
    ) -> Verdict {
        let site = comparison.site;
        let mut verdict = Verdict::default();
        let mut wrong = |words: String| verdict.findings.push(Failure::new(FailureKind::Data, words));
        let mut copies = Vec::new();
        for ((id, path), data) in comparison.copies.iter().zip(data) {
            let seen = Image::decode(data);
            self.note_complete(site, *id, seen.clone().map_or(Expected::Any, Expected::from));
            copies.push((*id, path.split('@').next().unwrap_or(path), seen));
        }
        let differs = |member: &Original, seen: &Result<Image, String>| {
            seen.clone().and_then(|seen| member.contents.check(&seen)).err()
        };
        let is_named = |name: &str| comparison.members.iter().any(|member| member.name == name);
        let mut losses = Vec::new();
        for member in &comparison.members {
            let mut others = copies.iter().filter(|(_, name, _)| !is_named(name));
            let copy = copies.iter().find(|(_, name, _)| *name == member.name);
            let copy = copy.or_else(|| others.clone().find(|(_, _, seen)| differs(member, seen).is_none()));
            let has_enough = copies.len() >= comparison.members.len();
            let Some((id, name, seen)) = copy.or_else(|| others.next().filter(|_| has_enough)) else {
                losses.push((site.other(), member.name.clone(), Guard::Mirror));
                continue;
            };
            if let Some(how) = differs(member, seen) {
                wrong(format!("at {site}, {name} is no copy of {}: {how}", member.name));
            }
            // Equal members can't be told apart by their contents, so only a name shows whose schedules are due.
            if let Some(listed) = self.view(site).volume(*id).filter(|_| *name == member.name) {
                let present = guards(self.view(site), listed);
                let lacking = member.schedules.iter().filter(|guard| !present.contains(guard));
                losses.extend(lacking.map(|guard| (site, name.to_string(), guard.clone())));
            }
        }
        // These commands always speak of mirrors, and advise schedules. So only the volume's name announces a loss.
        let silent = losses.into_iter().filter(|(_, volume, _)| !outcome.names(volume));
        verdict.losses = Vec::from_iter(silent.map(|(site, volume, guard)| Loss { site, volume, guard }));
        verdict
    }

    fn note_complete(&mut self, site: Site, id: u64, seen: Expected) {
        let offered = self.sites[site.other() as usize].offered.len();
        let own = &mut self.sites[site as usize];
        let Some(volume) = own.volumes.get_mut(&id) else { return };
        volume.promised.insert(Guard::Exists);
        if let Some(from) = &mut volume.follows_from {
            *from = offered;
            volume.contents = seen;
        } else {
            own.set_contents(id, seen);
        }
    }
}
