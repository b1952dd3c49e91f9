//! The one real cluster of the README's tests. It needs no other program; `e2e` has all the rest.

use std::path::Path;

use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::stamped::Stamped;

#[test]
fn guest_writes_survive_node_crash_and_then_total_crash() {
    let dir = DevDir::new(Path::new(env!("CARGO_TARGET_TMPDIR"))).unwrap();
    let mut dev = Dev::start(DevOptions::new(env!("CARGO_BIN_EXE_cairn")), dir).unwrap();
    let warnings = dev.output().matches("not for measurements").count();
    assert_eq!(warnings, usize::from(cfg!(debug_assertions)));
    let mut blocks = Stamped::new(0, 256, 1);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    blocks.write_all(&mut guest).unwrap();
    dev.kill("node-2");
    blocks.write_all(&mut guest).unwrap();

    let dev = dev.kill_all_and_start_again().unwrap();
    blocks.check(&mut Connection::open(&dev.socket(), "demo").unwrap());
    let listed = run(&mut dev.cairn(&["volume", "list"])).expect_success();
    assert!(listed.out.contains("demo"), "{listed:?}");
}
