//! A node without a metadata server, whose devices are real loop devices on one file.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::time::Duration;

use cairn_testkit::loop_device::LoopDevice;
use tokio::sync::watch;

use super::*;
use crate::config::{DeviceConfig, NodeConfig};
use crate::driver::{DeviceReader, DriverError};
use crate::process::format::FormatPlan;
use crate::process::{Node, check_change};
use crate::store::inspect::{InspectOptions, inspect};
use crate::testing::node::{CLUSTER, config, refusal};

const BOUND: Duration = Duration::from_secs(60);

/// A blank file with two loop devices on it.
struct Disk {
    loops: [LoopDevice; 2],
    file: PathBuf,
    dir: tempfile::TempDir,
}

impl Disk {
    fn new() -> Option<Disk> {
        LoopDevice::is_available().then(|| {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("disk");
            File::create(&file).unwrap().set_len(64 << 20).unwrap();
            let loops = [(); 2].map(|()| LoopDevice::attach(&file).unwrap());
            Disk { loops, file, dir }
        })
    }

    fn paths(&self) -> [&Path; 2] {
        [self.loops[0].path(), self.loops[1].path()]
    }

    fn config(&self, paths: &[&Path]) -> NodeConfig {
        NodeConfig {
            devices: Vec::from_iter(paths.iter().map(DeviceConfig::new)),
            ..config(self.dir.path(), "127.0.0.1:1")
        }
    }

    fn format(&self) {
        FormatPlan::open(&self.file, None).unwrap().format(CLUSTER).unwrap();
    }
}

/// Starts the node's devices, and waits until each is served or has failed.
async fn open_all(node: &mut Node) {
    for device in &mut node.devices {
        device.start(&node.config, &node.port);
    }
    let opened = async {
        while node.devices.iter().any(Device::is_opening) {
            tokio::time::sleep(Duration::from_millis(10)).await;
            for device in &mut node.devices {
                device.poll().await;
            }
        }
    };
    tokio::time::timeout(BOUND, opened).await.unwrap();
}

async fn next_late(node: &mut Node) -> Device {
    let late = tokio::time::timeout(BOUND, node.late_devices.recv());
    late.await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn blank_disk_with_two_listed_paths_is_not_written() {
    let Some(disk) = Disk::new() else { return };
    let [first, second] = disk.paths();
    let link = disk.dir.path().join("link");
    symlink(first, &link).unwrap();
    for alias in [second, &disk.file, &link] {
        let both = disk.config(&[first, alias]);
        let refused = check_change(&disk.config(&[first]), &both);
        assert!(matches!(refused, Err(NodeError::SameDisk { .. })), "{refused:?}");
        let error = refusal(both).await;
        let is_named = |path: &Path, other: &Path| path == first && other == alias;
        assert!(
            matches!(&error, NodeError::SameDisk { path, other } if is_named(path, other)),
            "{error}"
        );
    }
    assert_eq!(disk.file.metadata().unwrap().blocks(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn formatted_disk_is_served_through_the_first_of_two_listed_paths() {
    let Some(disk) = Disk::new() else { return };
    disk.format();
    let node = Node::start(disk.config(&disk.paths())).await.unwrap();
    let served = Vec::from_iter(node.devices.iter().map(|device| device.path.as_path()));
    assert_eq!(served, disk.paths()[..1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_in_use_is_refused_through_its_other_paths() {
    let Some(disk) = Disk::new() else { return };
    let [first, second] = disk.paths();
    let file = disk.file.canonicalize().unwrap();
    for (used, alias) in [(first, second), (first, &file), (&file, first)] {
        let _user = FormatPlan::open(used, None).unwrap();
        let of_command = FormatPlan::open(alias, None).unwrap_err();
        for error in [of_command, refusal(disk.config(&[alias])).await] {
            assert!(
                matches!(&error, NodeError::Device { error: DeviceError::InUseAs(other), .. } if other == used),
                "{error}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_is_formatted_once_although_sysfs_hides_its_second_path() {
    for is_interrupted in [false, true] {
        let Some(disk) = Disk::new() else { return };
        if is_interrupted {
            let file = File::options().write(true).open(&disk.file).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, &crate::store::superblock::mark(), 0).unwrap();
        }
        fs::remove_file(&disk.file).unwrap();
        let mut node = Node::start(disk.config(&disk.paths())).await.unwrap();
        assert_eq!(node.devices.len(), 2);
        open_all(&mut node).await;
        let is_refused = |device: &&Device| match &device.phase {
            Phase::Stopped(Some(NodeError::ThreadExited { error, .. })) => matches!(error, DriverError::NoLongerBlank),
            _ => false,
        };
        assert_eq!(node.devices.iter().filter(is_refused).count(), 1, "{:?}", node.devices);

        node.remove_failed();
        assert!(node.devices[0].is_running());
        let error = admit(&next_late(&mut node).await, &node.devices).unwrap_err();
        assert!(matches!(error, NodeError::DuplicateDevice { .. }), "{error}");
        let paths = disk.paths().map(Path::to_path_buf);
        assert!(check_unique_uuids(&paths).is_err());

        node.stop().await;
        let mut reader = DeviceReader::open(&node.devices[0].path).unwrap();
        let found = inspect(&mut reader, InspectOptions::default(), &mut |_| {});
        assert_eq!((found.identity, found.damage.total), (node.devices[0].identity, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_path_of_a_disk_waits_until_the_old_one_is_closed() {
    let Some(disk) = Disk::new() else { return };
    let [first, second] = disk.paths();
    // Without the file, the node can't find the lock of the old path. Under systemd it may not open that path.
    fs::remove_file(&disk.file).unwrap();
    let mut config = disk.config(&[first]);
    config.limits.retry_interval = Duration::from_millis(10);
    let mut node = Node::start(config.clone()).await.unwrap();
    let (sender, updates) = watch::channel(config);
    node.watch_config(updates);
    open_all(&mut node).await;
    let Phase::Running(thread) = &node.devices[0].phase else {
        panic!("the device is not served")
    };
    let hold = thread.hang();

    sender.send_replace(disk.config(&[second]));
    assert!(node.reload());
    let late = next_late(&mut node).await;
    node.add_late_device(late);
    assert!(node.devices.is_empty());

    drop(hold);
    while node.devices.is_empty() {
        let late = next_late(&mut node).await;
        node.add_late_device(late);
    }
    assert_eq!(node.devices[0].path, second);
}
