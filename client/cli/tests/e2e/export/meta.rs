//! Exports and the library against a real metadata server, with devices that are not there.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairn_api::{MetaClient, admin, internal};
use cairn_client::driver::OpenError;
use cairn_client::{Client, Credential};
use cairn_export::{ExportConfig, ExportError, ExportServer, ListenAddress, ListenError};
use cairn_testkit::tools;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use super::lone_meta;

const BOUND: Duration = Duration::from_secs(20);
const SIZE: u64 = 1 << 30;

/// A metadata server with three devices whose addresses nobody listens on, and the volume `demo`.
struct Meta {
    credential: Credential,
    client: MetaClient,
    stop: Option<oneshot::Sender<()>>,
    dir: tempfile::TempDir,
}

impl Meta {
    async fn start() -> Meta {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(cairn_testkit::addresses::unused()).await.unwrap();
        let listen: SocketAddr = listener.local_addr().unwrap();
        let config = lone_meta(dir.path(), listen);
        let credential = config.credential.clone();
        let (stop, stopped) = oneshot::channel::<()>();
        tokio::spawn(cairn_meta_server::run_on(listener, config, async {
            let _ = stopped.await;
        }));
        let client = MetaClient::of(&credential);
        for number in 1..=3 {
            client.register_node(node(number)).await.unwrap();
        }
        let demo = admin::CreateVolumeRequest {
            name: "demo".to_string(),
            size_bytes: SIZE,
            ..Default::default()
        };
        client.create_volume(demo).await.unwrap();
        let stop = Some(stop);
        Meta {
            credential,
            client,
            stop,
            dir,
        }
    }

    async fn demo(&self) -> admin::Volume {
        let by = Some(admin::volume_selector::By::Name("demo".to_string()));
        let volume = Some(admin::VolumeSelector { by });
        self.client.get_volume(volume.into()).await.unwrap()
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("nbd.sock")
    }

    async fn export(&self) -> ExportServer {
        ExportServer::start(self.client.clone(), self.export_config())
            .await
            .unwrap()
    }

    fn export_config(&self) -> ExportConfig {
        ExportConfig {
            listen: vec![ListenAddress::Unix(self.socket())],
            description: "a test".to_string(),
            ..Default::default()
        }
    }
}

fn node(number: u8) -> internal::RegisterNodeRequest {
    let id = internal::DeviceId {
        uuid: vec![number; 16],
        incarnation: 1,
    };
    internal::RegisterNodeRequest {
        instance_id: 0,
        name: format!("host-{number}"),
        run_id: vec![number; 16],
        location: Some(cairn_api::admin::Location {
            host: format!("host-{number}"),
            ..Default::default()
        }),
        devices: vec![internal::RegisterDevice {
            id: Some(id),
            addresses: vec![format!("127.0.0.1:{number}")],
            capacity_bytes: 1 << 40,
            ..Default::default()
        }],
        version: "test".to_string(),
        feature_level: cairn_proto::level::FEATURE_LEVEL.0,
    }
}

async fn wait<F: Future<Output = bool>>(what: &str, mut done: impl FnMut() -> F) {
    let end = Instant::now() + BOUND;
    while !done().await {
        assert!(Instant::now() < end, "never happened: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Chooses an export the old way; its size, if the connection is not closed.
fn size_of(socket: &Path, export: &str) -> Option<(UnixStream, u64)> {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(BOUND)).unwrap();
    let mut greeting = [0; 18];
    stream.read_exact(&mut greeting).unwrap();
    let length = (export.len() as u32).to_be_bytes();
    let option = [b"\0\0\0\x03IHAVEOPT\0\0\0\x01", &length[..], export.as_bytes()].concat();
    stream.write_all(&option).unwrap();
    let mut answer = [0; 10];
    stream.read_exact(&mut answer).ok()?;
    let size = u64::from_be_bytes(*answer.first_chunk().unwrap());
    Some((stream, size))
}

async fn blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(call).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn export_sees_volume_resize_and_open_volume_survives_metadata_outage() {
    let mut meta = Meta::start().await;
    let server = meta.export().await;
    let socket = meta.socket();
    let path = socket.clone();
    let (open, size) = blocking(move || size_of(&path, "demo")).await.unwrap();
    assert_eq!(size, SIZE);
    let path = socket.clone();
    assert!(blocking(move || size_of(&path, "none")).await.is_none());
    assert_eq!(meta.demo().await.generation, 0, "no I/O, no attachment");

    // A volume that grows is larger for those who come later.
    let by = Some(admin::volume_selector::By::Name("demo".to_string()));
    let grow = admin::ResizeVolumeRequest {
        force: false,
        volume: Some(admin::VolumeSelector { by }),
        size_bytes: 2 * SIZE,
    };
    meta.client.resize_volume(grow).await.unwrap();
    let path = socket.clone();
    assert_eq!(blocking(move || size_of(&path, "demo")).await.unwrap().1, 2 * SIZE);
    if tools::available(&[("nbdinfo", "libnbd-bin")]) {
        let uri = format!("nbd+unix:///?socket={}", socket.display());
        let list = blocking(move || {
            std::process::Command::new("nbdinfo")
                .args(["--list", "--json", &uri])
                .output()
        })
        .await;
        let list = String::from_utf8(list.unwrap().stdout).unwrap();
        assert!(list.contains("\"export-name\": \"demo\""), "{list}");
    }

    meta.stop.take().unwrap().send(()).unwrap();
    let path = socket.clone();
    assert_eq!(blocking(move || size_of(&path, "demo")).await.unwrap().1, 2 * SIZE);
    drop(open);
    server.shut_down().await.unwrap();
    assert!(!socket.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn first_io_attaches_the_volume_also_after_previous_guest_was_evicted() {
    let meta = Meta::start().await;
    let client = Client::start(&meta.credential, "the first").await.unwrap();
    let volume = client.open("demo").await.unwrap();
    assert_eq!(
        client.open("none").await.unwrap_err(),
        OpenError::NotFound("none".to_string())
    );
    assert_eq!((volume.size().0, meta.demo().await.generation), (SIZE, 0));
    let reading = tokio::spawn(async move { volume.read(0, 4096).await });
    wait("the attachment", || async { meta.demo().await.generation == 1 }).await;
    let holder = meta.demo().await.attachment.unwrap();
    assert_eq!((holder.address.as_str(), holder.generation), ("the first", 1));

    let evict = admin::EvictVolumeRequest {
        volume: admin::VolumeSelector::name("demo"),
        guest_turn: meta.demo().await.guest_turn,
    };
    meta.client.evict_volume(evict).await.unwrap();
    let second = Client::start(&meta.credential, "the second").await.unwrap();
    let volume = second.open("demo").await.unwrap();
    let writing = tokio::spawn(async move { volume.write_zeroes(0, 4096, true).await });
    wait("the second attachment", || async { meta.demo().await.generation == 2 }).await;
    assert_eq!(meta.demo().await.attachment.unwrap().address, "the second");
    // No device is there: both wait.
    assert!(!reading.is_finished() && !writing.is_finished());
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_in_use_is_refused_with_message() {
    let meta = Meta::start().await;
    let server = meta.export().await;
    let second = ExportServer::start(meta.client.clone(), meta.export_config())
        .await
        .unwrap_err();
    assert!(matches!(second, ExportError::Listen(ListenError::InUse(_))), "{second}");
    assert!(
        second
            .to_string()
            .contains("another process is listening on this socket"),
        "{second}"
    );
    let path = meta.socket();
    assert!(
        blocking(move || size_of(&path, "demo")).await.is_some(),
        "the first goes on"
    );
    server.shut_down().await.unwrap();
}
