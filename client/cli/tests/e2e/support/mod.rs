//! What the tests have in common.

pub(crate) mod cluster;
pub(crate) mod export;
pub(crate) mod model;
pub(crate) mod runbook;

use std::path::Path;

use cairn_testkit::dev::{Dev, DevDir, DevOptions};

/// The `cairn` of this build.
pub(crate) fn cairn() -> &'static str {
    env!("CARGO_BIN_EXE_cairn")
}

/// Returns `length` bytes that do not compress, for tests that fill a device or count its used space.
pub(crate) fn noise(seed: u64, length: usize) -> Vec<u8> {
    // Each block is compressed alone, so one random block can be repeated.
    let mut block = [0; 4096];
    cairn_testkit::rng::Rng::new(seed).fill(&mut block);
    let mut data = block.repeat(length.div_ceil(block.len()));
    data.truncate(length);
    data
}

/// A directory for a cluster, on the disk that the build is on.
pub(crate) fn cluster_dir() -> DevDir {
    DevDir::new(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory for a cluster can be made")
}

/// Starts a cluster with these volumes.
#[track_caller]
pub(crate) fn start(volumes: &[&str]) -> Dev {
    start_with(DevOptions::new(cairn()).volumes(volumes))
}

/// Starts a cluster. Its export has several threads, also on a machine with few cores.
#[track_caller]
pub(crate) fn start_with(options: DevOptions) -> Dev {
    let options = options.args(&["--export-threads", "3"]);
    Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"))
}

/// A cluster whose volume `demo` has this size and a single group, so that three nodes have all of it.
pub(crate) fn start_with_one_group(size: &str, args: &[&str]) -> Dev {
    let dev = start_with(DevOptions::new(cairn()).volumes(&["first:1M"]).args(args));
    // `cairn dev` always makes a volume.
    let delete = ["volume", "delete", "first", "--yes", "--now", "--force"];
    cairn_testkit::process::run(&mut dev.cairn(&delete)).expect_success();
    let created = cluster::json(&dev, &["volume", "create", "demo", size, "--group-size", size]);
    assert_eq!(created["group_count"], 1, "{created}");
    dev
}

/// Returns the version that the processes of this build report.
pub(crate) fn version() -> String {
    let output = cairn_testkit::tools::run(cairn(), &["--version"]).unwrap();
    output.trim_start_matches("cairn ").to_string()
}
