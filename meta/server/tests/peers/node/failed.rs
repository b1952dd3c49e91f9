//! Devices that fail while they are served.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;

use super::*;

for_each_engine!(
    async:
    device_with_failing_writes_stays_readable_and_reopens_on_recovery,
    device_is_reopened_on_its_port_after_thread_panic,
    node_survives_rejection_of_its_only_device_and_retries,
);

fn disk(path: &Path, takes_writes: bool) -> File {
    let mut options = File::options();
    options.read(true).write(takes_writes);
    let direct = options.clone().custom_flags(OFlags::DIRECT.bits() as i32).open(path);
    // Like the node, use the page cache on a file system without direct I/O.
    direct.or_else(|_| options.open(path)).unwrap()
}

/// Waits until the node serves the device again.
async fn until_served(address: SocketAddr, whom: Whom) {
    for _ in 0..1200 {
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
    panic!("it was not opened anew within a minute");
}

async fn device_with_failing_writes_stays_readable_and_reopens_on_recovery(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(100);
    let path = config.devices[0]
        .path
        .canonicalize()
        .unwrap_or(config.devices[0].path.clone());
    let served = Served::start(config).await;
    let whom = meta.whom().await;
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

async fn device_is_reopened_on_its_port_after_thread_panic(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(50);
    config.listen = cairn_testkit::addresses::unused();
    let listen = config.listen;
    let mut node = SteppedNode::start(config).await;
    let identity = node.identity();
    for failures in 1..3 {
        node.panic_device_thread();
        node.serve_until(|count| count == failures).await;
        assert_eq!((node.address(), node.identity()), (listen, identity));
    }
    node.stop().await;
    meta.running.stop().await;
}

async fn node_survives_rejection_of_its_only_device_and_retries(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(50);
    let mut node = SteppedNode::start(config).await;
    node.refuse_device("it is served elsewhere");
    node.serve_until(|failures| failures == 1).await;
    node.stop().await;
    meta.running.stop().await;
}
