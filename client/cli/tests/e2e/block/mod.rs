//! Block devices: those of the kernel's NBD client in a guest, and loop devices on this host.

use std::ops::Deref;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use cairn_export::AttachError;
use cairn_export::block::{self, AttachRequest, Disk, Driver, State};
use cairn_testkit::dev::{Dev, READY_BOUND};
use cairn_testkit::linux::{self, Linux};
use cairn_testkit::process::{Guarded, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{ends, says};
use crate::support::{cairn, start};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/block");

/// A guest with the functions of `host.sh`, the module `nbd`, and an export in `/run/cairn`.
pub(crate) struct Host(Linux);

impl Host {
    pub(crate) fn boot(dev: &Dev) -> Host {
        let mut linux = Linux::boot(dev.path());
        let programs = Path::new(cairn()).parent().unwrap().display();
        let dev = dev.path().display();
        linux.define(&format!(
            "PATH={programs}:$PATH dev={dev} here={HERE}; source $here/host.sh"
        ));
        linux.sh("modprobe nbd nbds_max=2; start_export");
        Host(linux)
    }
}

impl Deref for Host {
    type Target = Linux;

    fn deref(&self) -> &Linux {
        &self.0
    }
}

/// Runs functions of `stories.sh`: the short one, or those that `.ci/platforms/run` names.
#[test]
fn block_device_stories_pass_in_a_guest() {
    let needed = [
        ("mkfs.ext4", "e2fsprogs"),
        ("mkfs.xfs", "xfsprogs"),
        ("python3", "python3"),
    ];
    if !linux::available() || !tools::available(&needed) {
        return;
    }
    let dev = start(&["demo:64M"]);
    let host = Host::boot(&dev);
    let stories = std::env::var("CAIRN_BLOCK_STORIES").unwrap_or_else(|_| "short".to_string());
    for story in stories.split_whitespace() {
        let begun = Instant::now();
        let output = host.sh(&format!("source $here/stories.sh; tell {story}"));
        println!("== {story}: {} s\n{output}", begun.elapsed().as_secs());
        if story == "power_off" {
            assert!(host.wait_off(), "the host hangs at its shutdown");
            assert_unmounted(&dev);
        }
    }
}

/// What was only in the guest's cache is on the volumes, and the guest has said goodbye.
fn assert_unmounted(dev: &Dev) {
    for volume in ["idle", "busy"] {
        let image = dev.path().join(format!("{volume}.raw")).display().to_string();
        assert!(crate::support::cluster::json(dev, &["volume", "show", volume])["guest"].is_null());
        tools::run("nbdcopy", &[&dev.uri(volume), &image]).unwrap();
        let features = tools::run("dumpe2fs", &["-h", &image]).unwrap();
        assert_eq!(features.contains("needs_recovery"), volume == "busy");
        tools::run("e2fsck", &["-y", "-E", "journal_only", &image]).unwrap();
        assert_eq!(tools::run("debugfs", &["-R", "cat last", &image]).unwrap(), "words");
    }
}

/// Loop devices would outlive a test that fails.
struct Tidy<'a>(&'a Dev, &'a str);

impl Drop for Tidy<'_> {
    fn drop(&mut self) {
        let listed = run(&mut self.0.cairn(&["attach", "--list", "--dir", self.1])).out;
        for path in listed.split_whitespace().filter(|word| word.starts_with("/dev/loop")) {
            run(&mut self.0.cairn(&["detach", path, "--force", "--dir", self.1]));
        }
    }
}

#[tokio::test]
async fn program_gets_one_device_for_repeated_attach_and_a_flag_whether_it_has_data() {
    let is_root = rustix::process::geteuid().is_root() || tools::skip("needs root");
    if !is_root || !tools::available(&[("nbdfuse", "libnbd-bin"), ("losetup", "mount")]) {
        return;
    }
    let dev = start(&["demo:64M"]);
    says(&dev, 6, "attach demo --block", "--block-devices");
    let dir = &dev.path().join("b");
    let at = dir.to_str().unwrap();
    let mut export = dev.cairn(&["serve", "export", "--block-devices", "--dir", at]);
    let _export = Guarded::new(export.stderr(Stdio::null()).spawn().unwrap());
    let _tidy = Tidy(&dev, at);
    assert!(wait_until(READY_BOUND, || dir.join("block").exists()));
    says(
        &dev,
        3,
        &format!("attach nothing --block=loop --dir {at}"),
        "volume `nothing` not found",
    );

    let request = |disk| AttachRequest {
        driver: Driver::Loop,
        ..AttachRequest::new(disk)
    };
    let by_name = request(Disk::Name("demo".to_string()));
    let (first, twin) = tokio::try_join!(block::attach(dir, &by_name), block::attach(dir, &by_name)).unwrap();
    assert_eq!(
        (&first.device, first.is_new, first.has_data),
        (&twin.device, !twin.is_new, false)
    );
    let first = first.device;
    let end = (64 << 20) - 1;
    let file = std::fs::File::options().write(true).open(&first.path).unwrap();
    let write = || file.write_all_at(b"x", end).and_then(|()| file.sync_all());
    write().unwrap();

    let by_id = |cluster: &str| {
        request(Disk::Id {
            cluster: cluster.to_string(),
            volume: first.volume,
        })
    };
    let again = block::attach(dir, &by_id(&first.cluster)).await.unwrap();
    assert_eq!((&again.device, again.has_data), (&first, true));
    let foreign = block::attach(dir, &by_id("another")).await;
    assert!(matches!(foreign, Err(AttachError::NotFound(_))), "{foreign:?}");
    let rival = AttachRequest {
        label: "rival".to_string(),
        ..by_name.clone()
    };
    let rival = block::attach(dir, &rival).await;
    assert!(matches!(rival, Err(AttachError::Held(_))), "{rival:?}");

    // The data of a clone's origin counts.
    ends(&dev, 0, "snapshot create demo@one");
    ends(&dev, 0, "volume clone demo@one copy");
    says(
        &dev,
        0,
        &format!("attach copy --block=loop --json --dir {at}"),
        "\"has_data\": true",
    );
    ends(&dev, 0, &format!("detach copy --dir {at}"));
    ends(&dev, 0, "volume delete copy --yes");

    assert_eq!(block::retire(dir, &first.path).await.unwrap().state, State::Lost);
    let second = block::attach(dir, &by_name).await.unwrap().device;
    write().unwrap_err();
    says(&dev, 2, &format!("detach demo --dir {at}"), "several block devices");
    tools::run("blkdiscard", &[second.path.to_str().unwrap()]).unwrap();
    assert!(!block::attach(dir, &by_name).await.unwrap().has_data);
    drop(file);
    for device in [first, second] {
        block::detach(dir, &device.path, false).await.unwrap();
    }
    assert_eq!(dir.join("block").read_dir().unwrap().count(), 0);
}
