//! Benchmarks a volume through the client library, without NBD, by running the matrix cases in a closed loop in this
//! process.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use cairn_cli::config::Config;
use cairn_client::{Client, Credential, Volume};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::fio::Figures;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::store::content::Content;
use crate::store::work::{self, Load, Stop, Target, Work};

/// Distance between the warm-up reads. They are needed because each group is attached at its first use.
const TOUCH_EVERY: u64 = 64 << 20;
/// Timeout of a 4 KiB operation outside a measurement.
const TOUCH_BOUND: Duration = Duration::from_secs(60);

/// A volume that this process has opened through the client library.
#[derive(Debug)]
pub struct Library {
    volume: Arc<Volume>,
    client: Client,
    load: Runtime,
    metas: Arc<Runtime>,
}

impl Library {
    /// Opens a volume of the cluster that this configuration file describes.
    pub fn open(config: &Path, name: &str) -> anyhow::Result<Library> {
        Library::open_as(&credential(config)?, name)
    }

    /// Opens a volume, or a snapshot as `VOLUME@NAME`, in a new client.
    pub fn open_as(credential: &Credential, name: &str) -> anyhow::Result<Library> {
        // A separate thread talks to the metadata servers, even while no load runs. The load runs on the caller's
        // thread.
        let metas = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let metas = metas.map_err(no_runtime)?;
        let client = metas.block_on(Client::start(credential, "bench"));
        Library::open_in(client?, Arc::new(metas), name)
    }

    /// Opens another volume or snapshot in the same client. They share its cache.
    pub fn open_beside(&self, name: &str) -> anyhow::Result<Library> {
        Library::open_in(self.client.clone(), self.metas.clone(), name)
    }

    fn open_in(client: Client, metas: Arc<Runtime>, name: &str) -> anyhow::Result<Library> {
        let volume = match name.contains('@') {
            true => metas.block_on(client.open_read_only(name)),
            false => metas.block_on(client.open(name)),
        };
        Ok(Library {
            volume: Arc::new(volume?),
            client,
            load: Builder::new_current_thread().build().map_err(no_runtime)?,
            metas,
        })
    }

    /// Attaches the volume, and reads from each of its groups.
    pub fn attach(&self) -> anyhow::Result<()> {
        let size = self.volume.size().0;
        self.metas.block_on(async {
            for offset in (0..size).step_by(TOUCH_EVERY as usize) {
                let read = self.volume.read(offset, BLOCK_BYTES as u32);
                let read = tokio::time::timeout(TOUCH_BOUND, read).await;
                let read = read.map_err(|_| anyhow!("a read at {offset} took more than {TOUCH_BOUND:?}"))?;
                read.map_err(|error| anyhow!("a read at {offset}: {error}"))?;
            }
            Ok(())
        })
    }

    /// Runs one case. `seed` chooses the offsets, and an I/O error ends the case.
    pub fn run(&self, load: &Load, seed: u64) -> anyhow::Result<Figures> {
        self.run_from(0, load, seed)
    }

    /// Runs a load whose span begins at byte `start` of the volume.
    pub fn run_from(&self, start: u64, load: &Load, seed: u64) -> anyhow::Result<Figures> {
        let mut target = Driving {
            library: self,
            start,
            operations: JoinSet::new(),
            content: Content::new(),
        };
        work::run(&mut target, load, seed).map(figures)
    }
}

impl Drop for Library {
    /// The last volume of a client waits for the client's end. Without its runtime the client could release nothing,
    /// and its thread would keep its memory for some seconds.
    fn drop(&mut self) {
        if Arc::strong_count(&self.metas) == 1 {
            let _ = self.metas.block_on(self.client.clone().shut_down());
        }
    }
}

fn no_runtime(error: std::io::Error) -> anyhow::Error {
    anyhow!("no runtime for the library: {error}")
}

/// The figures of a load in this process, as fio would report them.
pub fn figures(found: work::Figures) -> Figures {
    Figures {
        iops: found.iops,
        bytes_per_s: found.bytes_per_s,
        mean_us: found.mean_us,
        p50_us: found.p50_us,
        p99_us: found.p99_us,
        p999_us: found.p999_us,
        max_us: found.max_us,
        ios: found.ops,
    }
}

/// The credential that a configuration file names.
pub fn credential(config: &Path) -> anyhow::Result<Credential> {
    let config = Config::load(config)?;
    let path = config
        .cluster
        .credential
        .context("the configuration names no credential")?;
    Credential::load(path).map_err(anyhow::Error::from)
}

/// Returns a load of this kind over `span_bytes` bytes.
pub fn load(write: bool, random: bool, bytes: u32, depth: usize, span_bytes: u64, time: Duration) -> Load {
    Load {
        write,
        random,
        blocks: bytes / BLOCK_BYTES as u32,
        depth,
        span: span_bytes / BLOCK_BYTES as u64,
        stop: Stop::After(time),
    }
}

/// The operations in flight for one workload on a library volume.
struct Driving<'a> {
    library: &'a Library,
    /// The byte at which the load's span begins.
    start: u64,
    operations: JoinSet<(usize, anyhow::Result<()>)>,
    content: Content,
}

impl Target for Driving<'_> {
    fn submit(&mut self, id: usize, work: Work) {
        let volume = self.library.volume.clone();
        let offset = self.start + work.block * BLOCK_BYTES as u64;
        let length = work.blocks * BLOCK_BYTES as u32;
        let data = work.write.then(|| self.content.next(work.blocks));
        let operation = async move {
            let result = match data {
                Some(data) => volume.write(offset, data).await,
                None => volume.read(offset, length).await.map(drop),
            };
            let failed = |error| anyhow!("{length} bytes at {offset}: {error}");
            (id, result.map_err(failed))
        };
        self.operations.spawn_on(operation, self.library.load.handle());
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        let operations = &mut self.operations;
        self.library.load.block_on(async {
            let mut next = operations.join_next().await;
            while let Some(ended) = next {
                let (id, result) = ended.map_err(|error| anyhow!("an operation: {error}"))?;
                result?;
                done.push(id);
                next = operations.try_join_next();
            }
            Ok(())
        })
    }

    fn device_bytes(&self) -> u64 {
        0
    }
}
