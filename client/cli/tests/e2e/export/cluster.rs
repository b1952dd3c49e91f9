//! A whole cluster in one process: a metadata server, three nodes, an export, and the clients that people use.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_api::{MetaClient, admin};
use cairn_client::{Client, Credential};
use cairn_export::{ExportConfig, ExportServer, ListenAddress};
use cairn_proto::units::ByteSize;
use cairn_storage_node::config::{DeviceConfig, FailureDomain, NodeConfig, NodeLimits};
use cairn_storage_node::host::BackgroundConfig;
use cairn_testkit::tools;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::lone_meta;

const BOUND: Duration = Duration::from_secs(60);
const SIZE: u64 = 64 << 20;

/// Something that runs until it is told to stop.
struct Part {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Part {
    fn spawn<F: Future<Output = ()> + Send + 'static>(run: impl FnOnce(oneshot::Receiver<()>) -> F) -> Part {
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(run(stopped));
        Part { stop, task }
    }

    async fn stop(self) {
        let _ = self.stop.send(());
        self.task.await.unwrap();
    }
}

struct Cluster {
    dir: tempfile::TempDir,
    credential: Credential,
    meta: Option<Part>,
    nodes: Vec<Option<Part>>,
    ports: Vec<SocketAddr>,
}

impl Cluster {
    async fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(cairn_testkit::addresses::unused()).await.unwrap();
        let listen = listener.local_addr().unwrap();
        let config = lone_meta(dir.path(), listen);
        let credential = config.credential.clone();
        let meta = Some(Part::spawn(|stopped| async move {
            let stopped = async { drop(stopped.await) };
            cairn_meta_server::run_on(listener, config, stopped).await.unwrap();
        }));
        let nodes = Vec::new();
        let ports = Vec::new();
        let mut cluster = Cluster {
            dir,
            credential,
            meta,
            nodes,
            ports,
        };
        for number in 0..3 {
            cluster.ports.push(cairn_testkit::addresses::unused());
            cluster.nodes.push(None);
            cluster.start_node(number).await;
        }
        let client = MetaClient::of(&cluster.credential);
        let end = Instant::now() + BOUND;
        while client.status().await.is_ok_and(|status| status.devices < 3) {
            assert!(Instant::now() < end, "the devices never registered");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let demo = admin::CreateVolumeRequest {
            name: "demo".to_string(),
            size_bytes: SIZE,
            ..Default::default()
        };
        client.create_volume(demo).await.unwrap();
        cluster
    }

    /// Starts a node, again at the port that it had.
    async fn start_node(&mut self, number: usize) {
        let name = format!("node-{number}");
        let config = NodeConfig {
            smart_dir: "/nonexistent".into(),
            salvage_dir: "/nonexistent".into(),
            memory: cairn_proto::units::ByteSize(64 << 20),
            devices: vec![DeviceConfig {
                create_size: Some(ByteSize(512 << 20)),
                ..DeviceConfig::new(self.dir.path().join(&name))
            }],
            listen: self.ports[number],
            advertise: String::new(),
            meta: MetaClient::of(&self.credential),
            domain: FailureDomain {
                host: name.clone(),
                ..FailureDomain::default()
            },
            metrics_listen: None,
            background: BackgroundConfig::default(),
            limits: NodeLimits::default(),
            name,
        };
        let node = cairn_storage_node::process::Node::start(config).await.unwrap();
        self.ports[number] = node.address();
        self.nodes[number] = Some(Part::spawn(|stopped| async move {
            node.run(async { drop(stopped.await) }).await.unwrap();
        }));
    }

    async fn stop_node(&mut self, number: usize) {
        self.nodes[number].take().unwrap().stop().await;
    }

    async fn export(&self) -> ExportServer {
        let config = ExportConfig {
            listen: vec![ListenAddress::Unix(self.path("nbd.sock"))],
            description: "a test".to_string(),
            ..Default::default()
        };
        ExportServer::start(MetaClient::of(&self.credential), config)
            .await
            .unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn uri(&self) -> String {
        format!("nbd+unix:///demo?socket={}", self.path("nbd.sock").display())
    }
}

/// Runs a program to its end, which must be a good one.
async fn run(program: &str, args: &[&str]) -> String {
    let program: String = program.into();
    let args: Vec<String> = args.iter().map(|arg| arg.to_string()).collect();
    tokio::task::spawn_blocking(move || {
        let output = Command::new("timeout")
            .arg("120")
            .arg(&program)
            .args(&args)
            .output()
            .unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert!(output.status.success(), "{program} {args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    })
    .await
    .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_readable_by_the_next_client_and_io_continues_without_metadata_server() {
    let mut cluster = Cluster::start().await;
    let client = Client::start(&cluster.credential, "the first").await.unwrap();
    let volume = client.open("demo").await.unwrap();
    let data: Bytes = (0..1 << 20).map(|i| (i % 251) as u8).collect::<Vec<u8>>().into();
    volume.write(0, data.clone()).await.unwrap();
    volume.write(512, Bytes::from(vec![9; 512])).await.unwrap();
    volume.discard(8192, 4096).await.unwrap();
    volume.flush().await.unwrap();
    let mut expected = data.to_vec();
    expected[512..1024].fill(9);
    expected[8192..12288].fill(0);
    assert!(volume.read(0, 1 << 20).await.unwrap() == expected);
    volume.close().await;
    let ended = client.shut_down().await.unwrap();
    assert_eq!((ended.unfinished, ended.unreleased), (0, 0));

    let client = Client::start(&cluster.credential, "the second").await.unwrap();
    let volume = client.open("demo").await.unwrap();
    assert!(volume.read(0, 1 << 20).await.unwrap() == expected);
    cluster.meta.take().unwrap().stop().await;
    volume.write(4096, Bytes::from(vec![1; 4096])).await.unwrap();
    assert_eq!(volume.read(4096, 4096).await.unwrap(), vec![1; 4096]);
    let extents = volume.block_status(0, SIZE).await.unwrap();
    assert!(
        extents[0].data && extents.iter().any(|extent| !extent.data),
        "{extents:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn images_round_trip_over_nbd() {
    if !tools::available(&[
        ("nbdcopy", "libnbd-bin"),
        ("nbdinfo", "libnbd-bin"),
        ("qemu-img", "qemu-utils"),
    ]) {
        return;
    }
    let cluster = Cluster::start().await;
    let server = cluster.export().await;
    let uri = cluster.uri();
    let path = |name: &str| cluster.path(name).display().to_string();
    let mut image = vec![0; SIZE as usize];
    for block in (0..image.len() / 4096).filter(|block| block % 61 == 0 || (3000..5000).contains(block)) {
        image[block * 4096..][..4096].fill((block % 255) as u8 + 1);
    }
    std::fs::write(cluster.path("in"), &image).unwrap();
    run(
        "nbdcopy",
        &["--connections=4", "--destination-is-zero", &path("in"), &uri],
    )
    .await;
    run("nbdcopy", &["--connections=4", &uri, &path("out")]).await;
    assert!(
        std::fs::read(cluster.path("out")).unwrap() == image,
        "nbdcopy gave back another image"
    );
    let map = run("nbdinfo", &["--map", "--totals", &uri]).await;
    assert!(map.contains("hole,zero"), "{map}");
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", &path("in"), &uri]).await;
    run(
        "qemu-img",
        &["convert", "-n", "-f", "raw", "-O", "raw", &path("out"), &uri],
    )
    .await;
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", &path("in"), &uri]).await;
    let ended = server.shut_down().await.unwrap();
    assert_eq!((ended.unfinished, ended.unreleased), (0, 0));
}

/// Writes and verifies while `trouble` goes on.
async fn verify(uri: &str, dir: &Path, seconds: u32) {
    let uri = format!("--uri={uri}");
    let aux = format!("--aux-path={}", dir.display());
    let runtime = format!("--runtime={seconds}");
    let args = [
        "--name=verify",
        "--ioengine=nbd",
        "--rw=randwrite",
        "--bsrange=4k-64k",
        "--iodepth=16",
        "--size=32M",
        "--io_size=1G",
        "--time_based",
        &runtime,
        "--verify=crc32c",
        "--verify_backlog=64",
        "--randseed=11",
        &uri,
        &aux,
    ];
    run("fio", &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_can_leave_and_rejoin_under_load() {
    if !tools::available(&[("fio", "fio")]) {
        return;
    }
    let mut cluster = Cluster::start().await;
    let server = cluster.export().await;
    let uri = cluster.uri();
    let dir = cluster.dir.path().to_path_buf();
    let (done, is_done) = tokio::sync::watch::channel(false);
    let load = tokio::spawn(async move {
        while !*is_done.borrow() {
            verify(&uri, &dir, 4).await;
        }
    });
    let meta = MetaClient::of(&cluster.credential);
    let until_problems = async |wanted: bool| {
        let end = Instant::now() + BOUND;
        while meta.status().await.unwrap().problems.is_empty() == wanted {
            assert!(Instant::now() < end, "problems: {wanted} was awaited");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    for number in [0, 1] {
        cluster.stop_node(number).await;
        until_problems(true).await;
        cluster.start_node(number).await;
        until_problems(false).await;
    }
    done.send(true).unwrap();
    load.await.unwrap();
    server.shut_down().await.unwrap();
}
