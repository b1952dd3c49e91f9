//! Helper threads encrypt an export's long frames, and its I/O thread only the short ones.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::scrape;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::WHOLE_BOUND;
use crate::support::{cairn, cluster_dir};

const MIB: usize = 1 << 20;
const WRITTEN_BYTES: usize = 16 * MIB;

fn sent_by_helpers(dev: &Dev) -> usize {
    let text = dev.metrics("export").unwrap();
    scrape::sum(&text, "cairn_client_helper_bytes_total", "sent") as usize
}

#[test]
fn tls_helper_threads_send_only_large_writes() {
    let options = DevOptions::new(cairn()).volumes(&["demo:64M"]).local_tls(true);
    let options = options.args(&["--metas", "1", "--nodes", "1", "--export-threads", "1"]);
    let dev = Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"));
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    for index in 0..16 {
        guest.write(index << 16, &[index as u8; 64 << 10]);
    }
    assert_eq!(sent_by_helpers(&dev), 0);

    let data: Vec<u8> = (0..WRITTEN_BYTES).map(|at| (at % 251) as u8).collect();
    for (index, piece) in data.chunks(MIB).enumerate() {
        guest.write((index * MIB) as u64, piece);
    }
    // The I/O thread writes the records that a full socket has refused: at most 256 KiB at the end of each frame.
    let is_counted = || sent_by_helpers(&dev) >= WRITTEN_BYTES / 2;
    assert!(wait_until(WHOLE_BOUND, is_counted), "{} bytes", sent_by_helpers(&dev));
    assert!(guest.read(0, WRITTEN_BYTES as u32) == data);
}
