//! Devices that can't be used when a node starts.

use std::sync::{Arc, Mutex};

use super::*;

/// Waits until meta has heard of exactly so many devices that are served.
async fn until_served(meta: &Meta, count: usize) {
    let served = async {
        loop {
            let request = admin::ListDevicesRequest::default();
            let devices = meta.client().list_devices(request).await.unwrap().devices;
            if devices
                .iter()
                .filter(|device| device.state() == cairn_api::admin::State::Up)
                .count()
                == count
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let outcome = tokio::time::timeout(Duration::from_secs(20), served).await;
    outcome.unwrap_or_else(|_| panic!("there are never {count} devices that are served"));
}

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
async fn where_one_device_can_not_be_used_and_the_other_does_not_answer_the_node_says_why_it_ends() {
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

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_is_away_keeps_no_other_away_and_is_served_when_it_is_back() {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config(dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(50);
    config.devices.push(DeviceConfig {
        path: dir.path().join("second"),
        ..config.devices[0].clone()
    });
    let served = Served::start(config.clone()).await;
    until_served(&meta, 2).await;
    served.running.stop().await;

    config.devices.iter_mut().for_each(|device| device.create_size = None);
    let path = config.devices[0].path.clone();
    let elsewhere = dir.path().join("elsewhere");
    std::fs::rename(&path, &elsewhere).unwrap();
    let served = Served::start(config.clone()).await;
    until_served(&meta, 1).await;
    // Another disk has got its name, or nothing on it can be read.
    std::fs::write(&path, vec![0xab; 4 << 20]).unwrap();
    served.running.stop().await;
    let served = Served::start(config).await;
    until_served(&meta, 1).await;
    std::fs::rename(&elsewhere, &path).unwrap();
    until_served(&meta, 2).await;
    served.running.stop().await;
    meta.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_could_not_be_opened_is_tried_again_while_the_others_are_served() {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config(dir.path(), &meta.address);
    config.limits.retry_interval = Duration::from_millis(20);
    config.devices.push(DeviceConfig {
        path: dir.path().join("second"),
        ..config.devices[0].clone()
    });
    let served = Served::start(config.clone()).await;
    until_served(&meta, 2).await;
    served.running.stop().await;

    // Its superblocks are good. What else stands there can't be had for now.
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&config.devices[0].path)
        .unwrap();
    let place = 2 * BLOCK_BYTES as u64;
    let mut headers = vec![0; 2 * BLOCK_BYTES];
    file.read_exact_at(&mut headers, place).unwrap();
    file.write_all_at(&vec![0xab; headers.len()], place).unwrap();
    let served = Served::start(config).await;
    until_served(&meta, 1).await;
    file.write_all_at(&headers, place).unwrap();
    until_served(&meta, 2).await;
    served.running.stop().await;
    meta.running.stop().await;
}

#[tokio::test]
async fn a_disk_that_does_not_answer_keeps_no_other_away_and_is_served_when_it_does() {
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
async fn a_copy_that_appears_late_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "127.0.0.1:1");
    // A first run formats the device.
    SteppedNode::start(config.clone()).await.stop().await;

    let path = config.devices[0].path.clone();
    let copy = dir.path().join("copy");
    config.devices.push(DeviceConfig::new(&copy));
    let PreparedDevices { mut devices, .. } = opener::prepare_all(&config).await.unwrap();
    std::fs::copy(&path, &copy).unwrap();
    devices.push(Device::prepare(&config, 1, Duration::ZERO).unwrap());
    let port = device::bind_port(&config).unwrap();
    devices[0].start(&config, &port);
    let error = device::check_unique_uuids(&devices).unwrap_err();
    assert!(error.to_string().contains("one is a copy of the other"), "{error}");
}
