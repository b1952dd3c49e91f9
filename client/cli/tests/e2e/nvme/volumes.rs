//! The features of a volume apply to remote hosts as to other guests.

use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::nvme::{Command, Error, SECTOR_BYTES};
use cairn_testkit::wait::wait_for;

use super::rig::SIZE;
use super::{AT, BLOCK, Rig, eventually};
use crate::support::noise;

pub(super) fn growth_is_announced_on_both_paths(rig: &Rig) {
    let mut host = rig.host(&rig.create_for_host("grown", ""), &[1, 2]);
    // The first growth precedes the attachment. The second needs a second notice.
    for size in [2 * SIZE, 3 * SIZE] {
        rig.cairn(&format!("volume resize grown {size}"));
        for path in [0, 1] {
            eventually(|| host.controller(path).unwrap().size_bytes() == size);
        }
        host.write(size - BLOCK as u64, &[1; BLOCK]).unwrap();
    }
    let standby = &mut host.controller(1).unwrap().io;
    let read = wait_for(COMMAND_TIMEOUT, || {
        match standby.execute(Command::read(3 * SIZE - BLOCK as u64, BLOCK)) {
            Err(Error::Failed(status)) if status.is_path_error() => None,
            outcome => Some(outcome),
        }
    });
    assert_eq!(read.unwrap().unwrap().data, [1; BLOCK]);
}

pub(super) fn an_encrypted_volume_leaves_no_plaintext_on_the_device(rig: &Rig) {
    let blocks = [(1, "plain", ""), (2, "encrypted", "--encrypt")].map(|(seed, volume, flags)| {
        let options = rig.create_for_host(volume, flags);
        let mut block = noise(seed, BLOCK);
        let mut host = rig.host(&options, &[1]);
        host.write(AT, &block).unwrap();
        let sector = &mut block[..SECTOR_BYTES];
        assert_eq!(host.compare_and_write(AT, sector, &[1; SECTOR_BYTES]), Ok(true));
        assert_eq!(host.compare_and_write(AT, sector, &[2; SECTOR_BYTES]), Ok(false));
        sector.fill(1);
        drop(host);
        assert_eq!(rig.host(&options, &[2]).read(AT, BLOCK).unwrap(), block);
        block
    });
    let device = std::fs::read(rig.cluster.device(1)).unwrap();
    assert_eq!(
        blocks.map(|block| device.chunks(BLOCK).any(|it| it == block)),
        [true, false]
    );
}

pub(super) fn limits_metrics_and_explanations_apply(rig: &Rig) {
    let mut host = rig.host(&rig.create_for_host("limited", ""), &[1]);
    let bytes = || rig.metric(1, "cairn_client_operation_bytes_total");
    let throttled = || rig.metric(1, "cairn_client_throttled_operations_total");
    let before = bytes();
    host.write(AT, &noise(3, 1 << 20)).unwrap();
    eventually(|| bytes() >= before + f64::from(1 << 20));
    eventually(|| rig.metric(1, "cairn_export_nvme_controllers") == 1.0);
    assert_eq!(throttled(), 0.0);

    rig.cairn("volume limit limited --iops 2");
    rig.wait_for("explain slow limited", |explained| {
        (0..4).for_each(|_| host.write(AT, &[1; BLOCK]).unwrap());
        let mut causes = explained["volumes"][0]["causes"].as_array().into_iter().flatten();
        causes.any(|cause| cause["kind"] == "limit")
    });
    assert!(throttled() > 0.0);
    drop(host);
    eventually(|| rig.metric(1, "cairn_export_nvme_controllers") == 0.0);
}
