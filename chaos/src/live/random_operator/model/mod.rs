//! What one user may expect of their volumes, snapshots and backups at both sites.
//!
//! The model does not predict whether a command succeeds. It takes the outcome and the new lists, and judges them.
//! After a finding it adopts what it has seen, so that one fault is reported once and the run can go on.

mod mirrors;
mod promises;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub(super) use self::mirrors::Comparison;
use self::promises::Membership;
use super::contents::{Expected, Image};
use super::limits::BLOCK_BYTES;
use super::protection::{Guard, Loss};
use super::step::{Effect, NewVolume, Outcome, Source, Step};
use super::view::{Backup, Site, View};
use crate::live::report::{Failure, FailureKind};

#[derive(Default, Debug)]
pub(super) struct Model {
    sites: [SiteModel; 2],
}

#[derive(Default, Debug)]
struct SiteModel {
    view: View,
    /// Includes purged volumes, whose backups may still appear.
    volumes: BTreeMap<u64, VolumeModel>,
    snapshots: BTreeMap<(u64, u32), Expected>,
    backups: BTreeMap<(String, String), BackupModel>,
    /// The volumes that commands have requested, and that are not listed yet.
    requested: BTreeMap<String, VolumeModel>,
    /// Each state that a volume has had here while it took guests, in order and with the volume's id. A round may have
    /// copied any of them.
    offered: Vec<(u64, Expected)>,
}

#[derive(Clone, Debug)]
struct VolumeModel {
    name: String,
    contents: Expected,
    /// All states that it has had. The cluster's own snapshots and backups must have one of them.
    history: Expected,
    promised: BTreeSet<Guard>,
    is_encrypted: bool,
    /// For a follower: the index in the other site's `offered` from which it may have received states.
    follows_from: Option<usize>,
    /// All UUIDs with which it was listed. They link a copy to its member, whatever their names are.
    uuids: BTreeSet<String>,
    membership: Membership,
}

impl VolumeModel {
    fn new(name: &str, contents: Expected) -> VolumeModel {
        VolumeModel {
            name: name.to_string(),
            history: contents.clone(),
            contents,
            promised: BTreeSet::new(),
            is_encrypted: false,
            follows_from: None,
            uuids: BTreeSet::new(),
            membership: Membership::None,
        }
    }
}

#[derive(Clone, Debug)]
struct BackupModel {
    contents: Expected,
    is_encrypted: bool,
    /// Whether it must stay: no schedule has made it, and nobody has tried to delete it.
    is_kept: bool,
}

/// The judgement of one step.
#[derive(Default, Debug)]
pub(super) struct Verdict {
    pub findings: Vec<Failure>,
    /// Each is a finding, unless the status reports it.
    pub losses: Vec<Loss>,
    /// The copies of a mirror, which must now be read and given to [`Model::compare`].
    pub comparison: Option<Comparison>,
}

impl Model {
    pub(super) fn view(&self, site: Site) -> &View {
        &self.sites[site as usize].view
    }

    /// Returns what `VOLUME` or `VOLUME@SNAPSHOT` stands for.
    pub(super) fn source(&self, site: Site, path: &str) -> Option<Source> {
        let view = self.view(site);
        let snapshot = view.snapshots.iter().find(|it| it.is_readable() && it.path() == path);
        let snapshot = snapshot.map(|it| Source::Snapshot(it.volume_id, it.layer));
        snapshot.or_else(|| Some(Source::Volume(view.named(path)?.id)))
    }

    fn expected(&self, site: Site, source: &Source) -> Expected {
        let own = &self.sites[site as usize];
        let known = match source {
            Source::Filled(blocks, stamp) => Some(Image::filled(*blocks, *stamp).into()),
            Source::Volume(id) => own.volumes.get(id).map(|volume| {
                let received = volume
                    .follows_from
                    .into_iter()
                    .flat_map(|from| self.sent_to(site, volume, from));
                Expected::union(received.chain([&volume.contents]))
            }),
            Source::Snapshot(id, layer) => own.snapshots.get(&(*id, *layer)).cloned(),
            Source::Backup(series, name) => own.backup(series, name).map(|it| it.contents.clone()),
            Source::Latest(_) => unreachable!("`resolve` replaces {source:?}"),
        };
        known.unwrap_or(Expected::Any)
    }

    /// Checks the bytes that were read from `source`. From then on they are the only permitted ones.
    pub(super) fn check_read(&mut self, site: Site, source: &Source, data: &[u8]) -> Result<(), String> {
        let seen = Image::decode(data);
        let verdict = seen.clone().and_then(|seen| self.expected(site, source).check(&seen));
        let seen = seen.map_or(Expected::Any, Expected::from);
        let own = &mut self.sites[site as usize];
        match source {
            Source::Volume(id) => own.set_contents(*id, seen),
            Source::Snapshot(id, layer) => drop(own.snapshots.insert((*id, *layer), seen)),
            Source::Backup(series, name) => {
                let entry = own.backups.entry((series.clone(), name.clone()));
                entry.and_modify(|backup| backup.contents = seen);
            }
            Source::Filled(..) | Source::Latest(_) => {}
        }
        verdict
    }

    /// Records a write that was sent. If it was not acknowledged, it may still arrive at any time.
    pub(super) fn write(&mut self, site: Site, id: u64, range: &Range<usize>, stamp: u32, is_acknowledged: bool) {
        let old = self.expected(site, &Source::Volume(id));
        let own = &mut self.sites[site as usize];
        own.set_contents(id, old.map(|image| image.torn(range, stamp)));
        let new = old.map(|image| image.written(range, stamp));
        own.set_contents(id, if is_acknowledged { new } else { Expected::Any });
    }

    /// Judges a step by its outcome, and by what the sites have listed after it.
    pub(super) fn apply(&mut self, step: &Step, outcome: &Outcome, views: [View; 2]) -> Verdict {
        let mut verdict = Verdict::default();
        let site = step.site;
        let before = self.view(site).clone();
        for (own, view) in self.sites.iter_mut().zip(views) {
            own.view = view;
        }
        // In this order: `NAME@latest` may be a backup that is listed for the first time, a new snapshot may have the
        // contents that the step has written, and a switchover is compared with the contents before the roles changed.
        for site in Site::BOTH {
            self.sites[site as usize].note_backups();
        }
        for effect in &step.effects {
            self.take_effect(site, effect, outcome, &before, &mut verdict);
        }
        for site in Site::BOTH {
            self.note_volumes(site);
            self.note_snapshots(site);
            self.sites[site as usize].check_backups(site, &mut verdict);
        }
        self.check_promises(step, outcome, &mut verdict);
        verdict
    }

    fn take_effect(&mut self, site: Site, effect: &Effect, outcome: &Outcome, before: &View, verdict: &mut Verdict) {
        let mut lacks = |what: String| {
            let words = format!("the command has succeeded, but at {site} there is no {what}");
            let finding = outcome.is_ok.then(|| Failure::new(FailureKind::Operation, words));
            verdict.findings.extend(finding);
        };
        match effect {
            Effect::Creates(new) => {
                let own = &self.sites[site as usize];
                let is_listed = own
                    .view
                    .named(&new.name)
                    .is_some_and(|it| !own.volumes.contains_key(&it.id));
                if is_listed || (outcome.is_ok && new.is_deferred) {
                    self.request(site, new, outcome, before);
                } else {
                    lacks(format!("new volume {}", new.name));
                }
            }
            Effect::Drills(suffix) => self.request_drill(site, suffix),
            Effect::Overwrites(id, source) => self.overwrite(site, *id, source, outcome, before),
            Effect::Grows(id, blocks) => {
                let old = self.expected(site, &Source::Volume(*id));
                self.sites[site as usize].change(*id, old.map(|image| image.padded(*blocks)), outcome);
            }
            Effect::Snapshots(id, name) => {
                let contents = self.expected(site, &Source::Volume(*id));
                let own = &mut self.sites[site as usize];
                match own.view.snapshots_of(*id).find(|it| it.name == *name) {
                    Some(snapshot) => drop(own.snapshots.insert((*id, snapshot.layer), contents)),
                    None => lacks(format!("snapshot {name}")),
                }
            }
            Effect::BacksUp(id) if outcome.is_ok => {
                let contents = self.expected(site, &Source::Volume(*id));
                match self.sites[site as usize].new_backup(*id, outcome) {
                    Some(backup) => backup.contents = contents,
                    None => lacks(format!("new backup of volume {id}")),
                }
            }
            Effect::DeletesBackups(series, name) => {
                let backups = self.sites[site as usize].backups.iter_mut();
                let doomed =
                    backups.filter(|(it, _)| it.0 == *series && name.as_ref().is_none_or(|name| it.1 == *name));
                doomed.for_each(|(_, backup)| backup.is_kept = false);
            }
            Effect::Syncs(follower) if outcome.is_ok || outcome.skipped().is_some() => {
                verdict.comparison = Some(self.comparison(*follower, false, outcome))
            }
            Effect::SwitchesOver if outcome.is_ok => verdict.comparison = Some(self.comparison(site, true, outcome)),
            Effect::BacksUp(_) | Effect::Syncs(_) | Effect::SwitchesOver | Effect::Exports(_) => {}
            // These concern only the promises.
            Effect::Asks(..) | Effect::Ends(..) | Effect::Deletes(..) => {}
        }
    }

    /// Returns the sources that `source` may stand for.
    fn resolve(&self, site: Site, source: &Source, before: &View) -> Vec<Source> {
        let Source::Latest(name) = source else {
            return vec![source.clone()];
        };
        let all = || before.backups.iter().chain(&self.view(site).backups);
        let owner = before.named(name).map(|volume| volume.id);
        let mut series = BTreeSet::from_iter(all().filter(|it| Some(it.volume_id) == owner).map(|it| &it.series));
        // The name means the volume that has it today, unless that has no backups.
        if series.is_empty() {
            series.extend(all().filter(|it| it.volume == *name).map(|it| &it.series));
        }
        let is_latest = |backup: &&Backup| {
            let mut known = before.backups.iter().filter(|it| it.series == backup.series);
            series.contains(&backup.series) && known.all(|it| it.taken_unix_ms <= backup.taken_unix_ms)
        };
        let latest = all().filter(is_latest);
        latest
            .map(|it| Source::Backup(it.series.clone(), it.name.clone()))
            .collect()
    }

    fn expected_of_any(&self, site: Site, sources: &[Source]) -> Expected {
        Expected::union(&Vec::from_iter(sources.iter().map(|it| self.expected(site, it))))
    }

    fn request(&mut self, site: Site, new: &NewVolume, outcome: &Outcome, before: &View) {
        let sources = self.resolve(site, &new.source, before);
        let contents = self.expected_of_any(site, &sources);
        let contents = contents.map(|image| new.blocks.map_or_else(|| image.clone(), |blocks| image.resized(blocks)));
        let mut volume = VolumeModel::new(&new.name, contents);
        let own = &mut self.sites[site as usize];
        let is_encrypted = |source: &Source| match source {
            Source::Backup(series, name) => own.backup(series, name).is_some_and(|it| it.is_encrypted),
            _ => false,
        };
        if !sources.is_empty() && sources.iter().all(is_encrypted) {
            volume.promised.insert(Guard::Encrypted);
        }
        if outcome.is_ok {
            volume.promised.extend(new.guards.iter().cloned());
        }
        if let Some(old) = new.replaces.and_then(|id| own.volumes.get_mut(&id)) {
            let passes = |guard: &Guard| matches!(guard, Guard::Mirror | Guard::Schedule(_));
            volume.promised.extend(old.promised.extract_if(.., passes));
        }
        own.requested.insert(new.name.clone(), volume);
    }

    fn overwrite(&mut self, site: Site, id: u64, source: &Source, outcome: &Outcome, before: &View) {
        let old = self.expected(site, &Source::Volume(id));
        let mut new = self.expected_of_any(site, &self.resolve(site, source, before));
        // A restore does not shrink a clone below its origin. The clone may have been flattened meanwhile.
        let origin = before.volume(id).and_then(|volume| volume.origin.as_ref());
        if let (Some(origin), Source::Backup(..) | Source::Latest(_)) = (origin, source) {
            new.add(&new.map(|image| image.padded(origin.size_bytes as usize / BLOCK_BYTES)));
        }
        let own = &mut self.sites[site as usize];
        // A restore that fails is rolled back, which may leave a snapshot of its partial work.
        let undone = if outcome.is_ok { old } else { Expected::Any };
        for snapshot in own.view.snapshots_of(id).filter(|it| it.name.starts_with("undone-")) {
            own.snapshots.entry((id, snapshot.layer)).or_insert(undone.clone());
        }
        own.change(id, new, outcome);
    }

    fn note_volumes(&mut self, site: Site) {
        for listed in self.view(site).volumes.clone() {
            let own = &mut self.sites[site as usize];
            if listed.is_unfinished() && !listed.follower {
                continue;
            }
            if !own.volumes.contains_key(&listed.id) {
                let requested = (!listed.follower).then(|| own.requested.remove(&listed.name)).flatten();
                // A new copy has only what it receives.
                let contents = if listed.follower { Expected::NONE } else { Expected::Any };
                let volume = requested.unwrap_or_else(|| VolumeModel::new(&listed.name, contents));
                own.offered
                    .extend((!listed.follower).then(|| (listed.id, volume.contents.clone())));
                own.volumes.insert(listed.id, volume);
            }
            own.volumes.entry(listed.id).and_modify(|volume| {
                volume.name.clone_from(&listed.name);
                volume.is_encrypted = listed.key.is_some();
                volume.uuids.insert(listed.uuid.clone());
            });
            self.note_role(site, &listed);
        }
    }

    fn note_snapshots(&mut self, site: Site) {
        let own = &mut self.sites[site as usize];
        for snapshot in &own.view.snapshots {
            let volume = own.volumes.get(&snapshot.volume_id);
            // A follower's snapshots may be those of an unfinished round. Its complete points are compared instead.
            let history = volume.filter(|it| it.follows_from.is_none()).map(|it| &it.history);
            let entry = own.snapshots.entry((snapshot.volume_id, snapshot.layer));
            entry.or_insert_with(|| Expected::union(history));
        }
    }
}

impl SiteModel {
    fn set_contents(&mut self, id: u64, contents: Expected) {
        if let Some(volume) = self.volumes.get_mut(&id) {
            volume.history.add(&contents);
            self.offered.push((id, contents.clone()));
            volume.contents = contents;
        }
    }

    /// Gives a volume new contents. After a failed command it may also have the old ones.
    fn change(&mut self, id: u64, mut new: Expected, outcome: &Outcome) {
        if let Some(volume) = self.volumes.get(&id).filter(|_| !outcome.is_ok) {
            new.add(&volume.contents);
        }
        self.set_contents(id, new);
    }

    fn backup(&self, series: &str, name: &str) -> Option<&BackupModel> {
        self.backups.get(&(series.to_string(), name.to_string()))
    }

    fn new_backup(&mut self, id: u64, outcome: &Outcome) -> Option<&mut BackupModel> {
        let volume = &self.view.volume(id)?.name;
        let (_, name) = outcome.backups.iter().find(|(of, _)| of == volume)?;
        let listed = self
            .view
            .backups
            .iter()
            .find(|it| it.volume_id == id && it.name == *name)?;
        self.backups.get_mut(&(listed.series.clone(), name.clone()))
    }

    fn note_backups(&mut self) {
        for listed in &self.view.backups {
            let maker = self
                .volumes
                .get(&listed.volume_id)
                .filter(|_| listed.former_volume.is_none());
            let entry = self.backups.entry((listed.series.clone(), listed.name.clone()));
            entry.or_insert_with(|| BackupModel {
                contents: Expected::union(maker.map(|volume| &volume.history)),
                is_encrypted: maker.is_some_and(|volume| volume.is_encrypted),
                is_kept: listed.schedule.is_none(),
            });
        }
    }

    fn check_backups(&mut self, site: Site, verdict: &mut Verdict) {
        for ((series, name), backup) in self.backups.iter_mut().filter(|(_, backup)| backup.is_kept) {
            backup.is_kept = self
                .view
                .backups
                .iter()
                .any(|it| it.series == *series && it.name == *name);
            if !backup.is_kept {
                let words = format!("at {site}, the backup {name} of series {series} is gone, and nobody deleted it");
                verdict.findings.push(Failure::new(FailureKind::Data, words));
            }
        }
    }
}
