//! Devices that fail while they are served.

use std::fs::File;
use std::os::fd::RawFd;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;

use super::*;
use crate::driver::replace_file;

for_each_engine!(
    async:
    a_device_that_fails_writes_is_read_from_until_it_takes_them_and_is_opened_anew,
    a_device_whose_thread_has_ended_by_a_bug_is_opened_anew_at_its_port,
    a_node_outlasts_the_refusal_of_its_only_device_and_tries_it_again,
);

/// Puts another file in the place of each descriptor that the node has of this one.
fn replace_open(path: &Path, with: &File) {
    let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let is_it = |entry: &std::fs::DirEntry| std::fs::read_link(entry.path()).is_ok_and(|file| file == path);
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str().unwrap().parse().unwrap();
    let open: Vec<RawFd> = open.filter(is_it).map(number).collect();
    assert!(!open.is_empty(), "it is open");
    open.into_iter().for_each(|fd| replace_file(fd, with));
}

fn disk(path: &Path, takes_writes: bool) -> File {
    let mut options = File::options();
    options
        .read(true)
        .write(takes_writes)
        .custom_flags(OFlags::DIRECT.bits() as i32);
    options.open(path).unwrap()
}

/// Waits until the node serves the device again.
async fn until_served(address: SocketAddr, whom: Whom) {
    for _ in 0..400 {
        let mut client = Client::connect_locally(address);
        let mut start = [0; FRAME_HEADER_BYTES];
        let greeting = Envelope::new(Correlation(0), hello(whom, features::NONE));
        let answered = client
            .stream
            .write_all(&greeting.encode().head)
            .and_then(|()| client.stream.read_exact(&mut start));
        if answered.is_ok() && FrameHeader::decode(&start).unwrap().kind == greeting.message.kind() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("it was not opened anew within twenty seconds");
}

async fn a_device_that_fails_writes_is_read_from_until_it_takes_them_and_is_opened_anew(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(100);
    let path = config.devices[0]
        .path
        .canonicalize()
        .unwrap_or(config.devices[0].path.clone());
    let served = Served::start(config).await;
    let whom = Whom::of(&meta).await;
    let mut client = Client::attached(served.address, whom, 1);
    assert!(matches!(client.write(1, 1, range(0, 1), 7), Message::Durable(_)));

    replace_open(&path, &disk(&path, false));
    let failed = client.write(1, 2, range(0, 1), 8);
    assert!(
        matches!(&failed, Message::Failed(failed) if failed.kind == FailureKind::DeviceFailed),
        "{failed:?}"
    );
    for _ in 0..20 {
        assert_eq!(client.read(1, range(0, 1)), [7]);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    replace_open(&path, &disk(&path, true));
    assert!(client.is_closed());
    until_served(served.address, whom).await;
    let mut client = Client::attached(served.address, whom, 2);
    assert_eq!(client.read(2, range(0, 1)), [7]);
    assert!(matches!(client.write(2, 1, range(0, 1), 9), Message::Durable(_)));
    served.running.stop().await;
    meta.running.stop().await;
}

/// Lets the node serve until it is so far.
async fn serve_until(node: &mut Node, is_so_far: impl Fn(&Device) -> bool) {
    let mut reporter = Reporter::new(&node.config, 1, node.meta.clone(), node.repair_tasks.clone());
    for _ in 0..60 {
        let ended = tokio::time::timeout(Duration::from_millis(300), node.serve(&mut reporter)).await;
        assert!(ended.is_err(), "{ended:?}");
        if matches!(&node.devices[..], [device] if device.is_running() && is_so_far(device)) {
            return;
        }
    }
    panic!("it never is: {:?}", node.devices);
}

async fn a_device_whose_thread_has_ended_by_a_bug_is_opened_anew_at_its_port(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(50);
    config.listen = cairn_testkit::addresses::unused();
    let listen = config.listen;
    let mut node = Node::start(config).await.unwrap();
    serve_until(&mut node, |_| true).await;
    let identity = node.devices[0].identity;
    for failures in 1..3 {
        let Phase::Running(thread) = &node.devices[0].phase else {
            panic!("it is served")
        };
        thread.panic();
        serve_until(&mut node, |device| device.failures == failures).await;
        assert_eq!((node.address(), node.devices[0].identity), (listen, identity));
    }
    node.stop().await;
    meta.running.stop().await;
}

async fn a_node_outlasts_the_refusal_of_its_only_device_and_tries_it_again(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(50);
    let mut node = Node::start(config).await.unwrap();
    serve_until(&mut node, |_| true).await;
    node.devices[0].refuse("it is served elsewhere".to_string());
    serve_until(&mut node, |device| device.failures == 1).await;
    node.stop().await;
    meta.running.stop().await;
}
