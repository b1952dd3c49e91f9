//! The reads that reach the nodes: for small reads of a guest, and for its writes of parts of blocks.

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::{ANSWER_BOUND, Command, Connection};
use cairn_testkit::scrape;
use cairn_testkit::wait::busy_wait_until;

use crate::support;

const BLOCK: usize = 4096;
const BLOCKS: usize = 64;

/// Starts three nodes, and a guest that has written the first blocks of its volume.
fn start() -> (Dev, Connection) {
    let dev = support::start(&["demo:8M"]);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    guest.write(0, &vec![1; BLOCKS * BLOCK]);
    (dev, guest)
}

/// Returns the number of blocks that each node has read for guests.
fn blocks_read(dev: &Dev) -> [usize; 3] {
    ["node-1", "node-2", "node-3"].map(|node| {
        let metrics = dev.metrics(node).unwrap();
        scrape::sum(&metrics, "cairn_node_read_bytes_total", "class=\"guest\"") as usize / BLOCK
    })
}

#[test]
fn small_reads_are_spread_over_all_replicas() {
    let (dev, mut guest) = start();
    let is_measured = busy_wait_until(ANSWER_BOUND, || {
        (0..100).for_each(|_| assert_eq!(guest.read(BLOCK as u64, BLOCK as u32), [1; BLOCK]));
        blocks_read(&dev).iter().all(|blocks| *blocks >= 20)
    });
    assert!(is_measured, "{:?}", blocks_read(&dev));
}

#[test]
fn sequential_sector_writes_do_not_reread_the_block_for_each_sector() {
    let (dev, mut guest) = start();
    let data: Vec<u8> = (0..BLOCKS * BLOCK).map(|at| (at / 512 % 251) as u8).collect();
    for (sector, index) in data.chunks(512).zip(0..) {
        guest.write(index * 512, sector);
    }
    // On a loaded machine each read may be hedged to all three nodes.
    let blocks: usize = blocks_read(&dev).iter().sum();
    assert!((BLOCKS..5 * BLOCKS).contains(&blocks), "{blocks}");
    assert!(guest.read(0, data.len() as u32) == data);
}

#[test]
fn concurrent_unaligned_writes_to_shared_blocks_are_all_applied() {
    const LENGTH: usize = 3 * BLOCK;
    let (_dev, mut guest) = start();
    let mut expected = vec![1; BLOCKS * BLOCK];
    for index in 0..20 {
        let offset = 512 + index * LENGTH;
        let data = &mut expected[offset..offset + LENGTH];
        data.fill(index as u8 + 2);
        guest
            .submit(Command::Write { fua: false }, offset as u64, LENGTH as u32, data)
            .unwrap();
    }
    while guest.under_way() > 0 {
        assert_eq!(guest.poll(ANSWER_BOUND).unwrap().expect("a reply arrives").error, 0);
    }
    assert!(guest.read(0, expected.len() as u32) == expected);
}
