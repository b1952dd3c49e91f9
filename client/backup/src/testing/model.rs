//! Randomized model test that runs the real jobs against one backup series. One seeded execution is called a *walk*.
//!
//! A walk starts backups, deletions, sweeps and take-overs, suspends them at arbitrary requests, and kills them. No
//! lease prevents jobs from running concurrently. Meanwhile guests write, volumes grow and roll back, metadata is lost,
//! and requests fail.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cairn_proto::planted::Planted;

use super::{InjectedFault, MemoryStore, SeededHost, Volume, finish, kek, new_store, step};
use crate::format::BLOCK;
use crate::limits::SECTION_BYTES;
use crate::{
    Backup, BackupRequest, Catalog, ErrorKind, Progress, Result, Retention, RunId, Series, Store, Tuning, Uuid,
};

const STEPS: usize = 1200;
const JOBS_MAX: usize = 4;
const HOUR_MS: u64 = 3_600_000;
/// The block indexes that guests write to. They span three chunks in two 64 GiB sections of the volume, so that more
/// than one block map is exercised.
const BLOCKS: [u64; 5] = [0, 1, 20_000, 20_002, SECTION_BYTES / BLOCK];

/// An invariant violation found by the randomized backup test for one seed.
#[derive(Debug)]
pub struct Violation {
    /// Description of the violation.
    pub message: &'static str,
    /// The events that led to the violation, in order.
    pub trace: Vec<String>,
}

/// Runs the randomized backup test once for `seed`, with the bug `planted` injected. Returns the number of backups that
/// completed successfully, or the first invariant violation.
pub fn walk(seed: u64, planted: Planted) -> Result<u64, Violation> {
    let mut world = Model::new(seed, planted);
    match (0..STEPS).try_for_each(|_| world.step()).and_then(|()| world.end()) {
        Ok(()) => Ok(world.confirmed_backups),
        Err(promise) => Err(Violation {
            message: promise,
            trace: world.trace,
        }),
    }
}

/// Finds the first of `seeds` that fails with the bug `planted`, and returns it with the violation. Returns `None` if
/// no seed fails, or if that seed also fails without the bug.
pub fn find_failing_seed(planted: Planted, mut seeds: std::ops::Range<u64>) -> Option<(u64, &'static str)> {
    let found = seeds.find_map(|seed| Some((seed, walk(seed, planted).err()?.message)));
    found.filter(|(seed, _)| walk(*seed, Planted::Nothing).is_ok())
}

type Verdict = Result<(), &'static str>;
type JobFuture = Pin<Box<dyn Future<Output = Result<Report>>>>;

/// The result that a finished job reports to the simulated metadata servers.
enum Report {
    BackedUp {
        request: Box<BackupRequest>,
        run: RunId,
        was_deposed: bool,
    },
    TookOver {
        volume: u64,
        from: BTreeSet<u64>,
    },
    Nothing,
}

struct Model {
    rng: Arc<SeededHost>,
    memory: Arc<MemoryStore>,
    store: Store,
    grace_ms: u64,
    series: Series,
    /// Jobs in progress, with their ids. The last one is running and the others are suspended.
    jobs: Vec<(u64, JobFuture)>,
    count: u64,
    trace: Vec<String>,
    history: History,
    confirmed_backups: u64,
}

#[derive(Default)]
struct History {
    volumes: BTreeMap<u64, Volume>,
    snapshots: BTreeMap<Uuid, Volume>,
    last_request: Option<BackupRequest>,
    /// Ids of all volumes that have at some point been granted the exclusive right to add backups to the tested backup
    /// history. `deposed` holds those that have since lost this right to another volume.
    owners: BTreeSet<u64>,
    deposed: BTreeSet<u64>,
    /// Names of backups that were reported as complete. `delete_requested` holds those whose deletion was requested.
    reported: BTreeSet<String>,
    delete_requested: BTreeSet<String>,
    /// The latest catalog (list of backups) in the store. `replaced` holds earlier catalogs, with the time at which
    /// each was replaced.
    latest_catalog: Catalog,
    replaced: Vec<(Catalog, u64)>,
    /// Names of all objects in the store at the last invariant check. `restored` holds, for each checked backup, the
    /// objects that its restore read.
    names: Vec<String>,
    restored: BTreeMap<RunId, Vec<String>>,
}

impl Model {
    fn new(seed: u64, planted: Planted) -> Model {
        let dice = SeededHost::new(seed);
        let (memory, store) = new_store(dice.clone());
        memory.bucket().page_names = dice.pick(&[None, None, Some(3)]);
        // A quarter of the walks have a store that is short of space, in which sweeps abandon the open runs.
        memory.bucket().faults_look_full = seed % 4 == 3;
        let volume = Volume::new((dice.pick(&BLOCKS[2..]) + 1) * BLOCK);
        Model {
            store: store.with_tuning(Tuning {
                pack_blocks: dice.pick(&[1, 4]),
                batch_blocks: 1,
                injected_bug: planted,
                ..Tuning::default()
            }),
            grace_ms: dice.pick(&[0, 0, 30 * HOUR_MS]),
            series: volume.request(0).series,
            history: History {
                volumes: [(1, volume)].into(),
                owners: [1].into(),
                ..History::default()
            },
            jobs: Vec::new(),
            count: 1,
            trace: Vec::new(),
            confirmed_backups: 0,
            rng: dice,
            memory,
        }
    }

    fn step(&mut self) -> Verdict {
        match self.rng.below(1000) {
            0..60 => self.guest_io(),
            60..80 => self.inject_fault(),
            _ if self.jobs.is_empty() => self.start(),
            _ => self.advance()?,
        }
        self.check()
    }

    fn owner(&self) -> u64 {
        self.history.latest_catalog.owner.volume.0.max(1)
    }

    fn guest_io(&mut self) {
        let owner = self.owner();
        let dice = &self.rng;
        let volume = self.history.volumes.get_mut(&owner).expect("an owner is a volume");
        let own = Vec::from_iter(self.history.snapshots.values().filter(|snapshot| snapshot.id == owner));
        if !own.is_empty() && dice.percent(5) {
            volume.roll_back(dice.pick(&own));
            self.trace.push(format!("vm{owner} rolls back"));
            return;
        }
        let block = dice.pick(&BLOCKS);
        let content = dice.pick(&[0, 1, 2, self.count]);
        volume.size = volume.size.max((block + 1) * BLOCK);
        volume.write([block], content);
        self.trace.push(format!("vm{owner} writes {content} to block {block}"));
    }

    fn inject_fault(&mut self) {
        let mut bucket = self.memory.bucket();
        self.trace.push(match self.rng.below(20) {
            0 => {
                self.series.confirmed = None;
                self.history
                    .volumes
                    .values_mut()
                    .for_each(|volume| volume.bookmark = None);
                "the metadata is lost".to_string()
            }
            1..3 => format!("job {:?} is killed", self.jobs.pop().map(|(id, _)| id)),
            3..10 => {
                let next = bucket.requests.len();
                let fault = self
                    .rng
                    .pick(&[self.rng.pick(&InjectedFault::ALL), InjectedFault::Hide]);
                bucket.faults.insert(next, fault);
                format!("the next request meets {fault:?}")
            }
            10..13 => {
                bucket.deliver();
                "late requests arrive".to_string()
            }
            _ => {
                bucket.now_unix_ms += 13 * HOUR_MS;
                "13 hours pass".to_string()
            }
        });
    }

    fn start(&mut self) {
        self.count += 1;
        let store = self.store.clone();
        let series = self.series;
        let listed = &self.history.latest_catalog.backups;
        let (what, job): (&str, JobFuture) = match self.rng.below(20) {
            0..5 if !listed.is_empty() => {
                let names = [self.rng.pick(listed).label.name];
                self.history.delete_requested.extend(names.clone());
                (
                    "deletes",
                    Box::pin(async move { store.delete(series, &names).await.map(|_| Report::Nothing) }),
                )
            }
            5 if !listed.is_empty() => ("takes over", self.take_over()),
            6..9 if self.memory.bucket().faults_look_full => {
                let drop_unfinished = self.rng.percent(50);
                let job = async move { store.abandon_runs(series, drop_unfinished).await };
                ("abandons", Box::pin(async move { job.await.map(|_| Report::Nothing) }))
            }
            6..12 => {
                let grace = Duration::from_millis(self.grace_ms);
                (
                    "sweeps",
                    Box::pin(async move { store.sweep(series, grace).await.map(|_| Report::Nothing) }),
                )
            }
            _ => ("backs up", self.backup()),
        };
        self.trace.push(format!("job {} {what}", self.count));
        self.jobs.push((self.count, job));
    }

    fn new_request(&mut self, volume: u64) -> BackupRequest {
        self.count += 1;
        let snapshot = self.history.volumes[&volume].clone();
        let request = BackupRequest {
            series: self.series,
            ..snapshot.request(self.count)
        };
        self.history.snapshots.insert(request.label.snapshot, snapshot);
        request
    }

    fn backup(&mut self) -> JobFuture {
        let again = self.history.last_request.take().filter(|_| self.rng.percent(30));
        let request = Box::new(again.unwrap_or_else(|| {
            let mut request = self.new_request(if self.rng.percent(10) { 1 } else { self.owner() });
            request.full = self.rng.percent(5);
            request.label.schedule = self.rng.percent(30).then(|| "hourly".to_string());
            request.retention = Some(Retention {
                keep: 1,
                ..Retention::default()
            });
            request
        }));
        self.history.last_request = Some(*request.clone());
        let mut store = self.store.clone();
        let mut snapshot = self.history.snapshots[&request.label.snapshot].clone();
        store.tuning.commit_interval = Duration::from_secs(self.rng.pick(&[0, 2, 1000, 1000, 1000]));
        snapshot.bookmark = self.history.volumes[&snapshot.id].bookmark.clone();
        let was_deposed = self.history.deposed.contains(&snapshot.id);
        Box::pin(async move {
            let run = store
                .backup(&request, &snapshot, &Progress::default())
                .await?
                .catalog
                .run;
            Ok(Report::BackedUp {
                request,
                run,
                was_deposed,
            })
        })
    }

    fn take_over(&mut self) -> JobFuture {
        let store = self.store.clone();
        let series = self.series;
        let volume = self.count;
        let backup = self.rng.pick(&self.history.latest_catalog.backups);
        let from = self.history.owners.clone();
        let snapshot = &self.history.snapshots[&backup.label.snapshot];
        let mut restored = snapshot.clone();
        restored.id = volume;
        let BackupRequest { owner, label, .. } = restored.request(volume);
        restored.mark(label.snapshot, snapshot);
        self.history.volumes.insert(volume, restored);
        Box::pin(async move {
            store.take_over(series, &owner, Some((&backup, label.snapshot))).await?;
            Ok(Report::TookOver { volume, from })
        })
    }

    fn advance(&mut self) -> Verdict {
        let (id, mut job) = self.jobs.pop().expect("a job runs");
        let before = self.memory.bucket().requests.len();
        let state = step(job.as_mut());
        let begun = self.memory.bucket().requests[before..].to_vec();
        self.trace.extend(begun.iter().map(|line| format!("job {id}: {line}")));
        // Switch jobs more often where races are decided: at changes to the log, and after a sweep has listed it.
        let is_critical = begun
            .iter()
            .any(|line| line.starts_with("put") && !line.contains("/data/"));
        let chance = if state.is_ready() {
            60
        } else if is_critical {
            35
        } else {
            1
        };
        match state {
            Poll::Pending => self.jobs.push((id, job)),
            Poll::Ready(Ok(report)) => self.report(report)?,
            Poll::Ready(Err(error)) => {
                self.trace.push(format!("job {id} fails: {error}"));
                if matches!(
                    error.kind,
                    ErrorKind::StoreBehind | ErrorKind::Damaged | ErrorKind::Failed
                ) {
                    return Err("a job reports damage where there is none");
                }
            }
        }
        if self.rng.percent(chance) {
            if self.jobs.len() < JOBS_MAX && self.rng.percent(50) {
                self.start();
            } else if !self.jobs.is_empty() {
                let job = self.jobs.remove(self.rng.below(self.jobs.len() as u64) as usize);
                self.jobs.push(job);
            }
        }
        Ok(())
    }

    fn report(&mut self, report: Report) -> Verdict {
        let history = &mut self.history;
        match report {
            Report::BackedUp { was_deposed: true, .. } => return Err("a former owner adds a backup"),
            Report::BackedUp { request, run, .. } => {
                let snapshot = &history.snapshots[&request.label.snapshot];
                let label = request.label;
                history
                    .volumes
                    .entry(snapshot.id)
                    .and_modify(|volume| volume.mark(label.snapshot, snapshot));
                self.trace.push(format!("{} is reported", label.name));
                history.reported.extend(label.schedule.is_none().then_some(label.name));
                self.series.confirmed = self.series.confirmed.max(Some(run));
                self.confirmed_backups += 1;
            }
            Report::TookOver { volume, from } => {
                history.owners.insert(volume);
                history.deposed.extend(from);
            }
            Report::Nothing => {}
        }
        Ok(())
    }

    fn check(&mut self) -> Verdict {
        if self.memory.bucket().overwritten.is_some() {
            return Err("an object is overwritten with other bytes");
        }
        if !self.memory.bucket().objects.keys().eq(&self.history.names) {
            self.check_backups()?;
        }
        let History {
            reported: promised,
            delete_requested: doomed,
            latest_catalog: top,
            ..
        } = &self.history;
        if promised.difference(doomed).any(|name| top.find(name).is_err()) {
            return Err("a reported backup is gone");
        }
        Ok(())
    }

    /// Checks the backups by restoring them from a fault-free copy of the store.
    fn check_backups(&mut self) -> Verdict {
        let history = &mut self.history;
        let bucket = self.memory.bucket();
        let mut store = self.store.clone();
        let copy = MemoryStore::of(bucket.objects.clone());
        store.objects = copy.clone();
        history.names = bucket.objects.keys().cloned().collect();
        history
            .restored
            .retain(|_, names| names.iter().all(|name| bucket.objects.contains_key(name)));
        if history.names.iter().rfind(|name| name.ends_with(".catalog"))
            != Some(&history.latest_catalog.run.catalog_name(self.series.id))
        {
            let top = finish(store.catalog(self.series.id.into())).map_err(|_| "the catalog can't be read")?;
            history.replaced.push((
                std::mem::replace(&mut history.latest_catalog, top.unwrap_or_default()),
                bucket.now_unix_ms,
            ));
        }
        history
            .replaced
            .retain(|(_, time)| bucket.now_unix_ms < time + self.grace_ms);
        let older = history
            .replaced
            .iter()
            .map(|(catalog, _)| (catalog, "a backup is gone within the grace period"));
        for (catalog, promise) in [(&history.latest_catalog, "a listed backup lacks an object")]
            .into_iter()
            .chain(older)
        {
            for backup in &catalog.backups {
                if history.restored.contains_key(&backup.run) {
                    continue;
                }
                copy.bucket().requests.clear();
                if let Err(error) =
                    history.snapshots[&backup.label.snapshot].check(&store, catalog.series, backup, false)
                {
                    self.trace.push(format!("{}: {error}", backup.label.name));
                    return Err(if error.kind == ErrorKind::Damaged {
                        promise
                    } else {
                        "a backup has wrong content"
                    });
                }
                let names = copy
                    .bucket()
                    .requests
                    .iter()
                    .map(|line| line.replace("get ", ""))
                    .collect();
                history.restored.insert(backup.run, names);
            }
        }
        Ok(())
    }

    /// Final checks without faults: a backup must succeed, garbage collection must leave no unneeded objects, and the
    /// next backup must detect it if the store's change log is then deleted.
    fn end(&mut self) -> Verdict {
        self.jobs.clear();
        self.memory.bucket().faults.clear();
        let mut request = self.new_request(self.owner());
        let progress = Progress::default();
        let snapshot = self.history.snapshots[&request.label.snapshot].clone();
        let done = finish(self.store.backup(&request, &snapshot, &progress)).map_err(|_| "the series is stuck")?;
        self.check()?;
        self.memory.bucket().now_unix_ms += self.grace_ms;
        let swept = finish(self.store.sweep(self.series, Duration::from_millis(self.grace_ms)));
        self.check()?;
        let needed = finish(self.store.verify(&done.catalog, None, &progress)).map(|verified| verified.read_bytes);
        if swept.map(|swept| swept.kept_bytes) != Ok(needed.map_err(|_| "the series is stuck")?) {
            return Err("garbage stays");
        }
        if snapshot.check_with_kills(&self.store, self.series.id, &done.backup) != Ok(true) {
            return Err("a resumed restore lacks data");
        }
        self.fill_a_volume(&done.backup, &snapshot)?;
        self.lose_the_key()?;
        self.lose_a_map(&done.backup, &snapshot)?;
        self.memory.bucket().objects.retain(|name, _| !name.contains("/log/"));
        request.series.confirmed = Some(done.catalog.run);
        match finish(self.store.backup(&request, &snapshot, &progress)) {
            Err(error) if error.kind == ErrorKind::StoreBehind => Ok(()),
            _ => Err("a lost log goes unnoticed"),
        }
    }

    /// Reads `backup` by blocks from a copy of the store: after another cluster has deleted and swept it, and then
    /// without its packs.
    fn fill_a_volume(&self, backup: &Backup, snapshot: &Volume) -> Verdict {
        let copy = MemoryStore::of(self.memory.bucket().objects.clone());
        let mut store = self.store.clone();
        store.objects = copy.clone();
        let series = self.series.id;
        let prepared = finish(async {
            store.pin(series, backup.run, series).await?;
            store
                .delete(self.series, std::slice::from_ref(&backup.label.name))
                .await?;
            store.sweep(self.series, Duration::ZERO).await?;
            store.image(series, backup.run, Arc::default()).await
        });
        let image = prepared.map_err(|_| "a pinned backup is gone")?;
        let verdicts = || BLOCKS.map(|block| snapshot.matches_image(&image, block));
        if verdicts().iter().any(|it| *it != Ok(Some(true))) {
            return Err("a pinned backup has wrong content");
        }
        copy.bucket().objects.retain(|name, _| !name.ends_with(".pack"));
        match verdicts().contains(&Ok(Some(false))) {
            true => Err("a volume is filled with wrong content"),
            false => Ok(()),
        }
    }

    /// Deletes both copies of the key. After a repair, the store must open without anything from memory.
    fn lose_the_key(&self) -> Verdict {
        self.memory.bucket().objects.retain(|name, _| !name.contains("keys/"));
        finish(self.store.repair_key()).map_err(|_| "the series is stuck")?;
        let opened = finish(Store::open(
            self.memory.clone(),
            self.rng.clone(),
            &kek(),
            Default::default(),
        ));
        opened.map(drop).map_err(|_| "a lost key stays lost")
    }

    /// Deletes the maps, and restores `backup`. If that fails, its findings must mark the backup as damaged.
    fn lose_a_map(&self, backup: &Backup, snapshot: &Volume) -> Verdict {
        self.memory.bucket().objects.retain(|name, _| !name.ends_with(".map"));
        if snapshot.check(&self.store, self.series.id, backup, false).is_ok() {
            return Ok(());
        }
        let damage = finish(self.store.take_findings(self.series.id)).map_err(|_| "the series is stuck")?;
        match finish(self.store.record_damage(self.series, &damage)) {
            Ok(Some(catalog)) if catalog.find(&backup.label.name).is_ok_and(|it| it.damaged) => Ok(()),
            _ => Err("the damage that a restore finds is forgotten"),
        }
    }
}
