use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskOp, DiskToken};
use cairn_proto::limits::BLOCK_BYTES;

use super::device::{Device, DeviceKind};
use super::figures::Figures;
use super::hollow::{HollowContent, ZEROES};
use super::script::Script;
use super::{MICROSECOND, SECOND};

const SMALL_CLUSTER: &str = "--gib 0.25 --full 0.02 --warm 2 --time 5";

fn run(steps: &str) -> anyhow::Result<Vec<Figures>> {
    let mut all = Vec::new();
    Script::from_command(&format!("{SMALL_CLUSTER} {steps}"))?.run(|_, figures| all.push(figures))?;
    Ok(all)
}

#[test]
fn load_without_plus_prefix_leaves_no_state_and_is_repeatable() {
    let load = "rw:4k:4,rr:4k:1,copy:64k:1";
    let steps = run(&format!("+sw:1m:2:x=1 {load} {load} +{load} {load}")).unwrap();
    assert!(steps[1].streams.iter().all(|stream| stream.requests > 0.0));
    assert_eq!(steps[1], steps[2]);
    assert_eq!(steps[1], steps[3]);
    assert_ne!(steps[1], steps[4]);
}

#[test]
fn a_read_takes_a_round_trip_and_the_latency_of_the_device() {
    let steps = run("--nodes 1 --rtt 200 +sw:1m:2:x=1 rr:4k:1").unwrap();
    let median_us = steps[1].streams[0].latencies[0] / MICROSECOND;
    assert!((260..=295).contains(&median_us), "{median_us} µs");
}

#[test]
fn a_snapshot_keeps_overwritten_blocks_until_it_is_deleted() {
    let overwrite = "+sw:1m:2:x=1 rest:1000";
    let steps = run(&format!(
        "{overwrite} snapshot {overwrite} unsnapshot rest:5000 delete rest:5000"
    ))
    .unwrap();
    let [written, both, merged, deleted] = [1, 4, 6, 8].map(|step| steps[step].data_blocks);
    assert_eq!([written, both, merged, deleted], [1280, 2560, 1280, 0]);
}

#[test]
fn invalid_commands_are_refused() {
    let commands = [
        "rr:4k",
        "xx:4k:1",
        "rr:0:1",
        "rr:100:1",
        "rr:4k:0",
        "rw:16m:1",
        "copy:512:1",
        "rr:4k:1:vol=3",
        "rr:4k:1:rate=0",
        "rr:4k:1:colour=1",
        "sw:8m:1",
        "=tape",
        "rest:soon",
        "unsnapshot",
        "--nodes 4 rr:4k:1",
    ];
    for command in commands {
        assert!(run(command).is_err(), "{command}");
    }
}

#[test]
fn modelled_device_reaches_its_data_sheet_random_read_iops() {
    const READS: u64 = 10_000;
    for (kind, expected) in [(DeviceKind::Nvme, 900_000), (DeviceKind::Sata, 90_000)] {
        let mut device = Device::new(kind, 2 * READS, 1);
        let mut now = 0;
        for index in 0..READS {
            let read = DiskOp::Read {
                token: DiskToken(index),
                at: DeviceBlock(2 * index),
                blocks: 1,
            };
            device.submit(now, read);
        }
        assert_eq!(std::iter::from_fn(|| device.wait(&mut now)).count() as u64, READS);
        let iops = READS * SECOND / now;
        assert!(iops.abs_diff(expected) < expected / 50, "{kind:?}: {iops}");
    }
}

#[test]
fn dataless_device_content_keeps_metadata_blocks_until_overwritten_or_discarded() {
    let mut content = HollowContent::new(8);
    let data = ZEROES.slice(..BLOCK_BYTES);
    let metadata: Bytes = BlockBuf::copied_from(&[7; 3 * BLOCK_BYTES]).freeze();
    content.write(1..5, &[data.clone(), metadata]);
    content.write(2..3, &[data]);
    content.discard(4..6);
    let first_bytes: Vec<u8> = content.read(0..6).iter().step_by(BLOCK_BYTES).copied().collect();
    assert_eq!(first_bytes, [0, 0, 0, 7, 0, 0]);
    assert_eq!(content.mapped_blocks(), 3);
}
