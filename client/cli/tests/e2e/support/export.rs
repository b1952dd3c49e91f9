//! Further exports of a cluster, and guests' certificates for them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cairn_testkit::dev::Dev;
use cairn_testkit::process::{Guarded, PROGRAM_BOUND, run};
use cairn_testkit::wait::wait_until;

/// A process of `cairn serve export`. Dropping it kills it.
pub(crate) struct Export {
    log: tempfile::NamedTempFile,
    process: Guarded,
}

impl Export {
    /// Runs the command, and waits until it serves.
    #[track_caller]
    pub(crate) fn start(command: &mut Command) -> Export {
        let log = tempfile::NamedTempFile::new().unwrap();
        command.stdin(Stdio::null()).stderr(log.reopen().unwrap());
        let mut process = Guarded::new(command.spawn().unwrap());
        let text = || fs::read_to_string(log.path()).unwrap();
        let serves = || text().contains("serving NBD on");
        wait_until(PROGRAM_BOUND, || {
            serves() || process.child().try_wait().unwrap().is_some()
        });
        assert!(serves(), "the export does not serve:\n{}", text());
        Export { log, process }
    }

    /// An export that wants TLS, on a free port.
    #[track_caller]
    pub(crate) fn with_tls(dev: &Dev) -> Export {
        Export::start(&mut dev.cairn(&["serve", "export", "--nbd-tcp", "127.0.0.1:0"]))
    }

    pub(crate) fn pid(&self) -> i32 {
        self.process.pid()
    }

    /// Waits until it has ended by itself, in order.
    #[track_caller]
    pub(crate) fn expect_end(mut self) {
        assert!(
            self.process.wait(PROGRAM_BOUND).is_some_and(|it| it.success()),
            "{}",
            self.log()
        );
    }

    /// Waits until it has logged this text so often.
    #[track_caller]
    pub(crate) fn expect_log(&self, text: &str, count: usize) {
        assert!(
            wait_until(PROGRAM_BOUND, || self.log().matches(text).count() >= count),
            "{}",
            self.log()
        );
    }

    /// All that it has logged.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    /// The port of an export that serves only TCP.
    pub(crate) fn port(&self) -> u16 {
        port_after(&self.log(), "serving NBD on TCP ")
    }
}

/// The port of the address that follows these words in a log, where they stand last.
#[track_caller]
pub(crate) fn port_after(log: &str, words: &str) -> u16 {
    let (_, rest) = log
        .rsplit_once(words)
        .unwrap_or_else(|| panic!("no `{words}` in\n{log}"));
    rest.split([':', '/', '\n']).nth(1).unwrap().parse().unwrap()
}

/// Creates a guest of a volume. Returns the directory with its certificate.
#[track_caller]
pub(crate) fn guest_certificate(dev: &Dev, name: &str, volume: &str, more: &[&str]) -> PathBuf {
    let dir = dev.path().join(name);
    let mut command = dev.cairn(&["access", "create", name, "--role", "guest", "--volume", volume]);
    run(command.args(more).arg("--pem").arg(&dir)).expect_success();
    dir
}

/// QEMU's object `tls` with the certificate in this directory.
pub(crate) fn qemu_credentials(dir: &Path) -> String {
    format!("tls-creds-x509,id=tls,endpoint=client,dir={}", dir.display())
}

/// QEMU's options for a volume over TLS.
pub(crate) fn qemu_disk(port: u16, volume: &str) -> String {
    format!("driver=raw,file.driver=nbd,file.host=127.0.0.1,file.port={port},file.export={volume},file.tls-creds=tls")
}
