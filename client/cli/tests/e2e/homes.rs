//! Overwritten blocks return to their places on real devices.

use cairn_testkit::dev::DevOptions;
use cairn_testkit::nbd::Connection;
use cairn_testkit::rng::Rng;
use cairn_testkit::stamped::BLOCK;
use cairn_testkit::wait::{busy_wait_until, wait_until};

use crate::support::cluster::{WHOLE_BOUND, held_on, metric, wait_healthy};
use crate::support::{cairn, start_with};

const MIB: usize = 1 << 20;

#[test]
fn compaction_moves_overwritten_blocks_and_data_survives_node_kill() {
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&["demo:64M"]));
    let mut nbd = Connection::open(&dev.socket(), "demo").unwrap();
    let mut rng = Rng::new(1);
    let mut expected = vec![0; 4 * MIB];
    rng.fill(&mut expected);
    for (offset, data) in (0..).step_by(MIB).zip(expected.chunks(MIB)) {
        nbd.write(offset, data);
    }
    wait_healthy(&dev);
    // The writes go on until blocks move: a replica that lags on a loaded machine may receive them as long copies.
    let has_moved = busy_wait_until(WHOLE_BOUND, || {
        for offset in (0..expected.len()).step_by(8 * BLOCK as usize) {
            let block = &mut expected[offset..][..BLOCK as usize];
            rng.fill(block);
            nbd.write(offset as u64, block);
        }
        // A busy device moves nothing, so the guest rests.
        let has_moved = || metric(&dev, "node-2", "cairn_node_compacted_bytes_total") > 0.0;
        wait_until(WHOLE_BOUND / 20, has_moved)
    });
    assert!(has_moved, "no block has returned");

    dev.kill("node-2");
    assert_eq!(held_on(&dev, "node-2").values().sum::<u64>(), expected.len() as u64);
    for (offset, data) in (0..).step_by(MIB).zip(expected.chunks(MIB)) {
        assert!(nbd.read(offset, MIB as u32) == data, "the MiB at {offset} differs");
    }
}
