//! A real node without a metadata server. The tests that need one are in `meta/server/tests/peers/node/`.

use std::path::Path;
use std::sync::{Arc, Mutex};

use cairn_proto::message::{Empty, Message};

use super::*;
use crate::config::DeviceConfig;
use crate::driver::IoEngineSetting;
use crate::for_each_engine;
use crate::testing::node::{CLUSTER, SteppedNode, Whom, config, config_with, range, refusal, shared, write};

/// Opens devices, the first one only when the sender is dropped.
fn first_hangs(
    answered: std::sync::mpsc::Receiver<()>,
) -> impl Fn(&NodeConfig, usize, Duration) -> Result<Device, NodeError> + Clone + Send + 'static {
    let answered = Arc::new(Mutex::new(answered));
    move |config, index, timeout| {
        if index == 0 {
            let _ = answered.lock().unwrap().recv();
        }
        Device::prepare(config, index, timeout)
    }
}

#[tokio::test]
async fn node_reports_exit_reason_with_one_unusable_and_one_unresponsive_device() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "127.0.0.1:1");
    let missing = DeviceConfig {
        path: dir.path().join("missing"),
        create_size: None,
        ..config.devices[0].clone()
    };
    config.devices.push(missing);
    let (answers, answered) = std::sync::mpsc::channel();
    let prepare = first_hangs(answered);
    let started = opener::prepare_each(&config, Duration::from_millis(50), prepare);
    let started = tokio::time::timeout(Duration::from_secs(20), started).await;
    let error = started
        .expect("it does not wait for ever")
        .err()
        .expect("none can be used");
    assert!(error.to_string().contains("missing"), "{error}");
    drop(answers);
}

#[tokio::test]
async fn unresponsive_disk_blocks_no_other_disk_and_is_served_when_it_responds() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "127.0.0.1:1");
    config.devices.push(DeviceConfig {
        path: dir.path().join("second"),
        ..config.devices[0].clone()
    });
    let (answers, answered) = std::sync::mpsc::channel();
    let prepare = first_hangs(answered);
    let in_time = Duration::from_secs(20);
    let started = opener::prepare_each(&config, Duration::from_millis(50), prepare);
    let started = tokio::time::timeout(in_time, started).await;
    let PreparedDevices {
        devices,
        late_devices: mut late,
        ..
    } = started.expect("it does not wait for ever").unwrap();
    let paths: Vec<&Path> = devices.iter().map(|device| device.path.as_path()).collect();
    assert_eq!(paths, [config.devices[1].path.as_path()]);
    drop(answers);
    let device = tokio::time::timeout(in_time, late.recv()).await.unwrap();
    assert_eq!(device.expect("it can be used now").path, config.devices[0].path);
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_device_that_appears_late_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "127.0.0.1:1");
    // A first run formats the device.
    SteppedNode::start(config.clone()).await.stop().await;

    let path = config.devices[0].path.clone();
    let copy = dir.path().join("copy");
    config.devices.push(DeviceConfig::new(&copy));
    let PreparedDevices { mut devices, .. } = opener::prepare_all(&config).await.unwrap();
    std::fs::copy(&path, &copy).unwrap();
    let late = Device::prepare(&config, 1, Duration::ZERO).unwrap();
    let port = device::bind_port(&config).unwrap();
    devices[0].start(&config, &port);
    let error = aliases::admit(&late, &devices).unwrap_err();
    assert!(error.to_string().contains("one is a copy of the other"), "{error}");
}

for_each_engine!(async: hung_or_dead_device_thread_blocks_no_other_device_and_gets_bounded_requests);

async fn hung_or_dead_device_thread_blocks_no_other_device_and_gets_bounded_requests(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config_with(engine, dir.path(), "127.0.0.1:1");
    config.limits.driver.receive_bytes = 1 << 20;
    config.devices.push(DeviceConfig {
        path: dir.path().join("second"),
        ..config.devices[0].clone()
    });
    let mut node = Node::start(config).await.unwrap();
    let mut whom = Vec::new();
    let mut threads = Vec::new();
    for mut device in std::mem::take(&mut node.devices) {
        device.start(&node.config, &node.port);
        let Phase::Opening(thread, opened) = device.phase else {
            panic!("it has no thread")
        };
        whom.push(Whom {
            cluster: CLUSTER,
            device: opened.await.unwrap().identity.device,
        });
        threads.push(thread);
    }
    node.port.serve(2);
    let [mut client, mut flooder] = [(); 2].map(|()| shared(node.address(), &whom));

    let hold = threads[0].hang();
    (1..=3).for_each(|seq| flooder.on(0).send(write(1, seq, range(256, 256), 6)));
    assert!(flooder.is_closed());
    (4..=5).for_each(|seq| client.on(0).send(write(1, seq, range(0, 256), 7)));
    assert!((1..=8).all(|seq| matches!(client.on(1).write(1, seq, range(0, 256), 8), Message::Durable(_))));
    drop(hold);
    assert!((4..=5).all(|_| matches!(client.on(0).receive().message, Message::Durable(_))));

    threads[0].panic();
    assert_eq!(client.receive().message, Message::Close(Empty));
    assert_eq!(client.on(1).read(1, range(0, 1)), [8]);
}

#[tokio::test]
async fn invalid_configurations_are_rejected_with_message() {
    let dir = tempfile::tempdir().unwrap();
    let good = config(dir.path(), "127.0.0.1:1");
    let cases = [
        (
            NodeConfig {
                name: "a b".to_string(),
                ..good.clone()
            },
            "not a valid node name",
        ),
        (
            NodeConfig {
                devices: Vec::new(),
                ..good.clone()
            },
            "1 to 64 devices",
        ),
        (
            NodeConfig {
                meta: MetaClient::new(Vec::new(), config(dir.path(), "a:1").meta.identity().clone()),
                ..good.clone()
            },
            "no metadata server",
        ),
        (
            NodeConfig {
                listen: "0.0.0.0:0".parse().unwrap(),
                ..good.clone()
            },
            "wildcard address",
        ),
        (
            NodeConfig {
                advertise: "host".to_string(),
                ..good.clone()
            },
            "host:port",
        ),
    ];
    for (config, expected) in cases {
        let error = refusal(config).await;
        assert!(error.to_string().contains(expected), "{error}");
    }
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = taken.local_addr().unwrap();
    let error = refusal(NodeConfig { listen, ..good }).await;
    assert!(matches!(error, NodeError::Listen { .. }), "{error}");
}
