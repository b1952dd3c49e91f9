//! One user: takes the steps that the chooser draws, and gives their results to the model.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;

use super::commands::{Chooser, lowers_replicas};
use super::contents::bytes;
use super::limits::{PROBLEM_BOUND, RETRY_PAUSE, SETTLE_BOUND, STORY_STEPS};
use super::model::{Model, Verdict};
use super::protection::Loss;
use super::sites::{GuestError, Sites, lock, setup};
use super::step::{Action, Effect, IMAGE_FILE, LAST_JOB, Outcome, Source, Step};
use super::teardown;
use super::view::{Backup, Mirror, Schedule, Site, Snapshot, View, Volume, mentions};
use crate::live::report::{Failure, FailureKind};

pub(super) struct User<'a> {
    sites: &'a Sites,
    name: String,
    /// The working directory of the user's commands.
    dir: PathBuf,
    chooser: Chooser,
    model: Model,
    /// All steps so far, with their results.
    journal: Vec<String>,
    last_job: u64,
    recoveries_seen: u32,
}

impl<'a> User<'a> {
    pub(super) fn new(sites: &'a Sites, chooser: Chooser, dir: PathBuf) -> User<'a> {
        User {
            sites,
            name: chooser.user().to_string(),
            dir: dir.join(chooser.user()),
            chooser,
            model: Model::default(),
            journal: Vec::new(),
            last_job: 0,
            recoveries_seen: 0,
        }
    }

    /// Takes random steps until `end`. An error means that a site can't be listed, so that the model is out of date.
    pub(super) fn work(&mut self, end: Duration) -> Result<(), Failure> {
        fs::create_dir_all(&self.dir).map_err(setup)?;
        while !self.sites.is_past(end) {
            let Some(sequence) = self.begin_sequence() else {
                thread::sleep(RETRY_PAUSE);
                continue;
            };
            let result = self.take_sequence(&sequence);
            let mut conditions = self.sites.conditions();
            conditions.active -= 1;
            conditions.lowering -= usize::from(lowers_replicas(&sequence));
            result?;
        }
        Ok(())
    }

    /// Chooses under the lock, so that no fault begins between the choice and its announcement.
    fn begin_sequence(&mut self) -> Option<Vec<Step>> {
        let mut conditions = self.sites.conditions();
        if conditions.is_paused {
            return None;
        }
        let sequence = if std::mem::replace(&mut self.recoveries_seen, conditions.recoveries) < conditions.recoveries {
            vec![Step::new(Site::A, Action::Look)]
        } else {
            let views = Site::BOTH.map(|site| self.model.view(site));
            self.chooser.choose(views, !conditions.needs_replicas)
        };
        conditions.active += 1;
        conditions.lowering += usize::from(lowers_replicas(&sequence));
        Some(sequence)
    }

    fn take_sequence(&mut self, sequence: &[Step]) -> Result<(), Failure> {
        let mut has_failed = false;
        for step in sequence {
            if step.is_undo || !has_failed {
                let begun = self.sites.now();
                let (outcome, took) = self.take(step, begun)?;
                lock(&self.sites.tally).count_step(&step.command(), outcome.is_ok, took);
                self.chooser.succeeded.extend(outcome.is_ok.then(|| step.command()));
                has_failed |= !outcome.is_ok;
            }
        }
        Ok(())
    }

    /// Reads everything once more. Here a refusal is a finding, because no fault is left.
    pub(super) fn read_all(&mut self) -> Result<(), Failure> {
        self.take(&Step::new(Site::A, Action::Look), self.sites.now())?;
        for site in Site::BOTH {
            for step in teardown::reads(site, self.model.view(site)) {
                let (outcome, _) = self.take(&step, self.sites.now())?;
                // A schedule may have deleted a backup since it was listed.
                let is_listed = |effect: &Effect| match effect {
                    Effect::Exports(Source::Backup(series, name)) => {
                        let mut backups = self.model.view(site).backups.iter();
                        backups.any(|it| it.series == *series && it.name == *name)
                    }
                    _ => true,
                };
                if !outcome.is_ok && step.effects.iter().all(is_listed) {
                    self.report(
                        FailureKind::Data,
                        format!("`{step}` fails at the end: {}", outcome.message),
                    );
                }
            }
        }
        Ok(())
    }

    pub(super) fn delete_all(&mut self) -> Result<(), Failure> {
        for site in Site::BOTH {
            let mut errors = Vec::new();
            let end = self.sites.now() + SETTLE_BOUND;
            loop {
                let lines = teardown::deletions(&self.name, &self.list(site, |_| true)?);
                if lines.is_empty() {
                    break;
                }
                if self.sites.is_past(end) {
                    self.report(
                        FailureKind::Operation,
                        format!("not all can be deleted: {}", errors.join("; ")),
                    );
                    break;
                }
                errors.clear();
                for step in lines.into_iter().map(|line| Step::run(site, line)) {
                    let outcome = self.act(&step, self.sites.now());
                    errors.extend((!outcome.is_ok).then(|| format!("`{step}`: {}", outcome.message)));
                }
                if !errors.is_empty() {
                    thread::sleep(RETRY_PAUSE);
                }
            }
        }
        Ok(())
    }

    /// Takes a step and judges it. Returns also how long the action itself took.
    fn take(&mut self, step: &Step, begun: Duration) -> Result<(Outcome, Duration), Failure> {
        let outcome = self.act(step, begun);
        let took = self.sites.now() - begun;
        if matches!(step.action, Action::Read(_) | Action::Write(..)) {
            return Ok((outcome, took));
        }
        let command = step.command();
        if command == "backup cancel" || (command.starts_with("backup") && !outcome.is_ok) {
            self.await_jobs(step.site);
        }
        let concerns = |noun: &str| step.action == Action::Look || command.starts_with(noun);
        let mut views = Site::BOTH.map(|site| self.model.view(site).clone());
        for site in Site::BOTH
            .into_iter()
            .filter(|site| *site == step.site || concerns("mirror"))
        {
            views[site as usize] = self.list(site, concerns)?;
        }
        let mut verdict = self.model.apply(step, &outcome, views);
        let comparison = verdict.comparison.take();
        self.judge(step, verdict);
        if let Some(comparison) = comparison {
            let read = |(_, path): &(u64, String)| {
                let data = self.sites.persist(|| self.sites.read(comparison.site, path));
                data.map_err(|error| format!("at {}, the copy {path} can't be read: {error}", comparison.site))
            };
            match comparison.copies.iter().map(read).collect::<Result<Vec<_>, _>>() {
                Ok(data) => {
                    let verdict = self.model.compare(&comparison, &data, &outcome);
                    self.judge(step, verdict);
                }
                Err(words) => self.report(FailureKind::GuestError, words),
            }
        }
        Ok((outcome, took))
    }

    fn act(&mut self, step: &Step, begun: Duration) -> Outcome {
        let (outcome, finding) = match &step.action {
            Action::Run(line) => self.run(step, line, begun),
            Action::Look => (Outcome::of(Ok(())), None),
            Action::Read(path) | Action::Write(path, ..) => match self.model.source(step.site, path) {
                Some(source) => self.use_volume(step, &source),
                None => (Outcome::of(Err("it is not listed".to_string())), None),
            },
        };
        let result = if outcome.is_ok { "ok" } else { "FAILED" };
        let seconds = (self.sites.now() - begun).as_secs_f64();
        let said = [outcome.question.as_str(), outcome.message.as_str()].join(" ");
        let line = format!("{step} -> {result} in {seconds:.1} s {}", said.trim());
        self.sites.note(format!("{} {line}", self.name));
        self.journal.push(format!("{:.1} {line}", begun.as_secs_f64()));
        if let Some((kind, words)) = finding {
            self.report(kind, format!("`{step}`: {words}"));
        }
        outcome
    }

    /// Runs a command. Like a person, the user first sees what it asks, and then confirms.
    fn run(&mut self, step: &Step, line: &str, begun: Duration) -> (Outcome, Option<(FailureKind, String)>) {
        let line = line.replace(LAST_JOB, &self.last_job.to_string());
        let image = self.dir.join(IMAGE_FILE);
        // There is no file before the first import or export.
        let _ = fs::remove_file(&image);
        if let [Effect::Creates(new)] = &step.effects[..]
            && let Source::Filled(blocks, stamp @ 1..) = new.source
            && let Err(error) = fs::write(&image, bytes(0..blocks, stamp))
        {
            return (Outcome::default(), Some((FailureKind::Setup, error.to_string())));
        }
        let mut ran = self.sites.run(step.site, &line, &self.dir);
        let question = ran.question.clone().unwrap_or_default();
        if !question.is_empty() {
            ran = self.sites.run(step.site, &format!("{line} --yes"), &self.dir);
        }
        let jobs = ran.json["jobs"].as_array().map_or(&[][..], Vec::as_slice);
        self.last_job = jobs.first().and_then(|job| job["id"].as_u64()).unwrap_or(0);
        let backup = |job: &Value| Some((job["volume"].as_str()?.to_string(), job["backup"].as_str()?.to_string()));
        let outcome = Outcome {
            is_ok: ran.code == Some(0),
            question,
            message: ran.message.clone(),
            backups: jobs.iter().filter_map(backup).collect(),
        };
        let is_excused = begun < self.sites.conditions().excused_until;
        let how = if ran.is_hung { "it hangs" } else { "it fails" };
        let mut finding = ran
            .finding(is_excused)
            .map(|kind| (kind, format!("{how}. {}", ran.message)));
        if let ([Effect::Exports(source)], true) = (&step.effects[..], outcome.is_ok) {
            let data = fs::read(&image).map_err(|error| format!("it has written no file: {error}"));
            let checked = data.and_then(|data| self.model.check_read(step.site, source, &data));
            finding = checked.err().map(|words| (FailureKind::Data, words));
        }
        (outcome, finding)
    }

    /// Reads or writes. Like a hypervisor, the guest reconnects and repeats a request that got no reply.
    fn use_volume(&mut self, step: &Step, source: &Source) -> (Outcome, Option<(FailureKind, String)>) {
        let (sites, site) = (self.sites, step.site);
        let (mut was_sent, must_stay) = (false, self.must_stay(site, source));
        let result = sites.persist(|| {
            let result = match &step.action {
                Action::Write(name, range, stamp) => sites.write(site, name, range, *stamp).map(|()| Vec::new()),
                Action::Read(path) => sites.read(site, path),
                Action::Run(_) | Action::Look => unreachable!("no guest takes the step `{step}`"),
            };
            was_sent |= !matches!(result, Err(GuestError::Refused(_)));
            match result {
                Err(error @ GuestError::Refused(_)) if must_stay && (was_sent || self.is_offered(site, source)) => {
                    sites.note(format!("{} `{step}` is retried, because {error}", self.name));
                    Err(error)
                }
                Err(error @ GuestError::Broken(_)) => Err(error),
                result => Ok(result),
            }
        });
        if let (Action::Write(_, range, stamp), Source::Volume(id), true) = (&step.action, source, was_sent) {
            self.model.write(site, *id, range, *stamp, matches!(result, Ok(Ok(_))));
        }
        let failed = |error: &GuestError| Outcome::of(Err(error.to_string()));
        match result {
            Err(error) => (failed(&error), Some((FailureKind::Stall, error.to_string()))),
            Ok(Err(error @ GuestError::Failed(_))) if must_stay => {
                (failed(&error), Some((FailureKind::GuestError, error.to_string())))
            }
            Ok(Err(error)) => (failed(&error), None),
            Ok(Ok(_)) if matches!(step.action, Action::Write(..)) => (Outcome::of(Ok(())), None),
            Ok(Ok(data)) => {
                let wrong = self.model.check_read(site, source, &data).err();
                (Outcome::of(Ok(())), wrong.map(|words| (FailureKind::Data, words)))
            }
        }
    }

    /// Returns whether the export must open `source` under the name that the user knows. That is not so if a switchover
    /// or a job has changed its volume since the last list.
    fn is_offered(&self, site: Site, source: &Source) -> bool {
        let (Source::Volume(id) | Source::Snapshot(id, _)) = source else {
            unreachable!("no guest uses {source:?}");
        };
        let usable_name = |view: &View| Some(view.volume(*id).filter(|it| it.is_usable())?.name.clone());
        let known = usable_name(self.model.view(site));
        known.is_some()
            && self
                .list(site, |_| false)
                .ok()
                .is_none_or(|view| usable_name(&view) == known)
    }

    /// Returns false for a snapshot that the cluster may delete at any time.
    fn must_stay(&self, site: Site, source: &Source) -> bool {
        let Source::Snapshot(id, layer) = source else {
            return true;
        };
        let mut snapshots = self.model.view(site).snapshots_of(*id);
        snapshots.any(|it| it.layer == *layer && it.is_manual())
    }

    /// Waits for the jobs of the user's commands, which go on after the command has ended.
    fn await_jobs(&self, site: Site) {
        let is_own = |job: &&Value| job["schedule"].is_null() && job["volume"].as_str().is_some_and(|it| self.owns(it));
        let waited = self.sites.persist(|| {
            let jobs: Vec<Value> = self.sites.list(site, "backup jobs", "jobs").map_err(|it| it.words)?;
            let job = jobs.iter().filter(is_own).find(|job| job["ended_unix_ms"].is_null());
            job.map_or(Ok(()), |job| Err(format!("at {site}, a job does not end: {job}")))
        });
        if let Err(words) = waited {
            self.report(FailureKind::Stall, words);
        }
    }

    fn owns(&self, name: &str) -> bool {
        name.strip_prefix(&self.name).is_some_and(|rest| rest.starts_with('-'))
    }

    /// Lists the user's volumes and snapshots, and the objects of those other commands for which `concerns` holds.
    fn list(&self, site: Site, concerns: impl Fn(&str) -> bool) -> Result<View, Failure> {
        let (sites, mut view) = (self.sites, self.model.view(site).clone());
        if concerns("mirror") {
            let mirrors: Vec<Mirror> = sites.list(site, "mirror list", "mirrors")?;
            view.mirror = mirrors.into_iter().find(|it| it.name == self.name);
        }
        view.volumes = sites.list(site, &format!("volume list --prefix {}-", self.name), "volumes")?;
        let trash: Vec<Volume> = sites.list(site, "trash list", "volumes")?;
        view.volumes.retain(|volume| trash.iter().all(|it| it.id != volume.id));
        view.volumes.extend(trash.into_iter().filter(|it| self.owns(&it.name)));
        view.snapshots = sites.list(site, "snapshot list", "snapshots")?;
        view.snapshots.retain(|it: &Snapshot| self.owns(&it.volume));
        if concerns("backup") {
            view.backups = sites.list(site, "backup list", "backups")?;
            view.backups.retain(|it: &Backup| self.owns(&it.volume));
        }
        if concerns("schedule") {
            view.schedules = sites.list(site, "schedule list", "schedules")?;
            view.schedules
                .retain(|it: &Schedule| it.label.is_some() && self.owns(&it.name));
            let expiries: Vec<Value> = sites.list(site, "schedule list", "expiries")?;
            let names = expiries.iter().filter_map(|it| it["volume"].as_str());
            view.expiries = names.filter(|it| self.owns(it)).map(str::to_string).collect();
        }
        if concerns("profile") {
            let profiles: Vec<Value> = sites.list(site, "profile list", "profiles")?;
            view.has_profile = profiles.iter().any(|it| it["name"] == self.name);
        }
        Ok(view)
    }

    fn judge(&self, step: &Step, verdict: Verdict) {
        for finding in verdict.findings {
            self.report(finding.kind, format!("after `{step}`: {}", finding.words));
        }
        let mut silent = verdict.losses;
        let end = self.sites.now() + PROBLEM_BOUND;
        while !silent.is_empty() {
            // Copies have the same names at both sites, so only a problem of its own site reports a loss.
            for site in Site::BOTH {
                let Ok(status) = self.sites.status(site) else { continue };
                silent.retain(|loss| loss.site != site || !status.problems.iter().any(|it| loss.is_reported_by(it)));
            }
            if silent.is_empty() || self.sites.is_past(end) {
                break;
            }
            thread::sleep(RETRY_PAUSE);
        }
        if !silent.is_empty() {
            let losses = Vec::from_iter(silent.iter().map(Loss::to_string)).join("; ");
            let words = format!("after `{step}`: {losses}. The command did not say so, and no problem does");
            self.report(FailureKind::Protection, words);
        }
    }

    /// Records a finding, with the last steps that have named one of its volumes or the user's mirror.
    fn report(&self, kind: FailureKind, words: String) {
        let names = words.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
        let names = Vec::from_iter(names.filter(|it| self.owns(it) || *it == self.name));
        let steps = self
            .journal
            .iter()
            .filter(|line| names.iter().any(|name| mentions(line, name)));
        let mut story = Vec::from_iter(steps.rev().take(STORY_STEPS).cloned());
        story.reverse();
        if kind == FailureKind::Stall {
            story.extend(self.sites.explanation());
        }
        self.sites.report(Failure { kind, words, story });
    }
}
