//! What somebody without any right can do to a cluster whose ports they reach.

use std::convert::Infallible;
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fs, thread};

use bytes::Bytes;
use cairn_api::client::Connector;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process;
use cairn_testkit::process::run;
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_trust::{Credential, Identity};
use http_body::Frame;
use tonic::codegen::{Service as _, http};
use tonic::transport::{Channel, Endpoint};

use crate::support::{cairn, start, start_with};

const BOUND: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

/// The body of a call: a message that is announced, sent but for its last byte, and never ends.
struct Endless {
    announced: Option<u32>,
    left: usize,
    sent: Arc<AtomicU64>,
}

impl http_body::Body for Endless {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = match self.announced.take() {
            Some(bytes) => Bytes::from([&[0], &bytes.to_be_bytes()[..]].concat()),
            None if self.left == 0 => return Poll::Pending,
            None => Bytes::from(vec![0; self.left.min(16 << 10)]),
        };
        if piece.len() > 5 {
            self.left -= piece.len();
            self.sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

/// Sends endless messages of `bytes` on one connection, many at the same time, until it is dropped.
pub(crate) async fn flood(mut channel: Channel, service: &str, count: u32, bytes: u32, sent: Arc<AtomicU64>) {
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..count {
        let body = Endless {
            announced: Some(bytes),
            left: bytes as usize - 1,
            sent: sent.clone(),
        };
        let call = http::Request::post(format!("http://cairn/cairn.{service}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(tonic::body::Body::new(body))
            .unwrap();
        if std::future::poll_fn(|cx| channel.poll_ready(cx)).await.is_err() {
            break;
        }
        calls.spawn(channel.call(call));
    }
    while calls.join_next().await.is_some() {}
}

#[test]
fn endless_messages_use_bounded_memory_on_metadata_server() {
    let dev = start(&["demo:64M"]);
    let pid = dev.pid("meta-1");
    let before = process::resident(pid).unwrap().now;
    let config = fs::read_to_string(dev.path().join("conf/meta-1.toml")).unwrap();
    let listen = config.lines().find_map(|line| line.strip_prefix("listen = "));
    let address = listen.unwrap().trim_matches('"').to_string();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    // An unauthenticated peer gets 8 KiB, so the attacker has a credential.
    let identity = Identity::new(&Credential::load(dev.path().join("node.cairn")).unwrap());
    let sent = Arc::new(AtomicU64::new(0));
    for (service, bytes) in [
        ("admin.v1.Volumes/ListVolumes", 256 << 10),
        ("admin.v1.Volumes/ListVolumes", 4 << 20),
        ("internal.v1.StorageNodes/Heartbeat", 256 << 10),
        ("internal.v1.Members/Deliver", 4 << 20),
    ] {
        let floods: Vec<_> = (0..3)
            .map(|_| {
                let _inside = runtime.enter();
                let channel = Endpoint::from_shared(format!("http://{address}"))
                    .unwrap()
                    .connect_with_connector_lazy(Connector::new(&identity, &identity.key()));
                runtime.spawn(flood(channel, service, 200, bytes, sent.clone()))
            })
            .collect();
        // Until the server takes nothing more.
        let mut last = None;
        let is_quiet = wait_until(BOUND, || {
            let now = sent.load(Ordering::Relaxed);
            thread::sleep(Duration::from_millis(500));
            last.replace(now) == Some(now)
        });
        assert!(is_quiet, "{service} takes more and more");
        let taken = process::resident(pid).unwrap().peak.saturating_sub(before);
        eprintln!(
            "{service} with {bytes} bytes: {} MiB sent, {} MiB taken",
            sent.load(Ordering::Relaxed) / MIB,
            taken / MIB
        );
        assert!(taken < 64 * MIB, "{service} took {} MiB", taken / MIB);
        run(&mut dev.cairn(&["volume", "list"])).expect_success();
        floods.iter().for_each(|flood| flood.abort());
    }
    assert!(sent.load(Ordering::Relaxed) > MIB, "nothing was sent");
}

/// Opens idle connections to every port of the nodes, again and again, until `over`.
fn occupy(dev: &Dev, over: &Arc<AtomicBool>) -> Vec<thread::JoinHandle<()>> {
    let nodes = dev.pids().into_iter().filter(|(part, _)| part.starts_with("node-"));
    let addresses = nodes.flat_map(|(_, pid)| process::listening(pid));
    addresses
        .map(|address| {
            let over = over.clone();
            thread::spawn(move || {
                let mut idle = std::collections::VecDeque::new();
                while !over.load(Ordering::Relaxed) {
                    idle.extend(TcpStream::connect(address));
                    if idle.len() > 96 {
                        idle.pop_front();
                        thread::sleep(Duration::from_millis(20));
                    }
                }
            })
        })
        .collect()
}

#[test]
fn idle_connections_do_not_lock_guests_out() {
    let mut dev = start_with(DevOptions::new(cairn()).local_tls(true));
    let over = Arc::new(AtomicBool::new(false));
    let attackers = occupy(&dev, &over);
    let line = dev.kill("export");
    dev.restart("export", &line);
    let guest = wait_for(BOUND, || Connection::open(&dev.socket(), "demo").ok());
    let mut guest = guest.expect("the export serves");
    guest.write(0, &[7; 4096]);
    assert_eq!(guest.read(0, 4096), [7; 4096]);
    over.store(true, Ordering::Relaxed);
    attackers.into_iter().for_each(|attacker| attacker.join().unwrap());
}
