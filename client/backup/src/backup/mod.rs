//! Backs up a snapshot to an object store. A backup takes one run (one committed change to the series), or several if
//! it takes long. `plan` decides which blocks to read, and `copy` reads and uploads them.

mod copy;
mod plan;

use cairn_proto::limits::VOLUME_BYTES_MAX;
use cairn_proto::planted::Planted;

use self::copy::Copier;
use crate::expiry::distrust_clock;
use crate::fetch::{Lister, SeriesFolder};
use crate::format::manifest::Manifest;
use crate::format::names::{Item, ObjectId};
use crate::format::seal::{Kind, Sealer};
use crate::limits::{DAMAGED_OBJECTS_MAX, MESSAGE_BYTES_MAX};
use crate::store::{check_texts, unsuitable_store};
use crate::{
    Backup, Catalog, Error, ErrorKind, Label, Owner, Phase, Progress, Result, Retention, RunId, Series, SetState,
    Source, Store, UnfinishedBackup, VolumeInfo,
};

/// Parameters for backing up one snapshot.
#[derive(Clone, Debug)]
pub struct BackupRequest {
    /// The series (all backups of one volume in the store) to add the backup to.
    pub series: Series,
    /// The volume being backed up. If `series` already exists, this must be the volume recorded as its owner, because
    /// no other may add backups to it.
    pub owner: Owner,
    /// Name of the backup and identity of its snapshot.
    pub label: Label,
    /// Size and settings of the volume at the time of the snapshot.
    pub volume: VolumeInfo,
    /// Whether to make a full backup, which shares no objects with other backups. Unlike an incremental one, it is
    /// allowed even if the store has lost the most recent committed change to this volume's backups.
    pub full: bool,
    /// Retention policy for older backups made by this backup's schedule. `None` keeps them all.
    pub retention: Option<Retention>,
}

/// Result of a backup that has completed and is durably recorded in the store.
#[derive(Clone, Debug)]
pub struct BackupOutcome {
    /// The new catalog (the list of all backups of the volume), which includes this backup.
    pub catalog: Catalog,
    /// The backup's entry in the catalog.
    pub backup: Backup,
    /// Names of the older backups that the retention policy has dropped.
    pub dropped: Vec<String>,
    /// Whether no list of changed blocks was available, so that the whole volume was read and its block hashes were
    /// compared with those of an older backup (BK5).
    pub compared: bool,
    /// Circumstances that an operator should look into.
    pub warnings: Vec<String>,
}

impl Store {
    /// Backs up a snapshot. Idempotent: repeating the same request resumes an interrupted backup, or succeeds again for
    /// a complete one.
    ///
    /// # Errors
    /// [`ErrorKind::TakenOver`], [`ErrorKind::StoreBehind`], [`ErrorKind::Superseded`]; [`ErrorKind::Exists`] if a
    /// backup of another snapshot has the same name. After any error the backup may or may not be listed.
    pub async fn backup(
        &self,
        request: &BackupRequest,
        source: &dyn Source,
        progress: &Progress,
    ) -> Result<BackupOutcome> {
        self.backup_with(request, source, progress, &|| request.retention.clone())
            .await
    }

    /// Like [`backup`](Self::backup), but applies the rules that `retention` returns when the backup is complete, which
    /// may be hours after the request.
    ///
    /// # Errors
    /// As for [`backup`](Self::backup).
    pub async fn backup_with(
        &self,
        request: &BackupRequest,
        source: &dyn Source,
        progress: &Progress,
        retention: &(dyn Fn() -> Option<Retention> + Sync),
    ) -> Result<BackupOutcome> {
        request.check()?;
        let job = Job {
            folder: self.folder(request.series.id),
            request,
            source,
            progress,
            retention,
        };
        match job.run().await {
            // A full backup reads no older one, so an archive does not stop the backups (BI6).
            Err(error) if error.kind == ErrorKind::Archived && !request.full => {
                let request = &BackupRequest {
                    full: true,
                    ..request.clone()
                };
                let mut done = Job { request, ..job }.run().await?;
                done.warnings.push(format!("made a full backup, because {error}"));
                Ok(done)
            }
            done => done,
        }
    }
}

const FULL_SERIES_WARNING: &str = "the series is full, so each scheduled backup displaces an older one: keep fewer, or \
    delete some with `cairn backup delete`";

impl BackupRequest {
    fn check(&self) -> Result<()> {
        let BackupRequest {
            owner, label, volume, ..
        } = self;
        if volume.size_bytes > VOLUME_BYTES_MAX || volume.settings.len().max(volume.domain.len()) > MESSAGE_BYTES_MAX {
            let what = format!(
                "a backup supports at most {VOLUME_BYTES_MAX} bytes of data and {MESSAGE_BYTES_MAX} bytes of settings"
            );
            return Err(Error::new(ErrorKind::Usage, what));
        }
        check_texts(owner.tenant.iter().chain(&label.schedule).chain(&label.set).chain([
            &owner.cluster_name,
            &owner.name,
            &label.name,
        ]))
    }

    fn listed_in<'a>(&self, catalog: &'a Catalog) -> Option<&'a Backup> {
        let is_this = |label: &Label| label.name == self.label.name && label.snapshot == self.label.snapshot;
        catalog.backups.iter().find(|backup| is_this(&backup.label))
    }
}

/// Parameters and handles shared by all steps of one backup, from start to completion.
#[derive(Clone, Copy)]
struct Job<'a> {
    folder: SeriesFolder<'a>,
    request: &'a BackupRequest,
    source: &'a dyn Source,
    progress: &'a Progress,
    retention: &'a (dyn Fn() -> Option<Retention> + Sync),
}

/// A backup in progress. Its manifest (the top-level index of its data) starts as a copy of an older backup's, and is
/// updated to the new snapshot one 64 GiB section of the volume at a time.
struct Draft {
    manifest: Manifest,
    state: UnfinishedBackup,
    /// Whether this backup may still reference objects, inherited from an older backup, that are known to be damaged.
    is_suspect: bool,
}

impl Job<'_> {
    async fn run(self) -> Result<BackupOutcome> {
        let request = self.request;
        let mut warnings = Vec::new();
        let mut committed = None::<UnfinishedBackup>;
        let mut compared = false;
        loop {
            let own = committed.map(|unfinished| unfinished.run);
            let admit = |parent: Option<&Catalog>| self.check_parent(parent, own);
            let (mut catalog, store_unix_ms) = self
                .folder
                .begin_dated(own.or(request.series.confirmed), request.full && own.is_none(), &admit)
                .await?;
            catalog.set_owner(&request.owner);
            let mut dropped = Vec::new();
            if request.listed_in(&catalog).is_some() {
                self.folder.commit(&mut catalog).await?;
            } else {
                let mut draft = self.draft(&catalog).await?;
                compared |=
                    draft.state.cursor == 0 && draft.state.base.is_none() && !draft.manifest.sections.is_empty();
                let copied = Copier::new(self, &catalog).copy(&mut draft).await;
                let is_complete = self.discard_if_full(catalog.run, copied).await?;
                let mut retention = (self.retention)().filter(|_| is_complete);
                warnings.extend(distrust_clock(&mut retention, &catalog, store_unix_ms));
                dropped = self
                    .commit(&mut catalog, draft, is_complete, retention.as_ref())
                    .await?;
            }
            if let Some(backup) = request.listed_in(&catalog).cloned() {
                if !catalog.has_room_for_schedules(&[]) {
                    warnings.push(FULL_SERIES_WARNING.to_string());
                }
                return Ok(BackupOutcome {
                    catalog,
                    backup,
                    dropped,
                    compared,
                    warnings,
                });
            }
            if catalog.unfinished.map(|now| now.cursor) <= committed.map(|before| before.cursor) {
                return Err(unsuitable_store("does not return an object that was just written"));
            }
            committed = catalog.unfinished;
        }
    }

    /// Checks that this backup may be added to `parent`, the volume's latest list of backups. If this job has already
    /// saved progress, `own` is the id of that commit, and `parent` must still have this id; otherwise another job has
    /// superseded this one.
    fn check_parent(self, parent: Option<&Catalog>, own: Option<RunId>) -> Result<()> {
        let request = self.request;
        let mut catalog = parent.cloned().unwrap_or_default();
        let Owner {
            cluster,
            cluster_name,
            volume,
            name,
            ..
        } = &catalog.owner;
        let is_owner = parent.is_none() || (*cluster, *volume) == (request.owner.cluster, request.owner.volume);
        if !is_owner && !self.folder.store.has_bug(Planted::OwnerNotChecked) {
            let what = format!(
                "volume {name} of cluster {cluster_name} ({cluster}) has taken over backup series {}, so this volume \
                 can't add backups to it",
                catalog.series
            );
            return Err(Error::with_code(ErrorKind::TakenOver, what).hint(format!(
                "If that was a drill or a mistake, run `cairn backup create {} --take-back`. Otherwise delete this \
                     volume, or back it up to another store.",
                request.owner.name
            )));
        }
        if own.is_some_and(|own| own != catalog.run) {
            return Err(self.folder.superseded());
        }
        if request.listed_in(&catalog).is_none() {
            catalog.owner = request.owner.clone();
            catalog.add(
                Backup {
                    label: request.label.clone(),
                    ..Backup::default()
                },
                (self.retention)().as_ref(),
            )?;
        }
        Ok(())
    }

    /// Chooses the starting point of an incremental backup: an earlier or interrupted backup, together with the
    /// snapshot that its content matches. Only backups listed in `catalog` qualify, because garbage collection may
    /// delete any others (BK4). `None` means start from scratch.
    fn origin(self, catalog: &Catalog, fresh: UnfinishedBackup) -> Option<UnfinishedBackup> {
        let resumes = |unfinished: &UnfinishedBackup| {
            let is_same = unfinished.snapshot == fresh.snapshot;
            (is_same || self.folder.store.has_bug(Planted::ResumeNewerSnapshot)) && (unfinished.full || !fresh.full)
        };
        let (run, base) = match (catalog.unfinished, catalog.adopted) {
            (Some(unfinished), _) if resumes(&unfinished) => return Some(unfinished),
            _ if fresh.full => return None,
            // An unfinished backup of another snapshot mixes two snapshots, so no list of changes applies to it (BK7).
            (Some(unfinished), _) => (unfinished.run, None),
            (None, Some(adopted)) => (adopted.run, Some(adopted.bookmark)),
            (None, None) => catalog
                .backups
                .last()
                .map(|last| (last.run, Some(last.label.snapshot)))?,
        };
        Some(UnfinishedBackup { run, base, ..fresh })
    }

    async fn draft(self, catalog: &Catalog) -> Result<Draft> {
        let store = self.folder.store;
        let volume = &self.request.volume;
        let fresh = UnfinishedBackup {
            snapshot: self.request.label.snapshot,
            run: catalog.run,
            full: self.request.full,
            ..UnfinishedBackup::default()
        };
        let mut draft = Draft {
            manifest: Manifest {
                volume: volume.clone(),
                ..Manifest::default()
            },
            state: fresh,
            is_suspect: false,
        };
        let mut origin = self.origin(catalog, fresh);
        if store.has_bug(Planted::BaseNotFromParent) && catalog.unfinished.is_none() {
            origin = self.any_manifest().await?.map(|run| UnfinishedBackup { run, ..fresh });
        }
        let Some(mut origin) = origin else { return Ok(draft) };
        let predates_damage = catalog.damaged.values().any(|recorded| origin.run < *recorded);
        if predates_damage && catalog.damaged.len() == DAMAGED_OBJECTS_MAX {
            return Ok(draft);
        }
        let id = origin.run.object(Item::Manifest);
        let older = self.folder.manifest(origin.run).await?;
        let Ok((older, _)) = older.inspect_err(|error| store.note_damage(catalog.series, id, *error)) else {
            return Ok(draft);
        };
        if let Some(base) = origin.base {
            let is_usable = self.source.has_base(base).await? || store.has_bug(Planted::BaseByAnyBookmark);
            // If a rollback has shrunk the volume, the list of changes does not cover the part that was cut off.
            origin.base = (is_usable && older.volume.size_bytes <= volume.size_bytes).then_some(base);
        }
        draft.manifest.sections = older.sections;
        draft.manifest.sections.retain(|number, _| *number < volume.sections());
        draft.state = UnfinishedBackup {
            run: catalog.run,
            ..origin
        };
        draft.is_suspect = predates_damage || (catalog.unfinished.is_some() && !catalog.damaged.is_empty());
        Ok(draft)
    }

    /// Returns the id of an arbitrary backup whose top-level index object is in the store, even if that backup is not
    /// listed. Used only by a deliberately planted bug in tests.
    async fn any_manifest(self) -> Result<Option<RunId>> {
        let mut listing = Lister::new(&*self.folder.store.objects, "", None);
        while let Some(object) = listing.next().await? {
            if let Some(id) = ObjectId::from_name(self.folder.series, &object.name)
                && id.item == Item::Manifest
            {
                return Ok(Some(id.run));
            }
        }
        Ok(None)
    }

    /// Commits `draft` to the store: uploads its manifest (the index of its data), and then the catalog that lists it.
    /// Returns the names of the backups that the retention policy has dropped.
    async fn commit(
        self,
        catalog: &mut Catalog,
        draft: Draft,
        is_complete: bool,
        retention: Option<&Retention>,
    ) -> Result<Vec<String>> {
        let store = self.folder.store;
        let manifest = &draft.manifest;
        let mut dropped = Vec::new();
        if is_complete {
            let size_bytes = manifest.volume.size_bytes;
            self.progress.enter(Phase::Committing, size_bytes, size_bytes);
            let backup = Backup {
                label: self.request.label.clone(),
                run: catalog.run,
                size_bytes,
                encrypted: manifest.volume.encrypted,
                data_bytes: manifest.data_bytes(),
                lost_bytes: manifest.lost_bytes(),
                uploaded_bytes: draft.state.uploaded_bytes,
                damaged: false,
                written_by: store.version.map(str::to_string),
                set_state: SetState::Incomplete,
            };
            dropped = catalog.add(backup, retention)?;
        } else {
            catalog.unfinished = Some(draft.state);
        }
        if store.has_bug(Planted::CatalogFirst) {
            self.folder.commit(catalog).await?;
        }
        let name = catalog.run.object(Item::Manifest).name(catalog.series);
        let bytes = Sealer::new(store.key.object_key(&name)).finish(Kind::Manifest, manifest);
        let written = store.objects.put(&name, bytes).await;
        self.discard_if_full(catalog.run, written).await?;
        let committed = self.folder.commit(catalog).await;
        if store.has_bug(Planted::DiscardAfterCatalog) {
            return self.discard_if_full(catalog.run, committed).await.map(|()| dropped);
        }
        committed.map(|()| dropped)
    }

    /// Passes `result` on. If it says that the store is full, first deletes the objects of `run`, which must not have
    /// tried to put its catalog (SF2).
    async fn discard_if_full<T>(self, run: RunId, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(|error| error.kind == ErrorKind::StoreFull) {
            self.folder.discard_run(run).await;
        }
        result
    }
}
