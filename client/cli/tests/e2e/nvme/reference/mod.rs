//! Sends the same commands to Cairn and to the target of Linux, and compares the responses. That also tests the
//! initiator against a target by other authors. `differences.txt` lists and justifies all responses that differ.

mod cases;

use std::collections::BTreeSet;

use cairn_testkit::addresses;
use cairn_testkit::linux::{self, Linux};

use super::rig::{Rig, SIZE};

#[test]
fn responses_match_linux_nvme_target_except_for_listed_differences() {
    if !linux::available() {
        return;
    }
    let rig = Rig::start(1);
    let mut options = rig.create_for_host("v", "");
    rig.create("other", "");
    let wrong_secret = rig.allow("other", "b", "").secret.unwrap();

    let address = addresses::unused();
    let network = format!("user,id=t,net=10.0.3.0/24,hostfwd=tcp:{address}-10.0.3.15:4420");
    // The high PCI address makes this the guest's second interface.
    let hardware = [
        "-netdev",
        &network,
        "-device",
        "virtio-net-pci,netdev=t,romfile=,addr=9",
    ];
    let mut guest = Linux::boot_with(rig.cluster.dir(), &hardware);
    let secret = options.secret.as_ref().unwrap();
    guest.define(&format!(
        "subsystem={} host={} bytes={SIZE} secret={secret}",
        options.subsystem, options.host
    ));
    guest.sh(include_str!("target.sh"));

    let mut found = BTreeSet::new();
    for has_digests in [false, true] {
        options.has_digests = has_digests;
        let [linux, cairn] = [address, rig.address(1)].map(|target| cases::run(&options, &wrong_secret, target));
        assert_eq!(linux.len(), cairn.len());
        for ((case, linux), (_, cairn)) in linux.iter().zip(&cairn) {
            let line = format!("{case} | {linux} | {cairn}");
            println!("{line}");
            found.extend((linux != cairn).then_some(line));
        }
    }
    let lines = include_str!("differences.txt").lines();
    let listed = BTreeSet::from_iter(
        lines
            .filter(|it| !it.is_empty() && !it.starts_with('#'))
            .map(String::from),
    );
    assert!(
        found == listed,
        "unlisted differences: {:#?}\nlisted, but not found: {:#?}",
        &found - &listed,
        &listed - &found
    );
}
