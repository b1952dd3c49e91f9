//! Stories of a store in memory. A comment names the issue of another system that a story comes from.

mod backups;
mod counts;
mod damage;
mod expiry;
mod faults;
mod images;
mod kept;
mod keys;
mod resume;
mod space;
mod stores;
mod sweeps;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::format::BLOCK;
use crate::limits::*;
use crate::testing::*;
use crate::*;

/// Blocks of a chunk, and of a section.
const CHUNK: u64 = cairn_proto::limits::BLOCKS_PER_CHUNK as u64;
const SECTION: u64 = SECTION_BYTES / BLOCK;
const DAY_MS: u64 = 86_400_000;

/// A volume with its store, and what the metadata would keep.
struct Site {
    memory: Arc<MemoryStore>,
    store: Store,
    volume: Volume,
    series: Series,
    snapshots: BTreeMap<Uuid, Volume>,
    /// Of the last backup.
    status: Status,
}

impl Site {
    fn new(blocks: u64) -> Site {
        let (memory, store) = new_store(SeededHost::new(1));
        let volume = Volume::new(blocks * BLOCK);
        Site {
            series: volume.request(0).series,
            memory,
            store,
            volume,
            snapshots: BTreeMap::new(),
            status: Status::default(),
        }
    }

    /// With backup `b1` of a block in each of four chunks in two sections. Each block has a pack of its own.
    fn small() -> Site {
        let mut site = Site::new(SECTION + 8);
        (site.store.tuning.pack_blocks, site.store.tuning.batch_blocks) = (1, 1);
        site.write_all(1);
        site.backup();
        site
    }

    fn write_all(&mut self, content: u64) {
        self.volume.write([0, CHUNK, 2 * CHUNK, SECTION], content);
    }

    /// Takes a snapshot. The first is `b1`.
    fn request(&mut self) -> BackupRequest {
        let request = BackupRequest {
            series: self.series,
            ..self.volume.request(self.snapshots.len() as u64 + 1)
        };
        self.snapshots.insert(request.label.snapshot, self.volume.clone());
        request
    }

    fn job(&self, request: &BackupRequest) -> Pin<Box<dyn Future<Output = Result<BackupOutcome>> + Send>> {
        let store = self.store.clone();
        let snapshot = self.snapshots[&request.label.snapshot].clone();
        let request = request.clone();
        Box::pin(async move { store.backup(&request, &snapshot, &Progress::default()).await })
    }

    /// Runs a job until it is about to put its `nth` catalog.
    fn freeze<F: Future + ?Sized>(&self, job: &mut Pin<Box<F>>, nth: usize) {
        let before = self.requests("put", ".catalog");
        while self.requests("put", ".catalog") < before + nth {
            assert!(step(job.as_mut()).is_pending());
        }
    }

    /// Kills a backup after it has committed itself so often, each time after one chunk.
    fn interrupt(&mut self, request: &BackupRequest, commits: usize) {
        self.store.tuning.commit_interval = Duration::ZERO;
        self.freeze(&mut self.job(request), commits + 1);
        self.store.tuning.commit_interval = COMMIT_INTERVAL;
        assert_eq!(self.catalog().unfinished.unwrap().snapshot, request.label.snapshot);
    }

    fn run(&mut self, request: &BackupRequest) -> Result<BackupOutcome> {
        self.reset_counts();
        let snapshot = &self.snapshots[&request.label.snapshot];
        let progress = Progress::default();
        let done = finish(self.store.backup(request, snapshot, &progress))?;
        self.volume.mark(request.label.snapshot, snapshot);
        (self.series.confirmed, self.status) = (Some(done.catalog.run), progress.get());
        Ok(done)
    }

    fn backup(&mut self) -> BackupOutcome {
        let request = self.request();
        self.run(&request).unwrap()
    }

    fn scheduled(&mut self, keep: u32) -> BackupRequest {
        let mut request = self.request();
        request.label.schedule = Some("nightly".to_string());
        request.retention = Some(Retention {
            keep,
            ..Retention::default()
        });
        request
    }

    fn catalog(&self) -> Catalog {
        finish(self.store.catalog(self.series)).unwrap().unwrap()
    }

    fn listed(&self) -> Vec<String> {
        self.catalog()
            .backups
            .into_iter()
            .map(|backup| backup.label.name)
            .collect()
    }

    fn delete(&self, name: &str) {
        finish(self.store.delete(self.series, &[name.to_string()])).unwrap();
    }

    fn sweep(&self, grace: Duration) -> SweepReport {
        finish(self.store.sweep(self.series, grace)).unwrap()
    }

    fn verify(&self) -> VerifyReport {
        finish(self.store.verify(&self.catalog(), None, &Progress::default())).unwrap()
    }

    fn reader(&self, name: &str, skip_damaged: bool) -> Reader {
        finish(
            self.store
                .reader(self.series.id, self.catalog().find(name).unwrap(), skip_damaged),
        )
        .unwrap()
    }

    /// Restores a backup, and compares it with its snapshot.
    fn restore(&self, name: &str) -> Result<RestoreOutcome> {
        let backup = finish(self.store.catalog(self.series))?.unwrap().find(name)?.clone();
        self.snapshots[&backup.label.snapshot].check(&self.store, self.series.id, &backup, false)
    }

    #[track_caller]
    fn restore_all(&self) {
        for name in self.listed() {
            assert_eq!(self.restore(&name).err(), None, "{name}");
        }
    }

    fn open(&self, keys: &dyn Keys, options: OpenOptions) -> Result<Store> {
        finish(Store::open(self.memory.clone(), self.store.host.clone(), keys, options))
    }

    fn go_back_to(&mut self, unix_ms: u64) {
        self.store = self
            .open(
                &kek(),
                OpenOptions {
                    id: None,
                    as_of_unix_ms: Some(unix_ms),
                },
            )
            .unwrap();
    }

    fn wait_days(&self, days: u64) {
        self.memory.bucket().now_unix_ms += days * DAY_MS;
    }

    fn objects(&self, part: &str) -> Vec<String> {
        self.memory
            .bucket()
            .objects
            .keys()
            .filter(|name| name.contains(part))
            .cloned()
            .collect()
    }

    fn bytes(&self, name: &str) -> Vec<u8> {
        self.memory.bucket().objects[name].0.to_vec()
    }

    fn set(&self, name: &str, bytes: Option<Vec<u8>>) {
        self.memory.bucket().set(name, bytes.map(Into::into));
    }

    fn flip(&self, name: &str, at: usize) {
        let mut bytes = self.bytes(name);
        bytes[at] ^= 1;
        self.set(name, Some(bytes));
    }

    fn requests(&self, verb: &str, end: &str) -> usize {
        self.memory
            .bucket()
            .requests
            .iter()
            .filter(|line| line.starts_with(verb) && line.ends_with(end))
            .count()
    }

    fn reset_counts(&self) {
        let mut bucket = self.memory.bucket();
        bucket.requests.clear();
        (bucket.received_bytes, bucket.sent_bytes, bucket.in_flight_max) = (0, 0, 0);
    }
}

#[track_caller]
fn fails<T>(result: Result<T>, kind: ErrorKind, words: &[&str]) {
    let Err(error) = result else { panic!("it has succeeded") };
    let text = format!("{error} {}", error.hint.as_deref().unwrap_or_default());
    assert!(
        error.kind == kind && words.iter().all(|word| text.contains(word)),
        "{error:?}"
    );
}
