//! The suite that every frontend must pass. A new one needs a [`Server`], a [`Guest`] and a test that calls [`suite`].
//!
//! The servers run in this process, against a real cluster. All but the library have two threads, so that
//! connections move.

mod library;
mod nbd;
mod nvme;
mod toy;
mod vhost;

use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Waker};

use cairn_client::driver::{ShutdownSummary, ThreadDied};
use cairn_client::{Credential, MetaClient};
use cairn_export::{ExportConfig, ExportServer, ListenAddress};
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::ANSWER_BOUND;
use cairn_testkit::process::{self, run};
use cairn_testkit::wait::{wait_for, wait_until};
use tokio::runtime::Runtime;

use crate::support::cluster::is_held;
use crate::support::{cairn, start_with};

/// One volume for each case.
const VOLUMES: [&str; 6] = ["open", "deny", "fence", "grow", "restart", "drain"];
const SIZE: u64 = 8 << 20;
const BLOCK: usize = 4096;
/// Not the start of the disk, where a read may be a probe.
const AT: u64 = 1 << 20;

/// A frontend's side of the host.
trait Server: Sized {
    /// Whether a connected guest learns that its disk has grown.
    const TELLS_GROWTH: bool;
    /// Whether a guest that may not have the disk is refused when it connects, instead of at its first request.
    const FENCES_AT_CONNECT: bool = false;
    /// Part of the error of a guest that can't connect to a read-only server.
    const READ_ONLY_REFUSAL: &str = "read-only";

    fn start(cluster: &Cluster, rights: Rights) -> Self;

    /// Connects the guest with this ID.
    fn connect(&mut self, cluster: &Cluster, volume: &str, id: &str) -> Result<Box<dyn Guest>, String>;

    /// Takes the volume from its guest.
    fn evict(cluster: &Cluster, volume: &str) {
        cluster.cairn(&["volume", "evict", volume, "--yes"]);
    }

    /// Begins an orderly end.
    fn stop(&mut self, cluster: &Cluster) -> Ending;
}

/// What the guests of a server may do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rights {
    All,
    Read,
    /// The volumes exist, but are not for them.
    None,
}

/// A frontend's side of the guest. Dropping it is no goodbye.
trait Guest {
    /// The size as far as the guest knows.
    fn size(&mut self) -> u64;

    /// Sends a write of this byte, or else a read, and does not wait. It may cover the whole block.
    fn send(&mut self, offset: u64, byte: Option<u8>);

    /// The next answer: the byte of a read, and zero for a write.
    fn receive(&mut self) -> Result<u8, String>;

    fn read(&mut self, offset: u64) -> Result<u8, String> {
        self.send(offset, None);
        self.receive()
    }

    fn write(&mut self, offset: u64, byte: u8) -> Result<(), String> {
        self.send(offset, Some(byte));
        self.receive().map(drop)
    }
}

type Ending = tokio::task::JoinHandle<Result<ShutdownSummary, ThreadDied>>;

struct Cluster {
    runtime: Runtime,
    dev: Dev,
}

impl Cluster {
    fn cairn(&self, args: &[&str]) {
        run(&mut self.dev.cairn(args)).expect_success();
    }

    fn credential(&self) -> Credential {
        Credential::load(self.dev.path().join("export.cairn")).unwrap()
    }

    /// For the sockets of the server.
    fn dir(&self) -> PathBuf {
        let dir = self.dev.path().join("x");
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    fn start_export(&self, rights: Rights) -> ExportServer {
        self.start_export_with(rights, ExportConfig::default())
    }

    fn start_export_with(&self, rights: Rights, base: ExportConfig) -> ExportServer {
        let config = ExportConfig {
            listen: vec![ListenAddress::Unix(self.dir().join("nbd.sock"))],
            dir: Some(self.dir()),
            only: (rights == Rights::None).then(|| ["another".to_string()].into()),
            read_only: rights == Rights::Read,
            threads: Some(2),
            ..base
        };
        // The control socket of the last export goes a moment after its end.
        assert!(wait_until(ANSWER_BOUND, || !self
            .dir()
            .join(cairn_export::CONTROL_SOCKET)
            .exists()));
        let start = async { ExportServer::start(MetaClient::of(&self.credential()), config).await };
        self.runtime.block_on(start).unwrap()
    }

    /// Runs a future up to its first wait, and gives the rest. So what it sends first is sent when this returns.
    fn begin<T: Send + 'static>(
        future: impl Future<Output = T> + Send + 'static,
    ) -> Pin<Box<dyn Future<Output = T> + Send>> {
        let mut future = Box::pin(future);
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            std::task::Poll::Ready(output) => Box::pin(std::future::ready(output)),
            std::task::Poll::Pending => future,
        }
    }

    fn stop(&self, shut_down: impl Future<Output = Result<ShutdownSummary, ThreadDied>> + Send + 'static) -> Ending {
        self.runtime.spawn(Cluster::begin(shut_down))
    }

    /// Nothing was given up, and each attachment was released.
    #[track_caller]
    fn assert_ends_well(&self, ending: Ending) {
        assert_eq!(self.runtime.block_on(ending).unwrap(), Ok(ShutdownSummary::default()));
    }
}

fn suite<S: Server>() {
    let volumes = VOLUMES.map(|name| format!("{name}:{SIZE}"));
    let options = DevOptions::new(cairn()).volumes(&volumes.each_ref().map(String::as_str));
    let cluster = &Cluster {
        dev: start_with(options.args(&["--metas", "1"])),
        runtime: Runtime::new().unwrap(),
    };
    let cases = [open::<S>, deny::<S>, fence::<S>, grow::<S>, restart::<S>, drain::<S>];
    for (case, volume) in cases.into_iter().zip(VOLUMES) {
        eprintln!("case `{volume}`");
        let mut server = S::start(cluster, Rights::All);
        case(cluster, &mut server, volume);
        cluster.assert_ends_well(server.stop(cluster));
    }
}

fn replace<S: Server>(cluster: &Cluster, server: &mut S, rights: Rights) {
    cluster.assert_ends_well(server.stop(cluster));
    *server = S::start(cluster, rights);
}

fn open<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) {
    let mut guest = server.connect(cluster, volume, "a").unwrap();
    assert_eq!((guest.size(), guest.read(AT)), (SIZE, Ok(0)));
    guest.write(AT, 1).unwrap();
    assert!(guest.write(SIZE, 2).is_err(), "a write behind the end");
    assert_eq!(guest.read(AT), Ok(1));
    assert!(is_held(&cluster.dev, volume));
    drop(guest);
    assert!(
        wait_until(ANSWER_BOUND, || !is_held(&cluster.dev, volume)),
        "the last user releases it"
    );
}

fn deny<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) {
    assert!(server.connect(cluster, "missing", "a").is_err());
    server.connect(cluster, volume, "a").unwrap().write(AT, 1).unwrap();

    replace(cluster, server, Rights::None);
    assert!(server.connect(cluster, volume, "a").is_err());

    replace(cluster, server, Rights::Read);
    match server.connect(cluster, volume, "a") {
        Ok(mut guest) => {
            assert!(guest.write(AT, 2).is_err());
            assert_eq!(guest.read(AT), Ok(1));
        }
        // libblkio wants to write, so it leaves when the disk says that it is read-only.
        Err(why) => assert!(why.contains(S::READ_ONLY_REFUSAL), "{why}"),
    }
}

/// Guest `a` writes 1, and is evicted. Then guest `b` writes 2.
fn take_over<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) -> [Box<dyn Guest>; 2] {
    let mut first = server.connect(cluster, volume, "a").unwrap();
    first.write(AT, 1).unwrap();
    S::evict(cluster, volume);
    let mut second = server.connect(cluster, volume, "b").unwrap();
    assert_eq!(second.read(AT), Ok(1));
    second.write(AT, 2).unwrap();
    [first, second]
}

/// Connects a guest that must not be able to write.
#[track_caller]
fn connect_fenced<S: Server>(cluster: &Cluster, server: &mut S, volume: &str, id: &str) -> Option<Box<dyn Guest>> {
    let connected = server.connect(cluster, volume, id);
    assert_eq!(connected.is_err(), S::FENCES_AT_CONNECT, "{:?}", connected.err());
    let mut guest = connected.ok()?;
    assert!(guest.write(AT, 3).is_err());
    Some(guest)
}

fn fence<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) {
    let [mut first, mut second] = take_over(cluster, server, volume);
    assert!(first.write(AT, 3).is_err() && first.read(AT).is_err());
    // A new guest takes no disk from a living one.
    let _third = connect_fenced(cluster, server, volume, "c");
    assert_eq!(second.read(AT), Ok(2));
}

fn grow<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) {
    let mut guest = server.connect(cluster, volume, "a").unwrap();
    guest.write(AT, 1).unwrap();
    cluster.cairn(&["volume", "resize", volume, &(2 * SIZE).to_string()]);
    guest.write(0, 2).unwrap();
    if S::TELLS_GROWTH {
        assert!(wait_until(ANSWER_BOUND, || guest.size() == 2 * SIZE));
    } else {
        drop(guest);
        guest = server.connect(cluster, volume, "a").unwrap();
    }
    assert_eq!((guest.size(), guest.read(SIZE)), (2 * SIZE, Ok(0)));
    guest.write(SIZE, 3).unwrap();
    assert_eq!([0, AT, SIZE].map(|at| guest.read(at)), [Ok(2), Ok(1), Ok(3)]);
}

/// The guest keeps its disk, and one that has lost the disk does not get it back.
fn restart<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) {
    let connected = take_over(cluster, server, volume);
    replace(cluster, server, Rights::All);
    drop(connected);
    let _first = connect_fenced(cluster, server, volume, "a");
    let mut second = server.connect(cluster, volume, "b").unwrap();
    assert_eq!(second.read(AT), Ok(2));
    second.write(AT, 4).unwrap();
}

/// An open write is answered, and a new guest is not let in.
fn drain<S: Server>(cluster: &Cluster, server: &mut S, volume: &str) {
    let mut guest = server.connect(cluster, volume, "a").unwrap();
    guest.write(AT, 1).unwrap();
    let nodes = ["node-1", "node-2", "node-3"].map(|node| cluster.dev.pid(node));
    nodes.into_iter().for_each(process::freeze);
    guest.send(AT, Some(2));
    // A read behind the end needs no node. Its answer shows that the write before it was taken.
    assert!(guest.read(SIZE).is_err());
    let ending = server.stop(cluster);
    let refusal = wait_for(ANSWER_BOUND, || server.connect(cluster, volume, "a").err());
    assert!(refusal.is_some() && !ending.is_finished(), "{refusal:?}");
    nodes.into_iter().for_each(process::resume);
    assert_eq!(guest.receive(), Ok(0));
    cluster.assert_ends_well(ending);
    assert!(!is_held(&cluster.dev, volume));

    *server = S::start(cluster, Rights::All);
    assert_eq!(server.connect(cluster, volume, "a").unwrap().read(AT), Ok(2));
}
