//! A test cluster for the snapshot benchmarks, with helpers to create, fill, snapshot and clone volumes.

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use cairn_api::{MetaClient, admin};
use cairn_client::Credential;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::scrape;
use tokio::runtime::{Builder, Runtime};

use super::{MIB, SnapshotsOptions};
use crate::library::{self, Library};
use crate::store::bench_dir;
use crate::store::work::{Load, Stop};

/// How long a snapshot may take.
const BOUND: Duration = Duration::from_secs(120);

pub(super) struct Rig<'a> {
    pub(super) options: &'a SnapshotsOptions,
    pub(super) credential: Credential,
    meta: MetaClient,
    runtime: Runtime,
    pub(super) cluster: Dev,
}

impl Rig<'_> {
    pub(super) fn start<'a>(options: &'a SnapshotsOptions, cairn: &Path) -> anyhow::Result<Rig<'a>> {
        let dir = DevDir::new(&bench_dir(options.dir.as_deref())?)?;
        let device = (options.size.0 * 2 * u64::from(options.rounds + 4)).max(1 << 30);
        let cluster = DevOptions::new(cairn).device_size(&device.to_string());
        let cluster = Dev::start(cluster, dir)?;
        let credential = library::credential(&cluster.path().join("cairn.toml"))?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let meta = MetaClient::of(&credential);
        Ok(Rig {
            options,
            credential,
            meta,
            runtime,
            cluster,
        })
    }

    pub(super) fn wait<T, E: Display>(&self, call: impl Future<Output = Result<T, E>>) -> anyhow::Result<T> {
        self.runtime.block_on(call).map_err(|error| anyhow!("{error}"))
    }

    /// Opens a volume or a snapshot in a new client, whose cache is empty.
    pub(super) fn open(&self, name: &str) -> anyhow::Result<Library> {
        let library = Library::open_as(&self.credential, name)?;
        library.attach().map(|()| library)
    }

    pub(super) fn create(&self, name: &str, size_bytes: u64) -> anyhow::Result<Library> {
        self.wait(self.meta.create_volume(admin::CreateVolumeRequest {
            name: name.to_string(),
            size_bytes,
            ..Default::default()
        }))?;
        self.open(name)
    }

    /// Creates a volume, and writes all of it.
    pub(super) fn filled(&self, name: &str, bytes: u64) -> anyhow::Result<Library> {
        let volume = self.create(name, bytes)?;
        fill(&volume, bytes).map(|()| volume)
    }

    /// Takes snapshots at one instant, and returns the milliseconds that it took.
    pub(super) fn snapshot(&self, volumes: &[&str], name: impl Display) -> anyhow::Result<f64> {
        let request = admin::CreateSnapshotsRequest {
            snapshots: volumes.iter().map(|volume| select(volume, &name)).collect(),
            ..Default::default()
        };
        self.timed(self.meta.take_snapshots(request, BOUND))
    }

    pub(super) fn delete(&self, volume: &str, name: &str) -> anyhow::Result<()> {
        let request = admin::DeleteSnapshotsRequest {
            snapshots: vec![select(volume, name)],
            ..Default::default()
        };
        self.wait(self.meta.delete_snapshots(request)).map(drop)
    }

    /// Makes a clone, and returns the milliseconds that it took.
    pub(super) fn clone_of(&self, volume: &str, snapshot: &str, name: &str) -> anyhow::Result<f64> {
        self.timed(self.meta.clone_volume(admin::CloneVolumeRequest {
            present_state: false,
            source: Some(select(volume, snapshot)),
            volume: Some(admin::CreateVolumeRequest {
                name: name.to_string(),
                ..Default::default()
            }),
        }))
    }

    /// Bytes that nodes read for clients while `work` runs. Repairs do not count: a slow copy may still catch up with
    /// the writes from before.
    pub(super) fn bytes_read(&self, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
        let bytes = self.counted("cairn_node_read_bytes_total", "class=\"guest\"", work)?;
        // Zero would meet every aim.
        match bytes > 0.0 {
            true => Ok(bytes),
            false => Err(anyhow!(
                "the nodes count no reads: check the name and the labels of their metric"
            )),
        }
    }

    /// Returns the increase of a counter over all nodes while `work` runs. Only series with this label count.
    pub(super) fn counted(
        &self,
        counter: &str,
        label: &str,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<f64> {
        let of = |node: String| {
            self.cluster
                .metrics(&node)
                .map(|text| scrape::sum(&text, counter, label))
        };
        let total = || {
            let nodes = self.cluster.pids().into_keys().filter(|part| part.starts_with("node"));
            nodes
                .map(of)
                .sum::<Result<f64, _>>()
                .map_err(|error| anyhow!("a node shows no metrics: {error}"))
        };
        let before = total()?;
        work()?;
        Ok(total()? - before)
    }

    /// Operations of 4 KiB all over a volume, 32 at a time.
    pub(super) fn random(&self, write: bool) -> Load {
        library::load(
            write,
            true,
            4096,
            32,
            self.options.size.0,
            Duration::from_secs(self.options.runtime),
        )
    }

    fn timed<T, E: Display>(&self, call: impl Future<Output = Result<T, E>>) -> anyhow::Result<f64> {
        let began = Instant::now();
        self.wait(call).map(|_| began.elapsed().as_secs_f64() * 1e3)
    }
}

/// One pass over the first bytes of a volume, in order.
pub(super) fn in_order(write: bool, bytes: u64) -> Load {
    Load {
        stop: Stop::Once,
        ..library::load(write, false, MIB as u32, 8, bytes, Duration::ZERO)
    }
}

pub(super) fn fill(volume: &Library, bytes: u64) -> anyhow::Result<()> {
    volume.run(&in_order(true, bytes), 0).map(drop)
}

fn select(volume: &str, name: impl Display) -> admin::SnapshotSelector {
    let by = Some(admin::volume_selector::By::Name(volume.to_string()));
    admin::SnapshotSelector {
        volume: Some(admin::VolumeSelector { by }),
        name: name.to_string(),
        layer: None,
    }
}
