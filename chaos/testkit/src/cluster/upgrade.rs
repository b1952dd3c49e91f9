//! Runs processes of different program versions in one test cluster.

use std::fs::File;
use std::path::Path;

use cairn_proto::level::TEST_LEVEL_VARIABLE;

use super::{Cluster, ClusterError, Part, READY_BOUND};
use crate::wait::wait_for;

impl Cluster {
    /// Commands, and the parts that start from now on, use this `cairn`. With `has_test_level` they run at the
    /// test-only feature level.
    pub fn use_program(&mut self, program: &Path, has_test_level: bool) {
        self.options.program = program.to_path_buf();
        let env = &mut self.options.env;
        env.retain(|(name, _)| name != TEST_LEVEL_VARIABLE);
        env.extend(has_test_level.then(|| (TEST_LEVEL_VARIABLE.to_string(), "1".to_string())));
    }

    /// Starts an export that takes over from the running one, and waits until that has ended.
    ///
    /// # Errors
    /// The old process fails or does not exit. If it keeps running, it still counts as the export.
    pub fn take_over(&mut self, export: Part) -> Result<(), ClusterError> {
        let failed = |words: String| ClusterError(format!("{export} was not taken over: {words}"));
        let mut old = self.running.remove(&export).expect("it runs");
        let mut command = self.command(export);
        command.arg("--take-over");
        let log = File::options().append(true).open(self.log(export));
        log.and_then(|log| self.spawn_as(export, command, log))
            .map_err(|error| failed(error.to_string()))?;
        let new = self.running.get_mut(&export).expect("it was just started");
        let ended = wait_for(READY_BOUND, || {
            let ends = [&mut old, &mut *new].map(|process| process.child().try_wait().ok().flatten());
            ends.iter().any(Option::is_some).then_some(ends)
        });
        match ended.unwrap_or_default() {
            [Some(status), None] if status.success() => Ok(()),
            [of_old, of_new] => {
                self.running.insert(export, old);
                Err(failed(format!(
                    "the old process has the status {of_old:?}, the new one {of_new:?}"
                )))
            }
        }
    }
}
