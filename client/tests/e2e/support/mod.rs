//! What the tests have in common.

pub(crate) mod cluster;
pub(crate) mod export;
pub(crate) mod nbd;
pub(crate) mod stamped;
pub(crate) mod vm;

use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use cairn_chaos::live::dev::{Dev, DevDir, DevOptions};
use cairn_chaos::live::process::Guarded;

/// How long a program outside this project may take.
pub(crate) const PROGRAM_BOUND: Duration = Duration::from_secs(120);

/// Clusters under load at a time. They wait most of the time; with more of them one would wait so long for a processor
/// that its parts take each other for dead.
const LOADED_MAX: usize = 2;

static LOADED: (Mutex<usize>, Condvar) = (Mutex::new(0), Condvar::new());

/// The turn of a test that puts load on a cluster, until it is dropped.
pub(crate) struct Turn;

/// Waits until few enough clusters are under load.
pub(crate) fn heavy() -> Turn {
    let (count, freed) = &LOADED;
    let count = count.lock().unwrap_or_else(PoisonError::into_inner);
    let count = freed.wait_while(count, |count| *count >= LOADED_MAX);
    *count.unwrap_or_else(PoisonError::into_inner) += 1;
    Turn
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (count, freed) = &LOADED;
        *count.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        freed.notify_one();
    }
}

/// The `cairn` of this build.
pub(crate) fn cairn() -> &'static str {
    env!("CARGO_BIN_EXE_cairn")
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

/// What a program gave: its status, and all it printed.
#[derive(Debug)]
pub(crate) struct Ran {
    /// How it ended.
    pub(crate) status: ExitStatus,
    /// Standard output.
    pub(crate) out: String,
    /// Standard error.
    pub(crate) err: String,
}

impl Ran {
    /// Panics, with all it printed, unless it succeeded.
    #[track_caller]
    pub(crate) fn expect_success(self) -> Ran {
        assert!(self.status.success(), "{self:#?}");
        self
    }
}

/// Runs a program to its end, within [`PROGRAM_BOUND`].
#[track_caller]
pub(crate) fn run(command: &mut Command) -> Ran {
    let files = tempfile::tempdir().expect("a temporary directory can be made");
    let file = |name: &str| std::fs::File::create(files.path().join(name)).expect("a file can be made");
    command.stdin(Stdio::null()).stdout(file("out")).stderr(file("err"));
    let mut child = match command.spawn() {
        Ok(child) => Guarded::new(child),
        Err(error) => panic!("{command:?}: {error}"),
    };
    let status = child.wait(PROGRAM_BOUND);
    let text = |name: &str| {
        let bytes = std::fs::read(files.path().join(name)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let (out, err) = (text("out"), text("err"));
    let status = status.unwrap_or_else(|| panic!("{command:?} had not ended after {PROGRAM_BOUND:?}:\n{out}\n{err}"));
    Ran { status, out, err }
}
