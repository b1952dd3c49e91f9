//! Starts metadata servers that have lost their data directories, for recovery tests.

use std::error::Error;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use super::{Cluster, PARENT_VARIABLE, Part};
use crate::process::Guarded;

impl Cluster {
    /// Creates another cluster, and starts its only server at the address of `meta`, which must not run. Killing `meta`
    /// ends that server.
    ///
    /// # Errors
    /// Its files can't be written, or it can't be started.
    pub fn start_empty(&mut self, meta: Part) -> Result<(), Box<dyn Error>> {
        assert!(!self.is_running(meta), "{meta} runs already");
        let home = tempfile::Builder::new().prefix("empty-").tempdir_in(self.dir())?.keep();
        let dir = home.join("meta");
        let credential = home.join("meta.cairn");
        self.init(meta, &dir, &credential)?;
        let log = fs::File::create(self.dir().join("log/empty-meta.log"))?;
        let mut command = self.program_of(meta);
        command.args(["serve", "meta", "--id", "1", "--listen", &self.address(meta)]);
        command.args([
            "--advertise",
            &self.reached_at(meta),
            "--metrics",
            &self.metrics_address(meta),
        ]);
        command.arg("--dir").arg(dir).arg("--credential").arg(credential);
        command.envs(self.options.env.iter().cloned()).env(PARENT_VARIABLE, "1");
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log);
        self.running.insert(meta, Guarded::new(command.spawn()?));
        Ok(())
    }
}
