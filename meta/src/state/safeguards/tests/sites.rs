//! Two clusters with a mirrored volume, and the steps that movers and holders take for an operator's commands.

use std::collections::BTreeSet;

use cairn_api::admin::SafeguardKind;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{PeerMirror, StepMirrorRequest};
use cairn_api::names::RESTORING;
use cairn_proto::ids::{ClientId, Layer, VolumeId};
use cairn_trust::Role;

use crate::state::access::tests::{caller, principal};
use crate::state::backups::tests::{backup, done, queue, restore};
use crate::state::command::*;
use crate::state::history::{Import, ImportStep};
use crate::state::identity::IdentitySource;
use crate::state::mirrors::tests::{NAME, PEER, create_follower, create_primary};
use crate::state::mirrors::{MirrorRef, MirrorSource};
use crate::state::model::{Volume, VolumeKey};
use crate::state::policy::tenants::Quotas;
use crate::state::protection::tests::lock;
use crate::state::replicas::redundancy::tests::profile;
use crate::state::schedules::{ClusterSchedule, Schedule, Selector};
use crate::state::tests::{Fixture, GIB, attach, create};
use crate::state::volumes::labels::tests::update;
use crate::state::{Refusal, State};

pub(super) type Result<T = ()> = std::result::Result<T, Refusal>;

pub(super) const TENANT: &str = "t";
pub(super) const DAY_MS: u64 = 86_400_000;
/// The origin of [`DB`].
pub(super) const IMAGE: VolumeId = VolumeId(1);
/// The volume `t/db` of the first cluster. It is an encrypted clone, and has a backup and the snapshot [`FIRST`].
pub(super) const DB: VolumeId = VolumeId(2);
pub(super) const FIRST: Layer = Layer(0);
/// The name of the schedule, in the columns that have one.
pub(super) const SCHEDULE: &str = "s";

/// The columns of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protection {
    Replicas,
    Encryption,
    SnapshotsByLabel,
    OwnSnapshots,
    BackupsByLabel,
    OwnBackups,
    ScheduledLocks,
    LockedSnapshot,
    MirrorByName,
    /// Also of a volume that gets the label afterwards.
    MirrorByLabel,
    RunningBackup,
    /// The tenant is at its quotas of volumes, size and snapshots.
    Quotas,
}

impl Protection {
    pub(super) const ALL: [Protection; 12] = [
        Protection::Replicas,
        Protection::Encryption,
        Protection::SnapshotsByLabel,
        Protection::OwnSnapshots,
        Protection::BackupsByLabel,
        Protection::OwnBackups,
        Protection::ScheduledLocks,
        Protection::LockedSnapshot,
        Protection::MirrorByName,
        Protection::MirrorByLabel,
        Protection::RunningBackup,
        Protection::Quotas,
    ];

    pub(super) fn schedule(self) -> Option<Schedule> {
        let is_backup = matches!(self, Protection::BackupsByLabel | Protection::OwnBackups);
        (self.is_by_label() || self.is_own_schedule()).then(|| Schedule {
            every_ms: DAY_MS,
            keep: 2,
            store: is_backup.then(|| "s3".into()),
            lock_ms: (self == Protection::ScheduledLocks).then_some(7 * DAY_MS),
            ..Schedule::default()
        })
    }

    fn is_by_label(self) -> bool {
        matches!(
            self,
            Protection::SnapshotsByLabel | Protection::BackupsByLabel | Protection::ScheduledLocks
        )
    }

    fn is_own_schedule(self) -> bool {
        matches!(self, Protection::OwnSnapshots | Protection::OwnBackups)
    }
}

pub(super) struct Sites {
    pub(super) protection: Protection,
    pub(super) sites: [Fixture; 2],
    /// The index of the cluster that has the guests.
    pub(super) at: usize,
    /// The name of the volume that the guests use.
    pub(super) name: String,
    /// The names of the commands that have succeeded since the setup.
    pub(super) applied: BTreeSet<&'static str>,
    /// What dry runs have said would end.
    pub(super) announced: String,
    /// A number that no request, client or point has had.
    serial: u8,
}

pub(super) fn volume(name: &str) -> CreateVolume {
    CreateVolume {
        tenant: TENANT.into(),
        ..create(name, GIB)
    }
}

pub(super) fn gold(name: &str) -> CreateVolume {
    let mut new = volume(name);
    new.settings.labels = [("tier".into(), "gold".into())].into();
    new
}

pub(super) fn key(kek: &str) -> VolumeKey {
    VolumeKey {
        kek: kek.into(),
        wrapped: kek.into(),
    }
}

/// Returns the command that gives the volumes with the label `tier=gold` this schedule, or none.
pub(super) fn cluster_schedule(schedule: Option<Schedule>) -> ChangeSchedules {
    let selector = Selector::Label {
        key: "tier".into(),
        value: "gold".into(),
    };
    let schedule = schedule.map(|schedule| ClusterSchedule { selector, schedule });
    ChangeSchedules {
        schedules: [(SCHEDULE.into(), schedule)].into(),
    }
}

impl Sites {
    pub(super) fn new(protection: Protection) -> Sites {
        let mut sites = Sites {
            protection,
            sites: [Fixture::new(3), Fixture::new(3)],
            at: 0,
            name: "t/db".into(),
            applied: BTreeSet::new(),
            announced: String::new(),
            serial: 10,
        };
        sites.set_up().unwrap();
        sites.applied.clear();
        sites
    }

    fn set_up(&mut self) -> Result {
        for site in [1, 0] {
            self.at = site;
            self.run(principal("mover", 9, &[Role::Mover]))?;
            self.run(profile(3))?;
            self.run(SetTenant {
                name: TENANT.into(),
                create: true,
                ..SetTenant::default()
            })?;
        }
        let mut image = volume("t/image");
        image.settings.profile = "p".into();
        self.run(image)?;
        let source = (IMAGE, self.snapshot(IMAGE, "base")?);
        let mut volume = gold("t/db");
        volume.settings.kek = Some("k".into());
        self.run(CloneVolume { source, volume })?;
        self.hold(DB, |it| {
            let volume = VolumeRef::Id(DB);
            let (generation, key) = (it.generation, key("k"));
            Command::from(SetVolumeKey {
                volume,
                generation,
                key,
            })
        })?;
        self.snapshot(DB, "first")?;
        self.set_schedule(true)?;
        let job = self.start_backup(self.protection.schedule().and_then(|it| it.store).is_some())?;
        self.run(done(job))?;
        self.start_mirror()?;
        match self.protection {
            Protection::LockedSnapshot => self.run(lock(DB, FIRST, 7)),
            Protection::RunningBackup => self.start_backup(false).map(drop),
            Protection::Quotas => self.run(SetTenant {
                name: TENANT.into(),
                quotas: self.usage(),
                ..SetTenant::default()
            }),
            _ => Ok(()),
        }
    }

    /// Sets or removes the schedule of this column, if it has one. Both clusters have those that select by label.
    pub(super) fn set_schedule(&mut self, is_set: bool) -> Result {
        let schedule = self.protection.schedule().filter(|_| is_set);
        if self.protection.is_own_schedule() {
            return self.update(|it| it.settings.schedules = [(SCHEDULE.into(), schedule)].into());
        }
        self.run_at(1 - self.at, cluster_schedule(schedule.clone()))?;
        self.run(cluster_schedule(schedule))
    }

    pub(super) fn start_mirror(&mut self) -> Result {
        let mut primary = create_primary(&[self.id()]);
        primary.tenant = TENANT.into();
        primary.edits.label = (self.protection == Protection::MirrorByLabel).then(|| "tier=gold".into());
        self.run(primary)?;
        let mut follower = create_follower(NAME);
        follower.tenant = TENANT.into();
        follower.source = Some(MirrorSource::of(&self.description())?);
        follower.edits.kek = Some("k".into());
        self.run_at(1 - self.at, follower)?;
        self.round()
    }

    pub(super) fn state(&self) -> &State {
        &self.sites[self.at].0
    }

    pub(super) fn id(&self) -> VolumeId {
        self.state().names[&self.name]
    }

    pub(super) fn mirror(&self) -> MirrorRef {
        self.sites[self.at].mirror().to_ref()
    }

    pub(super) fn serial(&mut self) -> u8 {
        self.serial += 1;
        self.serial
    }

    pub(super) fn run(&mut self, command: impl Into<Command>) -> Result {
        self.run_at(self.at, command)
    }

    /// Applies `command` in cluster `site`, and then lets repair workers bring its volumes to rest.
    pub(super) fn run_at(&mut self, site: usize, command: impl Into<Command>) -> Result {
        let command = command.into();
        let name = command.tag().1;
        let site = &mut self.sites[site];
        site.apply(command)?;
        self.applied.insert(name);
        for (id, volume) in &site.0.volumes.clone() {
            let worker = Attach {
                volume: VolumeRef::Id(*id),
                repair_worker: true,
                displace: Some(volume.generation),
                ..attach("", 99, false)
            };
            let has_work = !volume.replicas_equal || volume.history.is_table_pending();
            if has_work && volume.holder.is_none() && site.apply(worker).is_ok() {
                site.release(*id, true);
            }
        }
        Ok(())
    }

    /// Runs a command for which the CLI shows the operator what a dry run says would end.
    pub(super) fn ask(&mut self, command: impl Into<Command>) -> Result {
        let before = self.state().clone();
        self.run(command)?;
        let ended = self.state().ended_protection(&before, |_| true);
        self.announced.extend(ended);
        Ok(())
    }

    pub(super) fn update(&mut self, change: impl FnOnce(&mut UpdateVolume)) -> Result {
        self.ask(update(&self.name, change))
    }

    pub(super) fn rename(&mut self, name: &str, new: &str) -> Result {
        self.run(update(name, |it| it.name = Some(new.into())))
    }

    pub(super) fn snapshot(&mut self, id: VolumeId, name: &str) -> Result<Layer> {
        let layer = self.state().volumes[&id].layer;
        let command = self.sites[self.at].ready(id, name);
        self.run(command).map(|()| layer)
    }

    /// Attaches volume `id`, runs the command that `make` builds from its record, and releases it.
    pub(super) fn hold(&mut self, id: VolumeId, make: impl FnOnce(&Volume) -> Command) -> Result {
        let (name, client) = (self.state().volumes[&id].name.clone(), self.serial());
        self.run(attach(&name, client, false))?;
        let result = self.run(make(&self.state().volumes[&id]));
        self.sites[self.at].release(id, true);
        result
    }

    pub(super) fn end_origin(&mut self) -> Result {
        let id = self.id();
        let epochs = self.state().groups_of(id).map(|(_, group)| group.epoch).collect();
        self.hold(id, |it| {
            let (volume, generation) = (VolumeRef::Id(id), it.generation);
            Command::from(EndOrigin {
                volume,
                generation,
                epochs,
            })
        })
    }

    pub(super) fn last_job(&self) -> u64 {
        self.state().backups.last_job
    }

    pub(super) fn start_backup(&mut self, is_scheduled: bool) -> Result<u64> {
        let mut command = backup(self.state(), &[self.id()]);
        if is_scheduled {
            command.details.job.as_mut().unwrap().schedule = SCHEDULE.into();
        }
        self.run(command).map(|()| self.last_job())
    }

    /// Restores the backup of [`DB`], whose record was `original`, as `target` for the guests. Like a mover, it gives a
    /// replacement the settings and the identity of the original.
    pub(super) fn restore(&mut self, original: &Volume, target: &str, take_over: bool, now: bool) -> Result {
        let mut spec = restore("t/db", target);
        (spec.owner, spec.series) = (Some(DB), "series".into());
        spec.restore.as_mut().unwrap().take_over = take_over;
        let job = queue(self.serial().into(), spec);
        match now {
            true => self.run(QueueInstantRestore {
                request: job.request,
                spec: job.spec,
                resume: false,
            })?,
            false => self.run(job)?,
        }
        let partial = format!("{target}{RESTORING}");
        let creation = CreateVolume {
            settings: original.settings(),
            ..volume(&partial)
        };
        self.sites[self.at].0.apply(&Logged {
            time_ms: 5,
            by: Some(caller("mover", 9)),
            command: creation.into(),
        })?;
        let restored = self.state().names[&partial];
        let finish = FinishJob {
            restored,
            identity: Some(IdentitySource::Inherited(original.identity)),
            ..done(self.last_job())
        };
        if now {
            self.run(FinishInstantRestore {
                finish: Box::new(finish),
                run: "run".into(),
                backup: "b1".into(),
                tag: 7,
                key: Some(key("k")),
            })?;
        } else {
            self.hold(restored, |it| begin_import(it, None).into())?;
            self.run(finish)?;
        }
        self.name = target.into();
        Ok(())
    }

    fn description(&self) -> PeerMirror {
        self.state().mirror_state(NAME, PEER, 5).unwrap().public.unwrap()
    }

    /// Takes a step of a round at the follower, by way of the message that a mover sends.
    fn step(&mut self, step: Step) -> Result {
        let follower = &self.sites[1 - self.at];
        let command = follower.0.step_command(&StepMirrorRequest {
            mirror: NAME.into(),
            peer: PEER.into(),
            id: follower.mirror().id,
            generation: follower.mirror().generation,
            step: Some(step),
        })?;
        self.run_at(1 - self.at, command)
    }

    /// Copies the primary's newest point, and returns its id.
    fn copy_point(&mut self) -> Result<u64> {
        let point = self.description().points.pop().unwrap();
        let (id, client, follower) = (point.id, self.serial(), 1 - self.at);
        let keys = Vec::from_iter(point.volumes.iter().map(|it| it.key));
        let claim = ClaimMirror {
            round: self.sites[follower].round(),
            client: ClientId([client; 16]),
        };
        self.run_at(follower, claim)?;
        self.step(Step::BeginPoint(point))?;
        for key in keys {
            let member = self.sites[follower].mirror().members[&key];
            let name = self.sites[follower].0.volumes[&member].name.clone();
            self.run_at(follower, attach(&name, client, false))?;
            self.sites[follower].release(member, true);
        }
        self.step(Step::CommitPoint(id)).map(|()| id)
    }

    pub(super) fn round(&mut self) -> Result {
        let mirror = self.mirror();
        self.run(PreparePoint { mirror: mirror.clone() })?;
        let points = Vec::from_iter(self.sites[self.at].mirror().points.iter().map(|it| it.id));
        let number = self.serial();
        let snapshots = self.sites[self.at].point_snapshots(number.into());
        self.run(snapshots)?;
        let committed = self.copy_point()?;
        self.run(ReleasePoints {
            mirror,
            points,
            committed,
            skipped: Default::default(),
        })
    }

    pub(super) fn switch_over(&mut self) -> Result {
        let follower = 1 - self.at;
        self.run_at(follower, self.sites[follower].promotion(false))?;
        let ticket = self.sites[follower].mirror().ticket.unwrap().id;
        self.run(self.sites[self.at].offer(ticket))?;
        let (point, mirror) = (self.copy_point()?, self.mirror());
        self.run(TakeOffer { mirror, ticket, point })?;
        let round = self.sites[follower].round();
        self.run_at(follower, FinishSwitchover { round, ticket, point })?;
        self.at = follower;
        Ok(())
    }

    fn usage(&self) -> Quotas {
        let usage = self.sites[0].0.quota_usage(TENANT);
        Quotas {
            volumes: Some(usage.volumes),
            snapshots: Some(usage.snapshots),
            provisioned_bytes: usage.provisioned_bytes.try_into().ok(),
            ..Quotas::default()
        }
    }

    /// Returns the guests' cluster after what happens by itself next: a scheduled snapshot, or a new volume with the
    /// mirror's label and then a point.
    pub(super) fn later(&self) -> State {
        let mut site = Fixture(self.state().clone());
        let Some(id) = site.0.names.get(&self.name).copied() else {
            return site.0;
        };
        let schedule = site
            .0
            .schedules_of(&site.0.volumes[&id])
            .get(SCHEDULE)
            .copied()
            .cloned();
        if let Some(schedule) = schedule.filter(|it| it.store.is_none()) {
            let mut snapshot = site.ready(id, "next");
            (snapshot.details.schedule, snapshot.details.lock_ms) = (SCHEDULE.into(), schedule.lock_ms);
            let _ = site.apply(snapshot);
        }
        if self.protection == Protection::MirrorByLabel
            && let Ok(mirror) = site.0.mirror_ref(NAME)
        {
            site.apply(gold("t/next")).unwrap();
            let _ = site.apply(PreparePoint { mirror });
        }
        site.0
    }

    /// Returns whether the protection holds. This does not use the code that finds shortfalls.
    pub(super) fn is_protected(&self) -> bool {
        let (first, state) = (&self.sites[0].0, self.later());
        let named = |name: &str| state.names.get(name).map(|id| (*id, &state.volumes[id]));
        let next = |it: &Volume| it.history.snapshots.values().find(|it| it.name == "next").cloned();
        let is_mirrored = |name: &str| named(name).is_some_and(|(_, it)| it.mirror.is_some() && !it.is_follower());
        match (self.protection, named(&self.name)) {
            (Protection::LockedSnapshot, _) => first.volumes.get(&DB).is_some_and(|it| {
                let snapshot = it.history.snapshots.get(&FIRST);
                snapshot.is_some_and(|it| it.lock.is_some())
            }),
            (Protection::RunningBackup, _) => {
                first.backups.open.contains_key(&2) && first.find_live(&VolumeRef::Id(DB)).is_ok()
            }
            (Protection::Quotas, _) => {
                let (used, quotas) = (self.usage(), &first.tenants[TENANT].quotas);
                // The snapshots of backups and mirrors are exempt (rule LK4).
                let is_exempt = |name: &str| {
                    ["backup-", "mirror-", "handover-", "split-"]
                        .iter()
                        .any(|it| name.starts_with(it))
                };
                let snapshots = first.volumes.values().flat_map(|it| it.history.snapshots.values());
                used.volumes <= quotas.volumes
                    && used.provisioned_bytes <= quotas.provisioned_bytes
                    && snapshots.filter(|it| !is_exempt(&it.name)).count() <= ["base", "first"].len()
            }
            (_, None) => false,
            // Half an import is not worth a snapshot, so schedules wait for its end.
            (column, Some((_, it))) if column.schedule().is_some() && it.history.import.is_some() => {
                state.schedules_of(it).contains_key(SCHEDULE)
            }
            (Protection::Replicas, Some((id, _))) => {
                let origins = state.origins_of(id).into_iter().map(|it| it.volume);
                origins
                    .chain([id])
                    .all(|it| state.volumes[&it].target_redundancy().replicas >= 3)
            }
            (Protection::Encryption, Some((_, it))) => it.key.is_some(),
            (Protection::SnapshotsByLabel | Protection::OwnSnapshots, Some((_, it))) => next(it).is_some(),
            (Protection::BackupsByLabel | Protection::OwnBackups, Some((id, _))) => {
                !state.backup_schedules(id).is_empty()
            }
            (Protection::ScheduledLocks, Some((_, it))) => next(it)
                .and_then(|it| it.lock)
                .is_some_and(|it| it.until_ms >= 7 * DAY_MS),
            (Protection::MirrorByName, _) => is_mirrored(&self.name),
            (Protection::MirrorByLabel, _) => is_mirrored(&self.name) && is_mirrored("t/next"),
        }
    }

    /// Returns whether the status has a problem about this protection.
    pub(super) fn is_reported(&self) -> bool {
        let state = self.later();
        let kind = match self.protection {
            Protection::Replicas => SafeguardKind::Replicas,
            Protection::SnapshotsByLabel | Protection::OwnSnapshots => SafeguardKind::Snapshots,
            Protection::BackupsByLabel | Protection::OwnBackups => SafeguardKind::Backups,
            Protection::ScheduledLocks => SafeguardKind::Locks,
            Protection::MirrorByName | Protection::MirrorByLabel => SafeguardKind::Mirror,
            Protection::Encryption | Protection::LockedSnapshot | Protection::RunningBackup | Protection::Quotas => {
                return false;
            }
        };
        let mut ids = [self.name.as_str(), "t/next"]
            .into_iter()
            .filter_map(|it| state.names.get(it));
        ids.any(|id| {
            let mut series = state.backups.series_of(*id);
            state.shortfalls(*id).iter().any(|(of, _)| *of == kind)
                || (kind == SafeguardKind::Backups && series.any(|(_, it)| state.is_unscheduled(*id, it)))
        })
    }

    /// Returns whether a dry run has named this protection.
    pub(super) fn was_announced(&self) -> bool {
        self.announced.contains(match self.protection {
            Protection::Replicas => "will have only",
            Protection::MirrorByName | Protection::MirrorByLabel => "will leave mirror",
            Protection::RunningBackup => "will fail",
            other if other.is_by_label() => "will no longer",
            _ => return false,
        })
    }
}

/// Returns the command with which the holder of `volume` begins an import that the snapshot `undo` can undo.
pub(super) fn begin_import(volume: &Volume, undo: Option<Layer>) -> UpdateVolume {
    let client = volume.holder.as_ref().unwrap().client;
    update(&volume.name, |it| {
        it.import = Some(ImportStep {
            import: Import { client, undo },
            finish: false,
            size_bytes: 0,
        })
    })
}
