//! Devices that can't be used when a node starts.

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
    let outcome = tokio::time::timeout(Duration::from_secs(60), served).await;
    outcome.unwrap_or_else(|_| panic!("there are never {count} devices that are served"));
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_disk_blocks_no_other_disk_and_is_served_on_return() {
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
