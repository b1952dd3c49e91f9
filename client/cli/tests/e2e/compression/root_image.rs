//! Compresses a real system disk: Debian and a database, in the image that `.ci/make-root-image` makes.

use std::process::Command;
use std::time::Duration;

use cairn_testkit::machine::Guest;
use cairn_testkit::process::run;

use super::{number, start};
use crate::recover::{ask, wait_for};
use crate::support::cluster::ends;

/// Makes the volume the guest's root file system, and runs the image's own check as process 1.
const SCENARIO: &str = "
must mount -t ext4 /dev/vda /mnt
must mount --move /dev /mnt/dev
exec switch_root /mnt /bin/bash -c '/check; echo GUEST-END status=$?; sync; sleep 1'
";

/// Prints the total size of an image's non-zero blocks if each is compressed alone with zstd level 1.
const FRAME_BYTES: &str = "
import sys, zstandard
image = open(sys.argv[1], 'rb')
compress = zstandard.ZstdCompressor(level=1).compress
print(sum(len(compress(block)) for block in iter(lambda: image.read(4096), b'') if block != bytes(4096)))
";

#[test]
fn compaction_roughly_halves_an_os_image_without_changing_its_contents() {
    let Some(guest) = Guest::new() else { return };
    let Ok(image) = std::env::var("CAIRN_ROOT_IMAGE") else {
        cairn_testkit::tools::skip("needs CAIRN_ROOT_IMAGE, an image from .ci/make-root-image");
        return;
    };
    let dev = &start("1", "3", "2G");
    run(&mut dev.cairn(&["volume", "import", &image, "root", "--format", "raw"])).expect_success();
    ask(dev, "snapshot create root@before");
    wait_for(dev, "status", |status| {
        let used = ask(dev, "volume show root")["used_bytes"].as_u64();
        used > Some(200 << 20) && status["pools"][0]["data_bytes"].as_u64() == used.map(|bytes| 3 * bytes)
    });
    let before = number(dev, "status", "/used_bytes");
    println!("{}", ends(dev, 0, "volume compact root"));
    wait_for(dev, "status", |it| {
        it["used_bytes"].as_u64().unwrap() * 100 <= before * 55
    });
    let after = number(dev, "status", "/used_bytes");
    println!("{after} of {before} bytes: {:.3}", after as f64 / before as f64);
    println!("{}", ends(dev, 0, "status"));
    let frames = run(Command::new("/usr/bin/python3").args(["-c", FRAME_BYTES, &image])).expect_success();
    let overhead = number(dev, "volume show root", "/stored_bytes") as f64 / frames.out.trim().parse::<f64>().unwrap();
    println!("stored / frames: {overhead:.3}");
    assert!(overhead <= 1.1);

    let assert_equal = |other: &str| {
        run(Command::new("qemu-img").args(["compare", "-f", "raw", "-F", "raw", &image, other])).expect_success();
    };
    for line in [
        "volume clone root@before clone",
        "backup create root",
        "backup restore root@latest restored",
    ] {
        ask(dev, line);
    }
    for volume in ["root", "clone", "restored"] {
        assert_equal(&dev.uri(volume));
    }
    guest
        .run(&dev.uri("root"), SCENARIO, &[], Duration::from_secs(400))
        .expect_success();
    // The guest has overwritten compressed blocks that the snapshot shares.
    ask(dev, "volume compact root");
    ask(dev, "volume export root@before --format raw -o before.raw");
    assert_equal(dev.path().join("before.raw").to_str().unwrap());
}
