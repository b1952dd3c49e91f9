//! Long reads and writes take an export's bulk connections, and short ones do not.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::scrape;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::WHOLE_BOUND;
use crate::support::{cairn, cluster_dir};

const MIB: usize = 1 << 20;
const WRITTEN_BYTES: usize = 16 * MIB;

/// Returns the bytes that the export has sent on bulk connections, and those that it has received there.
fn bulk_bytes(dev: &Dev) -> [usize; 2] {
    let text = dev.metrics("export").unwrap();
    ["sent", "received"].map(|direction| scrape::sum(&text, "cairn_client_bulk_bytes_total", direction) as usize)
}

#[test]
fn only_long_requests_take_the_bulk_lane() {
    let options = DevOptions::new(cairn()).volumes(&["demo:64M"]).local_tls(true);
    let options = options.args(&["--metas", "1", "--nodes", "1", "--export-threads", "1"]);
    let dev = Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"));
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    for index in 0..16 {
        guest.write(index << 16, &[index as u8; 60 << 10]);
    }
    assert_eq!(bulk_bytes(&dev), [0, 0]);

    // The first long writes take the main lane, while the bulk lane is being opened.
    let is_open = || {
        guest.write(0, &vec![1; MIB]);
        bulk_bytes(&dev)[0] >= MIB
    };
    assert!(wait_until(WHOLE_BOUND, is_open));
    let before = bulk_bytes(&dev);
    let data: Vec<u8> = (0..WRITTEN_BYTES).map(|at| (at % 251) as u8).collect();
    guest.write(0, &data);
    assert!(guest.read(0, WRITTEN_BYTES as u32) == data);
    let is_counted = || {
        bulk_bytes(&dev)
            .iter()
            .zip(before)
            .all(|(now, before)| now - before >= WRITTEN_BYTES)
    };
    assert!(
        wait_until(WHOLE_BOUND, is_counted),
        "{:?} after {before:?}",
        bulk_bytes(&dev)
    );
}
